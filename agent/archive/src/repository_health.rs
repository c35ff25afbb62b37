//! Lists the repositories to find their gaps, their damage and the recoverable period, for the archive report.

use crate::Archive;
use agent_core::time::WallTime;
use agent_core::view::Recoverable;
use agent_ports::wall_time::now_ms;
use repository::{
    BackupMetadata, Chains, Error, GapSearch, IncarnationKey, Inventory, Mark, Repository, WindowTimes,
    damaged_objects, readable_backups, windows,
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of backup end times in a report. The newest are kept.
const MAX_REPORTED_BACKUPS: usize = 32;

/// What is kept between searches, by repository ID and incarnation.
#[derive(Default)]
pub(crate) struct Caches(BTreeMap<String, Cache>);

#[derive(Default)]
struct Cache {
    search: GapSearch,
    times: WindowTimes,
}

impl Caches {
    fn of(&mut self, repository: &Repository, incarnation: &IncarnationKey) -> &mut Cache {
        let key = format!("{}/{incarnation}", repository.id());
        self.0.entry(key).or_insert_with(|| {
            repository.recheck_cached_backups();
            Cache::default()
        })
    }
}

/// The findings in all reachable repositories. Each message is that of the last repository that has one.
#[derive(Default)]
pub(crate) struct Health {
    pub missing_segments: u64,
    pub unreadable_backups: Option<String>,
    pub damaged_objects: Option<String>,
    pub unreliable_backup: Option<String>,
    pub damaged_nodes: BTreeMap<String, String>,
    /// The period of the first repository that has one.
    pub recoverable: Option<Recoverable>,
}

impl Health {
    /// Returns `None` unless at least one repository can be listed.
    pub(crate) async fn search(archive: &Archive, caches: &mut Caches) -> Option<Health> {
        let incarnation = archive.incarnation_key().ok()?;
        let segment_bytes = archive.source.segment_bytes()?;
        let (usable, _) = archive.repository_set.usable(&incarnation).await;
        let mut found: Option<Health> = None;
        for opened in usable {
            let repository = &opened.plain;
            let Cache { search, times } = caches.of(repository, &incarnation);
            let listing = match Listing::read(repository, &incarnation, segment_bytes, search).await {
                Ok(listing) => listing,
                Err(error) => {
                    tracing::warn!(%error, "could not check the WAL archive for gaps");
                    continue;
                }
            };
            let health = found.get_or_insert_default();
            health.add(repository, &listing);
            if health.recoverable.is_none() && !listing.has_damaged_key(&incarnation) {
                let backups = listing.reliable_backups();
                health.recoverable =
                    latest_period(repository, &incarnation, &backups, &listing.archived, times).await;
            }
        }
        found
    }

    fn add(&mut self, repository: &Repository, listing: &Listing) {
        let name = repository.name();
        self.missing_segments += listing.missing_segments(repository);
        self.unreadable_backups = listing.describe_unreadable().or(self.unreadable_backups.take());
        self.damaged_objects = listing.describe_damage(name).or(self.damaged_objects.take());
        self.unreliable_backup = listing
            .describe_unreliable(name)
            .or(self.unreliable_backup.take());
        self.damaged_nodes.extend(listing.damaged_nodes());
    }
}

/// The contents of one repository.
struct Listing {
    /// Oldest first.
    backups: Vec<BackupMetadata>,
    /// An error for each backup whose metadata cannot be read.
    unreadable: Vec<Error>,
    /// The keys of the objects that are marked as damaged.
    damaged: BTreeSet<String>,
    archived: Inventory,
}

impl Listing {
    async fn read(
        repository: &Repository,
        incarnation: &IncarnationKey,
        segment_bytes: u64,
        search: &mut GapSearch,
    ) -> Result<Listing, Error> {
        let (backups, unreadable) = readable_backups(repository, incarnation).await?;
        let damaged = damaged_objects(repository, incarnation).await?;
        let archived = search.inventory(repository, incarnation, segment_bytes).await?;
        Ok(Listing {
            backups,
            unreadable,
            damaged,
            archived,
        })
    }

    fn missing_segments(&self, repository: &Repository) -> u64 {
        let mut gaps = self.archived.reportable_gaps(&self.backups);
        gaps.retain(|gap| {
            !self
                .archived
                .may_be_in_flight(gap, now_ms(), repository.upload_time())
        });
        gaps.iter().map(|gap| gap.segments).sum()
    }

    fn describe_unreadable(&self) -> Option<String> {
        let last = self.unreadable.last()?;
        Some(format!(
            "{} backups cannot be read: {last}",
            self.unreadable.len()
        ))
    }

    fn describe_damage(&self, name: &str) -> Option<String> {
        if let Some(first) = self.damaged.first() {
            let count = self.damaged.len();
            return Some(format!(
                "repository \"{name}\" has {count} damaged objects (first: {first})"
            ));
        }
        let failed = self
            .backups
            .iter()
            .find(|it| it.marks.contains(&Mark::FailedVerification))?;
        let id = &failed.id;
        Some(format!(
            "backup \"{id}\" in repository \"{name}\" is damaged or incomplete"
        ))
    }

    /// Only the newest backup is reported.
    fn describe_unreliable(&self, name: &str) -> Option<String> {
        let verdict = repository::unreliable(&self.backups, &self.backups.last()?.id)?;
        Some(format!("repository \"{name}\": {verdict}"))
    }

    /// Returns the first damage that the newest backup of each node has found there.
    fn damaged_nodes(&self) -> BTreeMap<String, String> {
        let mut nodes = BTreeMap::new();
        for backup in &self.backups {
            match backup.damage.first() {
                Some(text) => nodes.insert(backup.node.clone(), text.clone()),
                None => nodes.remove(&backup.node),
            };
        }
        nodes
    }

    fn reliable_backups(&self) -> Vec<BackupMetadata> {
        let chains = Chains::new(&self.backups);
        let reliable = self
            .backups
            .iter()
            .filter(|it| chains.unreliable(&it.id).is_none());
        reliable.cloned().collect()
    }

    /// Only the headers of all objects would show which of them a damaged data key makes useless.
    fn has_damaged_key(&self, incarnation: &IncarnationKey) -> bool {
        self.damaged
            .iter()
            .any(|key| key.starts_with(&incarnation.keys()))
    }
}

/// Returns the newest period to which point-in-time recovery is possible.
async fn latest_period(
    repository: &Repository,
    incarnation: &IncarnationKey,
    backups: &[BackupMetadata],
    archived: &Inventory,
    times: &mut WindowTimes,
) -> Option<Recoverable> {
    let mut window = windows(backups, archived)
        .into_iter()
        .max_by_key(|window| (window.timeline, window.from_ms))?;
    let time = |ms: i64| WallTime(ms.unsigned_abs());
    // Report the end times of the newest backups within that period.
    let backups_in_window = backups.iter().filter(|entry| window.backups.contains(&entry.id));
    let mut end_times: Vec<WallTime> = backups_in_window.map(|entry| time(entry.ended_ms)).collect();
    end_times.drain(..end_times.len().saturating_sub(MAX_REPORTED_BACKUPS));
    Box::pin(times.read(repository, incarnation, archived, &mut window)).await;
    Some(Recoverable {
        from: time(window.from_ms),
        to: window
            .last_commit_us
            .map(|it| time(it / 1_000))
            .max(end_times.last().copied()),
        backups: end_times,
    })
}
