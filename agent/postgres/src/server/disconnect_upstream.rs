//! Disconnects a standby from its upstream during a failover.
//!
//! This is PostgreSQL's part of a *pledge*, a node's commitment to stop supporting the old primary. A disconnected
//! standby acknowledges no more commits, so its end of WAL can be compared with that of the other nodes. See "The
//! synchronous rule" in `docs/safety.md`.

use crate::configuration::conf_text::parse_conninfo;
use crate::configuration::owned_settings::{PASSFILE, passfile};
use crate::processes::proc_table::Process;
use crate::sql::observe::PLEDGE_QUERY_TIMEOUT;
use crate::sql::status_query::parse_upstream;
use crate::wal::history_files::RESTORE_WRAPPER_END;
use crate::{PgError, ServerConf, Standby};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_formats::Position;
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(1);
/// How long to wait before the agent signals the WAL receiver itself. The startup process would normally stop it, but
/// may be blocked in replay.
const SIGNAL_RECEIVER_AFTER: Duration = Duration::from_millis(100);
/// How long the WAL receiver must have been absent before it counts as stopped.
const RECEIVER_GONE_FOR: Duration = Duration::from_millis(5);
/// How long the shell around an interrupted `restore_command` may take to exit.
const RESTORE_SHELL_TIMEOUT: Duration = Duration::from_secs(3);
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(5);

impl Standby<'_> {
    /// Applies a configuration without an upstream, waits for the WAL receiver to exit, and returns the end of WAL.
    /// From then on, this standby acknowledges no commit.
    ///
    /// A WAL receiver that was requested just before cannot start streaming later: the password file is emptied first,
    /// and the agent's `pg_hba.conf` entry requires the replication role's password. That also disconnects a server
    /// which ignores the reload because of an error in its configuration files.
    ///
    /// # Errors
    ///
    /// Fails if `conf` has an upstream, the server is not a standby, or the receiver does not exit within a few
    /// seconds. The caller must then report no position.
    pub async fn disconnect_upstream(self, conf: &ServerConf) -> Result<Position, PgError> {
        let action = "disconnect the standby from its upstream";
        if conf.upstream.is_some() {
            return Err(PgError::Setting {
                name: "primary_conninfo".to_owned(),
                why: "cannot disconnect a standby with a configuration that specifies an upstream".to_owned(),
            });
        }
        if self.instance.process().pid().is_none() {
            return Err(PgError::NotRunning { action });
        }
        // Discard what was learned from the primary about its logical slots.
        self.instance.slot_copies().reset();
        if let Err(error) = self.instance.reloader().reconfigure(conf).await {
            if !self.has_no_password(conf).await {
                return Err(error);
            }
            tracing::warn!(%error, "disconnecting the standby by withholding its replication password");
            self.terminate_all_receivers(action).await?;
        }
        self.stop_restore_command().await;
        self.wait_until_no_receiver_is_listed(action).await?;
        self.terminate_all_receivers(action).await?;
        self.caught_up_position(DISCONNECT_TIMEOUT).await
    }

    async fn wait_until_no_receiver_is_listed(self, action: &'static str) -> Result<(), PgError> {
        let begun = Instant::now();
        // Poll until the WAL receiver has stayed absent for `RECEIVER_GONE_FOR`, and signal it if it lingers.
        let mut gone_since: Option<Instant> = None;
        loop {
            let status = self
                .instance
                .observer()
                .query_status(PLEDGE_QUERY_TIMEOUT)
                .await?;
            if !status.standby {
                return Err(PgError::unexpected(action, "this server is not in recovery"));
            }
            match &status.receiver {
                None if gone_since.get_or_insert_with(Instant::now).elapsed() >= RECEIVER_GONE_FOR => {
                    return Ok(());
                }
                None => {}
                Some(receiver) => {
                    gone_since = None;
                    if begun.elapsed() >= SIGNAL_RECEIVER_AFTER {
                        self.terminate_receiver(receiver.pid);
                    }
                }
            }
            if begun.elapsed() >= DISCONNECT_TIMEOUT {
                return Err(receiver_still_runs(action));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns whether no new WAL receiver can log in, although the server has not loaded `conf`: the password file is
    /// empty, and the `primary_conninfo` in effect depends on it. A server of another cluster may need no password.
    async fn has_no_password(self, conf: &ServerConf) -> bool {
        let is_empty = self.instance.run_blocking(|instance| {
            Ok(os_account::read(passfile(instance.config())).is_ok_and(|content| content.is_empty()))
        });
        // A change of passwords writes the last configuration again, which must not refill the file.
        if !is_empty.await.unwrap_or(false) || self.instance.conf_state().last_conf().as_ref() != Some(conf) {
            return false;
        }
        let status = self.instance.observer().query_status(PLEDGE_QUERY_TIMEOUT).await;
        let Some(conninfo) = status.ok().and_then(|status| status.conninfo) else {
            return false;
        };
        let options = parse_conninfo(&conninfo);
        let is_cluster_member = parse_upstream(&conninfo).is_some_and(|upstream| !upstream.outside);
        let uses_replication_role =
            options.get("user") == Some(&self.instance.credentials().replication_user);
        let uses_only_passfile =
            options.get("passfile").is_some_and(|file| file == PASSFILE) && !options.contains_key("password");
        is_cluster_member && uses_replication_role && uses_only_passfile
    }

    /// Terminates every WAL receiver and waits for its exit. One that is still connecting may have read the password,
    /// but does not appear in `pg_stat_wal_receiver`. A startup process that is blocked does not stop it.
    async fn terminate_all_receivers(self, action: &'static str) -> Result<(), PgError> {
        let mut receivers = self
            .instance
            .target()
            .processes()
            .map_err(|source| PgError::Process {
                action: "list the server's processes".to_owned(),
                source,
            })?;
        receivers.retain(|process| process.is_one_of(&["walreceiver"]));
        receivers
            .iter()
            .for_each(|receiver| receiver.signal(Signal::SIGTERM));
        let begun = Instant::now();
        while receivers.iter().any(Process::still_alive) {
            if begun.elapsed() >= DISCONNECT_TIMEOUT {
                return Err(receiver_still_runs(action));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    /// Returns the shells in which the startup process is running the operator's `restore_command`.
    fn restore_shells(self) -> Vec<Process> {
        // With `wal_commands`, the server runs pgctl's own `restore_command` instead of the operator's.
        let postmaster = self
            .instance
            .process()
            .postmaster_process()
            .filter(|_| self.config.wal_commands.is_none());
        let children = postmaster.iter().flat_map(Process::children);
        let startup = children.filter(|child| child.is_one_of(&["startup"]));
        startup.flat_map(|startup| startup.children()).collect()
    }

    /// Kills the operator's `restore_command`, if it is running. Its shell survives and reports a missing file: see
    /// [`WalFiles::standby_restore_command`](crate::WalFiles::standby_restore_command).
    pub fn interrupt_restore_command(self) {
        // The startup process also runs `recovery_end_command`, whose death would end the server.
        let is_wrapper = |shell: &&Process| shell.title().ends_with(RESTORE_WRAPPER_END);
        let shells = self.restore_shells();
        for process in shells.iter().filter(is_wrapper).flat_map(descendants) {
            process.signal(Signal::SIGKILL);
        }
    }

    /// Stops the operator's `restore_command`, which would delay replay and promotion. If its shell must be killed too,
    /// the server restarts.
    async fn stop_restore_command(self) {
        let begun = Instant::now();
        while let shells = self.restore_shells()
            && !shells.is_empty()
        {
            if begun.elapsed() >= RESTORE_SHELL_TIMEOUT {
                tracing::warn!("killed a hung restore_command; the server restarts");
                shells.iter().for_each(|shell| shell.signal(Signal::SIGKILL));
                return;
            }
            self.interrupt_restore_command();
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the end of WAL, after waiting for the server to read all the WAL on its disk.
    async fn caught_up_position(self, time_limit: Duration) -> Result<Position, PgError> {
        let begun = Instant::now();
        loop {
            match self.instance.observer().standby_wal_end().await {
                Err(PgError::Deadline { .. }) if begun.elapsed() < time_limit => {
                    tokio::time::sleep(POLL).await
                }
                answer => return answer,
            }
        }
    }

    /// Sends SIGTERM to `pid`, if it is this server's WAL receiver.
    pub(crate) fn terminate_receiver(self, pid: i32) {
        let receiver_process = self
            .instance
            .target()
            .processes()
            .unwrap_or_default()
            .into_iter()
            .find(|process| process.pid == pid);
        if receiver_process.is_some_and(|process| process.title().contains("walreceiver")) {
            // The process may already have exited.
            let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
        }
    }
}

fn receiver_still_runs(action: &'static str) -> PgError {
    PgError::Deadline {
        action,
        after: DISCONNECT_TIMEOUT,
        why: "the WAL receiver is still running; check for a stalled disk".to_owned(),
    }
}

fn descendants(process: &Process) -> Vec<Process> {
    let mut found = process.children();
    let below: Vec<Process> = found.iter().flat_map(descendants).collect();
    found.extend(below);
    found
}
