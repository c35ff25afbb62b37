//! Parses `postmaster.pid`, the lock file of a data directory.
//!
//! The postmaster appends lines as it starts, so a reader can find any prefix of the file. The file also remains after
//! a crash: it does not show that a server is running.

use std::path::PathBuf;

/// The file's name in the data directory.
pub const LOCK_FILE: &str = "postmaster.pid";

/// The state that a postmaster publishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PostmasterStatus {
    Starting,
    Stopping,
    /// It accepts connections, possibly as a hot standby.
    Ready,
    /// It is in recovery, and accepts no connections because `hot_standby` is off.
    Standby,
}

/// The contents of `postmaster.pid`. A field is `None` if its line is missing, empty or invalid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LockFile {
    /// The process that holds the lock. It is always positive.
    pub pid: i32,
    /// Whether that process is a backend in single-user mode instead of a postmaster.
    pub single_user: bool,
    pub data_dir: Option<PathBuf>,
    /// In seconds since the Unix epoch.
    pub start_time: Option<i64>,
    pub port: Option<u16>,
    /// The first of `unix_socket_directories`.
    pub socket_dir: Option<PathBuf>,
    /// The first of `listen_addresses`.
    pub listen_address: Option<String>,
    /// The ID of the System V shared memory segment.
    pub shared_memory_id: Option<i32>,
    pub status: Option<PostmasterStatus>,
}

impl LockFile {
    /// Returns `None` unless `text` begins with a process ID.
    #[must_use]
    pub fn parse(text: &str) -> Option<LockFile> {
        let mut lines = text.lines();
        let mut next = || lines.next().filter(|line| !line.trim().is_empty());
        // A backend in single-user mode writes the negative of its process ID.
        let signed_pid: i32 = next()?.trim().parse().ok()?;
        Some(LockFile {
            pid: signed_pid.checked_abs().filter(|pid| *pid > 0)?,
            single_user: signed_pid < 0,
            data_dir: next().map(PathBuf::from),
            start_time: next().and_then(|line| line.trim().parse().ok()),
            port: next().and_then(|line| line.trim().parse().ok()),
            socket_dir: next().map(PathBuf::from),
            listen_address: next().map(str::to_owned),
            // The segment's key precedes its ID.
            shared_memory_id: next().and_then(|line| line.split_whitespace().nth(1)?.parse().ok()),
            status: next().and_then(|line| match line.trim() {
                "starting" => Some(PostmasterStatus::Starting),
                "stopping" => Some(PostmasterStatus::Stopping),
                "ready" => Some(PostmasterStatus::Ready),
                "standby" => Some(PostmasterStatus::Standby),
                _ => None,
            }),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNNING: &str = "4711\n/data\n1700000000\n5433\n/run/postgresql\n\n  1310721     98\nready   \n";

    #[test]
    fn each_line_is_read() {
        let expected = LockFile {
            pid: 4711,
            single_user: false,
            data_dir: Some("/data".into()),
            start_time: Some(1_700_000_000),
            port: Some(5433),
            socket_dir: Some("/run/postgresql".into()),
            listen_address: None,
            shared_memory_id: Some(98),
            status: Some(PostmasterStatus::Ready),
        };
        assert_eq!(LockFile::parse(RUNNING), Some(expected));
    }

    #[test]
    fn a_starting_server_has_written_only_the_first_lines() {
        let file = LockFile::parse("4711\n/data\n1700000000\n5433\n").unwrap();
        assert_eq!(
            (file.port, file.socket_dir, file.status),
            (Some(5433), None, None)
        );
    }

    #[test]
    fn the_process_id_can_never_address_a_process_group() {
        let backend = LockFile::parse("-4711\n/data\n").unwrap();
        assert_eq!((backend.pid, backend.single_user), (4711, true));
        for text in ["", "\n4711\n", "0\n", "-2147483648\n", "pid\n"] {
            assert_eq!(LockFile::parse(text), None, "{text:?}");
        }
    }
}
