//! Cutting a standby off its upstream: the half of a pledge that happens in the server.

use super::observe::PLEDGE_QUERY_TIMEOUT;
use super::{Instance, PgError, ServerConf};
use agent_core::pg::Position;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(1);
/// When the walreceiver is told to end directly: the process that would end it may be waiting in the replay.
const NUDGE_AFTER: Duration = Duration::from_millis(100);
/// For how long the walreceiver must have been seen gone.
const QUIET: Duration = Duration::from_millis(5);
/// How long a `restore_command` that is under way may take once the server follows nobody.
const RESTORE_COMMAND_WITHIN: Duration = Duration::from_millis(500);
const DEADLINE: Duration = Duration::from_secs(5);

impl Instance {
    /// Puts a configuration without upstream into force, waits until the walreceiver is gone, and tells how far the WAL
    /// reaches then. From here on this standby acknowledges nothing to anybody.
    ///
    /// A walreceiver that the server had asked for a moment earlier cannot come up later and stream: the password file
    /// is emptied before anything else, and only our access rule lets the replication role in.
    ///
    /// # Errors
    /// When `conf` has an upstream, the server is no standby, or the receiver does not end within some seconds. The
    /// caller must then not pledge.
    pub async fn cut_upstream(&self, conf: &ServerConf) -> Result<Position, PgError> {
        let doing = "disconnect the standby from its upstream";
        if conf.upstream.is_some() {
            return Err(PgError::Setting {
                name: "primary_conninfo".to_owned(),
                why: "cannot disconnect a standby with a configuration that specifies an upstream".to_owned(),
            });
        }
        if self.process().pid().is_none() {
            return Err(PgError::NotRunning { doing });
        }
        self.copies().forget();
        self.reconfigure(conf).await?;
        self.end_restore_command().await;
        let begun = Instant::now();
        let mut gone_since: Option<Instant> = None;
        loop {
            let look = self.ask(PLEDGE_QUERY_TIMEOUT).await?;
            if !look.standby {
                return Err(PgError::Sql {
                    doing,
                    why: "this server is not in recovery".to_owned(),
                });
            }
            match &look.receiver {
                None if gone_since.get_or_insert_with(Instant::now).elapsed() >= QUIET => break,
                None => {}
                Some(receiver) => {
                    gone_since = None;
                    if begun.elapsed() >= NUDGE_AFTER {
                        self.end_receiver(receiver.pid);
                    }
                }
            }
            if begun.elapsed() >= DEADLINE {
                let why = "the WAL receiver is still running; check for a stalled disk".to_owned();
                return Err(PgError::Deadline {
                    doing,
                    after: DEADLINE,
                    why,
                });
            }
            tokio::time::sleep(POLL).await;
        }
        self.caught_up_position(DEADLINE).await
    }

    /// Ends a `restore_command` of the operator's that does not come back, as on an archive that is gone: the replay, and so a
    /// promotion, would wait for it. The server ends with it, and starts again without that command.
    async fn end_restore_command(&self) {
        if self.config().wal_commands.is_some() {
            return;
        }
        let running = || {
            let processes = self.target().processes().unwrap_or_default();
            let startup = processes
                .into_iter()
                .find(|process| process.is_backend() && process.title().contains("startup"));
            startup.map(|startup| startup.children()).unwrap_or_default()
        };
        let begun = Instant::now();
        while !running().is_empty() {
            if begun.elapsed() >= RESTORE_COMMAND_WITHIN {
                for process in running() {
                    tracing::warn!(command = process.title(), "killed a hung restore_command");
                    // If it has ended meanwhile, all is well.
                    let _ = kill(Pid::from_raw(process.pid), Signal::SIGKILL);
                }
                return;
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// The end of the WAL, waiting for a server that still reads what was on its disk.
    async fn caught_up_position(&self, deadline: Duration) -> Result<Position, PgError> {
        let begun = Instant::now();
        loop {
            match self.tail_position().await {
                Err(PgError::Deadline { .. }) if begun.elapsed() < deadline => tokio::time::sleep(POLL).await,
                answer => return answer,
            }
        }
    }

    /// SIGTERM to the walreceiver, if that process is one of this server's.
    fn end_receiver(&self, pid: i32) {
        let ours = self
            .target()
            .processes()
            .unwrap_or_default()
            .into_iter()
            .find(|process| process.pid == pid);
        if ours.is_some_and(|process| process.title().contains("walreceiver")) {
            // If it has ended meanwhile, all is well.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
}
