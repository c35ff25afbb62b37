//! Copies a database's settings to the cluster that is about to receive the clients.
//!
//! Neither replication nor event triggers see `ALTER DATABASE` or `ALTER ROLE ... IN DATABASE`, so these can change at any
//! time during an upgrade.

use super::primary::asked;
use agent_postgres::Session;
use std::collections::BTreeMap;

/// For each setting of the current database: the statement that removes it, and the statement that sets it. The elements
/// of a few list settings are stored as quoted identifiers and must be passed as separate literals.
const STATEMENTS: &str = r#"
SELECT format('ALTER %s RESET %I', target, name), format('ALTER %s SET %I TO %s', target, name,
  CASE WHEN lower(name) IN ('search_path', 'temp_tablespaces', 'session_preload_libraries', 'local_preload_libraries')
  THEN (SELECT coalesce(string_agg(quote_literal(coalesce(replace(item[1], '""', '"'), item[2])), ', ' ORDER BY n),
          quote_literal(''))
        FROM regexp_matches(value, '"((?:[^"]|"")*)"|([^", ]+)', 'g') WITH ORDINALITY items(item, n))
  ELSE quote_literal(value) END)
FROM pg_db_role_setting s JOIN pg_database d ON d.oid = s.setdatabase, unnest(s.setconfig) setting,
  LATERAL (SELECT split_part(setting, '=', 1) AS name, substr(setting, strpos(setting, '=') + 1) AS value,
    CASE WHEN s.setrole <> 0 THEN format('ROLE %s IN ', s.setrole::regrole) ELSE '' END
      || format('DATABASE %I', d.datname) AS target) parts
WHERE d.datname = current_database()
UNION ALL
SELECT format('ALTER DATABASE %I CONNECTION LIMIT -1', datname),
  format('ALTER DATABASE %I CONNECTION LIMIT %s', datname, datconnlimit)
FROM pg_database WHERE datname = current_database() AND datconnlimit <> -1"#;

/// Makes the settings of the database on `to` equal to those on `from`, except that a rollback removes none: after a
/// cutover by release 0.2.0, which lost them, the old cluster has the only copy.
pub(super) async fn copy(from: &Session, to: &Session) -> Result<(), String> {
    let (wanted, present) = (statements(from).await?, statements(to).await?);
    let version = "SHOW server_version_num";
    let forward = asked(from, version).await? < asked(to, version).await?;
    let removed = present
        .keys()
        .filter(|reset| forward && !wanted.contains_key(*reset));
    let changed = wanted
        .iter()
        .filter(|(reset, set)| present.get(*reset) != Some(set));
    for (reset, sql) in removed.map(|reset| (reset, reset)).chain(changed) {
        asked(to, sql).await.map_err(|error| {
            format!("could not copy a database setting to the other cluster: {error}; to continue without it, run {reset}")
        })?;
    }
    Ok(())
}

async fn statements(session: &Session) -> Result<BTreeMap<String, String>, String> {
    let pair = |row: Vec<Option<String>>| match <[_; 2]>::try_from(row) {
        Ok([Some(reset), Some(set)]) => Ok((reset, set)),
        _ => Err("could not read the settings of a database".to_owned()),
    };
    asked(session, STATEMENTS).await?.into_iter().map(pair).collect()
}
