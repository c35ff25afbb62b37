//! The ledger: the table `pgctl.rollout_steps`, which records which steps of a schema change have taken effect.
//!
//! A step's row is committed in the same transaction as its effect, or afterward. Any server that has the row therefore
//! has the effect too. A separate commit then confirms that both have reached the synchronous standbys. The step's own
//! commit does not wait for them, because it would keep its locks meanwhile.
//!
//! A *rollout* is one such schema change, and a *backfill* is a step that updates a table in batches. `agent` is the
//! agent's superuser session.

use super::job::{Job, StepFailure};
use super::sql::{Db, literal, name};
use agent_core::ids::Epoch;
use agent_ports::SchemaServer;
use pg_client::{Row, RowError};

/// Creates the ledger, and `pgctl.versions`, which lists the schema versions of expand-and-contract migrations. The
/// column `epoch`, a number that increases with each change of primary, shows which primary wrote a row.
const CREATE: &str = "BEGIN; CREATE SCHEMA IF NOT EXISTS pgctl; \
    CREATE TABLE IF NOT EXISTS pgctl.rollout_steps (rollout text NOT NULL, step int NOT NULL, epoch bigint NOT NULL, \
    at timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(), complete boolean NOT NULL, position text[], \
    bound text[], rows bigint NOT NULL DEFAULT 0, PRIMARY KEY (rollout, step)); \
    CREATE TABLE IF NOT EXISTS pgctl.versions (version text PRIMARY KEY, state text NOT NULL, expansion jsonb NOT NULL, \
    begun timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp(), \
    changed timestamptz NOT NULL DEFAULT pg_catalog.clock_timestamp()); COMMIT";
/// Creates the same two relations as views. See `NEEDS_VIEWS`.
const CREATE_VIEWS: &str = include_str!("ledger_views.sql");
/// Checks whether the ledger must be created as views instead of tables. A `FOR ALL TABLES` publication would include
/// the tables, and a subscriber stops at a table that it lacks. Databases without such a publication use tables, which
/// earlier releases can write and which only the rollout role can read.
const NEEDS_VIEWS: &str = "SELECT EXISTS (SELECT FROM pg_publication WHERE puballtables) \
    AND to_regclass('pgctl.rollout_steps') IS NULL AND to_regclass('pgctl.versions') IS NULL";

/// Tests whether the ledger has been created.
const EXISTS: &str = "SELECT to_regclass('pgctl.rollout_steps') IS NOT NULL";
/// Checks that superusers own the schema and its tables. A less privileged owner could add triggers that would run with
/// the agent's privileges.
const OWNED_BY_SUPERUSER: &str = "SELECT coalesce(bool_and(r.rolsuper), false) FROM (\
    SELECT nspowner AS owner FROM pg_namespace WHERE nspname = 'pgctl' UNION ALL \
    SELECT relowner FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE n.nspname = 'pgctl' AND relname IN ('rollout_steps', 'versions')) o JOIN pg_roles r ON r.oid = o.owner";

/// A step's row in the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Entry {
    /// True if the step has taken effect, false if it has only started.
    pub complete: bool,
    /// For a backfill, the last key of the last batch, as a text array literal. For an index step, an empty array if
    /// the index already existed.
    pub position: Option<String>,
    /// For a backfill, the table's maximum key at the start, followed by the start time, as a text array literal.
    pub bound: Option<String>,
    /// The number of rows that a backfill has updated.
    pub rows: u64,
}

impl Entry {
    fn from_row(row: &Row) -> Result<Entry, RowError> {
        Ok(Entry {
            complete: row.get("complete")?,
            position: row.get("position")?,
            bound: row.get("bound")?,
            rows: row.get("rows")?,
        })
    }
}

/// Creates the ledger if necessary. Grants access to the rollout role and to the role with which its sessions start,
/// and returns both.
pub(super) async fn prepare(
    agent: &Db,
    server: &dyn SchemaServer,
    database: &str,
) -> Result<[String; 2], StepFailure> {
    let has_both_relations =
        "SELECT to_regclass('pgctl.rollout_steps') IS NOT NULL AND to_regclass('pgctl.versions') IS NOT NULL";
    if !agent.value::<bool>(has_both_relations).await? {
        let views = agent.value::<bool>(NEEDS_VIEWS).await?;
        agent.rows(if views { CREATE_VIEWS } else { CREATE }).await?;
    }
    if !agent.value::<bool>(OWNED_BY_SUPERUSER).await? {
        return Err(StepFailure::Rejected(
            "schema \"pgctl\" or one of its tables is not owned by a superuser; rename the schema".to_owned(),
        ));
    }
    let login = server.rollout_role().unwrap_or_default().to_owned();
    let roles = [
        login,
        super::schema::session_defaults(server, database).await?.role,
    ];
    for role in &roles {
        let has_access = format!(
            "SELECT has_schema_privilege({0}, 'pgctl', 'USAGE') AND has_table_privilege({0}, 'pgctl.rollout_steps', 'INSERT') \
             AND has_table_privilege({0}, 'pgctl.versions', 'INSERT')",
            literal(role)
        );
        let grants = format!(
            "GRANT USAGE ON SCHEMA pgctl TO {0}; GRANT SELECT, INSERT, UPDATE, DELETE ON pgctl.rollout_steps, pgctl.versions TO {0}",
            name(role)
        );
        if !agent.value::<bool>(&has_access).await? {
            agent.rows(&grants).await?;
        }
    }
    Ok(roles)
}

/// Reads a step's row.
pub(super) async fn entry(db: &Db, job: &Job, step: u32) -> Result<Option<Entry>, StepFailure> {
    let sql = format!(
        "SELECT complete, position, bound, rows FROM pgctl.rollout_steps WHERE {}",
        row_condition(job, step)
    );
    let row = db.optional_row(&sql).await?;
    Ok(row.as_ref().map(Entry::from_row).transpose()?)
}

/// Returns the failure for a row that should exist, because the step has written it.
pub(super) fn missing_row() -> StepFailure {
    StepFailure::Indeterminate("the step's row is missing from pgctl.rollout_steps".to_owned())
}

/// Returns whether the step may have had any effect. A backfill counts only after its first batch.
pub(super) async fn may_have_effect(agent: &Db, job: &Job, step: u32) -> Result<bool, StepFailure> {
    if !agent.value::<bool>(EXISTS).await? {
        return Ok(false);
    }
    let sql = format!(
        "SELECT EXISTS (SELECT FROM pgctl.rollout_steps WHERE {} AND (complete OR bound IS NULL OR rows > 0))",
        row_condition(job, step)
    );
    Ok(agent.value::<bool>(&sql).await?)
}

/// Counts the consecutive completed steps, starting from the first.
pub(super) async fn completed(agent: &Db, job: &Job) -> Result<u32, StepFailure> {
    if !agent.value::<bool>(EXISTS).await? {
        return Ok(0);
    }
    let sql = format!(
        "SELECT step FROM pgctl.rollout_steps WHERE rollout = {} AND complete ORDER BY step",
        literal(&job.rollout.id.0)
    );
    Ok(count_consecutive(&agent.values::<u32>(&sql).await?))
}

/// Counts the leading `steps` that are numbered 0, 1, 2 and so on.
fn count_consecutive(steps: &[u32]) -> u32 {
    let mut count = 0;
    while steps.get(count as usize) == Some(&count) {
        count += 1;
    }
    count
}

/// Returns the statement that marks a step as complete.
pub(super) fn mark_complete_sql(job: &Job, step: u32) -> String {
    upsert_sql(job, step, job.epoch, true)
}

/// Returns the statement that records that the step's object already existed, so that an undo keeps it.
pub(super) fn mark_preexisting_sql(job: &Job, step: u32) -> String {
    as_login_role(&format!(
        "INSERT INTO pgctl.rollout_steps (rollout, step, epoch, complete, position) SELECT {}, {step}, {}, true, '{{}}' \
         WHERE NOT EXISTS (SELECT FROM pgctl.rollout_steps WHERE {})",
        literal(&job.rollout.id.0),
        job.epoch,
        row_condition(job, step)
    ))
}

/// Returns the statement that marks a step as started.
pub(super) fn mark_started_sql(job: &Job, step: u32) -> String {
    upsert_sql(job, step, job.epoch, false)
}

/// Returns a statement that inserts or updates a step's row. It avoids `ON CONFLICT`, which the ledger's views do not
/// support. That is safe because only one session writes a step (see `Job::terminate_stale_sessions`).
fn upsert_sql(job: &Job, step: u32, epoch: Epoch, complete: bool) -> String {
    as_login_role(&format!(
        "WITH changed AS (UPDATE pgctl.rollout_steps SET epoch = {epoch}, complete = {complete}, \
         at = pg_catalog.clock_timestamp() WHERE {} RETURNING 1) \
         INSERT INTO pgctl.rollout_steps (rollout, step, epoch, complete) SELECT {}, {step}, {epoch}, {complete} \
         WHERE NOT EXISTS (SELECT FROM changed)",
        row_condition(job, step),
        literal(&job.rollout.id.0)
    ))
}

/// Returns the statement that deletes a step's row.
pub(super) fn delete_sql(job: &Job, step: u32) -> String {
    as_login_role(&format!(
        "DELETE FROM pgctl.rollout_steps WHERE {}",
        row_condition(job, step)
    ))
}

/// Suspends a script's `SET ROLE` while `sql` runs, because only the rollout role may write the ledger.
fn as_login_role(sql: &str) -> String {
    format!(
        "SELECT pg_catalog.set_config('pgctl.role', pg_catalog.current_setting('role'), true); \
         SELECT pg_catalog.set_config('role', 'none', true); {sql}; \
         SELECT pg_catalog.set_config('role', pg_catalog.current_setting('pgctl.role'), true)"
    )
}

/// Returns the `WHERE` condition that selects a step's row.
pub(super) fn row_condition(job: &Job, step: u32) -> String {
    format!("rollout = {} AND step = {step}", literal(&job.rollout.id.0))
}

/// Waits until the synchronous standbys have the step's row and everything committed before it.
///
/// This uses a separate commit that holds no lock that other sessions need. A canceled wait only produces a warning,
/// which is treated as an unknown outcome.
pub(super) async fn confirm(agent: &mut Db, job: &Job, step: u32) -> Result<(), StepFailure> {
    let touch = format!(
        "UPDATE pgctl.rollout_steps SET at = clock_timestamp() WHERE {} RETURNING 1",
        row_condition(job, step)
    );
    agent.take_notices();
    if agent.run(&touch).await?.is_empty() {
        return Err(missing_row());
    }
    let warnings: Vec<String> = agent
        .take_notices()
        .into_iter()
        .filter(|notice| notice.contains("synchronous") || notice.contains("committed locally"))
        .collect();
    if warnings.is_empty() {
        Ok(())
    } else {
        Err(StepFailure::Indeterminate(format!(
            "the commit was not acknowledged by the synchronous standbys: {}",
            warnings.join("; ")
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn steps_after_a_gap_do_not_count() {
        assert_eq!(count_consecutive(&[]), 0);
        assert_eq!(count_consecutive(&[1, 2]), 0);
        assert_eq!(count_consecutive(&[0, 1, 3]), 2);
    }
}
