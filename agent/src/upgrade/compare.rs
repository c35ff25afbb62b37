//! Compares a table on both sides while clients write to it.
//!
//! Rows are sorted into buckets by their keys, and each bucket has a count and a sum of hashes. Replication is a moment behind, so that
//! buckets with fresh rows differ for that moment. Each bucket has to be seen equal once; one that never is holds a difference.

use super::Upgrades;
use super::primary::{Primary, asked};
use super::schema::{self, Database};
use super::turnover::{self, Mark};
use agent_postgres::Session;
use proto::upgrade::CompareReply;
use std::collections::BTreeMap;
use std::time::Duration;

/// The comparison ends after this many rounds in a row in which no further bucket was seen equal.
const ROUNDS: usize = 10;
/// How long replication gets between two looks.
const BETWEEN: Duration = Duration::from_millis(300);
/// How far behind the side that follows may be.
const IN_STEP_WITHIN: Duration = Duration::from_secs(60);
/// Values are compared as text, and must be written alike by both versions.
const ALIKE: &str = "SET datestyle = 'ISO, YMD'; SET intervalstyle = 'postgres'; SET timezone = 'UTC'; \
    SET extra_float_digits = 3; SET bytea_output = 'hex'; SET search_path = pg_catalog";
/// The whole row. A bare `t` would mean the column of that name, if the table has one.
const ROW: &str = "ROW(t.*)::text";

/// What came of one table.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Compared {
    /// On the side that serves.
    rows: u64,
    /// Buckets of 256 that were never seen equal.
    differing: usize,
}

/// A bucket's rows and the sum of their hashes.
type Buckets = BTreeMap<String, (String, String)>;

/// Compares the table that comes after `after_table` of `after_database`; `None` after the last.
pub(super) async fn next(
    room: &Upgrades,
    after_database: &str,
    after_table: &str,
) -> Result<Option<CompareReply>, String> {
    let state = room.consensus.state();
    let upgrade = state.upgrade.as_ref().ok_or("no upgrade is in progress")?;
    let old = Primary::old(&state, upgrade)?;
    let new = Primary::new(room, &state, upgrade).await?;
    // From the side that serves to the one that follows.
    let (from, to) = match upgrade.new_side().refused {
        Some(_) => (&old, &new),
        None => (&new, &old),
    };
    let databases = schema::databases(&old.open("postgres").await?).await?;
    let first = databases
        .iter()
        .position(|database| database.name == after_database);
    for database in databases.iter().skip(first.unwrap_or_default()) {
        let after = if database.name == after_database {
            after_table
        } else {
            ""
        };
        let tables = tables(from, database).await?;
        if let Some(next) = tables.iter().find(|table| table.as_str() > after) {
            let compared = table(from, to, database, next).await?;
            return Ok(Some(CompareReply {
                database: database.name.clone(),
                table: next.clone(),
                rows: compared.rows,
                differing: u32::try_from(compared.differing).unwrap_or(u32::MAX),
            }));
        }
    }
    Ok(None)
}

/// The tables of a database that are replicated, as SQL writes them.
async fn tables(from: &Primary, database: &Database) -> Result<Vec<String>, String> {
    let session = from.open(&database.name).await?;
    let sql = "SELECT name FROM (SELECT format('%I.%I', schemaname, tablename) AS name FROM pg_publication_tables \
               WHERE pubname = 'pgctl_upgrade' AND schemaname <> 'pgctl_upgrade') t ORDER BY name COLLATE \"C\"";
    let rows = asked(&session, sql).await?;
    Ok(rows
        .into_iter()
        .filter_map(|row| row.into_iter().next()?)
        .collect())
}

async fn table(
    publisher: &Primary,
    subscriber: &Primary,
    database: &Database,
    table: &str,
) -> Result<Compared, String> {
    let (from, to) = (
        publisher.open(&database.name).await?,
        subscriber.open(&database.name).await?,
    );
    for session in [&from, &to] {
        asked(session, ALIKE).await?;
    }
    let sql = question(&from, table).await?;
    let mut open: Option<Vec<String>> = None;
    let mut rows = 0;
    let mut fruitless = 0;
    while fruitless < ROUNDS {
        if open.is_some() {
            tokio::time::sleep(BETWEEN).await;
        }
        turnover::pass_a_mark(&from, &to, database, Mark::Comparison, IN_STEP_WITHIN).await?;
        let (here, there) =
            tokio::try_join!(buckets(publisher, &from, &sql), buckets(subscriber, &to, &sql))?;
        rows = here
            .values()
            .filter_map(|(count, _)| count.parse::<u64>().ok())
            .sum();
        let differs = |bucket: &&String| here.get(*bucket) != there.get(*bucket);
        let left: Vec<String> = match &open {
            Some(open) => open.iter().filter(differs).cloned().collect(),
            None => {
                let mut all: Vec<&String> = here.keys().chain(there.keys()).collect();
                all.sort();
                all.dedup();
                all.into_iter().filter(differs).cloned().collect::<Vec<_>>()
            }
        };
        let done = left.is_empty();
        let progressed = open.as_ref().is_some_and(|open| left.len() < open.len());
        fruitless = if progressed { 0 } else { fruitless + 1 };
        open = Some(left);
        if done {
            break;
        }
    }
    Ok(Compared {
        rows,
        differing: open.map_or(0, |open| open.len()),
    })
}

/// By the primary key where there is one, so that a row that changes stays in its bucket.
async fn question(session: &Session, table: &str) -> Result<String, String> {
    let literal = agent_postgres::sql_literal(table);
    let key = format!(
        "SELECT string_agg(format('t.%I::text', a.attname), ', ' ORDER BY a.attnum) FROM pg_index i \
         JOIN pg_attribute a ON a.attrelid = i.indrelid AND a.attnum = ANY (i.indkey) \
         WHERE i.indrelid = {literal}::regclass AND i.indisprimary"
    );
    let rows = asked(session, &key).await?;
    let key = rows.into_iter().next().and_then(|row| row.into_iter().next()?);
    let key = key.map_or_else(|| ROW.to_owned(), |key| format!("concat_ws('/', {key})"));
    Ok(format!(
        "SELECT substr(md5({key}), 1, 2), count(*), sum(('x' || substr(md5({ROW}), 1, 15))::bit(60)::bigint::numeric) \
         FROM ONLY {table} t GROUP BY 1"
    ))
}

async fn buckets(server: &Primary, session: &Session, sql: &str) -> Result<Buckets, String> {
    let rows = server.run_long(session, sql).await?;
    let read = |row: Vec<Option<String>>| {
        let [bucket, count, sum] = <[Option<String>; 3]>::try_from(row).ok()?;
        Some((bucket?, (count?, sum?)))
    };
    let buckets: Option<Buckets> = rows.into_iter().map(read).collect();
    buckets.ok_or_else(|| "could not compute the checksum of a table".to_owned())
}
