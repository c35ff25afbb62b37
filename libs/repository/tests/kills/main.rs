//! Kills worker processes with SIGKILL at random moments while they archive, back up, dump, expire, change keys and
//! restore. Workers record their operations in a journal file, and each new worker resumes the work of the last. After
//! each kill, all acknowledged writes must exist, every listed backup must be intact, nothing retained may be lost, and
//! a restored directory must be complete or unstartable.
//!
//! `PGCTL_KILL_ROUNDS` sets the number of kills and `PGCTL_KILL_SEED` the seed. The seed determines the operations and
//! the kill delays, but a worker's progress depends on the machine.

mod faulty_store;
mod invariants;
#[path = "../../src/test_support/backup.rs"]
mod test_backup;
mod test_data;
mod workload;

// `test_backup` imports these from the crate root.
use repository::{
    BackupIdentity, BackupMetadata, BackupWriter, BlockReuse, CopiedFiles, CopyOptions, Destination, Error,
    Repository, RestoreStats, TablespaceMapping, WalRange, backups, chain, restore,
};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use tempfile::TempDir;
use test_data::Workspace;
use test_support::Rng;
use workload::{run_worker, secret};

/// This environment variable and the next pass the workspace directory and the seed to a worker.
const DIR_VARIABLE: &str = "PGCTL_KILLED_IN";
const SEED_VARIABLE: &str = "PGCTL_KILLED_SEED";
/// The number of kills after which the test starts with a new workspace.
const ROUNDS_PER_WORKSPACE: u64 = 25;
/// The number of kills between deep checks, which read and restore all content.
const DEEP_CHECK_INTERVAL: u64 = 5;
/// A worker is killed after at most this many journal entries, plus a delay of at most `MAX_KILL_DELAY_US`
/// microseconds.
const MAX_ENTRIES_BEFORE_KILL: u64 = 16;
const MAX_KILL_DELAY_US: u64 = 15_000;
const TIMEOUT: Duration = Duration::from_secs(60);

fn env_number(variable: &str, default: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// Creates a temporary directory, on tmpfs if available so that fsync is fast. A kill loses no written data anyway.
fn fast_temp_dir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let created = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    created.expect("create a temporary directory")
}

/// The worker process, which `kill_one` starts.
#[test]
#[ignore = "a process that another test starts"]
fn process_that_is_killed() {
    let dir = std::env::var(DIR_VARIABLE).expect("the parent test should set the directory variable");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("build the runtime");
    let workspace = Workspace(dir.into());
    let failed = runtime.block_on(run_worker(workspace.clone(), env_number(SEED_VARIABLE, 1)));
    // The store has no faults, so any error means that a leftover blocked the worker.
    workspace.record(&format!("failed {failed:?}"));
}

/// Starts a worker and kills it. Returns the first word of its last journal entry.
fn kill_one(workspace: &Workspace, rng: &mut Rng) -> String {
    let mut process = Command::new(std::env::current_exe().expect("locate the test executable"))
        .args(["--exact", "process_that_is_killed", "--ignored", "--nocapture"])
        .env(DIR_VARIABLE, &workspace.0)
        .env(SEED_VARIABLE, rng.below(u64::MAX).to_string())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("start the worker");
    // Wait for journal entries rather than a fixed time, because an operation takes milliseconds and its speed depends
    // on the machine.
    let target_length = workspace.read_journal().len()
        + 1
        + usize::try_from(rng.below(MAX_ENTRIES_BEFORE_KILL)).expect("the number should fit into a usize");
    let begun = Instant::now();
    while workspace.read_journal().len() < target_length
        && process.try_wait().expect("poll the worker").is_none()
    {
        assert!(begun.elapsed() < TIMEOUT, "the worker makes no progress");
        std::thread::sleep(Duration::from_micros(200));
    }
    std::thread::sleep(Duration::from_micros(rng.below(MAX_KILL_DELAY_US)));
    let ended = process.try_wait().expect("poll the worker");
    process.kill().expect("kill the worker");
    process.wait().expect("reap the worker");
    let journal = workspace.read_journal();
    let failed: Vec<String> = test_data::entries_for(&journal, "failed");
    assert!(
        ended.is_none() && failed.is_empty(),
        "the worker exited before the kill: {failed:?}"
    );
    let last = journal.last().cloned().unwrap_or_default();
    last.split(' ').next().unwrap_or_default().to_owned()
}

fn new_workspace() -> (TempDir, Workspace) {
    let dir = fast_temp_dir();
    let workspace = Workspace(dir.path().to_owned());
    for name in ["near", "far"] {
        fs::create_dir(dir.path().join(name)).expect("create the repository directory");
    }
    fs::write(dir.path().join("key-0"), secret(0)).expect("write the key file");
    (dir, workspace)
}

fn copy_tree(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("create the destination");
    for entry in fs::read_dir(from).expect("read the fixture directory").flatten() {
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        if from.is_dir() {
            copy_tree(&from, &to);
        } else {
            fs::copy(&from, &to).expect("copy the fixture file");
        }
    }
}

/// `released/README.md` describes how the fixtures were created.
#[tokio::test]
async fn released_repository_fixtures_are_intact() {
    check_released("tests/released/world", test_data::Records::Noise).await;
    check_released("tests/released/869b924", test_data::Records::Noise).await;
    check_released("tests/released/48344fd7", test_data::Records::Valid).await;
    check_released("tests/released/c126b319", test_data::Records::Valid).await;
    check_released("tests/released/a3a83a81", test_data::Records::Valid).await;
}

/// Checks a workspace that a released version wrote, then adds backups, expires the old ones and restores the newest.
async fn check_released(fixture: &str, records: test_data::Records) {
    let dir = fast_temp_dir();
    let workspace = Workspace(dir.path().to_owned());
    copy_tree(&Path::new(env!("CARGO_MANIFEST_DIR")).join(fixture), &workspace.0);
    let old_backups = test_data::entries_for::<String>(&workspace.read_journal(), "made");
    assert!(!old_backups.is_empty(), "{fixture} has no backup");
    invariants::check_invariants(&workspace, records, true, fixture).await;

    workload::replace_backups(Workspace(workspace.0.clone()))
        .await
        .expect(fixture);
    invariants::check_invariants(&workspace, records, false, fixture).await;
    let repository = repository::Repository::open(&workspace.near())
        .await
        .expect("open the repository");
    let remaining = repository::backups(&repository, &test_data::incarnation())
        .await
        .expect("list the backups");
    let is_remaining = |id: &String| remaining.iter().any(|entry| entry.id == *id);
    assert!(
        !old_backups.iter().all(is_remaining),
        "{fixture}: nothing has expired"
    );
    let newest = remaining.last().expect("a backup should remain");
    assert!(!old_backups.contains(&newest.id));
    let into = fast_temp_dir();
    let restored = repository::restore_into(&repository, newest, into.path(), &[], |_| {}, |_| Ok(())).await;
    restored.expect(fixture);
}

#[test]
fn acknowledged_writes_survive_random_kills() {
    let (rounds, seed) = (
        env_number("PGCTL_KILL_ROUNDS", 200),
        env_number("PGCTL_KILL_SEED", 1),
    );
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("build the runtime");
    let mut rng = Rng::new(seed);
    let mut kills_by_activity: BTreeMap<String, u64> = BTreeMap::new();
    let begun = Instant::now();
    let mut workspace = new_workspace();
    for round in 1..=rounds {
        if round % ROUNDS_PER_WORKSPACE == 0 {
            workspace = new_workspace();
        }
        let activity = kill_one(&workspace.1, &mut rng);
        let case = format!("seed {seed}, round {round}, killed while {activity}");
        *kills_by_activity.entry(activity).or_default() += 1;
        runtime.block_on(invariants::check_invariants(
            &workspace.1,
            test_data::Records::Valid,
            round % DEEP_CHECK_INTERVAL == 0,
            &case,
        ));
    }
    println!(
        "seed {seed}: {rounds} kills in {:?}, by last journal entry: {kills_by_activity:?}",
        begun.elapsed()
    );
}
