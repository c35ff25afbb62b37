//! Decides from the system catalogs what a non-transactional step of a schema change still has to do, and whether an
//! interrupted one has had an effect. `worker` is the session that runs the step.
//!
//! | Statement | Complete when | An interruption leaves | Remedy |
//! |---|---|---|---|
//! | `CREATE INDEX CONCURRENTLY` | The index is valid, and matches | An invalid index | Drop it, and run again |
//! | `DROP INDEX CONCURRENTLY` | The index is gone | An invalid index | Run again |
//! | `REINDEX CONCURRENTLY` | Not detectable | Invalid indexes | Drop them, and run again |
//! | `DETACH PARTITION CONCURRENTLY` | The partition is detached | A pending detach | `FINALIZE` |
//! | Any other (`StepClass::Outside`) | Not detectable | Unknown | Run again |

use crate::job::StepFailure;
use crate::sql::Db;
use crate::step_state::{self, IndexState, Removal, index_state};
use agent_core::cluster::{RolloutStep, StepClass};

/// The next action that a step needs.
pub(super) enum RemainingWork {
    /// The step is complete. The note explains why, in case no statement had to run.
    Nothing(String),
    /// Drop these leftover indexes of an interrupted attempt, then check again.
    Remove(Vec<String>),
    /// Run this SQL.
    Run(String),
}

/// Inspects the system catalogs to decide what the step still has to do.
pub(super) async fn remaining_work(worker: &Db, step: &RolloutStep) -> Result<RemainingWork, StepFailure> {
    let sql = step.sql.join("; ");
    Ok(match &step.class {
        StepClass::CreateIndex {
            table,
            if_exists: true,
            ..
        } if !step_state::exists(worker, table).await? => {
            RemainingWork::Nothing("the table was dropped concurrently".to_owned())
        }
        StepClass::CreateIndex { .. } => match index_state(worker, &step.class).await? {
            IndexState::Absent => RemainingWork::Run(sql),
            IndexState::Done => RemainingWork::Nothing("an earlier attempt built the index".to_owned()),
            IndexState::Invalid(name) => RemainingWork::Remove(vec![name]),
            IndexState::Conflicting(definition) => {
                return Err(StepFailure::Rejected(format!(
                    "a different index with this name already exists: {definition}; choose another name, or drop that index first"
                )));
            }
        },
        StepClass::DropIndex { index, .. } if step_state::exists(worker, index).await? => {
            RemainingWork::Run(sql)
        }
        StepClass::DropIndex { .. } => RemainingWork::Nothing("the index did not exist".to_owned()),
        StepClass::Reindex { relation } => match step_state::reindex_leftovers(worker, relation).await? {
            invalid_indexes if invalid_indexes.is_empty() => RemainingWork::Run(sql),
            invalid_indexes => RemainingWork::Remove(invalid_indexes),
        },
        StepClass::Detach { parent, child } => {
            match step_state::partition_removal(worker, parent, child).await? {
                Removal::Done => RemainingWork::Nothing("the partition was already detached".to_owned()),
                Removal::NotBegun => RemainingWork::Run(sql),
                Removal::Pending => {
                    RemainingWork::Run(format!("ALTER TABLE {parent} DETACH PARTITION {child} FINALIZE"))
                }
            }
        }
        StepClass::Outside | StepClass::Transaction | StepClass::Backfill { .. } => RemainingWork::Run(sql),
    })
}

/// Returns an error message if a step that has not started yet would remove an object that does not exist.
pub(super) async fn missing_object_error(
    worker: &Db,
    step: &RolloutStep,
) -> Result<Option<String>, StepFailure> {
    Ok(match &step.class {
        StepClass::DropIndex {
            index,
            if_exists: false,
        } if !step_state::exists(worker, index).await? => Some(format!("index {index} does not exist")),
        StepClass::Detach { parent, child }
            if step_state::partition_removal(worker, parent, child).await? == Removal::Done =>
        {
            Some(format!("table {child} is not a partition of {parent}"))
        }
        _ => None,
    })
}

/// The reason why an interrupted step can no longer be reverted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PartialEffect {
    /// The step has taken effect.
    Done,
    /// The step left an index that no query uses, or a partition that only some queries see.
    MustComplete,
}

/// Returns how far a step got, after `drop_leftover_indexes` has run. `None` means that it had no effect.
pub(super) async fn partial_effect(
    worker: &Db,
    step: &RolloutStep,
) -> Result<Option<PartialEffect>, StepFailure> {
    let effect_of = |removal: Removal| match removal {
        Removal::NotBegun => None,
        Removal::Pending => Some(PartialEffect::MustComplete),
        Removal::Done => Some(PartialEffect::Done),
    };
    Ok(match &step.class {
        StepClass::CreateIndex { .. } => match index_state(worker, &step.class).await {
            Ok(IndexState::Done) => Some(PartialEffect::Done),
            // The catalogs could not be read, so the effect is unknown.
            Err(stop @ StepFailure::Indeterminate(_)) => return Err(stop),
            // The index is absent, invalid or a different one, or the check was rejected.
            _ => None,
        },
        StepClass::DropIndex { index, .. } => effect_of(step_state::index_removal(worker, index).await?),
        StepClass::Detach { parent, child } => {
            effect_of(step_state::partition_removal(worker, parent, child).await?)
        }
        // The catalogs do not show how far a reindex or any other statement got.
        _ => None,
    })
}
