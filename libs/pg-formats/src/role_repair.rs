//! Compares one of the agents' database roles with its required state.
//!
//! A loaded `pg_dumpall` or an administrator can change a role at any time. Open connections keep working, so the
//! damage would show only when a standby reconnects.

use serde::Deserialize;

/// The name prefixes of role settings that cannot disturb replication or `pg_rewind`. All others are reset.
const HARMLESS_SETTINGS: [&str; 9] = [
    "pgctl.",
    "log_",
    "pgaudit.",
    "auto_explain.",
    "pg_stat_statements.",
    "tcp_",
    "application_name",
    "work_mem",
    "timezone",
];

/// A role as the system catalogs describe it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub struct RoleState {
    pub superuser: bool,
    /// The stored password hash.
    pub verifier: Option<String>,
    pub login: bool,
    pub replication: bool,
    pub inherit: bool,
    pub connection_limit: i32,
    /// Whether `VALID UNTIL` names a time, past or future.
    pub expires: bool,
    /// Each setting as `NAME=VALUE`, with the database that it is limited to.
    pub settings: Vec<(Option<String>, String)>,
}

/// A deviation of a role from its required state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RoleFault {
    Missing,
    Password,
    NoLogin,
    NoReplication,
    NoInherit,
    ConnectionLimit,
    Expires,
    Setting { database: Option<String>, name: String },
}

impl RoleFault {
    /// Returns the faults of a role that must have the password hash `verifier`. `found` is `None` if it is missing.
    #[must_use]
    pub fn find(found: Option<&RoleState>, verifier: &str, needs_replication: bool) -> Vec<RoleFault> {
        let Some(role) = found else {
            return vec![RoleFault::Missing];
        };
        let attributes = [
            (role.verifier.as_deref() != Some(verifier), RoleFault::Password),
            (!role.login, RoleFault::NoLogin),
            (needs_replication && !role.replication, RoleFault::NoReplication),
            (!role.inherit, RoleFault::NoInherit),
            (role.connection_limit != -1, RoleFault::ConnectionLimit),
            (role.expires, RoleFault::Expires),
        ];
        let settings = role.settings.iter().filter_map(|(database, setting)| {
            let (name, value) = setting.split_once('=')?;
            (!is_harmless(name, value)).then(|| RoleFault::Setting {
                database: database.clone(),
                name: name.to_owned(),
            })
        });
        let attributes = attributes
            .into_iter()
            .filter_map(|(is_wrong, fault)| is_wrong.then_some(fault));
        attributes.chain(settings).collect()
    }

    /// Describes the fault for an event. It includes no values, which may be secret.
    #[must_use]
    pub fn describe(&self) -> String {
        match self {
            RoleFault::Missing => "dropped or renamed",
            RoleFault::Password => "changed password",
            RoleFault::NoLogin => "NOLOGIN",
            RoleFault::NoReplication => "NOREPLICATION",
            RoleFault::NoInherit => "NOINHERIT",
            RoleFault::ConnectionLimit => "CONNECTION LIMIT",
            RoleFault::Expires => "VALID UNTIL",
            RoleFault::Setting { name, .. } => return format!("setting \"{name}\""),
        }
        .to_owned()
    }
}

fn is_harmless(name: &str, value: &str) -> bool {
    let name = name.to_ascii_lowercase();
    // An administrator may exempt the role from a limit that applies to all others.
    let lifts_limit = match name.as_str() {
        "default_transaction_read_only" => matches!(value, "off" | "false"),
        "wal_sender_timeout" => false,
        name => name.ends_with("_timeout") && value.trim_end_matches(char::is_alphabetic) == "0",
    };
    lifts_limit || HARMLESS_SETTINGS.iter().any(|prefix| name.starts_with(prefix))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn faults_after(change: impl FnOnce(&mut RoleState)) -> Vec<RoleFault> {
        let mut role = RoleState {
            superuser: false,
            verifier: Some("right".to_owned()),
            login: true,
            replication: true,
            inherit: true,
            connection_limit: -1,
            expires: false,
            settings: Vec::new(),
        };
        change(&mut role);
        RoleFault::find(Some(&role), "right", true)
    }

    #[test]
    fn finds_each_changed_attribute() {
        assert_eq!(faults_after(|_| ()), []);
        assert_eq!(RoleFault::find(None, "right", true), [RoleFault::Missing]);
        assert_eq!(faults_after(|role| role.verifier = None), [RoleFault::Password]);
        assert_eq!(faults_after(|role| role.login = false), [RoleFault::NoLogin]);
        assert_eq!(
            faults_after(|role| role.replication = false),
            [RoleFault::NoReplication]
        );
        assert_eq!(faults_after(|role| role.inherit = false), [RoleFault::NoInherit]);
        assert_eq!(
            faults_after(|role| role.connection_limit = 0),
            [RoleFault::ConnectionLimit]
        );
        assert_eq!(faults_after(|role| role.expires = true), [RoleFault::Expires]);
    }

    #[test]
    fn keeps_only_harmless_settings() {
        for (setting, is_kept) in [
            ("pgctl.history_archived=1/5", true),
            ("log_statement=none", true),
            ("statement_timeout=0", true),
            ("statement_timeout=0s", true),
            ("statement_timeout=1ms", false),
            ("default_transaction_read_only=on", false),
            ("session_preload_libraries=missing", false),
            ("role=app", false),
        ] {
            let faults = faults_after(|role| role.settings.push((None, setting.to_owned())));
            assert_eq!(faults.is_empty(), is_kept, "{setting}");
        }
    }
}
