//! Fixtures for the WAL archive tests: a fake server that consists only of `pg_wal`, and a client for the archive's
//! socket. Segments are 1 MiB long and identified by their number on timeline 1.

use agent_archive::{Archive, ArchiveConfig, ArchiveView};
use agent_ports::{BackupSession, BackupSource, PortError, SourceFacts};
use futures::future::BoxFuture;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{RepositoryConfig, Segment, WalName};
use std::fs;
use std::io::{Read, Write};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tempfile::TempDir;
use test_support::wait_until;

pub const SYSTEM: SystemId = SystemId(77);
pub const MIB: u64 = 1 << 20;
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// The archive's view of a server that has an identity and WAL files, but answers no query.
#[derive(Default)]
pub struct WalOnlySource {
    pub shutting_down: AtomicBool,
}

fn no_server<T>() -> BoxFuture<'static, Result<T, PortError>> {
    Box::pin(async { Err(PortError::retry("there is no server")) })
}

impl BackupSource for WalOnlySource {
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
        Some((SYSTEM, self.shutting_down.load(Ordering::Relaxed)))
    }
    fn low_priority_command(&self, program: &str) -> Command {
        Command::new(program)
    }
    fn segment_bytes(&self) -> Option<u64> {
        Some(MIB)
    }
}

/// The directories of one node.
pub struct TestNode {
    pub dir: PathBuf,
}

impl TestNode {
    pub fn create_dirs(&self) {
        for subdir in ["near", "far", "state", "data/pg_wal/archive_status"] {
            fs::create_dir_all(self.dir.join(subdir)).expect("create the directories");
        }
        fs::write(self.dir.join("key"), "0f".repeat(32)).expect("a key");
    }

    /// Returns two repositories, the second of which is encrypted.
    pub fn repositories(&self) -> Vec<RepositoryConfig> {
        let near = RepositoryConfig::directory("near", self.dir.join("near"));
        let far = RepositoryConfig {
            key_file: Some(self.dir.join("key")),
            ..RepositoryConfig::directory("far", self.dir.join("far"))
        };
        vec![near, far]
    }

    pub fn start(
        &self,
        repositories: Vec<RepositoryConfig>,
        source: Arc<WalOnlySource>,
        view: impl Fn() -> ArchiveView + Send + Sync + 'static,
    ) -> Arc<Archive> {
        let config = ArchiveConfig {
            cluster: "alone".to_owned(),
            node: "n1".to_owned(),
            data_dir: self.dir.join("data"),
            state_dir: self.dir.join("state"),
            socket: self.socket(),
            owner: (
                nix::unistd::Uid::effective().as_raw(),
                nix::unistd::Gid::effective().as_raw(),
            ),
            repositories,
            connector: Default::default(),
            workers: None,
            tablespace_map: std::collections::BTreeMap::new(),
        };
        Archive::start(config, source, view).expect("start the archive")
    }

    pub fn socket(&self) -> PathBuf {
        self.dir.join("wal.sock")
    }

    pub fn wait_for_socket(&self) {
        wait_until("the archive socket exists", || self.socket().exists());
    }

    pub fn wal(&self) -> PathBuf {
        self.dir.join("data/pg_wal")
    }

    /// Returns the path of a segment's file in `archive_status`. `suffix` is "ready" or "done".
    pub fn status(&self, number: u64, suffix: &str) -> PathBuf {
        self.wal()
            .join(format!("archive_status/{}.{suffix}", name(number)))
    }

    /// Writes a finished segment and marks it as ready, as the server would.
    pub fn write(&self, number: u64, content: &[u8]) {
        static WRITES: AtomicU64 = AtomicU64::new(0);
        let path = self.wal().join(name(number).to_string());
        fs::write(&path, content).expect("written");
        // File timestamps have a resolution of milliseconds. A real server never rewrites a segment that quickly, so
        // make each mtime distinct.
        let file = fs::File::options()
            .write(true)
            .open(&path)
            .expect("open the segment");
        let written = file.metadata().and_then(|metadata| metadata.modified());
        let later = Duration::from_secs(WRITES.fetch_add(1, Ordering::Relaxed));
        file.set_modified(written.expect("read the mtime") + later)
            .expect("set the mtime");
        fs::write(self.status(number, "ready"), "").expect("written");
    }

    /// Sends a request as `pgctl-wal` does. Returns the reply, which is empty if the agent does not respond.
    pub fn request(&self, command: &str) -> Vec<u8> {
        let Ok(mut stream) = UnixStream::connect(self.socket()) else {
            return Vec::new();
        };
        stream.set_read_timeout(Some(TIMEOUT)).expect("a socket");
        let mut answer = Vec::new();
        // The connection closes if the agent is killed meanwhile.
        let sent = stream.write_all(format!("{command}\n").as_bytes());
        if sent.and_then(|()| stream.read_to_end(&mut answer)).is_err() {
            return Vec::new();
        }
        answer
    }

    /// Asks the archive to archive segment `number`, and returns its reply.
    pub fn push(&self, number: u64) -> String {
        String::from_utf8_lossy(&self.request(&format!("push pg_wal/{}", name(number)))).into_owned()
    }
}

pub fn name(number: u64) -> WalName {
    WalName::Segment(Segment::numbered(TimelineId(1), number, MIB))
}

/// Returns 1 MiB of content that passes as segment `number` of timeline 1. Different values of `fill` give different
/// content.
pub fn content(number: u64, fill: u8) -> Vec<u8> {
    let mut content = vec![0; 1 << 20];
    for (at, line) in content.chunks_mut(64).enumerate() {
        line.fill((at as u8) ^ (number as u8) ^ fill);
    }
    // The long page header: magic number, flags, timeline, page address, system identifier and segment size.
    content[0..2].copy_from_slice(&0xD110_u16.to_le_bytes());
    content[2..4].copy_from_slice(&2_u16.to_le_bytes());
    content[4..8].copy_from_slice(&1_u32.to_le_bytes());
    content[8..16].copy_from_slice(&(number * MIB).to_le_bytes());
    content[24..32].copy_from_slice(&SYSTEM.0.to_le_bytes());
    content[32..36].copy_from_slice(&(1_u32 << 20).to_le_bytes());
    test_support::end_wal_segment(&mut content);
    content
}

/// Creates a temporary directory on tmpfs if available, where fsync is fast. Killing a process loses no written data
/// there either.
pub fn fast_tempdir() -> TempDir {
    let memory = Path::new("/dev/shm");
    let made = match memory.is_dir() {
        true => tempfile::tempdir_in(memory),
        false => tempfile::tempdir(),
    };
    made.expect("create a temporary directory")
}
