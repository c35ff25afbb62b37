//! Observes the server and its data directory. The result is the input of the agents' decisions.
//!
//! An ordinary observation takes at most about a second, whatever the state of the server and its disk.

use crate::configuration::pending_restart::PendingRestart;
use crate::data_directory::control_file::{ControlData, StandbyLimits};
use crate::data_directory::data_dir::{Condition, inspect};
use crate::data_directory::data_mark::{self, DataMark};
use crate::instance::Confirmed;
use crate::processes::binary_updates::Installed;
use crate::processes::proc_table::Process;
use crate::replication::following::{Glance, Watch};
use crate::replication::outside_slots::OutsideSlots;
use crate::sql::session::{NO_TIMEOUT, is_full};
use crate::sql::status_query::{LOOK, Look, timeline_of_walfile, upstream_in};
use crate::{Instance, PgError, data_directory::rewind, wal::wal_files};
use agent_core::ids::DataId;
use agent_core::pg::{Position, TimelineHistory, TimelineId};
use agent_core::view::{
    MissingSlots, PgObservation, PrimaryView, Receiver, Server, StandbyConnection, StandbyView,
};
use futures::FutureExt;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long the server may take to respond. The next constant is the limit for the disk.
const SERVER_DEADLINE: Duration = Duration::from_millis(600);
const DISK_DEADLINE: Duration = Duration::from_millis(300);
/// How long each query for a pledge may take. A failover cannot do without the answer, however busy the standby is.
pub(crate) const PLEDGE_QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// State that is kept between observations. A field that stores a process ID says for which postmaster its fact holds.
#[derive(Default)]
pub(crate) struct Memory {
    /// The postmaster that has replayed all WAL that was on disk at its start.
    caught_up: AtomicI32,
    /// The postmaster to which a session has been opened.
    connected: AtomicI32,
    /// Limits the pending logins in each database.
    pub(crate) logins: Mutex<BTreeMap<String, Arc<tokio::sync::Semaphore>>>,
    pending: PendingRestart,
    pub(crate) installed: Installed,
    control: Mutex<Option<ControlData>>,
    mark: Mutex<DataMark>,
    pub(crate) granted: Mutex<Option<Position>>,
    /// The postmaster and timeline of a requested promotion.
    promoting: Mutex<Option<(i32, TimelineId)>>,
    following: Watch,
    /// The operator's settings that have no effect, each with the reason.
    without_effect: Mutex<Vec<String>>,
    lowered: Mutex<Vec<String>>,
    pub(crate) outside_slots: OutsideSlots,
    /// The standby limits in the control file when the configuration was last written.
    limits: Mutex<Option<StandbyLimits>>,
    /// The error with which the server has rejected the agent's sessions since it started.
    pub(crate) denied: Mutex<Option<String>>,
    /// The database to connect to if `postgres` is unavailable.
    pub(crate) database: Mutex<Option<String>>,
    /// The server's log files and their sizes when it was started.
    logs: Mutex<Vec<(PathBuf, u64)>>,
    /// Allows one disk access at a time, so that a hung disk does not exhaust the blocking threads.
    disk: Arc<tokio::sync::Mutex<()>>,
}

/// The part of an observation that comes from the disk.
#[derive(Default)]
struct DiskLook {
    control: Option<ControlData>,
    /// The condition of the data directory, if no server is running.
    condition: Option<Condition>,
    /// How the last server exited, if that was unexpected.
    ended: Option<String>,
    mark: DataMark,
    /// Whether the directory is a backup that no server has recovered yet.
    unrecovered: bool,
    external_standby: bool,
    slot_names: Option<Vec<String>>,
}

impl Memory {
    pub(crate) fn following(&self) -> &Watch {
        &self.following
    }

    pub(crate) fn is_promoting(&self, postmaster: i32, timeline: TimelineId) -> bool {
        *self.promoting.lock().unwrap_or_else(PoisonError::into_inner) == Some((postmaster, timeline))
    }

    pub(crate) fn set_promoting(&self, postmaster: i32, timeline: TimelineId) {
        *self.promoting.lock().unwrap_or_else(PoisonError::into_inner) = Some((postmaster, timeline));
    }

    pub(crate) fn note_logs(&self, logs: Vec<(PathBuf, u64)>) {
        *self.logs.lock().unwrap_or_else(PoisonError::into_inner) = logs;
    }

    pub(crate) fn logs_before(&self) -> Vec<(PathBuf, u64)> {
        self.logs.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set_limits(&self, limits: Option<StandbyLimits>) {
        *self.limits.lock().unwrap_or_else(PoisonError::into_inner) = limits;
    }

    /// `lowered` names the parameters that take effect when the primary is restarted in place.
    pub(crate) fn set_without_effect(&self, settings: Vec<String>, lowered: Vec<String>) {
        *self.without_effect.lock().unwrap_or_else(PoisonError::into_inner) = settings;
        *self.lowered.lock().unwrap_or_else(PoisonError::into_inner) = lowered;
    }

    /// Makes the next observation query the settings that need a restart.
    pub(crate) fn settings_changed(&self) {
        self.pending.invalidate();
    }
}

impl Instance {
    /// Returns whether the primary has changed a standby limit, such as `max_connections`, since this standby's
    /// configuration was written. The operator's value may now apply, or need a restart.
    #[must_use]
    pub fn limits_have_changed(&self) -> bool {
        let control = self
            .memory()
            .control
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let written = self
            .memory()
            .limits
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        written.is_some_and(|written| control.is_some_and(|control| control.limits != written))
    }

    /// Observes the server, in at most about a second.
    pub async fn observe(&self) -> PgObservation {
        self.observe_within(SERVER_DEADLINE).await
    }

    /// Like [`Instance::observe`], but waits longer for a slow server. A change of primary cannot do without the answer.
    pub async fn observe_patiently(&self) -> PgObservation {
        self.observe_within(PLEDGE_QUERY_TIMEOUT).await
    }

    async fn observe_within(&self, timeout: Duration) -> PgObservation {
        if self.job().is_none() && self.process().pid().is_none() {
            self.adopt().await;
        }
        let (disk, server) = tokio::join!(self.look_at_disk(), self.look_at_server(timeout));
        let DiskLook {
            control,
            condition,
            ended,
            mark,
            unrecovered,
            external_standby,
            slot_names,
        } = disk;
        let glance = match &server {
            Some(Ok(look)) => Glance::of(look, control.as_ref()),
            _ => None,
        };
        let certified = match &server {
            Some(Ok(look)) => Some(self.is_certified(look.certificate.as_deref())),
            _ => None,
        };
        let server = match (self.job(), server) {
            (Some(job), _) => Server::Busy { job: job.to_owned() },
            (None, Some(Ok(look))) => self.interpret(look).await,
            (None, Some(Err(condition))) => condition,
            (None, None) => match condition {
                Some(Condition::Absent) => Server::NoData,
                Some(Condition::Usable | Condition::HalfRewound(_)) => Server::Down,
                Some(Condition::Unusable(why)) => Server::Unusable { why },
                None => Server::Unresponsive {
                    why: "the disk of the data directory is not responding".to_owned(),
                },
            },
        };
        let not_streaming = self.not_streaming(&server, glance).await;
        let missing_slots = match &server {
            Server::Standby(_) => self.copies().missing(self.process().pid()),
            _ => MissingSlots::default(),
        };
        let lowered = match &server {
            Server::Primary(_) => self
                .memory()
                .lowered
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone(),
            _ => Vec::new(),
        };
        let mut pending_restart = self.pending_restart();
        pending_restart.extend(
            lowered
                .iter()
                .filter(|name| !pending_restart.contains(name))
                .cloned()
                .collect::<Vec<_>>(),
        );
        PgObservation {
            server,
            control: control.map(|control| control.file),
            version_num: self.version_num(),
            postmaster_pid: self.process().pid(),
            trouble: self.trouble().or(ended).or_else(|| self.denied()),
            pending_restart,
            without_effect: self
                .memory()
                .without_effect
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .clone(),
            vitals: Default::default(),
            data: mark.id,
            strayed: mark.strayed,
            unrecovered,
            external_standby,
            slot_names,
            not_streaming,
            missing_slots,
            overridden_settings: self.overridden_by_node_file(),
            outside_slots: self.outside_slots(),
            lowered,
            certified,
            wal_scan: None,
        }
    }

    /// Returns the data directory's ID. `None` if it is missing, has no ID or has diverged, or if the disk does not
    /// respond.
    pub async fn data_id(&self) -> Option<DataId> {
        let instance = self.clone();
        let mark = self
            .on_disk(move || data_mark::read(&instance.config().data_dir))
            .await;
        mark.filter(|mark| mark.strayed.is_none())?.id
    }

    /// Marks the data directory as diverged until it is rewound or replaced.
    pub async fn mark_strayed(&self, why: &str) -> Result<(), PgError> {
        let instance = self.clone();
        let why = why.to_owned();
        let marked = tokio::task::spawn_blocking(move || {
            let data_dir = &instance.config().data_dir;
            instance.remember_strayed(data_mark::newest_timeline(data_dir));
            data_mark::stray(data_dir, &why)
        });
        marked.await.map_err(|error| PgError::Process {
            action: "mark the data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    /// Returns the highest timeline that this node has or had, whichever server created it.
    pub async fn newest_timeline(&self) -> Option<TimelineId> {
        let instance = self.clone();
        let on_disk = self
            .on_disk(move || data_mark::newest_timeline(&instance.config().data_dir))
            .await;
        on_disk.flatten().max(self.strayed_on())
    }

    /// Returns the end of this standby's durable WAL, with its timeline.
    ///
    /// # Errors
    ///
    /// Fails if no standby responds. Also fails until it has read all WAL that was on disk at its start, because the
    /// end is unknown before that.
    pub async fn tail_position(&self) -> Result<Position, PgError> {
        let look = self.ask(PLEDGE_QUERY_TIMEOUT).await?;
        let doing = "determine the standby's WAL position";
        if !look.standby {
            return Err(PgError::Sql {
                doing,
                why: "this server is not in recovery".to_owned(),
            });
        }
        let instance = self.clone();
        let position = self.on_disk(move || instance.position_of(&look)).await.flatten();
        position.ok_or_else(|| PgError::Deadline {
            doing,
            after: SERVER_DEADLINE,
            why: "the standby is still reading the WAL that was on disk at startup; try again".to_owned(),
        })
    }

    /// Runs the status query on the control session. Retries once if the connection was lost.
    pub(crate) async fn ask(&self, deadline: Duration) -> Result<Look, PgError> {
        let begun = Instant::now();
        match self.ask_once(deadline).await {
            Err(PgError::Connect { .. }) => self.ask_once(deadline.saturating_sub(begun.elapsed())).await,
            result => result,
        }
    }

    async fn ask_once(&self, deadline: Duration) -> Result<Look, PgError> {
        let begun = Instant::now();
        let doing = "query the server status";
        let with_pending = self.memory().pending.is_due();
        let (postmaster, row) = self
            .with_control(doing, deadline, move |open| {
                async move {
                    let status = match &mut open.status {
                        Some(status) => status,
                        none => none.insert(open.session.prepare(doing, LOOK, NO_TIMEOUT).await?),
                    };
                    let row = open
                        .session
                        .query_one(doing, status, &[&with_pending], NO_TIMEOUT)
                        .await?;
                    Ok((open.postmaster, row))
                }
                .boxed()
            })
            .await?;
        let look: Look = serde_json::from_str(row.get(0)).map_err(|error| PgError::Sql {
            doing,
            why: format!("could not parse the response: {error}"),
        })?;
        self.memory().connected.store(postmaster, Ordering::SeqCst);
        self.came_up();
        if !look.standby {
            self.control().vacate_template();
        }
        // A restored server is caught up at its target, although it has later WAL on disk.
        let at_target = look.paused == Some(true) && look.has_target == Some(true);
        if look.standby && (look.receive.is_some() || look.waits_for_wal() || at_target) {
            self.memory().caught_up.store(postmaster, Ordering::SeqCst);
        }
        if with_pending {
            let mut pending = look.pending_restart.clone().unwrap_or_default();
            pending.extend(self.newer_programs(look.version));
            self.memory().pending.store(begun, pending);
        }
        Ok(look)
    }

    /// Returns `None` if no server is running.
    async fn look_at_server(&self, timeout: Duration) -> Option<Result<Look, Server>> {
        let pid = self.process().pid()?;
        if self
            .postmaster_process()
            .as_ref()
            .is_some_and(Process::is_stopped)
        {
            let why = "the postmaster is stopped by a signal and accepts no connections".to_owned();
            return Some(Err(Server::Unresponsive { why }));
        }
        let look = self.ask(timeout).await;
        // Discard the result if the server died during the query.
        self.process().pid()?;
        Some(look.map_err(|error| match error {
            PgError::NotReady { .. } => Server::Starting,
            error => self.silent(pid, &error),
        }))
    }

    /// Classifies a server whose status query failed. If it has never served a session and the connection failed, it
    /// counts as starting. Otherwise it is unresponsive.
    fn silent(&self, pid: i32, error: &PgError) -> Server {
        let never_answered = !self.has_served(pid);
        match error {
            PgError::Connect { answered, .. } if never_answered && !is_full(error) => {
                let denied = answered.then(|| {
                    format!(
                        "{error}; the agent connects as superuser \"{}\"; set postgres.superuser if the \
                         superuser has another name",
                        self.config().superuser
                    )
                });
                *self
                    .memory()
                    .denied
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner) = denied;
                Server::Starting
            }
            error => Server::Unresponsive {
                why: error.to_string(),
            },
        }
    }

    /// Returns the running server's login error, if it has never accepted the agent.
    fn denied(&self) -> Option<String> {
        let pid = self.process().pid()?;
        let denied = self
            .memory()
            .denied
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        denied.clone().filter(|_| !self.has_served(pid))
    }

    /// Returns whether postmaster `pid` has ever served a session of the agent.
    pub(crate) fn has_served(&self, pid: i32) -> bool {
        self.memory().connected.load(Ordering::SeqCst) == pid
    }

    /// Reads the data directory. If the disk does not respond, returns the last known control file and identity.
    async fn look_at_disk(&self) -> DiskLook {
        let instance = self.clone();
        let running = self.process().pid().is_some();
        let looked = self
            .on_disk(move || {
                let control = instance.control_data().ok().flatten();
                let data_dir = &instance.config().data_dir;
                let external_standby = crate::server::running::is_external_standby(data_dir);
                let slot_names = crate::replication::logical_slots::slot_names(data_dir);
                if running {
                    let mark = data_mark::ensure(data_dir).unwrap_or_else(|error| {
                        tracing::warn!(%error, "could not write the identity marker of the data directory; the node does \
                             not count as in sync");
                        data_mark::read(data_dir)
                    });
                    return DiskLook {
                        control,
                        mark,
                        external_standby,
                        slot_names,
                        ..DiskLook::default()
                    };
                }
                let ended = instance.process().last_end().map(|how| {
                    let (said, log) = instance.log_tail();
                    format!("{how}; the last lines of {}: {said}", log.display())
                });
                DiskLook {
                    control,
                    condition: Some(instance.condition()),
                    ended,
                    mark: data_mark::read(data_dir),
                    unrecovered: data_mark::is_unrecovered(data_dir),
                    external_standby,
                    slot_names,
                }
            })
            .await;
        let mut last = self
            .memory()
            .control
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let mut last_mark = self.memory().mark.lock().unwrap_or_else(PoisonError::into_inner);
        match looked {
            Some(looked) => {
                *last = looked.control;
                last_mark.clone_from(&looked.mark);
                looked
            }
            None => DiskLook {
                control: *last,
                mark: last_mark.clone(),
                // An external standby cannot be ruled out, so the node must not be promoted at bootstrap.
                external_standby: true,
                ..DiskLook::default()
            },
        }
    }

    pub(crate) fn condition(&self) -> Condition {
        if let Some(why) = self.served_by_another() {
            return Condition::Unusable(why);
        }
        let condition = inspect(&self.config().data_dir, self.account(), self.binaries());
        match rewind::unfinished(&self.config().state_dir) {
            Some(why) if condition != Condition::Absent => Condition::HalfRewound(why),
            _ => condition,
        }
    }

    /// Runs `work` on a blocking thread. Returns `None` if it takes too long.
    pub(crate) async fn on_disk<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Option<T> {
        let turn = Arc::clone(&self.memory().disk);
        let waiting = async move {
            let turn = turn.lock_owned().await;
            let worked = tokio::task::spawn_blocking(move || {
                let _turn = turn;
                work()
            });
            worked.await.ok()
        };
        tokio::time::timeout(DISK_DEADLINE, waiting).await.ok().flatten()
    }

    async fn interpret(&self, look: Look) -> Server {
        let instance = self.clone();
        let unknown = Server::Unresponsive {
            why: "the disk of the data directory is not responding".to_owned(),
        };
        self.on_disk(move || {
            if look.standby {
                instance.as_standby(look)
            } else {
                instance.as_primary(look)
            }
        })
        .await
        .unwrap_or(unknown)
    }

    /// A standby whose end of WAL is not known yet counts as starting. Reporting too low a position could lose an
    /// acknowledged commit beyond it.
    fn as_standby(&self, look: Look) -> Server {
        let Some(position) = self.position_of(&look) else {
            return Server::Starting;
        };
        Server::Standby(StandbyView {
            position,
            replay: look.replay.unwrap_or_default(),
            replay_age_ms: look.replay_age_ms,
            upstream: look.conninfo.as_deref().and_then(upstream_in),
            receiver: look.receiver.map(|receiver| Receiver {
                streaming: receiver.status.as_deref() == Some("streaming"),
                latest_end: receiver.latest_end.unwrap_or_default(),
            }),
            replay_paused: look.paused.unwrap_or(false),
        })
    }

    fn as_primary(&self, look: Look) -> Server {
        let changed = |confirmed: &Confirmed| {
            confirmed.conf.synchronous_standby_names != look.synchronous_standby_names
        };
        if self.confirmed().as_ref().is_some_and(changed) {
            // The setting was changed externally. Force a reload, although the agent has nothing new to write.
            self.set_confirmed(None);
        }
        let timeline = look
            .walfile
            .as_deref()
            .and_then(timeline_of_walfile)
            .unwrap_or_default();
        let history = self.history(timeline).unwrap_or_else(|error| {
            tracing::warn!(%timeline, %error, "could not read the primary's timeline history");
            TimelineHistory {
                timeline,
                switches: Vec::new(),
            }
        });
        Server::Primary(PrimaryView {
            position: Position {
                timeline,
                lsn: look.flush.unwrap_or_default(),
            },
            history,
            synchronous_standby_names: look.synchronous_standby_names,
            standbys: look
                .standbys
                .unwrap_or_default()
                .into_iter()
                .map(StandbyConnection::from)
                .collect(),
            read_only: look.read_only,
        })
    }

    /// Returns the end of a standby's durable WAL, or `None` until it has read all WAL that was on disk at its start.
    fn position_of(&self, look: &Look) -> Option<Position> {
        let pid = self.process().pid()?;
        if self.memory().caught_up.load(Ordering::SeqCst) != pid {
            return None;
        }
        let lsn = look.receive.max(look.replay)?;
        let data_dir = &self.config().data_dir;
        let received = look.receiver.as_ref().and_then(|receiver| receiver.timeline);
        let timeline = match received {
            Some(timeline) => timeline,
            None => {
                let control = self.control_data().ok().flatten()?;
                wal_files::newest_timeline_at(data_dir, lsn, control.segment_size)
                    .unwrap_or(control.file.timeline)
            }
        };
        // A copy that was started on this timeline may lack its history file. All its WAL is then on this timeline.
        let owner = self
            .history(timeline)
            .map_or(timeline, |history| wal_files::owner_of(&history, lsn));
        Some(self.with_partial_record(Position { timeline: owner, lsn }))
    }

    fn pending_restart(&self) -> Vec<String> {
        match self.process().pid() {
            Some(pid) if self.has_served(pid) => self.memory().pending.names(),
            _ => Vec::new(),
        }
    }
}
