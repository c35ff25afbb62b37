//! The configuration of a temporary server: what it inherits from production, and what it always gets.

use crate::{PORT, TempServer, TempServerError};
use std::collections::BTreeMap;

/// What a temporary server is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// Recovers a backup, whose data is read and then deleted. It loads no library, so it runs no job.
    Reading,
    /// Runs the user's schema and statements. They can name production's hosts, so it must not open connections.
    Trial,
    /// Recovers a copy that is kept.
    Copy,
}

/// The parameters that recovery, the user's objects or the machine can require. Those of extensions and applications,
/// whose names have a dot, are inherited too. All others have their defaults, so that they cannot lead a temporary
/// server to the files, memory or peers of the real one.
const INHERITED: &str = "max_connections max_locks_per_transaction max_prepared_transactions max_replication_slots \
    max_pred_locks_per_transaction max_pred_locks_per_relation max_pred_locks_per_page \
    max_active_replication_origins max_wal_senders track_commit_timestamp wal_level allow_in_place_tablespaces \
    dynamic_library_path extension_control_path shared_preload_libraries max_stack_depth max_files_per_process \
    shared_memory_type dynamic_shared_memory_type search_path datestyle intervalstyle timezone timezone_abbreviations \
    lc_monetary lc_numeric lc_time default_text_search_config standard_conforming_strings array_nulls xmloption \
    backslash_quote transform_null_equals check_function_bodies default_table_access_method default_tablespace";

/// Keeps a server from being reachable, running any background worker, or waiting for others.
const ISOLATION: [(&str, &str); 12] = [
    ("listen_addresses", ""),
    ("unix_socket_permissions", "0700"),
    ("unix_socket_group", ""),
    ("ssl", "off"),
    ("logging_collector", "off"),
    ("log_destination", "stderr"),
    ("lc_messages", "C"),
    ("autovacuum", "off"),
    ("max_worker_processes", "0"),
    ("synchronous_standby_names", ""),
    ("huge_pages", "off"),
    // A hot standby stops its recovery where the primary had higher limits.
    ("hot_standby", "off"),
];

/// Returns the settings that turn off subscriptions and archiving, followed by `ISOLATION`. Without background workers,
/// no preloaded library can run a job, so none needs to be removed.
#[must_use]
pub fn isolation() -> Vec<(&'static str, String)> {
    let of_copy = pg_conf_files::copy_settings(&BTreeMap::new()).into_iter();
    let own = ISOLATION.map(|(name, value)| (name, value.to_owned()));
    of_copy.map(|it| (it.name, it.value)).chain(own).collect()
}

/// The IDs of replication origins have 16 bits. The primary may have raised their limit after the backup.
pub const MOST_ORIGINS: &str = "65535";

/// Returns the parameter that limits the replication origins of the server in `data_dir`.
///
/// # Errors
/// Fails if the server's version cannot be read.
pub fn origin_limit_of(data_dir: &std::path::Path) -> std::io::Result<&'static str> {
    let major = os_account::read_to_string(data_dir.join("PG_VERSION"))?;
    let major = major.trim().parse().map_err(std::io::Error::other)?;
    Ok(pg_formats::layout::origin_limit(major))
}

/// A restore adds settings to this file, and to `postgresql.auto.conf`.
const RESTORE_FILE: &str = "pgctl.conf";

/// Returns the text of `postgresql.conf`. The last line for a parameter wins.
fn configuration(purpose: Purpose, production: &BTreeMap<String, String>, own: &[(&str, &str)]) -> String {
    // Both WAL sizes, in megabytes, are PostgreSQL's defaults unless production's minimum is higher. They must be at
    // least two segments, as that minimum is. A segment has at most 1 GB, so 2048 is always enough.
    let production_minimum = min_wal_megabytes(production).unwrap_or(0);
    let minimum = production_minimum.clamp(80, 2048).to_string();
    let maximum = production_minimum.clamp(1024, 2048).to_string();
    let is_inherited = |name: &str| name.contains('.') || INHERITED.split(' ').any(|it| it == name);
    let production = production
        .iter()
        .map(|(name, value)| (name.as_str(), value.as_str()));
    let mut settings = vec![
        ("include", RESTORE_FILE),
        ("shared_buffers", "64MB"),
        ("min_wal_size", &minimum),
        ("max_wal_size", &maximum),
    ];
    let isolation = isolation();
    settings.extend(production.filter(|(name, _)| is_inherited(name)));
    settings.extend(isolation.iter().map(|(name, value)| (*name, value.as_str())));
    if purpose != Purpose::Copy {
        settings.extend([("fsync", "off"), ("full_page_writes", "off")]);
    }
    if purpose == Purpose::Reading {
        settings.push(("shared_preload_libraries", ""));
    }
    let line = |(name, value): &(&str, &str)| format!("{name} = {}\n", pg_quote::setting(value));
    settings.iter().chain(own).map(line).collect()
}

/// Reads `min_wal_size`, which is a number of megabytes or a size with a unit.
fn min_wal_megabytes(settings: &BTreeMap<String, String>) -> Option<u64> {
    let text = settings.get("min_wal_size")?;
    pg_formats::parse_integer(text).or_else(|| Some(units::Unit::Bytes.parse(text).ok()? >> 20))
}

impl TempServer {
    /// Replaces the configuration files in the data directory. `production` has the real server's settings, and `own`
    /// overrides everything.
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn configure(
        &mut self,
        purpose: Purpose,
        production: &BTreeMap<String, String>,
        own: &[(&str, &str)],
    ) -> Result<(), TempServerError> {
        self.may_connect = purpose != Purpose::Trial;
        // The value is a list, so a comma or a space in the path needs quotes.
        let sockets = pg_quote::identifier(&self.dir.to_string_lossy());
        let port = PORT.to_string();
        let mut fixed = vec![("port", port.as_str()), ("unix_socket_directories", &sockets)];
        let is_restored = ["backup_label", "backup_label.old"]
            .iter()
            .any(|it| self.data_dir.join(it).exists());
        // Replay fails if it needs more replication origins than the limit allows.
        if is_restored && let Ok(name) = origin_limit_of(&self.data_dir) {
            fixed.push((name, MOST_ORIGINS));
        }
        let own = [&fixed, own].concat();
        self.replace_files(&configuration(purpose, production, &own))
    }

    /// Writes `postgresql.conf`, and resets the other configuration files.
    fn replace_files(&self, main_file: &str) -> Result<(), TempServerError> {
        for (name, text) in [
            ("postgresql.conf", main_file),
            ("postgresql.auto.conf", ""),
            (RESTORE_FILE, ""),
            // Only the server's account can reach the socket.
            ("pg_hba.conf", "local all all trust\n"),
            ("pg_ident.conf", ""),
        ] {
            let path = self.data_dir.join(name);
            // The file could be a link to the real server's.
            let _ = os_account::remove_file(&path);
            os_account::write(&path, text).map_err(|source| TempServerError::Create { path, source })?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_listed_parameters_are_inherited() {
        let listed = [
            "max_prepared_transactions",
            "cron.database_name",
            "shared_preload_libraries",
        ];
        let others = [
            "data_directory",
            "external_pid_file",
            "stats_temp_directory",
            "archive_mode",
            "new_in_20",
        ];
        let production = listed
            .iter()
            .chain(&others)
            .map(|name| (name.to_string(), "real".to_owned()));
        let text = configuration(Purpose::Copy, &production.collect(), &[]);
        let inherited = text.lines().filter_map(|line| line.strip_suffix(" = 'real'"));
        assert_eq!(Vec::from_iter(inherited), [listed[1], listed[0], listed[2]]);
        assert!(!text.contains("fsync"), "a copy that is kept must be durable");
    }
}
