//! The replicated state, the commands that change it, and the state machine that applies them.
//!
//! An *epoch* is a numbered period in which only one node, its *lease holder*, may be primary. A *grant* is the log
//! entry that starts an epoch. A *synchronous rule* states how many of which standbys must confirm a commit. See
//! `docs/safety.md`.
//!
//! Invariants:
//!
//! * **I-1** `epoch` never decreases, and increases by one with each accepted [`EpochChange`].
//! * **I-2** An epoch has one lease holder, and a timeline number is reserved for only one epoch.
//! * **I-3** `sync` lists every synchronous rule under which a commit may have been acknowledged, until a later rule
//!   protects that commit as well. It is never empty after the first grant.
//! * **I-4** [`ClusterState::apply`] is total and deterministic: it accepts or rejects every command, and never panics.

mod access;
mod agent_start;
mod apply;
mod catch_up;
mod client_admission;
mod command;
mod commit_proof;
mod comparisons;
mod departure;
mod events;
mod failover_risk;
mod feature_level;
mod fencing;
mod fitness;
mod handover_checks;
mod id_allocation;
mod lineage;
mod members;
mod outcome;
mod pause;
mod pooler_pause;
mod procedure;
pub mod promotion_gate;
mod quorum;
mod record;
pub mod recovery;
mod redaction;
mod removal;
mod requested_change;
mod restarts;
mod restore;
mod role_change;
mod rollout;
mod rollout_commands;
mod scheduled_jobs;
mod scheduled_switchover;
mod server_settings;
mod settings;
mod settings_history;
mod settings_keys;
mod site;
mod slot_fates;
mod slot_record;
mod state;
mod stop_reason;
mod successor;
mod switchover_target;
mod sync_change;
mod sync_rule;
mod sync_standbys;
mod tags;
mod upgrade;
mod upgrade_differing_rows;
mod upgrade_in_place;
mod upgrade_inheritance;
mod upgrade_options;
mod voters;

pub use access::{CredentialChange, CredentialRegistry, IssuedCredential};
pub use catch_up::CatchUp;
pub use client_admission::{ClientAdmission, OtherCluster};
pub use command::{Cause, Command, EpochChange, Release, UNKNOWN_LOSS};
pub use commit_proof::WalEnd;
pub use comparisons::{
    COMPARE_ROLE, COMPARISON_LEVEL, ComparisonRecord, DataDifference, Rotation, TablePosition,
};
pub use departure::{Departure, LEFT_ARCHIVE_PREFIX, LastPrimary};
pub use events::{Event, EventKind};
pub use failover_risk::{FailoverRisk, failover_risk};
pub use feature_level::{FEATURE_LEVEL, GateDecision};
pub use fencing::self_fencing_proof;
pub use fencing::{ManualFence, StonithMode, StonithProof};
pub use fitness::{Candidates, Exclusion, Fitness, Rank, Replication};
pub use handover_checks::{PrimaryCondition, check_would_start};
pub use outcome::{Applied, Rejected};
pub use pooler_pause::{POOLER_PAUSE_LEVEL, PoolerDatabases, PoolerPause};
pub use procedure::*;
pub use quorum::{Pledged, Quorum, Replica};
pub use record::{
    ClusterRecord, InitialState, KnownRepository, PortableState, RECORD_LEVEL, RecordId, STORED_SECRET_LEVEL,
    StoredSecret,
};
pub use redaction::{RedactedSettings, UnknownSecret, redact_record};
pub use removal::{Membership, RemovalStep};
pub use requested_change::{CHANGE_LEVEL, RequestedChange};
pub use restarts::{RESTART_IN_EPOCH_LEVEL, RestartCommand, RestartOutcome, RestartTimes, RollingRestart};
pub use restore::{
    InPlaceRestore, PastRestore, RestoreCommand, RestorePhase, RestorePoint, RestoreReached, RestoreTarget,
    RestoredTimeline, Restores, StopPoint,
};
pub use rollout::{
    CancelFilter, PastRollout, ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX, Rollout, RolloutCommand, RolloutLimits,
    RolloutPhase, RolloutPlan, RolloutStep, Rollouts, StepClass, StepIntent, StepReport,
};
pub use scheduled_jobs::{
    DrilledBackup, JobCommand, JobKind, JobOutcome, JobRecord, JobRequest, JobRun, ScheduledJobs,
};
pub use scheduled_switchover::PlannedSwitchover;
pub use server_settings::{ServerSettings, SettingChange};
pub use settings::{BackupSourceRule, Settings, SettingsError, SyncMode, SyncSite};
pub use settings_history::SettingsVersion;
pub use settings_keys::{AssignError, BadValueReason, SETTING_KEYS, SettingKey};
pub use site::{SiteCommand, SitePhase, SourceSite, StandbyClusterState};
pub use slot_fates::{LocalSlot, LocalSlotKind, SlotPlan};
pub use state::{
    ClusterState, EpochRecord, ManualFailoverRequest, Member, MemberKind, Pause, Promotion, Secrets,
    Switchover, SwitchoverOutcome, SwitchoverPhase,
};
pub use successor::NoSuccessor;
pub use switchover_target::{CheckedTarget, SwitchoverPolicy, TARGET_MAX_AGE, TargetError};
pub use sync_rule::SyncRule;
pub use sync_standbys::{AUTO, auto_standby_count};
pub use tags::{KNOWN_TAGS, KnownTag, normalize_tag, parse_delay_ms};
pub use upgrade::{UPGRADE_LEVEL, Upgrade, UpgradeCommand, UpgradePhase, UpgradeRequest};
pub use upgrade_differing_rows::{DIFFERING_ROWS_LEVEL, DifferingTables, RowFinding};
pub use upgrade_in_place::TransferMode;
pub use upgrade_inheritance::{ARCHIVE_PARAMETERS, Inheritance, Predecessor};
pub use upgrade_options::{NO_BACKUP, UPGRADE_OPTIONS_LEVEL, UpgradeHealth, UpgradeOptions, UpgradeUpdate};
pub use voters::LeaseVoters;

/// The parameter with the operator's `archive_command`, which runs in addition to pgctl's own archiving.
pub const KEPT_ARCHIVE_COMMAND: &str = "pgctl.archive_command";

/// A JSON object with a label for each event kind and cause whose ID does not explain itself. Any other ID is shown
/// with spaces for its hyphens.
pub const EVENT_LABELS: &str = include_str!("event_labels.json");
