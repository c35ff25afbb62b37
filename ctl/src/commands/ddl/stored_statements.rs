//! Fits a plan into the replicated state, by storing the statements of its largest transactions in the database.

use super::agents::{self, call_rollout};
use super::{planning, records};
use crate::failure::Failure;
use crate::session::{Intent, Session};
use agent_core::cluster::{ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX};
use ddl::plan::{Class, Step};
use proto::rollout::{MigrationsRequest, StoreStatementsRequest};
use units::Size;

/// The room for the plan's name and database.
const HEADER_BYTES: usize = 1024;
/// The length of the statement that stands for the stored ones.
const REFERENCE_BYTES: usize = 100;
/// The agents only look for long transactions on the locked relations before a step, which is not needed for many.
const MAX_LOCKS: usize = 50;

pub fn size(step: &Step) -> usize {
    let class = planning::class_to_proto(&step.class);
    let texts = step.sql.iter().chain(&step.settings).chain(&step.undo);
    let texts = texts.chain(step.locks.iter().flat_map(|(relation, mode)| [relation, mode]));
    texts
        .chain([&class.table, &class.object, &class.definition, &class.filter])
        .map(String::len)
        .sum()
}

pub fn fits(steps: &[Step]) -> bool {
    steps.len() <= ROLLOUT_STEPS_MAX
        && HEADER_BYTES + steps.iter().map(size).sum::<usize>() <= ROLLOUT_BYTES_MAX
}

/// Returns the steps as they would be sent, and the numbers of those whose statements must be stored.
pub fn shrink(steps: &[Step]) -> Result<(Vec<Step>, Vec<usize>), Failure> {
    let (mut shrunk, mut stored) = (steps.to_vec(), Vec::new());
    while !fits(&shrunk) {
        let candidates = shrunk
            .iter_mut()
            .enumerate()
            .filter(|(at, step)| step.class == Class::Transaction && !stored.contains(at));
        let Some((at, step)) = candidates
            .max_by_key(|(_, step)| size(step))
            .filter(|_| steps.len() <= ROLLOUT_STEPS_MAX)
        else {
            return Err(Failure::Refused {
                id: "bad-rollout".to_owned(),
                message: format!(
                    "the rollout plan is too large: {} steps and {} (limits: {ROLLOUT_STEPS_MAX} and {})",
                    steps.len(),
                    Size(shrunk.iter().map(size).sum::<usize>() as u64),
                    Size(ROLLOUT_BYTES_MAX as u64)
                ),
                hint: "Divide the statements among several files, and run each in a rollout of its own."
                    .to_owned(),
            });
        };
        step.sql = vec![" ".repeat(REFERENCE_BYTES)];
        step.locks.truncate(MAX_LOCKS);
        if size(step) > ROLLOUT_BYTES_MAX / 4 {
            step.undo.clear();
        }
        stored.push(at);
    }
    Ok((shrunk, stored))
}

pub async fn store(session: &Session, database: &str, steps: &[Step]) -> Result<Vec<Step>, Failure> {
    let (mut shrunk, stored) = shrink(steps)?;
    if stored.is_empty() {
        return Ok(shrunk);
    }
    let request = MigrationsRequest {
        database: database.to_owned(),
        ..Default::default()
    };
    let primary = records::read(session, &request).await?.map(|it| it.primary);
    for at in stored {
        let request = StoreStatementsRequest {
            database: database.to_owned(),
            sql: steps[at].sql.clone(),
        };
        let rpc = async |mut client: agents::Client| client.store_statements(request.clone()).await;
        shrunk[at].sql = vec![
            call_rollout(primary.as_ref().unwrap_or(session), Intent::Write, rpc)
                .await?
                .reference,
        ];
    }
    Ok(shrunk)
}
