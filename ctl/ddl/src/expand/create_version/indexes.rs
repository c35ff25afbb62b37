//! Generates the steps of `pgctl ddl expand` that build indexes without blocking writes. Each index on a changing
//! column gets a *replacement* (`twin`): the same index on the *shadow column*, the added column of the new type.

use crate::expand::{Index, IndexFacts, IndexPart, Table, basic_step, literal, transaction};
use crate::model::quote;
use crate::plan::{Class, Step};

/// Returns the steps that build all replacement indexes of a table.
pub(super) fn build_steps(table: &Table) -> Vec<Step> {
    let mut steps = Vec::new();
    for index in &table.indexes {
        if table.partitioned {
            steps.extend(partition_index_steps(table, index));
        } else {
            steps.push(table_index_step(table, index));
        }
    }
    steps
}

/// Builds the step that creates the replacement of `index` concurrently.
pub fn table_index_step(table: &Table, index: &Index) -> Step {
    let build = ConcurrentBuild {
        table: &table.sql(),
        twin: &index.twin,
        definition: &index.definition,
        original: &index.source,
        if_table_exists: false,
    };
    build.step()
}

fn leaf_index_step(part: &IndexPart) -> Step {
    let build = ConcurrentBuild {
        table: &part.table,
        twin: &part.twin_name,
        definition: &part.definition,
        original: &part.source,
        // The partition may have been dropped by the time the step runs.
        if_table_exists: true,
    };
    build.step()
}

struct ConcurrentBuild<'a> {
    table: &'a str,
    twin: &'a str,
    definition: &'a str,
    original: &'a IndexFacts,
    if_table_exists: bool,
}

impl ConcurrentBuild<'_> {
    fn step(&self) -> Step {
        let (table, definition) = (self.table, self.definition);
        let (twin, unique) = (quote(self.twin), self.original.unique);
        let kind = if unique { "UNIQUE INDEX" } else { "INDEX" };
        let mut step = basic_step(
            vec![format!(
                "CREATE {kind} CONCURRENTLY {twin} ON {table} {definition}"
            )],
            Class::CreateIndex {
                table: table.to_owned(),
                index: twin,
                unique,
                definition: definition.to_owned(),
                if_exists: self.if_table_exists,
            },
        );
        step.settings.push(set_tablespace(self.original));
        step
    }
}

fn set_tablespace(original: &IndexFacts) -> String {
    format!(
        "SET default_tablespace = {}",
        literal(original.tablespace.as_deref().unwrap_or_default())
    )
}

/// Returns SQL that creates the empty, invalid parent indexes of a partitioned table.
///
/// PostgreSQL cannot build a partitioned index CONCURRENTLY. Each partition's index is therefore built separately and
/// attached, and the parent becomes valid with the last one. The parent is created first so that partitions added in
/// the meantime get their index automatically.
pub(super) fn create_parent_indexes(table: &Table, index: &Index) -> Vec<String> {
    let kind = if index.unique { "UNIQUE INDEX" } else { "INDEX" };
    let create_empty_index = |twin: &str, on: &str, definition: &str| {
        format!("CREATE {kind} {} ON ONLY {on} {definition}", quote(twin))
    };
    let mut sql = vec![
        set_tablespace(&index.source),
        create_empty_index(&index.twin, &table.sql(), &index.definition),
    ];
    // A partition that is itself partitioned also gets an empty index, attached to its parent's index (`above`).
    for part in index.parts.iter().filter(|part| !part.leaf) {
        sql.push(set_tablespace(&part.source));
        sql.push(create_empty_index(&part.twin_name, &part.table, &part.definition));
        sql.push(format!(
            "ALTER INDEX {} ATTACH PARTITION {}",
            part.above, part.twin
        ));
    }
    sql
}

/// Returns one step per leaf partition that builds its index concurrently, and a final step that attaches those indexes
/// to their parent indexes (`above`).
fn partition_index_steps(table: &Table, index: &Index) -> Vec<Step> {
    let leaves: Vec<&IndexPart> = index.parts.iter().filter(|part| part.leaf).collect();
    let mut steps: Vec<Step> = leaves.iter().copied().map(leaf_index_step).collect();
    if leaves.is_empty() {
        return steps;
    }
    // Attaching locks each new index exclusively, which conflicts with queries because they lock all indexes of a
    // partition.
    let locks = leaves
        .iter()
        .map(|part| (part.twin.clone(), "AccessExclusiveLock".to_owned()));
    let pairs: Vec<String> = leaves
        .iter()
        .map(|part| format!("[{}, {}]", literal(&part.above), literal(&part.twin)))
        .collect();
    // Skip partitions that have been dropped or detached in the meantime.
    let attach_sql = pg_quote::do_block(&format!(
        "DECLARE it text[]; BEGIN FOREACH it SLICE 1 IN ARRAY ARRAY[{}] LOOP \
         IF EXISTS (SELECT FROM pg_catalog.pg_index i JOIN pg_catalog.pg_inherits p ON p.inhrelid = i.indrelid \
         WHERE i.indexrelid = pg_catalog.to_regclass(it[2])) THEN \
         EXECUTE pg_catalog.format('ALTER INDEX %s ATTACH PARTITION %s', it[1], it[2]); END IF; END LOOP; END",
        pairs.join(", ")
    ));
    // Dropping the parent index also drops the attached indexes.
    let undo = format!(
        "DROP INDEX IF EXISTS {}.{}",
        quote(&table.schema),
        quote(&index.twin)
    );
    steps.push(transaction(vec![attach_sql], locks.collect(), vec![undo]));
    steps
}

/// Returns SQL that fails if a new partitioned index is invalid because a partition lacks its index.
pub(super) fn check_indexes_valid(table: &Table) -> Option<String> {
    if !table.partitioned || table.indexes.is_empty() {
        return None;
    }
    let twins: Vec<String> = table
        .indexes
        .iter()
        .map(|index| literal(&table.qualify(&index.twin)))
        .collect();
    Some(pg_quote::do_block(&format!(
        "DECLARE it text; BEGIN FOREACH it IN ARRAY ARRAY[{}] LOOP \
         IF NOT EXISTS (SELECT FROM pg_catalog.pg_index \
         WHERE indexrelid = pg_catalog.to_regclass(it) AND indisvalid) THEN \
         RAISE EXCEPTION 'the new index % is not valid; create the missing partition index that `pgctl ddl janitor` \
         reports, then run `pgctl ddl resume`', it; \
         END IF; END LOOP; END",
        twins.join(", ")
    )))
}
