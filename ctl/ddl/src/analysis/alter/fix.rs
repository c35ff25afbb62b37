//! Builds the automatic fix (`pgctl ddl lint --fix`) of an `ALTER TABLE` from the safer forms of its subcommands.
//!
//! A safer form (`SafeSql`) has preparatory statements (`before`), subcommands that take the original's place
//! (`actions`), and follow-up statements (`after`). A *blocker* is the reason why a statement cannot be fixed, and is
//! appended to its findings, the linter's messages.

use crate::analysis::safe_sql::{IN_TRANSACTION, Replacement, SafeSql, is_independent};
use crate::analysis::{Analyzer, unchanged_note};
use crate::model::{Name, TablePart};

/// A subcommand and its safer form.
pub(super) struct AnalyzedPart<'a> {
    pub part: &'a TablePart,
    pub replacement: Replacement,
    /// The index of the last finding that the subcommand added.
    pub last_finding: Option<usize>,
}

impl Analyzer<'_> {
    /// Combines the subcommands' safer forms into one fix: preparatory statements, a single ALTER TABLE, and follow-up
    /// statements. If that is impossible, appends the reason to the findings.
    pub(super) fn build_fix(&mut self, table: &Name, if_exists: bool, parts: &[AnalyzedPart<'_>]) {
        let finding_indexes: Vec<usize> = parts
            .iter()
            .filter(|it| !matches!(it.replacement, Replacement::Unchanged))
            .filter_map(|it| it.last_finding)
            .collect();
        if finding_indexes.is_empty() {
            return;
        }
        let blocker = self.statement_fix_blocker(table, if_exists);
        match blocker.or_else(|| last_part_fix_blocker(parts)) {
            None => self.analysis.fix = Some(self.statements(table, &combine(parts))),
            Some(why) => {
                for finding_index in finding_indexes {
                    let finding = &mut self.analysis.findings[finding_index];
                    finding.message.push_str(&unchanged_note(why));
                }
            }
        }
    }

    /// Returns the circumstance that rules out a fix for any subcommand.
    fn statement_fix_blocker(&self, table: &Name, if_exists: bool) -> Option<&'static str> {
        let is_parent = || !self.catalog.descendants(table).is_empty() || self.catalog.partitioned(table);
        if self.context.in_transaction {
            Some(IN_TRANSACTION)
        } else if if_exists {
            Some("with IF EXISTS the table may not exist, and the safer form requires it")
        } else if self.only && is_parent() {
            Some("ONLY changes the meaning for a table with partitions or child tables")
        } else {
            None
        }
    }
}

/// Returns why the last subcommand that prevents a combined fix does so.
fn last_part_fix_blocker(parts: &[AnalyzedPart<'_>]) -> Option<&'static str> {
    parts.iter().rev().find_map(|it| match &it.replacement {
        Replacement::Unavailable(why) => Some(*why),
        Replacement::SafeSql(recipe) if !can_prepare_first(it.part, recipe, parts) => {
            Some("its actions depend on each other, so split them into separate statements")
        }
        Replacement::SafeSql(_) | Replacement::Unchanged => None,
    })
}

/// Preparatory statements run before all subcommands, so no other subcommand may depend on their columns.
fn can_prepare_first(part: &TablePart, recipe: &SafeSql, parts: &[AnalyzedPart<'_>]) -> bool {
    let mut others = parts.iter().filter(|other| !std::ptr::eq(other.part, part));
    recipe.before.is_empty() || others.all(|other| is_independent(&other.part.action, &recipe.columns))
}

fn combine(parts: &[AnalyzedPart<'_>]) -> SafeSql {
    let mut combined = SafeSql::default();
    for analyzed in parts {
        match &analyzed.replacement {
            Replacement::Unchanged => combined.actions.push(analyzed.part.sql.clone()),
            Replacement::Unavailable(_) => {}
            Replacement::SafeSql(recipe) => {
                combined.before.extend(recipe.before.iter().cloned());
                combined.actions.extend(recipe.actions.iter().cloned());
                combined.after.extend(recipe.after.iter().cloned());
            }
        }
    }
    combined
}
