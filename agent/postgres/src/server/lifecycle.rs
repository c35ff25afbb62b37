//! Starts the PostgreSQL server, as a standby unless a primary is being restarted in place.
//!
//! A start first removes what an earlier server has left behind (processes, lock files and signal files) and writes the
//! configuration. Stopping is in `shutdown`.

use crate::data_directory::control_file::ControlData;
use crate::data_directory::data_dir::{DataDirCondition, NO_DATA};
use crate::{Instance, Lifecycle, PgError, ServerConf, data_directory::durable_file, processes::postmaster};
use pg_formats::{ControlState, Position};
use std::time::{Duration, Instant};

const POLL: Duration = Duration::from_millis(2);
/// How long a new server may take to lock its data directory, or a previous one to exit.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(30);
const READY_POLL: Duration = Duration::from_millis(10);
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The file that makes a server start as a standby.
pub(crate) const STANDBY_SIGNAL: &str = "standby.signal";

impl Lifecycle<'_> {
    /// Starts the server, as a standby unless `conf.resumes_from` is set, and returns once it has locked its data directory.
    /// [`Observer::observe`](crate::Observer::observe) shows when it accepts connections.
    ///
    /// Orphaned processes of an earlier server are killed first, because they could still commit.
    ///
    /// # Errors
    ///
    /// Fails if the data directory is unusable, a server is already running, or the server exits immediately. The error
    /// then includes the end of its log.
    pub async fn start(self, conf: &ServerConf) -> Result<(), PgError> {
        let mut result = self.start_inner(conf).await;
        if matches!(result, Err(PgError::StartFailed { .. }))
            && self.disable_rejected_settings_async(conf).await?
        {
            result = self.start_inner(conf).await;
        }
        self.instance.data_directory().record_result(result)
    }

    /// Disables the settings that PostgreSQL rejects, on a blocking thread. Returns whether there were any.
    pub(crate) async fn disable_rejected_settings_async(self, conf: &ServerConf) -> Result<bool, PgError> {
        let (instance, conf) = (self.instance.clone(), conf.clone());
        let task =
            tokio::task::spawn_blocking(move || instance.user_settings().disable_rejected_settings(&conf));
        task.await.map_err(|error| PgError::Process {
            action: "run postgres to check the configuration".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    async fn start_inner(self, conf: &ServerConf) -> Result<(), PgError> {
        self.wait_until_data_dir_is_free().await?;
        // The limits are the parameters, such as `max_connections`, that must not be lower on a standby than on its
        // primary.
        if conf.lowers_limits
            && let Err(error) = self.instance.config_files().lower_limits(conf).await
        {
            tracing::warn!(%error, "could not apply the lowered settings; the previous values remain in effect");
        }
        self.prepare_start_async(conf).await?;
        // After `pg_resetwal`, the repair runs the server in single-user mode without `standby.signal`, so prepare
        // again.
        if self.repair_reset(conf).await? {
            self.prepare_start_async(conf).await?;
        }
        // Copies of logical slots change the configuration, so it is written again after them.
        if self.instance.logical_slots().stage_missing_slots(conf).await {
            let conf = conf.clone();
            let install_and_prepare = move |instance: &Instance| {
                instance.logical_slots().install_staged_slots()?;
                instance.lifecycle().prepare_start(&conf)
            };
            self.instance.run_blocking(install_and_prepare).await?;
        }
        self.launch(conf).await
    }

    /// Waits for a server that is shutting down. Fails if any other server or a job is using the data directory.
    async fn wait_until_data_dir_is_free(self) -> Result<(), PgError> {
        // Detect a server that is already running, for example one that an earlier agent started.
        self.adopt().await;
        if let Some(running) = self.instance.process().current() {
            // A server that was just stopped or killed may still appear to be running.
            if !running.is_stopping() && !self.instance.target().was_killed(running.pid) {
                return Err(PgError::StillRunning {
                    action: "start the server",
                    pid: running.pid,
                });
            }
            self.wait_exit(STARTUP_TIMEOUT).await?;
        }
        if let Some(job) = self.instance.data_directory().job() {
            return Err(PgError::Busy {
                action: "start the server",
                job: job.to_owned(),
            });
        }
        Ok(())
    }

    async fn prepare_start_async(self, conf: &ServerConf) -> Result<(), PgError> {
        let conf = conf.clone();
        self.instance
            .run_blocking(move |instance| instance.lifecycle().prepare_start(&conf))
            .await
    }

    /// Starts a server on the prepared data directory, and waits until it has locked it.
    pub(super) async fn launch(self, conf: &ServerConf) -> Result<(), PgError> {
        self.instance
            .run_blocking(|instance| instance.data_directory().forget_known_start())
            .await?;
        let pid = self.spawn_server(conf)?;
        // The record lets a later agent find and kill this one.
        let earlier = postmaster::EarlierServers::Stopped;
        if let Err(source) = self.record_identity(pid, earlier, STARTUP_TIMEOUT).await {
            // The server serves no writes yet, and must not survive without a recorded identity.
            let killer = self.instance.killer();
            let _ = tokio::task::spawn_blocking(move || killer.kill(KILL_TIMEOUT)).await;
            return Err(PgError::Process {
                action: "record the started server in the agent's state_dir".to_owned(),
                source,
            });
        }
        self.instance.conf_state().set_confirmed(None);
        self.instance.memory().settings_changed();
        self.wait_for_lock_file(pid).await
    }

    /// Checks the data directory, cleans up after the previous server, and writes all files that the start needs.
    fn prepare_start(self, conf: &ServerConf) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        self.make_data_dir_startable()?;
        // The start overwrites the files that show whether the server has run as a primary without the agent.
        self.instance.data_directory().keep_evidence_of_outside_writes()?;
        self.remove_stale_locks()?;
        crate::replication::logical_slots::remove_damaged_own_slots(data_dir)?;
        crate::configuration::consumer_block::remove_consumer_block(data_dir)?;
        self.prepare_socket_dir()?;
        self.instance.wal_files().record_wal_location()?;
        self.choose_configuration(conf)?;
        let control = self.instance.data_directory().existing_control()?;
        self.instance.logical_slots().prepare_slots(conf, &control)?;
        self.instance.config_files().write_configuration(conf)?;
        self.remove_timeline_leftovers(&control)?;
        // `resumes_from` is the end of WAL of a primary that is restarted in place.
        match conf.resumes_from {
            Some(end) => self.require_unchanged_since_shutdown(&control, end),
            None => durable_file::replace(&data_dir.join(STANDBY_SIGNAL), "", 0o600).map(drop),
        }
    }

    /// Repairs the configuration files, and decides which of the operator's settings the next write includes. After a
    /// failed start, those can be the last working ones.
    fn choose_configuration(self, conf: &ServerConf) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        crate::configuration::hba_repair::restore_ownership(data_dir);
        self.instance.config_files().clean_auto_conf(conf)?;
        self.instance.config_files().remove_spent_seed()?;
        // A standby cluster that was seeded from a restored directory replaces its source when it is promoted.
        if conf.standby_cluster {
            self.instance.config_files().remove_isolation()?;
        }
        // This comes first, so that an invalid entry is not blamed on the other settings.
        self.instance
            .user_settings()
            .disable_hba_entries_of_failed_start()?;
        self.instance.user_settings().choose_settings(conf);
        Ok(())
    }

    /// Removes what an interrupted promotion or timeline switch has left behind: temporary comments in history files,
    /// placeholder history files, incomplete segments, and the request for the promotion. Also resets the archive filter.
    fn remove_timeline_leftovers(self, control: &ControlData) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        crate::wal::timeline_marks::remove_appended(data_dir, control.file.timeline)?;
        crate::wal::history_files::remove_trailing_placeholders(data_dir, control.file.newest_timeline())?;
        crate::wal::archive_filter::forget_requests(data_dir)?;
        crate::wal::fork_segments::remove_incomplete(data_dir, control)?;
        // A leftover `promote` file would promote the server, which must start as a standby.
        super::promotion_record::PromotionRecord::remove(data_dir)?;
        Ok(())
    }

    /// Fails unless a server can start on the data directory, and kills the processes of an earlier one.
    fn make_data_dir_startable(self) -> Result<(), PgError> {
        match self.instance.observer().condition() {
            DataDirCondition::Usable => {}
            DataDirCondition::Absent => return Err(self.unusable_error(NO_DATA.to_owned())),
            DataDirCondition::HalfRewound(why) | DataDirCondition::Unusable(why) => {
                return Err(self.unusable_error(why));
            }
        }
        self.kill_leftover_processes()?;
        match crate::data_directory::data_id::exclusive_backup_obstacle(&self.config.data_dir) {
            Some(why) => Err(self.unusable_error(why)),
            None => Ok(()),
        }
    }

    /// Checks that the data is that of the primary which was shut down cleanly at `end`.
    ///
    /// Lowering a limit has appended WAL, so the end can be later. Crash recovery or an older copy could end before WAL
    /// that the standbys have, and the server would then write another history on the same timeline.
    fn require_unchanged_since_shutdown(self, control: &ControlData, end: Position) -> Result<(), PgError> {
        let found = crate::wal::wal_files::end_of_checkpoint(&self.config.data_dir, control)?;
        if control.file.state != ControlState::ShutDown || found.timeline != end.timeline || found < end {
            return Err(self.unusable_error(format!("the data is not as the shutdown at {end} left it")));
        }
        Ok(())
    }

    fn unusable_error(self, why: String) -> PgError {
        PgError::Unusable {
            path: self.config.data_dir.clone(),
            why,
        }
    }

    /// Waits until a server that was started as a primary responds, and its checkpointer has told the sessions to wait
    /// for synchronous standbys. A completed checkpoint proves that.
    ///
    /// # Errors
    /// Fails if the server exits, is in recovery, or makes no progress for `stall`.
    pub async fn wait_for_primary(self, stall: Duration) -> Result<(), PgError> {
        let action = "start the primary";
        let responds = async {
            loop {
                match self.instance.observer().query_status(stall).await {
                    Ok(status) if status.standby => {
                        return Err(PgError::unexpected(action, "the server is in recovery"));
                    }
                    Ok(_) => return Ok(()),
                    Err(_) if self.instance.process().pid().is_none() => {
                        let (output, log) = self.instance.server_logs().log_tail();
                        return Err(PgError::StartFailed { output, log });
                    }
                    Err(_) => tokio::time::sleep(READY_POLL).await,
                }
            }
        };
        self.while_writing(action, stall, responds).await?;
        self.instance
            .checkpoints()
            .timed_checkpoint(stall)
            .await
            .map(drop)
    }

    /// Kills the processes of an earlier server whose postmaster has exited or whose data directory was moved. They can
    /// no longer be controlled, but could still commit.
    pub(crate) fn kill_leftover_processes(self) -> Result<(), PgError> {
        if self
            .instance
            .target()
            .processes()
            .is_ok_and(|processes| processes.is_empty())
        {
            return Ok(());
        }
        if let Some(why) = self.instance.config_files().foreign_server_reason() {
            return Err(PgError::Unusable {
                path: self.config.data_dir.clone(),
                why,
            });
        }
        let report = self.instance.killer().kill(KILL_TIMEOUT);
        let report = report.map_err(|failed| PgError::Unusable {
            path: self.config.data_dir.clone(),
            why: format!("could not kill the remaining processes of a previous server: {failed}"),
        })?;
        tracing::warn!(
            processes = crate::processes::kill::pid_list(&report.killed),
            "killed the remaining processes of a previous server"
        );
        Ok(())
    }

    /// Waits until the new postmaster `pid` has written `postmaster.pid`. Fails if it exits first.
    async fn wait_for_lock_file(self, pid: i32) -> Result<(), PgError> {
        let begun = Instant::now();
        loop {
            if postmaster::recorded_postmaster(&self.config.data_dir) == Some(pid) {
                return Ok(());
            }
            if self.instance.process().pid() != Some(pid) {
                let (output, log) = self.instance.server_logs().log_tail();
                return Err(PgError::StartFailed { output, log });
            }
            if begun.elapsed() > STARTUP_TIMEOUT {
                return Err(PgError::Deadline {
                    action: "start the server",
                    after: STARTUP_TIMEOUT,
                    why: format!("process {pid} has not locked its data directory; check for a stalled disk"),
                });
            }
            tokio::time::sleep(POLL).await;
        }
    }
}

/// Returns whether the control file shows a clean shutdown.
pub(crate) fn records_shutdown(control: &ControlData) -> bool {
    matches!(
        control.file.state,
        ControlState::ShutDown | ControlState::ShutDownInRecovery
    )
}
