//! Stores a validated WAL file in the repositories, and reports the damage that this reveals.
//!
//! A segment is *diverged* if it is past the point where the cluster left its timeline. Such a segment is stored
//! separately. `view.is_holder` means that this node is the primary.

use super::Pusher;
use crate::cluster_view::ArchiveView;
use crate::wal::counters::PushError;
use crate::wal::timeline_check::{TimelineStatus, classify_segment};
use agent_core::cluster::EventKind;
use agent_ports::wall_time::now;
use futures::future::join_all;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{
    Error, IncarnationKey, PutOutcome, Repository, WalDamage, WalFault, WalFileContent, WalName, WalSource,
    show_time,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant, UNIX_EPOCH};

/// How long a standby lets the primary archive a segment first.
const PRIMARY_HEAD_START: Duration = Duration::from_secs(3);
const HEAD_START_POLL: Duration = Duration::from_millis(250);

impl Pusher {
    /// Stores a validated file in every repository except those in `excluded`. `damage` is the defect found in its WAL
    /// records, if any.
    pub(super) async fn put(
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
        let mut source = self.wal_source(incarnation, &view);
        if let WalName::Segment(segment) = name {
            let end = Lsn(segment.start(file.segment_bytes).0 + file.segment_bytes);
            let status = self
                .timeline_status(segment.timeline, end, &view, &source.incarnation, &repositories)
                .await?;
            source.diverged = is_diverged(status, name)?;
            // A standby lets the primary go first.
            let yields_to_primary = last_error.is_none() && !view.is_holder && !source.diverged;
            if yields_to_primary && self.archived_by_another(&repositories, file, &source).await {
                return Ok(PutOutcome::AlreadyStored);
            }
        }
        let outcome = self
            .put_in_each(&repositories, name, file, &source, &mut last_error)
            .await;
        if let Some(damage) = damage
            && is_newly_archived_damage(&damage, outcome, &source, &view)
        {
            self.report_archived_damage(name, damage);
        }
        match last_error {
            Some(error) => Err(error.into()),
            None => Ok(outcome),
        }
    }

    /// Uploads the file to all `repositories` concurrently, and returns `Written` if any of them wrote it.
    ///
    /// A failure is stored in `last_error`. Only a conflict with the archived copy replaces an earlier error.
    async fn put_in_each(
        &self,
        repositories: &[Repository],
        name: WalName,
        file: &WalFileContent,
        source: &WalSource,
        last_error: &mut Option<Error>,
    ) -> PutOutcome {
        let puts = repositories.iter().map(|repository| {
            self.uploads
                .track(repository.name(), repository.put_wal(file, source))
        });
        let mut outcome = PutOutcome::AlreadyStored;
        for (stored, repository) in join_all(puts).await.into_iter().zip(repositories) {
            match stored {
                Ok(stored @ PutOutcome::Written(_)) => outcome = stored,
                Ok(PutOutcome::AlreadyStored) => {}
                Ok(PutOutcome::Repaired(bytes)) => {
                    outcome = PutOutcome::Written(bytes);
                    self.report_repaired_copy(name, repository.name());
                }
                Ok(PutOutcome::Superseded(damage)) => {
                    self.report_damaged_local_copy(name, damage, repository.name())
                }
                Err(error @ Error::Conflict { .. }) => {
                    tracing::error!(%error, "WAL file differs from the archived copy");
                    *last_error = Some(error);
                }
                Err(error) => *last_error = last_error.take().or(Some(error)),
            }
        }
        outcome
    }

    /// Returns the metadata that is stored with a file.
    pub(crate) fn wal_source(&self, incarnation: IncarnationKey, view: &ArchiveView) -> WalSource {
        WalSource {
            incarnation,
            node: self.config.node.clone(),
            epoch: view.epoch,
            now: wall_clock(),
            diverged: false,
        }
    }

    fn report_repaired_copy(&self, name: WalName, repository: &str) {
        let node = &self.config.node;
        let text = format!(
            "{node}: repaired damaged WAL file \"{name}\" in repository \"{repository}\"; the damaged copy is in \
             quarantine/{node}"
        );
        self.report_damage(EventKind::WalRepaired, text);
    }

    fn report_damaged_local_copy(&self, name: WalName, damage: WalDamage, repository: &str) {
        let node = &self.config.node;
        let text = format!("{node}: {damage}; repository \"{repository}\" has an intact copy of \"{name}\"");
        self.report_damage(EventKind::WalDamaged, text);
    }

    fn report_archived_damage(&self, name: WalName, damage: WalDamage) {
        let node = &self.config.node;
        let text = format!(
            "{node}: {damage}; archived \"{name}\" anyway, and a node with an intact copy will replace it. \
             Check this node's disk, and take a new backup."
        );
        self.report_damage(EventKind::WalDamaged, text);
    }

    /// Determines whether the segment that ends at `end` is past the point where the cluster left `timeline`.
    pub(crate) async fn timeline_status(
        &self,
        timeline: TimelineId,
        end: Lsn,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
        repositories: &[Repository],
    ) -> Result<TimelineStatus, Error> {
        let mut histories = BTreeMap::new();
        for &(reserved, _) in &view.grants {
            if reserved > timeline
                && let Some(history) = self.find_history(reserved, incarnation, repositories).await?
            {
                histories.insert(reserved, history);
            }
        }
        Ok(classify_segment(timeline, end, view, |of| {
            histories.get(&of).cloned()
        }))
    }

    /// Returns the history of `timeline` from the local server, or else from the repositories.
    async fn find_history(
        &self,
        timeline: TimelineId,
        incarnation: &IncarnationKey,
        repositories: &[Repository],
    ) -> Result<Option<TimelineHistory>, Error> {
        if let Some(local) = self.source.history_of(timeline) {
            return Ok(Some(local));
        }
        for repository in repositories {
            if let Some(found) = history_in(repository, incarnation, timeline).await? {
                return Ok(Some(found));
            }
        }
        Ok(None)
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

/// Fails while the status of the segment `name` is not known yet.
fn is_diverged(status: TimelineStatus, name: WalName) -> Result<bool, PushError> {
    match status {
        TimelineStatus::InHistory => Ok(false),
        TimelineStatus::Diverged => Ok(true),
        TimelineStatus::Pending => Err(PushError::TimelinePending {
            name: name.to_string(),
        }),
    }
}

/// Returns whether this node has just written a damaged file that recovery may need.
fn is_newly_archived_damage(
    damage: &WalDamage,
    outcome: PutOutcome,
    source: &WalSource,
    view: &ArchiveView,
) -> bool {
    // A standby also archives the incomplete last segment of a timeline, so on a standby only a checksum failure counts
    // as damage.
    let counts_as_damage = view.is_holder || damage.fault == WalFault::Checksum;
    counts_as_damage && matches!(outcome, PutOutcome::Written(_)) && !source.diverged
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
fn wall_clock() -> String {
    let since = now().duration_since(UNIX_EPOCH).unwrap_or_default();
    show_time(i64::try_from(since.as_millis()).unwrap_or(i64::MAX))
}
