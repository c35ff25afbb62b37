//! Answers the `restore_command` of this node's server with WAL from other nodes or from the repositories.
//!
//! A server cannot stream or be promoted while it runs that command. Files are therefore fetched in the background into
//! a short-lived cache. A standby's request is answered from the cache, or fails so that the standby tries streaming
//! and asks again. Only a standby that is catching up, and a rewind, wait for a fetch.
//!
//! The entry points are `fetch_for_standby` and `fetch_for_rewind`. Both use `start_fetch`, which runs `fetch`
//! through a `ReadAhead`. Nothing is written to `pg_wal` in advance, because a standby usually streams instead.
//!
//! Invariant: WAL past a fork, the point where the cluster left a timeline, is never served.

use crate::ArchiveConfig;
use crate::cluster_view::ArchiveView;
use crate::repositories::RepositorySet;
use crate::wal::fetch_policy::{FetchAction, FetchPolicy, SERVE_TIMEOUT};
use crate::wal::local_wal;
use crate::wal::peers::Peers;
use crate::wal::timeline_check::{TimelineStatus, classify_segment};
use agent_ports::BackupSource;
use agent_ports::wall_time::stamp;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{
    Error, Fetch, FetchOutcome, IncarnationKey, ReadAhead, Repository, Segment, WalFileContent, WalName,
    read_ahead_depth, repair_segment,
};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::HumanDuration;

/// Memory for segments that the standby has not requested yet.
const READ_AHEAD_BYTES: u64 = 64 << 20;
/// How often a waiting request checks that the node still follows a primary.
const FOLLOW_CHECK_INTERVAL: Duration = Duration::from_millis(25);
/// How long to wait for one repository before also trying the next.
const HEDGE_DELAY: Duration = Duration::from_secs(3);
/// How long a rewind may wait for a file.
const REWIND_FETCH_TIMEOUT: Duration = Duration::from_secs(60);
/// If the server requests a complete local segment this many times in a row, the local copy is assumed to be unusable.
const MAX_LOCAL_RETRIES: u32 = 3;

/// The reason why a file was not served.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("data directory of this node is not readable yet")]
    NoIdentity,
    #[error("WAL is not fetched while this node follows no primary")]
    NotFollowing,
    #[error("streaming replication is tried before the WAL archive")]
    StreamFirst,
    #[error("WAL fetch is in progress")]
    BeingFetched,
    #[error("WAL fetch timed out after {}", HumanDuration(*.0))]
    Timeout(Duration),
    #[error("timeline history is not known yet: a later timeline is reserved but has not started")]
    TimelinePending,
    #[error("WAL fetch was interrupted")]
    Interrupted,
}

/// The file's content, or `None` if it does not exist.
type Outcome = FetchOutcome<Vec<u8>, FetchError>;
type PendingFetch = Fetch<Vec<u8>, FetchError>;

/// Fetch statistics since the agent started.
#[derive(Debug, Default, Clone)]
pub(crate) struct FetchCounters {
    pub from_peers: u64,
    pub from_repositories: u64,
    /// The last file fetched, and the Unix time in milliseconds.
    pub last: Option<(String, u64)>,
    /// The last error since that fetch.
    pub error: String,
}

/// Serves the server's `restore_command`, except during an in-place restore.
pub(crate) struct Fetcher {
    config: ArchiveConfig,
    source: Arc<dyn BackupSource>,
    repository_set: Arc<RepositorySet>,
    view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    pub(crate) peers: Peers,
    cache: Mutex<FetchCache>,
    counters: Mutex<FetchCounters>,
}

/// The fetched and pending files, and the history of the server's requests.
#[derive(Default)]
struct FetchCache {
    /// The epoch (the numbered tenure of a primary) in which all entries were fetched.
    epoch: u64,
    files: ReadAhead<Vec<u8>, FetchError>,
    /// Decides from the pattern of requests whether the standby should stream or wait for a fetch.
    policy: FetchPolicy,
    /// The segment requested last, and how many times the request was repeated.
    repeated: Option<(Segment, u32)>,
}

impl Fetcher {
    pub(crate) fn new(
        config: ArchiveConfig,
        source: Arc<dyn BackupSource>,
        repository_set: Arc<RepositorySet>,
        view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    ) -> Fetcher {
        Fetcher {
            peers: Peers::new(config.connector.clone()),
            config,
            source,
            repository_set,
            view,
            cache: Mutex::default(),
            counters: Mutex::default(),
        }
    }

    pub(crate) fn counters(&self) -> FetchCounters {
        self.counters.lock().clone()
    }

    /// Returns the cluster view, or an error if this node follows no primary.
    fn follower_view(&self) -> Result<ArchiveView, Arc<FetchError>> {
        let view = (self.view)();
        if view.follows {
            Ok(view)
        } else {
            Err(Arc::new(FetchError::NotFollowing))
        }
    }

    /// Answers a standby's request from memory. An error makes the standby try streaming.
    pub(crate) async fn fetch_for_standby(self: &Arc<Self>, name: WalName) -> Outcome {
        let view = self.follower_view()?;
        self.cache.lock().enter_epoch(view.epoch);
        let outcome = match name {
            WalName::Segment(segment) => self.segment_for_standby(segment, &view).await,
            // Timeline 1 has no history file, and the standby must not follow a timeline beyond the cluster's.
            WalName::History(timeline) if timeline.0 <= 1 || timeline > view.timeline => Ok(None),
            WalName::History(timeline) => match local_wal::history(&self.config.data_dir, timeline) {
                Some((_, content)) => Ok(Some(Arc::new(content))),
                None => self.history_for_standby(timeline, &view),
            },
            WalName::Partial(_) | WalName::Label(..) => Ok(None),
        };
        // Meanwhile, the node may have pledged to a later epoch, that is, committed to stop following the current
        // primary.
        self.follower_view()?;
        outcome
    }

    /// Serves a history file only once all history files that lead to the cluster's timeline are available. The server
    /// probes consecutive timeline numbers, stops at the first missing file, and follows the last one that it found.
    fn history_for_standby(self: &Arc<Self>, timeline: TimelineId, view: &ArchiveView) -> Outcome {
        let Some(history) = self.complete_history_after(timeline, view) else {
            return Err(Arc::new(FetchError::BeingFetched));
        };
        if history.end_of(timeline).is_none() {
            // The timeline number is unused, or was reserved for a promotion that never happened, so its file may not
            // exist. Serve a placeholder.
            return Ok(Some(Arc::new(TimelineHistory::PLACEHOLDER.as_bytes().to_vec())));
        }
        let name = WalName::History(timeline);
        self.cached(name).map(Some).ok_or_else(|| {
            self.start_fetch(name);
            Arc::new(FetchError::BeingFetched)
        })
    }

    /// Returns the history of the cluster's timeline, if it and the histories of all ancestors after `timeline` are
    /// available. Starts fetching any that are not.
    fn complete_history_after(
        self: &Arc<Self>,
        timeline: TimelineId,
        view: &ArchiveView,
    ) -> Option<TimelineHistory> {
        let history = self.available_history(view.timeline)?;
        let ancestors = history.switches.iter().map(|switch| switch.timeline);
        // Counting visits every ancestor, so that all missing files start to be fetched at once.
        let missing = ancestors
            .filter(|ancestor| *ancestor > timeline && self.available_history(*ancestor).is_none())
            .count();
        (missing == 0).then_some(history)
    }

    /// Returns a history from `pg_wal` or the cache. Otherwise starts fetching it.
    fn available_history(self: &Arc<Self>, timeline: TimelineId) -> Option<TimelineHistory> {
        let name = WalName::History(timeline);
        let local = local_wal::history(&self.config.data_dir, timeline).map(|(history, _)| history);
        local.or_else(|| match self.cached(name) {
            Some(content) => TimelineHistory::parse(timeline, &String::from_utf8_lossy(&content)),
            None => {
                self.start_fetch(name);
                None
            }
        })
    }

    /// Serves a segment from the cache. If it is not cached, the `FetchPolicy` decides whether to send the standby back
    /// to streaming or to wait briefly for a fetch.
    async fn segment_for_standby(self: &Arc<Self>, segment: Segment, view: &ArchiveView) -> Outcome {
        let name = WalName::Segment(segment);
        let (action, repeat_count) = {
            let mut cache = self.cache.lock();
            let action = cache.policy.on_request(segment, view.epoch, Instant::now());
            (action, cache.count_repeats(segment))
        };
        // At startup the server requests all WAL since its last checkpoint, although it is already in `pg_wal`. An
        // error makes it read the local copy.
        if repeat_count < MAX_LOCAL_RETRIES && local_wal::is_complete(&self.config.data_dir, name) {
            return Err(Arc::new(FetchError::StreamFirst));
        }
        if let Some(content) = self.cached(name) {
            self.on_served(segment, content.len() as u64);
            return Ok(Some(content));
        }
        match action {
            FetchAction::Stream => Err(Arc::new(FetchError::StreamFirst)),
            FetchAction::Prefetch => {
                self.start_fetch(name);
                Err(Arc::new(FetchError::BeingFetched))
            }
            FetchAction::Serve => {
                let Some(pending) = self.start_fetch(name) else {
                    return Err(Arc::new(FetchError::BeingFetched));
                };
                let outcome = self.wait(pending, SERVE_TIMEOUT).await;
                match &outcome {
                    Ok(Some(content)) => self.on_served(segment, content.len() as u64),
                    Ok(None) => self.cache.lock().policy.on_archive_end(),
                    Err(_) => {}
                }
                outcome
            }
        }
    }

    /// Fetches a file for a rewind, which fails without it, and therefore waits.
    pub(crate) async fn fetch_for_rewind(self: &Arc<Self>, name: WalName) -> Outcome {
        let view = self.follower_view()?;
        self.cache.lock().enter_epoch(view.epoch);
        let pending = {
            let files = &mut self.cache.lock().files;
            // Forget a recent miss or error, and search again.
            if let Some(Ok(None) | Err(_)) = files.get(name).and_then(|fetch| fetch.peek()) {
                files.take(name);
            }
            files.start(name, |name| Arc::clone(self).fetch_and_record(name))
        };
        self.wait(pending, REWIND_FETCH_TIMEOUT).await
    }

    /// Returns the content of a file that has been fetched.
    fn cached(&self, name: WalName) -> Option<Arc<Vec<u8>>> {
        self.cache.lock().files.get(name)?.peek()?.ok()?
    }

    /// Waits for a fetch until it ends, `timeout` passes, or this node stops following a primary.
    async fn wait(&self, mut pending: PendingFetch, timeout: Duration) -> Outcome {
        let started = Instant::now();
        loop {
            if let Ok(outcome) = tokio::time::timeout(FOLLOW_CHECK_INTERVAL, pending.wait()).await {
                return outcome.unwrap_or_else(|| Err(Arc::new(FetchError::Interrupted)));
            }
            self.follower_view()?;
            if started.elapsed() >= timeout {
                return Err(Arc::new(FetchError::Timeout(timeout)));
            }
        }
    }

    /// Records that `segment` was served, evicts older files, and prefetches the following segments.
    fn on_served(self: &Arc<Self>, segment: Segment, segment_bytes: u64) {
        let number = segment.number(segment_bytes);
        let depth = read_ahead_depth(READ_AHEAD_BYTES, segment_bytes) as u64;
        // Keep the served segment, because the server requests it again if recovery ends in it.
        let wanted: Vec<Segment> = (number..=number + depth)
            .map(|number| Segment::numbered(segment.timeline, number, segment_bytes))
            .collect();
        let mut cache = self.cache.lock();
        cache.policy.on_served(segment, Instant::now());
        cache
            .files
            .advance(&wanted, |name| Arc::clone(self).fetch_and_record(name));
    }

    /// Starts fetching a file in the background, or joins the running fetch. Returns `None` if a recent search for it
    /// failed.
    fn start_fetch(self: &Arc<Self>, name: WalName) -> Option<PendingFetch> {
        let files = &mut self.cache.lock().files;
        if let Some(Ok(None) | Err(_)) = files.get(name).and_then(|fetch| fetch.peek()) {
            return None;
        }
        Some(files.start(name, |name| Arc::clone(self).fetch_and_record(name)))
    }

    async fn fetch_and_record(self: Arc<Self>, name: WalName) -> Outcome {
        let outcome = self.fetch(name).await.map_err(Arc::new);
        self.record_outcome(name, &outcome);
        outcome
    }

    /// Updates the counters after a fetch. An error is logged only if it differs from the previous one.
    fn record_outcome(&self, name: WalName, outcome: &Outcome) {
        let mut counters = self.counters.lock();
        match outcome {
            Ok(Some(_)) => {
                counters.last = Some((name.to_string(), stamp().0));
                counters.error.clear();
            }
            Ok(None) => {}
            Err(error) => {
                let text = format!("{name}: {error}");
                if counters.error != text {
                    if matches!(**error, FetchError::Repository(_) | FetchError::Timeout(_)) {
                        tracing::warn!(file = %name, %error, "could not fetch WAL file");
                    } else {
                        tracing::info!(file = %name, %error, "WAL fetch postponed");
                    }
                    counters.error = text;
                }
            }
        }
    }

    /// Fetches a file from a peer, or else from a repository. Returns `None` only if it is past a fork or no repository
    /// has it.
    async fn fetch(&self, name: WalName) -> Result<Option<Arc<Vec<u8>>>, FetchError> {
        let (system_id, _) = self.source.identity().ok_or(FetchError::NoIdentity)?;
        // The incarnation is this cluster's part of a repository.
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let view = (self.view)();
        if let WalName::Segment(segment) = name {
            // The histories of the later timelines show whether the segment is past a fork (`Diverged`).
            let bytes = self.source.segment_bytes().ok_or(FetchError::NoIdentity)?;
            let end = Lsn(segment.start(bytes).0 + bytes);
            let histories = self.later_histories(segment, &view, &incarnation).await;
            match classify_segment(segment.timeline, end, &view, |of| histories.get(&of).cloned()) {
                TimelineStatus::InHistory => {}
                TimelineStatus::Diverged => return Ok(None),
                TimelineStatus::Pending => return Err(FetchError::TimelinePending),
            }
        }
        if let Some(content) = self.peers.fetch(&view, name, system_id).await {
            self.counters.lock().from_peers += 1;
            return Ok(Some(Arc::new(content)));
        }
        let (usable, last_error) = self.repository_set.usable(&incarnation).await;
        // The `plain` handle lacks this agent's data key, which is needed only for writing WAL.
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.plain).collect();
        let found = self
            .fetch_from_repositories(&repositories, &incarnation, name, system_id, last_error)
            .await?;
        if found.is_some() {
            self.counters.lock().from_repositories += 1;
        }
        Ok(found.map(Arc::new))
    }

    /// Fetches a file from the first repository that has it intact. If one is slow, the next is tried concurrently.
    /// If none has it, fails with the last error other than a missing file, which starts out as `last_error`.
    async fn fetch_from_repositories(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        name: WalName,
        system_id: SystemId,
        mut last_error: Option<Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        // Ask the repositories in order. Those whose copy is missing or damaged are repaired from the one that has it.
        let mut untried = repositories.iter();
        let mut requests = FuturesUnordered::new();
        let mut needing_repair: Vec<Repository> = Vec::new();
        loop {
            if requests.is_empty() {
                match untried.next() {
                    Some(repository) => {
                        requests.push(read_verified_wal(repository, incarnation, name, system_id))
                    }
                    None => return last_error.map_or(Ok(None), Err),
                }
            }
            // The answer is `None` if `HEDGE_DELAY` passes first. The next repository is then asked as well.
            let answer = tokio::select! {
                answer = requests.next() => answer,
                () = tokio::time::sleep(HEDGE_DELAY), if untried.len() > 0 => None,
            };
            match answer {
                Some((repository, Ok(content))) => {
                    self.spawn_repairs(&needing_repair, repository, incarnation, name);
                    return Ok(Some(content));
                }
                Some((repository, Err(error))) if error.is_missing() => {
                    needing_repair.push(repository.clone())
                }
                Some((repository, Err(error))) => {
                    tracing::warn!(file = %name, %error, "could not read WAL file; trying the next repository");
                    if matches!(error, Error::Damaged { .. }) {
                        needing_repair.push(repository.clone());
                    }
                    last_error = Some(error);
                }
                None => requests.extend(
                    untried
                        .next()
                        .map(|repository| read_verified_wal(repository, incarnation, name, system_id)),
                ),
            }
        }
    }

    /// Repairs the segment in the background in the repositories where it is missing or damaged.
    fn spawn_repairs(
        &self,
        needing_repair: &[Repository],
        source: &Repository,
        incarnation: &IncarnationKey,
        name: WalName,
    ) {
        let WalName::Segment(segment) = name else { return };
        for repository in needing_repair {
            let (repository, source, incarnation) = (repository.clone(), source.clone(), incarnation.clone());
            tokio::spawn(async move {
                match repair_segment(&repository, &incarnation, std::slice::from_ref(&source), segment).await
                {
                    Ok(true) => tracing::warn!(
                        %segment,
                        repository = repository.name(),
                        from = source.name(),
                        "repaired a damaged or missing WAL segment; see quarantine/verify"
                    ),
                    Ok(false) => {}
                    Err(error) => tracing::warn!(%segment, %error, "could not repair WAL segment"),
                }
            });
        }
    }

    /// Collects the histories of the timelines reserved after that of `segment`, from this node, its peers or a
    /// repository.
    async fn later_histories(
        &self,
        segment: Segment,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
    ) -> BTreeMap<TimelineId, TimelineHistory> {
        let mut histories = BTreeMap::new();
        let Some((system_id, _)) = self.source.identity() else {
            return histories;
        };
        // The cluster reserves a timeline in `grants` when it chooses a primary. That timeline starts only if the
        // promotion happens, so its history may not exist.
        let later = view
            .grants
            .iter()
            .filter(|(timeline, _)| *timeline > segment.timeline);
        for (timeline, _) in later {
            let content = self
                .find_history_file(*timeline, view, incarnation, system_id)
                .await;
            let history = content
                .and_then(|content| TimelineHistory::parse(*timeline, &String::from_utf8_lossy(&content)));
            histories.extend(history.map(|history| (*timeline, history)));
        }
        histories
    }

    async fn find_history_file(
        &self,
        timeline: TimelineId,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
        system_id: SystemId,
    ) -> Option<Vec<u8>> {
        if let Some((_, content)) = local_wal::history(&self.config.data_dir, timeline) {
            return Some(content);
        }
        let name = WalName::History(timeline);
        if let Some(content) = self.peers.fetch(view, name, system_id).await {
            return Some(content);
        }
        let (usable, _) = self.repository_set.usable(incarnation).await;
        for opened in usable {
            if let Ok(fetched) = opened.plain.get_wal(incarnation, name).await {
                return Some(fetched.content);
            }
        }
        None
    }
}

/// Reads a file from one repository, and checks that its content matches its name.
async fn read_verified_wal<'a>(
    repository: &'a Repository,
    incarnation: &IncarnationKey,
    name: WalName,
    system_id: SystemId,
) -> (&'a Repository, Result<Vec<u8>, Error>) {
    let read_and_check = async {
        let fetched = repository.get_wal(incarnation, name).await?;
        WalFileContent::check(name, system_id, fetched.content.clone())?;
        Ok(fetched.content)
    };
    (repository, read_and_check.await)
}

impl FetchCache {
    /// Clears the cache in a new epoch, because files fetched earlier may be past the point where the new timeline
    /// forked.
    fn enter_epoch(&mut self, epoch: u64) {
        if self.epoch != epoch {
            *self = FetchCache {
                epoch,
                ..FetchCache::default()
            };
        }
    }

    /// Records a request for `segment`, and returns how many requests for the same segment came directly before it.
    fn count_repeats(&mut self, segment: Segment) -> u32 {
        let times = match self.repeated {
            Some((last, times)) if last == segment => times.saturating_add(1),
            _ => 0,
        };
        self.repeated = Some((segment, times));
        times
    }
}
