//! Checks how `pgctl ddl expand` interacts with the table's own triggers and rules.
//!
//! The command adds *shadow columns* of the new types, which a trigger function can notice. The *backfill* then updates
//! every row to fill them, and must fire no trigger or rule. The *contraction* later removes the old columns and names.

use super::TableValidator;
use crate::expand::Table;
use crate::expand::replacements::PREFIX;
use std::collections::BTreeSet;

// The values of `pg_trigger.tgenabled` and `pg_rewrite.ev_enabled`.
const ORDINARY: &str = "O";
const REPLICA: &str = "R";
const ALWAYS: &str = "A";

/// A trigger or rule that an update of any column may fire.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct UpdateHook<'a> {
    kind: &'static str,
    name: &'a str,
    enabled: &'a str,
}

impl TableValidator<'_> {
    /// Reports trigger functions that would notice the shadow columns.
    pub(super) fn check_whole_row_triggers(&mut self, table: &Table) {
        let facts = self.facts;
        let triggers = facts.tree_of(table).flat_map(|it| &it.triggers);
        for trigger in triggers.filter(|trigger| !trigger.inherited) {
            if trigger.expands_row() {
                self.reject(format!(
                    "the function of trigger {} uses NEW.* or OLD.* as a column list, which an added column breaks; name the columns",
                    trigger.name
                ));
            }
            if trigger.passes_row() {
                self.notes.push(format!(
                    "{}: the function of trigger {} seems to use whole rows, which include the shadow columns ({PREFIX}...) until contraction",
                    self.name, trigger.name
                ));
            }
        }
    }

    /// Returns whether the backfill must run as a replica to fire none of the user's triggers and rules. Rejects the
    /// table if some would fire either way.
    pub(super) fn backfill_runs_as_replica(&mut self, table: &Table) -> bool {
        let (facts, root) = (self.facts, self.table);
        let rules = root.update_rules.iter().map(|(name, enabled)| UpdateHook {
            kind: "rule",
            name,
            enabled,
        });
        let triggers = facts
            .tree_of(table)
            .flat_map(|it| &it.triggers)
            .filter(|trigger| trigger.at_any_update)
            .map(|trigger| UpdateHook {
                kind: "trigger",
                name: &trigger.name,
                enabled: &trigger.enabled,
            });
        let hooks: BTreeSet<UpdateHook<'_>> = rules.chain(triggers).collect();
        let has_mode = |mode: &str| hooks.iter().any(|hook| hook.enabled == mode);
        let as_replica = has_mode(ORDINARY) || !has_mode(REPLICA);
        for UpdateHook { kind, name, enabled } in hooks {
            let mode = match enabled {
                ALWAYS => "ALWAYS",
                REPLICA if as_replica => "REPLICA",
                _ => continue,
            };
            self.reject(format!(
                "{kind} {name} is ENABLE {mode}, so the backfill would fire it; make it an ordinary {kind} or disable it until the expansion ends"
            ));
        }
        as_replica
    }

    pub(super) fn note_renamed_columns_in_triggers(&mut self, table: &Table) {
        let table_facts = self.table;
        for column in table
            .columns
            .iter()
            .filter(|column| column.name != column.new_name)
        {
            for trigger in table_facts
                .triggers
                .iter()
                .filter(|trigger| trigger.mentions(&column.name))
            {
                self.notes.push(format!(
                    "{}: the function of trigger {} seems to use column {}, which will not exist after the version is contracted",
                    self.name, trigger.name, column.name
                ));
            }
        }
    }
}
