//! Archives WAL files into every repository. While the server waits for one file, the following ones are already being
//! archived.

use super::ArchiveConfig;
use super::counters::{PushError, Tally};
use super::discarded_wal::Ledger;
use super::placement::{Placement, placement};
use super::ready::{Backlog, ready};
use super::repositories::Doors;
use super::sight::Sight;
use agent_core::pg::{Lsn, SystemId, TimelineHistory, TimelineId};
use agent_ports::BackupSource;
use agent_ports::wall_time::{now, stamp};
use futures::future::{BoxFuture, FutureExt, Shared, join_all};
use repository::{
    Damage, Error, Fault, Line, Repository, Source, Stored, WalFileContent, WalName, show_time,
};
use std::collections::{BTreeMap, BTreeSet};
use std::io::Read;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant, UNIX_EPOCH};
use tokio::sync::watch;

/// The number of files that are archived ahead of the requested one.
const AHEAD: usize = 3;
/// How long a standby lets the primary archive a segment first.
const GRACE: Duration = Duration::from_secs(3);
const GRACE_POLL: Duration = Duration::from_millis(250);
/// The timeout of a push while the backlog exceeds its limit, after which the segment may be discarded.
const OVER_THE_LIMIT: Duration = Duration::from_secs(20);
/// The timeout of a push while the server is shutting down and waiting for it.
const IN_A_HURRY: Duration = Duration::from_secs(1);

/// Archives the files that the server requests.
pub(super) struct Pusher {
    pub config: ArchiveConfig,
    pub source: Arc<dyn BackupSource>,
    pub doors: Arc<Doors>,
    pub sight: Arc<dyn Fn() -> Sight + Send + Sync>,
    ahead: Mutex<BTreeMap<String, Ahead>>,
    tally: Mutex<Tally>,
    /// Whether the primary has archived recently, which makes it worthwhile to let it go first.
    patient: AtomicBool,
    ledger: Ledger,
    backlog: Mutex<Backlog>,
    /// Segment buffers for reuse, because allocating one is a tenth of the work. They are freed when the backlog is
    /// empty.
    spare: Mutex<Vec<Vec<u8>>>,
    /// The waiting files that are archived in all repositories except the failing ones.
    carried: Mutex<BTreeSet<String>>,
    carrying: AtomicBool,
    /// The number of files archived.
    archived: watch::Sender<u64>,
}

type Outcome = Result<Stored, Arc<PushError>>;
type Pushing = Shared<BoxFuture<'static, Outcome>>;

/// A push that was started before the server requested it.
struct Ahead {
    /// The file's size, inode and modification time when the push started.
    stamp: Option<(u64, u64, i64)>,
    pushing: Pushing,
}

impl Pusher {
    pub(super) fn new(
        config: ArchiveConfig,
        source: Arc<dyn BackupSource>,
        doors: Arc<Doors>,
        sight: Arc<dyn Fn() -> Sight + Send + Sync>,
    ) -> Pusher {
        Pusher {
            ledger: Ledger::open(&config.state_dir),
            config,
            source,
            doors,
            sight,
            ahead: Mutex::default(),
            backlog: Mutex::default(),
            tally: Mutex::default(),
            patient: AtomicBool::new(true),
            spare: Mutex::default(),
            carried: Mutex::default(),
            carrying: AtomicBool::new(false),
            archived: watch::channel(0).0,
        }
    }

    pub(super) fn ledger(&self) -> &Ledger {
        &self.ledger
    }

    /// Returns a channel that changes whenever this node has archived a file.
    pub(super) fn archived(&self) -> watch::Receiver<u64> {
        self.archived.subscribe()
    }

    pub(super) fn take_events(&self) -> Vec<(&'static str, String)> {
        std::mem::take(&mut self.lock_tally().events)
    }

    /// Queues a cluster event.
    pub(super) fn record(&self, kind: &'static str, text: String) {
        self.lock_tally().events.push((kind, text));
    }

    /// Logs damage, records it as an event, and counts it for the alert.
    pub(super) fn report_damage(&self, kind: &'static str, text: String) {
        tracing::error!("{text}");
        self.lock_tally().damaged += 1;
        self.record(kind, text);
    }

    pub(super) fn tally(&self) -> Tally {
        self.lock_tally().clone()
    }

    fn lock_tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_ahead(&self) -> MutexGuard<'_, BTreeMap<String, Ahead>> {
        self.ahead.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn lock_spare(&self) -> MutexGuard<'_, Vec<Vec<u8>>> {
        self.spare.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Archives the file at `path`, as the server names it. Returns once it is durable in every repository.
    pub(super) async fn push(self: &Arc<Self>, path: &str) -> Result<(), Arc<PushError>> {
        let name = Path::new(path).file_name().and_then(|name| name.to_str());
        let name = name.and_then(WalName::parse);
        let Some(name) = name else {
            let error = PushError::Name(path.to_owned());
            self.note_failure(path, &error);
            return Err(Arc::new(error));
        };
        let pushing = self.take_or_begin(name);
        // Only now is the file known to be final: the server has asked for it.
        let pushing = async move {
            let outcome = pushing.await;
            match outcome.as_ref().map_err(Arc::as_ref) {
                Err(PushError::Rejected(rejection)) => {
                    self.resolve_rejected(name, rejection).await.map_err(Arc::new)
                }
                _ => outcome,
            }
        };
        let (next, segments) = {
            let mut backlog = self.backlog.lock().unwrap_or_else(PoisonError::into_inner);
            backlog.after(&self.config.data_dir, name, AHEAD)
        };
        self.look_ahead(&next);
        let hurry = self.source.identity().is_some_and(|(_, stopping)| stopping);
        let too_much = self.too_much_waits(segments);
        let outcome = if hurry {
            let bounded = tokio::time::timeout(IN_A_HURRY, pushing).await;
            bounded.unwrap_or_else(|_| {
                Err(Arc::new(PushError::ShuttingDown {
                    name: name.to_string(),
                }))
            })
        } else if too_much {
            let bounded = tokio::time::timeout(OVER_THE_LIMIT, pushing).await;
            bounded.unwrap_or_else(|_| Err(Arc::new(PushError::Late(OVER_THE_LIMIT))))
        } else {
            pushing.await
        };
        if self.lock_ahead().is_empty() {
            self.lock_spare().clear();
        }
        let now_ms = stamp().0;
        match outcome {
            Ok(stored) => {
                self.lock_tally().archived(name, stored, now_ms);
                self.archived.send_modify(|count| *count += 1);
                Ok(())
            }
            Err(error) => {
                if too_much && self.give_up(name, &error).await {
                    self.lock_tally().gave_up(&error, now_ms);
                    return Ok(());
                }
                if let Some(broken) = error.broken_repository() {
                    self.carry_on(broken);
                }
                self.note_failure(&name.to_string(), &error);
                // These are expected while the agent starts or stops, or the primary changes.
                let expected = matches!(
                    *error,
                    PushError::NotKnownYet { .. } | PushError::GivenUp | PushError::NoClusterId
                ) || (self.sight)().cluster_id.is_empty();
                if expected {
                    tracing::info!(file = %name, %error, "WAL archiving postponed");
                } else {
                    tracing::warn!(file = %name, %error, "could not archive WAL file; PostgreSQL keeps it and will retry");
                }
                Err(error)
            }
        }
    }

    /// Counts a failure. If the file itself is the cause, retries do not help, so that is reported once for each file.
    fn note_failure(&self, file: &str, error: &PushError) {
        let mut tally = self.lock_tally();
        tally.failed(error, stamp().0);
        let is_new =
            error.is_about_file() && tally.blocked_by.replace(file.to_owned()).as_deref() != Some(file);
        drop(tally);
        if is_new {
            let node = &self.config.node;
            self.report_damage(
                "wal-rejected",
                format!("{node}: WAL archiving is blocked: {error}"),
            );
        }
    }

    /// Returns whether the waiting segments exceed `wal_queue_max_bytes`.
    fn too_much_waits(&self, segments: usize) -> bool {
        let most = (self.sight)().queue_max;
        let bytes = self.source.segment_bytes().unwrap_or(0);
        most > 0 && (segments as u64).saturating_mul(bytes) > most
    }

    /// Discards a segment that could not be archived, and returns whether it did. Only store failures qualify; a
    /// problem with the file itself needs an operator.
    async fn give_up(self: &Arc<Self>, name: WalName, error: &PushError) -> bool {
        let late = matches!(error, PushError::Late(_)) || error.broken_repository().is_some();
        if !late || !matches!(name, WalName::Segment(_)) {
            return false;
        }
        let pusher = Arc::clone(self);
        let noted = tokio::task::spawn_blocking(move || pusher.ledger.add(&name.to_string())).await;
        match noted {
            Ok(Ok(())) => {
                tracing::error!(
                    file = %name,
                    %error,
                    "discarded WAL segment because wal_queue_max_bytes is exceeded; the WAL archive now has \
                     a gap, and a full backup will be requested"
                );
                true
            }
            Ok(Err(error)) => {
                tracing::error!(file = %name, %error, "could not record WAL segment as discarded; keeping it");
                false
            }
            Err(_) => false,
        }
    }

    /// Archives the waiting files into the other repositories while `broken` rejects writes. The server is not
    /// informed, and retries each file until all repositories have it.
    fn carry_on(self: &Arc<Self>, broken: &str) {
        if self.doors.count() < 2 || self.carrying.swap(true, Ordering::Relaxed) {
            return;
        }
        let (pusher, broken) = (Arc::clone(self), broken.to_owned());
        tokio::spawn(async move {
            let mut without = BTreeSet::from([broken]);
            let waiting = ready(&pusher.config.data_dir);
            let names: BTreeSet<String> = waiting.iter().map(|it| it.name.to_string()).collect();
            pusher.lock_carried().retain(|name| names.contains(name));
            for ready in waiting {
                let name = ready.name.to_string();
                if pusher.lock_carried().contains(&name) {
                    continue;
                }
                match pusher.push_one(ready.name, &without).await {
                    Ok(_) => {
                        pusher.lock_carried().insert(name);
                    }
                    Err(error) => {
                        let another = error.broken_repository().map(str::to_owned);
                        without.extend(another);
                        if without.len() >= pusher.doors.count() {
                            break;
                        }
                    }
                }
            }
            pusher.carrying.store(false, Ordering::Relaxed);
        });
    }

    fn lock_carried(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.carried.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn take_or_begin(self: &Arc<Self>, name: WalName) -> Pushing {
        let stamp = self.stamp(name);
        let known = self.lock_ahead().remove(&name.to_string());
        match known {
            // An earlier failure is not reused; the push is retried.
            Some(ahead) if ahead.stamp == stamp && !matches!(ahead.pushing.peek(), Some(Err(_))) => {
                ahead.pushing
            }
            _ => self.begin(name),
        }
    }

    fn begin(self: &Arc<Self>, name: WalName) -> Pushing {
        let pusher = Arc::clone(self);
        let task = tokio::spawn(async move { pusher.push_one(name, &BTreeSet::new()).await });
        let outcome = async move {
            match task.await {
                Ok(outcome) => outcome.map_err(Arc::new),
                Err(_) => Err(Arc::new(PushError::GivenUp)),
            }
        };
        outcome.boxed().shared()
    }

    /// Starts archiving the files that the server will request next.
    fn look_ahead(self: &Arc<Self>, next: &[WalName]) {
        let mut ahead = self.lock_ahead();
        ahead.retain(|known, _| next.iter().any(|next| next.to_string() == *known));
        for &name in next {
            ahead.entry(name.to_string()).or_insert_with(|| Ahead {
                stamp: self.stamp(name),
                pushing: self.begin(name),
            });
        }
    }

    fn stamp(&self, name: WalName) -> Option<(u64, u64, i64)> {
        let found = std::fs::metadata(self.path(name)).ok()?;
        Some((
            found.len(),
            found.ino(),
            found.mtime_nsec() ^ (found.mtime() << 30),
        ))
    }

    pub(super) fn path(&self, name: WalName) -> std::path::PathBuf {
        self.config.data_dir.join("pg_wal").join(name.to_string())
    }

    /// Archives a file into every repository except those in `without`.
    async fn push_one(
        self: &Arc<Self>,
        name: WalName,
        without: &BTreeSet<String>,
    ) -> Result<Stored, PushError> {
        let (system_id, _) = self.source.identity().ok_or(PushError::NoIdentity)?;
        let path = self.path(name);
        let mut content = self.lock_spare().pop().unwrap_or_default();
        let reading = tokio::task::spawn_blocking(move || {
            content.clear();
            os_account::open(path)
                .and_then(|mut file| file.read_to_end(&mut content))
                .map_err(|error| PushError::Read {
                    name: name.to_string(),
                    error,
                })?;
            let file = WalFileContent::check(name, system_id, content)
                .map_err(|error| PushError::Rejected(error.to_string()))?;
            Ok::<_, PushError>((file.damage(), file))
        });
        let (damage, file) = reading.await.map_err(|_| PushError::GivenUp)??;
        let stored = self.put(name, &file, damage, system_id, without).await;
        if let Some(memory) = file.into_memory() {
            let mut spare = self.lock_spare();
            if spare.len() <= AHEAD {
                spare.push(memory);
            }
        }
        stored
    }

    async fn put(
        self: &Arc<Self>,
        name: WalName,
        file: &WalFileContent,
        damage: Option<Damage>,
        system_id: SystemId,
        without: &BTreeSet<String>,
    ) -> Result<Stored, PushError> {
        let line = Line::new(&self.config.cluster, system_id);
        if file.is_placeholder() {
            // The agent wrote this placeholder for a skipped timeline number. Only running servers need it.
            return Ok(Stored::Already);
        }
        // A repository error here would allow the segment to be discarded.
        if (self.sight)().cluster_id.is_empty() {
            return Err(PushError::NoClusterId);
        }
        // Write to the usable repositories even if others are failing. The server retries until all have the file.
        let (usable, mut trouble) = self.doors.usable_without(&line, without).await;
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.wal).collect();
        let sight = (self.sight)();
        let mut source = Source {
            line,
            node: self.config.node.clone(),
            epoch: sight.epoch,
            now: wall_clock(),
            diverged: false,
        };
        if let WalName::Segment(segment) = name {
            let end = Lsn(segment.start(file.segment_bytes).0 + file.segment_bytes);
            source.diverged = self
                .is_diverged(segment.timeline, end, &sight, &source.line, &repositories)
                .await?
                .ok_or_else(|| PushError::NotKnownYet {
                    name: name.to_string(),
                })?;
            if trouble.is_none()
                && !sight.holds
                && !source.diverged
                && self.archived_by_another(&repositories, file, &source).await
            {
                return Ok(Stored::Already);
            }
        }
        let puts = repositories
            .iter()
            .map(|repository| repository.put_wal(file, &source));
        let mut outcome = Stored::Already;
        for (stored, repository) in join_all(puts).await.into_iter().zip(&repositories) {
            match stored {
                Ok(stored @ Stored::Written(_)) => outcome = stored,
                Ok(Stored::Already) => {}
                Ok(Stored::Mended(bytes)) => {
                    outcome = Stored::Written(bytes);
                    let (repository, node) = (repository.name(), &self.config.node);
                    let text = format!(
                        "{node}: repaired damaged WAL file \"{name}\" in repository \"{repository}\"; the \
                         damaged copy is in quarantine/{node}"
                    );
                    self.report_damage("wal-mended", text);
                }
                Ok(Stored::Superseded(damage)) => {
                    let (repository, node) = (repository.name(), &self.config.node);
                    let text = format!(
                        "{node}: {damage}; repository \"{repository}\" has an intact copy of \"{name}\""
                    );
                    self.report_damage("wal-damaged", text);
                }
                Err(error @ Error::Different { .. }) => {
                    tracing::error!(%error, "WAL file differs from the archived copy");
                    trouble = Some(error);
                }
                Err(error) => trouble = trouble.or(Some(error)),
            }
        }
        // A standby also archives the incomplete last segment of a timeline.
        let is_damage =
            |damage: &Damage| !source.diverged && (sight.holds || damage.fault == Fault::Checksum);
        if let (Stored::Written(_), Some(damage)) = (outcome, damage.filter(is_damage)) {
            let node = &self.config.node;
            let text = format!(
                "{node}: {damage}; archived \"{name}\" anyway, and a node with an intact copy will replace it. \
                 Check this node's disk, and take a new backup."
            );
            self.report_damage("wal-damaged", text);
        }
        match trouble {
            Some(error) => Err(error.into()),
            None => Ok(outcome),
        }
    }

    /// Returns whether the segment is past a fork, or `None` if that is not known yet.
    pub(super) async fn is_diverged(
        &self,
        timeline: TimelineId,
        end: Lsn,
        sight: &Sight,
        line: &Line,
        repositories: &[Repository],
    ) -> Result<Option<bool>, Error> {
        let later = sight
            .grants
            .iter()
            .map(|(granted, _)| *granted)
            .filter(|granted| *granted > timeline);
        let mut histories = BTreeMap::new();
        for granted in later {
            let mut history = self.source.history_of(granted);
            for repository in repositories
                .iter()
                .take_while(|_| history.is_none())
                .collect::<Vec<_>>()
            {
                history = history.or(history_in(repository, line, granted).await?);
            }
            histories.extend(history.map(|history| (granted, history)));
        }
        Ok(
            match placement(timeline, end, sight, |of| histories.get(&of).cloned()) {
                Placement::OnTheLine => Some(false),
                Placement::Diverged => Some(true),
                Placement::NotKnownYet => None,
            },
        )
    }

    /// Waits briefly for the primary to archive the same segment. After one unsuccessful wait, later segments do not
    /// wait until one is found archived again.
    async fn archived_by_another(
        &self,
        repositories: &[Repository],
        file: &WalFileContent,
        source: &Source,
    ) -> bool {
        let begun = Instant::now();
        loop {
            let looks = join_all(
                repositories
                    .iter()
                    .map(|repository| repository.has_wal(file, source)),
            )
            .await;
            if looks.iter().all(|there| matches!(there, Ok(true))) {
                self.patient.store(true, Ordering::Relaxed);
                return true;
            }
            if begun.elapsed() >= GRACE || !self.patient.load(Ordering::Relaxed) {
                self.patient.store(false, Ordering::Relaxed);
                return false;
            }
            tokio::time::sleep(GRACE_POLL).await;
        }
    }
}

async fn history_in(
    repository: &Repository,
    line: &Line,
    timeline: TimelineId,
) -> Result<Option<TimelineHistory>, Error> {
    match repository.get_wal(line, WalName::History(timeline)).await {
        Ok(fetched) => {
            let text = String::from_utf8_lossy(&fetched.content);
            Ok(TimelineHistory::parse(timeline, &text))
        }
        Err(error) if error.is_missing() => Ok(None),
        Err(error) => Err(error),
    }
}

pub(super) fn wall_clock() -> String {
    let since = now().duration_since(UNIX_EPOCH).unwrap_or_default();
    show_time(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}
