//! Fits a rollout's plan into the size limit of the cluster's replicated (Raft) state.
//!
//! If the plan is too large, the primary's agent stores the statements of its largest transactions in the database.
//! Each such step then has only a short reference to them.

use super::agents::{self, call_rollout};
use super::{planning, records};
use crate::failure::Failure;
use crate::session::{Intent, Session};
use agent_core::cluster::{ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX};
use ddl::plan::{Class, Step};
use proto::rollout::{MigrationsRequest, StoreStatementsRequest};
use units::Size;

/// The bytes reserved for the plan's name and database.
const HEADER_BYTES: usize = 1024;
/// The length of the statement that stands for the stored ones.
const REFERENCE_BYTES: usize = 100;
/// The agents only look for long transactions on the locked relations before a step, which is not needed for many.
const MAX_LOCKS: usize = 50;

/// Returns the number of bytes that `step` counts toward the limit.
pub fn size(step: &Step) -> usize {
    let class = planning::class_to_proto(&step.class);
    let texts = step.sql.iter().chain(&step.settings).chain(&step.undo);
    let texts = texts.chain(step.locks.iter().flat_map(|(relation, mode)| [relation, mode]));
    texts
        .chain([&class.table, &class.object, &class.definition, &class.filter])
        .map(String::len)
        .sum()
}

fn total_size(steps: &[Step]) -> usize {
    steps.iter().map(size).sum()
}

fn fits(steps: &[Step]) -> bool {
    steps.len() <= ROLLOUT_STEPS_MAX && HEADER_BYTES + total_size(steps) <= ROLLOUT_BYTES_MAX
}

/// Fails if the plan is too large even with stored statements.
pub fn check_size(steps: &[Step]) -> Result<(), Failure> {
    shrink(steps).map(drop)
}

/// A plan that fits.
struct ShrunkPlan {
    steps: Vec<Step>,
    /// The indexes of the steps whose statements must be stored. These steps have a placeholder for the reference.
    to_store: Vec<usize>,
}

impl ShrunkPlan {
    /// Returns the index of the largest transaction that still has its statements.
    fn largest_transaction(&self) -> Option<usize> {
        (0..self.steps.len())
            .filter(|index| self.steps[*index].class == Class::Transaction && !self.to_store.contains(index))
            .max_by_key(|index| size(&self.steps[*index]))
    }

    fn replace_statements(&mut self, index: usize) {
        let step = &mut self.steps[index];
        step.sql = vec![" ".repeat(REFERENCE_BYTES)];
        step.locks.truncate(MAX_LOCKS);
        if size(step) > ROLLOUT_BYTES_MAX / 4 {
            step.undo.clear();
        }
        self.to_store.push(index);
    }
}

/// Replaces the statements of one transaction after another, largest first, until the plan fits.
fn shrink(steps: &[Step]) -> Result<ShrunkPlan, Failure> {
    if steps.len() > ROLLOUT_STEPS_MAX {
        return Err(too_large(steps));
    }
    let mut plan = ShrunkPlan {
        steps: steps.to_vec(),
        to_store: Vec::new(),
    };
    while !fits(&plan.steps) {
        let index = plan.largest_transaction().ok_or_else(|| too_large(&plan.steps))?;
        plan.replace_statements(index);
    }
    Ok(plan)
}

fn too_large(steps: &[Step]) -> Failure {
    Failure::Refused {
        id: "bad-rollout".to_owned(),
        message: format!(
            "the rollout plan is too large: {} steps and {} (limits: {ROLLOUT_STEPS_MAX} and {})",
            steps.len(),
            Size(total_size(steps) as u64),
            Size(ROLLOUT_BYTES_MAX as u64)
        ),
        hint: "Divide the statements among several files, and run each in a rollout of its own.".to_owned(),
    }
}

/// Stores the statements that do not fit into the plan, and returns the steps with references to them.
pub async fn store(session: &Session, database: &str, steps: &[Step]) -> Result<Vec<Step>, Failure> {
    let mut plan = shrink(steps)?;
    if plan.to_store.is_empty() {
        return Ok(plan.steps);
    }
    // Reading the migration records finds the primary's agent.
    let request = MigrationsRequest {
        database: database.to_owned(),
        ..Default::default()
    };
    let primary = records::read(session, &request).await?.map(|it| it.primary);
    let agent = primary.as_ref().unwrap_or(session);
    for &index in &plan.to_store {
        let request = StoreStatementsRequest {
            database: database.to_owned(),
            sql: steps[index].sql.clone(),
        };
        let rpc = async |mut client: agents::Client| client.store_statements(request.clone()).await;
        let reply = call_rollout(agent, Intent::Write, rpc).await?;
        plan.steps[index].sql = vec![reply.reference];
    }
    Ok(plan.steps)
}
