//! Tests every exit code of `pgctl-wal`, the helper that PostgreSQL runs as `archive_command` (`push`) and
//! `restore_command` (`get`), because PostgreSQL's reaction to it can lose data.
//!
//! `push` exits with 0 only if the agent confirms, and never above 125. `get` exits with 1 only if the agent reports
//! the file as absent, and with 200, which stops recovery, in any doubt. `get-or-stream`, for a standby that can stream
//! instead, exits with 1 in that case too.

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::Command;
use std::thread;

fn run_helper(arguments: &[&str]) -> Option<i32> {
    let output = Command::new(env!("CARGO_BIN_EXE_pgctl-wal"))
        .args(arguments)
        .output()
        .expect("pgctl-wal can be run");
    output.status.code()
}

/// Starts a fake agent that answers one request with `reply`. Its thread returns the request.
fn fake_agent(socket: &Path, reply: &'static [u8]) -> thread::JoinHandle<String> {
    let listener = UnixListener::bind(socket).expect("a socket");
    thread::spawn(move || {
        let (stream, _) = listener.accept().expect("the helper connects");
        let mut request = String::new();
        BufReader::new(&stream)
            .read_line(&mut request)
            .expect("the helper sends a request");
        // The client may already have disconnected.
        let _ = (&stream).write_all(reply);
        request
    })
}

#[test]
fn push_succeeds_only_if_agent_confirms() {
    let cases: [(&'static [u8], i32); 5] = [
        (b"ok\n", 0),
        (b"repository near: no answer\n", 1),
        (b"okay\n", 1),
        (b"ok", 1),
        (b"", 1),
    ];
    for (reply, code) in cases {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let socket = dir.path().join("s");
        let agent_thread = fake_agent(&socket, reply);
        let socket = socket.display().to_string();
        assert_eq!(
            run_helper(&[&socket, "push", "pg_wal/000000010000000000000001"]),
            Some(code),
            "{reply:?}"
        );
        assert_eq!(
            agent_thread.join().expect("the fake agent received a request"),
            "push pg_wal/000000010000000000000001\n"
        );
    }
}

/// The agent's reply, the exit codes of `get` and `get-or-stream`, and the resulting file content.
type Case = (&'static [u8], i32, i32, Option<&'static [u8]>);

#[test]
fn get_reports_absent_only_if_agent_does() {
    let cases: [Case; 7] = [
        (b"content 5\nhello", 0, 0, Some(b"hello")),
        (b"absent\n", 1, 1, None),
        (b"repository near: no answer\n", 200, 1, None),
        (b"content 6\nhello", 200, 1, None),
        (b"content x\nhello", 200, 1, None),
        (b"linked 5\n", 200, 1, None),
        (b"", 200, 1, None),
    ];
    for (reply, code, streaming, content) in cases {
        for (verb, request_verb, code) in [("get", "get", code), ("get-or-stream", "follow", streaming)] {
            let dir = tempfile::tempdir().expect("a temporary directory");
            let (socket, into) = (dir.path().join("s"), dir.path().join("RECOVERYXLOG"));
            let agent_thread = fake_agent(&socket, reply);
            let (socket, path) = (socket.display().to_string(), into.display().to_string());
            assert_eq!(
                run_helper(&[&socket, verb, "00000002.history", &path]),
                Some(code),
                "{verb} {reply:?}"
            );
            assert_eq!(
                agent_thread.join().expect("the fake agent received a request"),
                format!("{request_verb} 00000002.history\n")
            );
            assert_eq!(std::fs::read(&into).ok().as_deref(), content, "{reply:?}");
            let file_count = std::fs::read_dir(dir.path())
                .expect("the directory is readable")
                .count();
            assert_eq!(
                file_count,
                1 + usize::from(content.is_some()),
                "no temporary file may be left behind"
            );
        }
    }
}

#[test]
fn get_accepts_a_linked_file_only_with_the_stated_size() {
    for (reply, code) in [("linked 5\n", 0), ("linked 6\n", 200)] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let listener = UnixListener::bind(dir.path().join("s")).expect("a socket");
        let mut helper = Command::new(env!("CARGO_BIN_EXE_pgctl-wal"))
            .current_dir(dir.path())
            .args(["s", "get", "000000010000000000000001", "RECOVERYXLOG"])
            .spawn()
            .expect("pgctl-wal can be run");
        let (stream, _) = listener.accept().expect("the helper connects");
        let second_line = BufReader::new(&stream).lines().nth(1);
        let second_line = second_line.expect("a second line").expect("a readable request");
        let into = Path::new(second_line.strip_prefix("into ").expect("a destination"));
        assert!(into.is_absolute());
        std::fs::write(into, "hello").expect("the file is written");
        (&stream).write_all(reply.as_bytes()).expect("the reply is sent");
        assert_eq!(helper.wait().expect("the helper exits").code(), Some(code));
    }
}

#[test]
fn without_agent_push_fails_and_recovery_stops() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let missing_socket = dir.path().join("nobody").display().to_string();
    let path = dir.path().join("x").display().to_string();
    assert_eq!(run_helper(&[&missing_socket, "push", "pg_wal/x"]), Some(1));
    assert_eq!(run_helper(&[&missing_socket, "get", "x", &path]), Some(200));
    assert_eq!(
        run_helper(&[&missing_socket, "get-or-stream", "x", &path]),
        Some(1)
    );
    assert_eq!(
        run_helper(&[&missing_socket, "get"]),
        Some(200),
        "a mistyped command must stop the server instead of ending its recovery"
    );
    assert_eq!(run_helper(&[&missing_socket, "push"]), Some(2));
    assert_eq!(run_helper(&[]), Some(2));
}

#[test]
fn helper_dies_on_sigterm() {
    for verb in ["push", "get", "get-or-stream"] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (socket, into) = (dir.path().join("s"), dir.path().join("RECOVERYXLOG"));
        let silent = UnixListener::bind(&socket).expect("a socket");
        let mut waiting = Command::new(env!("CARGO_BIN_EXE_pgctl-wal"))
            .arg(&socket)
            .args([verb, "000000010000000000000001"])
            .args((verb != "push").then_some(&into))
            .spawn()
            .expect("pgctl-wal can be run");
        // The helper sends its request, and waits for a reply that never comes.
        let (stream, _) = silent.accept().expect("the helper connects");
        let mut request = String::new();
        BufReader::new(&stream)
            .read_line(&mut request)
            .expect("the helper sends a request");
        let kill_status = Command::new("kill").arg(waiting.id().to_string()).status();
        assert!(kill_status.expect("kill runs").success());
        let exit_status = waiting.wait().expect("the helper exits");
        assert_eq!(
            exit_status.signal(),
            Some(15),
            "{verb}: the helper must die on SIGTERM, because the server waits for it"
        );
        assert!(!into.exists(), "{verb}");
    }
}
