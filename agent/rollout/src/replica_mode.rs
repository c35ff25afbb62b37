//! Lets a backfill run with `session_replication_role = replica`, so that it fires no ordinary trigger or rule.
//!
//! Only a superuser may set that parameter. Granting it to the rollout role would also grant it to an application that
//! uses the role. The agent therefore provides a function that works only in the backfill's own session.

use super::job::{Job, StepFailure};
use super::sql::{Db, literal, name};
use agent_core::cluster::RolloutStep;
use agent_ports::SqlError;

/// The step setting that requests the mode. It equals `ddl::expand::SUPPRESS_TRIGGERS`.
const REQUEST: &str = "SET pgctl.suppress_triggers = on";
const FUNCTION: &str = "pgctl.set_replica_mode(boolean)";

pub(super) fn is_requested(step: &RolloutStep) -> bool {
    step.settings.iter().any(|setting| setting == REQUEST)
}

/// Allows `worker` to call [`set`]. The start time tells it from a later session with the same process ID.
pub(super) async fn allow(job: &Job, worker: &Db) -> Result<(), StepFailure> {
    let session = |pid: &str| {
        format!(
            "SELECT pid || ' ' || (extract(epoch FROM backend_start) * 1000)::bigint FROM pg_stat_get_activity({pid})"
        )
    };
    let agent = job.agent_session().await?;
    let allowed = agent
        .optional_value::<String>(&session(&worker.pid.to_string()))
        .await?;
    let allowed =
        allowed.ok_or_else(|| StepFailure::Indeterminate("the step's session has ended".to_owned()))?;
    let role: String = worker.value("SELECT current_user").await?;
    let sql = format!(
        "SET LOCAL synchronous_commit = local; DROP FUNCTION IF EXISTS {FUNCTION}; \
         CREATE FUNCTION {FUNCTION} RETURNS void LANGUAGE plpgsql SECURITY DEFINER SET search_path = pg_catalog, pg_temp AS $$ \
         BEGIN IF ({}) IS DISTINCT FROM {} THEN RAISE insufficient_privilege; END IF; \
         PERFORM set_config('session_replication_role', CASE WHEN $1 THEN 'replica' ELSE 'origin' END, true); END $$; \
         REVOKE ALL ON FUNCTION {FUNCTION} FROM PUBLIC; GRANT EXECUTE ON FUNCTION {FUNCTION} TO {}",
        session("pg_backend_pid()"),
        literal(&allowed),
        name(&role)
    );
    agent.rows(&sql).await?;
    Ok(())
}

/// Switches the mode for the current transaction. The ledger's views need it off, because they depend on triggers.
pub(super) async fn set(worker: &Db, enabled: bool) -> Result<(), SqlError> {
    worker
        .rows(&format!("SELECT pgctl.set_replica_mode({enabled})"))
        .await?;
    Ok(())
}

/// Drops the function. After an interrupted backfill it remains until the next one, but no session can use it.
pub(super) async fn disallow(agent: &Db) -> Result<(), SqlError> {
    agent
        .rows(&format!(
            "SET LOCAL synchronous_commit = local; DROP FUNCTION IF EXISTS {FUNCTION}"
        ))
        .await?;
    Ok(())
}
