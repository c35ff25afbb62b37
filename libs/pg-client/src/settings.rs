//! The one table of parameters that pgctl overrides, so that the settings of a server, database or role cannot change
//! what its sessions and client programs do. A caller that needs the user's values keeps a group by name.

use std::fmt::Write;

/// A group of parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Group {
    Timeouts,
    /// Transaction modes, and whatever else could fail or delay a statement.
    Execution,
    /// The [login block](crate::login_block). A session that writes the user's data keeps it.
    LoginBlock,
    ReadOnly,
    Role,
    SearchPath,
    /// The meaning of statements and input values.
    Input,
    /// How values are printed. A program that loads data keeps these, because expressions in the schema can read them.
    Output,
    /// Only a superuser may set these.
    Privileged,
}

use Group::{Execution, Input, LoginBlock, Output, Privileged, ReadOnly, Role, SearchPath, Timeouts};

/// The oldest supported major version. A server rejects a login that sets a parameter which it lacks.
pub const OLDEST_MAJOR: u32 = 13;

/// Each row has the group, the first major version with the parameter, and the override as `name=value`.
const TABLE: [(Group, u32, &str); 33] = [
    (Timeouts, 13, "statement_timeout=0"),
    (Timeouts, 13, "idle_in_transaction_session_timeout=0"),
    (Timeouts, 14, "idle_session_timeout=0"),
    (Timeouts, 17, "transaction_timeout=0"),
    (Execution, 13, "lock_timeout=0"),
    // A standby rejects queries at the `serializable` level.
    (Execution, 13, "default_transaction_isolation=read committed"),
    (Execution, 13, "default_transaction_deferrable=off"),
    (Execution, 13, "exit_on_error=off"),
    (Execution, 13, "jit=off"),
    (LoginBlock, 13, crate::login_block::BYPASS),
    (ReadOnly, 13, "default_transaction_read_only=off"),
    (Role, 13, "role=none"),
    (SearchPath, 13, "search_path=pg_catalog"),
    (Input, 13, "array_nulls=on"),
    (Input, 13, "standard_conforming_strings=on"),
    (Input, 13, "transform_null_equals=off"),
    (Input, 13, "xmloption=content"),
    (Input, 13, "default_tablespace="),
    (Input, 13, "default_table_access_method=heap"),
    (Input, 13, "quote_all_identifiers=off"),
    (Input, 13, "client_min_messages=notice"),
    (Output, 13, "DateStyle=ISO,MDY"),
    (Output, 13, "IntervalStyle=postgres"),
    (Output, 13, "TimeZone=UTC"),
    (Output, 13, "extra_float_digits=3"),
    (Output, 13, "bytea_output=hex"),
    (Output, 13, "xmlbinary=base64"),
    (Privileged, 13, "session_preload_libraries="),
    (Privileged, 13, "session_replication_role=origin"),
    (Privileged, 13, "temp_file_limit=-1"),
    // Statements can contain passwords.
    (Privileged, 13, "log_statement=none"),
    (Privileged, 13, "log_min_duration_statement=-1"),
    // A login trigger could reject the session.
    (Privileged, 17, "event_triggers=off"),
];

/// For the sessions of a major upgrade. An application's event trigger could record their schema changes in a table of
/// only one cluster. This also disables ordinary triggers, but unlike `event_triggers`, it exists in every version.
pub const WITHOUT_TRIGGERS: &str = "session_replication_role=replica";

/// The groups that a user's own statements keep.
pub const OF_USER: [Group; 5] = [Role, SearchPath, Input, Output, Privileged];

/// Returns the overrides for a server of version `major`, as `name=value`, without the groups in `keep`.
#[must_use]
pub fn overrides(major: u32, keep: &[Group]) -> Vec<&'static str> {
    let rows = TABLE
        .iter()
        .filter(|(group, since, _)| *since <= major && !keep.contains(group));
    rows.map(|(.., setting)| *setting).collect()
}

/// Formats settings for libpq's `options` or `PGOPTIONS`, which the server splits at whitespace.
#[must_use]
pub fn options(settings: &[&str]) -> String {
    let mut options = String::new();
    for setting in settings {
        options.push_str(" -c ");
        for c in setting.chars() {
            if matches!(c, '\\' | ' ' | '\t'..='\r') {
                options.push('\\');
            }
            options.push(c);
        }
    }
    options
}

/// Returns the statements that apply `groups` until the end of the transaction, on any version.
#[must_use]
pub fn set_local(groups: &[Group]) -> String {
    let mut sql = String::new();
    for (group, since, setting) in TABLE {
        if since == OLDEST_MAJOR
            && groups.contains(&group)
            && let Some((name, value)) = setting.split_once('=')
        {
            let _ = write!(sql, "SET LOCAL {name} = '{value}'; ");
        }
    }
    sql
}
