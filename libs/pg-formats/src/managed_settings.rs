//! The PostgreSQL parameters that the agent manages, for tools that need the list without a running server.

/// The parameters that the agent always sets itself.
const MANAGED: [&str; 27] = [
    "allow_alter_system",
    "cluster_name",
    "config_file",
    "data_directory",
    "external_pid_file",
    "fsync",
    "full_page_writes",
    "hba_file",
    "hot_standby",
    "ident_file",
    "listen_addresses",
    "max_slot_wal_keep_size",
    "pgctl.clients",
    "pgctl.standby_cluster",
    "port",
    "primary_conninfo",
    "primary_slot_name",
    "promote_trigger_file",
    "recovery_init_sync_method",
    "recovery_min_apply_delay",
    "recovery_target_timeline",
    "restart_after_crash",
    "synchronized_standby_slots",
    "synchronous_standby_names",
    "unix_socket_directories",
    "wal_keep_segments",
    "wal_log_hints",
];
/// The parameters for which the agent enforces a minimum, with that minimum (in MB for `wal_keep_size`).
const MINIMUMS: [(&str, u64); 5] = [
    ("max_replication_slots", 16),
    ("max_wal_senders", 16),
    ("reserved_connections", 3),
    ("superuser_reserved_connections", 5),
    ("wal_keep_size", 256),
];

/// Returns the reason why the agent would override `value` for the parameter `name`, or `None` if it would use the
/// value.
#[must_use]
pub fn overrides_setting(name: &str, value: &str) -> Option<String> {
    let (name, value) = (name.to_ascii_lowercase(), value.trim());
    let is_any_of = |values: &[&str]| values.iter().any(|allowed| allowed.eq_ignore_ascii_case(value));
    if let Some((_, minimum)) = MINIMUMS.iter().find(|(parameter, _)| *parameter == name) {
        let mib = || Some(units::Unit::Bytes.parse(value).ok()? >> 20);
        let is_enough = crate::parse_integer(value)
            .or_else(mib)
            .is_some_and(|number: u64| number >= *minimum);
        let unit = if name == "wal_keep_size" { "MB" } else { "" };
        return (!is_enough).then(|| format!("the agent uses at least {minimum}{unit}"));
    }
    let why = match name.as_str() {
        "max_slot_wal_keep_size" => "use the cluster setting slot_budget_bytes",
        "recovery_min_apply_delay" => "use the node tag \"delay\"",
        "wal_level" if !is_any_of(&["replica", "logical"]) => "the agent uses \"replica\"",
        "synchronous_commit" if !is_any_of(&["on", "remote_apply"]) => {
            "the agent uses \"on\"; set it per role or database"
        }
        name if MANAGED.contains(&name) => "the agent manages this parameter",
        _ => return None,
    };
    Some(why.to_owned())
}
