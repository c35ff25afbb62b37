//! The cluster settings (`pgctl config`), their defaults and their validation.
//!
//! The *lease* is the time-limited permission to be primary, and the lease holder is the node that has it. The
//! *synchronous set* is the standbys that can confirm a commit. The *feature level* is the protocol version that all
//! agents understand.

use super::{AUTO, ServerSettings, StonithMode};
use crate::service::ServiceFailover;
use crate::timing::{Timing, TimingProfile};
use crate::wire_names::wire_names;
use serde::{Deserialize, Serialize};

/// The replication mode: which standbys a commit waits for, and when automatic failover is possible.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyncMode {
    /// Commits wait for any `k` standbys (`ANY k`). If too few remain, the cluster first records that it is degraded,
    /// and writes then continue without a standby. Automatic failover is unavailable until a standby is in sync again.
    Quorum,
    /// Commits wait for any `k` standbys (`ANY k`), and block if too few remain.
    Strict,
    /// Commits wait for no standby. A failover may lose up to `max_lag_bytes`.
    Async,
}

wire_names!(SyncMode {
    Quorum => "quorum",
    Strict => "strict",
    Async => "async",
});

/// The sites from which synchronous standbys are chosen. A node's site, such as its data center, is given by a tag.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum SyncSite {
    /// Any site.
    #[default]
    Any,
    /// A site other than the primary's, while enough standbys are available there. Losing a site then loses no
    /// acknowledged commit.
    Other,
}

impl SyncSite {
    /// The default is not serialized, so that older agents can read the settings.
    #[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
    fn is_any(&self) -> bool {
        *self == SyncSite::Any
    }
}

/// Which server a scheduled backup is taken from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum BackupSourceRule {
    /// A standby. Falls back to the primary if there is no other node, or if no standby is usable for a while.
    PreferStandby,
    /// Never the primary.
    StandbyOnly,
    /// A standby, or immediately the primary if no standby is usable.
    Any,
}

impl BackupSourceRule {
    pub const ALL: [BackupSourceRule; 3] = [
        BackupSourceRule::PreferStandby,
        BackupSourceRule::StandbyOnly,
        BackupSourceRule::Any,
    ];

    /// Returns the name used in settings.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            BackupSourceRule::PreferStandby => "prefer-standby",
            BackupSourceRule::StandbyOnly => "standby-only",
            BackupSourceRule::Any => "any",
        }
    }
}

/// The cluster settings, which `pgctl config` changes. They are the same on every node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Settings {
    /// Incremented by each change. A change must specify the version that it is based on.
    pub version: u64,
    /// The lease timing parameters.
    pub timing: Timing,
    /// The replication mode.
    pub sync_mode: SyncMode,
    /// How many standbys must have a commit (`k`), 1 to 16. The value `AUTO` (0) derives it from the number of data
    /// nodes.
    pub sync_standbys: u32,
    /// In `async` mode, the most WAL that an automatic failover may lose.
    pub max_lag_bytes: u64,
    /// How long a standby may be absent before it is removed from the synchronous set.
    pub sync_remove_after_ms: u64,
    /// How long commits may wait for a missing standby before `quorum` mode degrades.
    pub sync_degrade_after_ms: u64,
    /// The most WAL that a replication slot may retain (`max_slot_wal_keep_size`).
    pub slot_budget_bytes: u64,
    /// The maximum delay between consecutive automatic failovers. The delay is two seconds after the first short-lived
    /// primary, and doubles with each further one. It is skipped if the old primary's agent confirms that its server
    /// has stopped.
    pub failover_pause_ms: u64,
    /// The time limit for preparing a switchover, and for stopping the old primary.
    pub switchover_deadline_ms: u64,
    /// How long a server may serve no one before it counts as hung.
    pub hang_after_ms: u64,
    /// How long a write may take before the disk counts as stalled.
    pub io_stall_after_ms: u64,
    /// A volume counts as full below this much free space, or a tenth of its size if that is less; 0 disables the
    /// check.
    pub disk_reserve_bytes: u64,
    /// The size of the ballast file on each volume, at most a hundredth of the volume; 0 disables it. The file reserves
    /// space that the agent frees when the volume is full.
    pub disk_ballast_bytes: u64,
    /// Whether the other nodes power off the machine of a lease holder whose lease has expired. This is known as
    /// STONITH.
    pub stonith: StonithMode,
    /// The time limit for one power-off attempt, until the device reports that the machine is off.
    pub stonith_deadline_ms: u64,
    /// The delay after a failed power-off attempt.
    pub stonith_pause_ms: u64,
    /// The number of attempts in `best_effort` mode, 1 to 100. `required` mode has no limit.
    pub stonith_tries: u32,
    /// The [schedule](crate::schedule::Schedule) of backups. Like the other schedules, it is disabled if empty.
    pub backup_schedule: String,
    /// The length of a scheduled backup chain, including its full backup, 1 to 100. With 1, all backups are full.
    pub backup_full_every: u32,
    /// The schedule of restore drills: test restores into a temporary directory.
    pub drill_schedule: String,
    /// Additional SQL to run on a drill's restored server, if not empty. An error fails the drill.
    pub drill_sql: String,
    /// The database in which `drill_sql` runs.
    pub drill_database: String,
    /// How long a comparison may read the primary's tables. With 0, scheduled drills do not compare. Other values
    /// require feature level 4.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub drill_compare_ms: u64,
    /// The schedule of logical dumps.
    pub dump_schedule: String,
    /// The databases to dump, separated by commas. If empty, all databases and the globals are dumped.
    pub dump_databases: String,
    /// The number of scheduled dump runs to retain; 0 retains all.
    pub dump_keep: u32,
    /// The number of parallel connections per database dump, 1 to 16.
    pub dump_jobs: u32,
    /// The schedule on which the repositories' retention policies are applied.
    pub expire_schedule: String,
    /// The schedule of repository verification.
    pub verify_schedule: String,
    /// The percentage of each repository that one verification reads, 1 to 100.
    pub verify_share_percent: u32,
    /// The most WAL that may wait to be archived on a node before the oldest is discarded; 0 never discards.
    pub wal_queue_max_bytes: u64,
    /// How long after its due time a scheduled job may still start.
    pub backup_window_minutes: u64,
    /// The maximum delay of a job's start within that window. It differs for each cluster and due time.
    pub backup_jitter_minutes: u64,
    /// Which server a scheduled backup is taken from.
    pub backup_from: BackupSourceRule,
    /// The maximum lag of a standby from which a backup is taken.
    pub backup_lag_bytes: u64,
    /// The read rate limit of a scheduled backup, in MB per second; 0 is unlimited.
    pub backup_rate_mb: u32,
    /// The sites from which synchronous standbys are chosen. Requires feature level 2.
    #[serde(default, skip_serializing_if = "SyncSite::is_any")]
    pub sync_site: SyncSite,
    /// The cluster-wide PostgreSQL settings. Requires feature level 2.
    #[serde(default, skip_serializing_if = "ServerSettings::is_empty")]
    pub postgres: ServerSettings,
    /// The schedule on which servers with a pending restart are restarted. Requires feature level 2.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub restart_schedule: String,
    /// What happens to a primary on which the other voters cannot commit. Requires feature level 5.
    #[serde(default, skip_serializing_if = "ServiceFailover::is_on")]
    pub service_failover: ServiceFailover,
    /// How long a failover waits for a node that has logical slots which the others lack. Requires feature level 5.
    #[serde(default = "default_slot_wait", skip_serializing_if = "is_default_slot_wait")]
    pub slot_wait_ms: u64,
}

/// The settings that need feature level 5.
const LEVEL_5_KEYS: [&str; 2] = ["service_failover", "slot_wait_ms"];

fn default_slot_wait() -> u64 {
    30_000
}

#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_default_slot_wait(ms: &u64) -> bool {
    *ms == default_slot_wait()
}

/// The default is not serialized, so that older agents can read the settings.
#[allow(clippy::trivially_copy_pass_by_ref, reason = "serde passes a reference")]
fn is_zero(ms: &u64) -> bool {
    *ms == 0
}

impl Default for Settings {
    fn default() -> Self {
        Settings {
            version: 0,
            timing: TimingProfile::Default.timing(),
            sync_mode: SyncMode::Quorum,
            sync_standbys: AUTO,
            max_lag_bytes: 1 << 20,
            sync_remove_after_ms: 1_000,
            sync_degrade_after_ms: 1_500,
            slot_budget_bytes: 16 << 30,
            failover_pause_ms: 30_000,
            switchover_deadline_ms: 30_000,
            hang_after_ms: 5_000,
            io_stall_after_ms: 3_000,
            disk_reserve_bytes: 64 << 20,
            disk_ballast_bytes: 64 << 20,
            stonith: StonithMode::None,
            stonith_deadline_ms: 20_000,
            stonith_pause_ms: 2_000,
            stonith_tries: 3,
            backup_schedule: String::new(),
            backup_full_every: 1,
            drill_schedule: String::new(),
            drill_sql: String::new(),
            drill_database: "postgres".to_owned(),
            drill_compare_ms: 0,
            dump_schedule: String::new(),
            dump_databases: String::new(),
            dump_keep: 0,
            dump_jobs: 1,
            expire_schedule: String::new(),
            verify_schedule: String::new(),
            verify_share_percent: 5,
            wal_queue_max_bytes: 0,
            backup_window_minutes: 360,
            backup_jitter_minutes: 0,
            backup_from: BackupSourceRule::PreferStandby,
            backup_lag_bytes: 256 << 20,
            backup_rate_mb: 0,
            sync_site: SyncSite::Any,
            postgres: ServerSettings::default(),
            restart_schedule: String::new(),
            service_failover: ServiceFailover::On,
            slot_wait_ms: default_slot_wait(),
        }
    }
}

/// A setting that cannot be accepted.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SettingsError {
    /// The lease timing violates a safety or liveness constraint. `arithmetic` shows the constraint with the actual
    /// values.
    #[error(
        "invalid lease timing: {rule} ({arithmetic}); choose a profile (lan-fastest, lan-fast, default, wan) or \
         increase \"promise_ms\""
    )]
    Timing { rule: String, arithmetic: String },
    /// A schedule is invalid.
    #[error("invalid schedule \"{value}\" for setting \"{key}\": {error}")]
    Schedule {
        key: &'static str,
        value: String,
        error: crate::schedule::ScheduleError,
    },
    /// A number is out of its range.
    #[error("{key} = {value} is out of range: it must be {range}")]
    OutOfRange {
        key: &'static str,
        value: u64,
        range: &'static str,
    },
    /// A PostgreSQL setting cannot be written to the configuration files.
    #[error("{key}: {why}")]
    Server { key: String, why: &'static str },
}

/// Checks that `value` is in `low..=high`. `range` describes that range in the error message.
fn within(
    key: &'static str,
    value: u64,
    low: u64,
    high: u64,
    range: &'static str,
) -> Result<(), SettingsError> {
    if (low..=high).contains(&value) {
        Ok(())
    } else {
        Err(SettingsError::OutOfRange { key, value, range })
    }
}

impl Settings {
    /// Returns whether agents of feature level 1 can read these settings.
    pub(super) fn is_known_to_level_1(&self) -> bool {
        self.postgres.is_empty() && self.sync_site == SyncSite::Any && self.restart_schedule.is_empty()
    }

    /// Returns whether agents of feature level 4 can read these settings.
    pub(super) fn is_known_to_level_4(&self) -> bool {
        self.service_failover.is_on() && is_default_slot_wait(&self.slot_wait_ms)
    }

    /// Like `is_known_to_level_4`, for settings by name.
    pub(super) fn are_known_to_level_4(values: &std::collections::BTreeMap<String, String>) -> bool {
        let defaults = Settings::default().to_map();
        let is_default = |key: &str| {
            values
                .get(key)
                .is_none_or(|value| defaults.get(key) == Some(value))
        };
        LEVEL_5_KEYS.into_iter().all(is_default)
    }

    /// Like `to_map`, without the keys that an agent of feature level `level` would reject.
    pub(super) fn to_map_for_level(&self, level: u64) -> std::collections::BTreeMap<String, String> {
        let mut settings = self.to_map();
        if level < crate::service::SERVICE_LEVEL {
            settings.retain(|key, _| !LEVEL_5_KEYS.contains(&key.as_str()));
        }
        settings
    }

    /// Rejects unsafe or out-of-range values.
    ///
    /// # Errors
    /// Returns the first invalid setting, with its permitted values.
    pub fn validate(&self) -> Result<(), SettingsError> {
        if let Some(broken) = self.timing.check().into_iter().find(|check| !check.holds) {
            return Err(SettingsError::Timing {
                rule: broken.rule,
                arithmetic: broken.arithmetic,
            });
        }
        self.validate_failover_settings()?;
        self.validate_schedules()?;
        self.validate_backup_settings()?;
        self.postgres.validate()
    }

    fn validate_failover_settings(&self) -> Result<(), SettingsError> {
        within(
            "timing.promise_ms",
            self.timing.promise_ms,
            100,
            600_000,
            "100 to 600000",
        )?;
        let standbys = u64::from(self.sync_standbys);
        within("sync_standbys", standbys, AUTO.into(), 16, "auto, or 1 to 16")?;
        within(
            "sync_remove_after_ms",
            self.sync_remove_after_ms,
            100,
            600_000,
            "100 to 600000",
        )?;
        within(
            "sync_degrade_after_ms",
            self.sync_degrade_after_ms,
            100,
            600_000,
            "100 to 600000",
        )?;
        within("slot_wait_ms", self.slot_wait_ms, 0, 86_400_000, "0 to 86400000")?;
        within(
            "slot_budget_bytes",
            self.slot_budget_bytes,
            64 << 20,
            1 << 50,
            "64 MiB to 1 PiB",
        )?;
        within(
            "failover_pause_ms",
            self.failover_pause_ms,
            0,
            3_600_000,
            "0 to 3600000",
        )?;
        within(
            "switchover_deadline_ms",
            self.switchover_deadline_ms,
            1_000,
            3_600_000,
            "1000 to 3600000",
        )?;
        within(
            "hang_after_ms",
            self.hang_after_ms,
            1_000,
            600_000,
            "1000 to 600000",
        )?;
        within(
            "io_stall_after_ms",
            self.io_stall_after_ms,
            1_000,
            600_000,
            "1000 to 600000",
        )?;
        within(
            "disk_reserve_bytes",
            self.disk_reserve_bytes,
            0,
            1 << 40,
            "0 to 1 TiB",
        )?;
        within(
            "disk_ballast_bytes",
            self.disk_ballast_bytes,
            0,
            64 << 30,
            "0 to 64 GiB",
        )?;
        within(
            "stonith_deadline_ms",
            self.stonith_deadline_ms,
            1_000,
            600_000,
            "1000 to 600000",
        )?;
        within(
            "stonith_pause_ms",
            self.stonith_pause_ms,
            100,
            600_000,
            "100 to 600000",
        )?;
        within("stonith_tries", u64::from(self.stonith_tries), 1, 100, "1 to 100")
    }

    fn validate_schedules(&self) -> Result<(), SettingsError> {
        for (key, value) in [
            ("restart_schedule", &self.restart_schedule),
            ("backup_schedule", &self.backup_schedule),
            ("drill_schedule", &self.drill_schedule),
            ("dump_schedule", &self.dump_schedule),
            ("expire_schedule", &self.expire_schedule),
            ("verify_schedule", &self.verify_schedule),
        ] {
            crate::schedule::Schedule::parse(value).map_err(|error| SettingsError::Schedule {
                key,
                value: value.clone(),
                error,
            })?;
        }
        Ok(())
    }

    fn validate_backup_settings(&self) -> Result<(), SettingsError> {
        let full_every = u64::from(self.backup_full_every);
        within("backup_full_every", full_every, 1, 100, "1 to 100")?;
        within(
            "drill_compare_ms",
            self.drill_compare_ms,
            0,
            86_400_000,
            "0 to 86400000",
        )?;
        within("dump_jobs", u64::from(self.dump_jobs), 1, 16, "1 to 16")?;
        let share = u64::from(self.verify_share_percent);
        within("verify_share_percent", share, 1, 100, "1 to 100")?;
        if self.wal_queue_max_bytes != 0 {
            let (low, high) = (256 << 20, 1 << 50);
            let range = "0, or 256 MiB to 1 PiB";
            within("wal_queue_max_bytes", self.wal_queue_max_bytes, low, high, range)?;
        }
        within(
            "backup_window_minutes",
            self.backup_window_minutes,
            1,
            1_440,
            "1 to 1440",
        )?;
        // The jitter must be shorter than the window, which was just checked to be at least 1.
        let max_jitter = self.backup_window_minutes - 1;
        within(
            "backup_jitter_minutes",
            self.backup_jitter_minutes,
            0,
            max_jitter,
            "less than backup_window_minutes",
        )?;
        within(
            "backup_lag_bytes",
            self.backup_lag_bytes,
            0,
            1 << 50,
            "0 to 1 PiB",
        )?;
        within(
            "backup_rate_mb",
            u64::from(self.backup_rate_mb),
            0,
            1_000,
            "0 to 1000",
        )
    }
}
