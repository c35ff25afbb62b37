//! *Traces* the steps of a planned schema change (a rollout): runs them against an empty copy of the schema on a
//! temporary server, so that the operator sees their effects beforehand.
//!
//! The trace shows which locks a statement takes, which tables it rewrites and which it scans. None of this depends on
//! the number of rows. The *rollout role* is the database role that executes schema changes.

use agent_core::cluster::{RolloutStep, StepClass};
use agent_core::rollout::lock_strength;
use agent_ports::{PortError, SchemaServer, SqlError, SqlSession};
use pg_client::{Row, RowError, Rows};
use proto::rollout as wire;
use std::collections::BTreeMap;
use std::time::Duration;
use units::HumanDuration;

/// No statement should take this long on an empty schema.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// Traces run one at a time, so a server that hangs while it is prepared would block all later ones.
const PREPARATION_TIMEOUT: Duration = Duration::from_secs(600);
const NEEDS_ROWS: &str =
    "the trace stopped at a statement that references rows, which the copy of the schema lacks";
const NEEDS_CONNECTION: &str = "the trace stopped at a statement that connects to another server";

const UNABLE_TO_CONNECT: &str = "08001";
const FOREIGN_KEY_VIOLATION: &str = "23503";
const RAISE_EXCEPTION: &str = "P0001";
const NO_DATA_FOUND: &str = "P0002";
const INTERNAL_ERROR: &str = "XX000";
const FEATURE_NOT_SUPPORTED: &str = "0A000";
const OBJECT_NOT_IN_PREREQUISITE_STATE: &str = "55000";

/// Why the temporary server could not be prepared for a trace.
#[derive(Debug, thiserror::Error)]
pub(super) enum TraceError {
    /// The schema could not be dumped, or the temporary server could not be started.
    #[error(transparent)]
    Server(#[from] PortError),
    #[error(transparent)]
    Sql(#[from] SqlError),
    #[error("the temporary server did not respond within {}", HumanDuration(*.0))]
    Hung(Duration),
}

async fn within<T>(limit: Duration, work: impl Future<Output = T>) -> Result<T, TraceError> {
    tokio::time::timeout(limit, work)
        .await
        .map_err(|_| TraceError::Hung(limit))
}

/// Traces the steps in order. Each step sees the effects of the previous ones.
pub(super) async fn trace_steps(
    server: &dyn SchemaServer,
    database: &str,
    steps: &[RolloutStep],
) -> Result<Vec<wire::Traced>, TraceError> {
    let temp_server = within(PREPARATION_TIMEOUT, server.scratch(database)).await??;
    let mut traced: Vec<wire::Traced> = Vec::new();
    for step in steps {
        // The later steps depend on the one that stopped the trace, so they get the same result.
        if let Some(last) = traced.last()
            && stops_trace(last)
        {
            traced.push(last.clone());
            continue;
        }
        // As in the cluster, each step has a new session of the rollout role. At the level `debug1`, the server sends
        // notices about rewrites and scans.
        let opened = temp_server.open(database, &["client_min_messages=debug1"]);
        let mut session = within(STEP_TIMEOUT, opened).await??;
        let mut trace = wire::Traced::default();
        match trace_step(session.as_mut(), step, &mut trace).await {
            Ok(()) => {}
            Err(error) if lacks_rows(&error, step) => NEEDS_ROWS.clone_into(&mut trace.not_traced),
            Err(error) if error.code.as_deref() == Some(UNABLE_TO_CONNECT) => {
                NEEDS_CONNECTION.clone_into(&mut trace.not_traced)
            }
            Err(error) => trace.error = error.message,
        }
        traced.push(trace);
    }
    // Removing the server blocks.
    let _ = tokio::task::spawn_blocking(|| drop(temp_server)).await;
    Ok(traced)
}

/// Returns whether a step has failed only because the temporary server lacks rows or cannot reach another server.
fn stops_trace(traced: &wire::Traced) -> bool {
    [NEEDS_ROWS, NEEDS_CONNECTION].contains(&traced.not_traced.as_str())
}

/// Returns whether the error is a violated foreign key or an unpopulated materialized view, or was raised by a called
/// function, as when an extension misses a row of its configuration.
fn lacks_rows(error: &SqlError, step: &RolloutStep) -> bool {
    let is_call = |sql: &String| {
        ["select", "call"]
            .iter()
            .any(|word| sql.trim_start().to_lowercase().starts_with(word))
    };
    match error.code.as_deref() {
        Some(FOREIGN_KEY_VIOLATION) => true,
        Some(RAISE_EXCEPTION | NO_DATA_FOUND | INTERNAL_ERROR) => step.sql.iter().any(is_call),
        Some(FEATURE_NOT_SUPPORTED | OBJECT_NOT_IN_PREREQUISITE_STATE) => error.message.contains("populated"),
        _ => false,
    }
}

/// Runs one step, and records its effects in `traced`.
async fn trace_step(
    session: &mut dyn SqlSession,
    step: &RolloutStep,
    traced: &mut wire::Traced,
) -> Result<(), SqlError> {
    for setting in &step.settings {
        run_with_timeout(session, setting).await?;
    }
    if let Some(reason) = untraceable_reason(&step.class) {
        // Run the step anyway, to detect errors and because later steps depend on its effect.
        reason.clone_into(&mut traced.not_traced);
        return run_with_timeout(session, &step.sql.join("; ")).await.map(drop);
    }
    trace_transaction(session, step, traced).await
}

fn untraceable_reason(class: &StepClass) -> Option<&'static str> {
    match class {
        StepClass::Transaction | StepClass::Backfill { .. } => None,
        StepClass::CreateIndex { .. } => {
            Some("CREATE INDEX CONCURRENTLY runs outside a transaction, so its locks cannot be traced")
        }
        StepClass::DropIndex { .. } => {
            Some("DROP INDEX CONCURRENTLY runs outside a transaction, so its locks cannot be traced")
        }
        StepClass::Reindex { .. } => {
            Some("REINDEX CONCURRENTLY runs outside a transaction, so its locks cannot be traced")
        }
        StepClass::Detach { .. } => {
            Some("DETACH CONCURRENTLY runs outside a transaction, so its locks cannot be traced")
        }
        StepClass::Outside => Some("the statement runs outside a transaction, so its locks cannot be traced"),
    }
}

/// Runs the step in a transaction, and records its locks, rewrites and scans in `traced`.
async fn trace_transaction(
    session: &mut dyn SqlSession,
    step: &RolloutStep,
    traced: &mut wire::Traced,
) -> Result<(), SqlError> {
    let relations_before = relations(session).await?;
    session.rows("BEGIN").await?;
    session.take_notices();
    for sql in &step.sql {
        run_with_timeout(session, sql).await?;
    }
    // The field `said` holds the server's notices.
    traced.said = session
        .take_notices()
        .into_iter()
        .filter_map(|notice| relevant_notice(&notice))
        .collect();
    traced.locks = strongest_locks(session, &relations_before).await?;
    let relations_after = relations(session).await?;
    let scanned = scanned_tables(session).await?;
    for (oid, old_relation) in &relations_before {
        if relations_after
            .get(oid)
            .is_some_and(|now| old_relation.was_rewritten(now))
        {
            traced.rewrites.push(old_relation.name.clone());
        }
        if scanned.contains(oid) {
            traced.scans.push(old_relation.name.clone());
        }
    }
    run_with_timeout(session, "COMMIT").await?;
    Ok(())
}

/// Returns the session's strongest lock on each relation that existed before the step.
async fn strongest_locks(
    session: &dyn SqlSession,
    relations_before: &BTreeMap<u32, Relation>,
) -> Result<Vec<wire::Lock>, SqlError> {
    let mut locks: BTreeMap<String, String> = BTreeMap::new();
    let held = "SELECT relation, mode FROM pg_catalog.pg_locks WHERE pid = pg_catalog.pg_backend_pid() \
                AND locktype = 'relation' AND granted";
    for row in session.rows(held).await? {
        let Some(old_relation) = relations_before.get(&row.get::<u32>("relation")?) else {
            continue;
        };
        let mode: String = row.get("mode")?;
        let strongest = locks
            .entry(old_relation.name.clone())
            .or_insert_with(|| mode.clone());
        if lock_strength(&mode) > lock_strength(strongest) {
            *strongest = mode;
        }
    }
    // Omit the weak locks that any query on a table takes.
    Ok(locks
        .into_iter()
        .filter(|(_, mode)| lock_strength(mode) > lock_strength("RowShareLock"))
        .map(|(relation, mode)| wire::Lock { relation, mode })
        .collect())
}

/// Returns the text of a server notice if it is relevant to a reader of the plan.
fn relevant_notice(notice: &str) -> Option<String> {
    let text = notice.split_once(": ").map_or(notice, |(_, text)| text);
    let patterns = [
        "rewriting table",
        "verifying table",
        "validating foreign key constraint",
        "building index",
        "partition constraint",
        "existing constraints",
    ];
    patterns
        .iter()
        .any(|pattern| text.contains(pattern))
        .then(|| text.to_owned())
}

async fn run_with_timeout(session: &dyn SqlSession, sql: &str) -> Result<Rows, SqlError> {
    match tokio::time::timeout(STEP_TIMEOUT, session.rows(sql)).await {
        Ok(result) => result,
        Err(_) => Err(SqlError {
            code: None,
            message: format!(
                "the step timed out after {} on an empty copy of the schema",
                HumanDuration(STEP_TIMEOUT)
            ),
        }),
    }
}

struct Relation {
    name: String,
    /// The value of `pg_class.relkind`.
    kind: char,
    /// The value of `pg_class.relfilenode`, which changes when the table is rewritten.
    file: u32,
}

impl Relation {
    fn was_rewritten(&self, now: &Relation) -> bool {
        let is_table_or_materialized_view = matches!(self.kind, 'r' | 'm');
        is_table_or_materialized_view && now.file != self.file
    }

    fn from_row(row: &Row) -> Result<Relation, RowError> {
        Ok(Relation {
            name: row.get("relation_name")?,
            kind: row.get("relkind")?,
            file: row.get("relfilenode")?,
        })
    }
}

/// Returns the user relations, except sequences, by OID.
async fn relations(session: &dyn SqlSession) -> Result<BTreeMap<u32, Relation>, SqlError> {
    let sql = "SELECT c.oid, CASE WHEN n.nspname = 'public' THEN pg_catalog.quote_ident(c.relname) \
               ELSE pg_catalog.format('%I.%I', n.nspname, c.relname) END AS relation_name, c.relkind, c.relfilenode \
               FROM pg_catalog.pg_class c JOIN pg_catalog.pg_namespace n ON n.oid = c.relnamespace \
               WHERE n.nspname !~ '^pg_' AND n.nspname <> 'information_schema' AND c.relkind <> 'S'";
    let mut relations = BTreeMap::new();
    for row in session.rows(sql).await? {
        relations.insert(row.get::<u32>("oid")?, Relation::from_row(&row)?);
    }
    Ok(relations)
}

/// Returns the OIDs of the tables that this transaction has scanned sequentially.
async fn scanned_tables(session: &dyn SqlSession) -> Result<Vec<u32>, SqlError> {
    let sql = "SELECT relid FROM pg_catalog.pg_stat_xact_user_tables WHERE seq_scan > 0";
    Ok(session.rows(sql).await?.values()?)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_ports::{ScratchServer, SqlRole};
    use futures::future::BoxFuture;

    struct HungServer;

    impl SchemaServer for HungServer {
        fn open<'a>(
            &'a self,
            _: &'a str,
            _: SqlRole,
            _: &'a [&'a str],
        ) -> BoxFuture<'a, Result<Box<dyn SqlSession>, SqlError>> {
            Box::pin(std::future::pending())
        }
        fn dump<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<String, PortError>> {
            Box::pin(std::future::pending())
        }
        fn scratch<'a>(&'a self, _: &'a str) -> BoxFuture<'a, Result<Box<dyn ScratchServer>, PortError>> {
            Box::pin(std::future::pending())
        }
        fn server_version(&self) -> u32 {
            180_000
        }
        fn rollout_role(&self) -> Option<&str> {
            None
        }
        fn archive_queue(&self) -> u64 {
            0
        }
        fn disk_space(&self) -> Option<(u64, u64)> {
            None
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_temporary_server_ends_the_trace() {
        let traced = trace_steps(&HungServer, "app", &[]).await;
        assert!(matches!(traced, Err(TraceError::Hung(_))), "{traced:?}");
    }

    #[test]
    fn keeps_only_notices_about_table_work() {
        assert_eq!(
            relevant_notice("DEBUG: rewriting table \"t\"").as_deref(),
            Some("rewriting table \"t\"")
        );
        assert_eq!(relevant_notice("DEBUG: CommitTransaction(1)"), None);
    }
}
