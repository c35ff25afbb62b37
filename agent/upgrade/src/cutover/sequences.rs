//! Copies the values of sequences when a major upgrade switches clients to the other cluster, because logical
//! replication ignores them. Time and memory are linear in their number.

use crate::error::UpgradeError;
use crate::query::query_without_timeout;
use agent_postgres::{Session, sql_literal};
use futures::future::try_join_all;
use pg_client::{Row, RowError};

/// How many sequences one transaction handles. Each stays locked until the transaction ends, and the lock table is
/// small.
const BATCH_SIZE: usize = 500;

/// Lists the OID and quoted name of each sequence to copy. It excludes temporary sequences, those in system and pgctl
/// schemas, and those that belong to an extension, unless the extension marks them as configuration data.
const LIST_SQL: &str = "SELECT c.oid, format('%I.%I', n.nspname, c.relname) AS name \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'S' AND c.relpersistence <> 't' AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('pgctl', 'pgctl_upgrade') \
    AND (NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e') \
    OR c.oid IN (SELECT unnest(extconfig) FROM pg_extension))";
/// Describes the read in an error message.
const READ_ACTION: &str = "read the value of a sequence";

struct Sequence {
    /// The OID on the source.
    oid: u32,
    name: String,
    /// The value that was last copied to the target.
    copied: Option<Value>,
}

impl Sequence {
    fn from_row(row: &Row) -> Result<Sequence, RowError> {
        Ok(Sequence {
            oid: row.get("oid")?,
            name: row.get("name")?,
            copied: None,
        })
    }
}

/// The state of a sequence, as `setval` takes it. If `is_called` is false, `nextval` returns `last` itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Value {
    last: i64,
    is_called: bool,
}

impl Value {
    fn from_row(row: &Row) -> Result<Value, RowError> {
        Ok(Value {
            last: row.get("last_value")?,
            is_called: row.get("is_called")?,
        })
    }
}

/// The sequences of one database, each with the value that `prepare` copied.
#[derive(Default)]
pub(crate) struct Sequences(Vec<Sequence>);

impl Sequences {
    /// Copies every value, so that only those that change afterward are written while clients wait.
    pub async fn prepare(from: &Session, to: &Session) -> Result<Sequences, UpgradeError> {
        let mut sequences = query_without_timeout(from, LIST_SQL)
            .await?
            .read(Sequence::from_row)?;
        for batch in sequences.chunks_mut(BATCH_SIZE) {
            let values = copy(batch, from, to).await?;
            for (sequence, value) in batch.iter_mut().zip(values) {
                sequence.copied = Some(value);
            }
        }
        Ok(Sequences(sequences))
    }

    /// Copies the values that have changed since `prepare`.
    pub async fn copy_changes(&self, from: &Session, to: &Session) -> Result<(), UpgradeError> {
        let batches = self.0.chunks(BATCH_SIZE).map(|batch| copy(batch, from, to));
        try_join_all(batches).await.map(drop)
    }
}

/// Sets on `to` each sequence whose value differs from the one last copied. Returns the current values of the batch.
async fn copy(batch: &[Sequence], from: &Session, to: &Session) -> Result<Vec<Value>, UpgradeError> {
    let values = read(batch, from).await?;
    let changed = batch
        .iter()
        .zip(&values)
        .filter(|(sequence, value)| sequence.copied != Some(**value));
    let rows: Vec<String> = changed
        .map(|(sequence, value)| {
            format!(
                "({}, '{}'::int8, {})",
                sql_literal(&sequence.name),
                value.last,
                value.is_called
            )
        })
        .collect();
    if !rows.is_empty() {
        let rows = rows.join(",");
        let sql =
            format!("SELECT count(pg_catalog.setval(n::regclass, v, c)) FROM (VALUES {rows}) t (n, v, c)");
        query_without_timeout(to, &sql).await?;
    }
    Ok(values)
}

/// Returns the current value of each sequence, in the order of `batch`.
async fn read(batch: &[Sequence], from: &Session) -> Result<Vec<Value>, UpgradeError> {
    let oids: Vec<String> = batch.iter().map(|sequence| sequence.oid.to_string()).collect();
    let sql = format!(
        "SELECT pg_catalog.pg_sequence_last_value(id) FROM unnest('{{{}}}'::oid[]) WITH ORDINALITY s (id, n) ORDER BY n",
        oids.join(",")
    );
    let last_values = query_without_timeout(from, &sql).await?.values::<Option<i64>>()?;
    if last_values.len() != batch.len() {
        return Err(UpgradeError::UnexpectedRows(READ_ACTION));
    }
    // `pg_sequence_last_value` returns NULL after `RESTART` or `setval(..., false)`, although the sequence has a value.
    let uncalled = batch.iter().zip(&last_values).filter(|(_, last)| last.is_none());
    let statements: Vec<String> = uncalled
        .map(|(sequence, _)| format!("SELECT last_value, is_called FROM {}", sequence.name))
        .collect();
    let read_directly = match statements.is_empty() {
        true => Vec::new(),
        false => query_without_timeout(from, &statements.join(";"))
            .await?
            .read(Value::from_row)?,
    };
    fill_in(last_values, read_directly).ok_or(UpgradeError::UnexpectedRows(READ_ACTION))
}

/// Combines the results of `pg_sequence_last_value` with `read_directly`, which must have a value for each NULL, in the
/// same order.
fn fill_in(last_values: Vec<Option<i64>>, read_directly: Vec<Value>) -> Option<Vec<Value>> {
    let mut read_directly = read_directly.into_iter();
    let values = last_values.into_iter().map(|last| match last {
        Some(last) => Some(Value {
            last,
            is_called: true,
        }),
        None => read_directly.next(),
    });
    values.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_null_takes_the_next_value_that_was_read_directly() {
        let value = |last, is_called| Value { last, is_called };
        assert_eq!(
            fill_in(vec![None, Some(-7), None], vec![value(1, false), value(5, true)]),
            Some(vec![value(1, false), value(-7, true), value(5, true)])
        );
        assert_eq!(fill_in(vec![Some(7), None], Vec::new()), None);
    }
}
