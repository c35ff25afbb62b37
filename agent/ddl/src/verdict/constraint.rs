//! Constraints: added, validated, dropped.

use super::alter::Effect;
use super::lock::LockMode::{
    AccessExclusive, AccessShare, RowShare, ShareRowExclusive, ShareUpdateExclusive,
};
use super::recipe::{Instead, Recipe};
use super::{Judge, Severity};
use crate::model::{Constraint, ConstraintKind, Name, identifier, quote, quoted};

impl Judge<'_> {
    pub(super) fn add_constraint(&mut self, table: &Name, constraint: &Constraint) -> Effect {
        match &constraint.kind {
            ConstraintKind::Check(_) => {
                if constraint.not_enforced {
                    let message =
                        "A constraint that is not enforced checks nothing, and a CHECK like that cannot be \
                                   validated later."
                            .to_owned();
                    self.find(table, "H34", Severity::Advice, message, String::new());
                    return Effect::brief(AccessExclusive);
                }
                if constraint.not_valid {
                    return Effect::brief(AccessExclusive);
                }
                let message = format!("Every row of {table} is tested while nobody can read or write it.");
                Effect {
                    instead: self.with_recipe(table, "H33", message, constraint),
                    ..Effect::scanning(AccessExclusive)
                }
            }
            ConstraintKind::NotNull { column } => {
                let proven = self
                    .catalog
                    .table(table)
                    .is_some_and(|known| known.is_not_null(column));
                if constraint.not_valid || proven {
                    return Effect::brief(AccessExclusive);
                }
                let message = format!(
                    "Every row of {table} is read while nobody can read or write it, to see that {column} has no NULL."
                );
                let mut instead = self.with_recipe(table, "H21", message, constraint);
                if self.at.version < 18 {
                    instead = Instead::Nothing("ADD CONSTRAINT ... NOT NULL requires PostgreSQL 18");
                }
                Effect {
                    instead,
                    ..Effect::scanning(AccessExclusive)
                }
            }
            ConstraintKind::ForeignKey { columns, parent, .. } => {
                let parent = self.catalog.resolve(parent);
                self.lock(&parent, ShareRowExclusive);
                self.unindexed_key(table, columns);
                // Before 18 a partitioned table refuses a foreign key that is NOT VALID.
                let by_parts = self.catalog.partitioned(table) && self.at.fix_version < 18;
                if constraint.not_valid || constraint.not_enforced {
                    if by_parts && constraint.not_valid && self.at.version < 18 {
                        let message = format!(
                            "{table} is partitioned, and before PostgreSQL 18 it refuses a foreign key that is NOT \
                             VALID. Add it to each partition NOT VALID, validate, then to the parent."
                        );
                        let safe = self.foreign_key_by_parts(table, constraint).join("\n");
                        self.danger(table, "H37", message, safe);
                    }
                    return Effect::brief(ShareRowExclusive);
                }
                let message = format!(
                    "Every row of {table} is looked up in {parent} while nobody can write either table; both queue \
                     behind any open transaction first."
                );
                self.scan_for_foreign_key(table, &parent);
                let instead = if by_parts {
                    let safe = self.foreign_key_by_parts(table, constraint).join("\n");
                    self.danger(table, "H36", message, safe);
                    Instead::Nothing(
                        "before PostgreSQL 18 a partitioned table refuses a foreign key that is NOT VALID",
                    )
                } else {
                    self.with_recipe(table, "H36", message, constraint)
                };
                Effect {
                    instead,
                    ..Effect::scanning(ShareRowExclusive)
                }
            }
            ConstraintKind::Unique { index: Some(_), .. } => Effect::brief(AccessExclusive),
            ConstraintKind::Unique { .. } => self.build(table, constraint),
            ConstraintKind::PrimaryKey { index, .. } => match index {
                Some(index) => self.key_using(table, index),
                None => self.build(table, constraint),
            },
            ConstraintKind::Exclude { .. } => {
                let message = format!(
                    "Its index is built while nobody can read or write {table}, and there is no way to build one \
                     beside it. A new table with the constraint, or a trigger, is the way round."
                );
                let safe = format!(
                    "CREATE TABLE {} (LIKE {table} INCLUDING ALL); -- the constraint on this one; fill it in batches, swap",
                    table.beside(identifier::with_suffix(&table.name, "_new"))
                );
                self.danger(table, "H44", message, safe);
                Effect::scanning(AccessExclusive)
            }
        }
    }

    /// Notes the danger of a constraint that is checked at once, with the way round.
    fn with_recipe(
        &mut self,
        table: &Name,
        rule: &'static str,
        message: String,
        constraint: &Constraint,
    ) -> Instead {
        let recipe = self.not_valid_first(table, constraint);
        let safe = self.statements(table, &recipe).join("\n");
        self.danger(table, rule, message, safe);
        Instead::Recipe(recipe)
    }

    fn build(&mut self, table: &Name, constraint: &Constraint) -> Effect {
        let message = format!("The index of the constraint is built while nobody can read or write {table}.");
        let (safe, instead) = match self.key(table, constraint) {
            Ok(recipe) => (self.statements(table, &recipe), Instead::Recipe(recipe)),
            Err(why) if self.catalog.partitioned(table) => {
                (self.key_by_parts(table, constraint), Instead::Nothing(why))
            }
            Err(why) => (Vec::new(), Instead::Nothing(why)),
        };
        self.danger(table, "H41", message, safe.join("\n"));
        Effect {
            instead,
            ..Effect::scanning(AccessExclusive)
        }
    }

    fn key_using(&mut self, table: &Name, index: &str) -> Effect {
        let known = self.catalog.table(table);
        let keys = self
            .catalog
            .indexes
            .get(&table.beside(index))
            .map(|index| index.keys.clone());
        let (Some(known), Some(keys)) = (known, keys) else {
            let message =
                "If a column of the index may be NULL, every row is read while nobody can read or write the \
                           table. Make the columns NOT NULL first; --schema would tell."
                    .to_owned();
            self.find(table, "H43", Severity::Warning, message, String::new());
            return Effect::brief(AccessExclusive);
        };
        let nullable: Vec<String> = keys
            .into_iter()
            .flatten()
            .filter(|column| !known.is_not_null(column))
            .collect();
        if nullable.is_empty() {
            return Effect::brief(AccessExclusive);
        }
        let message = format!(
            "{} may be NULL, so every row is read while nobody can read or write the table.",
            nullable.join(", ")
        );
        let mut safe = Vec::new();
        for column in &nullable {
            let recipe = self.not_null(table, column);
            safe.extend(self.statements(table, &recipe));
        }
        safe.push(format!(
            "ALTER TABLE {table} ADD PRIMARY KEY USING INDEX {};",
            quote(index)
        ));
        self.danger(table, "H43", message, safe.join("\n"));
        Effect::scanning(AccessExclusive)
    }

    /// H80: a foreign key without an index makes each DELETE of the parent read the whole child.
    pub(super) fn unindexed_key(&mut self, table: &Name, columns: &[String]) {
        if !self.catalog.complete {
            return;
        }
        let indexed = self.catalog.indexes_of(table).any(|(_, index)| {
            index.predicate.is_none()
                && columns
                    .iter()
                    .zip(&index.keys)
                    .all(|(column, key)| key.as_ref() == Some(column))
                && index.keys.len() >= columns.len()
        });
        if !indexed {
            let list = columns.join(", ");
            let message = format!(
                "No index begins with {list}: each DELETE or change of a key in the parent reads all of {table}."
            );
            let safe = if self.catalog.partitioned(table) {
                let name = self
                    .catalog
                    .free_name(table, &columns.join("_"), "idx", &self.names);
                let definition = format!("({})", quoted(columns));
                self.index_by_parts(&name, table, false, &columns.join("_"), &definition)
                    .join("\n")
            } else {
                format!("CREATE INDEX CONCURRENTLY ON {table} ({});", quoted(columns))
            };
            self.find(table, "H80", Severity::Advice, message, safe);
        }
    }

    pub(super) fn validate(&mut self, table: &Name, name: &str) -> Effect {
        if let Some(Constraint {
            kind: ConstraintKind::ForeignKey { parent, .. },
            ..
        }) = self.catalog.constraint(table, name)
        {
            self.lock(&parent.clone(), RowShare);
        }
        // It reads every row, and nobody who reads or writes has to wait for that.
        Effect::brief(ShareUpdateExclusive)
    }

    pub(super) fn drop_constraint(&mut self, table: &Name, name: &str) -> Effect {
        let found = self.catalog.constraint(table, name).cloned();
        let looks_like_key = found.is_none() && (name.ends_with("_fkey") || name.starts_with("fk_"));
        if let Some(Constraint {
            kind: ConstraintKind::ForeignKey { parent, .. },
            ..
        }) = found
        {
            self.lock(&parent, AccessExclusive);
            let message = format!(
                "It needs {table} and {parent} alone: reads and writes of both wait, behind it and behind whatever it \
                 waits for."
            );
            let safe = format!(
                "SET lock_timeout = '100ms';\nBEGIN;\nLOCK TABLE {parent} IN ACCESS EXCLUSIVE MODE;\nALTER TABLE {table} \
                 DROP CONSTRAINT {};\nCOMMIT;",
                quote(name)
            );
            self.danger(table, "H39", message, safe);
        } else if looks_like_key {
            let message = format!(
                "{name} looks like a foreign key: dropping one needs the table it refers to alone too. --schema would \
                 tell which."
            );
            self.find(table, "H39", Severity::Warning, message, String::new());
        }
        Effect::brief(AccessExclusive)
    }

    pub(super) fn alter_constraint(&mut self, table: &Name, name: &str, enforced: Option<bool>) -> Effect {
        let parent = match self.catalog.constraint(table, name).map(|found| &found.kind) {
            Some(ConstraintKind::ForeignKey { parent, .. }) => Some(parent.clone()),
            _ => None,
        };
        match enforced {
            Some(true) => {
                let message = format!(
                    "To enforce {name} again, every row is checked while nobody can read or write {table}. A new \
                     constraint, NOT VALID and then validated, stops nobody."
                );
                let found = self.catalog.constraint(table, name).cloned();
                let safe = found.map_or_else(String::new, |found| {
                    let recipe = self.again(table, &found);
                    self.statements(table, &recipe).join("\n")
                });
                self.danger(table, "H40", message, safe);
                if let Some(parent) = parent {
                    self.lock(&parent, ShareRowExclusive);
                    self.scan_for_foreign_key(table, &parent);
                }
                Effect::scanning(AccessExclusive)
            }
            Some(false) => {
                if let Some(parent) = parent {
                    self.lock(&parent, AccessExclusive);
                }
                let message =
                    format!("From here on {name} checks nothing, and to enforce it again checks every row.");
                self.find(table, "H40", Severity::Warning, message, String::new());
                Effect::brief(AccessExclusive)
            }
            None => Effect::brief(AccessExclusive),
        }
    }

    /// The same constraint anew, in one statement with the end of the old one, and its rows read without stopping anybody.
    pub(super) fn again(&mut self, table: &Name, constraint: &Constraint) -> Recipe {
        let mut recipe = self.not_valid_first(table, constraint);
        let name = self.catalog.constraint_name(table, constraint, &self.names);
        recipe
            .actions
            .insert(0, format!("DROP CONSTRAINT {}", quote(&name)));
        recipe
    }

    pub(super) fn not_in_transaction(&mut self, relation: &Name, what: &str) {
        let message = format!(
            "{what} is refused inside a transaction. Give it a step of its own, outside of BEGIN and COMMIT.{}",
            self.at.runner
        );
        let severity = if self.at.doubt {
            Severity::Warning
        } else {
            Severity::Danger
        };
        self.find(relation, "H77", severity, message, String::new());
    }

    pub(super) fn read_lock(&mut self, relation: &Name) {
        self.lock(relation, AccessShare);
    }
}
