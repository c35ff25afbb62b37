//! Reads a table's primary key, and generates the SQL that orders and compares its values. A key value is stored as a
//! text array literal.

use crate::job::StepFailure;
use crate::sql::{Db, literal, name};
use pg_client::{Row, RowError};

/// A table's primary key columns (as quoted identifiers) and their types.
pub(super) struct PrimaryKey {
    /// The table's OID.
    pub oid: u32,
    pub columns: Vec<String>,
    types: Vec<String>,
    /// The schema of each column's comparison operators, if the search path lacks any of them.
    operator_schemas: Option<Vec<String>>,
    /// The planner's estimate of the table's row count.
    pub estimated_rows: u64,
}

/// One column of a primary key.
struct KeyColumn {
    name: String,
    type_name: String,
    /// The schema of the comparison operators that the key's index uses.
    operator_schema: String,
    is_operator_visible: bool,
}

impl KeyColumn {
    fn from_row(row: &Row) -> Result<KeyColumn, RowError> {
        Ok(KeyColumn {
            name: row.get("attname")?,
            type_name: row.get("type_name")?,
            operator_schema: row.get("operator_schema")?,
            is_operator_visible: row.get("is_operator_visible")?,
        })
    }
}

/// Where a row's key must be, relative to a stored key.
#[derive(Clone, Copy)]
enum Comparison {
    After,
    UpTo,
}

impl Comparison {
    fn operator(self) -> &'static str {
        match self {
            Comparison::After => ">",
            Comparison::UpTo => "<=",
        }
    }

    /// Returns the operator that excludes equal values.
    fn strict_operator(self) -> &'static str {
        match self {
            Comparison::After => ">",
            Comparison::UpTo => "<",
        }
    }
}

impl PrimaryKey {
    pub async fn load(worker: &Db, table: &str) -> Result<PrimaryKey, StepFailure> {
        let table_name = table.strip_prefix("ONLY ").unwrap_or(table);
        let missing_table = || StepFailure::Rejected(format!("table {table} does not exist"));
        let oid = worker.relation_oid(table_name).await?.ok_or_else(missing_table)?;
        let sql = format!(
            "SELECT a.attname, pg_catalog.format_type(a.atttypid, a.atttypmod) AS type_name, \
             o.oprnamespace::pg_catalog.regnamespace AS operator_schema, \
             pg_catalog.pg_operator_is_visible(o.oid) AS is_operator_visible FROM pg_catalog.pg_index i \
             CROSS JOIN LATERAL pg_catalog.unnest(i.indkey::int2[]) WITH ORDINALITY k(attnum, place) \
             JOIN pg_catalog.pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = k.attnum \
             JOIN pg_catalog.pg_opclass c ON c.oid = i.indclass[k.place::int - 1] \
             JOIN pg_catalog.pg_amop m ON (amopfamily, amoplefttype, amoprighttype, amopstrategy) = \
             (opcfamily, opcintype, opcintype, 1) \
             JOIN pg_catalog.pg_operator o ON o.oid = m.amopopr \
             WHERE i.indrelid = {oid} AND i.indisprimary AND k.place <= i.indnkeyatts ORDER BY k.place"
        );
        let key_columns = worker.rows(&sql).await?.read(KeyColumn::from_row)?;
        if key_columns.is_empty() {
            return Err(StepFailure::Rejected(format!(
                "cannot update table {table} in batches: it has no primary key; run `pgctl ddl abort`, then put the \
                 statement between BEGIN and COMMIT to run it without batches"
            )));
        }
        let rows =
            format!("SELECT greatest(reltuples, 0)::bigint FROM pg_catalog.pg_class WHERE oid = {oid}");
        let estimated_rows = worker.optional_value::<u64>(&rows).await?;
        Ok(PrimaryKey {
            oid,
            columns: key_columns.iter().map(|column| name(&column.name)).collect(),
            types: key_columns
                .iter()
                .map(|column| column.type_name.clone())
                .collect(),
            operator_schemas: (key_columns.iter().any(|column| !column.is_operator_visible)).then(|| {
                key_columns
                    .iter()
                    .map(|column| column.operator_schema.clone())
                    .collect()
            }),
            estimated_rows: estimated_rows.ok_or_else(missing_table)?,
        })
    }

    pub fn column_list(&self) -> String {
        self.columns.join(", ")
    }

    pub fn descending_order_sql(&self) -> String {
        let columns: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column} DESC"))
            .collect();
        columns.join(", ")
    }

    /// Returns an SQL expression for the key as a text array.
    pub fn text_array_sql(&self) -> String {
        let texts: Vec<String> = self
            .columns
            .iter()
            .map(|column| format!("{column}::text"))
            .collect();
        format!("ARRAY[{}]", texts.join(", "))
    }

    /// Returns a condition that compares a row's key with `stored_key`, in the order of the index.
    fn compare_sql(&self, comparison: Comparison, stored_key: &str) -> String {
        let values = self.typed_values(stored_key);
        match &self.operator_schemas {
            None => format!(
                "({}) {} ({})",
                self.column_list(),
                comparison.operator(),
                values.join(", ")
            ),
            // Without its schema, an operator would be missing, or that of another type with another order. A row
            // comparison can name only one schema.
            Some(schemas) => self.compare_by_column_sql(comparison, schemas, &values),
        }
    }

    /// Returns an expression for each element of `stored_key`, cast to the type of its column.
    fn typed_values(&self, stored_key: &str) -> Vec<String> {
        let array = literal(stored_key);
        let value = |(at, ty): (usize, &String)| format!("(({array}::text[])[{}])::{ty}", at + 1);
        self.types.iter().enumerate().map(value).collect()
    }

    /// Expands a row comparison, with schema-qualified operators. For example, `(a, b) > (1, 2)` becomes
    /// `a >= 1 AND (a > 1 OR b > 2)`. The condition is built from the last column backward.
    fn compare_by_column_sql(&self, comparison: Comparison, schemas: &[String], values: &[String]) -> String {
        let strict = comparison.strict_operator();
        let or_equal = format!("{strict}=");
        let mut condition: Option<String> = None;
        for ((column, schema), value) in self.columns.iter().zip(schemas).zip(values).rev() {
            let test = |operator: &str| format!("{column} OPERATOR({schema}.{operator}) {value}");
            condition = Some(match condition {
                None => test(comparison.operator()),
                Some(later_columns) => {
                    format!("{} AND ({} OR {later_columns})", test(&or_equal), test(strict))
                }
            });
        }
        condition.unwrap_or_default()
    }

    /// Returns a `WHERE` condition for the keys in the range (`after_key`, `up_to`].
    pub fn range_condition(&self, after_key: Option<&str>, up_to: &str) -> String {
        let upper = self.compare_sql(Comparison::UpTo, up_to);
        match after_key {
            Some(key) => format!("{upper} AND {}", self.compare_sql(Comparison::After, key)),
            None => upper,
        }
    }
}

/// Runs a query with output formats that lose nothing and that any session reads alike, then restores the user's.
pub(super) fn exactly(query: &str) -> String {
    let formats = pg_client::settings::set_local(&[pg_client::settings::Group::Output]);
    format!("SAVEPOINT pgctl_key; {formats}{query}; ROLLBACK TO pgctl_key; RELEASE pgctl_key")
}
