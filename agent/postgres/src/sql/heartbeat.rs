//! Creates the sequences in which a primary records its progress. They show how far a restored server has recovered:
//!
//! * `pgctl.epoch`: the *epoch*, a number that grows with each change of primary.
//! * `pgctl.epoch_unix_us`: the time at which that epoch was recorded.
//! * `pgctl.pulse_unix_us`: the time of a recent commit by the periodic health probe. The view `pgctl.pulse` shows it.
//!
//! Sequences are WAL-logged like tables, but no `FOR ALL TABLES` publication includes them, and they leave no dead rows
//! whose removal would cancel queries on standbys.

use crate::PgError;
use crate::sql::session::{NO_TIMEOUT, Session};
use pg_client::{Row, RowError};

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

/// The values of `pg_class.relkind`.
const SEQUENCE: char = 'S';
const TABLE: char = 'r';
const VIEW: char = 'v';

/// One of the agent's relations.
struct Relation {
    kind: char,
    name: String,
}

impl Relation {
    fn from_row(row: &Row) -> Result<Relation, RowError> {
        Ok(Relation {
            kind: row.get("relkind")?,
            name: row.get("relname")?,
        })
    }
}

async fn relations(session: &Session) -> Result<Vec<Relation>, PgError> {
    let sql = "SELECT relkind, relname FROM pg_class WHERE relnamespace = to_regnamespace('pgctl') \
        AND relname IN ('epoch', 'epoch_unix_us', 'pulse_unix_us', 'epochs', 'pulse')";
    let rows = session.rows(ACTION, sql, NO_TIMEOUT).await?;
    Ok(rows.read(Relation::from_row)?)
}

/// Runs `ddl` under the advisory lock. Refuses if the schema `pgctl` belongs to a role that is not a superuser.
async fn run_ddl(session: &Session, ddl: &str) -> Result<(), PgError> {
    let sql = "SELECT rolname FROM pg_namespace JOIN pg_roles r ON r.oid = nspowner \
        WHERE nspname = 'pgctl' AND NOT rolsuper";
    let untrusted_owner: Option<String> = session.optional_value(ACTION, sql, NO_TIMEOUT).await?;
    if let Some(owner) = untrusted_owner {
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
    let existing = relations(session).await?;
    if existing
        .iter()
        .filter(|relation| relation.kind == SEQUENCE)
        .count()
        < 3
    {
        run_ddl(session, CREATE_SQL).await?;
    }
    Ok(())
}

/// Replaces the tables of pgctl 0.1 and 0.2 with the view `pgctl.pulse`, which shows the time of the last commit probe.
/// An agent of those versions recreates `pgctl.epochs` when it is promoted, so no other kind of relation may take that
/// name.
pub(crate) async fn replace_tables(session: &Session) -> Result<(), PgError> {
    let existing = relations(session).await?;
    let drops: Vec<String> = existing
        .iter()
        .filter(|relation| relation.kind == TABLE)
        .map(|table| format!("DROP TABLE IF EXISTS pgctl.{}; ", table.name))
        .collect();
    let has_view = existing
        .iter()
        .any(|relation| relation.kind == VIEW && relation.name == "pulse");
    if !drops.is_empty() || !has_view {
        run_ddl(session, &(drops.concat() + VIEW_SQL)).await?;
    }
    Ok(())
}
