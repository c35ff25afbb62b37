//! Fuzzes the Unix socket on which the agent serves `pgctl-wal`, the server's `archive_command` and `restore_command`.
//! No request may be falsely acknowledged as archived, and the agent must keep responding.

use agent_archive::{Archive, ArchiveConfig, ArchiveView};
use agent_ports::{BackupSession, BackupSource, PortError, SourceFacts};
use futures::future::BoxFuture;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use repository::RepositoryConfig;
use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use test_support::wait_until;

const TIMEOUT: Duration = Duration::from_secs(60);

/// Well-formed request lines, some with paths outside `pg_wal`. They are sent as they are, or randomly corrupted.
const REQUESTS: &[&str] = &[
    "push pg_wal/000000010000000000000001\n",
    "push pg_wal/000000010000000000000001.00000028.backup\n",
    "push ../../../../etc/passwd\n",
    "push pg_wal/00000002.history\n",
    "get 000000010000000000000001\n",
    "get ../state/identity.json\n",
    "follow 00000002.history\n",
    "follow 000000010000000000000001.partial\n",
];

/// A server without data, so nothing can be archived.
struct EmptySource;

fn no_server<T>() -> BoxFuture<'static, Result<T, PortError>> {
    Box::pin(async { Err(PortError::retry("there is no server")) })
}

impl BackupSource for EmptySource {
    fn facts(&self) -> BoxFuture<'_, Result<SourceFacts, PortError>> {
        no_server()
    }
    fn start_backup(&self) -> BoxFuture<'_, Result<Box<dyn BackupSession>, PortError>> {
        no_server()
    }
    fn switch_wal(&self) -> BoxFuture<'_, Result<Lsn, PortError>> {
        no_server()
    }
    fn checkpoint(&self) -> BoxFuture<'_, Result<(), PortError>> {
        no_server()
    }
    fn history_of(&self, _: TimelineId) -> Option<TimelineHistory> {
        None
    }
    fn identity(&self) -> Option<(SystemId, bool)> {
        Some((SystemId(7_000_000_000_000_000_001), false))
    }
    fn low_priority_command(&self, program: &str) -> std::process::Command {
        std::process::Command::new(program)
    }
    fn segment_bytes(&self) -> Option<u64> {
        Some(16 << 20)
    }
}

fn any_request() -> impl Strategy<Value = Vec<u8>> {
    let valid = || prop::sample::select(REQUESTS);
    prop_oneof![
        6 => valid().prop_flat_map(|request| mangled::bytes(request.as_bytes())),
        2 => valid().prop_map(|request| request.as_bytes().to_vec()),
        1 => prop::collection::vec(any::<u8>(), 0..300),
        1 => (1..20_000_usize).prop_map(|length| vec![b'x'; length]),
    ]
}

/// Returns the reply, which is empty if the connection was closed without one.
fn send_request(socket: &Path, request: &[u8]) -> Vec<u8> {
    let mut stream = UnixStream::connect(socket).expect("connect to the archive socket");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
    // The agent may stop reading an oversized request.
    let _ = stream.write_all(request);
    let _ = stream.shutdown(Shutdown::Write);
    let mut answer = Vec::new();
    let _ = stream.read_to_end(&mut answer);
    answer
}

#[test]
fn garbage_is_not_archived_and_causes_no_outage() {
    let temp = tempfile::tempdir().expect("create a directory");
    let dir = |name: &str| {
        let path = temp.path().join(name);
        std::fs::create_dir(&path).expect("a folder");
        path
    };
    let (data, state, repository) = (dir("data"), dir("state"), dir("repository"));
    std::fs::create_dir_all(data.join("pg_wal/archive_status")).expect("create the directories");
    std::fs::write(state.join("identity.json"), "secret").expect("a file");
    let config = ArchiveConfig {
        tablespace_map: std::collections::BTreeMap::new(),
        cluster: "noise".to_owned(),
        node: "n1".to_owned(),
        data_dir: data,
        state_dir: state,
        socket: temp.path().join("wal.sock"),
        owner: (
            nix::unistd::Uid::effective().as_raw(),
            nix::unistd::Gid::effective().as_raw(),
        ),
        repositories: vec![RepositoryConfig::directory("near", &repository)],
        connector: Default::default(),
        workers: None,
    };
    let socket = config.socket.clone();
    // The node is the primary (the lease holder).
    let view = ArchiveView {
        is_holder: true,
        cluster_id: "c".to_owned(),
        ..ArchiveView::default()
    };
    let _archive =
        Archive::start(config, Arc::new(EmptySource), move || view.clone()).expect("start the archive");
    wait_until("the archive socket exists", || socket.exists());
    // Idle connections must not block other clients.
    let idle_connections: Vec<UnixStream> = (0..20)
        .map(|_| UnixStream::connect(&socket).expect("connect to the archive socket"))
        .collect();
    let config = mangled::cases(400);
    let cases = config.cases;
    let mut runner = TestRunner::new(config);
    for _ in 0..cases {
        let request = any_request().new_tree(&mut runner).expect("a case").current();
        let answer = String::from_utf8_lossy(&send_request(&socket, &request)).into_owned();
        let printable = String::from_utf8_lossy(&request);
        assert_ne!(
            answer, "ok\n",
            "{printable}: acknowledged, although there is no file to archive"
        );
        assert!(!answer.starts_with("content "), "{printable}: {answer}");
        assert!(!answer.contains("secret"), "{printable}: {answer}");
        assert!(
            answer.is_empty() || answer.lines().count() == 1 && answer.ends_with('\n'),
            "{printable}: {answer}"
        );
    }
    let answer = send_request(&socket, b"get 000000010000000000000001\n");
    assert!(!answer.is_empty(), "the agent no longer responds");
    drop(idle_connections);
}
