//! Answers the `restore_command` of this node's server with WAL from other nodes or from the repositories.
//!
//! A server cannot stream or be promoted while it runs that command. Files are therefore fetched in the background into
//! a short-lived cache. A standby's request is answered from the cache, or fails so that the standby tries streaming
//! and asks again. Only a standby that is catching up, and a rewind, wait for a fetch.
//!
//! The entry points are `fetch_for_standby` and `fetch_for_rewind`. The cache is a `ReadAhead`, which holds the running
//! and finished fetches by file name. `search` performs one fetch, and `history` serves timeline history files. Nothing
//! is written to `pg_wal` in advance, because a standby usually streams instead.
//!
//! Invariant: WAL past a fork, the point where the cluster left a timeline, is never served.

mod history;
mod search;

use super::fetch_policy::{FetchAction, FetchPolicy, SERVE_TIMEOUT};
use super::local_wal;
use super::peers::Peers;
use crate::ArchiveConfig;
use crate::cluster_view::ArchiveView;
use crate::repositories::RepositorySet;
use agent_ports::BackupSource;
use agent_ports::wall_time::stamp;
use parking_lot::Mutex;
use repository::{Error, Fetch, FetchOutcome, ReadAhead, Segment, WalName, read_ahead_depth};
use std::sync::Arc;
use std::time::{Duration, Instant};
use units::HumanDuration;

/// Memory for segments that the standby has not requested yet.
const READ_AHEAD_BYTES: u64 = 64 << 20;
/// How often a waiting request checks that the node still follows a primary.
const FOLLOW_CHECK_INTERVAL: Duration = Duration::from_millis(25);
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
            FetchAction::Serve => self.fetch_and_serve(segment).await,
        }
    }

    /// Makes a standby that is catching up wait briefly for `segment`.
    async fn fetch_and_serve(self: &Arc<Self>, segment: Segment) -> Outcome {
        let Some(pending) = self.start_fetch(WalName::Segment(segment)) else {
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

    /// Fetches a file for a rewind, which fails without it, and therefore waits.
    pub(crate) async fn fetch_for_rewind(self: &Arc<Self>, name: WalName) -> Outcome {
        let view = self.follower_view()?;
        self.cache.lock().enter_epoch(view.epoch);
        let pending = {
            let files = &mut self.cache.lock().files;
            // Forget a recent miss or error, and search again.
            if has_failed(files, name) {
                files.take(name);
            }
            files.start(name, |name| Arc::clone(self).fetch_and_record(name))
        };
        self.wait(pending, REWIND_FETCH_TIMEOUT).await
    }

    /// Returns the content of a file that has been fetched.
    fn cached(&self, name: WalName) -> Option<Arc<Vec<u8>>> {
        let mut cache = self.cache.lock();
        let finished_fetch = cache.files.get(name)?.peek()?;
        finished_fetch.ok().flatten()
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
        if has_failed(files, name) {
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
}

/// Whether the last search for `name` has ended with an error, or without finding the file.
fn has_failed(files: &mut ReadAhead<Vec<u8>, FetchError>, name: WalName) -> bool {
    let finished_fetch = files.get(name).and_then(|fetch| fetch.peek());
    matches!(finished_fetch, Some(Ok(None) | Err(_)))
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
