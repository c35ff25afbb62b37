//! Finds the value that the running server has for a setting, and where that value comes from.

use super::conf::INCLUDE_FILE;
use crate::{PgError, UserSettings};
use agent_ports::EffectiveSetting;
use pg_client::{Row, RowError};

/// Selects the [`ServerValue`] of the parameter `$NAME`. If this session has a value of its own, the files and the
/// built-in default stand in for the server's.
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
        let mut local = self.config.parameters.keys();
        let applied = self.last_operator_settings();
        if let Some(entries) = [("hba", applied.hba), ("ident", applied.ident)]
            .into_iter()
            .find(|it| it.0 == name)
        {
            let is_entry = |line: &&String| !line.trim_start().starts_with('#');
            let is_local = name == "hba" && self.config.hba.iter().any(|line| is_entry(&line));
            return Ok(EffectiveSetting {
                value: Vec::from_iter(entries.1.iter().filter(is_entry).map(|it| redact::text(it)))
                    .join("\n"),
                source: if is_local { "node.toml" } else { "cluster" }.to_owned(),
                ..EffectiveSetting::default()
            });
        }
        let rows = self
            .instance
            .sessions()
            .run_sql(&SQL.replace("$NAME", &pg_quote::literal(name)))
            .await?;
        let found = ServerValue::from_row(&rows.one()?)?;
        let source = match found.origin.as_deref() {
            _ if found.for_all_roles.is_some() => "ALTER ROLE ALL",
            None if found.value.is_none() => "nowhere",
            None => "default",
            Some(file) if file.ends_with("/postgresql.auto.conf") => "ALTER SYSTEM",
            Some(file) if !file.ends_with(&format!("/{INCLUDE_FILE}")) => file,
            _ if local.any(|it| it.eq_ignore_ascii_case(name)) => "node.toml",
            _ if applied.parameters.contains_key(name) => "cluster",
            _ => "agent",
        };
        let value = found.for_all_roles.as_deref().or(found.value.as_deref());
        Ok(EffectiveSetting {
            value: redact::setting(name, value.unwrap_or_default()),
            source: source.to_owned(),
            pending_restart: found.pending_restart,
            overridden_for: found.overridden_for.unwrap_or_default(),
        })
    }
}
