//! The table of cluster settings by name. The `[bootstrap]` section of `node.toml`, `pgctl config` and the reference
//! page are all derived from it.
//!
//! Some descriptions refer to the *lease*, the time-limited permission to be primary. A voter that renews it gives a
//! *promise* to support no other primary for a fixed time. An *epoch* is the numbered period of one primary, and a
//! *fence receipt* is an agent's confirmation that its server has stopped.

use super::{
    AUTO, BackupSourceRule, ServerSettings, Settings, SettingsError, StonithMode, SyncMode, SyncSite,
};
use crate::schedule::{Schedule, ScheduleError};
use crate::service::ServiceFailover;
use crate::timing::TimingProfile;
use std::collections::BTreeMap;
use units::{Unit, ValueError};

/// The definition of one cluster setting.
pub struct SettingKey {
    /// The name, such as `sync_mode` or `timing.lease_ms`.
    pub name: &'static str,
    /// The valid values, with their unit.
    pub allowed: &'static str,
    /// The description for users.
    pub doc: &'static str,
    get: fn(&Settings) -> String,
    /// Stores the value given as text. Returns `false` if the text is invalid.
    set: fn(&mut Settings, &str) -> bool,
}

/// The reason why a value could not be assigned to a setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AssignError {
    /// There is no setting of that name.
    #[error("unrecognized setting \"{key}\" (for a PostgreSQL parameter, use \"postgres.{key}\")")]
    UnknownKey { key: String },
    /// The value is malformed.
    #[error("invalid value \"{value}\" for setting \"{key}\": {reason}")]
    BadValue {
        key: String,
        value: String,
        reason: BadValueReason,
    },
    /// The value is well formed but out of range.
    #[error(transparent)]
    Invalid(#[from] SettingsError),
}

/// The reason why a setting's value is malformed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadValueReason {
    /// The value is not a schedule.
    #[error(transparent)]
    Schedule(#[from] ScheduleError),
    /// The value is not a duration, size or rate.
    #[error(transparent)]
    Quantity(#[from] ValueError),
    /// The value is not among those that `allowed` describes.
    #[error("must be {allowed}")]
    NotAllowed { allowed: &'static str },
}

/// Defines a numeric setting from its name, its valid values, its description and its field in `Settings`.
macro_rules! number {
    ($name:literal, $allowed:literal, $doc:literal, $($field:ident).+) => {
        SettingKey {
            name: $name,
            allowed: $allowed,
            doc: $doc,
            get: |settings| settings.$($field).+.to_string(),
            set: |settings, text| text.trim().parse().map(|number| settings.$($field).+ = number).is_ok(),
        }
    };
}

/// Every setting except the version, in display order.
pub const SETTING_KEYS: &[SettingKey] = &[
    SettingKey {
        name: "timing",
        allowed: "lan-fastest, lan-fast, default or wan",
        doc: "Lease timing profile. The five `timing.` settings set its parameters individually.",
        get: |settings| {
            let profile = TimingProfile::ALL
                .into_iter()
                .find(|profile| profile.timing() == settings.timing);
            profile.map_or("custom", TimingProfile::name).to_owned()
        },
        set: |settings, text| {
            let profile = TimingProfile::ALL
                .into_iter()
                .find(|profile| profile.name() == text.trim());
            profile
                .map(|profile| settings.timing = profile.timing())
                .is_some()
        },
    },
    number!(
        "timing.renew_ms",
        "a duration (default unit: ms), at most a quarter of lease_ms",
        "Interval at which the primary renews its lease.",
        timing.renew_ms
    ),
    number!(
        "timing.lease_ms",
        "a duration (default unit: ms)",
        "How long the primary may accept writes after sending a renewal that a majority acknowledged.",
        timing.lease_ms
    ),
    number!(
        "timing.fence_ms",
        "a duration (default unit: ms)",
        "Maximum time between lease expiration and the last reply that can leave the node.",
        timing.fence_ms
    ),
    number!(
        "timing.promise_ms",
        "a duration (default unit: ms), 100ms to 10min, above lease_ms + fence_ms",
        "How long a voter's promise lasts after it acknowledges a renewal.",
        timing.promise_ms
    ),
    number!(
        "timing.clock_error_ppm",
        "parts per million, below 1000000",
        "Maximum clock drift rate of a host.",
        timing.clock_error_ppm
    ),
    SettingKey {
        name: "sync_mode",
        allowed: "quorum, strict or async",
        doc: "Replication mode. `quorum`: commits wait for `sync_standbys` standbys. If too few remain, the \
         cluster records that, writes continue, and automatic failover is disabled until a standby is \
         in sync again. `strict`: writes block if too few remain. `async`: commits do not wait, and a \
         failover can lose `max_lag_bytes` of WAL, plus what a cut-off primary commits until its lease ends.",
        get: |settings| settings.sync_mode.name().to_owned(),
        set: |settings, text| {
            let mode = SyncMode::from_name(text.trim());
            mode.map(|mode| settings.sync_mode = mode).is_some()
        },
    },
    SettingKey {
        name: "sync_standbys",
        allowed: "auto, or a number, 1 to 16",
        doc: "Number of standbys that must flush a commit before it is acknowledged. `auto` tolerates the \
         simultaneous loss of the primary and other nodes while a majority of the data nodes survives: \
         1 for up to 4 data nodes, 2 for 5 or 6, and 3 for 7. Nodes tagged `nofailover` are not \
         counted. `pgctl config check` shows the result.",
        get: |settings| match settings.sync_standbys {
            AUTO => "auto".to_owned(),
            number => number.to_string(),
        },
        set: |settings, text| {
            let number = match text.trim() {
                "auto" => Some(AUTO),
                text => text.parse().ok().filter(|number| *number != AUTO),
            };
            number.map(|number| settings.sync_standbys = number).is_some()
        },
    },
    SettingKey {
        name: "sync_site",
        allowed: "any or other",
        doc: "Location of synchronous standbys, based on the `site` tag. `other` uses standbys outside the \
         primary's site while enough are available, so that losing a site loses no acknowledged \
         commit.",
        get: |settings| match settings.sync_site {
            SyncSite::Any => "any".to_owned(),
            SyncSite::Other => "other".to_owned(),
        },
        set: |settings, text| {
            settings.sync_site = match text.trim() {
                "any" => SyncSite::Any,
                "other" => SyncSite::Other,
                _ => return false,
            };
            true
        },
    },
    number!(
        "max_lag_bytes",
        "a size (default unit: bytes)",
        "Maximum amount of WAL that an automatic failover may lose in `async` mode.",
        max_lag_bytes
    ),
    number!(
        "sync_remove_after_ms",
        "a duration (default unit: ms), 100ms to 10min",
        "How long a standby may be unavailable before it is removed from the synchronous set.",
        sync_remove_after_ms
    ),
    number!(
        "sync_degrade_after_ms",
        "a duration (default unit: ms), 100ms to 10min",
        "In `quorum` mode, how long commits wait for a missing standby before the cluster records \
         degraded replication and resumes writes. A new primary waits at least 3 s.",
        sync_degrade_after_ms
    ),
    number!(
        "slot_budget_bytes",
        "a size (default unit: bytes), 64MB to 1PB",
        "Maximum amount of WAL that a replication slot may retain (`max_slot_wal_keep_size`).",
        slot_budget_bytes
    ),
    number!(
        "slot_wait_ms",
        "a duration (default unit: ms), 0 to 24h",
        "How long an automatic failover may wait for a responding node that has logical replication slots which the \
         other candidates lack. That includes a crashed primary that is restarting.",
        slot_wait_ms
    ),
    number!(
        "failover_pause_ms",
        "a duration (default unit: ms), 0 to 1h",
        "Maximum delay between consecutive automatic failovers. The delay is two seconds after a short \
         epoch and doubles with each further one. A failover with a fence receipt is not delayed.",
        failover_pause_ms
    ),
    number!(
        "switchover_deadline_ms",
        "a duration (default unit: ms), 1s to 1h",
        "How long a switchover may rehearse after its first checkpoint, and how long the old primary's \
         shutdown may make no progress. A rehearsal (a checkpoint and the target's replay) must finish \
         within a sixth of this time, or 1 s if that is longer.",
        switchover_deadline_ms
    ),
    number!(
        "hang_after_ms",
        "a duration (default unit: ms), 1s to 10min",
        "How long a primary may serve no one before it is fenced, provided that another node can take \
         over. The other voters judge lesser failures over three times this period, but at least 15 s.",
        hang_after_ms
    ),
    SettingKey {
        name: "service_failover",
        allowed: "on, alert or off",
        doc: "What happens when a majority of the voters cannot log in to the primary and commit. `on` \
         replaces it. `alert` only reports it. `off` also stops the probes, and closes their sessions.",
        get: |settings| settings.service_failover.name().to_owned(),
        set: |settings, text| {
            let mode = ServiceFailover::ALL
                .into_iter()
                .find(|mode| mode.name() == text.trim());
            mode.map(|mode| settings.service_failover = mode).is_some()
        },
    },
    number!(
        "io_stall_after_ms",
        "a duration (default unit: ms), 1s to 10min",
        "How long a 4 kB write to the data or WAL volume may take before the volume is considered \
         stalled. The primary then releases its lease if another node can be promoted, unless WAL still \
         grows (WAL volume) or queries still run (separate data volume).",
        io_stall_after_ms
    ),
    number!(
        "disk_reserve_bytes",
        "a size (default unit: bytes), 0 to 1TB; 0 disables",
        "Free space below which a volume is considered full, capped at 10% of the volume. A primary \
         with a full WAL volume switches over to a node with twice this much free space.",
        disk_reserve_bytes
    ),
    number!(
        "disk_ballast_bytes",
        "a size (default unit: bytes), 0 to 64GB; 0 disables",
        "Size of the ballast file on each volume, capped at 1% of the volume. The agent deletes the \
         file when the volume is full, so that the server can start and clean up, and recreates it \
         when space is available.",
        disk_ballast_bytes
    ),
    SettingKey {
        name: "stonith",
        allowed: "none, best_effort or required",
        doc: "Whether the other nodes power off the host of a failed primary, using the fence devices in \
         their `node.toml`. `best_effort`: failover does not wait for fencing. `required`: failover \
         waits until the device reports that the host is off, or the old primary confirms that its \
         server has stopped.",
        get: |settings| settings.stonith.name().to_owned(),
        set: |settings, text| {
            let mode = StonithMode::ALL
                .into_iter()
                .find(|mode| mode.name() == text.trim());
            mode.map(|mode| settings.stonith = mode).is_some()
        },
    },
    number!(
        "stonith_deadline_ms",
        "a duration (default unit: ms), 1s to 10min",
        "Timeout for one power-off attempt, including confirmation from the fence device.",
        stonith_deadline_ms
    ),
    number!(
        "stonith_pause_ms",
        "a duration (default unit: ms), 100ms to 10min",
        "Delay before retrying a failed power-off attempt.",
        stonith_pause_ms
    ),
    number!(
        "stonith_tries",
        "a number, 1 to 100",
        "Maximum number of power-off attempts in `best_effort` mode. `required` retries indefinitely.",
        stonith_tries
    ),
    SettingKey {
        name: "restart_schedule",
        allowed: "a schedule, as for backup_schedule",
        doc: "Schedule for a rolling restart of servers with pending settings or updated binaries, as with \
         `pgctl restart --pending`. The restart begins within ten minutes of the scheduled time.",
        get: |settings| settings.restart_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.restart_schedule, text),
    },
    SettingKey {
        name: "backup_schedule",
        allowed: "`every 6h`, or `@daily` or a cron expression with an optional time zone; empty disables",
        doc: "Schedule for base backups. One node takes the backup, preferably a standby. If that node \
         fails, another node retries.",
        get: |settings| settings.backup_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.backup_schedule, text),
    },
    number!(
        "backup_full_every",
        "1 to 100",
        "Take a full backup every N scheduled backups and incremental backups in between. With 1, every \
         backup is full. Requested backups and the first backup after a failed attempt are always full.",
        backup_full_every
    ),
    SettingKey {
        name: "drill_schedule",
        allowed: "a schedule, as for backup_schedule",
        doc: "Schedule for restore drills. A drill restores the latest backup into a temporary directory on \
         a standby's node, then tests point-in-time recovery from an older backup. Drills rotate \
         through the repositories.",
        get: |settings| settings.drill_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.drill_schedule, text),
    },
    SettingKey {
        name: "drill_sql",
        allowed: "SQL; empty disables",
        doc: "Additional SQL to run on the restored server during a drill. An error fails the drill. The \
         returned rows are stored with the drill's result.",
        get: |settings| settings.drill_sql.clone(),
        set: |settings, text| {
            text.clone_into(&mut settings.drill_sql);
            true
        },
    },
    SettingKey {
        name: "drill_database",
        allowed: "the name of a database",
        doc: "Database in which `drill_sql` runs.",
        get: |settings| settings.drill_database.clone(),
        set: |settings, text| {
            text.trim().clone_into(&mut settings.drill_database);
            !settings.drill_database.is_empty()
        },
    },
    number!(
        "drill_compare_ms",
        "a duration (default unit: ms), at most 1 day",
        "How long a drill may read the primary's tables, to compare them with the restored backup or a \
         standby. The next drill continues with the remaining tables. With 0, scheduled drills do not \
         compare, and `pgctl backup drill` reads for 5 minutes. The comparison holds back VACUUM \
         for that time.",
        drill_compare_ms
    ),
    SettingKey {
        name: "dump_schedule",
        allowed: "a schedule, as for backup_schedule",
        doc: "Schedule for logical dumps with `pg_dump`, taken from a standby if one is available.",
        get: |settings| settings.dump_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.dump_schedule, text),
    },
    SettingKey {
        name: "dump_databases",
        allowed: "comma-separated database names; empty selects all databases and global objects",
        doc: "Databases included in scheduled dumps.",
        get: |settings| settings.dump_databases.clone(),
        set: |settings, text| {
            let names = text.split(',').map(str::trim).filter(|name| !name.is_empty());
            settings.dump_databases = names.collect::<Vec<_>>().join(",");
            true
        },
    },
    number!(
        "dump_keep",
        "a number; 0 keeps all",
        "Number of scheduled dump runs to keep. Older dumps are deleted when the next run finishes.",
        dump_keep
    ),
    number!(
        "dump_jobs",
        "1 to 16",
        "Number of parallel connections per database in a scheduled dump. With more than one, the dump \
         is staged next to the data directory, which requires free space equal to the database size.",
        dump_jobs
    ),
    SettingKey {
        name: "expire_schedule",
        allowed: "a schedule, as for backup_schedule",
        doc: "Schedule for applying each repository's `retention` policy. A run marks expired objects and \
         deletes those whose grace period has ended.",
        get: |settings| settings.expire_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.expire_schedule, text),
    },
    SettingKey {
        name: "verify_schedule",
        allowed: "a schedule, as for backup_schedule",
        doc: "Schedule for verifying `verify_share_percent` of each repository, a different part each time. \
         Damaged or missing objects are repaired from another repository. Remaining damage raises \
         `verify-alarm`.",
        get: |settings| settings.verify_schedule.clone(),
        set: |settings, text| set_schedule(&mut settings.verify_schedule, text),
    },
    number!(
        "verify_share_percent",
        "percent, 1 to 100",
        "Percentage of each repository read by a scheduled verification. A value of 5 covers the \
         repository in 20 runs.",
        verify_share_percent
    ),
    number!(
        "wal_queue_max_bytes",
        "a size (default unit: bytes), 256MB to 1PB; 0 disables",
        "Maximum amount of unarchived WAL on a node. Above it, the oldest segments that cannot be \
         archived are discarded, the gap in the WAL archive is recorded, and a full backup is \
         requested. Without a limit, WAL can fill the disk.",
        wal_queue_max_bytes
    ),
    number!(
        "backup_window_minutes",
        "a duration (default unit: min), 1min to 1d",
        "How late a scheduled job may start. After that, the job is skipped until its next scheduled \
         time.",
        backup_window_minutes
    ),
    number!(
        "backup_jitter_minutes",
        "a duration (default unit: min), less than backup_window_minutes",
        "Maximum delay added to the start of a scheduled job. The delay varies by cluster and by run.",
        backup_jitter_minutes
    ),
    SettingKey {
        name: "backup_from",
        allowed: "prefer-standby, standby-only or any",
        doc: "Source server for scheduled backups. `prefer-standby` uses the primary only if there is no \
         other data node, or if no standby is eligible for ten minutes. `any` uses the primary \
         immediately if no standby is eligible.",
        get: |settings| settings.backup_from.name().to_owned(),
        set: |settings, text| {
            let rule = BackupSourceRule::ALL
                .into_iter()
                .find(|rule| rule.name() == text.trim());
            rule.map(|rule| settings.backup_from = rule).is_some()
        },
    },
    number!(
        "backup_lag_bytes",
        "a size (default unit: bytes), 0 to 1PB",
        "Maximum replication lag of a standby used as a backup source.",
        backup_lag_bytes
    ),
    number!(
        "backup_rate_mb",
        "megabytes per second, 0 to 1000; 0 is unlimited",
        "Maximum rate at which a scheduled backup reads from the server.",
        backup_rate_mb
    ),
];

/// Stores a schedule. This always succeeds, because `assign` has already checked the text with `normalize`.
fn set_schedule(schedule: &mut String, normalized: &str) -> bool {
    normalized.clone_into(schedule);
    true
}

/// Converts user input to the stored form. The last word of a setting's name determines its type and unit.
fn normalize(key: &str, text: &str) -> Result<String, BadValueReason> {
    let unit = match key.rsplit('_').next() {
        Some("schedule") => return Ok(Schedule::normalize(text)?),
        Some("ms") => Unit::Milliseconds,
        Some("minutes") => Unit::Minutes,
        Some("bytes") => Unit::Bytes,
        Some("mb") => Unit::MegabytesPerSecond,
        _ => return Ok(text.to_owned()),
    };
    Ok(unit.parse(text)?.to_string())
}

impl SettingKey {
    /// Returns this setting's value in `settings`, in the form that [`Settings::assign`] accepts.
    #[must_use]
    pub fn value(&self, settings: &Settings) -> String {
        (self.get)(settings)
    }
}

impl Settings {
    /// Sets `key` to the value `text`. Does not validate the resulting settings, because several may have to change
    /// together.
    ///
    /// # Errors
    /// The setting does not exist, or the value is malformed.
    pub fn assign(&mut self, key: &str, text: &str) -> Result<(), AssignError> {
        self.assign_with(key, text, normalize)
    }

    /// Like [`Settings::assign`], for a value that another cluster has stored. It does not look up time zones, so every
    /// node gets the same result.
    pub(super) fn assign_stored(&mut self, key: &str, text: &str) -> Result<(), AssignError> {
        self.assign_with(key, text, |key, text| match key.ends_with("_schedule") {
            true => Ok(Schedule::parse(text).map(|_| text.to_owned())?),
            false => normalize(key, text),
        })
    }

    fn assign_with(
        &mut self,
        key: &str,
        text: &str,
        normalize: fn(&str, &str) -> Result<String, BadValueReason>,
    ) -> Result<(), AssignError> {
        if ServerSettings::has_key(key) {
            self.postgres.set(key, Some(text));
            return Ok(());
        }
        let Some(setting) = SETTING_KEYS.iter().find(|setting| setting.name == key) else {
            return Err(AssignError::UnknownKey { key: key.to_owned() });
        };
        let invalid = |reason| AssignError::BadValue {
            key: key.to_owned(),
            value: text.to_owned(),
            reason,
        };
        if (setting.set)(self, &normalize(key, text).map_err(invalid)?) {
            Ok(())
        } else {
            Err(invalid(BadValueReason::NotAllowed {
                allowed: setting.allowed,
            }))
        }
    }

    /// Returns whether any schedule has a time zone, which requires [`crate::schedule::TIME_ZONE_LEVEL`].
    pub(super) fn uses_time_zones(&self) -> bool {
        SETTING_KEYS
            .iter()
            .filter(|key| key.name.ends_with("_schedule"))
            .filter_map(|key| Schedule::parse(&key.value(self)).ok().flatten())
            .any(|schedule| schedule.zone().is_some())
    }

    /// Resets `key` to its default, or removes it if it is a PostgreSQL setting.
    ///
    /// # Errors
    /// The setting does not exist.
    pub fn unassign(&mut self, key: &str) -> Result<(), AssignError> {
        if ServerSettings::has_key(key) {
            self.postgres.set(key, None);
            return Ok(());
        }
        match SETTING_KEYS.iter().find(|setting| setting.name == key) {
            Some(setting) => self.assign(key, &setting.value(&Settings::default())),
            None => Err(AssignError::UnknownKey { key: key.to_owned() }),
        }
    }

    /// Returns every setting with its value, in the form that [`Settings::assign`] accepts. Omits the `timing` profile,
    /// which is derived from its parameters.
    #[must_use]
    pub fn to_map(&self) -> BTreeMap<String, String> {
        let cluster_settings = SETTING_KEYS.iter().filter(|setting| setting.name != "timing");
        let cluster_settings = cluster_settings.map(|setting| (setting.name.to_owned(), setting.value(self)));
        cluster_settings.chain(self.postgres.named()).collect()
    }
}

#[cfg(test)]
mod tests;
