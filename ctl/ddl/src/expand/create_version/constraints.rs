//! Generates the steps of `pgctl ddl expand` that add constraints to the *shadow columns*, the added columns of the new
//! type. Each constraint is added as NOT VALID, and then validated without blocking writes.
//!
//! A constraint on an old column gets a *replacement* (`twin`). Some replacements wait for the *contraction*, the later
//! rollout that swaps the columns. The others exist before the new schema version *opens* to applications.

use super::{exclusive_locks, non_blocking_step};
use crate::expand::{Constraint, Expansion, Table, helpers, transaction};
use crate::model::quote;
use crate::plan::Step;

/// Returns the steps for the constraints that a table needs before the version opens.
pub(super) fn addition_steps(expansion: &Expansion, table: &Table) -> Vec<Step> {
    let mut steps = Vec::new();
    for addition in Addition::all(expansion, table) {
        if addition.can_wait && expansion.has_views() {
            continue;
        }
        steps.push(addition.step);
        if addition.validated {
            steps.push(validate_step(table, &addition.name));
        }
    }
    steps
}

/// A constraint on the shadow columns, and the step that adds it as NOT VALID.
pub struct Addition {
    pub name: String,
    pub step: Step,
    /// Whether the constraint must be validated afterward.
    pub validated: bool,
    /// Whether the constraint is left to the contraction. If a migration dropped the original in the meantime, its
    /// replacement would keep rejecting or even deleting rows.
    can_wait: bool,
}

impl Addition {
    /// Returns the table's replacement constraints, including the CHECK constraints that stand in for NOT NULL.
    pub fn all(expansion: &Expansion, table: &Table) -> Vec<Addition> {
        let not_null = table.shadows().filter_map(|(_, shadow)| {
            let definition = format!("CHECK ({} IS NOT NULL)", quote(&shadow.name));
            Some(Addition::new(table, shadow.not_null.as_ref()?, &definition, true))
        });
        let twins = table
            .constraints
            .iter()
            .map(|constraint| Addition::twin(expansion, table, constraint));
        not_null.chain(twins).collect()
    }

    fn twin(expansion: &Expansion, table: &Table, constraint: &Constraint) -> Addition {
        let mut addition = Addition::new(
            table,
            &constraint.twin,
            &constraint.definition,
            constraint.validated,
        );
        let Some(referenced_table) = &constraint.parent else {
            return addition;
        };
        let changes_rows = [" CASCADE", " SET "]
            .iter()
            .any(|action| constraint.definition.contains(action));
        addition.can_wait |= changes_rows;
        // Ordering a foreign key's triggers needs exclusive locks on both tables.
        let both = [table.sql(), referenced_table.clone()];
        let step = &mut addition.step;
        step.sql.insert(0, helpers::lock(expansion, &both));
        step.sql
            .push(helpers::fire_after_original(expansion, table, constraint));
        step.undo.insert(0, helpers::lock(expansion, &both));
        step.locks = both.map(|name| (name, "AccessExclusiveLock".to_owned())).to_vec();
        addition
    }

    fn new(table: &Table, name: &str, definition: &str, validated: bool) -> Addition {
        let (on, constraint) = (table.sql(), quote(name));
        let step = transaction(
            vec![format!(
                "ALTER TABLE {on} ADD CONSTRAINT {constraint} {definition} NOT VALID"
            )],
            exclusive_locks(table),
            vec![format!("ALTER TABLE {on} DROP CONSTRAINT {constraint}")],
        );
        Addition {
            name: name.to_owned(),
            step,
            validated,
            can_wait: table.only_widens_integers(),
        }
    }
}

pub fn validate_step(table: &Table, constraint: &str) -> Step {
    non_blocking_step(format!(
        "ALTER TABLE {} VALIDATE CONSTRAINT {}",
        table.sql(),
        quote(constraint)
    ))
}
