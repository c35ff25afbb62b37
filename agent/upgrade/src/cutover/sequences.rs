//! Copies the values of sequences when a major upgrade switches clients to the other cluster, because logical
//! replication ignores them. Time and memory are linear in their number.

use crate::error::UpgradeError;
use crate::primary::{query_pairs, query_without_timeout};
use agent_postgres::{Session, sql_literal};
use futures::future::try_join_all;

/// How many sequences one transaction handles. Each stays locked until the transaction ends, and the lock table is
/// small.
const BATCH_SIZE: usize = 500;

/// Lists the OID and quoted name of each sequence to copy. It excludes temporary sequences, those in system and pgctl
/// schemas, and those that belong to an extension, unless the extension marks them as configuration data.
const LIST_SQL: &str = "SELECT c.oid, format('%I.%I', n.nspname, c.relname) \
    FROM pg_class c JOIN pg_namespace n ON n.oid = c.relnamespace \
    WHERE c.relkind = 'S' AND c.relpersistence <> 't' AND n.nspname !~ '^pg_' AND n.nspname NOT IN ('pgctl', 'pgctl_upgrade') \
    AND (NOT EXISTS (SELECT FROM pg_depend d WHERE d.classid = 'pg_class'::regclass AND d.objid = c.oid AND d.deptype = 'e') \
    OR c.oid IN (SELECT unnest(extconfig) FROM pg_extension))";
/// Describes the read in an error message.
const READ_ACTION: &str = "read the value of a sequence";

struct Sequence {
    /// The OID on the source.
    oid: String,
    name: String,
    /// The value that was last copied to the target.
    copied: Option<Value>,
}

/// The state of a sequence, as `setval` takes it. If `is_called` is false, `nextval` returns `last` itself.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Value {
    last: i64,
    is_called: bool,
}

/// The sequences of one database, each with the value that `prepare` copied.
#[derive(Default)]
pub(crate) struct Sequences(Vec<Sequence>);

impl Sequences {
    /// Copies every value, so that only those that change afterward are written while clients wait.
    pub async fn prepare(from: &Session, to: &Session) -> Result<Sequences, UpgradeError> {
        let listed = query_pairs(from, LIST_SQL).await?.into_iter();
        let mut sequences: Vec<_> = listed
            .map(|(oid, name)| Sequence {
                oid,
                name,
                copied: None,
            })
            .collect();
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
    let oids: Vec<&str> = batch.iter().map(|sequence| sequence.oid.as_str()).collect();
    let sql = format!(
        "SELECT pg_catalog.pg_sequence_last_value(id) FROM unnest('{{{}}}'::oid[]) WITH ORDINALITY s (id, n) ORDER BY n",
        oids.join(",")
    );
    let last_values: Vec<Option<String>> = query_without_timeout(from, &sql)
        .await?
        .into_iter()
        .flatten()
        .collect();
    if last_values.len() != batch.len() {
        return Err(UpgradeError::UnexpectedRows(READ_ACTION));
    }
    // `pg_sequence_last_value` returns NULL after `RESTART` or `setval(..., false)`, although the sequence has a value.
    let uncalled = batch.iter().zip(&last_values).filter(|(_, last)| last.is_none());
    let statements: Vec<String> = uncalled
        .map(|(sequence, _)| format!("SELECT last_value, is_called FROM {}", sequence.name))
        .collect();
    // Read those sequences directly, which yields one row for each NULL, in the same order.
    let mut uncalled = match statements.is_empty() {
        true => Vec::new().into_iter(),
        false => query_without_timeout(from, &statements.join(";"))
            .await?
            .into_iter(),
    };
    // A non-NULL result implies that `is_called` is true. For a NULL, take the next of the rows read directly.
    let parse_value = |last: Option<String>| {
        let [last, is_called] = match last {
            Some(last) => [Some(last), Some("t".to_owned())],
            None => <[_; 2]>::try_from(uncalled.next()?).ok()?,
        };
        Some(Value {
            last: last?.parse().ok()?,
            is_called: is_called? == "t",
        })
    };
    let values: Option<Vec<Value>> = last_values.into_iter().map(parse_value).collect();
    values.ok_or(UpgradeError::UnexpectedRows(READ_ACTION))
}
