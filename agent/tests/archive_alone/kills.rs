//! An agent that archives, killed with `kill -9` at any moment, and `pgctl-wal` that goes away before it is answered: what the
//! server was told is archived is in every repository, and it is told so in the end.
//!
//! The test is the server's archiver; it goes by the answers alone. PGCTL_KILL_ROUNDS, PGCTL_KILL_SEED.

use crate::server::{OnlyWal, PATIENCE, Place, SYSTEM, content, name, quick_folder};
use agent_archive::Sight;
use agent_core::pg::TimelineId;
use repository::{Line, Repository, inventory, verify};
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FOLDER: &str = "PGCTL_KILLED_IN";
/// Segments that wait when an agent starts.
const WAITING: u64 = 6;

fn number(variable: &str, usual: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// Numbers that a seed makes.
struct Dice(u64);

impl Dice {
    fn throw(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mut z = self.0;
        z = (z ^ (z >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (z ^ (z >> 31)) % below
    }
}

#[test]
#[ignore = "a process that another test starts"]
fn agent_that_is_killed() {
    let folder = std::env::var(FOLDER).expect("it is started by the other test");
    let place = Place {
        folder: folder.into(),
    };
    let sight = Sight {
        holds: true,
        cluster_id: "c".to_owned(),
        ..Sight::default()
    };
    let _archive = place.start(place.repositories(), Arc::new(OnlyWal::default()), move || {
        sight.clone()
    });
    std::thread::sleep(PATIENCE);
}

fn start(place: &Place) -> Child {
    Command::new(std::env::current_exe().expect("this test's program"))
        .args([
            "--exact",
            "kills::agent_that_is_killed",
            "--ignored",
            "--nocapture",
        ])
        .env(FOLDER, &place.folder)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("this test's program starts")
}

/// A `pgctl-wal` that is killed so long after it has asked.
fn ask_and_leave(place: &Place, number: u64, after: Duration) {
    if let Ok(mut stream) = UnixStream::connect(place.socket()) {
        // Whether it is taken is nobody's business any more.
        let _ = stream.write_all(format!("push pg_wal/{}\n", name(number)).as_bytes());
        std::thread::sleep(after);
    }
}

/// Asks for the next segment, and takes it for archived if that is the answer.
fn archive_next(place: &Place, done: &mut u64) -> bool {
    let next = *done + 1;
    if place.push(next) != "ok\n" {
        return false;
    }
    fs::rename(place.status(next, "ready"), place.status(next, "done")).expect("it was ready");
    fs::remove_file(place.wal().join(name(next).to_string())).expect("recycled");
    *done = next;
    true
}

/// What was answered is there, in both.
async fn keeps_its_word(place: &Place, done: u64, what: &str) {
    let line = Line::new("alone", SYSTEM);
    for config in place.repositories() {
        let repository = Repository::open(&config).await.expect("it was begun");
        let there = inventory(&repository, &line).await.expect("lists");
        // Those after them may be there in any order: they are archived ahead.
        let lacks = (1..=done).find(|number| !there.has(TimelineId(1), *number));
        assert_eq!(lacks, None, "{what}, {}", config.name);
        // The last ones of them are read: those before were, when they were the last.
        for number in done.saturating_sub(WAITING) + 1..=done {
            let fetched = repository.get_wal(&line, name(number)).await;
            let same = fetched.is_ok_and(|fetched| fetched.content == content(number, 0));
            assert!(same, "{what}, {}: {number} is said to be archived", config.name);
        }
    }
}

#[test]
fn whoever_is_killed_what_the_server_was_told_is_archived_is() {
    let (rounds, seed) = (number("PGCTL_KILL_ROUNDS", 100), number("PGCTL_KILL_SEED", 1));
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let folder = quick_folder();
    let place = Place {
        folder: folder.path().to_owned(),
    };
    place.begin();
    let mut dice = Dice(seed);
    let (mut written, mut done, mut in_vain) = (0, 0, 0);
    let begun = Instant::now();
    for round in 1..=rounds {
        // A socket is there once an agent listens; that of the agent before says nothing.
        let _ = fs::remove_file(place.socket());
        let mut agent = start(&place);
        while written < done + WAITING {
            written += 1;
            place.write(written, &content(written, 0));
        }
        place.wait_for_socket();
        // As the server does: one after the other, each until it is done.
        for _ in 0..dice.throw(WAITING) {
            let asked = Instant::now();
            while !archive_next(&place, &mut done) {
                assert!(
                    asked.elapsed() < PATIENCE,
                    "segment {} is never archived",
                    done + 1
                );
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        // The next ones are asked for while it dies; the first of them is likely to be on its way.
        let lives = Duration::from_micros(dice.throw(20_000));
        let killing = std::thread::spawn(move || {
            std::thread::sleep(lives);
            agent.kill().expect("it is killed");
            agent.wait().expect("it is ours");
        });
        while !killing.is_finished() && done < written {
            if dice.throw(4) == 0 {
                ask_and_leave(&place, done + 1, Duration::from_micros(dice.throw(5_000)));
            } else if !archive_next(&place, &mut done) {
                in_vain += 1;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        killing.join().expect("it was killed");
        if done > 0 {
            let what = format!("seed {seed}, round {round}, {done} archived");
            runtime.block_on(keeps_its_word(&place, done, &what));
        }
    }
    // The last one lives, and everything gets there: nothing that the others left is in the way.
    let mut agent = start(&place);
    let started = Instant::now();
    while done < written {
        assert!(
            started.elapsed() < PATIENCE,
            "segment {} is never archived",
            done + 1
        );
        if !archive_next(&place, &mut done) {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    agent.kill().expect("it is killed");
    agent.wait().expect("it is ours");
    runtime.block_on(async {
        keeps_its_word(&place, done, "in the end").await;
        for config in place.repositories() {
            let repository = Repository::open(&config).await.expect("opens");
            let read = verify(&repository, &Line::new("alone", SYSTEM), None, None, |_, _| {}).await;
            assert_eq!(read.expect("is read").findings, [], "{}", config.name);
        }
    });
    assert!(
        done > rounds && in_vain > rounds / 10,
        "{done} archived, {in_vain} in vain: they never met"
    );
    println!(
        "seed {seed}: {rounds} agents killed in {:?}, {done} segments archived, {in_vain} questions in vain",
        begun.elapsed()
    );
}
