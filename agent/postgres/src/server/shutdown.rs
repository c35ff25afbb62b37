//! Stops the server.
//!
//! The server may take as long as it needs to write its buffers, so a shutdown fails only after it has made no progress
//! for a given time (`stall`). Logical replication consumers, clients and the archiver are not allowed to delay the
//! shutdown.

use crate::processes::postmaster::Postmaster;
use crate::processes::proc_table::Process;
use crate::processes::write_progress::WriteProgress;
use crate::server::lifecycle::records_shutdown;
use crate::{Lifecycle, PgError, StopMode, Stopped, processes::pidfd, wal::wal_files};
use nix::sys::signal::Signal;
use pg_formats::ControlState;
use std::time::{Duration, Instant};

const ACTION: &str = "stop the server";
const POLL: Duration = Duration::from_millis(2);
const SLOW_POLL: Duration = Duration::from_millis(50);
/// How long logical replication consumers may delay a switchover before they are disconnected. PostgreSQL writes its
/// shutdown checkpoint only after each of them has confirmed all changes. A disconnected consumer resumes from its
/// slot.
const CONSUMER_GRACE: Duration = Duration::from_millis(150);
const CONSUMER_PIDS_SQL: &str = "SELECT active_pid FROM pg_get_replication_slots() \
    WHERE slot_type = 'logical' AND active_pid IS NOT NULL";
/// How long a shutdown may stall before the remaining sessions are assumed to be the cause.
const SESSION_GRACE: Duration = Duration::from_secs(2);
/// How long the processes may take to exit after each of SIGQUIT and SIGKILL.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);

/// Why the server is stopped.
enum Purpose {
    Ordinary,
    /// Applications are waiting. `consumers` has the process IDs of the logical WAL senders to disconnect.
    Switchover {
        consumers: Vec<i32>,
    },
}

impl Purpose {
    /// Returns the consumers that have not been disconnected yet, and forgets them.
    fn take_consumers(&mut self) -> Vec<i32> {
        match self {
            Purpose::Ordinary => Vec::new(),
            Purpose::Switchover { consumers } => std::mem::take(consumers),
        }
    }
}

/// Watches a shutdown. Both writes by the server and a falling number of client backends count as progress.
struct ShutdownProgress {
    writes: WriteProgress,
    /// The lowest number of client backends so far. `None` until they have been counted.
    fewest_clients: Option<usize>,
}

impl ShutdownProgress {
    fn new() -> ShutdownProgress {
        ShutdownProgress {
            writes: WriteProgress::of(&["checkpointer", "startup"]),
            fewest_clients: None,
        }
    }

    fn record_clients(&mut self, count: usize) {
        if self.fewest_clients.is_none_or(|fewest| count < fewest) {
            self.fewest_clients = Some(count);
            self.writes.advance();
        }
    }

    /// Returns whether the shutdown has lasted long enough for the client backends to be counted.
    fn is_slow(&self) -> bool {
        self.fewest_clients.is_some()
    }

    fn clients_are_gone(&self) -> bool {
        self.fewest_clients == Some(0)
    }
}

impl Lifecycle<'_> {
    /// Stops the server, and succeeds if none is running.
    ///
    /// With [`StopMode::Fast`], this returns as soon as the control file records the shutdown, because no WAL can
    /// follow. The processes exit a little later ([`Lifecycle::wait_exit`]).
    ///
    /// # Errors
    ///
    /// Fails after `stall` without progress, and names the remaining processes. The shutdown continues.
    pub async fn stop(self, mode: StopMode, stall: Duration) -> Result<Stopped, PgError> {
        self.stop_with(mode, stall, Purpose::Ordinary).await
    }

    /// Performs a fast shutdown while applications wait for the next primary.
    ///
    /// # Errors
    ///
    /// As for [`Lifecycle::stop`], but sooner if a client's backend does not exit.
    pub async fn stop_for_switchover(self, stall: Duration) -> Result<Stopped, PgError> {
        // Consumers that are missed here are disconnected once the shutdown stalls.
        let consumers = self
            .instance
            .control_queries()
            .control_values::<i32>(ACTION, CONSUMER_PIDS_SQL, CONSUMER_GRACE)
            .await;
        let consumers = consumers.unwrap_or_default();
        self.stop_with(StopMode::Fast, stall, Purpose::Switchover { consumers })
            .await
    }

    async fn stop_with(
        self,
        mode: StopMode,
        stall: Duration,
        mut purpose: Purpose,
    ) -> Result<Stopped, PgError> {
        let begun = Instant::now();
        let Some(postmaster) = self.instance.process().current() else {
            return self.stop_result();
        };
        // A fast shutdown is done once the control file records it. That proves nothing if the file already does so,
        // as for a server that is still starting up and has not yet marked it as in use.
        let can_return_early = !self.shutdown_is_recorded()? && mode == StopMode::Fast;
        request_shutdown(&postmaster, mode)?;
        // Wait until the postmaster exits or the shutdown is recorded.
        let mut progress = ShutdownProgress::new();
        while self.instance.process().pid() == Some(postmaster.pid)
            && !(can_return_early && self.shutdown_is_recorded()?)
        {
            // Disconnect the logical replication consumers once, when their grace period is over.
            if begun.elapsed() >= CONSUMER_GRACE {
                self.instance
                    .process()
                    .signal_children(&purpose.take_consumers(), Signal::SIGTERM);
            }
            // Once the shutdown is slow, start counting the client backends, and poll less often.
            let is_slow = begun.elapsed() >= SESSION_GRACE / 2;
            if is_slow {
                progress.record_clients(self.count_clients());
            }
            let stalled = progress.writes.stalled_for(self.instance);
            let limit = self.stall_limit(stall, &purpose, &progress);
            if stalled >= limit {
                return Err(self.stall_error(ACTION, limit));
            }
            // With no clients left, the WAL senders of external receivers may be holding up the shutdown.
            if stalled >= SESSION_GRACE && progress.clients_are_gone() {
                self.disconnect_external_senders();
            }
            tokio::time::sleep(if is_slow { SLOW_POLL } else { POLL }).await;
        }
        self.stop_result()
    }

    /// Returns how long the shutdown may make no progress: `stall`, or less if waiting is harmful or pointless.
    fn stall_limit(self, stall: Duration, purpose: &Purpose, progress: &ShutdownProgress) -> Duration {
        // Applications are waiting during a switchover, so give up sooner while client backends may remain.
        let clients_delay_switchover =
            matches!(purpose, Purpose::Switchover { .. }) && !progress.clients_are_gone();
        // A postmaster that is stopped by a signal cannot even begin the shutdown.
        if clients_delay_switchover || (progress.is_slow() && self.postmaster_is_frozen()) {
            stall.min(SESSION_GRACE)
        } else {
            stall
        }
    }

    fn shutdown_is_recorded(self) -> Result<bool, PgError> {
        let control = self.instance.data_directory().control_data()?;
        Ok(control.is_some_and(|control| records_shutdown(&control)))
    }

    fn count_clients(self) -> usize {
        let children = self.instance.process().children();
        children.into_iter().filter(Process::answers_clients).count()
    }

    fn postmaster_is_frozen(self) -> bool {
        let process = self.instance.process().postmaster_process();
        process.is_some_and(|process| process.is_stopped())
    }

    /// Terminates the WAL senders of external receivers, which are those that do not log in as the cluster's
    /// replication user. The cluster's standbys keep theirs, because they need the shutdown checkpoint.
    fn disconnect_external_senders(self) {
        let member_title = format!("walsender {} ", self.instance.credentials().replication_user);
        for child in self.instance.process().children() {
            if child.is_one_of(&["walsender "]) && !child.is_one_of(&[&member_title]) {
                child.signal(Signal::SIGTERM);
            }
        }
    }

    /// Terminates backends that are still waiting for their client's startup packet, which pgctl's packet filter may
    /// have dropped. The postmaster does not signal a child that it started during the shutdown, and would wait up to
    /// `authentication_timeout` for it. Such a child has not set its process title yet.
    fn disconnect_silent_clients(self) {
        for child in self.instance.process().children() {
            let title = child.title();
            if !title.is_empty() && !title.starts_with("postgres: ") {
                child.signal(Signal::SIGTERM);
            }
        }
    }

    /// Waits until the postmaster and all other server processes have exited. The last one is usually the logging
    /// collector.
    ///
    /// # Errors
    ///
    /// Fails after `stall` without progress, and names the remaining processes.
    pub async fn wait_exit(self, stall: Duration) -> Result<(), PgError> {
        let mut progress = WriteProgress::of(&["checkpointer", "startup", "archiver"]);
        let mut postmaster_pid_watch = self.instance.postmaster();
        loop {
            if let Some(running) = self.instance.process().current() {
                // The postmaster is still running.
                let waited = tokio::time::timeout(SLOW_POLL, postmaster_pid_watch.changed()).await;
                if waited.is_err() && running.is_stopping() {
                    self.disconnect_silent_clients();
                }
            } else {
                // The postmaster has exited. Wait for one remaining process at a time.
                let remaining = self.instance.target().processes();
                if remaining.as_ref().is_ok_and(Vec::is_empty) {
                    return Ok(());
                }
                let first = remaining.iter().flatten().next().copied();
                wait_briefly_for(first).await;
            }
            if progress.stalled_for(self.instance) >= stall {
                return Err(self.stall_error("wait for the server to exit", stall));
            }
        }
    }

    /// Turns the shutdown in progress into a fast one, and returns the postmaster's process ID without waiting.
    #[must_use]
    pub fn hasten_shutdown(self) -> Option<i32> {
        let postmaster = self.instance.process().current()?;
        // The postmaster may have exited meanwhile.
        let _ = postmaster.signal(Signal::SIGINT);
        Some(postmaster.pid)
    }

    /// Terminates the remaining processes of a server whose shutdown does not finish, including a running
    /// `archive_command`.
    ///
    /// # Errors
    /// Fails if processes survive SIGKILL.
    pub async fn abort_shutdown(self) -> Result<(), PgError> {
        for archiver in self
            .instance
            .process()
            .children()
            .iter()
            .filter(|child| child.is_one_of(&["archiver"]))
        {
            // The archiver leads a process group, and ignores SIGQUIT while its command runs.
            let _ = nix::sys::signal::killpg(nix::unistd::Pid::from_raw(archiver.pid), Signal::SIGKILL);
        }
        // Unlike SIGKILL, this lets the postmaster release its shared memory.
        if self.stop(StopMode::Immediate, KILL_TIMEOUT).await.is_ok()
            && self.wait_exit(SLOW_POLL).await.is_ok()
        {
            return Ok(());
        }
        let killer = self.instance.killer();
        // The wait below reports what survives.
        let _ = tokio::task::spawn_blocking(move || killer.kill(KILL_TIMEOUT)).await;
        self.wait_exit(KILL_TIMEOUT).await
    }

    /// Builds the result of a stop, with the end of WAL if the server was shut down cleanly as a primary.
    fn stop_result(self) -> Result<Stopped, PgError> {
        let control = self
            .instance
            .data_directory()
            .control_data()?
            .filter(|control| control.file.state == ControlState::ShutDown);
        let end = control.map(|control| wal_files::end_of_checkpoint(&self.config.data_dir, &control));
        Ok(Stopped {
            clean_end: end.transpose()?,
        })
    }

    /// The error for a shutdown that has made no progress for the time `after`.
    fn stall_error(self, action: &'static str, after: Duration) -> PgError {
        PgError::Deadline {
            action,
            after,
            why: self.describe_blockers(),
        }
    }

    /// Lists the remaining processes with their titles, which show each session's user and activity.
    fn describe_blockers(self) -> String {
        let titles: Vec<String> = self
            .instance
            .target()
            .processes()
            .iter()
            .flatten()
            .map(|process| format!("{} ({})", process.pid, process.title()))
            .collect();
        format!(
            "these processes are blocking the shutdown: {}; terminate the sessions, or stop the server \
             in immediate mode",
            titles.join(", ")
        )
    }
}

/// Waits up to `SLOW_POLL` for `process` to exit. Sleeps for `POLL` if there is none, or if it cannot be watched.
async fn wait_briefly_for(process: Option<Process>) {
    let exit_watch = process.and_then(|process| {
        let exited = pidfd::open(process.pid).and_then(pidfd::watch).ok()?;
        process.still_alive().then_some(exited)
    });
    match exit_watch {
        Some(exited) => drop(tokio::time::timeout(SLOW_POLL, exited.readable()).await),
        None => tokio::time::sleep(POLL).await,
    }
}

fn request_shutdown(postmaster: &Postmaster, mode: StopMode) -> Result<(), PgError> {
    postmaster.set_stopping();
    let signal = match mode {
        StopMode::Fast => Signal::SIGINT,
        StopMode::Immediate => Signal::SIGQUIT,
    };
    // `ESRCH` means that the postmaster has already exited.
    match postmaster.signal(signal) {
        Err(PgError::Process { source, .. }) if source.raw_os_error() == Some(libc::ESRCH) => Ok(()),
        other => other,
    }
}
