//! The queries with which a comparison reads tables and sequences, on the primary and on a replica alike.
//!
//! A table is read in ranges of blocks, each of which yields a `Digest`. Both servers use a `Reader`, a session with
//! the same snapshot, so equal data gives equal digests. DDL escapes that snapshot: it can rewrite a table or change
//! how its values are printed. It leaves a recent `xmax` in the system catalogs, which `is_redefined` and
//! `names_changed` detect.

use super::CompareError;
use super::server::Reader;
use pg_client::{Row, RowError, Rows};
use pg_quote::identifier;
use serde::{Deserialize, Serialize};

/// The first version that can scan a range of blocks.
const TID_RANGE_VERSION: u32 = 140_000;

/// The system catalogs that PostgreSQL updates in place, which no snapshot hides, each with the columns to compare.
const UPDATED_IN_PLACE: [(&str, &[&str]); 3] = [
    (
        "pg_class",
        &[
            "oid",
            "relname",
            "relnamespace",
            "relkind",
            "relowner",
            "relfilenode",
            "relnatts",
            "relacl",
        ],
    ),
    ("pg_database", &["oid", "datname", "datdba", "datacl"]),
    ("pg_index", &["indexrelid", "indrelid", "indkey"]),
];

/// The catalogs that the output of composite values, `aclitem` and the OID alias types depends on.
const NAME_CATALOGS: [&str; 11] = [
    "pg_authid",
    "pg_database",
    "pg_namespace",
    "pg_class",
    "pg_type",
    "pg_proc",
    "pg_operator",
    "pg_collation",
    "pg_ts_config",
    "pg_ts_dict",
    "pg_attribute",
];

/// Lists the tables whose rows are in the WAL, without the planner's statistics. Partitions count as tables.
pub(super) const TABLES: &str = "SELECT c.oid, nspname, relname FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind IN ('r', 'm') AND relpersistence = 'p' AND relispopulated \
     AND c.oid NOT IN ('pg_statistic'::regclass, 'pg_statistic_ext_data'::regclass) ORDER BY c.oid";
pub(super) const SEQUENCES: &str = "SELECT c.oid, nspname, relname, relfilenode \
     FROM pg_class c JOIN pg_namespace n ON n.oid = relnamespace \
     WHERE relkind = 'S' AND relpersistence = 'p' ORDER BY c.oid";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Relation {
    pub oid: u32,
    schema: String,
    name: String,
    /// The file of a sequence when it was listed. Absent for tables, and from agents of 0.4.0.
    #[serde(default)]
    pub filenode: Option<u32>,
}

impl Relation {
    /// Reads a row of [`TABLES`] or [`SEQUENCES`].
    pub(super) fn from_row(row: &Row) -> Result<Relation, RowError> {
        Ok(Relation {
            oid: row.get("oid")?,
            schema: row.get("nspname")?,
            name: row.get("relname")?,
            filenode: row.get_if_present("relfilenode")?,
        })
    }

    fn sql_name(&self) -> String {
        format!("{}.{}", identifier(&self.schema), identifier(&self.name))
    }

    /// Names the relation for a message. `kind` is `table` or `sequence`.
    pub(super) fn describe(&self, kind: &str, database: &str) -> String {
        format!(
            "{kind} \"{}.{}\" in database \"{database}\"",
            self.schema, self.name
        )
    }

    /// Returns the query for this sequence's [`SequenceValue`]. A restart gives the sequence a new file, and can bring
    /// an earlier value back, so the query then returns no row.
    pub(super) fn logged_value_query(&self) -> String {
        let same_file = self
            .filenode
            .map(|file| format!(" AND pg_relation_filenode(s.tableoid) = {file}"));
        format!(
            "SELECT last_value + (log_cnt - (NOT is_called)::int)::numeric * seqincrement AS logged, last_value \
             FROM {} s JOIN pg_sequence ON seqrelid = s.tableoid WHERE s.tableoid = {}{}",
            self.sql_name(),
            self.oid,
            same_file.unwrap_or_default()
        )
    }

    /// Returns whether a transaction that the reader's snapshot may not see has changed the relation's definition.
    pub(super) async fn is_redefined(&self, reader: &Reader) -> Result<bool, CompareError> {
        let oid = self.oid;
        let rows = [
            format!("pg_class WHERE oid = {oid}"),
            format!("pg_attribute WHERE attrelid = {oid}"),
            format!("pg_namespace WHERE oid = (SELECT relnamespace FROM pg_class WHERE oid = {oid})"),
        ];
        any_changed(reader, &rows).await
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct SequenceValue {
    /// The last value that the WAL covers. The primary logs `log_cnt` values in advance, so this is the same on every
    /// server.
    pub logged: i128,
    pub last_value: i128,
}

impl SequenceValue {
    /// Reads the result of [`Relation::logged_value_query`], which is empty if the sequence was replaced or restarted.
    pub(super) fn from_rows(rows: Rows) -> Result<SequenceValue, CompareError> {
        let row = rows.optional()?.ok_or(CompareError::Redefined)?;
        Ok(SequenceValue {
            logged: row.get("logged")?,
            last_value: row.get("last_value")?,
        })
    }
}

/// Returns whether a transaction that the reader's snapshot may not see has updated or deleted any of these catalog
/// rows. Each of `sources` is a catalog's name, optionally with a `WHERE` clause.
async fn any_changed(reader: &Reader, sources: &[String]) -> Result<bool, CompareError> {
    let sources: Vec<String> = sources
        .iter()
        .map(|it| format!("SELECT xmax FROM {it}"))
        .collect();
    let query = format!(
        "SELECT EXISTS (SELECT FROM ({}) AS versions WHERE age(xmax) <= age('{}'::xid))",
        sources.join(" UNION ALL "),
        reader.snapshot.xmin
    );
    Ok(reader.query(&query).await?.value()?)
}

/// The blocks from `first` to before `end`. The last range of a table has no end, so that it includes surplus blocks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Blocks {
    pub first: u32,
    pub end: Option<u32>,
}

impl Blocks {
    fn tid_range_condition(self) -> String {
        let start = self.first;
        match self.end {
            Some(end) => format!("ctid >= '({start},0)' AND ctid < '({end},0)'"),
            None => format!("ctid >= '({start},0)'"),
        }
    }

    /// Lists every possible position in these blocks of table `oid`. A row takes at least 28 bytes.
    fn tid_list_condition(self, oid: u32) -> String {
        let start = self.first;
        let block_size = "current_setting('block_size')::int";
        let end = match self.end {
            Some(end) => end.to_string(),
            None => format!("pg_relation_size({oid}) / {block_size}"),
        };
        format!(
            "ctid = ANY (ARRAY(SELECT format('(%s,%s)', b, i)::tid \
             FROM generate_series({start}, {end} - 1) AS b, generate_series(1, {block_size} / 28) AS i))"
        )
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Digest {
    /// Identifies the file that was read.
    pub filenode: u32,
    pub rows: u64,
    /// The sum of a 64-bit hash of each row and its position.
    sum: i128,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Table {
    pub relation: Relation,
    /// Each column's name, and whether its type is an OID alias such as `regclass`.
    columns: Vec<(String, bool)>,
    /// Whether the output of a column may depend on [`NAME_CATALOGS`].
    prints_names: bool,
}

impl Table {
    /// Returns the table's definition in the reader's snapshot, and its current number of blocks.
    pub(super) async fn load(reader: &Reader, relation: Relation) -> Result<(Table, u32), CompareError> {
        let oid = relation.oid;
        let facts = reader.query(&table_facts_query(oid)).await?.one()?;
        if !facts.get::<bool>("is_heap")? {
            return Err(CompareError::NotHeap);
        }
        if facts.get::<bool>("has_untrusted_expression")? {
            return Err(CompareError::UntrustedExpression);
        }
        let compared_columns = UPDATED_IN_PLACE
            .iter()
            .find(|(name, _)| relation.schema == "pg_catalog" && relation.name == *name);
        let mut table = Table {
            relation,
            columns: Vec::new(),
            prints_names: false,
        };
        for row in reader.query(&columns_query(oid)).await? {
            let name: String = row.get("attname")?;
            if compared_columns.is_none_or(|(_, names)| names.contains(&name.as_str())) {
                table.columns.push((name, row.get("is_alias")?));
                table.prints_names |= !row.get::<bool>("prints_no_names")?;
            }
        }
        Ok((table, facts.get("blocks")?))
    }

    /// Counts and hashes the rows in `blocks`. An OID alias is hashed as a number, so that a rename does not affect it.
    pub(super) async fn digest(&self, reader: &Reader, blocks: Blocks) -> Result<Digest, CompareError> {
        let oid = self.relation.oid;
        let condition = match reader.version() >= TID_RANGE_VERSION {
            true => blocks.tid_range_condition(),
            false => blocks.tid_list_condition(oid),
        };
        let mut columns = vec!["ctid".to_owned()];
        for (name, is_alias) in &self.columns {
            columns.push(identifier(name) + if *is_alias { "::oid" } else { "" });
        }
        let query = format!(
            "SET LOCAL enable_seqscan = off; SELECT coalesce(pg_relation_filenode({oid}), 0) AS filenode, \
             count(*) AS row_count, coalesce(sum(hashtextextended(ROW({})::text COLLATE \"C\", 0)), 0) AS hash_sum \
             FROM ONLY {} WHERE {condition}",
            columns.join(", "),
            self.relation.sql_name()
        );
        let row = reader.query(&query).await?.one()?;
        Ok(Digest {
            filenode: row.get("filenode")?,
            rows: row.get("row_count")?,
            sum: row.get("hash_sum")?,
        })
    }

    /// Returns whether this server may now print the table's values differently than at the time of the snapshot.
    pub(super) async fn names_changed(&self, reader: &Reader) -> Result<bool, CompareError> {
        let mut catalogs = vec!["pg_enum".to_owned()];
        if self.prints_names {
            catalogs.extend(NAME_CATALOGS.map(str::to_owned));
        }
        any_changed(reader, &catalogs).await
    }
}

/// Selects whether the table is a heap, whether an index or statistics expression on it calls a function that a
/// non-superuser owns, and its number of blocks.
fn table_facts_query(oid: u32) -> String {
    // The planner evaluates the constant parts of a table's index and statistics expressions, as the reading role.
    format!(
        "SELECT relam = (SELECT oid FROM pg_am WHERE amname = 'heap') AS is_heap, \
         EXISTS (SELECT FROM (SELECT 'pg_class'::regclass::oid, indexrelid FROM pg_index WHERE indrelid = {oid} \
           UNION ALL SELECT 'pg_statistic_ext'::regclass::oid, oid FROM pg_statistic_ext WHERE stxrelid = {oid}) \
           AS dependents (classid, objid) JOIN pg_depend USING (classid, objid) \
          LEFT JOIN pg_operator o ON refclassid = 'pg_operator'::regclass AND o.oid = refobjid \
          JOIN pg_proc p ON p.oid = CASE WHEN refclassid = 'pg_proc'::regclass THEN refobjid ELSE oprcode::oid END \
          JOIN pg_authid a ON a.oid = proowner WHERE NOT rolsuper) AS has_untrusted_expression, \
         coalesce(pg_relation_size(oid), 0) / current_setting('block_size')::int AS blocks \
         FROM pg_class WHERE oid = {oid}"
    )
}

/// Selects each column's name, whether its type is an OID alias, and whether its output is independent of
/// [`NAME_CATALOGS`].
fn columns_query(oid: u32) -> String {
    // `e` is the base type of a domain, the element type of an array, or else the column's own type `t`.
    format!(
        "SELECT attname, is_alias, (is_alias OR CASE WHEN e.typnamespace = 'pg_catalog'::regnamespace \
           THEN e.typtype IN ('b', 'r', 'm') AND e.typname !~ '^(reg|aclitem)' ELSE e.typtype IN ('b', 'e') END \
          AND e.typcategory <> 'A') AS prints_no_names \
         FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
         JOIN pg_type e ON e.oid = coalesce(nullif(t.typbasetype, 0), nullif(t.typelem, 0), t.oid), \
         LATERAL (SELECT t.typnamespace = 'pg_catalog'::regnamespace AND t.typname ~ '^reg') AS a (is_alias) \
         WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v' ORDER BY attnum"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sequence_without_a_row_was_redefined() {
        let rows = Rows::from_text(&["logged", "last_value"], &[&[Some("-33"), Some("-1")]]);
        let value = SequenceValue::from_rows(rows).expect("a value");
        assert_eq!((value.logged, value.last_value), (-33, -1));
        let replaced = SequenceValue::from_rows(Rows::default());
        assert!(matches!(replaced, Err(CompareError::Redefined)));
    }
}
