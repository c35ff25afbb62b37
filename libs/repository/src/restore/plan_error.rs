//! The reasons for which a restore is refused, and what an operator can do about them.

use crate::restore::timeline_choice::Ambiguous;
use pg_formats::{Lsn, TimelineId};

/// The reason why a restore cannot be planned.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    #[error("repository has no completed backup")]
    NoBackup,
    #[error("backup \"{0}\" does not exist or is not finished; see \"pgctl backup list\"")]
    NoSuchBackup(String),
    #[error("incremental backup \"{0}\" depends on a backup that no longer exists; choose another backup")]
    BrokenChain(String),
    #[error("backup \"{id}\" is not complete: WAL {first} to {last} is not archived")]
    Incomplete { id: String, first: String, last: String },
    #[error("no complete backup ended before {target}; the oldest one ended at {oldest}")]
    TooEarly { target: String, oldest: String },
    #[error(
        "backup \"{id}\" ended at {end}, after {target}, and recovery cannot stop before the end of its backup; omit \
         --backup, or name an earlier one"
    )]
    EndsAfterTarget { id: String, end: String, target: String },
    #[error(
        "the target precedes the cutover of a major upgrade, so its data is in the old version's incarnation, {0}. \
         Restore that with --into, --scratch or \"pgctl init --from-repository\"."
    )]
    BeforeUpgrade(String),
    #[error("timeline {to} does not descend from backup \"{backup}\" (timeline {from})")]
    NotInHistory {
        backup: String,
        from: TimelineId,
        to: TimelineId,
    },
    #[error(
        "WAL archive has a gap before the recovery target: segments {first} to {last} are missing, so \
         recovery cannot continue past {reach}. Restore from a backup after the gap, or to a target before \
         it."
    )]
    Gap {
        first: String,
        last: String,
        reach: String,
    },
    #[error("WAL archive does not reach {target}: its last segment is {reach}")]
    TooLate { target: String, reach: String },
    #[error(
        "WAL archive contains no commit after {target}{}, so recovery cannot determine where to stop. Its last \
         segment is {reach}. {nearest}",
        if *.is_in_future { ", which is in the future" } else { "" }
    )]
    TargetNotArchived {
        target: String,
        is_in_future: bool,
        reach: String,
        /// A sentence that names the nearest possible target.
        nearest: String,
    },
    #[error(
        "WAL archive has no commit shortly before {target}, so it does not show that backup \"{backup}\" precedes that \
         time. The nearest possible target is --to-time '{nearest}'."
    )]
    NoEarlierCommit {
        target: String,
        backup: String,
        nearest: String,
    },
    #[error("no such restore point or transaction in the WAL archived since the oldest backup")]
    TargetNotFound,
    #[error(
        "no complete backup is in the history of timeline {newest}, the cluster's newest. The newest \
         backup, \"{backup}\", is on abandoned timeline {timeline}. To restore that timeline, specify \
         --timeline {timeline}."
    )]
    AllBackupsAbandoned {
        newest: TimelineId,
        backup: String,
        timeline: TimelineId,
    },
    #[error("could not search archived WAL for the recovery target: {0}")]
    SearchFailed(String),
    #[error("could not read the WAL that the recovery needs: {0}")]
    UnreadableWal(String),
    #[error("could not determine the timeline of the recovery target: {0}; specify it with --timeline")]
    TimelineUnread(String),
    #[error(
        "recovery to this target would stop in the middle of a DROP DATABASE, and leave that database unusable. To \
         stop just before the statement, use --to-lsn {before} as the target, without --exclusive."
    )]
    WithinDropDatabase { before: Lsn },
    #[error(
        "PostgreSQL cannot pause at this target, because a transaction with more than 64 subtransactions is open from \
         the start of backup \"{0}\" until then. Name an earlier backup with --backup, or choose a later target."
    )]
    CannotPause(String),
    #[error(transparent)]
    Ambiguous(#[from] Ambiguous),
}

impl PlanError {
    /// Returns what an operator can try next.
    #[must_use]
    pub fn hint(&self) -> &'static str {
        match self {
            PlanError::TargetNotFound => {
                "If the target is recent, repeat the command on a node of the running cluster. \
                 If it is old, its WAL may have expired: a pin keeps only the backup, for --to-immediate. \
                 A subtransaction or an open transaction is no target."
            }
            PlanError::WithinDropDatabase { .. } => "An earlier time also keeps the database.",
            _ => "Check `pgctl backup list` and `pgctl wal holes`.",
        }
    }

    /// Returns whether the target occurs in several histories.
    #[must_use]
    pub fn is_ambiguous(&self) -> bool {
        matches!(self, PlanError::Ambiguous(Ambiguous::Target { .. }))
    }

    /// Returns whether the target may be in WAL that is not archived yet.
    #[must_use]
    pub fn may_be_recent(&self) -> bool {
        matches!(
            self,
            PlanError::TargetNotArchived { .. }
                | PlanError::TargetNotFound
                | PlanError::TooLate { .. }
                // The archiver stores several segments at once, so a later one can arrive first.
                | PlanError::Gap { .. }
                | PlanError::Ambiguous(Ambiguous::AfterEnd { .. })
        )
    }
}
