//! Produces an *observation*: a snapshot of the local PostgreSQL server and its data directory. The agent polls this,
//! and bases its decisions on the result.
//!
//! An observation has three steps:
//!
//! 1. `read_all` runs the status query and reads the data directory concurrently, each with its own timeout. An
//!    ordinary observation therefore takes at most about a second, whatever the state of the server and its disk. If
//!    only WAL positions have moved, the last complete readings, the *baseline*, can be reused instead.
//! 2. `determine_state` derives the server's state from the readings.
//! 3. `assemble` adds the facts that are kept between observations, in the `Observer`'s `memory`.
//!
//! A *job* is an operation on the files of a stopped server, such as `initdb` or a rewind.

mod cache;
mod directory;
mod disk;
mod phase;
mod receiver;
mod replay_timeline;
mod server_state;
mod status;
mod unchanged;

pub(crate) use cache::ObservationCache;

use crate::Observer;
use crate::data_directory::data_dir::DataDirCondition;
use crate::processes::proc_table::Process;
use crate::replication::stream_monitor::StandbyStatus;
use crate::sql::status_query::StatusRow;
use agent_core::streaming_diagnosis::StreamingDiagnosis;
use agent_core::view::{MissingSlots, PgObservation, Server, ServerPhase};
use disk::DiskObservation;
use pg_formats::lock_file::PostmasterStatus;
use phase::Unanswered;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use unchanged::Baseline;

/// How long the server may take to respond.
const SERVER_TIMEOUT: Duration = Duration::from_millis(600);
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

impl Observer<'_> {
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
        let server = self.determine_state(&response, interpreted, &disk);
        let not_streaming = self
            .instance
            .stream_inspector()
            .not_streaming(&server, standby_status)
            .await;
        self.assemble(server, status, disk, not_streaming)
    }

    /// Combines the readings with the facts that the agent keeps in memory.
    fn assemble(
        self,
        server: Server,
        status: Option<&StatusRow>,
        disk: DiskObservation,
        not_streaming: Option<StreamingDiagnosis>,
    ) -> PgObservation {
        let certificates = self.instance.certificate_files();
        // Whether the server presents the TLS certificate that the agent manages.
        let certified = status.map(|status| certificates.is_certified(status.certificate.as_deref()));
        let socket_only = status.is_some_and(|status| status.socket_only);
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
        let was_prompt = begun.elapsed() < unchanged::TIMEOUT;
        let baseline = match (status, &server) {
            (Some(status), Some(server)) if was_prompt => Some(Baseline {
                begun,
                postmaster,
                disk: disk.clone(),
                status: status.clone(),
                server: server.clone(),
            }),
            _ => None,
        };
        *self.memory.baseline.lock() = baseline;
        Readings {
            disk,
            response,
            interpreted: server,
        }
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
}

fn disk_is_silent() -> Server {
    Server::Unresponsive {
        why: "the disk of the data directory is not responding".to_owned(),
    }
}
