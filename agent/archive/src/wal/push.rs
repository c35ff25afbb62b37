//! Archives WAL files into every repository.
//!
//! `push` answers the server's request for one file. It starts a background task for that file, unless one is running
//! already, and starts tasks for the next few files ahead of their requests. Each task runs `push_one`, which reads and
//! validates the file, and then `put`, which stores it.
//!
//! Standbys archive too, but let the primary (`view.is_holder`) go first. An `incarnation` is this cluster's part of a
//! repository.

mod kept_command;
mod outage;
mod store;

use crate::ArchiveConfig;
use crate::cluster_view::ArchiveView;
use crate::repositories::RepositorySet;
use crate::wal::counters::{ArchiveCounters, PushError};
use crate::wal::discarded_wal::DiscardList;
use crate::wal::ready_queue::Backlog;
use crate::wal::stalls::RunningUploads;
use crate::wal::timeline_check::{Origin, origin};
use agent_core::cluster::EventKind;
use agent_ports::BackupSource;
use agent_ports::wall_time::stamp;
use futures::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use repository::{PutOutcome, WalFileContent, WalName};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;
use tokio::sync::watch;

/// The number of files that are archived ahead of the requested one.
const MAX_PUSH_AHEAD: usize = 3;
/// The timeout of a push while the server is shutting down and waiting for it.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);

/// Archives the files that the server requests.
pub(crate) struct Pusher {
    pub config: ArchiveConfig,
    pub source: Arc<dyn BackupSource>,
    pub repository_set: Arc<RepositorySet>,
    /// Returns the current cluster state, as far as archiving needs it.
    pub view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    /// The pushes that were started before the server requested them, by file name.
    ahead: Mutex<BTreeMap<String, EarlyPush>>,
    counters: Mutex<ArchiveCounters>,
    /// Whether the primary has archived recently, which makes it worthwhile to let it go first.
    wait_for_primary: AtomicBool,
    discard_list: DiscardList,
    backlog: Mutex<Backlog>,
    /// Segment buffers for reuse, because allocating one is a tenth of the work. They are freed when the backlog is
    /// empty.
    spare_buffers: Mutex<Vec<Vec<u8>>>,
    /// The waiting files that are archived in all repositories except the failing ones.
    partly_archived: Mutex<BTreeSet<String>>,
    /// Whether `drain_to_other_repositories` is running.
    is_draining: AtomicBool,
    uploads: RunningUploads,
    /// The number of files archived.
    archived: watch::Sender<u64>,
}

type Outcome = Result<PutOutcome, Arc<PushError>>;
type PendingPush = Shared<BoxFuture<'static, Outcome>>;

/// The result of one request of the server.
struct Attempt {
    outcome: Outcome,
    /// Whether the backlog exceeded `wal_queue_max_bytes` at the last check, which allows a discard.
    is_over_limit: bool,
}

/// A push that was started before the server requested it.
struct EarlyPush {
    /// The state of the file when the push started.
    fingerprint: Option<FileFingerprint>,
    pending: PendingPush,
}

#[derive(PartialEq)]
struct FileFingerprint {
    bytes: u64,
    inode: u64,
    mtime: i64,
    mtime_nsec: i64,
}

impl Pusher {
    pub(crate) fn new(
        config: ArchiveConfig,
        source: Arc<dyn BackupSource>,
        repository_set: Arc<RepositorySet>,
        view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    ) -> Pusher {
        Pusher {
            discard_list: DiscardList::open(&config.state_dir),
            config,
            source,
            repository_set,
            view,
            ahead: Mutex::default(),
            backlog: Mutex::default(),
            counters: Mutex::default(),
            wait_for_primary: AtomicBool::new(true),
            spare_buffers: Mutex::default(),
            partly_archived: Mutex::default(),
            is_draining: AtomicBool::new(false),
            uploads: RunningUploads::default(),
            archived: watch::channel(0).0,
        }
    }

    pub(crate) fn discard_list(&self) -> &DiscardList {
        &self.discard_list
    }

    /// Returns a channel that changes whenever this node has archived a file.
    pub(crate) fn archived(&self) -> watch::Receiver<u64> {
        self.archived.subscribe()
    }

    /// Removes and returns the queued cluster events, each as its kind and its text.
    pub(crate) fn take_events(&self) -> Vec<(EventKind, String)> {
        std::mem::take(&mut self.counters.lock().events)
    }

    /// Queues a cluster event.
    pub(crate) fn record(&self, kind: EventKind, text: String) {
        self.counters.lock().events.push((kind, text));
    }

    /// Logs damage, records it as an event, and counts it for the alert.
    pub(crate) fn report_damage(&self, kind: EventKind, text: String) {
        tracing::error!("{text}");
        self.counters.lock().damaged += 1;
        self.record(kind, text);
    }

    pub(crate) fn counters(&self) -> ArchiveCounters {
        self.counters.lock().clone()
    }

    /// Archives the file at `path`, as the server names it. Returns once it is durable in every repository.
    pub(crate) async fn push(self: &Arc<Self>, path: &str) -> Result<(), Arc<PushError>> {
        let name = Path::new(path).file_name().and_then(|name| name.to_str());
        let name = name.and_then(WalName::parse);
        let Some(name) = name else {
            let error = PushError::InvalidName(path.to_owned());
            self.note_failure(path, &error);
            return Err(Arc::new(error));
        };
        let Attempt {
            outcome,
            is_over_limit,
        } = self.attempt(name).await;
        // Nothing is being archived ahead, so free the spare buffers.
        if self.ahead.lock().is_empty() {
            self.spare_buffers.lock().clear();
        }
        let now_ms = stamp().0;
        match outcome {
            Ok(stored) => {
                self.counters.lock().record_archived(name, stored, now_ms);
                self.archived.send_modify(|count| *count += 1);
                Ok(())
            }
            Err(error) => {
                if is_over_limit && self.try_discard(name, &error).await {
                    self.counters.lock().record_discarded(&error, now_ms);
                    return Ok(());
                }
                if let Some(failing) = error.failing_repository() {
                    self.drain_to_other_repositories(failing);
                }
                self.note_failure(&name.to_string(), &error);
                self.log_failure(name, &error);
                Err(error)
            }
        }
    }

    /// Archives the requested file. The wait is limited while the server shuts down or the backlog is over its limit.
    async fn attempt(self: &Arc<Self>, name: WalName) -> Attempt {
        let (next, waiting_segments) = self.backlog_after(name);
        let is_over_limit = self.exceeds_queue_limit(waiting_segments);
        let is_stopping = self.source.identity().is_some_and(|(_, stopping)| stopping);
        let stalled = self.uploads.stalled();
        if is_stopping {
            let bounded = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.begin_push(name, &next)).await;
            let timed_out = || {
                Arc::new(PushError::ShuttingDown {
                    name: name.to_string(),
                })
            };
            return Attempt {
                outcome: bounded.unwrap_or_else(|_| Err(timed_out())),
                is_over_limit,
            };
        }
        if is_over_limit && let Some(repository) = stalled {
            // Another upload would only hold another segment in memory.
            return Attempt {
                outcome: Err(Arc::new(PushError::Stalled(repository))),
                is_over_limit,
            };
        }
        let pending = self.begin_push(name, &next);
        self.wait_within_limit(name, pending, is_over_limit).await
    }

    fn log_failure(&self, name: WalName, error: &PushError) {
        // These are expected while the agent starts or stops, or the primary changes.
        let is_expected = matches!(
            error,
            PushError::TimelinePending { .. } | PushError::Interrupted | PushError::NoClusterId
        ) || (self.view)().cluster_id.is_empty();
        if is_expected {
            tracing::info!(file = %name, %error, "WAL archiving postponed");
        } else {
            tracing::warn!(file = %name, %error, "could not archive WAL file; PostgreSQL keeps it and will retry");
        }
    }

    /// Returns the files to archive ahead of their requests, and the number of waiting segments.
    fn backlog_after(&self, name: WalName) -> (Vec<WalName>, usize) {
        self.backlog
            .lock()
            .after(&self.config.data_dir, name, MAX_PUSH_AHEAD)
    }

    /// Starts archiving `name` and the `next` files, and returns the outcome for `name`.
    fn begin_push(self: &Arc<Self>, name: WalName, next: &[WalName]) -> impl Future<Output = Outcome> {
        let pending = self.take_or_spawn_push(name);
        self.push_ahead(next);
        // Handle a file that failed validation only here: it is known to be final only once the server requests it.
        async move {
            let outcome = pending.await;
            match outcome.as_ref().map_err(Arc::as_ref) {
                Err(PushError::Rejected(rejection)) => {
                    self.resolve_rejected(name, rejection).await.map_err(Arc::new)
                }
                _ => outcome,
            }
        }
    }

    /// Counts a failure. If the file itself is the cause, retries do not help, so the blockage is reported as an event,
    /// once for each file.
    fn note_failure(&self, file: &str, error: &PushError) {
        let mut counters = self.counters.lock();
        counters.record_failure(error, stamp().0);
        // `blocked_by` holds the file that was reported last.
        let is_newly_blocked =
            error.is_about_file() && counters.blocked_by.replace(file.to_owned()).as_deref() != Some(file);
        drop(counters);
        if is_newly_blocked {
            let node = &self.config.node;
            self.report_damage(
                EventKind::WalRejected,
                format!("{node}: WAL archiving is blocked: {error}"),
            );
        }
    }

    /// Returns the push that was started early for this file, if the file has not changed since. Otherwise starts a
    /// push.
    fn take_or_spawn_push(self: &Arc<Self>, name: WalName) -> PendingPush {
        let fingerprint = self.file_fingerprint(name);
        let early_push = self.ahead.lock().remove(&name.to_string());
        match early_push {
            // An earlier failure is not reused; the push is retried.
            Some(early)
                if early.fingerprint == fingerprint && !matches!(early.pending.peek(), Some(Err(_))) =>
            {
                early.pending
            }
            _ => self.spawn_push(name),
        }
    }

    /// Starts archiving a file in a background task, and returns a future for its outcome.
    fn spawn_push(self: &Arc<Self>, name: WalName) -> PendingPush {
        let pusher = Arc::clone(self);
        let task = tokio::spawn(async move { pusher.push_one(name, &BTreeSet::new()).await });
        let outcome = async move {
            match task.await {
                Ok(outcome) => outcome.map_err(Arc::new),
                Err(_) => Err(Arc::new(PushError::Interrupted)),
            }
        };
        outcome.boxed().shared()
    }

    /// Starts archiving the files that the server will request next.
    fn push_ahead(self: &Arc<Self>, next: &[WalName]) {
        let mut ahead = self.ahead.lock();
        ahead.retain(|file_name, _| next.iter().any(|next| next.to_string() == *file_name));
        for &name in next {
            ahead.entry(name.to_string()).or_insert_with(|| EarlyPush {
                fingerprint: self.file_fingerprint(name),
                pending: self.spawn_push(name),
            });
        }
    }

    fn file_fingerprint(&self, name: WalName) -> Option<FileFingerprint> {
        let metadata = std::fs::metadata(self.path(name)).ok()?;
        Some(FileFingerprint {
            bytes: metadata.len(),
            inode: metadata.ino(),
            mtime: metadata.mtime(),
            mtime_nsec: metadata.mtime_nsec(),
        })
    }

    pub(crate) fn path(&self, name: WalName) -> std::path::PathBuf {
        self.config.data_dir.join("pg_wal").join(name.to_string())
    }

    /// Archives a file into every repository except those in `excluded`.
    async fn push_one(
        self: &Arc<Self>,
        name: WalName,
        excluded: &BTreeSet<String>,
    ) -> Result<PutOutcome, PushError> {
        let (system_id, _) = self.source.identity().ok_or(PushError::NoIdentity)?;
        let path = self.path(name);
        let mut content = self.spare_buffers.lock().pop().unwrap_or_default();
        let (data_dir, view) = (self.config.data_dir.clone(), (self.view)());
        let reading = tokio::task::spawn_blocking(move || {
            content.clear();
            os_account::open(path)
                .and_then(|mut file| file.read_to_end(&mut content))
                .map_err(|error| PushError::Read {
                    name: name.to_string(),
                    error,
                })?;
            let file = WalFileContent::check(name, system_id, content)
                .map_err(|error| PushError::Rejected(Arc::new(error)))?;
            Ok::<_, PushError>((file.damage(), file, origin(&data_dir, name, &view)))
        });
        let (damage, file, origin) = reading.await.map_err(|_| PushError::Interrupted)??;
        let stored = match (origin, name) {
            (Origin::Cluster, _) => self.put(name, &file, damage, system_id, excluded).await,
            // A standby can fetch such a file without entering its timeline.
            (Origin::Foreign, WalName::History(_)) => Ok(PutOutcome::AlreadyStored),
            (Origin::Foreign | Origin::Ungranted, _) => Err(PushError::ForeignTimeline(name.to_string())),
        };
        // Keep the buffer for reuse: at most one for the requested file, and one for each early push.
        if let Some(buffer) = file.into_buffer() {
            let mut spare_buffers = self.spare_buffers.lock();
            if spare_buffers.len() <= MAX_PUSH_AHEAD {
                spare_buffers.push(buffer);
            }
        }
        stored
    }
}
