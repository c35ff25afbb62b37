//! The replicated state, the commands that change it, and the state machine that applies them.
//!
//! Invariants:
//!
//! * **I-1** `epoch` never decreases, and increases by one with each accepted [`EpochChange`].
//! * **I-2** An epoch has one lease holder, and a timeline number is reserved for only one epoch.
//! * **I-3** `sync` lists every rule under which a commit may have been acknowledged that no later rule covers yet. It
//!   is never empty after the first grant.
//! * **I-4** [`ClusterState::apply`] is total and deterministic: it accepts or rejects every command, and never panics.

mod access;
mod apply;
mod clients;
mod command;
mod duties;
mod fencing;
pub mod gate;
mod inheritance;
mod level;
mod lineage;
mod members;
mod numbers;
mod orders;
mod past_settings;
mod planned;
mod pooler_pause;
mod present;
mod procedure;
mod purpose;
mod quorum;
mod removal;
mod restarts;
mod restore;
mod risk;
mod rollout;
mod rollout_acts;
mod server_settings;
mod settings;
mod settings_keys;
mod site;
mod standbys;
mod state;
mod sync_rule;
mod sync_walk;
mod target;
mod upgrade;
mod upgrade_in_place;
mod upgrade_options;
mod voters;

pub use access::{AccessChange, Accesses, Granted};
pub use apply::{Applied, Rejected};
pub use clients::Admission;
pub use command::{Cause, Command, EpochChange, Release, UNKNOWN_LOSS};
pub use duties::{Drilled, Duties, Duty, DutyChange, DutyKind, DutyOrder, DutyOutcome, DutyRecord};
pub(crate) use fencing::own_word;
pub use fencing::{HandFence, StonithMode, StonithProof};
pub use inheritance::{ARCHIVE_PARAMETERS, Inheritance, Predecessor};
pub use level::{Decided, FEATURE_LEVEL};
pub use past_settings::PastSettings;
pub use planned::PlannedSwitchover;
pub use pooler_pause::{POOLER_PAUSE_LEVEL, PoolerDatabases, PoolerPause};
pub use procedure::*;
pub use purpose::{KNOWN_TAGS, KnownTag, normalize_tag};
pub use quorum::{Pledged, Quorum, Replica};
pub use removal::{Membership, RemovalStep};
pub use restarts::{RestartAct, RestartOrder, RestartOutcome};
pub use restore::{
    InPlaceRestore, PastRestore, RestoreAct, RestorePhase, RestorePoint, RestoreReached, RestoreTarget,
    RestoredLine, Restores,
};
pub use risk::{FailoverRisk, failover_risk};
pub use rollout::{
    CancelOnly, PastRollout, ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX, Rollout, RolloutAct, RolloutLimits,
    RolloutPhase, RolloutPlan, RolloutStep, Rollouts, StepClass, StepIntent, StepReport,
};
pub use server_settings::{ServerSettings, SettingChange};
pub use settings::{BackupSourceRule, Settings, SettingsError, SyncMode, SyncSite};
pub use settings_keys::{AssignError, SETTING_KEYS, SettingKey, sync_mode_name};
pub use site::{Following, OtherSite, SiteAct, SitePhase};
pub use standbys::{AUTO, standbys_for};
pub use state::{
    ClusterState, EpochRecord, Event, FailoverOrder, Member, MemberKind, Pause, Promotion, Secrets,
    Switchover, SwitchoverOutcome, SwitchoverPhase,
};
pub use sync_rule::SyncRule;
pub use target::{TARGET_MAX_AGE, Unfit, choose_target, fit_for_switchover, keeps_all_slots};
pub use upgrade::{UPGRADE_LEVEL, Upgrade, UpgradeAct, UpgradeOrder, UpgradePhase};
pub use upgrade_in_place::Transfer;
pub use upgrade_options::{NO_BACKUP, UPGRADE_GATE_LEVEL, UpgradeHealth, UpgradeOptions, UpgradeUpdate};
pub use voters::LeaseVoters;
