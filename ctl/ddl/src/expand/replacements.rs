//! Plans what happens to the objects that depend on a column whose type `pgctl ddl expand` changes.
//!
//! The column gets a *shadow column* of the new type, which later takes its place. Each index and constraint on it gets
//! a *replacement* (`twin`) on the shadow column. Any other dependent object is an error.
//!
//! Both the expansion, which adds the shadow columns, and the contraction, which swaps them in, make this plan from the
//! schema as it is then. A `Table` is the plan for one table, and the `Facts` types are the server's description.
//!
//! A `Version` is a schema of views that an expansion has created for a new application. A table is `without_view` if
//! applications keep using it directly. The `source` of a shadow column or an index describes the original.

use super::facts::{ConstraintFacts, Dependent, Facts, IndexFacts, TableFacts, Version};
use super::rename_columns::rename_columns;
use super::{Constraint, Index, Key, Shadow, Table};
use crate::model::{identifier, quote};

/// The name prefix of shadow columns, indexes and constraints until they replace the originals.
pub const PREFIX: &str = "pgctl_new_";

/// Returns whether `name` is that of a replacement. The names of constraints have a leading `~`, so that they sort
/// last.
pub fn is_replacement(name: &str) -> bool {
    name.trim_start_matches('~').starts_with(PREFIX)
}

/// Returns an unused name for the replacement of `name`, and adds it to `taken`.
pub fn replacement_name(name: &str, taken: &mut Vec<String>) -> String {
    unused_name(PREFIX, name, taken)
}

fn unused_name(prefix: &str, name: &str, taken: &mut Vec<String>) -> String {
    let mut candidate = identifier::truncate(&format!("{prefix}{name}")).to_owned();
    let mut number = 1;
    while taken.contains(&candidate) {
        number += 1;
        candidate = identifier::truncate(&format!("{prefix}{number}_{name}")).to_owned();
    }
    taken.push(candidate.clone());
    candidate
}

/// Sets the indexes and constraints of `tables`, and returns the errors.
pub fn plan(tables: &mut [Table], facts: &Facts, versions: &[Version]) -> Vec<String> {
    if !facts.knows_properties && tables.iter().any(Table::has_shadows) {
        return vec![
            "the agents are too old to report all properties of a column; update the agents first".to_owned(),
        ];
    }
    let mut taken = Vec::new();
    for table in &facts.tables {
        taken.extend(table.indexes.iter().map(|it| it.name.clone()));
        taken.extend(table.constraints.iter().map(|it| it.name.clone()));
    }
    // Planning a table reads the others, so it works on a copy.
    let all = tables.to_vec();
    let mut errors = Vec::new();
    for (planned, table) in tables.iter_mut().zip(&all) {
        let Some(current) = facts.of(table) else { continue };
        let mut planner = Planner {
            table,
            current,
            all: &all,
            taken: &mut taken,
            errors: &mut errors,
        };
        planned.old_views = planner.check_columns(versions);
        planned.indexes = current
            .indexes
            .iter()
            .filter_map(|it| planner.index(it))
            .collect();
        planned.constraints = current
            .constraints
            .iter()
            .filter_map(|it| planner.constraint(it))
            .collect();
    }
    errors
}

/// Plans the replacements of one table.
struct Planner<'a> {
    table: &'a Table,
    /// The server's description of `table`.
    current: &'a TableFacts,
    /// All tables of the version.
    all: &'a [Table],
    /// The index and constraint names that are in use, or already chosen.
    taken: &'a mut Vec<String>,
    errors: &'a mut Vec<String>,
}

impl Planner<'_> {
    fn reject(&mut self, why: impl std::fmt::Display) {
        self.errors.push(format!("{}: {why}", self.table.sql()));
    }

    fn reject_properties(&mut self, kind: &str, name: &str, unsupported: &[String]) {
        for property in unsupported {
            self.reject(format!(
                "{kind} {name} has {property}, which pgctl cannot preserve; remove that first"
            ));
        }
    }

    /// Rejects what cannot move to the shadow columns. Returns the dependent views of earlier versions.
    fn check_columns(&mut self, versions: &[Version]) -> Vec<String> {
        let (table, current) = (self.table, self.current);
        let mut old_views = Vec::new();
        for (column, shadow) in table.shadows() {
            self.reject_properties("column", &column.name, &shadow.source.unsupported);
            for dependent in current
                .dependents
                .iter()
                .filter(|it| it.column == shadow.source.number)
            {
                match view_of_version(dependent, versions) {
                    // The swap drops an earlier version's view if the table gets a new one.
                    Some(view) if !table.without_view => old_views.push(view),
                    Some(_) => self.reject_dependent(
                        dependent,
                        &column.name,
                        "remove it with `pgctl ddl contract --drop-views`",
                    ),
                    None => self.reject_dependent(dependent, &column.name, removal_hint(dependent)),
                }
            }
            self.check_references(&column.name, shadow);
        }
        old_views.sort();
        old_views.dedup();
        old_views
    }

    fn reject_dependent(&mut self, dependent: &Dependent, name: &str, hint: &str) {
        self.reject(format!("{} depends on {name}: {hint}", dependent.describe()));
    }

    /// Rejects the foreign keys that reference the column `name` and cannot be replaced.
    fn check_references(&mut self, name: &str, shadow: &Shadow) {
        let current = self.current;
        for (reference, _) in current.references_to(name) {
            // `up` is the USING expression. The referencing table must be planned too, so that its key is replaced.
            let why = if shadow.up.is_some() {
                "so its values cannot be converted with USING"
            } else if !self.all.iter().any(|it| it.sql() == reference.table_sql()) {
                "and was added during planning; repeat the command"
            } else {
                continue;
            };
            self.reject(format!(
                "foreign key {} of {} references {name}, {why}",
                reference.constraint, reference.table
            ));
        }
    }

    /// Returns the name of a changing column among these attribute numbers.
    fn changing_column(&self, numbers: Option<&[i32]>) -> Option<String> {
        let numbers = numbers?;
        let (column, _) = self
            .table
            .shadows()
            .find(|(_, shadow)| numbers.contains(&shadow.source.number))?;
        Some(column.name.clone())
    }

    /// Plans the replacement of `index`, or returns `None` if it uses no changing column.
    fn index(&mut self, index: &IndexFacts) -> Option<Index> {
        let column = self.changing_column(index.columns.as_deref())?;
        let name = &index.name;
        self.reject_properties("index", name, &index.unsupported);
        if index.exclusion {
            self.reject(format!(
                "exclusion constraint {name} uses {column} and cannot be built concurrently; drop it first"
            ));
        }
        if index.replica_identity {
            self.reject(format!("the replica identity {name} uses {column}: choose another with ALTER TABLE ... REPLICA IDENTITY"));
        }
        if !index.valid {
            self.reject(format!("the index {name} is invalid: see `pgctl ddl janitor`"));
        }
        Some(Index {
            name: name.clone(),
            twin: replacement_name(name, self.taken),
            unique: index.unique,
            definition: on_shadows(self.table, &index.definition),
            key: index.constraint.as_ref().map(|name| key(name, index)),
            parts: Vec::new(),
            source: index.clone(),
        })
    }

    /// Plans the replacement of `constraint`, or returns `None` if it needs none or cannot have one.
    fn constraint(&mut self, constraint: &ConstraintFacts) -> Option<Constraint> {
        // The server maintains the copies of a foreign key for the partitions of the referenced table.
        if constraint.inherited {
            return None;
        }
        let changing_parent = changing_referenced_table(constraint, self.all);
        if changing_parent.is_none() && self.changing_column(constraint.columns.as_deref()).is_none() {
            return None;
        }
        let name = &constraint.name;
        self.reject_properties("constraint", name, &constraint.unsupported);
        // Only a foreign key has a `parent`, the table that it references.
        let definition = match &constraint.parent {
            Some(parent_name) => self.foreign_key(constraint, parent_name, changing_parent)?,
            None => on_shadows(self.table, constraint.bare_definition()),
        };
        Some(Constraint {
            name: name.clone(),
            // CHECK constraints are evaluated in name order, and a violation must still report the original.
            twin: unused_name(&format!("~{PREFIX}"), name, self.taken),
            definition,
            validated: constraint.validated,
            parent: constraint.parent.clone(),
            comment: constraint.comment.clone(),
            changing_parent: changing_parent.map(Table::sql),
        })
    }

    /// Rewrites a foreign key for the shadow columns. `parent` is set if referenced columns change.
    fn foreign_key(
        &mut self,
        key: &ConstraintFacts,
        parent_name: &str,
        parent: Option<&Table>,
    ) -> Option<String> {
        let name = &key.name;
        if self.current.partitioned() || parent.is_some_and(|it| it.partitioned) {
            self.reject(format!(
                "foreign key {name} involves a partitioned table, where pgctl cannot replace it without blocking writes; use `pgctl ddl apply`"
            ));
        }
        // Split `FOREIGN KEY (columns) REFERENCES parent(columns) actions`, and rewrite each part separately.
        let separator = format!(" REFERENCES {parent_name}({})", key.referenced_sql);
        let Some((local, actions)) = key.bare_definition().split_once(&separator) else {
            self.reject(format!(
                "foreign key {name} has an unsupported form: {}",
                key.definition
            ));
            return None;
        };
        let actions = actions_on_shadows(self.table, actions);
        let referenced = parent.map_or_else(
            || key.referenced_sql.clone(),
            |it| on_shadows(it, &key.referenced_sql),
        );
        Some(format!(
            "{} REFERENCES {parent_name}({referenced}){actions}",
            on_shadows(self.table, local)
        ))
    }
}

/// Returns the SQL name of `dependent` if it is a view of one of the schema `versions`.
fn view_of_version(dependent: &Dependent, versions: &[Version]) -> Option<String> {
    let schema = dependent.view_schema.as_ref()?;
    let view = dependent.view.as_ref()?;
    let is_version = versions.iter().any(|it| it.version == *schema);
    is_version.then(|| format!("{}.{}", quote(schema), quote(view)))
}

fn removal_hint(dependent: &Dependent) -> &'static str {
    if dependent.publication.is_some() {
        "temporarily publish the whole table to subscribers that have the new columns, or remove the table from the \
         publication"
    } else {
        "drop it, and recreate it after the version is contracted"
    }
}

/// Returns the table that a foreign key references, if one of the referenced columns changes.
fn changing_referenced_table<'t>(foreign_key: &ConstraintFacts, tables: &'t [Table]) -> Option<&'t Table> {
    let (schema, name) = foreign_key.target.as_ref()?;
    let table = tables
        .iter()
        .find(|it| it.schema == *schema && it.name == *name)?;
    let is_changing = table
        .shadows()
        .any(|(column, _)| foreign_key.referenced.contains(&column.name));
    is_changing.then_some(table)
}

/// Rewrites the column list in a foreign key's actions, such as `ON DELETE SET NULL (a)`.
fn actions_on_shadows(table: &Table, actions: &str) -> String {
    if let Some((before, rest)) = actions.split_once('(')
        && let Some((columns, after)) = rest.rsplit_once(')')
    {
        return format!("{before}({}){after}", on_shadows(table, columns));
    }
    actions.to_owned()
}

/// Returns the reason why building the replacement of `index` would disturb applications, if it would.
pub fn build_error(table: &TableFacts, index: &Index) -> Option<String> {
    let is_generated = |name: &String| table.column(name).is_some_and(|column| column.generated);
    let why = if index.source.deferrable {
        "is deferrable, but a concurrently built replacement would reject duplicates immediately"
    } else if index.unique && index.source.column_names.iter().any(is_generated) {
        "includes a generated column, so its replacement would make concurrent upserts fail"
    } else {
        return None;
    };
    Some(format!(
        "{}: key {} {why}; use `pgctl ddl apply`",
        table.sql(),
        index.name
    ))
}

/// Replaces each changing column in `sql` with its shadow column.
fn on_shadows(table: &Table, sql: &str) -> String {
    rename_columns(sql, |name| {
        let (_, shadow) = table.shadows().find(|(column, _)| column.name == name)?;
        Some(shadow.name.clone())
    })
}

/// Describes the primary key or unique constraint `name`, which `index` enforces.
fn key(name: &str, index: &IndexFacts) -> Key {
    let kind = if index.primary { "PRIMARY KEY" } else { "UNIQUE" };
    let deferrable_clause = match (index.deferrable, index.deferred) {
        (true, true) => "DEFERRABLE INITIALLY DEFERRED",
        (true, false) => "DEFERRABLE",
        _ => "",
    };
    Key {
        name: name.to_owned(),
        kind: kind.to_owned(),
        put_off: deferrable_clause.to_owned(),
    }
}
