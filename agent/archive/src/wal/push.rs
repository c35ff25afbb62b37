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

use crate::ArchiveConfig;
use crate::cluster_view::ArchiveView;
use crate::repositories::RepositorySet;
use crate::wal::counters::{ArchiveCounters, PushError};
use crate::wal::discarded_wal::DiscardList;
use crate::wal::ready_queue::Backlog;
use crate::wal::stalls::RunningUploads;
use crate::wal::timeline_check::{Origin, TimelineStatus, classify_segment, origin};
use agent_core::cluster::EventKind;
use agent_ports::BackupSource;
use agent_ports::wall_time::{now, stamp};
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use parking_lot::Mutex;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{
    Error, IncarnationKey, PutOutcome, Repository, WalDamage, WalFault, WalFileContent, WalName, WalSource,
    show_time,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::watch;

/// The number of files that are archived ahead of the requested one.
const MAX_PUSH_AHEAD: usize = 3;
/// How long a standby lets the primary archive a segment first.
const PRIMARY_HEAD_START: Duration = Duration::from_secs(3);
const HEAD_START_POLL: Duration = Duration::from_millis(250);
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

/// A push that was started before the server requested it.
struct EarlyPush {
    /// The file's size, inode and modification time when the push started.
    fingerprint: Option<(u64, u64, i64)>,
    pending: PendingPush,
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
        // Look up the files that follow this one, and the number of segments that are waiting.
        let (next, waiting_segments) = self.backlog_after(name);
        let mut is_over_limit = self.exceeds_queue_limit(waiting_segments);
        let is_stopping = self.source.identity().is_some_and(|(_, stopping)| stopping);
        let stalled = self.uploads.stalled().filter(|_| is_over_limit && !is_stopping);
        let outcome = if let Some(repository) = stalled {
            // Another upload would only hold another segment in memory.
            Err(Arc::new(PushError::Stalled(repository)))
        } else if is_stopping {
            let bounded = tokio::time::timeout(SHUTDOWN_TIMEOUT, self.begin_push(name, &next)).await;
            bounded.unwrap_or_else(|_| {
                Err(Arc::new(PushError::ShuttingDown {
                    name: name.to_string(),
                }))
            })
        } else {
            let pending = self.begin_push(name, &next);
            self.wait_within_limit(name, pending, &mut is_over_limit).await
        };
        // Nothing is being archived ahead, so free the spare buffers.
        if self.ahead.lock().is_empty() {
            self.spare_buffers.lock().clear();
        }
        // Record the outcome. After a failure, discard the segment if the backlog is over its limit, and otherwise keep
        // the other repositories current and report the error.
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
                // These are expected while the agent starts or stops, or the primary changes.
                let expected = matches!(
                    *error,
                    PushError::TimelinePending { .. } | PushError::Interrupted | PushError::NoClusterId
                ) || (self.view)().cluster_id.is_empty();
                if expected {
                    tracing::info!(file = %name, %error, "WAL archiving postponed");
                } else {
                    tracing::warn!(file = %name, %error, "could not archive WAL file; PostgreSQL keeps it and will retry");
                }
                Err(error)
            }
        }
    }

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

    fn file_fingerprint(&self, name: WalName) -> Option<(u64, u64, i64)> {
        let metadata = std::fs::metadata(self.path(name)).ok()?;
        Some((
            metadata.len(),
            metadata.ino(),
            // Pack seconds and nanoseconds, which fit in 30 bits, into one number.
            metadata.mtime_nsec() ^ (metadata.mtime() << 30),
        ))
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

    /// Stores a validated file in every repository except those in `excluded`. `damage` is the defect found in its WAL
    /// records, if any.
    async fn put(
        self: &Arc<Self>,
        name: WalName,
        file: &WalFileContent,
        damage: Option<WalDamage>,
        system_id: SystemId,
        excluded: &BTreeSet<String>,
    ) -> Result<PutOutcome, PushError> {
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        if file.is_placeholder() {
            // The agent wrote this placeholder for a skipped timeline number. Only running servers need it.
            return Ok(PutOutcome::AlreadyStored);
        }
        // Fail with a distinct error, because a repository error would allow the segment to be discarded.
        if (self.view)().cluster_id.is_empty() {
            return Err(PushError::NoClusterId);
        }
        // Write to the usable repositories even if others are failing. The server retries until all have the file.
        let (usable, mut last_error) = self.repository_set.usable_without(&incarnation, excluded).await;
        // The `wal` handle encrypts with this agent's WAL data key, if the repository is encrypted.
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.wal).collect();
        let view = (self.view)();
        // The metadata that is stored with the file. An epoch is the numbered tenure of a primary.
        let mut source = WalSource {
            incarnation,
            node: self.config.node.clone(),
            epoch: view.epoch,
            now: wall_clock(),
            diverged: false,
        };
        // A segment past the end of its timeline is stored separately. Otherwise, a standby lets the primary go first.
        if let WalName::Segment(segment) = name {
            let end = Lsn(segment.start(file.segment_bytes).0 + file.segment_bytes);
            source.diverged = self
                .is_diverged(segment.timeline, end, &view, &source.incarnation, &repositories)
                .await?
                .ok_or_else(|| PushError::TimelinePending {
                    name: name.to_string(),
                })?;
            if last_error.is_none()
                && !view.is_holder
                && !source.diverged
                && self.archived_by_another(&repositories, file, &source).await
            {
                return Ok(PutOutcome::AlreadyStored);
            }
        }
        let puts = repositories.iter().map(|repository| {
            self.uploads
                .track(repository.name(), repository.put_wal(file, &source))
        });
        // Combine the results of all repositories, and report any damage that they found or repaired (`wal-mended`).
        let mut outcome = PutOutcome::AlreadyStored;
        for (stored, repository) in join_all(puts).await.into_iter().zip(&repositories) {
            match stored {
                Ok(stored @ PutOutcome::Written(_)) => outcome = stored,
                Ok(PutOutcome::AlreadyStored) => {}
                Ok(PutOutcome::Repaired(bytes)) => {
                    outcome = PutOutcome::Written(bytes);
                    let (repository, node) = (repository.name(), &self.config.node);
                    let text = format!(
                        "{node}: repaired damaged WAL file \"{name}\" in repository \"{repository}\"; the \
                         damaged copy is in quarantine/{node}"
                    );
                    self.report_damage(EventKind::WalRepaired, text);
                }
                // The local file is damaged, and the repository keeps its intact copy.
                Ok(PutOutcome::Superseded(damage)) => {
                    let (repository, node) = (repository.name(), &self.config.node);
                    let text = format!(
                        "{node}: {damage}; repository \"{repository}\" has an intact copy of \"{name}\""
                    );
                    self.report_damage(EventKind::WalDamaged, text);
                }
                Err(error @ Error::Conflict { .. }) => {
                    tracing::error!(%error, "WAL file differs from the archived copy");
                    last_error = Some(error);
                }
                Err(error) => last_error = last_error.or(Some(error)),
            }
        }
        // A standby also archives the incomplete last segment of a timeline, so on a standby only a checksum failure
        // counts as damage.
        let is_damage =
            |damage: &WalDamage| !source.diverged && (view.is_holder || damage.fault == WalFault::Checksum);
        if let (PutOutcome::Written(_), Some(damage)) = (outcome, damage.filter(is_damage)) {
            let node = &self.config.node;
            let text = format!(
                "{node}: {damage}; archived \"{name}\" anyway, and a node with an intact copy will replace it. \
                 Check this node's disk, and take a new backup."
            );
            self.report_damage(EventKind::WalDamaged, text);
        }
        match last_error {
            Some(error) => Err(error.into()),
            None => Ok(outcome),
        }
    }

    /// Returns whether the segment that ends at `end` is past the point where the cluster left `timeline`, or `None` if
    /// that is not known yet.
    pub(crate) async fn is_diverged(
        &self,
        timeline: TimelineId,
        end: Lsn,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
        repositories: &[Repository],
    ) -> Result<Option<bool>, Error> {
        // `grants` lists the timelines that the cluster has reserved for its primaries. Load the history of each later
        // one, from the local server or else from the repositories.
        let later = view
            .grants
            .iter()
            .map(|(later_timeline, _)| *later_timeline)
            .filter(|later_timeline| *later_timeline > timeline);
        let mut histories = BTreeMap::new();
        for later_timeline in later {
            let mut history = self.source.history_of(later_timeline);
            for repository in repositories
                .iter()
                .take_while(|_| history.is_none())
                .collect::<Vec<_>>()
            {
                history = history.or(history_in(repository, incarnation, later_timeline).await?);
            }
            histories.extend(history.map(|history| (later_timeline, history)));
        }
        Ok(
            match classify_segment(timeline, end, view, |wanted_timeline| {
                histories.get(&wanted_timeline).cloned()
            }) {
                TimelineStatus::InHistory => Some(false),
                TimelineStatus::Diverged => Some(true),
                TimelineStatus::Pending => None,
            },
        )
    }

    /// Waits briefly for the primary to archive the same segment, and returns whether every repository has it. After
    /// one unsuccessful wait, later segments do not wait until one is found archived again.
    async fn archived_by_another(
        &self,
        repositories: &[Repository],
        file: &WalFileContent,
        source: &WalSource,
    ) -> bool {
        let begun = Instant::now();
        loop {
            let checks = join_all(
                repositories
                    .iter()
                    .map(|repository| repository.has_wal(file, source)),
            )
            .await;
            if checks.iter().all(|found| matches!(found, Ok(true))) {
                self.wait_for_primary.store(true, Ordering::Relaxed);
                return true;
            }
            if begun.elapsed() >= PRIMARY_HEAD_START || !self.wait_for_primary.load(Ordering::Relaxed) {
                self.wait_for_primary.store(false, Ordering::Relaxed);
                return false;
            }
            tokio::time::sleep(HEAD_START_POLL).await;
        }
    }
}

async fn history_in(
    repository: &Repository,
    incarnation: &IncarnationKey,
    timeline: TimelineId,
) -> Result<Option<TimelineHistory>, Error> {
    match repository.get_wal(incarnation, WalName::History(timeline)).await {
        Ok(fetched) => {
            let text = String::from_utf8_lossy(&fetched.content);
            Ok(TimelineHistory::parse(timeline, &text))
        }
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

/// Returns the current time as text, for the metadata of an archived file.
pub(crate) fn wall_clock() -> String {
    let since = now().duration_since(UNIX_EPOCH).unwrap_or_default();
    show_time(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}
