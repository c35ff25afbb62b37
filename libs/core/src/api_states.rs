//! States that the API sends as text, and that the replicated state does not contain.

use crate::wire_names::wire_names;

/// How far a base backup has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BackupPhase {
    /// The cluster has accepted the request, and takes the backup later.
    Queued,
    Copying,
    /// The files are stored, but the WAL that makes them consistent is not.
    WaitingForWal,
    Done,
    Failed,
}

wire_names!(BackupPhase {
    Queued => "ordered",
    Copying => "copying",
    WaitingForWal => "waiting-for-wal",
    Done => "done",
    Failed => "failed",
});

/// How far a restore drill has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrillPhase {
    Restoring,
    Recovering,
    Comparing,
    Checking,
    Done,
    Failed,
}

wire_names!(DrillPhase {
    Restoring => "restoring",
    Recovering => "recovering",
    Comparing => "comparing",
    Checking => "checking",
    Done => "done",
    Failed => "failed",
});

/// The result of comparing a backup or a standby with the primary.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ComparisonOutcome {
    Equal,
    Different,
    NotCompared,
}

wire_names!(ComparisonOutcome {
    Equal => "equal",
    Different => "different",
    NotCompared => "not-compared",
});

/// The class of a rollout's step, without the objects that it changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepKind {
    Transaction,
    CreateIndex,
    DropIndex,
    Reindex,
    Detach,
    Backfill,
    /// A statement that must run outside a transaction.
    Outside,
}

wire_names!(StepKind {
    Transaction => "transaction",
    CreateIndex => "create-index",
    DropIndex => "drop-index",
    Reindex => "reindex",
    Detach => "detach",
    Backfill => "backfill",
    Outside => "outside",
});

/// How far a step of a rollout has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StepProgress {
    Waiting,
    /// The step may have changed the database, but is not known to be complete.
    Begun,
    Done,
}

wire_names!(StepProgress {
    Waiting => "waiting",
    Begun => "begun",
    Done => "done",
});

/// The result of one check of an upgrade plan, from best to worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum CheckVerdict {
    Pass,
    Warn,
    Block,
}

wire_names!(CheckVerdict {
    Pass => "pass",
    Warn => "warn",
    Block => "block",
});

impl CheckVerdict {
    /// Parses a verdict. One that this version does not know blocks the upgrade.
    #[must_use]
    pub fn parse(name: &str) -> CheckVerdict {
        CheckVerdict::from_name(name).unwrap_or(CheckVerdict::Block)
    }
}

/// A machine's power state, as reported by a fence device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Power {
    On,
    Off,
}

wire_names!(Power {
    On => "on",
    Off => "off",
});

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_verdict_blocks() {
        assert_eq!(CheckVerdict::parse("warn"), CheckVerdict::Warn);
        assert_eq!(CheckVerdict::parse("from-a-newer-agent"), CheckVerdict::Block);
    }
}
