//! Kills an archiving agent with SIGKILL at random moments, and disconnects `pgctl-wal` before it gets a reply. Every
//! segment that was acknowledged must be in every repository, and every segment must eventually be acknowledged.
//!
//! The test acts as the server's archiver and relies only on the replies. `PGCTL_KILL_ROUNDS` and `PGCTL_KILL_SEED`
//! control the run.

use crate::server::{SYSTEM, TIMEOUT, TestNode, WalOnlySource, content, fast_tempdir, name};
use agent_archive::ArchiveView;
use pg_formats::TimelineId;
use repository::{IncarnationKey, Repository, inventory, verify};
use std::fs;
use std::io::Write;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};
use test_support::Rng;

/// Passes the node's directory to the child process that acts as the agent.
const DIR_ENV: &str = "PGCTL_KILLED_IN";
/// The number of segments that await archiving when an agent starts.
const WAITING: u64 = 6;

fn env_number(variable: &str, default: u64) -> u64 {
    let given = std::env::var(variable).ok();
    given.and_then(|text| text.parse().ok()).unwrap_or(default)
}

/// The body of the child process: runs the archive of a primary until it is killed.
#[test]
#[ignore = "a process that another test starts"]
fn agent_that_is_killed() {
    let dir = std::env::var(DIR_ENV).expect("the parent test sets the directory");
    let node = TestNode { dir: dir.into() };
    let view = ArchiveView {
        is_holder: true,
        cluster_id: "c".to_owned(),
        ..ArchiveView::default()
    };
    let _archive = node.start(
        node.repositories(),
        Arc::new(WalOnlySource::default()),
        move || view.clone(),
    );
    std::thread::sleep(TIMEOUT);
}

/// Starts a child process that acts as the agent.
fn start(node: &TestNode) -> Child {
    Command::new(std::env::current_exe().expect("this test's program"))
        .args([
            "--exact",
            "kills::agent_that_is_killed",
            "--ignored",
            "--nocapture",
        ])
        .env(DIR_ENV, &node.dir)
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .expect("this test's program starts")
}

/// Simulates a `pgctl-wal` that is killed `after` it has sent its request.
fn push_and_disconnect(node: &TestNode, number: u64, after: Duration) {
    if let Ok(mut stream) = UnixStream::connect(node.socket()) {
        // The client is about to disconnect, so a write error does not matter.
        let _ = stream.write_all(format!("push pg_wal/{}\n", name(number)).as_bytes());
        std::thread::sleep(after);
    }
}

/// Pushes the segment after number `last_archived`, and recycles it if the agent acknowledges it. Returns whether it
/// did.
fn archive_next(node: &TestNode, last_archived: &mut u64) -> bool {
    let next = *last_archived + 1;
    if node.push(next) != "ok\n" {
        return false;
    }
    fs::rename(node.status(next, "ready"), node.status(next, "done")).expect("mark the segment as done");
    fs::remove_file(node.wal().join(name(next).to_string())).expect("recycled");
    *last_archived = next;
    true
}

/// Asserts that every acknowledged segment is in both repositories.
async fn assert_archived(node: &TestNode, last_archived: u64, context: &str) {
    let incarnation = IncarnationKey::new("alone", SYSTEM);
    for config in node.repositories() {
        let repository = Repository::open(&config)
            .await
            .expect("open the initialized repository");
        let stored = inventory(&repository, &incarnation).await.expect("lists");
        // Later segments may be present in any order, because they are archived ahead.
        let missing = (1..=last_archived).find(|number| !stored.has(TimelineId(1), *number));
        assert_eq!(missing, None, "{context}, {}", config.name);
        // Read only the latest segments. Earlier rounds have read the others.
        for number in last_archived.saturating_sub(WAITING) + 1..=last_archived {
            let fetched = repository.get_wal(&incarnation, name(number)).await;
            let same = fetched.is_ok_and(|fetched| fetched.content == content(number, 0));
            assert!(
                same,
                "{context}, {}: acknowledged segment {number} is unreadable or differs",
                config.name
            );
        }
    }
}

#[test]
fn acknowledged_segments_survive_random_kills() {
    let (rounds, seed) = (
        env_number("PGCTL_KILL_ROUNDS", 100),
        env_number("PGCTL_KILL_SEED", 1),
    );
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .expect("a runtime");
    let dir = fast_tempdir();
    let node = TestNode {
        dir: dir.path().to_owned(),
    };
    node.create_dirs();
    let mut rng = Rng::new(seed);
    let (mut written, mut last_archived, mut failed_pushes) = (0, 0, 0);
    let begun = Instant::now();
    for round in 1..=rounds {
        // Remove the previous agent's socket, so that its presence shows that the new agent listens.
        let _ = fs::remove_file(node.socket());
        let mut agent = start(&node);
        while written < last_archived + WAITING {
            written += 1;
            node.write(written, &content(written, 0));
        }
        node.wait_for_socket();
        // Like the server, push the segments in order and retry each until it succeeds.
        for _ in 0..rng.below(WAITING) {
            let first_attempt = Instant::now();
            while !archive_next(&node, &mut last_archived) {
                assert!(
                    first_attempt.elapsed() < TIMEOUT,
                    "segment {} is never archived",
                    last_archived + 1
                );
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        // Keep pushing while the agent is killed, so that a request is probably in flight.
        let lifetime = Duration::from_micros(rng.below(20_000));
        let killing = std::thread::spawn(move || {
            std::thread::sleep(lifetime);
            agent.kill().expect("kill the agent");
            agent.wait().expect("wait for the agent");
        });
        while !killing.is_finished() && last_archived < written {
            if rng.below(4) == 0 {
                push_and_disconnect(&node, last_archived + 1, Duration::from_micros(rng.below(5_000)));
            } else if !archive_next(&node, &mut last_archived) {
                failed_pushes += 1;
                std::thread::sleep(Duration::from_millis(1));
            }
        }
        killing.join().expect("join the thread that kills the agent");
        if last_archived > 0 {
            let context = format!("seed {seed}, round {round}, {last_archived} archived");
            runtime.block_on(assert_archived(&node, last_archived, &context));
        }
    }
    // The last agent is not killed. It must archive everything despite the leftovers of the others.
    let mut agent = start(&node);
    let started = Instant::now();
    while last_archived < written {
        assert!(
            started.elapsed() < TIMEOUT,
            "segment {} is never archived",
            last_archived + 1
        );
        if !archive_next(&node, &mut last_archived) {
            std::thread::sleep(Duration::from_millis(5));
        }
    }
    agent.kill().expect("kill the agent");
    agent.wait().expect("wait for the agent");
    runtime.block_on(async {
        assert_archived(&node, last_archived, "in the end").await;
        for config in node.repositories() {
            let repository = Repository::open(&config).await.expect("opens");
            // The two `None` arguments select all objects instead of a sample, and all backups instead of one.
            let read = verify(
                &repository,
                &IncarnationKey::new("alone", SYSTEM),
                None,
                None,
                |_, _| {},
            )
            .await;
            assert_eq!(
                read.expect("verify the repository").findings,
                [],
                "{}",
                config.name
            );
        }
    });
    assert!(
        last_archived > rounds && failed_pushes > rounds / 10,
        "{last_archived} archived, {failed_pushes} failed pushes: too few to exercise the kills"
    );
    println!(
        "seed {seed}: {rounds} agents killed in {:?}, {last_archived} segments archived, {failed_pushes} failed pushes",
        begun.elapsed()
    );
}
