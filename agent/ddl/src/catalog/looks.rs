//! Determines which relations a query, view or function may access, following the views and functions in the catalog.

use super::{Catalog, Kind};
use crate::model::{Body, Name};
use std::collections::BTreeSet;

/// A function created by the script or the dump.
#[derive(Debug, Clone, Default)]
pub struct Function {
    /// Not declared IMMUTABLE or STABLE.
    pub volatile: bool,
    pub body: Body,
}

/// A trigger or a rule. A rule is treated as a statement-level trigger.
#[derive(Debug, Clone)]
pub struct Trigger {
    pub name: String,
    pub table: Name,
    pub on_update: bool,
    pub each_row: bool,
    pub function: String,
}

/// Trigger functions of PostgreSQL and common extensions that read no table.
const PLAIN_TRIGGERS: [&str; 6] = [
    "autoinc",
    "insert_username",
    "moddatetime",
    "suppress_redundant_updates_trigger",
    "tsvector_update_trigger",
    "tsvector_update_trigger_column",
];

impl Catalog {
    /// Returns the inheritance tree of `table`: the table, its ancestors and all of their descendants.
    fn family(&self, table: &Name) -> Vec<Name> {
        let mut family = vec![table.clone()];
        let mut at = 0;
        while let Some(name) = family.get(at) {
            let parents = self.tables.get(name).map(|known| known.parents.clone());
            for parent in parents.into_iter().flatten() {
                if !family.contains(&parent) {
                    family.push(parent);
                }
            }
            at += 1;
        }
        let below: Vec<Name> = family.iter().flat_map(|name| self.descendants(name)).collect();
        family.extend(below);
        family
    }

    /// Returns the lowercase names of the relations that an update of `table` changes, including those written by
    /// triggers.
    ///
    /// # Errors
    /// Fails if a trigger is statement-level or may read data that the update changes.
    pub fn changed_by_update(&self, table: &Name) -> Result<BTreeSet<String>, String> {
        let family = self.family(table);
        let mut changed: BTreeSet<String> = family.iter().map(|name| name.name.to_lowercase()).collect();
        let own = changed.clone();
        for trigger in &self.triggers {
            if !trigger.on_update || !family.contains(&trigger.table) {
                continue;
            }
            if !trigger.each_row {
                return Err(format!("{} on {table} fires once per statement", trigger.name));
            }
            if PLAIN_TRIGGERS.contains(&trigger.function.as_str()) {
                continue;
            }
            let looks = match self.functions.get(&trigger.function) {
                Some(function) => self.looks(&function.body, &own),
                None => Some(trigger.function.clone()),
            };
            if looks.is_some() {
                return Err(format!(
                    "trigger {} on {table} may read other rows of the table",
                    trigger.name
                ));
            }
            self.written(&trigger.function, &mut changed, &mut BTreeSet::new());
        }
        Ok(changed)
    }

    /// Adds to `changed` the relations that `function` and its callees may write.
    fn written(&self, function: &str, changed: &mut BTreeSet<String>, seen: &mut BTreeSet<String>) {
        let Some(known) = self.functions.get(function) else {
            return;
        };
        if !seen.insert(function.to_owned()) {
            return;
        }
        if known.body.writes() {
            let relations = known
                .body
                .words
                .iter()
                .filter(|word| self.called(word).next().is_some());
            changed.extend(relations.cloned());
        }
        for word in &known.body.words {
            self.written(word, changed, seen);
        }
    }

    /// Returns the first of `names` (lowercase) that `body` may read, directly or through views and functions. If some
    /// of the SQL cannot be analyzed, returns a description of that instead.
    #[must_use]
    pub fn looks(&self, body: &Body, names: &BTreeSet<String>) -> Option<String> {
        let mut seen = BTreeSet::new();
        let mut todo = vec![body];
        while let Some(body) = todo.pop() {
            if body.hidden {
                return Some("data accessed by SQL that cannot be analyzed".to_owned());
            }
            for word in &body.words {
                if body.asks() && names.contains(word) {
                    return Some(word.clone());
                }
                if !seen.insert(word) {
                    continue;
                }
                todo.extend(self.functions.get(word).map(|function| &function.body));
                if body.asks() {
                    // Skip materialized views: they store their rows, so reading one does not read its sources.
                    let there = self.called(word).filter_map(|name| self.tables.get(name));
                    todo.extend(
                        there
                            .filter(|table| table.kind == Kind::View)
                            .map(|view| &view.body),
                    );
                }
            }
        }
        None
    }
}
