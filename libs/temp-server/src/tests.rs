//! Tests with shell scripts in place of `postgres`.

use crate::stop::{POLL_INTERVAL, processes_in};
use crate::{TempServer, TempServerError, check_socket_dir, stop_and_remove};
use pg_formats::lock_file::LOCK_FILE;
use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

fn start(dir: &Path, script: &str) -> TempServer {
    let mut server = TempServer::create(dir, |error| panic!("{error}")).expect("create the directory");
    let mut command = Command::new("sh");
    command.args(["-c", script, "postgres"]);
    server.spawn(command).expect("spawn sh");
    server
}

fn wait_for<T>(mut poll: impl FnMut() -> Option<T>) -> T {
    let begun = Instant::now();
    loop {
        if let Some(found) = poll() {
            return found;
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "timed out");
        std::thread::sleep(POLL_INTERVAL);
    }
}

#[test]
fn exit_error_has_the_status_and_the_log_tail() {
    let parent = tempfile::tempdir().expect("create a temporary directory");
    let script = "echo first; echo second; echo 'FATAL:  no WAL' >&2; exit 3";
    let mut server = start(&parent.path().join("server"), script);
    let error = wait_for(|| server.exit_error());
    let TempServerError::Exited { status, log_tail } = error else {
        panic!("unexpected error: {error}");
    };
    assert_eq!(status.code(), Some(3));
    assert_eq!(log_tail, ["first", "second", "FATAL:  no WAL"]);
}

#[test]
fn only_the_servers_own_lock_file_shows_that_it_is_ready() {
    let parent = tempfile::tempdir().expect("create a temporary directory");
    let server = start(&parent.path().join("server"), "exit 0");
    assert!(!server.is_ready());
    let pid = server.postmaster.as_ref().expect("a child").id();
    os_account::managed::create_dir(server.data_dir(), 0o700).expect("create the data directory");
    for (owner, status, expected) in [
        (pid, "starting", false),
        (pid + 1, "ready", false),
        (pid, "ready", true),
    ] {
        let text = format!("{owner}\n/data\n1\n5432\n/tmp\n\n1 2\n{status:8}\n");
        std::fs::write(server.data_dir().join(LOCK_FILE), text).expect("write the lock file");
        assert_eq!(server.is_ready(), expected, "{owner} {status}");
    }
}

#[test]
fn drop_kills_an_unresponsive_server_and_removes_its_directory() {
    let parent = tempfile::tempdir().expect("create a temporary directory");
    let dir = parent.path().join("server");
    let script = "trap '' QUIT; echo $$; exec sleep 600";
    let mut server = start(&dir, script);
    let pid = wait_for(|| {
        std::fs::read_to_string(server.log_path())
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
    });
    assert!(server.exit_error().is_none());
    drop(server);
    assert!(!Path::new(&format!("/proc/{pid}")).exists());
    assert!(!dir.exists());
}

#[test]
fn rejects_a_socket_path_that_is_too_long() {
    // The socket name `/.s.PGSQL.5432` takes 14 of the 107 bytes allowed.
    assert!(check_socket_dir(Path::new(&"x".repeat(93))).is_ok());
    let result = check_socket_dir(Path::new(&"x".repeat(94)));
    assert!(matches!(result, Err(TempServerError::SocketPathTooLong { .. })));
}

#[test]
fn removes_leftovers_and_stops_their_process() {
    let temp_dir = tempfile::tempdir().expect("create a temporary directory");
    let dir = temp_dir.path().join("x.pgctl-drill");
    std::fs::create_dir_all(dir.join("data")).expect("create the data directory");
    let mut sleeper = Command::new("sleep")
        .arg("600")
        .current_dir(dir.join("data"))
        .spawn()
        .expect("spawn sleep");
    // Reap the process, or it would remain as a zombie.
    let waiting = std::thread::spawn(move || sleeper.wait());
    let begun = Instant::now();
    while processes_in(&dir.join("data")).is_empty() {
        assert!(
            begun.elapsed() < Duration::from_secs(20),
            "the process did not start"
        );
        std::thread::sleep(POLL_INTERVAL);
    }
    stop_and_remove(&dir).expect("remove the leftovers");
    assert!(!dir.exists());
    assert!(
        waiting
            .join()
            .expect("the waiting thread should not panic")
            .is_ok_and(|status| !status.success())
    );
    stop_and_remove(&dir).expect("removing a missing directory should succeed");
}
