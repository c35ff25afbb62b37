//! Serves WAL to this node's server during an in-place restore (point-in-time recovery of the running cluster).
//!
//! The server requests one file at a time. `RecoveryWalSource::fetch` reads it from the repository that the recovery
//! plan names, through a `RecoveryReader`, or else from the old data directory. The pattern of requests also shows when
//! the server has run out of WAL before its target, which `report_unreached_target` reports.
//!
//! The restored server archives nothing meanwhile, because its WAL is not yet part of the cluster's history.

use crate::Archive;
use crate::repositories::{OpenRepository, RepositorySet};
use crate::restore::error::RestoreError;
use agent_core::cluster::{Command, RestoreCommand, RestorePhase};
use agent_core::ids::RequestId;
use agent_ports::wall_time::stamp;
use agent_ports::{ActiveRecoveryPlan, Consensus, ProposeError};
use parking_lot::Mutex;
use repository::{Error, IncarnationKey, RecoveryFile, RecoveryReader, Segment, WalFileContent, WalName};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The disk space, or else the memory, for segments that the server has not requested yet.
const READ_AHEAD_BYTES: u64 = 64 << 20;
/// How often to check whether the WAL ended before the target, and how many consecutive checks must agree.
const END_CHECK_INTERVAL: Duration = Duration::from_secs(1);
const END_CONFIRMATIONS: u32 = 3;
/// A starting server requests its first segment about twice. This many requests mean that it found no further record.
const REPEATS_AT_END: u32 = 5;
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The file, or `None` if recovery may treat it as nonexistent.
type FetchResult = Result<Option<Arc<RecoveryFile>>, Error>;

/// Holds the recovery plan while an in-place restore runs on this node.
pub(crate) struct RecoveryWalSource {
    repository_set: Arc<RepositorySet>,
    data_dir: PathBuf,
    active: Mutex<Option<Arc<ActiveRecovery>>>,
}

/// The state of the recovery that is running on this node.
struct ActiveRecovery {
    reader: RecoveryReader,
    /// The WAL directory of the old data directory, which the restore has set aside.
    aside_wal: Option<PathBuf>,
    /// The round of the restore. Each new recovery target starts a new round.
    round: u32,
    progress: Mutex<ReplayProgress>,
}

/// The restored server's progress, inferred from its requests.
#[derive(Debug, Default)]
struct ReplayProgress {
    /// The segment served last.
    last: Option<Segment>,
    /// How many times in a row it was served.
    times_served: u32,
    /// Whether the segment after that one does not exist.
    ended: bool,
}

impl ReplayProgress {
    fn record_served(&mut self, segment: Segment) {
        if self.last == Some(segment) {
            self.times_served = self.times_served.saturating_add(1);
        } else {
            self.last = Some(segment);
            self.times_served = 1;
        }
        self.ended = false;
    }

    /// Returns the last segment of the WAL if the server has replayed all of it, and otherwise `None`. The server has
    /// reached the end if the next segment does not exist, or if it keeps requesting the same segment, as a standby
    /// does.
    fn last_segment(&self) -> Option<Segment> {
        let is_at_end = self.ended || self.times_served >= REPEATS_AT_END;
        if is_at_end { self.last } else { None }
    }
}

impl RecoveryWalSource {
    pub(crate) fn new(repository_set: Arc<RepositorySet>, data_dir: PathBuf) -> RecoveryWalSource {
        RecoveryWalSource {
            repository_set,
            data_dir,
            active: Mutex::default(),
        }
    }

    /// Starts serving WAL according to `plan`, or stops if `plan` is `None`.
    pub(crate) fn set(&self, plan: Option<ActiveRecoveryPlan>) -> Result<(), RestoreError> {
        let active = match plan {
            None => None,
            Some(new_plan) => Some(Arc::new(ActiveRecovery {
                reader: RecoveryReader::new(
                    serde_json::from_str(&new_plan.recovery_plan).map_err(RestoreError::DecodePlan)?,
                    &self.data_dir,
                    READ_AHEAD_BYTES,
                ),
                aside_wal: new_plan.aside_wal,
                round: new_plan.round,
                progress: Mutex::default(),
            })),
        };
        *self.active.lock() = active;
        Ok(())
    }

    fn active(&self) -> Option<Arc<ActiveRecovery>> {
        self.active.lock().clone()
    }

    /// Returns the WAL directory of the data directory that the active restore has set aside.
    pub(crate) fn aside_wal(&self) -> Option<PathBuf> {
        self.active()?.aside_wal.clone()
    }

    pub(crate) fn is_active(&self) -> bool {
        self.active().is_some()
    }

    /// Returns the last segment of the restored server's WAL, if the server has replayed all WAL in restore round
    /// `round`.
    fn last_segment(&self, round: u32) -> Option<Segment> {
        let active = self.active().filter(|active| active.round == round)?;
        active.progress.lock().last_segment()
    }

    /// Fetches a file for the restored server. Returns `None` if no restore is active.
    pub(crate) async fn fetch(&self, name: WalName) -> Option<FetchResult> {
        let active = self.active()?;
        let fetched = Box::pin(fetch_by_plan(&self.repository_set, &active, name)).await;
        if let WalName::Segment(segment) = name {
            // Track how far the server has replayed.
            match &fetched {
                Ok(Some(_)) => active.progress.lock().record_served(segment),
                // The server has asked for a segment beyond the end of the planned WAL.
                Ok(None) if active.reader.plan().ends_before(segment) => active.progress.lock().ended = true,
                // An error or any other missing segment says nothing about the end.
                _ => {}
            }
        }
        if let Err(error) = &fetched {
            tracing::warn!(file = %name, %error, "could not fetch WAL file; the restored server is waiting");
        }
        Some(fetched)
    }
}

/// Reports to the cluster if the restored server has replayed all WAL without reaching its target, because a standby
/// would wait forever. Runs until the archive is dropped.
pub(crate) async fn report_unreached_target(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    // `reported` is the restore ID and round that were last reported, so that each round is reported once.
    let (mut reported, mut confirmations) = (None, 0);
    loop {
        tokio::time::sleep(END_CHECK_INTERVAL).await;
        let Some(archive) = archive.upgrade() else { return };
        let state = consensus.state();
        // Only a restore that is running on this node matters.
        let running = state.restores.running.as_ref().filter(|running| {
            running.node == consensus.node_id() && running.phase == RestorePhase::Restoring
        });
        let at_end =
            running.and_then(|running| Some((running, archive.recovering.last_segment(running.round)?)));
        let Some((running, last)) = at_end else {
            confirmations = 0;
            continue;
        };
        // The server appears to be at the end. Report that only after several consecutive checks agree.
        confirmations += 1;
        let this_round = Some((running.id.clone(), running.round));
        if confirmations < END_CONFIRMATIONS || reported == this_round {
            continue;
        }
        match propose_failure(&archive, consensus.as_ref(), &running.id, running.round, last).await {
            Ok(()) => reported = this_round,
            Err(error) => {
                tracing::warn!(%error, "could not report the restore error to the cluster; retrying")
            }
        }
    }
}

/// Records in the cluster state that `round` of the restore `id` has run out of WAL after the segment `last`.
async fn propose_failure(
    archive: &Archive,
    consensus: &dyn Consensus,
    id: &RequestId,
    round: u32,
    last: Segment,
) -> Result<(), ProposeError> {
    let why = format!(
        "{}: recovery target was not reached after replaying all available WAL (last segment: {last}); \
         choose another target with \"pgctl restore --step\", or run \"pgctl restore --abort\"",
        archive.config.node
    );
    let action = RestoreCommand::AttemptFailed {
        id: id.clone(),
        round,
        why,
    };
    let command = Command::Restore {
        request: None,
        action: Box::new(action),
        at: stamp(),
    };
    consensus.propose(command, PROPOSAL_TIMEOUT).await.map(drop)
}

/// Fetches and validates a file according to the plan.
async fn fetch_by_plan(
    repository_set: &RepositorySet,
    active: &ActiveRecovery,
    name: WalName,
) -> FetchResult {
    let opened = open_planned_repository(repository_set, active).await?;
    // `plain` is the repository handle for everything except writing WAL.
    if let Some(file) = active.reader.serve(&opened.plain, name).await? {
        return Ok(Some(file));
    }
    match read_set_aside_wal(active, name).await {
        Some(content) => active
            .reader
            .serve_content(&opened.plain, name, content)
            .await
            .map(Some),
        None => Ok(None),
    }
}

/// Returns the repository that the restore was planned with.
async fn open_planned_repository(
    repository_set: &RepositorySet,
    active: &ActiveRecovery,
) -> Result<OpenRepository, Error> {
    let plan = active.reader.plan();
    // A repository files the cluster's data under its name and system identifier (its incarnation).
    let incarnation = IncarnationKey::from_parts(&plan.cluster, &plan.incarnation);
    let (usable, last_error) = repository_set.usable(&incarnation).await;
    let matching = usable
        .into_iter()
        .find(|opened| opened.plain.id() == plan.repository_id);
    match (matching, last_error) {
        (Some(opened), _) => Ok(opened),
        (None, Some(last_error)) => Err(last_error),
        (None, None) => Err(Error::WrongRepository {
            repository: plan.repository_id.clone(),
            why: "the repository in the restore plan is no longer configured".to_owned(),
        }),
    }
}

/// Reads a WAL file from the old data directory, which the restore has set aside. The last WAL before the cluster
/// stopped may not have been archived.
async fn read_set_aside_wal(active: &ActiveRecovery, name: WalName) -> Option<Vec<u8>> {
    let plan = active.reader.plan();
    let may_serve = match name {
        // Only continue the plan's last timeline past the end of the archive (`reach`). Earlier segments must come from
        // the repository, and nothing may be served beyond a gap.
        WalName::Segment(segment) => plan.reach.0 == segment.timeline && !plan.has_wal_after_gap,
        // The timeline may predate the archive. The next history file must list its ancestors, or standbys cannot be
        // rewound.
        WalName::History(timeline) => plan.spans.iter().any(|span| span.timeline == timeline),
        WalName::Partial(_) | WalName::Label(..) => false,
    };
    let dir = active.aside_wal.clone().filter(|_| may_serve)?;
    // The plan's `incarnation` is PostgreSQL's system identifier as text.
    let system_id = plan.incarnation.parse().ok().map(pg_formats::SystemId)?;
    let reading =
        tokio::task::spawn_blocking(move || os_account::read_large(dir.join(name.to_string())).ok());
    let content = reading.await.ok().flatten()?;
    // This rejects a recycled file, whose page header has another address.
    WalFileContent::check(name, system_id, content.clone()).ok()?;
    Some(content)
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineId;

    #[test]
    fn detects_end_from_repeated_or_missing_segment() {
        let segment = |number| Segment::numbered(TimelineId(1), number, 16 << 20);
        let mut progress = ReplayProgress {
            ended: true,
            ..ReplayProgress::default()
        };
        assert_eq!(
            progress.last_segment(),
            None,
            "the end cannot be reached before a segment is served"
        );
        // Segment 6 is served four times, one short of `REPEATS_AT_END`. The fifth time marks the end.
        for number in [4, 4, 5, 6, 6, 6, 6] {
            progress.record_served(segment(number));
            assert_eq!(progress.last_segment(), None, "{number}");
        }
        progress.record_served(segment(6));
        assert_eq!(progress.last_segment(), Some(segment(6)));
        progress.record_served(segment(7));
        assert_eq!(
            progress.last_segment(),
            None,
            "a new segment must reset the end detection"
        );
        progress.ended = true;
        assert_eq!(progress.last_segment(), Some(segment(7)));
    }
}
