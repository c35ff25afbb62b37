//! Creates the sequences in which a primary records its epoch (the number of its period as primary) and the time. They
//! show how far a restored server has recovered.
//!
//! Sequences are WAL-logged like tables, but no `FOR ALL TABLES` publication includes them, and they leave no dead rows
//! whose removal would cancel queries on standbys.

use crate::PgError;
use crate::sql::session::{NO_TIMEOUT, Session};

const ACTION: &str = "create the agent's sequences";
/// Takes an advisory lock, because `IF NOT EXISTS` does not see what another session is about to commit.
const BEGIN_SQL: &str =
    "SET TRANSACTION READ WRITE; SELECT pg_advisory_xact_lock(hashtextextended('pgctl', 0))";
const CREATE_SQL: &str = "CREATE SCHEMA IF NOT EXISTS pgctl; CREATE SEQUENCE IF NOT EXISTS pgctl.epoch MINVALUE 0; \
    CREATE SEQUENCE IF NOT EXISTS pgctl.epoch_unix_us; CREATE SEQUENCE IF NOT EXISTS pgctl.pulse_unix_us";
const VIEW_SQL: &str = "CREATE OR REPLACE VIEW pgctl.pulse AS \
    SELECT to_timestamp(last_value / 1e6) AS at FROM pgctl.pulse_unix_us WHERE is_called";
/// The current time, as the sequences store it.
pub(crate) const NOW_MICROS_SQL: &str = "(extract(epoch FROM clock_timestamp()) * 1e6)::bigint";

/// The kind and name of each relation in the agent's schema, such as `S epoch`.
async fn relations(session: &Session) -> Result<Vec<String>, PgError> {
    let sql = "SELECT concat(relkind, ' ', relname) FROM pg_class WHERE relnamespace = to_regnamespace('pgctl') \
        AND relname IN ('epoch', 'epoch_unix_us', 'pulse_unix_us', 'epochs', 'pulse')";
    Ok(session
        .rows(ACTION, sql, NO_TIMEOUT)
        .await?
        .into_iter()
        .flatten()
        .flatten()
        .collect())
}

async fn run_ddl(session: &Session, ddl: &str) -> Result<(), PgError> {
    let foreign = "SELECT rolname FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner WHERE nspname = 'pgctl' AND NOT rolsuper";
    if let Some(owner) = session.text(ACTION, foreign, NO_TIMEOUT).await? {
        let why = format!(
            "schema \"pgctl\" is owned by role \"{owner}\", which is not a superuser; rename that schema"
        );
        return Err(PgError::unexpected(ACTION, why));
    }
    session
        .execute(ACTION, &format!("{BEGIN_SQL}; {ddl}"), NO_TIMEOUT)
        .await
}

/// Creates the sequences if they are missing. The session must have a lock timeout and commit locally.
pub(crate) async fn create_sequences(session: &Session) -> Result<(), PgError> {
    let found = relations(session).await?;
    if found.iter().filter(|relation| relation.starts_with('S')).count() < 3 {
        run_ddl(session, CREATE_SQL).await?;
    }
    Ok(())
}

/// Replaces the tables of pgctl 0.1 and 0.2 with the view `pgctl.pulse`, which shows the time of the last commit probe.
/// An agent of those versions recreates `pgctl.epochs` when it is promoted, so no other kind of relation may take that
/// name.
pub(crate) async fn replace_tables(session: &Session) -> Result<(), PgError> {
    let found = relations(session).await?;
    let tables = found.iter().filter_map(|relation| relation.strip_prefix("r "));
    let drops: Vec<String> = tables
        .map(|table| format!("DROP TABLE IF EXISTS pgctl.{table}; "))
        .collect();
    if !drops.is_empty() || !found.iter().any(|relation| relation == "v pulse") {
        run_ddl(session, &(drops.concat() + VIEW_SQL)).await?;
    }
    Ok(())
}
