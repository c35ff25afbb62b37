//! Lists the PostgreSQL settings whose values the agent decides, each with the reason that is shown to the operator.
//!
//! The agent's value overrides the operator's. For some settings, such as `max_wal_senders`, the agent derives its
//! value from the operator's and only enforces a minimum. The *upstream* is the server that a standby replicates from.

mod list;

use crate::configuration::ManagedSetting;
use crate::configuration::certificates::conninfo_pairs;
use crate::configuration::conf_text::write_conninfo;
use crate::configuration::member_timeout;
use crate::data_directory::control_file::ControlData;
use crate::replication::logical_slots::SlotSettings;
use crate::{Credentials, InstanceConfig, ServerConf};
use list::SettingList;
use std::collections::BTreeMap;
use std::path::PathBuf;

/// Parameters for which the agent takes the operator's value into account wherever it is set. That includes the
/// configuration files of a server that existed before pgctl took it over.
pub const RESPECTED_PARAMETERS: [&str; 21] = [
    "archive_timeout",
    "max_connections",
    "max_locks_per_transaction",
    "max_prepared_transactions",
    "max_replication_slots",
    "max_wal_senders",
    "max_worker_processes",
    "password_encryption",
    "reserved_connections",
    "restore_command",
    "ssl",
    "ssl_cert_file",
    "ssl_key_file",
    "superuser_reserved_connections",
    "sync_replication_slots",
    "synchronous_commit",
    "wal_keep_size",
    "wal_level",
    "wal_log_hints",
    "wal_receiver_timeout",
    "wal_retrieve_retry_interval",
];
/// The first major version in which `restore_command` can be changed by a reload.
pub const RESTORE_COMMAND_RELOAD_VERSION: u32 = 14;
/// The first major version whose standbys can synchronize logical slots (`sync_replication_slots`).
pub const SLOT_SYNC_VERSION: u32 = 17;
/// The database that slot synchronization connects to.
pub const SLOT_SYNC_DATABASE: &str = "postgres";

impl ManagedSetting {
    /// Returns whether the operator's value applies on the primary, where subscriptions use it.
    pub fn yields_on_primary(&self) -> bool {
        matches!(self.name, "wal_receiver_timeout" | "wal_retrieve_retry_interval")
    }

    /// Returns whether the agent only raises this setting to a minimum, which also satisfies the operator's lower
    /// value.
    pub fn is_minimum(&self) -> bool {
        self.why == REASON_CAPACITY || self.name == "wal_keep_size"
    }
}

/// A placeholder parameter with no effect. A session that sees its new value proves that the `pg_hba.conf` entries
/// written with it are loaded.
pub const CLIENTS_PARAMETER: &str = "pgctl.clients";
/// A placeholder parameter with no effect. Another cluster reads it to learn whether this one can promote a node
/// automatically.
pub const STANDBY_CLUSTER_PARAMETER: &str = "pgctl.standby_cluster";

const REASON_CAPACITY: &str = "standbys, backups and pg_rewind need enough connections and slots";

/// Returns whether `synchronized_standby_slots` may name a slot that does not exist. In earlier minor versions, that
/// makes parallel queries fail. `version` is `server_version_num`.
pub(crate) fn accepts_missing_slot(version: u32) -> bool {
    matches!(version, 170_007..=179_999 | 180_001..)
}

/// The value of [`CLIENTS_PARAMETER`].
pub fn clients_value(conf: &ServerConf) -> &'static str {
    if conf.refuse_clients {
        "refused"
    } else {
        "admitted"
    }
}

/// Returns every managed setting with its value, in the order in which they are written to the file.
///
/// `config` is the node's fixed configuration, and `conf` the currently desired state of the server. `user_settings`
/// are the operator's values, `control` is the control file if there is one, and `version` is `server_version_num`.
pub fn managed_settings(
    config: &InstanceConfig,
    user_settings: &BTreeMap<String, String>,
    conf: &ServerConf,
    control: Option<&ControlData>,
    credentials: &Credentials,
    version: u32,
) -> Vec<ManagedSetting> {
    let major = version / 10_000;
    let mut list = SettingList {
        config,
        user_settings,
        conf,
        control,
        major,
        settings: Vec::new(),
    };
    list.add_identity();
    list.add_durability();
    list.add_capacity();
    list.add_wal_retention();
    let timeout_s = list.add_member_timeout();
    list.add_recovery(timeout_s);
    list.add_archiving();
    list.add_topology(primary_conninfo(config, conf, credentials, major, timeout_s));
    list.add_consumer_limit(version);
    list.settings
}

/// Returns the settings that logical slots and their copies need.
pub(crate) fn logical_slot_settings(
    needed: SlotSettings,
    user_settings: &BTreeMap<String, String>,
) -> impl Iterator<Item = ManagedSetting> {
    let synchronize = needed.synchronize.map(|is_on| ManagedSetting {
        name: "sync_replication_slots",
        value: if is_on { "on" } else { "off" }.to_owned(),
        why: "each standby that is not delayed keeps copies of the logical replication slots",
    });
    let by_operator = user_settings
        .get("sync_replication_slots")
        .is_some_and(|value| same_value("on", value));
    // Unless the agent decides on the synchronization, the operator's setting applies.
    let is_synchronizing = needed.synchronize.unwrap_or(by_operator);
    let feedback = (needed.feedback || is_synchronizing).then(|| ManagedSetting {
        name: "hot_standby_feedback",
        value: "on".to_owned(),
        why: "logical replication slot synchronization requires it",
    });
    synchronize.into_iter().chain(feedback)
}

/// The WAL receiver's password file, relative to the data directory. Backup tools omit files with this prefix. A base
/// backup of a standby thus cannot log in under that standby's name, and confirm commits in its place.
pub(crate) const PASSFILE: &str = "pgsql_tmp.pgctl.pass";
/// The password file of releases up to 0.5.0.
pub(crate) const FORMER_PASSFILE: &str = "pgctl.pass";

/// Returns the path of the WAL receiver's password file.
pub fn passfile(config: &InstanceConfig) -> PathBuf {
    config.data_dir.join(PASSFILE)
}

/// Returns the value of `primary_conninfo`, which is empty without an upstream. The WAL receiver tries the upstream
/// first, and then each of `other_upstreams`. Both ends drop the connection after `timeout_s` seconds of silence.
fn primary_conninfo(
    config: &InstanceConfig,
    conf: &ServerConf,
    credentials: &Credentials,
    major: u32,
    timeout_s: u32,
) -> String {
    let Some(upstream) = &conf.upstream else {
        return String::new();
    };
    let (mut host, mut port) = (upstream.host.clone(), upstream.port.to_string());
    for (other_host, other_port) in &conf.other_upstreams {
        host += &format!(",{other_host}");
        port += &format!(",{other_port}");
    }
    let timeout_ms = (timeout_s * 1000).to_string();
    // The second option bypasses the block on logins during a major upgrade. It is always set, because a change of this
    // value would restart the WAL receiver during a cutover.
    let options = [
        member_timeout::sender_options(timeout_s),
        super::login_block::bypass_options(),
    ]
    .join(" ");
    let mut pairs = vec![
        ("host", host.as_str()),
        ("port", &port),
        ("user", &credentials.replication_user),
        ("passfile", PASSFILE),
        ("application_name", &upstream.application_name),
        ("connect_timeout", "2"),
        ("keepalives_idle", "2"),
        ("keepalives_interval", "1"),
        ("keepalives_count", "3"),
        ("tcp_user_timeout", &timeout_ms),
        ("options", &options),
    ];
    // `outside` means that the upstream belongs to another cluster.
    if major >= SLOT_SYNC_VERSION && !upstream.outside {
        // Physical replication needs no database, but slot synchronization does.
        pairs.push(("dbname", SLOT_SYNC_DATABASE));
    }
    let tls_pairs = conninfo_pairs(config, credentials, upstream);
    pairs.extend(tls_pairs.iter().map(|(name, value)| match name.as_str() {
        // The keyword stays, because `parse_upstream` recognizes a server of another cluster by it.
        "target_session_attrs" if conf.source_may_be_standby => (name.as_str(), "any"),
        _ => (name.as_str(), value.as_str()),
    }));
    write_conninfo(&pairs)
}

/// Returns the logging defaults, which apply to parameters that the operator has not set.
pub fn log_defaults(config: &InstanceConfig) -> BTreeMap<&'static str, String> {
    let log_dir = config.sibling_path(".log").display().to_string();
    let pairs = [
        ("logging_collector", "on"),
        ("log_directory", &log_dir),
        ("log_filename", "postgresql-%a.log"),
        ("log_rotation_age", "1d"),
        ("log_rotation_size", "0"),
        ("log_truncate_on_rotation", "on"),
        ("log_line_prefix", "%m [%p] %q%u@%d %a "),
        ("log_checkpoints", "on"),
        ("log_lock_waits", "on"),
    ];
    pairs
        .into_iter()
        .map(|(name, value)| (name, value.to_owned()))
        .collect()
}

/// Whether two values of a setting mean the same to the server.
pub fn same_value(ours: &str, theirs: &str) -> bool {
    let normalize = |value: &str| match value.trim().to_ascii_lowercase().as_str() {
        "on" | "true" | "yes" | "1" => "on".to_owned(),
        "off" | "false" | "no" | "0" => "off".to_owned(),
        other => size_in_mib(other).map_or_else(|| other.to_owned(), |mib| format!("{mib}MB")),
    };
    normalize(ours) == normalize(theirs)
}

/// Parses a size into MiB, rounded down. A number without a unit is in MiB, as for the parameters concerned.
fn size_in_mib(value: &str) -> Option<u64> {
    if let Some(mib) = pg_formats::parse_integer(value) {
        return Some(mib);
    }
    let number_len = value
        .find(|c: char| !(c.is_ascii_digit() || c == '.'))
        .unwrap_or(value.len());
    // Determine how many KiB one unit has. The final shift converts the total from KiB to MiB.
    let kib_per_unit = match value[number_len..].trim().to_ascii_lowercase().as_str() {
        "kb" => 1,
        "" | "mb" => 1 << 10,
        "gb" => 1 << 20,
        "tb" => 1 << 30,
        _ => return None,
    };
    let (integer, fraction) = value[..number_len]
        .split_once('.')
        .unwrap_or((&value[..number_len], ""));
    let integer: u64 = integer.parse().ok()?;
    // Three decimal places are enough. Pad the fraction with zeros, so that ".5" becomes 500.
    let thousandths: u64 = format!("{fraction:0<3}").get(..3)?.parse().ok()?;
    Some((integer.checked_mul(kib_per_unit)? + thousandths * kib_per_unit / 1_000) >> 10)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_switches_compare_by_meaning() {
        assert!(same_value("256MB", "256 mb"));
        assert!(same_value("1024MB", "1GB"));
        assert_eq!(size_in_mib("1.5GB"), Some(1_536));
        assert_eq!(size_in_mib("2048 kB"), Some(2));
        assert_eq!(size_in_mib(".5GB"), None);
        assert!(same_value("on", "TRUE"));
        assert!(!same_value("on", "off"));
        assert!(!same_value("replica", "minimal"));
        assert!(!same_value("3s", "3min"));
    }
}
