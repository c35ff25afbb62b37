//! The event log, which `pgctl events` shows.
//!
//! The log is for operators, and drops its oldest entries. A fact that a decision needs belongs in the state itself.

use super::{ClusterState, Command, JobKind, JobOutcome, RolloutPhase};
use crate::time::WallTime;
use serde::{Deserialize, Serialize};
use std::borrow::Cow;

/// The maximum length of the log.
const MAX_EVENTS: usize = 500;

/// An entry of the event log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Event {
    /// Increases by one with each event of the cluster.
    pub number: u64,
    pub at: WallTime,
    /// The name of an [`EventKind`]. It is stored as text, because an agent of another version may have other kinds.
    pub kind: String,
    pub text: String,
}

impl Event {
    #[must_use]
    pub fn is(&self, kind: EventKind) -> bool {
        self.kind == kind.name()
    }
}

/// The kinds of events that this version records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EventKind {
    // Bootstrap, members and settings.
    BootstrapNodeChosen,
    DatabaseCreated,
    MemberAdded,
    MemberRemoved,
    MemberTagged,
    MemberUnreachable,
    CloneRefused,
    Maintenance,
    Paused,
    Resumed,
    SettingsChanged,
    FeatureLevelRaised,
    MajorityRecovered,
    Leaving,
    // Changes of primary, and fencing.
    EpochGranted,
    ClientGateOpened,
    PrimaryStopped,
    PromotedOutsidePgctl,
    CaughtUp,
    SwitchoverStarted,
    SwitchoverAborted,
    SwitchoverPlanned,
    PlannedSwitchoverCanceled,
    FailoverRequested,
    FailoverRequestCanceled,
    FencedManually,
    Unfenced,
    PoweredOff,
    PowerOffFailed,
    // Replication.
    SyncChanging,
    SyncChanged,
    SyncDegraded,
    MoreSyncStandbysPossible,
    SlotsLost,
    SlotsExposed,
    ReadersTerminated,
    TimelinesForgotten,
    // Servers and their data directories.
    RestartRequested,
    ServerRestarting,
    RestartEnded,
    ServerReloaded,
    ShutdownStalled,
    ConfigurationRepaired,
    ReinitRequested,
    ReinitStarted,
    ReinitCompleted,
    ReinitFailed,
    DataSetAside,
    DataDamaged,
    DivergedWalKept,
    RestoredFromBackup,
    ComparisonEnded,
    DataDiffers,
    // Clients and integrations.
    ClientsAdmitted,
    ClientsRefused,
    PgBouncerResumed,
    Hook,
    // Credentials and roles.
    AccessGranted,
    AccessRevoked,
    InvitationUsed,
    PasswordsChanged,
    PasswordsApplied,
    PasswordsNotApplied,
    RolesRepaired,
    // The WAL archive, and in-place restores.
    WalDamaged,
    WalDiscarded,
    WalRepaired,
    WalRejected,
    SequencesRepaired,
    RestoreStarted,
    RestoreStopped,
    RestoreReached,
    RestoreError,
    RestoreTargetChanged,
    RestoreCommitting,
    RestoreCommitted,
    RestoreAborted,
    RestoredDataKept,
    OldDataReturned,
    // Standby clusters.
    SiteFollowing,
    SiteChanged,
    SiteStopped,
    SiteLeaderChosen,
    SitePromoting,
    SiteLeft,
    SiteFollowCanceled,
    // Upgrades, schema changes and other procedures.
    UpgradeStarted,
    UpgradePhaseEntered,
    UpgradeAborted,
    ClientsMoved,
    RolloutStarted,
    RolloutStepsLost,
    RolloutStepsReverted,
    ProcedurePaused,
    ProcedureResumed,
    /// A rollout has entered this phase.
    Rollout(RolloutPhase),
    // Scheduled jobs.
    JobRequested(JobKind),
    JobStarted(JobKind),
    JobEnded(JobKind, JobOutcome),
}

impl EventKind {
    /// The ID in the log and in the API. A released ID never changes.
    #[must_use]
    pub fn name(self) -> Cow<'static, str> {
        let composed =
            |subject: &str, verb: &str| -> Cow<'static, str> { format!("{subject}-{verb}").into() };
        Cow::Borrowed(match self {
            EventKind::BootstrapNodeChosen => "creator-chosen",
            EventKind::DatabaseCreated => "database-created",
            EventKind::MemberAdded => "member-added",
            EventKind::MemberRemoved => "member-removed",
            EventKind::MemberTagged => "member-tagged",
            EventKind::MemberUnreachable => "member-unreachable",
            EventKind::CloneRefused => "clone-refused",
            EventKind::Maintenance => "maintenance",
            EventKind::Paused => "paused",
            EventKind::Resumed => "resumed",
            EventKind::SettingsChanged => "settings-changed",
            EventKind::FeatureLevelRaised => "feature-level-raised",
            EventKind::MajorityRecovered => "majority-recovered",
            EventKind::Leaving => "leaving",
            EventKind::EpochGranted => "epoch-granted",
            EventKind::ClientGateOpened => "gate-opened",
            EventKind::PrimaryStopped => "primary-stopped",
            EventKind::PromotedOutsidePgctl => "promoted-outside-pgctl",
            EventKind::CaughtUp => "caught-up",
            EventKind::SwitchoverStarted => "switchover-started",
            EventKind::SwitchoverAborted => "switchover-aborted",
            EventKind::SwitchoverPlanned => "switchover-planned",
            EventKind::PlannedSwitchoverCanceled => "planned-switchover-dropped",
            EventKind::FailoverRequested => "failover-ordered",
            EventKind::FailoverRequestCanceled => "failover-order-dropped",
            EventKind::FencedManually => "fenced-by-hand",
            EventKind::Unfenced => "unfenced",
            EventKind::PoweredOff => "turned-off",
            EventKind::PowerOffFailed => "turn-off-failed",
            EventKind::SyncChanging => "sync-changes",
            EventKind::SyncChanged => "sync-changed",
            EventKind::SyncDegraded => "sync-degraded",
            EventKind::MoreSyncStandbysPossible => "more-standbys-could-be-waited-for",
            EventKind::SlotsLost => "slots-lost",
            EventKind::SlotsExposed => "slots-exposed",
            EventKind::ReadersTerminated => "readers-terminated",
            EventKind::TimelinesForgotten => "timelines-forgotten",
            EventKind::RestartRequested => "restart-ordered",
            EventKind::ServerRestarting => "server-restarts",
            EventKind::RestartEnded => "restart-ended",
            EventKind::ServerReloaded => "server-reloaded",
            EventKind::ShutdownStalled => "shutdown-stalled",
            EventKind::ConfigurationRepaired => "configuration-repaired",
            EventKind::ReinitRequested => "reinit-requested",
            EventKind::ReinitStarted => "reinit-started",
            EventKind::ReinitCompleted => "reinit-completed",
            EventKind::ReinitFailed => "reinit-failed",
            EventKind::DataSetAside => "data-set-aside",
            EventKind::DataDamaged => "data-damaged",
            EventKind::DivergedWalKept => "diverged-wal-kept",
            EventKind::RestoredFromBackup => "restored-from-backup",
            EventKind::ComparisonEnded => "comparison-ended",
            EventKind::DataDiffers => "data-differs",
            EventKind::ClientsAdmitted => "clients-admitted",
            EventKind::ClientsRefused => "clients-refused",
            EventKind::PgBouncerResumed => "pgbouncer-goes-on",
            EventKind::Hook => "hook",
            EventKind::AccessGranted => "access-granted",
            EventKind::AccessRevoked => "access-revoked",
            EventKind::InvitationUsed => "invitation-used",
            EventKind::PasswordsChanged => "passwords-changed",
            EventKind::PasswordsApplied => "passwords-applied",
            EventKind::PasswordsNotApplied => "passwords-not-applied",
            EventKind::RolesRepaired => "roles-repaired",
            EventKind::WalDamaged => "wal-damaged",
            EventKind::WalDiscarded => "wal-given-up",
            EventKind::WalRepaired => "wal-mended",
            EventKind::WalRejected => "wal-rejected",
            EventKind::SequencesRepaired => "sequences-repaired",
            EventKind::RestoreStarted => "restore-begins",
            EventKind::RestoreStopped => "restore-stopped",
            EventKind::RestoreReached => "restore-reached",
            EventKind::RestoreError => "restore-trouble",
            EventKind::RestoreTargetChanged => "restore-steps",
            EventKind::RestoreCommitting => "restore-commits",
            EventKind::RestoreCommitted => "restore-committed",
            EventKind::RestoreAborted => "restore-aborted",
            EventKind::RestoredDataKept => "restored-data-kept",
            EventKind::OldDataReturned => "old-data-back",
            EventKind::SiteFollowing => "site-follows",
            EventKind::SiteChanged => "site-changed",
            EventKind::SiteStopped => "site-stopped",
            EventKind::SiteLeaderChosen => "site-led",
            EventKind::SitePromoting => "site-takes-over",
            EventKind::SiteLeft => "site-left",
            EventKind::SiteFollowCanceled => "site-follow-canceled",
            EventKind::UpgradeStarted => "upgrade-begins",
            EventKind::UpgradePhaseEntered => "upgrade",
            EventKind::UpgradeAborted => "upgrade-given-up",
            EventKind::ClientsMoved => "clients-moved",
            EventKind::RolloutStarted => "rollout-started",
            EventKind::RolloutStepsLost => "rollout-steps-lost",
            EventKind::RolloutStepsReverted => "rollout-steps-taken-back",
            EventKind::ProcedurePaused => "procedure-paused",
            EventKind::ProcedureResumed => "procedure-resumed",
            EventKind::Rollout(phase) => return composed("rollout", phase.name()),
            EventKind::JobRequested(job) => return composed(job.name(), "ordered"),
            EventKind::JobStarted(job) => return composed(job.name(), "begins"),
            EventKind::JobEnded(job, outcome) => return composed(job.name(), outcome_name(outcome)),
        })
    }
}

fn outcome_name(outcome: JobOutcome) -> &'static str {
    match outcome {
        JobOutcome::Done => "complete",
        JobOutcome::Failed => "failed",
        JobOutcome::Lost => "lost",
        JobOutcome::Skipped => "skipped",
        JobOutcome::Alarm => "alarm",
    }
}

impl Command {
    /// Returns the command that records an event, and changes nothing else.
    #[must_use]
    pub fn note(kind: EventKind, text: String, at: WallTime) -> Command {
        let kind = kind.name().into_owned();
        Command::Note { kind, text, at }
    }
}

impl ClusterState {
    /// Returns the latest event of `kind` that the log still has.
    #[must_use]
    pub fn last_event(&self, kind: EventKind) -> Option<&Event> {
        self.events.iter().rfind(|event| event.is(kind))
    }

    pub(super) fn record_event(&mut self, at: WallTime, kind: EventKind, text: String) {
        self.append_event(at, &kind.name(), text);
    }

    /// Appends an event whose kind this version need not know.
    pub(super) fn append_event(&mut self, at: WallTime, kind: &str, text: String) {
        self.events.push_back(Event {
            number: self.next_event,
            at,
            kind: kind.to_owned(),
            text,
        });
        self.next_event += 1;
        while self.events.len() > MAX_EVENTS {
            self.events.pop_front();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn composed_names_are_the_released_ones() {
        for (kind, name) in [
            (
                EventKind::Rollout(RolloutPhase::Aborting { undo: true }),
                "rollout-aborting",
            ),
            (EventKind::JobRequested(JobKind::Backup), "backup-ordered"),
            (EventKind::JobStarted(JobKind::Drill), "drill-begins"),
            (
                EventKind::JobEnded(JobKind::Backup, JobOutcome::Done),
                "backup-complete",
            ),
        ] {
            assert_eq!(kind.name(), name);
        }
    }

    #[test]
    fn a_kind_of_a_newer_version_is_kept() {
        let mut state = ClusterState::default();
        state.append_event(WallTime(1), "added-later", String::new());
        state.record_event(WallTime(2), EventKind::Paused, String::new());
        assert_eq!(state.events[0].kind, "added-later");
        assert_eq!(
            state.last_event(EventKind::Paused).map(|event| event.at),
            Some(WallTime(2))
        );
        assert_eq!(state.last_event(EventKind::Resumed), None);
    }
}
