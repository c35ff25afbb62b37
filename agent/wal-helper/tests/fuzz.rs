//! Fuzzes the agent's replies to `pgctl-wal`, the helper that PostgreSQL runs as `archive_command` and
//! `restore_command`. Without a valid reply, the helper must never report a file as archived or as absent.
//!
//! `get` exits with 0 if it fetched the file, 1 if the file does not exist, and 200 after an error.

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;
use std::thread;

const REPLIES: &[&[u8]] = &[
    b"ok\n",
    b"absent\n",
    b"content 5\nhello",
    b"content 300\nshort",
    b"repository near: no answer\n",
];

fn any_reply() -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        6 => prop::sample::select(REPLIES).prop_flat_map(mangled::bytes),
        1 => prop::sample::select(REPLIES).prop_map(<[u8]>::to_vec),
        1 => prop::collection::vec(any::<u8>(), 0..200),
    ]
}

fn run_helper(arguments: &[&str]) -> Option<i32> {
    let output = Command::new(env!("CARGO_BIN_EXE_pgctl-wal"))
        .args(arguments)
        .output()
        .expect("pgctl-wal can be run");
    output.status.code()
}

/// Starts a fake agent that answers two requests with the same reply.
fn fake_agent(socket: &Path, reply: Vec<u8>) -> thread::JoinHandle<()> {
    let listener = UnixListener::bind(socket).expect("a socket");
    thread::spawn(move || {
        for _ in 0..2 {
            let (stream, _) = listener.accept().expect("the helper connects");
            let mut request = String::new();
            BufReader::new(&stream)
                .read_line(&mut request)
                .expect("the helper sends a request");
            // The client may already have disconnected.
            let _ = (&stream).write_all(&reply);
        }
    })
}

#[test]
fn garbage_means_neither_archived_nor_absent() {
    let config = mangled::cases(200);
    let cases = config.cases;
    let mut runner = TestRunner::new(config);
    for _ in 0..cases {
        let reply = any_reply().new_tree(&mut runner).expect("a case").current();
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (socket, into) = (dir.path().join("s"), dir.path().join("RECOVERYXLOG"));
        let agent_thread = fake_agent(&socket, reply.clone());
        let (socket, path) = (socket.display().to_string(), into.display().to_string());
        let (line, rest) = match reply.iter().position(|byte| *byte == b'\n') {
            Some(end) => (Some(reply[..end].trim_ascii_end()), &reply[end + 1..]),
            None => (None, &[][..]),
        };
        let push_code = run_helper(&[&socket, "push", "pg_wal/000000010000000000000001"]);
        assert_eq!(
            push_code,
            Some(if line == Some(b"ok") { 0 } else { 1 }),
            "{reply:?}"
        );
        let get_code = run_helper(&[&socket, "get", "000000010000000000000001", &path]);
        let content = std::fs::read(&into).ok();
        match get_code {
            Some(0) => {
                let content = content.expect("a file");
                let head = format!("content {}", content.len());
                let first_line = String::from_utf8_lossy(line.unwrap_or_default());
                let length = first_line.strip_prefix("content ").map(str::parse::<usize>);
                assert_eq!(length, Some(Ok(content.len())), "{first_line} is not {head}");
                assert_eq!(content, rest[..content.len()], "{reply:?}");
            }
            Some(1) => assert_eq!((line, content), (Some(&b"absent"[..]), None), "{reply:?}"),
            Some(200) => assert_eq!(content, None, "{reply:?}"),
            other => panic!("exit code {other:?} for {reply:?}"),
        }
        agent_thread
            .join()
            .expect("the fake agent received both requests");
        let file_count = std::fs::read_dir(dir.path())
            .expect("the directory is readable")
            .count();
        assert_eq!(
            file_count,
            1 + usize::from(into.exists()),
            "no temporary file may be left behind"
        );
    }
}
