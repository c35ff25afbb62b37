//! Plans a column type change on a partitioned table, for `pgctl ddl expand`. Objects that partitions inherit are
//! migrated with the parent, and objects that are local to a partition block the change.
//!
//! The column is replaced by a shadow column of the new type, and each index on it by a twin, the same index on the
//! shadow column. An index of a partitioned table is a tree with one `IndexPart` per partition, whose `above` field
//! names its parent index. The twin needs the same tree.
//!
//! `Facts` and `TableFacts` describe the current catalog. A `Table` is the plan for one table.

use super::facts::{ColumnFacts, Facts, IndexFacts, TableFacts};
use super::rename_columns::rename_columns;
use super::replacements::replacement_name;
use super::validate::TableValidator;
use super::{Index, IndexPart, Table};
use crate::model::quote;
use std::collections::BTreeMap;

/// Maps the name of each changing column to that of its shadow column.
type ShadowNames = BTreeMap<String, String>;

/// An object of a partition that is not inherited, and that depends on a changing column.
pub struct LocalDependent {
    /// A description for use in messages.
    pub object: String,
    column: String,
}

impl TableValidator<'_> {
    /// Reports anything that blocks a type change on a partitioned table, and plans the replacement index of each
    /// partition.
    pub(super) fn plan_partitions(&mut self, table: &mut Table) {
        let (facts, root) = (self.facts, self.table);
        if !facts.knows_partitions {
            self.reject(
                "the table is partitioned, and the agents are too old to report its partitions; update the agents first",
            );
            return;
        }
        let shadow_names: ShadowNames = table
            .shadows()
            .map(|(column, shadow)| (column.name.clone(), shadow.name.clone()))
            .collect();
        let partitions: Vec<&TableFacts> = facts.partitions_of(&root.schema, &root.name).collect();
        for relation in std::iter::once(root).chain(partitions.iter().copied()) {
            self.check_partition_key(relation, &shadow_names);
        }
        self.check_partitioned_table(table);
        for partition in &partitions {
            self.check_partition(partition, &shadow_names);
            table.partitions.push(partition.sql());
        }
        let mut used_names = Vec::new();
        for index in &mut table.indexes {
            plan_index_parts(index, &root.schema, &partitions, &shadow_names, &mut used_names);
        }
        self.notes.push(format!(
            "{}: while both versions are open, add the new columns to a table before attaching it as a partition; CREATE TABLE \
             ... PARTITION OF adds them automatically",
            self.name
        ));
    }

    fn check_partition_key(&mut self, relation: &TableFacts, shadow_names: &ShadowNames) {
        for column in relation
            .partition_key
            .iter()
            .filter(|it| shadow_names.contains_key(*it))
        {
            self.reject(format!(
                "{} is partitioned by {column}, and PostgreSQL cannot change the type of a partition key; create a new table and move the rows",
                relation.sql()
            ));
        }
    }

    fn check_partition(&mut self, partition: &TableFacts, shadow_names: &ShadowNames) {
        let name = partition.sql();
        // The `relkind` must be that of an ordinary (`r`) or a partitioned (`p`) table.
        if !matches!(partition.kind.as_str(), "r" | "p") {
            self.reject(format!("partition {name} is not a local table; detach it first"));
        }
        if !partition.owned {
            self.reject(format!(
                "the rollout role lacks the privileges of the owner of partition {name}"
            ));
        }
        let dependents = local_dependents(partition, self.table, |column| shadow_names.contains_key(column));
        for LocalDependent { object, column } in dependents {
            self.reject(format!(
                "{object} of the partition {name} is not inherited and depends on column {column}; drop it, or define it on the partitioned table"
            ));
        }
    }

    /// Rejects objects that can be migrated on a regular table but not on a partitioned one.
    fn check_partitioned_table(&mut self, table: &Table) {
        // An index with a `key` backs a primary key or a unique constraint.
        let keys: Vec<String> = table
            .indexes
            .iter()
            .filter_map(|index| Some(index.key.as_ref()?.name.clone()))
            .collect();
        for key in keys {
            self.reject(format!(
                "{key} is a key of a partitioned table, where PostgreSQL does not support ADD CONSTRAINT ... USING INDEX; \
                 create a new table with the new type and move the rows"
            ));
        }
        let identity = table.shadows().find(|(_, shadow)| shadow.identity.is_some());
        if let Some((column, _)) = identity {
            self.reject(format!(
                "{} is an identity column of a partitioned table; use DROP IDENTITY and set a default from a sequence",
                column.name
            ));
        }
    }
}

/// Adds a part to `index` for each partition index in its tree. `partitions` lists parents first.
fn plan_index_parts(
    index: &mut Index,
    schema: &str,
    partitions: &[&TableFacts],
    shadow_names: &ShadowNames,
    used_names: &mut Vec<String>,
) {
    let root_twin = format!("{}.{}", quote(schema), quote(&index.twin));
    let mut twins = BTreeMap::from([((schema.to_owned(), index.name.clone()), root_twin)]);
    for partition in partitions {
        for original in &partition.indexes {
            let Some(parent_twin) = original
                .above
                .as_ref()
                .and_then(|parent| twins.get(parent))
                .cloned()
            else {
                continue;
            };
            let twin_name = replacement_name(&original.name, used_names);
            let twin = format!("{}.{}", quote(&partition.schema), quote(&twin_name));
            twins.insert((partition.schema.clone(), original.name.clone()), twin.clone());
            index.parts.push(IndexPart {
                table: partition.sql(),
                leaf: !partition.partitioned(),
                name: original.name.clone(),
                twin,
                twin_name,
                above: parent_twin,
                source: original.clone(),
                definition: rename_columns(&original.definition, |name| shadow_names.get(name).cloned()),
            });
        }
    }
}

/// Returns the partition-local objects that depend on a changing column. They would be dropped with the old column.
pub fn local_dependents(
    partition: &TableFacts,
    root: &TableFacts,
    is_changed: impl Fn(&str) -> bool,
) -> Vec<LocalDependent> {
    let mut dependents = Vec::new();
    for column in partition.columns.iter().filter(|column| is_changed(&column.name)) {
        for object in local_objects(partition, root, column) {
            dependents.push(LocalDependent {
                object,
                column: column.name.clone(),
            });
        }
    }
    dependents
}

/// Describes the objects and properties of a partition's column that do not come from the partitioned table.
fn local_objects(partition: &TableFacts, root: &TableFacts, column: &ColumnFacts) -> Vec<String> {
    let uses_column =
        |numbers: Option<&[i32]>| numbers.is_some_and(|numbers| numbers.contains(&column.number));
    let indexes: Vec<&IndexFacts> = partition
        .indexes
        .iter()
        .filter(|index| uses_column(index.columns.as_deref()))
        .collect();
    let mut objects = Vec::new();
    for index in indexes.iter().filter(|index| index.replica_identity) {
        objects.push(format!("the replica identity {}", index.name));
    }
    objects.extend(indexes.iter().flat_map(|index| &index.unsupported).cloned());
    objects.extend(column.unsupported.iter().cloned());
    // An index is local if it is not attached to a parent index (`above`).
    for index in indexes.iter().filter(|index| index.above.is_none()) {
        objects.push(format!("the index {}", index.name));
    }
    for constraint in &partition.constraints {
        if !constraint.inherited && uses_column(constraint.columns.as_deref()) {
            objects.push(format!("the constraint {}", constraint.name));
        }
    }
    for reference in &partition.referenced_by {
        if reference.columns.contains(&column.number) {
            objects.push(format!(
                "the foreign key {} of {}",
                reference.constraint, reference.table
            ));
        }
    }
    for dependent in &partition.dependents {
        if dependent.column == column.number {
            objects.push(dependent.describe());
        }
    }
    if let Some(root_column) = root.column(&column.name) {
        if root_column.default != column.default {
            objects.push("the default".to_owned());
        }
        if column.not_null && !root_column.not_null {
            objects.push("NOT NULL".to_owned());
        }
    }
    objects
}

/// Returns `table` updated with its current partitions and their index names, because partitions may have been added
/// since the expansion.
pub fn with_current_partitions(table: &Table, facts: &Facts) -> Table {
    let mut table = table.clone();
    let partitions: Vec<&TableFacts> = facts.partitions_of(&table.schema, &table.name).collect();
    table.partitions = partitions.iter().map(|partition| partition.sql()).collect();
    for index in &mut table.indexes {
        index.parts = current_index_parts(index, &table.schema, &partitions);
    }
    table
}

/// An index and its replacement, which are in the same schema.
struct IndexPair<'a> {
    schema: &'a str,
    original: &'a str,
    twin: &'a str,
}

/// Finds the partitions that have both an index attached to `index` and one attached to its replacement. `partitions`
/// lists parents first.
fn current_index_parts(index: &Index, schema: &str, partitions: &[&TableFacts]) -> Vec<IndexPart> {
    let mut parents = vec![IndexPair {
        schema,
        original: &index.name,
        twin: &index.twin,
    }];
    let mut parts = Vec::new();
    for partition in partitions {
        let attached = parents.iter().find_map(|parent| {
            let original = attached_index(partition, parent.schema, parent.original)?;
            let twin = attached_index(partition, parent.schema, parent.twin)?;
            Some((original, twin))
        });
        let Some((original, twin)) = attached else {
            continue;
        };
        parts.push(IndexPart {
            table: partition.sql(),
            leaf: !partition.partitioned(),
            name: original.name.clone(),
            twin: format!("{}.{}", quote(&partition.schema), quote(&twin.name)),
            twin_name: twin.name.clone(),
            source: original.clone(),
            ..IndexPart::default()
        });
        parents.push(IndexPair {
            schema: &partition.schema,
            original: &original.name,
            twin: &twin.name,
        });
    }
    parts
}

fn attached_index<'a>(
    partition: &'a TableFacts,
    parent_schema: &str,
    parent_name: &str,
) -> Option<&'a IndexFacts> {
    let parent = Some((parent_schema.to_owned(), parent_name.to_owned()));
    partition.indexes.iter().find(|index| index.above == parent)
}
