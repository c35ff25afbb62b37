//! Fetches WAL for this node's server from other nodes or from the repositories.
//!
//! Fetched files and the prefetched following segments are cached in memory briefly. A miss is remembered for only a
//! second.
//!
//! Invariant: WAL past the point where the cluster left a timeline is never served.

use super::ArchiveConfig;
use super::fetch_policy::{Chase, Course, WAIT};
use super::local;
use super::peers::Peers;
use super::placement::{Placement, placement};
use super::repositories::Doors;
use super::sight::Sight;
use agent_core::pg::{Lsn, SystemId, TimelineHistory, TimelineId};
use agent_core::units::Span;
use agent_ports::BackupSource;
use agent_ports::wall_time::stamp;
use futures::StreamExt;
use futures::future::{BoxFuture, FutureExt, Shared};
use futures::stream::FuturesUnordered;
use repository::{Error, Line, Repository, Segment, WalFileContent, WalName, mend_segment};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Limits on the following segments that are prefetched.
const AHEAD_BYTES: u64 = 64 << 20;
const AHEAD_MOST: u64 = 4;
/// How long a fetched file stays in the cache.
const KEPT: Duration = Duration::from_secs(30);
/// How long a miss is remembered before the file is searched for again.
const MISSED: Duration = Duration::from_secs(1);
/// How often a waiting request checks that the node still follows a primary.
const LOOK: Duration = Duration::from_millis(25);
/// How long to wait for one repository before also trying the next.
const ALONE: Duration = Duration::from_secs(3);
/// How long a rewind may wait for a file.
const EXACT: Duration = Duration::from_secs(60);
/// If the server requests a complete local segment this many times in a row, the local copy is assumed to be unusable.
const USELESS_AFTER: u32 = 3;

/// The reason why a file was not served.
#[derive(Debug, thiserror::Error)]
pub(super) enum FetchError {
    #[error(transparent)]
    Repository(#[from] Error),
    #[error("data directory of this node is not readable yet")]
    NoIdentity,
    #[error("WAL is not fetched while this node follows no primary")]
    FollowsNobody,
    #[error("streaming replication is tried before the WAL archive")]
    StreamFirst,
    #[error("WAL fetch is in progress")]
    BeingFetched,
    #[error("WAL fetch timed out after {}", Span(*.0))]
    Late(Duration),
    #[error("timeline history is not known yet: a later timeline is reserved but has not started")]
    NotKnownYet,
    #[error("WAL fetch was interrupted")]
    GivenUp,
}

/// The file's content, or `None` if it does not exist.
type Outcome = Result<Option<Arc<Vec<u8>>>, Arc<FetchError>>;
type Fetching = Shared<BoxFuture<'static, Outcome>>;

/// Fetch statistics since the agent started.
#[derive(Debug, Default, Clone)]
pub(super) struct FetchTally {
    pub from_peers: u64,
    pub from_repositories: u64,
    /// The last file fetched, and the Unix time in milliseconds.
    pub last: Option<(String, u64)>,
    /// The last error since that fetch.
    pub error: String,
}

pub(super) struct Fetcher {
    config: ArchiveConfig,
    source: Arc<dyn BackupSource>,
    doors: Arc<Doors>,
    sight: Arc<dyn Fn() -> Sight + Send + Sync>,
    pub(super) peers: Peers,
    shelf: Mutex<Shelf>,
    tally: Mutex<FetchTally>,
}

/// The fetched and pending files, and the history of the server's requests.
#[derive(Default)]
struct Shelf {
    /// The epoch in which all entries were fetched.
    epoch: u64,
    files: BTreeMap<String, Fetching>,
    missed: BTreeMap<String, Instant>,
    chase: Chase,
    /// The segment requested last, and how many times the request was repeated.
    repeated: Option<(Segment, u32)>,
}

impl Fetcher {
    pub(super) fn new(
        config: ArchiveConfig,
        source: Arc<dyn BackupSource>,
        doors: Arc<Doors>,
        sight: Arc<dyn Fn() -> Sight + Send + Sync>,
    ) -> Fetcher {
        Fetcher {
            peers: Peers::new(config.connector.clone()),
            config,
            source,
            doors,
            sight,
            shelf: Mutex::default(),
            tally: Mutex::default(),
        }
    }

    pub(super) fn tally(&self) -> FetchTally {
        self.lock_tally().clone()
    }

    fn lock_tally(&self) -> MutexGuard<'_, FetchTally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn shelf(&self) -> MutexGuard<'_, Shelf> {
        self.shelf.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn sight_of_follower(&self) -> Result<Sight, Arc<FetchError>> {
        let sight = (self.sight)();
        if sight.follows {
            Ok(sight)
        } else {
            Err(Arc::new(FetchError::FollowsNobody))
        }
    }

    /// Answers a standby's request from memory. An error makes the standby try streaming.
    pub(super) async fn follow(self: &Arc<Self>, name: WalName) -> Outcome {
        let sight = self.sight_of_follower()?;
        self.shelf().enter(sight.epoch);
        let outcome = match name {
            WalName::Segment(segment) => self.segment_for_standby(segment, &sight).await,
            WalName::History(timeline) if timeline.0 <= 1 || timeline > sight.timeline => Ok(None),
            WalName::History(timeline) => match local::history(&self.config.data_dir, timeline) {
                Some((_, content)) => Ok(Some(Arc::new(content))),
                None => self.history_for_standby(timeline, &sight),
            },
            WalName::Partial(_) | WalName::Label(..) => Ok(None),
        };
        // The node may have pledged to another epoch meanwhile.
        self.sight_of_follower()?;
        outcome
    }

    /// Serves a history file only once all that lead to the cluster's timeline are available. The server probes
    /// consecutive numbers, stops at the first missing file, and follows the last one that it found.
    fn history_for_standby(self: &Arc<Self>, timeline: TimelineId, sight: &Sight) -> Outcome {
        let Some(line) = self.line_after(timeline, sight) else {
            return Err(Arc::new(FetchError::BeingFetched));
        };
        if line.end_of(timeline).is_none() {
            // The number is unused, or was reserved by a grant without a promotion, so no file may exist. Serve a
            // placeholder.
            return Ok(Some(Arc::new(TimelineHistory::OF_NOBODY.as_bytes().to_vec())));
        }
        let name = WalName::History(timeline);
        self.at_hand(name).unwrap_or_else(|| {
            self.begin(name);
            Err(Arc::new(FetchError::BeingFetched))
        })
    }

    /// Returns the history of the cluster's timeline, if it and the histories of all ancestors after `timeline` are
    /// available. Starts fetching any that are not.
    fn line_after(self: &Arc<Self>, timeline: TimelineId, sight: &Sight) -> Option<TimelineHistory> {
        let line = self.history_here(sight.timeline)?;
        let ancestors = line.switches.iter().map(|switch| switch.timeline);
        let missing = ancestors
            .filter(|ancestor| *ancestor > timeline && self.history_here(*ancestor).is_none())
            .count();
        (missing == 0).then_some(line)
    }

    /// Returns a history from `pg_wal` or the cache. Otherwise starts fetching it.
    fn history_here(self: &Arc<Self>, timeline: TimelineId) -> Option<TimelineHistory> {
        let name = WalName::History(timeline);
        let here = local::history(&self.config.data_dir, timeline).map(|(history, _)| history);
        here.or_else(|| match self.at_hand(name) {
            Some(Ok(Some(content))) => TimelineHistory::parse(timeline, &String::from_utf8_lossy(&content)),
            _ => {
                self.begin(name);
                None
            }
        })
    }

    async fn segment_for_standby(self: &Arc<Self>, segment: Segment, sight: &Sight) -> Outcome {
        let name = WalName::Segment(segment);
        let (course, repeated) = {
            let mut shelf = self.shelf();
            let course = shelf.chase.asked(segment, sight.epoch, Instant::now());
            (course, shelf.repeat(segment))
        };
        // At startup the server requests all WAL since its last checkpoint, although it is already in `pg_wal`.
        if repeated < USELESS_AFTER && local::is_whole(&self.config.data_dir, name) {
            return Err(Arc::new(FetchError::StreamFirst));
        }
        if let Some(Ok(Some(content))) = self.at_hand(name) {
            self.served(segment, content.len() as u64);
            return Ok(Some(content));
        }
        match course {
            Course::Stream => Err(Arc::new(FetchError::StreamFirst)),
            Course::Look => {
                self.begin(name);
                Err(Arc::new(FetchError::BeingFetched))
            }
            Course::Serve => {
                let Some(fetching) = self.begin(name) else {
                    return Err(Arc::new(FetchError::BeingFetched));
                };
                let outcome = self.wait(fetching, WAIT).await;
                match &outcome {
                    Ok(Some(content)) => self.served(segment, content.len() as u64),
                    Ok(None) => self.shelf().chase.ended(),
                    Err(_) => {}
                }
                outcome
            }
        }
    }

    /// Fetches a file for a rewind, which fails without it, and therefore waits.
    pub(super) async fn exactly(self: &Arc<Self>, name: WalName) -> Outcome {
        let sight = self.sight_of_follower()?;
        self.shelf().enter(sight.epoch);
        if let Some(Ok(Some(content))) = self.at_hand(name) {
            return Ok(Some(content));
        }
        self.shelf().missed.remove(&name.to_string());
        match self.begin(name) {
            Some(fetching) => self.wait(fetching, EXACT).await,
            None => Err(Arc::new(FetchError::GivenUp)),
        }
    }

    /// Returns the result of a completed fetch, if it is cached.
    fn at_hand(&self, name: WalName) -> Option<Outcome> {
        self.shelf().files.get(&name.to_string())?.peek().cloned()
    }

    async fn wait(&self, fetching: Fetching, at_most: Duration) -> Outcome {
        let begun = Instant::now();
        loop {
            if let Ok(outcome) = tokio::time::timeout(LOOK, fetching.clone()).await {
                return outcome;
            }
            self.sight_of_follower()?;
            if begun.elapsed() >= at_most {
                return Err(Arc::new(FetchError::Late(at_most)));
            }
        }
    }

    /// Records that `segment` was served, evicts older files, and prefetches the following segments.
    fn served(self: &Arc<Self>, segment: Segment, bytes: u64) {
        let number = segment.number(bytes);
        let ahead = (AHEAD_BYTES / bytes).clamp(1, AHEAD_MOST);
        let next: Vec<WalName> = (number + 1..=number + ahead)
            .map(|number| WalName::Segment(Segment::numbered(segment.timeline, number, bytes)))
            .collect();
        {
            let mut shelf = self.shelf();
            shelf.chase.served(segment, Instant::now());
            // Keep the served segment, because the server requests it again if recovery ends in it.
            let wanted: Vec<String> = std::iter::once(WalName::Segment(segment))
                .chain(next.iter().copied())
                .map(|name| name.to_string())
                .collect();
            shelf.files.retain(|name, _| wanted.contains(name));
        }
        for name in next {
            self.begin(name);
        }
    }

    /// Starts fetching a file in the background, or joins the running fetch. Returns `None` if a recent search for it
    /// failed.
    fn begin(self: &Arc<Self>, name: WalName) -> Option<Fetching> {
        let key = name.to_string();
        let mut shelf = self.shelf();
        if let Some(fetching) = shelf.files.get(&key) {
            return Some(fetching.clone());
        }
        if shelf.missed.get(&key).is_some_and(|at| at.elapsed() < MISSED) {
            return None;
        }
        let fetcher = Arc::clone(self);
        let epoch = shelf.epoch;
        let task = tokio::spawn(async move { fetcher.fetch(name).await });
        let fetching = async move {
            match task.await {
                Ok(outcome) => outcome.map_err(Arc::new),
                Err(_) => Err(Arc::new(FetchError::GivenUp)),
            }
        };
        let fetching = fetching.boxed().shared();
        shelf.files.insert(key.clone(), fetching.clone());
        drop(shelf);
        let (fetcher, kept) = (Arc::clone(self), fetching.clone());
        tokio::spawn(async move {
            let outcome = kept.await;
            fetcher.note(name, &outcome);
            let found = matches!(outcome, Ok(Some(_)));
            if found {
                drop(outcome);
                tokio::time::sleep(KEPT).await;
            }
            let mut shelf = fetcher.shelf();
            if shelf.epoch == epoch {
                shelf.files.remove(&key);
                if !found {
                    shelf.missed.retain(|_, at| at.elapsed() < MISSED);
                    shelf.missed.insert(key, Instant::now());
                }
            }
        });
        Some(fetching)
    }

    fn note(&self, name: WalName, outcome: &Outcome) {
        let mut tally = self.lock_tally();
        match outcome {
            Ok(Some(_)) => {
                tally.last = Some((name.to_string(), stamp().0));
                tally.error.clear();
            }
            Ok(None) => {}
            Err(error) => {
                let text = format!("{name}: {error}");
                if tally.error != text {
                    if matches!(**error, FetchError::Repository(_) | FetchError::Late(_)) {
                        tracing::warn!(file = %name, %error, "could not fetch WAL file");
                    } else {
                        tracing::info!(file = %name, %error, "WAL fetch postponed");
                    }
                    tally.error = text;
                }
            }
        }
    }

    /// Fetches a file from a peer, or else from a repository. Returns `None` only if it is past a fork or no repository
    /// has it.
    async fn fetch(self: Arc<Self>, name: WalName) -> Result<Option<Arc<Vec<u8>>>, FetchError> {
        let (system_id, _) = self.source.identity().ok_or(FetchError::NoIdentity)?;
        let line = Line::new(&self.config.cluster, system_id);
        let sight = (self.sight)();
        if let WalName::Segment(segment) = name {
            let bytes = self.source.segment_bytes().ok_or(FetchError::NoIdentity)?;
            let end = Lsn(segment.start(bytes).0 + bytes);
            let histories = self.later_histories(segment, &sight, &line).await;
            match placement(segment.timeline, end, &sight, |of| histories.get(&of).cloned()) {
                Placement::OnTheLine => {}
                Placement::Diverged => return Ok(None),
                Placement::NotKnownYet => return Err(FetchError::NotKnownYet),
            }
        }
        if let Some(content) = self.peers.fetch(&sight, name, system_id).await {
            self.lock_tally().from_peers += 1;
            return Ok(Some(Arc::new(content)));
        }
        let (usable, trouble) = self.doors.usable(&line).await;
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.plain).collect();
        let (found, trouble) = self
            .ask_repositories(&repositories, &line, name, system_id, trouble)
            .await;
        match (found, trouble) {
            (Some(content), _) => {
                self.lock_tally().from_repositories += 1;
                Ok(Some(Arc::new(content)))
            }
            (None, Some(error)) => Err(error.into()),
            (None, None) => Ok(None),
        }
    }

    /// Fetches a file from the first repository that has it intact. If one is slow, the next is tried concurrently.
    async fn ask_repositories(
        &self,
        repositories: &[Repository],
        line: &Line,
        name: WalName,
        system_id: SystemId,
        mut trouble: Option<Error>,
    ) -> (Option<Vec<u8>>, Option<Error>) {
        let mut next = repositories.iter();
        let mut asked = FuturesUnordered::new();
        let mut without: Vec<Repository> = Vec::new();
        loop {
            if asked.is_empty() {
                match next.next() {
                    Some(repository) => asked.push(get(repository, line, name, system_id)),
                    None => return (None, trouble),
                }
            }
            let answer = tokio::select! {
                answer = asked.next() => answer,
                () = tokio::time::sleep(ALONE), if next.len() > 0 => None,
            };
            match answer {
                Some((repository, Ok(content))) => {
                    self.mend(&without, repository, line, name);
                    return (Some(content), None);
                }
                Some((repository, Err(error))) if error.is_missing() => without.push(repository.clone()),
                Some((repository, Err(error))) => {
                    tracing::warn!(file = %name, %error, "could not read WAL file; trying the next repository");
                    if matches!(error, Error::Damaged { .. }) {
                        without.push(repository.clone());
                    }
                    trouble = Some(error);
                }
                None => asked.extend(
                    next.next()
                        .map(|repository| get(repository, line, name, system_id)),
                ),
            }
        }
    }

    /// Repairs the segment in the background in the repositories where it is missing or damaged.
    fn mend(&self, without: &[Repository], source: &Repository, line: &Line, name: WalName) {
        let WalName::Segment(segment) = name else { return };
        for repository in without {
            let (repository, source, line) = (repository.clone(), source.clone(), line.clone());
            tokio::spawn(async move {
                match mend_segment(&repository, &line, std::slice::from_ref(&source), segment).await {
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
        sight: &Sight,
        line: &Line,
    ) -> BTreeMap<agent_core::pg::TimelineId, TimelineHistory> {
        let mut known = BTreeMap::new();
        let Some((system_id, _)) = self.source.identity() else {
            return known;
        };
        let later = sight
            .grants
            .iter()
            .filter(|(granted, _)| *granted > segment.timeline);
        for (granted, _) in later {
            let name = WalName::History(*granted);
            let mut content = local::history(&self.config.data_dir, *granted).map(|(_, content)| content);
            if content.is_none() {
                content = self.peers.fetch(sight, name, system_id).await;
            }
            if content.is_none() {
                for opened in self.doors.usable(line).await.0 {
                    if let Ok(fetched) = opened.plain.get_wal(line, name).await {
                        content = Some(fetched.content);
                        break;
                    }
                }
            }
            let history = content
                .and_then(|content| TimelineHistory::parse(*granted, &String::from_utf8_lossy(&content)));
            known.extend(history.map(|history| (*granted, history)));
        }
        known
    }
}

/// Reads a file from one repository, and checks that its content matches its name.
async fn get<'a>(
    repository: &'a Repository,
    line: &Line,
    name: WalName,
    system_id: SystemId,
) -> (&'a Repository, Result<Vec<u8>, Error>) {
    let got = async {
        let fetched = repository.get_wal(line, name).await?;
        WalFileContent::check(name, system_id, fetched.content.clone())?;
        Ok(fetched.content)
    };
    (repository, got.await)
}

impl Shelf {
    /// Clears the cache in a new epoch, because earlier files may be past that epoch's fork.
    fn enter(&mut self, epoch: u64) {
        if self.epoch != epoch {
            *self = Shelf {
                epoch,
                ..Shelf::default()
            };
        }
    }

    fn repeat(&mut self, segment: Segment) -> u32 {
        let times = match self.repeated {
            Some((last, times)) if last == segment => times.saturating_add(1),
            _ => 0,
        };
        self.repeated = Some((segment, times));
        times
    }
}
