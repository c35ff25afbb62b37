//! Kills worker processes with SIGKILL at random moments while they archive, back up, dump, expire, change keys and
//! restore. Each new worker resumes the work of the last. After each kill, all acknowledged writes must exist, every
//! listed backup must be intact, nothing retained may be lost, and a restored directory must be complete or
//! unstartable.
//!
//! `PGCTL_KILL_ROUNDS` sets the number of kills and `PGCTL_KILL_SEED` the seed. The seed determines the operations and
//! the kill delays, but a worker's progress depends on the machine.

mod exam;
mod lies;
mod life;
mod material;

use life::{live, secret};
use material::{Dice, World};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const FOLDER: &str = "PGCTL_KILLED_IN";
const SEED: &str = "PGCTL_KILLED_SEED";
/// The number of kills after which the test starts with a new workspace.
const ROUNDS_OF_A_WORLD: u64 = 25;
/// Every this many kills, all content is read and restored.
const DEEP: u64 = 5;
/// A worker is killed after at most this many journal entries, plus a delay of at most `AFTER_US` microseconds.
const NOTES: u64 = 16;
const AFTER_US: u64 = 15_000;
const PATIENCE: Duration = Duration::from_secs(60);

fn number(variable: &str, usual: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// Creates a temporary directory, on tmpfs if available so that fsync is fast. A kill loses no written data anyway.
fn quick_folder() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    made.expect("a folder")
}

#[test]
#[ignore = "a process that another test starts"]
fn process_that_is_killed() {
    let folder = std::env::var(FOLDER).expect("it is started by the other test");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads");
    let world = World(folder.into());
    let failed = runtime.block_on(live(world.clone(), number(SEED, 1)));
    // The store has no faults, so any error means that a leftover blocked the worker.
    world.note(&format!("failed {failed:?}"));
}

/// Starts a worker and kills it. Returns the first word of its last journal entry.
fn kill_one(world: &World, dice: &mut Dice) -> String {
    let mut process = Command::new(std::env::current_exe().expect("this test's program"))
        .args(["--exact", "process_that_is_killed", "--ignored", "--nocapture"])
        .env(FOLDER, &world.0)
        .env(SEED, dice.throw(u64::MAX).to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("this test's program starts");
    // Wait for journal entries rather than a fixed time, because an operation takes milliseconds and its speed depends
    // on the machine.
    let notes = world.read_notes().len() + 1 + usize::try_from(dice.throw(NOTES)).expect("small");
    let begun = Instant::now();
    while world.read_notes().len() < notes && process.try_wait().expect("polls the worker").is_none() {
        assert!(begun.elapsed() < PATIENCE, "the worker makes no progress");
        std::thread::sleep(Duration::from_micros(200));
    }
    std::thread::sleep(Duration::from_micros(dice.throw(AFTER_US)));
    let ended = process.try_wait().expect("it is ours");
    process.kill().expect("it is killed, or was gone");
    process.wait().expect("reaps the worker");
    let notes = world.read_notes();
    let failed: Vec<String> = material::noted(&notes, "failed");
    assert!(
        ended.is_none() && failed.is_empty(),
        "the worker exited before the kill: {failed:?}"
    );
    let last = notes.last().cloned().unwrap_or_default();
    last.split(' ').next().unwrap_or_default().to_owned()
}

fn new_world() -> (TempDir, World) {
    let folder = quick_folder();
    let world = World(folder.path().to_owned());
    for name in ["near", "far"] {
        fs::create_dir(folder.path().join(name)).expect("a folder");
    }
    fs::write(folder.path().join("key-0"), secret(0)).expect("a key");
    (folder, world)
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("the fixture").flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copied");
        }
    }
}

/// `released/README.md` describes how the fixtures were created.
#[tokio::test]
async fn a_repository_of_the_released_version_is_whole() {
    check_released("tests/released/world", material::Records::Noise).await;
    check_released("tests/released/869b924", material::Records::Noise).await;
    check_released("tests/released/48344fd7", material::Records::Valid).await;
}

async fn check_released(fixture: &str, records: material::Records) {
    let folder = quick_folder();
    let world = World(folder.path().to_owned());
    copy(&Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture), &world.0);
    let made = material::noted::<String>(&world.read_notes(), "made");
    assert!(!made.is_empty(), "{fixture} has no backup");
    exam::examine(&world, records, true, fixture).await;

    life::replace_backups(World(world.0.clone()))
        .await
        .expect(fixture);
    exam::examine(&world, records, false, fixture).await;
    let repository = repository::Repository::open(&world.near()).await.expect("opens");
    let left = repository::backups(&repository, &material::line())
        .await
        .expect("lists");
    let is_left = |id: &String| left.iter().any(|entry| entry.id == *id);
    assert!(!made.iter().all(is_left), "{fixture}: nothing has expired");
    let newest = left.last().expect("a backup");
    assert!(!made.contains(&newest.id));
    let into = quick_folder();
    let restored = repository::restore_into(&repository, newest, into.path(), &[], |_| {}, |_| Ok(())).await;
    restored.expect(fixture);
}

#[test]
fn whenever_it_is_killed_what_was_answered_holds() {
    let (rounds, seed) = (number("PGCTL_KILL_ROUNDS", 200), number("PGCTL_KILL_SEED", 1));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("threads");
    let mut dice = Dice(seed);
    let mut at: BTreeMap<String, u64> = BTreeMap::new();
    let begun = Instant::now();
    let mut world = new_world();
    for round in 1..=rounds {
        if round % ROUNDS_OF_A_WORLD == 0 {
            world = new_world();
        }
        let was_at = kill_one(&world.1, &mut dice);
        let what = format!("seed {seed}, round {round}, killed while {was_at}");
        *at.entry(was_at).or_default() += 1;
        runtime.block_on(exam::examine(
            &world.1,
            material::Records::Valid,
            round % DEEP == 0,
            &what,
        ));
    }
    println!(
        "seed {seed}: {rounds} kills in {:?}, after the notes {at:?}",
        begun.elapsed()
    );
}
