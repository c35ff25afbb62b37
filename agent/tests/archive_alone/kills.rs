//! Kills an archiving agent with SIGKILL at random moments, and disconnects `pgctl-wal` before it gets a reply. Every
//! segment that was acknowledged must be in every repository, and every segment must eventually be acknowledged.
//!
//! The test acts as the server's archiver and relies only on the replies. `PGCTL_KILL_ROUNDS` and `PGCTL_KILL_SEED`
//! control the run.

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
/// The number of segments that are waiting when an agent starts.
const WAITING: u64 = 6;

fn number(variable: &str, usual: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(usual)
}

/// A seeded SplitMix64 generator.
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

/// Simulates a `pgctl-wal` that is killed `after` it has sent its request.
fn ask_and_leave(place: &Place, number: u64, after: Duration) {
    if let Ok(mut stream) = UnixStream::connect(place.socket()) {
        // The client is about to disconnect, so a write error does not matter.
        let _ = stream.write_all(format!("push pg_wal/{}\n", name(number)).as_bytes());
        std::thread::sleep(after);
    }
}

/// Pushes the next segment, and recycles it if the agent acknowledges it.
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

/// Asserts that every acknowledged segment is in both repositories.
async fn keeps_its_word(place: &Place, done: u64, what: &str) {
    let line = Line::new("alone", SYSTEM);
    for config in place.repositories() {
        let repository = Repository::open(&config).await.expect("it was begun");
        let there = inventory(&repository, &line).await.expect("lists");
        // Later segments may be present in any order, because they are archived ahead.
        let lacks = (1..=done).find(|number| !there.has(TimelineId(1), *number));
        assert_eq!(lacks, None, "{what}, {}", config.name);
        // Read only the latest segments. Earlier rounds have read the others.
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
        // Remove the previous agent's socket, so that its presence shows that the new agent listens.
        let _ = fs::remove_file(place.socket());
        let mut agent = start(&place);
        while written < done + WAITING {
            written += 1;
            place.write(written, &content(written, 0));
        }
        place.wait_for_socket();
        // Like the server, push the segments in order and retry each until it succeeds.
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
        // Keep pushing while the agent is killed, so that a request is probably in flight.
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
    // The last agent is not killed. It must archive everything despite the leftovers of the others.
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
