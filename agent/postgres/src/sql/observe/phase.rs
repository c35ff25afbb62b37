//! Determines the phase of a server that does not answer the status query, or is shutting down. None of this needs a
//! session: the evidence is `postmaster.pid`, the server's reply to a connection, and the process table.
//!
//! Invariant: a server counts as starting or stopping only on positive evidence, because the agent may kill such a
//! server. One that merely cannot be reached may be serving clients.

use crate::processes::write_progress::WriteProgress;
use crate::sql::session::is_too_many_connections;
use crate::{Observer, PgError};
use agent_core::view::{Server, ServerPhase};
use pg_formats::lock_file::{LOCK_FILE, LockFile, PostmasterStatus};
use std::path::Path;
use std::time::Duration;

/// A sleeping startup process counts as waiting for WAL once it has done no work for this long.
const WAITING_AFTER: Duration = Duration::from_secs(2);
/// The number of lines in `postmaster.pid` once it has a status.
const COMPLETE_LINES: usize = 8;

/// Returns the status of the postmaster `pid`; `None` if the file is unreadable or belongs to another process.
pub(super) fn read_status(data_dir: &Path, pid: i32) -> Option<PostmasterStatus> {
    let content = os_account::managed::read_to_string(data_dir.join(LOCK_FILE)).ok()?;
    status_in(&content, pid)
}

fn status_in(content: &str, pid: i32) -> Option<PostmasterStatus> {
    let file = LockFile::parse(content).filter(|file| file.pid == pid && !file.single_user)?;
    // The status is added during startup. An unknown one is no evidence of a start.
    let is_incomplete = content.trim_end().lines().count() < COMPLETE_LINES;
    file.status
        .or(is_incomplete.then_some(PostmasterStatus::Starting))
}

/// Returns whether the files of the running postmaster `pid` were deleted. This looks through its working directory, so
/// a data directory that was only renamed, or is unreadable, does not count.
pub(super) fn files_are_deleted(pid: i32) -> bool {
    let is_missing =
        |path: &str| std::fs::metadata(path).is_err_and(|error| error.kind() == std::io::ErrorKind::NotFound);
    let working_dir = format!("/proc/{pid}/cwd");
    is_missing(&format!("{working_dir}/global/pg_control")) && Path::new(&working_dir).exists()
}

/// A status query that failed.
pub(super) struct Unanswered {
    pub error: PgError,
    /// Whether this postmaster had served a session of the agent before the query began.
    pub had_served: bool,
}

impl Observer<'_> {
    /// Returns how long the startup process and the checkpointer have done no work. Only the periods in which this is
    /// called regularly are measured.
    #[must_use]
    pub fn idle_for(self) -> Duration {
        let mut progress = self.memory.progress.lock();
        let Some(pid) = self.instance.process().pid() else {
            return Duration::MAX;
        };
        progress.take_if(|(postmaster, _)| *postmaster != pid);
        let (_, progress) =
            progress.get_or_insert_with(|| (pid, WriteProgress::of(&["checkpointer", "startup"])));
        progress.stalled_for(self.instance)
    }

    /// Classifies a running server whose status query failed.
    pub(super) fn classify_failure(self, failure: &Unanswered, status: Option<PostmasterStatus>) -> Server {
        let error = &failure.error;
        let phase = match error {
            // The server does not restart after a crash, so it rejects connections again only on its way out.
            PgError::NotReady { .. } if failure.had_served => ServerPhase::Stopping,
            PgError::NotReady { .. } => self.startup_phase(),
            PgError::Connect { answered, .. } if !failure.had_served && !is_too_many_connections(error) => {
                self.record_login_error(error, *answered);
                // A starting server has no socket yet, but a serving one may have lost its socket.
                let is_starting = self.may_be_starting(status);
                match is_starting && !answered {
                    true => self.startup_phase(),
                    false => ServerPhase::RefusingAgent,
                }
            }
            _ => {
                let why = error.to_string();
                return Server::Unresponsive { why };
            }
        };
        Server::Starting { phase }
    }

    /// Keeps the error of a login for later observations if the server has `answered` it, and otherwise clears the last
    /// one.
    fn record_login_error(self, error: &PgError, answered: bool) {
        *self.memory.denied.lock() = answered.then(|| {
            format!(
                "{error}; the agent connects as superuser \"{}\"; set postgres.superuser if the \
                 superuser has another name",
                self.config.superuser
            )
        });
    }

    /// Judges by the `status` in `postmaster.pid`. Without one, only a server that this agent has started counts as
    /// starting.
    fn may_be_starting(self, status: Option<PostmasterStatus>) -> bool {
        match status {
            Some(PostmasterStatus::Starting | PostmasterStatus::Standby) => true,
            Some(PostmasterStatus::Ready | PostmasterStatus::Stopping) => false,
            None => self
                .instance
                .process()
                .current()
                .is_some_and(|it| it.is_own_child()),
        }
    }

    /// Distinguishes replay from a wait for WAL. No query can delay replay before the server accepts connections, so a
    /// startup process that sleeps without having done any work is waiting for WAL.
    fn startup_phase(self) -> ServerPhase {
        let is_waiting = self.idle_for() >= WAITING_AFTER && {
            let children = self.instance.process().children();
            let mut startup = children.iter().filter(|child| child.is_one_of(&["startup"]));
            startup.any(|process| process.is_sleeping())
        };
        match is_waiting {
            true => ServerPhase::WaitingForWal,
            false => ServerPhase::Startup,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_counts_only_for_the_running_postmaster() {
        let file = |status: &str| format!("42\n/data\n1700000000\n5432\n/run\n*\n  1  2\n{status}\n");
        for (content, expected) in [
            (file("ready   "), Some(PostmasterStatus::Ready)),
            (file("stopping"), Some(PostmasterStatus::Stopping)),
            (file("starting"), Some(PostmasterStatus::Starting)),
            ("42\n/data\n".to_owned(), Some(PostmasterStatus::Starting)),
            (file("garbage"), None),
            ("-42\n/data\n".to_owned(), None),
            (String::new(), None),
        ] {
            assert_eq!(status_in(&content, 42), expected, "{content:?}");
            assert_eq!(status_in(&content, 43), None);
        }
    }
}
