//! Compares the settings and authentication files of the old and the new server on one node, before a major upgrade
//! switches clients from one (the source) to the other (the target).

use super::Difference;
use crate::error::UpgradeError;
use crate::query::{query_map, query_without_timeout};
use agent_core::cluster::ARCHIVE_PARAMETERS;
use agent_postgres::{LOGIN_BLOCK_FILE, PREVIEW_MARK, Session};
use std::collections::BTreeMap;

/// Parameters that are not compared. The agents set them according to a server's location and role, or raise them for
/// logical replication.
const MANAGED_PARAMETERS: [&str; 30] = [
    "allow_alter_system",
    "cluster_name",
    "config_file",
    "data_directory",
    "external_pid_file",
    "hot_standby_feedback",
    "max_active_replication_origins",
    "max_locks_per_transaction",
    "max_logical_replication_workers",
    "max_replication_slots",
    "max_slot_wal_keep_size",
    "max_wal_senders",
    "max_worker_processes",
    "pgctl.clients",
    "pgctl.standby_cluster",
    "port",
    "primary_conninfo",
    "primary_slot_name",
    "recovery_min_apply_delay",
    "reserved_connections",
    "restart_after_crash",
    "restore_command",
    "sync_replication_slots",
    "synchronized_standby_slots",
    "synchronous_standby_names",
    "wal_level",
    "wal_log_hints",
    "wal_receiver_timeout",
    "wal_recycle",
    "wal_retrieve_retry_interval",
];

/// Selects the last configured value of each parameter. Paths next to the data directory and the archive helper's
/// socket differ by design, so they are normalized. The settings that stop jobs and logins on a server without clients
/// are ignored.
const CONFIGURED_VALUES_SQL: &str = "SELECT DISTINCT ON (lower(name)) lower(name) AS parameter, \
    CASE WHEN name = 'archive_command' AND setting LIKE '%pgctl-wal%' THEN 'pgctl-wal' \
    WHEN starts_with(setting, own || '/') THEN substr(setting, length(own) + 2) \
    WHEN starts_with(setting, own || '.') THEN '$PGDATA' || substr(setting, length(own) + 1) ELSE setting END AS value \
    FROM pg_file_settings, current_setting('data_directory') own \
    WHERE name IS NOT NULL AND sourcefile NOT LIKE '%/pgctl.clients.conf' \
    AND sourcefile NOT LIKE '%/$LOGIN_BLOCK_FILE' ORDER BY lower(name), seqno DESC";
const PENDING_RESTART_SQL: &str = "SELECT lower(name) AS parameter, pending_restart FROM pg_settings";

/// Returns a query for the entries of the file that `setting` names, without comments, extra whitespace, and the lines
/// that end with `PREVIEW_MARK`.
fn entries_query(setting: &str) -> String {
    format!(
        "SELECT regexp_replace(trim(line), '\\s+', ' ', 'g') FROM regexp_split_to_table(\
         encode(pg_read_binary_file(current_setting('{setting}')), 'escape'), '\\n') line WHERE line !~ '^\\s*(#|$)' \
         AND line NOT LIKE '%{PREVIEW_MARK}'"
    )
}

pub(super) async fn compare(from: &Session, to: &Session) -> Result<Vec<Difference>, UpgradeError> {
    let sql = CONFIGURED_VALUES_SQL.replace("$LOGIN_BLOCK_FILE", LOGIN_BLOCK_FILE);
    let (source, target) = tokio::try_join!(
        query_map::<String, String>(from, &sql, "parameter", "value"),
        query_map::<String, String>(to, &sql, "parameter", "value")
    )?;
    let pending_restart =
        query_map::<String, bool>(to, PENDING_RESTART_SQL, "parameter", "pending_restart").await?;
    let mut differences = compare_settings(&source, &target, &pending_restart);
    for (setting, file) in [("hba_file", "pg_hba.conf"), ("ident_file", "pg_ident.conf")] {
        let sql = entries_query(setting);
        if query_without_timeout(from, &sql).await? != query_without_timeout(to, &sql).await? {
            let difference = Difference::new(format!("file:{file}"), "has different entries");
            differences.push(difference);
        }
    }
    // Also report an entry of `pg_hba.conf` that the target's version cannot parse.
    let rejected = "SELECT error FROM pg_hba_file_rules WHERE error IS NOT NULL AND type IS NULL LIMIT 1";
    if let Some(error) = query_without_timeout(to, rejected)
        .await?
        .optional_value::<String>()?
    {
        let detail = format!("is rejected by the other version: {error}");
        differences.push(Difference::new("file:pg_hba.conf", detail));
    }
    Ok(differences)
}

/// Compares the configured values. `pending_restart` has each parameter that the target knows, and whether a change
/// of it waits for a restart.
fn compare_settings(
    source: &BTreeMap<String, String>,
    target: &BTreeMap<String, String>,
    pending_restart: &BTreeMap<String, bool>,
) -> Vec<Difference> {
    let mut differences = Vec::new();
    for (name, source_value) in source {
        // A name with a dot is a custom one, which any version accepts. `losses::by_new_version` reports the parameters
        // that the target's version lacks.
        let target_accepts = pending_restart.contains_key(name) || name.contains('.');
        if !target_accepts || MANAGED_PARAMETERS.contains(&name.as_str()) {
            continue;
        }
        let target_value = target.get(name).map(String::as_str);
        let needs_restart = pending_restart.get(name) == Some(&true);
        if let Some(detail) = describe_difference(name, source_value, target_value, needs_restart) {
            differences.push(Difference::new(format!("setting:{name}"), detail));
        }
    }
    differences
}

/// Describes how the target differs in a parameter that the source has configured, unless that is harmless.
fn describe_difference(
    name: &str,
    source_value: &str,
    target_value: Option<&str>,
    needs_restart: bool,
) -> Option<String> {
    if target_value == Some(source_value) {
        return needs_restart.then(|| "needs a restart of the other cluster".to_owned());
    }
    // The archive settings may differ, but the target must have its own if the source uses them.
    if ARCHIVE_PARAMETERS.contains(&name) {
        let is_used = !matches!(source_value, "" | "off");
        let is_missing = is_used && target_value.is_none();
        return is_missing.then(|| "is not copied, because each cluster needs its own archive".to_owned());
    }
    Some(match target_value {
        None => "is not set on the other cluster".to_owned(),
        Some(value) => format!("is \"{}\" on the other cluster", redact::setting(name, value)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_must_be_in_effect_unless_the_other_version_lacks_it() {
        let map = |text: &str| -> BTreeMap<String, String> {
            let pairs = text.split(' ').filter_map(|pair| pair.split_once('='));
            pairs
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .collect()
        };
        let known = "work_mem timezone port shared_buffers io_method archive_mode archive_command".split(' ');
        let pending_restart = known.map(|name| (name.to_owned(), name == "shared_buffers"));
        let differences = compare_settings(
            &map(
                "work_mem=7MB timezone=UTC port=1 shared_buffers=1GB removed=1 app.mode=a archive_mode=on archive_command=old",
            ),
            &map("work_mem=4MB timezone=UTC port=2 shared_buffers=1GB io_method=sync archive_command=new"),
            &pending_restart.collect(),
        );
        let names: Vec<_> = differences.iter().map(|it| it.name.as_str()).collect();
        assert_eq!(
            names.join(" "),
            "setting:app.mode setting:archive_mode setting:shared_buffers setting:work_mem"
        );
    }
}
