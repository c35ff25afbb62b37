//! Computes the value of each managed setting, topic by topic.
//!
//! A *managed* setting is one whose value the agent decides, and writes to its own configuration file. Each has a
//! reason, which is shown to an operator who has set another value. `config` is the node's fixed configuration, `conf`
//! the currently desired state of the server, and `user_settings` are the operator's values. The *upstream* is the
//! server that a standby replicates from.

use super::{
    CLIENTS_PARAMETER, REASON_CAPACITY, RESTORE_COMMAND_RELOAD_VERSION, SLOT_SYNC_VERSION,
    STANDBY_CLUSTER_PARAMETER, accepts_missing_slot, clients_value, size_in_mib,
};
use crate::configuration::ManagedSetting;
use crate::configuration::conf::seed::is_seed_command;
use crate::configuration::limits::{MIN_WAL_SENDERS, lowered_limits};
use crate::configuration::member_timeout::{self, MEMBER_TIMEOUT};
use crate::data_directory::control_file::ControlData;
use crate::{InstanceConfig, ServerConf};
use agent_core::cluster::{KEPT_ARCHIVE_COMMAND, SyncRule};
use std::collections::BTreeMap;

/// The minimum WAL to keep, so that a rewind finds the last common checkpoint.
const WAL_KEEP_MIB: u64 = 256;
/// The name of no slot. The agent drops unknown slots with this prefix.
const MISSING_SLOT: &str = "pgctl_missing_slot";

const REASON_IDENTITY: &str = "the agents use it to locate the server";
const REASON_PRIMARY_LIMIT: &str = "a standby cannot start with a lower value than the primary's; \
     \"pgctl restart --pending\" lowers it on the primary first";
const REASON_ARCHIVE: &str = "the agent archives WAL to the configured repositories; \
     a command in pgctl.archive_command runs in addition";
const REASON_NO_UPSTREAM: &str = "a server without an upstream must not restore WAL from the archive";
const REASON_TIMEOUT: &str = "a lost connection must be noticed within seconds";

/// The inputs of [`super::managed_settings`], and the settings so far.
pub(super) struct SettingList<'a> {
    pub config: &'a InstanceConfig,
    pub user_settings: &'a BTreeMap<String, String>,
    pub conf: &'a ServerConf,
    pub control: Option<&'a ControlData>,
    pub major: u32,
    pub settings: Vec<ManagedSetting>,
}

impl SettingList<'_> {
    fn manage(&mut self, name: &'static str, value: impl Into<String>, why: &'static str) {
        let value = value.into();
        self.settings.push(ManagedSetting { name, value, why });
    }

    /// Returns the operator's value in lowercase.
    fn user_value(&self, name: &str) -> Option<String> {
        self.user_settings
            .get(name)
            .map(|value| value.trim().to_ascii_lowercase())
    }

    /// Returns the path of a file in the data directory.
    fn in_data(&self, name: &str) -> String {
        self.config.data_dir.join(name).display().to_string()
    }

    /// The server's identity and client access.
    pub fn add_identity(&mut self) {
        self.manage(
            "listen_addresses",
            self.config.listen_addresses.clone(),
            REASON_IDENTITY,
        );
        self.manage(
            "port",
            self.config.port.to_string(),
            "it comes from postgres.listen in node.toml",
        );
        self.manage(
            "unix_socket_directories",
            self.config.socket_dir.display().to_string(),
            REASON_IDENTITY,
        );
        self.manage("cluster_name", self.config.cluster_name.clone(), REASON_IDENTITY);
        self.manage(
            "hba_file",
            self.in_data("pg_hba.conf"),
            "the agent manages entries in that file",
        );
        self.manage(
            "ident_file",
            self.in_data("pg_ident.conf"),
            "the agent manages entries in that file",
        );
        self.manage(
            CLIENTS_PARAMETER,
            clients_value(self.conf),
            "the agent uses it to track which pg_hba.conf entries are in effect",
        );
        self.manage(
            STANDBY_CLUSTER_PARAMETER,
            on_off(self.conf.standby_cluster),
            "another site checks it before promotion",
        );
        if self.user_value("password_encryption").is_none() {
            self.manage(
                "password_encryption",
                "scram-sha-256",
                "the default pg_hba.conf entry requires SCRAM",
            );
        }
    }

    /// The settings that make replication and failover safe.
    pub fn add_durability(&mut self) {
        let wal_level = if self.user_value("wal_level").as_deref() == Some("logical") {
            "logical"
        } else {
            "replica"
        };
        self.manage("wal_level", wal_level, "replication requires at least this level");
        self.manage(
            "hot_standby",
            "on",
            "the agent queries the standby's WAL position",
        );
        let synchronous_commit = if self.user_value("synchronous_commit").as_deref() == Some("remote_apply") {
            "remote_apply"
        } else {
            "on"
        };
        self.manage(
            "synchronous_commit",
            synchronous_commit,
            "a commit acknowledged at a lower level can be lost in a failover",
        );
        self.manage(
            "full_page_writes",
            "on",
            "pg_rewind and backups from a standby require it",
        );
        self.manage(
            "fsync",
            "on",
            "a standby could otherwise lose acknowledged WAL in a power failure",
        );
        if self.control.is_some_and(|control| !control.file.checksums) {
            self.manage(
                "wal_log_hints",
                "on",
                "pg_rewind requires it when data checksums are disabled",
            );
        }
    }

    /// The minimum numbers of connections and slots.
    pub fn add_capacity(&mut self) {
        // `max_wal_senders` also stays at least at the control file's value.
        let min_wal_senders = self
            .control
            .map_or(0, |control| control.limits.max_wal_senders)
            .max(MIN_WAL_SENDERS);
        self.manage(
            "max_wal_senders",
            at_least(self.user_value("max_wal_senders"), min_wal_senders),
            REASON_CAPACITY,
        );
        self.manage(
            "max_replication_slots",
            at_least(self.user_value("max_replication_slots"), MIN_WAL_SENDERS),
            REASON_CAPACITY,
        );
        self.manage(
            "superuser_reserved_connections",
            at_least(self.user_value("superuser_reserved_connections"), 5),
            REASON_CAPACITY,
        );
        if self.major >= 16 {
            self.manage(
                "reserved_connections",
                at_least(self.user_value("reserved_connections"), 3),
                REASON_CAPACITY,
            );
        }
        // If the operator has lowered a limit such as `max_connections`, keep the value that the control file records.
        if let Some(control) = self.control {
            for (name, recorded) in lowered_limits(self.major, self.user_settings, control)
                .filter(|(name, _)| *name != "max_wal_senders")
            {
                self.manage(name, recorded.to_string(), REASON_PRIMARY_LIMIT);
            }
        }
    }

    pub fn add_wal_retention(&mut self) {
        let wal_keep_mib = self
            .user_value("wal_keep_size")
            .and_then(|size| size_in_mib(&size))
            .unwrap_or(0)
            .max(WAL_KEEP_MIB);
        self.manage(
            "wal_keep_size",
            format!("{wal_keep_mib}MB"),
            "pg_rewind needs the WAL back to the last common checkpoint",
        );
        // The slot budget is the most WAL that a replication slot may retain. Round it up to whole MiB.
        let slot_budget_mib = self.conf.slot_budget_bytes.div_ceil(1 << 20);
        self.manage(
            "max_slot_wal_keep_size",
            format!("{slot_budget_mib}MB"),
            "a slot must not fill the disk; set slot_budget_bytes instead",
        );
    }

    /// Returns `pgctl.member_timeout` in seconds: the time after which a silent replication connection between two
    /// nodes is closed. The setting is managed only if the operator's value is invalid, so that `pgctl config set`
    /// rejects it and `pgctl explain` reports it.
    pub fn add_member_timeout(&mut self) -> u32 {
        let default = member_timeout::DEFAULT_SECONDS;
        let Some(value) = self.user_value(MEMBER_TIMEOUT) else {
            return default;
        };
        if let Some(seconds) = member_timeout::parse_seconds(&value) {
            return seconds;
        }
        self.manage(
            MEMBER_TIMEOUT,
            format!("{default}s"),
            member_timeout::VALID_VALUES,
        );
        default
    }

    /// The timeouts of replication, and the behavior of recovery.
    pub fn add_recovery(&mut self, timeout_s: u32) {
        // Logical apply workers read the next two settings as well, but they never run on a standby.
        if self.conf.upstream.is_some() {
            self.manage("wal_receiver_timeout", format!("{timeout_s}s"), REASON_TIMEOUT);
        }
        if self.conf.upstream.is_some() || self.user_value("wal_retrieve_retry_interval").is_none() {
            self.manage(
                "wal_retrieve_retry_interval",
                "100ms",
                "the default would delay one failover in four by 5 s",
            );
        }
        if self.major >= 14 {
            self.manage(
                "recovery_init_sync_method",
                "syncfs",
                "a restart must not open every file of the database",
            );
        }
        if self.conf.apply_delay_ms > 0 {
            self.manage(
                "recovery_min_apply_delay",
                format!("{}ms", self.conf.apply_delay_ms),
                "the member tag \"delay\" sets it",
            );
        }
        self.manage(
            "recovery_target_timeline",
            "latest",
            "standbys follow the new primary",
        );
        self.manage(
            "restart_after_crash",
            on_off(self.conf.restart_after_crash),
            "the cluster chooses the primary after a crash",
        );
        if self.major >= 17 {
            self.manage(
                "allow_alter_system",
                "off",
                "ALTER SYSTEM would change what the agents rely on",
            );
        }
    }

    /// The commands that archive and restore WAL. `wal_commands` is set if the agent archives WAL itself.
    pub fn add_archiving(&mut self) {
        // The operator's own command, from `pgctl.archive_command`.
        let kept_command = self
            .user_settings
            .get(KEPT_ARCHIVE_COMMAND)
            .map(String::as_str)
            .filter(|command| !command.trim().is_empty());
        match &self.config.wal_commands {
            Some(commands) => {
                self.add_agent_archiving(&commands.push, kept_command);
                self.add_agent_restore_command(&commands.recover, &commands.follow);
            }
            None => self.add_operator_archiving(kept_command),
        }
    }

    /// `push` is pgctl's command that archives one file.
    fn add_agent_archiving(&mut self, push: &str, kept_command: Option<&str>) {
        self.manage(
            "archive_mode",
            "always",
            "a standby archives the WAL that a failed primary had not archived yet",
        );
        let command = match kept_command {
            Some(kept) => format!("{push} --also {}", pg_quote::wal_command_word(kept)),
            None => push.to_owned(),
        };
        self.manage("archive_command", command, REASON_ARCHIVE);
        if self.major >= 15 {
            self.manage("archive_library", String::new(), REASON_ARCHIVE);
        }
        if self.user_value("archive_timeout").is_none() {
            self.manage(
                "archive_timeout",
                "60s",
                "committed transactions must be archived within a bounded time",
            );
        }
    }

    /// A server that is being restored from a backup uses pgctl's `recover` command, which waits for the file. A standby
    /// with an upstream uses `follow`, which returns immediately.
    fn add_agent_restore_command(&mut self, recover: &str, follow: &str) {
        let command = if self.conf.recovery.is_some() {
            recover.to_owned()
        } else if self.major < RESTORE_COMMAND_RELOAD_VERSION {
            return;
        } else if self.conf.upstream.is_some() {
            match self.seed_command() {
                Some(seed) => format!("/bin/sh -c {} || {follow}", pg_quote::shell_word(seed)),
                None => follow.to_owned(),
            }
        } else {
            // A server without an upstream must read only its local WAL. A standby is in that state during a failover:
            // its WAL position is being compared with those of the other nodes, it has committed to no longer follow
            // the old primary, or it is about to be promoted. The archive must neither advance it nor delay it.
            String::new()
        };
        self.manage(
            "restore_command",
            command,
            "a standby must fetch WAL that the primary has removed, and a server without an \
             upstream must not",
        );
    }

    /// Returns the command that reads the source's WAL, if a restore has seeded this node of a standby cluster.
    fn seed_command(&self) -> Option<&String> {
        let command = self.user_settings.get("restore_command");
        command.filter(|command| self.conf.standby_cluster && is_seed_command(command))
    }

    fn add_operator_archiving(&mut self, kept_command: Option<&str>) {
        if let Some(command) = kept_command {
            self.manage("archive_command", command, "pgctl.archive_command sets it");
        }
        // The operator's `restore_command` is only for standbys with an upstream. A promotion must not wait for a hung
        // archive.
        let reads_only_local_wal = self.conf.upstream.is_none() && self.conf.recovery.is_none();
        if reads_only_local_wal && self.major >= RESTORE_COMMAND_RELOAD_VERSION {
            self.manage("restore_command", String::new(), REASON_NO_UPSTREAM);
        }
    }

    /// The upstream, and the standbys that commits wait for.
    pub fn add_topology(&mut self, primary_conninfo: String) {
        self.manage(
            "primary_conninfo",
            primary_conninfo,
            "the cluster chooses each standby's upstream",
        );
        self.manage(
            "primary_slot_name",
            self.conf.slot.clone().unwrap_or_default(),
            "the cluster chooses each standby's upstream",
        );
        self.manage(
            "synchronous_standby_names",
            self.conf.synchronous_standby_names.clone(),
            "the cluster records the synchronous set before it takes effect",
        );
    }

    /// The standbys that logical replication consumers wait for. `version` is `server_version_num`.
    pub fn add_consumer_limit(&mut self, version: u32) {
        if self.major >= SLOT_SYNC_VERSION {
            self.manage(
                "synchronized_standby_slots",
                synchronized_standby_slots(self.conf, version),
                "logical replication consumers must not receive changes that a failover can lose, or they \
                 would miss later changes",
            );
        }
    }
}

/// A server that may acknowledge no commit must send none to a consumer either, even if someone promotes it manually.
/// The setting holds nothing back in recovery.
fn synchronized_standby_slots(conf: &ServerConf, version: u32) -> String {
    let acknowledges_nothing = conf.synchronous_standby_names == SyncRule::unsatisfiable();
    if conf.synchronous_slots.is_empty() && acknowledges_nothing && accepts_missing_slot(version) {
        return MISSING_SLOT.to_owned();
    }
    conf.synchronous_slots.join(", ")
}

/// Returns the operator's number, raised to `minimum`. A missing or invalid number yields `minimum`.
fn at_least(user: Option<String>, minimum: u32) -> String {
    user.and_then(|value| pg_formats::parse_integer(&value))
        .unwrap_or(0)
        .max(minimum)
        .to_string()
}

fn on_off(on: bool) -> String {
    if on { "on" } else { "off" }.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_standby_names_a_missing_slot_only_where_that_is_harmless() {
        let standby = ServerConf {
            synchronous_standby_names: SyncRule::unsatisfiable(),
            ..ServerConf::standalone()
        };
        for version in [170_007, 180_001, 190_000] {
            assert_eq!(synchronized_standby_slots(&standby, version), MISSING_SLOT);
            assert_eq!(synchronized_standby_slots(&ServerConf::standalone(), version), "");
        }
        for version in [170_006, 180_000] {
            assert_eq!(synchronized_standby_slots(&standby, version), "");
        }
        let before_promotion = ServerConf {
            synchronous_slots: vec!["pgctl_n2_2".to_owned()],
            ..standby
        };
        assert_eq!(
            synchronized_standby_slots(&before_promotion, 180_001),
            "pgctl_n2_2"
        );
    }
}
