//! Handles partitioned tables. Objects that partitions inherit are migrated with the parent, and partition-local
//! objects are reported as blockers.

use super::facts::{Facts, IndexFacts, TableFacts};
use super::survey::{Surveyor, free};
use super::words::renamed;
use super::{IndexPart, Table};
use crate::model::quote;
use std::collections::BTreeMap;

impl Surveyor<'_> {
    /// Reports anything that blocks a type change on a partitioned table, and plans the replacement index of each
    /// partition.
    pub(super) fn partitions(&mut self, table: &mut Table) {
        let (facts, root) = (self.facts, self.table);
        if !facts.knows_partitions {
            self.refuse(
                "the table is partitioned, and the agents are too old to report its partitions; update the agents first",
            );
            return;
        }
        table.partitioned = true;
        let changed: BTreeMap<String, String> = table
            .shadows()
            .map(|(column, shadow)| (column.name.clone(), shadow.name.clone()))
            .collect();
        let partitions: Vec<&TableFacts> = facts.partitions_of(&root.schema, &root.name).collect();
        for holder in std::iter::once(root).chain(partitions.iter().copied()) {
            for column in holder.partition_key.iter().filter(|it| changed.contains_key(*it)) {
                self.refuse(format!(
                    "{} is partitioned by {column}, and PostgreSQL cannot change the type of a partition key; create a new table and move the rows",
                    holder.sql()
                ));
            }
        }
        self.of_whole(table);
        for partition in &partitions {
            if !matches!(partition.kind.as_str(), "r" | "p") {
                self.refuse(format!(
                    "partition {} is not a local table; detach it first",
                    partition.sql()
                ));
            }
            if !partition.owned {
                self.refuse(format!(
                    "the rollout role lacks the privileges of the owner of partition {}",
                    partition.sql()
                ));
            }
            for (what, column) in of_its_own(partition, root, |name| changed.contains_key(name)) {
                self.refuse(format!(
                    "{what} of the partition {} is not inherited and depends on column {column}; drop it, or define it on the partitioned table",
                    partition.sql()
                ));
            }
            for trigger in partition
                .triggers
                .iter()
                .filter(|trigger| trigger.at_any_update && !trigger.inherited)
            {
                self.notes.push(format!(
                    "{}: trigger {} fires for every backfilled row",
                    partition.sql(),
                    trigger.name
                ));
            }
            table.partitions.push(partition.sql());
        }
        let mut taken = Vec::new();
        for index in &mut table.indexes {
            let twin = format!("{}.{}", quote(&root.schema), quote(&index.twin));
            let mut above = BTreeMap::from([((root.schema.clone(), index.name.clone()), twin)]);
            for partition in &partitions {
                for part in &partition.indexes {
                    let Some(over) = part.above.as_ref().and_then(|over| above.get(over)).cloned() else {
                        continue;
                    };
                    let twin_name = free(&part.name, &mut taken);
                    let twin = format!("{}.{}", quote(&partition.schema), quote(&twin_name));
                    above.insert((partition.schema.clone(), part.name.clone()), twin.clone());
                    index.parts.push(IndexPart {
                        table: partition.sql(),
                        leaf: !partition.partitioned(),
                        name: part.name.clone(),
                        twin,
                        twin_name,
                        above: over,
                        definition: renamed(&part.definition, |name| changed.get(name).cloned()),
                    });
                }
            }
        }
        self.notes.push(format!(
            "{}: while both versions are open, add the new columns to a table before attaching it as a partition; CREATE TABLE \
             ... PARTITION OF adds them automatically",
            self.name
        ));
    }

    /// Rejects objects that can be migrated on a regular table but not on a partitioned one.
    fn of_whole(&mut self, table: &Table) {
        let keys: Vec<String> = table
            .indexes
            .iter()
            .filter_map(|index| Some(index.key.as_ref()?.name.clone()))
            .collect();
        for key in keys {
            self.refuse(format!(
                "{key} is a key of a partitioned table, where PostgreSQL does not support ADD CONSTRAINT ... USING INDEX; \
                 create a new table with the new type and move the rows"
            ));
        }
        let foreign: Vec<String> = table
            .constraints
            .iter()
            .filter(|constraint| constraint.parent.is_some())
            .map(|constraint| constraint.name.clone())
            .collect();
        for name in foreign {
            self.refuse(format!(
                "foreign key {name} cannot be added to a partitioned table without blocking writes before PostgreSQL 18; drop \
                 it, and add it again after the version is contracted"
            ));
        }
        let identity = table.shadows().find(|(_, shadow)| shadow.identity.is_some());
        if let Some((column, _)) = identity {
            self.refuse(format!(
                "{} is an identity column of a partitioned table; use DROP IDENTITY and set a default from a sequence",
                column.name
            ));
        }
    }
}

/// Returns the partition-local objects that depend on a changing column, each with the column name. They would be
/// dropped with the old column.
pub fn of_its_own(
    partition: &TableFacts,
    root: &TableFacts,
    changes: impl Fn(&str) -> bool,
) -> Vec<(String, String)> {
    let mut found = Vec::new();
    for column in partition.columns.iter().filter(|column| changes(&column.name)) {
        let mut say = |what: String| found.push((what, column.name.clone()));
        let on_it = |numbers: &Option<Vec<i32>>| {
            numbers
                .as_ref()
                .is_some_and(|numbers| numbers.contains(&column.number))
        };
        let own = |index: &&IndexFacts| index.above.is_none() && on_it(&index.columns);
        for index in partition.indexes.iter().filter(own) {
            say(format!("the index {}", index.name));
        }
        for constraint in partition
            .constraints
            .iter()
            .filter(|it| !it.inherited && on_it(&it.columns))
        {
            say(format!("the constraint {}", constraint.name));
        }
        for reference in partition
            .referenced_by
            .iter()
            .filter(|it| it.columns.contains(&column.number))
        {
            say(format!(
                "the foreign key {} of {}",
                reference.constraint, reference.table
            ));
        }
        for dependent in partition
            .dependents
            .iter()
            .filter(|it| it.column == column.number)
        {
            say(dependent.described());
        }
        let above = root.column(&column.name);
        if above.is_some_and(|above| above.default != column.default) {
            say("the default".to_owned());
        }
        if above.is_some_and(|above| column.not_null && !above.not_null) {
            say("NOT NULL".to_owned());
        }
    }
    found
}

/// Returns `table` updated with its current partitions and their index names, because partitions may have been added
/// since the expansion.
pub fn as_it_is(table: &Table, facts: &Facts) -> Table {
    let mut table = table.clone();
    let partitions: Vec<&TableFacts> = facts.partitions_of(&table.schema, &table.name).collect();
    table.partitions = partitions.iter().map(|partition| partition.sql()).collect();
    for index in &mut table.indexes {
        index.parts.clear();
        let mut above = vec![(
            (table.schema.clone(), index.name.clone()),
            (table.schema.clone(), index.twin.clone()),
        )];
        for partition in &partitions {
            let under = |over: &(String, String)| {
                let part = partition
                    .indexes
                    .iter()
                    .find(|part| part.above.as_ref() == Some(over));
                part.map(|part| (partition.schema.clone(), part.name.clone()))
            };
            let pair = above
                .iter()
                .find_map(|(old, new)| Some((under(old)?, under(new)?)));
            let Some((old, new)) = pair else { continue };
            index.parts.push(IndexPart {
                table: partition.sql(),
                leaf: !partition.partitioned(),
                name: old.1.clone(),
                twin: format!("{}.{}", quote(&new.0), quote(&new.1)),
                twin_name: new.1.clone(),
                ..IndexPart::default()
            });
            above.push((old, new));
        }
    }
    table
}
