//! The queries that read tables and sequences. Booleans are cast to text, which Rust can parse.

use super::CompareError;
use super::server::{Reader, column, first};
use pg_client::Rows;
use pg_quote::identifier;
use serde::{Deserialize, Serialize};

/// The first version that can scan a range of blocks.
const TID_RANGE_VERSION: u32 = 140_000;

/// The system catalogs that PostgreSQL updates in place, which no snapshot hides, with their other important columns.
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
    /// Parses the result of [`TABLES`] or [`SEQUENCES`].
    pub(super) fn list(rows: &Rows) -> Result<Vec<Relation>, CompareError> {
        let relations = rows.iter().map(|row| {
            Ok(Relation {
                oid: column(row, 0)?,
                schema: column(row, 1)?,
                name: column(row, 2)?,
                filenode: (row.len() > 3).then(|| column(row, 3)).transpose()?,
            })
        });
        relations.collect()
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

    /// Returns a query for the last value of this sequence that the WAL covers, and its `last_value`. The primary
    /// logs `log_cnt` values in advance, so the former is the same on every server. A restart gives the sequence a new file, and can bring an earlier
    /// value back, so the query then returns no row.
    pub(super) fn logged_value_query(&self) -> String {
        let same_file = self
            .filenode
            .map(|file| format!(" AND pg_relation_filenode(s.tableoid) = {file}"));
        format!(
            "SELECT last_value + (log_cnt - (NOT is_called)::int)::numeric * seqincrement, last_value \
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

/// Returns whether any of these catalog rows was updated or deleted by a recent transaction.
async fn any_changed(reader: &Reader, sources: &[String]) -> Result<bool, CompareError> {
    let sources: Vec<String> = sources
        .iter()
        .map(|it| format!("SELECT xmax FROM {it}"))
        .collect();
    let query = format!(
        "SELECT EXISTS (SELECT FROM ({}) AS versions WHERE age(xmax) <= age('{}'::xid))::text",
        sources.join(" UNION ALL "),
        reader.snapshot.xmin
    );
    first(&reader.query(&query).await?, 0)
}

/// The blocks from `first` to before `end`. The last range of a table has no end, so that it includes surplus blocks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Blocks {
    pub first: u32,
    pub end: Option<u32>,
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
        // The planner evaluates the constant parts of a table's index and statistics expressions, as the reading role.
        let facts = format!(
            "SELECT (relam = (SELECT oid FROM pg_am WHERE amname = 'heap'))::text, \
             EXISTS (SELECT FROM (SELECT 'pg_class'::regclass::oid, indexrelid FROM pg_index WHERE indrelid = {oid} \
               UNION ALL SELECT 'pg_statistic_ext'::regclass::oid, oid FROM pg_statistic_ext WHERE stxrelid = {oid}) \
               AS dependents (classid, objid) JOIN pg_depend USING (classid, objid) \
              LEFT JOIN pg_operator o ON refclassid = 'pg_operator'::regclass AND o.oid = refobjid \
              JOIN pg_proc p ON p.oid = CASE WHEN refclassid = 'pg_proc'::regclass THEN refobjid ELSE oprcode::oid END \
              JOIN pg_authid a ON a.oid = proowner WHERE NOT rolsuper)::text, \
             coalesce(pg_relation_size(oid), 0) / current_setting('block_size')::int FROM pg_class WHERE oid = {oid}"
        );
        let facts = reader.query(&facts).await?;
        if !first::<bool>(&facts, 0)? {
            return Err(CompareError::NotHeap);
        }
        if first(&facts, 1)? {
            return Err(CompareError::UntrustedExpression);
        }
        // `e` is the base type of a domain, the element type of an array, or else the column's own type `t`.
        let columns = format!(
            "SELECT attname, is_alias::text, (is_alias OR CASE WHEN e.typnamespace = 'pg_catalog'::regnamespace \
               THEN e.typtype IN ('b', 'r', 'm') AND e.typname !~ '^(reg|aclitem)' ELSE e.typtype IN ('b', 'e') END \
              AND e.typcategory <> 'A')::text \
             FROM pg_attribute JOIN pg_type t ON t.oid = atttypid \
             JOIN pg_type e ON e.oid = coalesce(nullif(t.typbasetype, 0), nullif(t.typelem, 0), t.oid), \
             LATERAL (SELECT t.typnamespace = 'pg_catalog'::regnamespace AND t.typname ~ '^reg') AS a (is_alias) \
             WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped AND attgenerated <> 'v' ORDER BY attnum"
        );
        let only = UPDATED_IN_PLACE
            .iter()
            .find(|(name, _)| relation.schema == "pg_catalog" && relation.name == *name);
        let mut table = Table {
            relation,
            columns: Vec::new(),
            prints_names: false,
        };
        for row in reader.query(&columns).await? {
            let name: String = column(&row, 0)?;
            if only.is_none_or(|(_, names)| names.contains(&name.as_str())) {
                table.columns.push((name, column(&row, 1)?));
                table.prints_names |= !column::<bool>(&row, 2)?;
            }
        }
        Ok((table, first(&facts, 2)?))
    }

    pub(super) async fn digest(&self, reader: &Reader, blocks: Blocks) -> Result<Digest, CompareError> {
        let (oid, start) = (self.relation.oid, blocks.first);
        let condition = match (reader.version() >= TID_RANGE_VERSION, blocks.end) {
            (true, Some(end)) => format!("ctid >= '({start},0)' AND ctid < '({end},0)'"),
            (true, None) => format!("ctid >= '({start},0)'"),
            // List every possible position. A row takes at least 28 bytes.
            (false, end) => {
                let block_size = "current_setting('block_size')::int";
                let end = end.map_or_else(
                    || format!("pg_relation_size({oid}) / {block_size}"),
                    |it| it.to_string(),
                );
                format!(
                    "ctid = ANY (ARRAY(SELECT format('(%s,%s)', b, i)::tid \
                     FROM generate_series({start}, {end} - 1) AS b, generate_series(1, {block_size} / 28) AS i))"
                )
            }
        };
        let mut columns = vec!["ctid".to_owned()];
        for (name, is_alias) in &self.columns {
            columns.push(identifier(name) + if *is_alias { "::oid" } else { "" });
        }
        let query = format!(
            "SET LOCAL enable_seqscan = off; SELECT coalesce(pg_relation_filenode({oid}), 0), count(*), \
             coalesce(sum(hashtextextended(ROW({})::text COLLATE \"C\", 0)), 0) FROM ONLY {} WHERE {condition}",
            columns.join(", "),
            self.relation.sql_name()
        );
        let rows = reader.query(&query).await?;
        Ok(Digest {
            filenode: first(&rows, 0)?,
            rows: first(&rows, 1)?,
            sum: first(&rows, 2)?,
        })
    }

    /// Returns whether this server may now print the table's values differently than at the time of the snapshot.
    pub(super) async fn names_changed(&self, reader: &Reader) -> Result<bool, CompareError> {
        let others = NAME_CATALOGS.into_iter().filter(|_| self.prints_names);
        let catalogs: Vec<String> = ["pg_enum"].into_iter().chain(others).map(str::to_owned).collect();
        any_changed(reader, &catalogs).await
    }
}
