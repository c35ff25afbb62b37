//! Verifies that the server behind the local Unix socket is the one that the agent manages.
//!
//! Another server, such as one that the distribution starts at boot, can hold the same socket path. Its answers would
//! then be taken for those of the agent's own postmaster, until that fails to start.

use crate::PgError;
use std::path::Path;

/// Checks that the socket for `port` in `directory` does not belong to a postmaster other than `postmaster`.
///
/// Call this after connecting: a server writes the socket's lock file before it listens. A missing lock file is
/// accepted, because it can be deleted under a running server, and a starting one takes over an unlocked socket.
pub(super) fn check(directory: &Path, port: u16, postmaster: i32) -> Result<(), PgError> {
    let socket = directory.join(format!(".s.PGSQL.{port}")).display().to_string();
    let lock_file = os_account::managed::read_to_string(format!("{socket}.lock")).unwrap_or_default();
    match other_owner(&lock_file, postmaster) {
        None => Ok(()),
        Some((pid, data_dir)) => Err(PgError::Connect {
            to: socket,
            why: format!(
                "the socket belongs to another server (process {pid}, data directory \"{data_dir}\")"
            ),
            cause: None,
            answered: false,
        }),
    }
}

/// Returns the process ID and the data directory in a lock file, unless the process is `postmaster`.
fn other_owner(lock_file: &str, postmaster: i32) -> Option<(i32, &str)> {
    let mut lines = lock_file.lines();
    let pid: i32 = lines.next()?.trim().parse().ok()?;
    (pid != postmaster).then(|| (pid, lines.next().unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use super::other_owner;

    #[test]
    fn only_another_postmaster_is_reported() {
        let lock_file = "4711\n/var/lib/postgresql/15/main\n1700000000\n5432\n/run/postgresql\n";
        assert_eq!(other_owner(lock_file, 4711), None);
        assert_eq!(
            other_owner(lock_file, 4712),
            Some((4711, "/var/lib/postgresql/15/main"))
        );
        assert_eq!(other_owner("", 4711), None);
    }
}
