//! Finds the value that the running server has for a setting, and where that value comes from.

use super::conf::INCLUDE_FILE;
use super::user_settings::OperatorSettings;
use crate::{PgError, UserSettings};
use agent_ports::EffectiveSetting;
use pg_client::{Row, RowError};

/// Selects the [`ServerValue`] of the parameter `$NAME`.
///
/// `s` is its row in `pg_settings`, and `f` the last line in the configuration files that sets it. Either may be missing.
/// `own` means that this session has a value of its own. The files and the built-in default then stand in for the
/// server's value.
const SQL: &str = "SELECT CASE WHEN own OR s.name IS NULL AND f.name IS NOT NULL THEN coalesce(f.setting, boot_val) \
        ELSE current_setting($NAME, true) END AS value, \
      CASE WHEN own OR s.name IS NULL THEN f.sourcefile ELSE coalesce(s.sourcefile, nullif(source, 'default')) \
        END AS origin, \
      pending_restart IS TRUE AS pending_restart, \
      (SELECT string_agg(concat_ws(' in ', 'role ' || quote_ident(rolname), 'database ' || quote_ident(datname)), ', ') \
       FROM pg_db_role_setting LEFT JOIN pg_roles r ON r.oid = setrole LEFT JOIN pg_database d ON d.oid = setdatabase, \
            unnest(setconfig) c WHERE lower(split_part(c, '=', 1)) = $NAME \
       AND coalesce(rolname !~ '^pgctl_', datname IS NOT NULL)) AS overridden_for, \
      (SELECT substr(c, length($NAME) + 2) FROM pg_db_role_setting, unnest(setconfig) c \
       WHERE lower(split_part(c, '=', 1)) = $NAME AND (setrole, setdatabase) = (0, 0)) AS for_all_roles \
    FROM (SELECT) one LEFT JOIN pg_settings s ON lower(s.name) = $NAME \
    LEFT JOIN (SELECT * FROM pg_file_settings WHERE lower(name) = $NAME ORDER BY seqno DESC LIMIT 1) f ON true, \
    coalesce(source IN ('client', 'session', 'user', 'database', 'database user', 'global'), false) own";

/// What the server reports about a parameter.
struct ServerValue {
    /// `None` if the server does not know the parameter.
    value: Option<String>,
    /// The file or other source of the value. `None` for the built-in default.
    origin: Option<String>,
    pending_restart: bool,
    /// The roles and databases that have a value of their own.
    overridden_for: Option<String>,
    /// The value of `ALTER ROLE ALL`.
    for_all_roles: Option<String>,
}

impl ServerValue {
    fn from_row(row: &Row) -> Result<ServerValue, RowError> {
        Ok(ServerValue {
            value: row.get("value")?,
            origin: row.get("origin")?,
            pending_restart: row.get("pending_restart")?,
            overridden_for: row.get("overridden_for")?,
            for_all_roles: row.get("for_all_roles")?,
        })
    }
}

impl UserSettings<'_> {
    /// Describes the parameter `name`, in lowercase, or the entries of `hba` or `ident`. Secrets are redacted.
    ///
    /// # Errors
    /// The server did not answer.
    pub async fn effective(self, name: &str) -> Result<EffectiveSetting, PgError> {
        let applied = self.last_operator_settings();
        match name {
            "hba" if self.config.hba.iter().any(|line| is_entry(line)) => {
                return Ok(describe_entries(&applied.hba, "node.toml"));
            }
            "hba" => return Ok(describe_entries(&applied.hba, "cluster")),
            "ident" => return Ok(describe_entries(&applied.ident, "cluster")),
            _ => {}
        }
        let rows = self
            .instance
            .sessions()
            .run_sql(&SQL.replace("$NAME", &pg_quote::literal(name)))
            .await?;
        let found = ServerValue::from_row(&rows.one()?)?;
        let source = self.source_of(name, &found, &applied);
        let value = found.for_all_roles.as_deref().or(found.value.as_deref());
        Ok(EffectiveSetting {
            value: redact::setting(name, value.unwrap_or_default()),
            source,
            pending_restart: found.pending_restart,
            overridden_for: found.overridden_for.unwrap_or_default(),
        })
    }

    /// Names the place in which the value of the parameter `name` was set.
    fn source_of(self, name: &str, found: &ServerValue, applied: &OperatorSettings) -> String {
        if found.for_all_roles.is_some() {
            return "ALTER ROLE ALL".to_owned();
        }
        let is_agents = |file: &str| {
            let name = file.rsplit('/').next();
            name == Some(INCLUDE_FILE) || name == Some(super::consumer_block::CONSUMER_BLOCK_FILE)
        };
        let source = match found.origin.as_deref() {
            None if found.value.is_none() => "nowhere",
            None => "default",
            Some(file) if file.ends_with("/postgresql.auto.conf") => "ALTER SYSTEM",
            Some(file) if is_agents(file) => self.source_in_agent_file(name, applied),
            Some(other) => other,
        };
        source.to_owned()
    }

    /// Names the source of a parameter that the agent has written to its own configuration file.
    fn source_in_agent_file(self, name: &str, applied: &OperatorSettings) -> &'static str {
        if self
            .config
            .parameters
            .keys()
            .any(|local| local.eq_ignore_ascii_case(name))
        {
            "node.toml"
        } else if applied.parameters.contains_key(name) {
            "cluster"
        } else {
            "agent"
        }
    }
}

/// Returns whether a line of `pg_hba.conf` or `pg_ident.conf` is not a comment.
fn is_entry(line: &str) -> bool {
    !line.trim_start().starts_with('#')
}

/// Describes the entries among `lines`, one per line and without secrets.
fn describe_entries(lines: &[String], source: &str) -> EffectiveSetting {
    let entries = Vec::from_iter(
        lines
            .iter()
            .filter(|line| is_entry(line))
            .map(|line| redact::text(line)),
    );
    EffectiveSetting {
        value: entries.join("\n"),
        source: source.to_owned(),
        ..EffectiveSetting::default()
    }
}
