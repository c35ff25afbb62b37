//! Lists the PostgreSQL settings whose values the agent decides, each with the reason that is shown to the operator.
//!
//! The agent's value overrides the operator's. For some settings, such as `max_wal_senders`, the agent derives its
//! value from the operator's and only enforces a minimum. The *upstream* is the server that a standby replicates from.

use crate::configuration::ManagedSetting;
use crate::configuration::certificates::conninfo_pairs;
use crate::configuration::conf_text::write_conninfo;
use crate::configuration::limits::{MIN_WAL_SENDERS, lowered_limits};
use crate::configuration::member_timeout::{self, MEMBER_TIMEOUT};
use crate::data_directory::control_file::ControlData;
use crate::replication::logical_slots::SlotSettings;
use crate::{Credentials, InstanceConfig, ServerConf};
use agent_core::cluster::KEPT_ARCHIVE_COMMAND;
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
/// The minimum WAL to keep, so that a rewind finds the last common checkpoint.
const WAL_KEEP_MIB: u64 = 256;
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

const REASON_IDENTITY: &str = "the agents use it to locate the server";
const REASON_CAPACITY: &str = "standbys, backups and pg_rewind need enough connections and slots";
const REASON_PRIMARY_LIMIT: &str = "a standby cannot start with a lower value than the primary's; \"pgctl restart --pending\" lowers \
     it on the primary first";
const REASON_ARCHIVE: &str = "the agent archives WAL to the configured repositories; a command in pgctl.archive_command runs in addition";
const REASON_NO_UPSTREAM: &str = "a server without an upstream must not restore WAL from the archive";
const REASON_TIMEOUT: &str = "a lost connection must be noticed within seconds";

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
/// are the operator's values, `control` is the control file if there is one, and `major` is the PostgreSQL version.
pub fn managed_settings(
    config: &InstanceConfig,
    user_settings: &BTreeMap<String, String>,
    conf: &ServerConf,
    control: Option<&ControlData>,
    credentials: &Credentials,
    major: u32,
) -> Vec<ManagedSetting> {
    let mut settings = Vec::new();
    let mut manage = |name, value: String, why| settings.push(ManagedSetting { name, value, why });
    let user_value = |name: &str| {
        user_settings
            .get(name)
            .map(|value| value.trim().to_ascii_lowercase())
    };
    // `text` only makes an owned string, and `in_data` returns the path of a file in the data directory.
    let text = |value: &str| value.to_owned();
    let in_data = |name: &str| config.data_dir.join(name).display().to_string();

    // The server's identity and client access.
    manage(
        "listen_addresses",
        config.listen_addresses.clone(),
        REASON_IDENTITY,
    );
    manage(
        "port",
        config.port.to_string(),
        "it comes from postgres.listen in node.toml",
    );
    manage(
        "unix_socket_directories",
        config.socket_dir.display().to_string(),
        REASON_IDENTITY,
    );
    manage("cluster_name", config.cluster_name.clone(), REASON_IDENTITY);
    manage(
        "hba_file",
        in_data("pg_hba.conf"),
        "the agent manages entries in that file",
    );
    manage(
        "ident_file",
        in_data("pg_ident.conf"),
        "the agent manages entries in that file",
    );
    manage(
        CLIENTS_PARAMETER,
        text(clients_value(conf)),
        "the agent uses it to track which pg_hba.conf entries are in effect",
    );
    manage(
        STANDBY_CLUSTER_PARAMETER,
        on_off(conf.standby_cluster),
        "another site checks it before promotion",
    );
    if user_value("password_encryption").is_none() {
        manage(
            "password_encryption",
            text("scram-sha-256"),
            "the default pg_hba.conf entry requires SCRAM",
        );
    }

    // Settings that make replication and failover safe.
    let wal_level = if user_value("wal_level").as_deref() == Some("logical") {
        "logical"
    } else {
        "replica"
    };
    manage(
        "wal_level",
        text(wal_level),
        "replication requires at least this level",
    );
    manage(
        "hot_standby",
        text("on"),
        "the agent queries the standby's WAL position",
    );
    let synchronous_commit = if user_value("synchronous_commit").as_deref() == Some("remote_apply") {
        "remote_apply"
    } else {
        "on"
    };
    manage(
        "synchronous_commit",
        text(synchronous_commit),
        "a commit acknowledged at a lower level can be lost in a failover",
    );
    manage(
        "full_page_writes",
        text("on"),
        "pg_rewind and backups from a standby require it",
    );
    manage(
        "fsync",
        text("on"),
        "a standby could otherwise lose acknowledged WAL in a power failure",
    );
    if control.is_some_and(|control| !control.file.checksums) {
        manage(
            "wal_log_hints",
            text("on"),
            "pg_rewind requires it when data checksums are disabled",
        );
    }

    // Minimum numbers of connections and slots. `max_wal_senders` also stays at least at the control file's value.
    let min_wal_senders = control
        .map_or(0, |control| control.limits.max_wal_senders)
        .max(MIN_WAL_SENDERS);
    manage(
        "max_wal_senders",
        at_least(user_value("max_wal_senders"), min_wal_senders),
        REASON_CAPACITY,
    );
    manage(
        "max_replication_slots",
        at_least(user_value("max_replication_slots"), MIN_WAL_SENDERS),
        REASON_CAPACITY,
    );
    manage(
        "superuser_reserved_connections",
        at_least(user_value("superuser_reserved_connections"), 5),
        REASON_CAPACITY,
    );
    if major >= 16 {
        manage(
            "reserved_connections",
            at_least(user_value("reserved_connections"), 3),
            REASON_CAPACITY,
        );
    }
    // If the operator has lowered a limit such as `max_connections`, keep the value that the control file records.
    if let Some(control) = control {
        for (name, recorded) in
            lowered_limits(major, user_settings, control).filter(|(name, _)| *name != "max_wal_senders")
        {
            manage(name, recorded.to_string(), REASON_PRIMARY_LIMIT);
        }
    }

    // WAL retention.
    let wal_keep_mib = user_value("wal_keep_size")
        .and_then(|size| size_in_mib(&size))
        .unwrap_or(0)
        .max(WAL_KEEP_MIB);
    manage(
        "wal_keep_size",
        format!("{wal_keep_mib}MB"),
        "pg_rewind needs the WAL back to the last common checkpoint",
    );
    // The slot budget is the most WAL that a replication slot may retain. Round it up to whole MiB.
    let slot_budget_mib = conf.slot_budget_bytes.div_ceil(1 << 20);
    manage(
        "max_slot_wal_keep_size",
        format!("{slot_budget_mib}MB"),
        "a slot must not fill the disk; set slot_budget_bytes instead",
    );
    // Timeouts and recovery behavior.
    // `MEMBER_TIMEOUT` is `pgctl.member_timeout`, the time after which a silent replication connection between two
    // nodes is closed. The three cases are a valid value, an invalid value and no value.
    let timeout_s = match user_value(MEMBER_TIMEOUT).map(|value| member_timeout::parse_seconds(&value)) {
        Some(Some(seconds)) => seconds,
        Some(None) => {
            // The value is invalid. Listing the setting as managed makes `pgctl config set` reject it, and `pgctl
            // explain` report it.
            let seconds = member_timeout::DEFAULT_SECONDS;
            manage(
                MEMBER_TIMEOUT,
                format!("{seconds}s"),
                member_timeout::VALID_VALUES,
            );
            seconds
        }
        None => member_timeout::DEFAULT_SECONDS,
    };
    // Logical apply workers read the next two settings as well, but they never run on a standby.
    if conf.upstream.is_some() {
        manage("wal_receiver_timeout", format!("{timeout_s}s"), REASON_TIMEOUT);
    }
    if conf.upstream.is_some() || user_value("wal_retrieve_retry_interval").is_none() {
        manage(
            "wal_retrieve_retry_interval",
            text("100ms"),
            "the default would delay one failover in four by 5 s",
        );
    }
    if major >= 14 {
        manage(
            "recovery_init_sync_method",
            text("syncfs"),
            "a restart must not open every file of the database",
        );
    }
    if conf.apply_delay_ms > 0 {
        manage(
            "recovery_min_apply_delay",
            format!("{}ms", conf.apply_delay_ms),
            "the member tag \"delay\" sets it",
        );
    }
    manage(
        "recovery_target_timeline",
        text("latest"),
        "standbys follow the new primary",
    );
    manage(
        "restart_after_crash",
        on_off(conf.restart_after_crash),
        "the cluster chooses the primary after a crash",
    );
    if major >= 17 {
        manage(
            "allow_alter_system",
            text("off"),
            "ALTER SYSTEM would change what the agents rely on",
        );
    }

    // Archiving. `wal_commands` is set if the agent archives WAL itself. Its `push` command archives one file.
    let kept_command = user_settings
        .get(KEPT_ARCHIVE_COMMAND)
        .filter(|it| !it.trim().is_empty());
    if let Some(command) = kept_command.filter(|_| config.wal_commands.is_none()) {
        manage(
            "archive_command",
            command.clone(),
            "pgctl.archive_command sets it",
        );
    }
    if let Some(commands) = &config.wal_commands {
        manage(
            "archive_mode",
            text("always"),
            "a standby archives the WAL that a failed primary had not archived yet",
        );
        let also = kept_command.map(|it| format!(" --also {}", pg_quote::wal_command_word(it)));
        manage(
            "archive_command",
            commands.push.clone() + &also.unwrap_or_default(),
            REASON_ARCHIVE,
        );
        if major >= 15 {
            manage("archive_library", String::new(), REASON_ARCHIVE);
        }
        if user_value("archive_timeout").is_none() {
            manage(
                "archive_timeout",
                text("60s"),
                "committed transactions must be archived within a bounded time",
            );
        }
        if major >= RESTORE_COMMAND_RELOAD_VERSION || conf.recovery.is_some() {
            // A server without an upstream must read only its local WAL. A standby is in that state during a failover:
            // its WAL position is being compared with those of the other nodes, it has committed to no longer follow
            // the old primary, or it is about to be promoted. The archive must neither advance it nor delay it.
            //
            // A server that is being restored from a backup (`conf.recovery`) uses the `recover` command, which waits
            // for the file. A standby with an upstream uses `follow`, which returns immediately.
            manage(
                "restore_command",
                match (&conf.recovery, &conf.upstream) {
                    (Some(_), _) => commands.recover.clone(),
                    (None, Some(_)) => commands.follow.clone(),
                    (None, None) => String::new(),
                },
                "a standby must fetch WAL that the primary has removed, and a server without an \
                 upstream must not",
            );
        }
    } else if major >= RESTORE_COMMAND_RELOAD_VERSION && conf.upstream.is_none() && conf.recovery.is_none() {
        // The operator's command is only for standbys with an upstream. A promotion must not wait for a hung archive.
        manage("restore_command", String::new(), REASON_NO_UPSTREAM);
    }

    // The replication topology: the upstream, and the standbys that commits wait for.
    manage(
        "primary_conninfo",
        primary_conninfo(config, conf, credentials, major, timeout_s),
        "the cluster chooses each standby's upstream",
    );
    manage(
        "primary_slot_name",
        conf.slot.clone().unwrap_or_default(),
        "the cluster chooses each standby's upstream",
    );
    manage(
        "synchronous_standby_names",
        conf.synchronous_standby_names.clone(),
        "the cluster records the synchronous set before it takes effect",
    );
    if major >= SLOT_SYNC_VERSION {
        manage(
            "synchronized_standby_slots",
            conf.synchronous_slots.join(", "),
            "logical replication consumers must not receive changes that a failover can lose, or they \
             would miss later changes",
        );
    }
    settings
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
    let feedback = (needed.feedback || needed.synchronize.unwrap_or(by_operator)).then(|| ManagedSetting {
        name: "hot_standby_feedback",
        value: "on".to_owned(),
        why: "logical replication slot synchronization requires it",
    });
    synchronize.into_iter().chain(feedback)
}

/// Returns the path of the WAL receiver's password file.
pub fn passfile(config: &InstanceConfig) -> PathBuf {
    config.data_dir.join("pgctl.pass")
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
    let passfile = passfile(config).display().to_string();
    let timeout_ms = (timeout_s * 1000).to_string();
    // The bypass is permanent, because a change of this value would restart the WAL receiver during a cutover.
    let options = [
        member_timeout::sender_options(timeout_s),
        super::login_block::bypass_options(),
    ]
    .join(" ");
    let mut pairs = vec![
        ("host", host.as_str()),
        ("port", &port),
        ("user", &credentials.replication_user),
        ("passfile", &passfile),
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
    pairs.extend(
        tls_pairs
            .iter()
            .map(|(name, value)| (name.as_str(), value.as_str())),
    );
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

/// Returns the operator's number, raised to `minimum`. A missing or invalid number yields `minimum`.
fn at_least(user: Option<String>, minimum: u32) -> String {
    user.and_then(|value| value.parse().ok())
        .unwrap_or(0)
        .max(minimum)
        .to_string()
}

fn on_off(on: bool) -> String {
    if on { "on" } else { "off" }.to_owned()
}

/// Parses a size into MiB, rounded down. A number without a unit is in MiB, as for the parameters concerned.
fn size_in_mib(value: &str) -> Option<u64> {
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
