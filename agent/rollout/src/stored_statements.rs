//! Stores the SQL of a rollout step (one step of a schema change) in the database, if it is too large for the plan in
//! the Raft-replicated state.
//!
//! The statements are a JSON array in a large object, because a table would join a `FOR ALL TABLES` publication. In the
//! plan, the step has a *reference* in their place: `SELECT pgctl.stored_statements(OID, 'MD5')`. The agent parses the
//! reference instead of running it. `agent` is its superuser session.

use super::job::StepFailure;
use super::sql::{Db, literal};
use agent_core::cluster::{Rollout, RolloutStep};
use agent_ports::SqlError;

/// The start of a reference. The function does not exist, so the step fails on an agent without this feature.
const REFERENCE: &str = "SELECT pgctl.stored_statements(";
const COMMENT: &str = "pgctl: statements of a rollout";

/// Stores the statements `sql`, and returns the reference to them.
pub(super) async fn store(agent: &Db, sql: &[String]) -> Result<String, SqlError> {
    let statements = Vec::from_iter(sql.iter().map(|it| literal(it))).join(", ");
    let content = format!("convert_to(to_json(ARRAY[{statements}]::text[])::text, 'UTF8')");
    agent.rows("BEGIN").await?;
    let create = format!("SELECT lo_from_bytea(0, it) AS oid, md5(it) AS hash FROM {content} it");
    let row = agent.rows(&create).await?.one()?;
    let oid: u32 = row.get("oid")?;
    let hash: String = row.get("hash")?;
    agent
        .rows(&format!("COMMENT ON LARGE OBJECT {oid} IS '{COMMENT}'; COMMIT"))
        .await?;
    Ok(format!("{REFERENCE}{oid}, '{hash}')"))
}

/// Returns a query for the OID of a step's large object, or `None` if the step has no reference. The query finds the
/// object only if its comment and hash match.
fn object_query(step: &RolloutStep) -> Option<String> {
    let (oid, hash) = step.sql.first()?.strip_prefix(REFERENCE)?.split_once(", '")?;
    Some(format!(
        "SELECT objoid FROM pg_description WHERE classoid = 'pg_largeobject'::regclass AND objoid = {} \
         AND CASE WHEN description = '{COMMENT}' THEN md5(lo_get(objoid)) = {} END",
        oid.parse::<u32>().ok()?,
        literal(hash.strip_suffix("')")?)
    ))
}

/// Returns the step's statements.
pub(super) async fn load(agent: &Db, step: &RolloutStep) -> Result<Vec<String>, StepFailure> {
    let Some(object) = object_query(step) else {
        return Ok(step.sql.clone());
    };
    let statements = agent
        .values::<String>(&format!(
            "SELECT json_array_elements_text(convert_from(lo_get(({object})), 'UTF8')::json)"
        ))
        .await?;
    match statements.is_empty() {
        true => Err(StepFailure::Rejected(
            "the database no longer has the step's statements; abort the rollout, and start it again"
                .to_owned(),
        )),
        false => Ok(statements),
    }
}

pub(super) fn has_any(rollout: &Rollout) -> bool {
    rollout.plan.steps.iter().any(|step| object_query(step).is_some())
}

/// Removes the statements of a rollout that is about to end.
pub(super) async fn remove(agent: &Db, rollout: &Rollout) -> Result<(), SqlError> {
    for object in rollout.plan.steps.iter().filter_map(object_query) {
        agent
            .rows(&format!("SELECT lo_unlink(objoid) FROM ({object}) it"))
            .await?;
    }
    Ok(())
}
