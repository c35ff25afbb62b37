//! Produces an observation: a snapshot of the local PostgreSQL server and its data directory. The agent polls this, and
//! bases its decisions on the result.
//!
//! The status query and the reads of the data directory run concurrently, each with its own timeout. An ordinary
//! observation therefore takes at most about a second, whatever the state of the server and its disk. Facts that are
//! needed from one observation to the next are kept in the `ObservationCache`, which is the `Observer`'s `memory`.

mod disk;
mod phase;
mod receiver;
mod server_state;
mod unchanged;

use crate::configuration::pending_restart::PendingRestart;
use crate::data_directory::control_file::StandbyLimits;
use crate::data_directory::data_dir::{DataDirCondition, inspect};
use crate::data_directory::data_id;
use crate::data_directory::rewind;
use crate::processes::binary_updates::{InstalledFiles, RunningCode, inspect_in_background};
use crate::processes::proc_table::Process;
use crate::processes::write_progress::WriteProgress;
use crate::replication::stream_monitor::StandbyStatus;
use crate::sql::session::NO_TIMEOUT;
use crate::sql::status_query::{STATUS_SQL, StatusRow};
use crate::wal::timeline_marks;
use crate::{Observer, PgError};
use agent_core::ids::DataId;
use agent_core::timeline_mark::TimelineMarks;
use agent_core::view::{MissingSlots, PgObservation, Server, ServerPhase};
use disk::DiskObservation;
use futures::FutureExt;
use parking_lot::Mutex;
use pg_formats::lock_file::PostmasterStatus;
use pg_formats::{Position, TimelineId};
use phase::Unanswered;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicI32, Ordering};
use std::time::{Duration, Instant};
use unchanged::Baseline;

/// How long the server may take to respond.
const SERVER_TIMEOUT: Duration = Duration::from_millis(600);
/// How long a disk access may take.
const DISK_TIMEOUT: Duration = Duration::from_millis(300);
/// The timeout of each query with which a standby determines its WAL position during a failover. It reports that
/// position with its *pledge* to stop following the old primary, so the answer is needed however busy the standby is.
pub(crate) const PLEDGE_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The outcome of the status query.
enum Response {
    NoServer,
    /// The postmaster is stopped by a signal, and was therefore not asked.
    Frozen,
    Failed(Unanswered),
    Status(Box<StatusRow>),
}

impl Response {
    fn status(&self) -> Option<&StatusRow> {
        match self {
            Response::Status(status) => Some(status.as_ref()),
            Response::NoServer | Response::Frozen | Response::Failed(_) => None,
        }
    }
}

/// What was read from the disk and the server.
struct Readings {
    disk: DiskObservation,
    response: Response,
    /// What the server's status means. `None` without a status, or if the disk does not respond.
    interpreted: Option<Server>,
}

impl Readings {
    fn from_baseline(baseline: Baseline) -> Readings {
        Readings {
            disk: baseline.disk,
            response: Response::Status(Box::new(baseline.status)),
            interpreted: Some(baseline.server),
        }
    }
}

/// The parts of an observation that depend on whether the server is a primary or a standby.
struct RoleDetails {
    /// The primary's logical slots that a standby lacks.
    missing_slots: MissingSlots,
    /// The slots on disk, without a standby's incomplete copies.
    slot_names: Option<Vec<String>>,
    /// The parameters that the operator has lowered on a primary.
    lowered: Vec<String>,
}

/// State that is kept between observations. Where a field stores a process ID, its fact holds only for that postmaster.
#[derive(Default)]
pub(crate) struct ObservationCache {
    /// The postmaster that has replayed all WAL that was on disk at its start.
    caught_up: AtomicI32,
    resets: crate::data_directory::wal_reset::ResetDetector,
    receiver: Mutex<receiver::ReceiverSettings>,
    /// The postmaster to which a session has been opened.
    connected: AtomicI32,
    /// The settings that wait for a restart.
    pub(crate) pending: PendingRestart,
    /// The binary and libraries on disk, which may differ from those of the running server.
    pub(crate) installed: InstalledFiles,
    /// The last observation of the disk, and its time. It is reported while the disk does not respond.
    last_disk: Mutex<Option<(Instant, DiskObservation)>>,
    /// The last complete observation, if the server responded promptly.
    baseline: Mutex<Option<Baseline>>,
    /// This node's WAL position at the time when it was granted the primary role.
    pub(crate) granted: Mutex<Option<Position>>,
    /// The postmaster and timeline of a requested promotion.
    promoting: Mutex<Option<(i32, TimelineId)>>,
    /// The operator's settings that have no effect, each with the reason.
    ineffective_settings: Mutex<Vec<String>>,
    /// The parameters whose lowered value takes effect only when the primary is restarted in place.
    lowered: Mutex<Vec<String>>,
    /// The standby limits in the control file when the configuration was last written. They are the parameters, such as
    /// `max_connections`, that must not be lower on a standby than on its primary.
    limits: Mutex<Option<StandbyLimits>>,
    /// The error with which the server has rejected the agent's sessions since it started.
    pub(crate) denied: Mutex<Option<String>>,
    /// The server's log files and their sizes when it was started.
    logs: Mutex<Vec<(PathBuf, u64)>>,
    /// A postmaster, and the progress of its startup process and checkpointer.
    progress: Mutex<Option<(i32, WriteProgress)>>,
    /// Allows one disk access at a time, so that a hung disk does not exhaust the blocking threads.
    disk: Arc<tokio::sync::Mutex<()>>,
}

impl ObservationCache {
    pub(crate) fn is_promoting(&self, postmaster: i32, timeline: TimelineId) -> bool {
        *self.promoting.lock() == Some((postmaster, timeline))
    }

    pub(crate) fn set_promoting(&self, postmaster: i32, timeline: TimelineId) {
        *self.promoting.lock() = Some((postmaster, timeline));
    }

    pub(crate) fn record_log_sizes(&self, logs: Vec<(PathBuf, u64)>) {
        *self.logs.lock() = logs;
    }

    pub(crate) fn log_sizes_at_start(&self) -> Vec<(PathBuf, u64)> {
        self.logs.lock().clone()
    }

    pub(crate) fn set_limits(&self, limits: Option<StandbyLimits>) {
        *self.limits.lock() = limits;
    }

    /// Stores the operator's `settings` that have no effect. `lowered` names the parameters that take effect when the
    /// primary is restarted in place.
    pub(crate) fn set_without_effect(&self, settings: Vec<String>, lowered: Vec<String>) {
        *self.ineffective_settings.lock() = settings;
        *self.lowered.lock() = lowered;
    }

    /// Makes the next observation query the settings that need a restart.
    pub(crate) fn settings_changed(&self) {
        self.pending.invalidate();
    }
}

impl Observer<'_> {
    /// Returns whether the primary has changed a standby limit, such as `max_connections`, since this standby's
    /// configuration was written. The operator's value may now apply, or need a restart.
    #[must_use]
    pub fn limits_have_changed(self) -> bool {
        let control = self
            .memory
            .last_disk
            .lock()
            .as_ref()
            .and_then(|(_, disk)| disk.control);
        let written = self.memory.limits.lock();
        written.is_some_and(|written| control.is_some_and(|control| control.limits != written))
    }

    /// Observes the server, in at most about a second. As a side effect, this starts monitoring a server that it finds
    /// running, and gives a running server's data directory an ID if it has none.
    pub async fn observe(self) -> PgObservation {
        self.observe_within(SERVER_TIMEOUT, None).await
    }

    /// Like `Observer::observe`, but much cheaper while only WAL positions move. Facts that neither show in those nor
    /// in the metadata of the main files can be a second old, so use it only while nothing is in progress.
    pub async fn observe_changes(self) -> PgObservation {
        let begun = Instant::now();
        let confirmed = self.confirm_baseline().await;
        self.observe_within(SERVER_TIMEOUT.saturating_sub(begun.elapsed()), confirmed)
            .await
    }

    /// Like `Observer::observe`, but waits longer for a slow server. Use it during a change of primary, which needs the
    /// answer.
    pub async fn observe_with_long_timeout(self) -> PgObservation {
        self.observe_within(PLEDGE_QUERY_TIMEOUT, None).await
    }

    /// Observes the disk and the server, and combines the results. `timeout` limits the server's response. If
    /// `confirmed` is given, it is an earlier observation that still holds, and nothing is read again.
    async fn observe_within(self, timeout: Duration, confirmed: Option<Baseline>) -> PgObservation {
        // Unless a job is working on the data directory, look for a server that an earlier agent or an operator
        // started.
        if self.instance.data_directory().job().is_none() && self.instance.process().pid().is_none() {
            self.instance.lifecycle().adopt().await;
        }
        let Readings {
            disk,
            response,
            interpreted,
        } = match confirmed {
            Some(baseline) => Readings::from_baseline(baseline),
            None => Box::pin(self.read_all(timeout)).await,
        };
        let status = response.status();
        let standby_status = status.and_then(|status| StandbyStatus::from_row(status, disk.control.as_ref()));
        // Whether the server presents the TLS certificate that the agent manages.
        let certified = status.map(|status| {
            self.instance
                .certificate_files()
                .is_certified(status.certificate.as_deref())
        });
        let socket_only = status.is_some_and(|status| status.socket_only);
        let server = self.determine_state(&response, interpreted, &disk);
        let not_streaming = self
            .instance
            .stream_inspector()
            .not_streaming(&server, standby_status)
            .await;
        let RoleDetails {
            missing_slots,
            slot_names,
            lowered,
        } = self.role_details(&server, &disk);
        let (pending_restart, pending_restart_age_ms) = self.pending_restart(&lowered);
        let last_error = self.last_error(&server, disk.unexpected_exit);
        PgObservation {
            socket_only: socket_only && matches!(server, Server::Standby(_)),
            server,
            control: disk.control.map(|control| control.file),
            version_num: self.instance.version_num(),
            postmaster_pid: self.instance.process().pid(),
            last_error,
            pending_restart,
            pending_restart_age_ms,
            ineffective_settings: self
                .memory
                .pending
                .with_node_file_edits(self.memory.ineffective_settings.lock().clone()),
            // The caller fills in the results of the health probes, and `wal_scan` below.
            probes: Default::default(),
            data: disk.data_identity.id,
            diverged: disk.data_identity.diverged,
            unrecovered: disk.unrecovered,
            wal_reset: disk.wal_reset,
            has_outside_writes: disk.has_outside_writes,
            external_standby: disk.external_standby,
            slot_names,
            disk_age_ms: disk.age_ms,
            consumer_slots: disk.consumer_slots,
            not_streaming,
            missing_slots,
            overridden_settings: self
                .instance
                .user_settings()
                .overridden_locally(&disk.alter_system),
            external_slots: self.instance.slots().external_slots(),
            lowered,
            certified,
            wal_scan: None,
            timeline_marks: disk.timeline_marks,
            files_deleted: disk.files_deleted,
        }
    }

    fn role_details(self, server: &Server, disk: &DiskObservation) -> RoleDetails {
        let mut details = RoleDetails {
            missing_slots: MissingSlots::default(),
            slot_names: disk.slot_names.clone(),
            lowered: Vec::new(),
        };
        if matches!(server, Server::Primary(_)) {
            details.lowered = self.memory.lowered.lock().clone();
            return details;
        }
        if matches!(server, Server::Standby(_)) {
            details.missing_slots = self.instance.slot_copies().missing(self.instance.process().pid());
        }
        if let Some((names, control)) = details.slot_names.as_mut().zip(disk.control.as_ref()) {
            self.instance
                .slots()
                .omit_incomplete_copies(names, control.segment_size);
        }
        details
    }

    /// Determines the server's state: from a job such as a rewind, else from the status query or its failure, else from
    /// the data directory.
    fn determine_state(
        self,
        response: &Response,
        interpreted: Option<Server>,
        disk: &DiskObservation,
    ) -> Server {
        if let Some(job) = self.instance.data_directory().job() {
            return Server::Busy { job: job.to_owned() };
        }
        match response {
            Response::NoServer => match &disk.condition {
                Some(DataDirCondition::Absent) => Server::NoData,
                Some(DataDirCondition::Usable | DataDirCondition::HalfRewound(_)) => Server::Down,
                Some(DataDirCondition::Unusable(why)) => Server::Unusable { why: why.clone() },
                None => disk_is_silent(),
            },
            // Open sessions still answer during a smart shutdown.
            _ if disk.postmaster_status == Some(PostmasterStatus::Stopping) => Server::Starting {
                phase: ServerPhase::Stopping,
            },
            Response::Status(_) => interpreted.unwrap_or_else(disk_is_silent),
            Response::Failed(failure) => self.classify_failure(failure, disk.postmaster_status),
            Response::Frozen => Server::Unresponsive {
                why: "the postmaster is stopped by a signal and accepts no connections".to_owned(),
            },
        }
    }

    /// Returns the error that best explains the state `server`.
    fn last_error(self, server: &Server, unexpected_exit: Option<String>) -> Option<String> {
        match server {
            // What prevents the next start matters more than how the last server ended.
            Server::Unusable { why } => Some(why.clone()),
            Server::Starting {
                phase: ServerPhase::RefusingAgent,
            } => self
                .login_error()
                .or_else(|| Some("the server's Unix socket does not accept connections".to_owned())),
            _ => self
                .instance
                .data_directory()
                .last_error()
                .or(unexpected_exit)
                .or_else(|| self.login_error()),
        }
    }

    /// Reads the disk and queries the server, and stores the baseline for the next observation.
    async fn read_all(self, timeout: Duration) -> Readings {
        let (begun, postmaster) = (Instant::now(), self.instance.process().pid());
        let (disk, response) = tokio::join!(self.observe_disk(), self.observe_server(timeout));
        let status = response.status();
        let server = match status {
            Some(status) => self.interpret(status.clone()).await,
            None => None,
        };
        let prompt = status.filter(|_| begun.elapsed() < unchanged::TIMEOUT);
        *self.memory.baseline.lock() = prompt
            .cloned()
            .zip(server.clone())
            .map(|(status, server)| Baseline {
                begun,
                postmaster,
                disk: disk.clone(),
                status,
                server,
            });
        Readings {
            disk,
            response,
            interpreted: server,
        }
    }

    /// Returns the data directory's ID. `None` if it is missing, has no ID or has diverged, or if the disk does not
    /// respond.
    pub async fn data_id(self) -> Option<DataId> {
        let instance = self.instance.clone();
        let data_identity = self
            .with_disk_timeout(move || data_id::read(&instance.config().data_dir))
            .await;
        data_identity
            .filter(|data_identity| data_identity.diverged.is_none())?
            .id
    }

    /// Marks the data directory as diverged until it is rewound or replaced. Returns whether it had no such mark.
    pub async fn mark_diverged(self, why: &str) -> Result<bool, PgError> {
        let instance = self.instance.clone();
        let why = why.to_owned();
        let task = tokio::task::spawn_blocking(move || {
            let data_dir = &instance.config().data_dir;
            instance
                .wal_files()
                .record_diverged_timeline(data_id::newest_timeline(data_dir));
            instance.data_directory().mark_writes_of_manual_promotion()?;
            data_id::mark_diverged(data_dir, &why)
        });
        task.await.map_err(|error| PgError::Process {
            action: "mark the data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the highest timeline that this node has or had, whichever server created it.
    pub async fn newest_timeline(self) -> Option<TimelineId> {
        let instance = self.instance.clone();
        let from_disk = self
            .with_disk_timeout(move || data_id::newest_timeline(&instance.config().data_dir))
            .await;
        from_disk
            .flatten()
            .max(self.instance.wal_files().diverged_timeline())
    }

    /// Returns the marks of the timelines from `from` on, or `None` if they cannot be read in time. A *mark* is a
    /// comment in a history file that identifies the promotion for which the cluster reserved the timeline.
    pub async fn timeline_marks(self, from: TimelineId, reached: TimelineId) -> Option<TimelineMarks> {
        let read = self
            .instance
            .run_blocking(move |instance| timeline_marks::read(instance.data_dir(), from, reached));
        tokio::time::timeout(PLEDGE_QUERY_TIMEOUT, read).await.ok()?.ok()
    }

    /// Returns the end of this standby's durable WAL, with its timeline.
    ///
    /// # Errors
    ///
    /// Fails if no standby responds. Also fails until it has read all WAL that was on disk at its start, because the
    /// end is unknown before that.
    pub async fn standby_wal_end(self) -> Result<Position, PgError> {
        let status = self.query_status(PLEDGE_QUERY_TIMEOUT).await?;
        let action = "determine the standby's WAL position";
        if !status.standby {
            return Err(PgError::unexpected(action, "this server is not in recovery"));
        }
        let instance = self.instance.clone();
        let position = self
            .with_disk_timeout(move || instance.observer().position_of(&status))
            .await
            .flatten();
        position.ok_or_else(|| PgError::Deadline {
            action,
            after: SERVER_TIMEOUT,
            why: "the standby is still reading the WAL that was on disk at startup; try again".to_owned(),
        })
    }

    /// Runs the status query on the control session. Retries once if the connection was lost.
    pub(crate) async fn query_status(self, deadline: Duration) -> Result<StatusRow, PgError> {
        let begun = Instant::now();
        match self.query_status_once(deadline).await {
            Err(PgError::Connect { .. }) => {
                self.query_status_once(deadline.saturating_sub(begun.elapsed()))
                    .await
            }
            result => result,
        }
    }

    /// Runs the status query, and updates the cache from its result.
    async fn query_status_once(self, deadline: Duration) -> Result<StatusRow, PgError> {
        let begun = Instant::now();
        let action = "query the server status";
        // The settings that wait for a restart are queried only when their cached list is due for a refresh.
        let query_pending_restart = self.memory.pending.is_due();
        let (postmaster, row) = self
            .instance
            .control_queries()
            .with_control(action, deadline, move |control_session| {
                async move {
                    let status = control_session.prepared(action, STATUS_SQL).await?;
                    let row = control_session
                        .session
                        .query_one(action, &status, &[&query_pending_restart], NO_TIMEOUT)
                        .await?;
                    Ok((control_session.postmaster, row))
                }
                .boxed()
            })
            .await?;
        let json: &str = row
            .try_get("status")
            .map_err(|error| PgError::unexpected(action, error))?;
        let status: StatusRow = serde_json::from_str(json)
            .map_err(|error| PgError::unexpected(action, format!("could not parse the response: {error}")))?;
        self.handle_status(postmaster, &status);
        if query_pending_restart {
            self.refresh_pending_restart(postmaster, begun, &status);
        }
        Ok(status)
    }

    /// Records what a successful status query proves about `postmaster`, and terminates an outdated WAL receiver.
    fn handle_status(self, postmaster: i32, status: &StatusRow) {
        self.memory.connected.store(postmaster, Ordering::SeqCst);
        self.instance.user_settings().record_successful_start();
        if !status.standby {
            // A session in the template database would make `CREATE DATABASE` fail.
            self.instance.control().vacate_template();
        }
        let outdated = self
            .memory
            .receiver
            .lock()
            .outdated_receiver(status, Instant::now());
        if let Some(pid) = outdated {
            tracing::info!(
                pid,
                "terminating the WAL receiver, which has missed a change of its connection"
            );
            self.instance.standby().terminate_receiver(pid);
        }
        if is_caught_up_standby(status) {
            self.memory.caught_up.store(postmaster, Ordering::SeqCst);
        }
    }

    /// Stores the settings that wait for a restart, from a query that began at `begun`, and starts a search for updated
    /// binaries.
    fn refresh_pending_restart(self, postmaster: i32, begun: Instant, status: &StatusRow) {
        let settings = status.pending_restart.clone().unwrap_or_default();
        self.memory.pending.store_settings(postmaster, begun, settings);
        let running = RunningCode {
            postmaster,
            version: status.version,
            preloaded: status.preloaded.clone().unwrap_or_default(),
        };
        inspect_in_background(self.instance, running);
    }

    async fn observe_server(self, timeout: Duration) -> Response {
        let Some(pid) = self.instance.process().pid() else {
            return Response::NoServer;
        };
        let postmaster = self.instance.process().postmaster_process();
        if postmaster.as_ref().is_some_and(Process::is_stopped) {
            return Response::Frozen;
        }
        let had_served = self.has_served(pid);
        match self.query_status(timeout).await {
            // Discard the result if the server died during the query.
            _ if self.instance.process().pid().is_none() => Response::NoServer,
            Ok(status) => Response::Status(Box::new(status)),
            Err(error) => Response::Failed(Unanswered { error, had_served }),
        }
    }

    /// Returns the running server's login error, if it has never accepted the agent.
    fn login_error(self) -> Option<String> {
        let pid = self.instance.process().pid()?;
        let denied = self.memory.denied.lock();
        denied.clone().filter(|_| !self.has_served(pid))
    }

    /// Returns whether postmaster `pid` has ever served a session of the agent.
    pub(crate) fn has_served(self, pid: i32) -> bool {
        self.memory.connected.load(Ordering::SeqCst) == pid
    }

    /// Returns whether the data directory is absent, usable, left inconsistent by a rewind, or otherwise unusable.
    pub(crate) fn condition(self) -> DataDirCondition {
        if let Err(error) = self.instance.data_directory().require_volumes() {
            return DataDirCondition::Unusable(error.to_string());
        }
        if let Some(why) = self.instance.config_files().foreign_server_reason() {
            return DataDirCondition::Unusable(why);
        }
        let condition = inspect(
            &self.config.data_dir,
            self.instance.account(),
            self.instance.binaries(),
        );
        match rewind::interrupted_rewind(&self.config.state_dir) {
            Some(why) if condition != DataDirCondition::Absent => DataDirCondition::HalfRewound(why),
            _ => condition,
        }
    }

    /// Runs `work` on a blocking thread. Returns `None` if it takes too long.
    pub(crate) async fn with_disk_timeout<T: Send + 'static>(
        self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let permit = Arc::clone(&self.memory.disk);
        let access = async move {
            let permit = permit.lock_owned().await;
            let task = tokio::task::spawn_blocking(move || {
                let _permit = permit;
                work()
            });
            task.await.ok()
        };
        tokio::time::timeout(DISK_TIMEOUT, access).await.ok().flatten()
    }
}

/// Returns whether the server is a standby that has replayed the WAL that was on its disk at its start.
fn is_caught_up_standby(status: &StatusRow) -> bool {
    // A restored server is caught up at its target, although it has later WAL on disk.
    let at_target = status.paused == Some(true) && status.has_target == Some(true);
    // Any other standby has replayed the WAL on its disk once it has begun to receive WAL or waits for more.
    status.standby && (status.receive.is_some() || status.waits_for_wal() || at_target)
}

fn disk_is_silent() -> Server {
    Server::Unresponsive {
        why: "the disk of the data directory is not responding".to_owned(),
    }
}
