//! Compares tables between the two clusters while clients write to them.
//!
//! Rows are assigned to buckets by key, and each bucket has a row count and a sum of hashes. If two scans differ, a
//! short lock gives both servers equivalent snapshots, and the result is exact. If the lock is not available, each
//! bucket must be seen equal at least once.

use super::Upgrades;
use super::primary::{Primary, asked};
use super::schema::{self, Database};
use super::turnover::{self, Mark};
use agent_core::cluster::UpgradePhase;
use agent_postgres::Session;
use proto::upgrade::{CompareReply, ComparedTable};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

/// The comparison ends after this many rounds in a row in which no further bucket was seen equal.
const ROUNDS: usize = 10;
/// The most tables in one reply, and the time after which it is sent.
const BATCH: u32 = 1000;
const BATCH_TIME: Duration = Duration::from_secs(3);
/// The pause between two rounds, which lets replication catch up.
const BETWEEN: Duration = Duration::from_millis(300);
/// How long the subscriber may take to catch up.
const IN_STEP_WITHIN: Duration = Duration::from_secs(60);
/// The longest that writers wait for the lock, and then for replication.
const LOCK_WITHIN: Duration = Duration::from_millis(200);
/// Values are compared as text, so both versions must format them identically.
const ALIKE: &str = "SET datestyle = 'ISO, YMD'; SET intervalstyle = 'postgres'; SET timezone = 'UTC'; \
    SET extra_float_digits = 3; SET bytea_output = 'hex'; SET search_path = pg_catalog";
/// The whole row. A bare `t` would mean the column of that name, if the table has one.
const ROW: &str = "ROW(t.*)::text";

/// The result of comparing one table.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Compared {
    /// The number of rows on the cluster that serves clients.
    rows: u64,
    /// How many of the 256 buckets were never seen equal.
    differing: usize,
}

/// The row count and sum of hashes of each bucket.
type Buckets = BTreeMap<String, (String, String)>;

/// Compares the table that comes after `after_table` of `after_database`; `None` after the last.
pub(super) async fn next(
    room: &Upgrades,
    after_database: &str,
    after_table: &str,
    batch: bool,
) -> Result<Option<CompareReply>, String> {
    let state = room.consensus.state();
    let upgrade = state.upgrade.as_ref().ok_or("no upgrade is in progress")?;
    if matches!(upgrade.phase, UpgradePhase::Building | UpgradePhase::Copying) {
        return Err("the initial copy is not complete".to_owned());
    }
    let old = Primary::old(&state, upgrade)?;
    let new = Primary::new(room, &state, upgrade).await?;
    // `from` is the cluster that serves clients, and `to` its subscriber.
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
        let tables = tables_after(from, database, after, if batch { BATCH } else { 1 }).await?;
        let mut compared = compare_all(from, to, database, tables).await?.into_iter();
        if let Some(first) = compared.next() {
            return Ok(Some(CompareReply {
                database: database.name.clone(),
                table: first.table,
                rows: first.rows,
                differing: first.differing,
                more: compared.collect(),
            }));
        }
    }
    Ok(None)
}

/// Compares the first of `tables`, and further ones while there is time.
async fn compare_all(
    publisher: &Primary,
    subscriber: &Primary,
    database: &Database,
    tables: Vec<String>,
) -> Result<Vec<ComparedTable>, String> {
    let mut all = Vec::new();
    if tables.is_empty() {
        return Ok(all);
    }
    let (from, to) = tokio::try_join!(publisher.open(&database.name), subscriber.open(&database.name))?;
    tokio::try_join!(asked(&from, ALIKE), asked(&to, ALIKE))?;
    turnover::pass_a_mark(&from, &to, database, Mark::Comparison, IN_STEP_WITHIN).await?;
    let begun = Instant::now();
    for name in tables {
        let compared = table((publisher, &from), (subscriber, &to), database, &name).await?;
        all.push(ComparedTable {
            table: name,
            rows: compared.rows,
            differing: u32::try_from(compared.differing).unwrap_or(u32::MAX),
        });
        if begun.elapsed() > BATCH_TIME {
            break;
        }
    }
    Ok(all)
}

/// Returns the next replicated tables, as quoted SQL names.
async fn tables_after(
    from: &Primary,
    database: &Database,
    after: &str,
    limit: u32,
) -> Result<Vec<String>, String> {
    let after = match after {
        "" => "0".to_owned(),
        name => format!("{}::regclass", agent_postgres::sql_literal(name)),
    };
    let sql = format!(
        "SET search_path = pg_catalog; SELECT prrelid::regclass FROM pg_publication_rel WHERE prrelid > {after} \
         AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = 'pgctl_upgrade') \
         AND prrelid <> 'pgctl_upgrade.mark'::regclass ORDER BY prrelid LIMIT {limit}"
    );
    let rows = asked(&from.open(&database.name).await?, &sql).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

/// Starts a transaction on both servers in which `table` has the same rows, if replication is correct.
async fn share_a_moment(
    publisher: &Primary,
    (from, to): (&Session, &Session),
    database: &Database,
    table: &str,
) -> Result<(), String> {
    let locker = publisher.open(&database.name).await?;
    // The server releases the lock even if this agent stalls.
    let limit = LOCK_WITHIN.as_millis();
    let lock = format!(
        "SET lock_timeout = {limit}; SET idle_in_transaction_session_timeout = {}; BEGIN; LOCK ONLY {table} IN SHARE MODE",
        2 * limit
    );
    asked(&locker, &lock).await?;
    turnover::pass_a_mark(from, to, database, Mark::Comparison, LOCK_WITHIN).await?;
    let snapshot = "BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1";
    tokio::try_join!(asked(from, snapshot), asked(to, snapshot))?;
    // Success proves that the lock was held until now.
    asked(&locker, "COMMIT").await.map(drop)
}

async fn table(
    (publisher, from): (&Primary, &Session),
    (subscriber, to): (&Primary, &Session),
    database: &Database,
    table: &str,
) -> Result<Compared, String> {
    let sql = question(from, table).await?;
    let mut open: Option<Vec<String>> = None;
    let mut rows = 0;
    let mut fruitless = 0;
    while fruitless < ROUNDS {
        if open.is_some() {
            tokio::time::sleep(BETWEEN).await;
            turnover::pass_a_mark(from, to, database, Mark::Comparison, IN_STEP_WITHIN).await?;
        }
        let is_exact = open.is_some()
            && share_a_moment(publisher, (from, to), database, table)
                .await
                .is_ok();
        if is_exact {
            open = None;
        } else if open.is_some() {
            tokio::try_join!(asked(from, "ROLLBACK"), asked(to, "ROLLBACK"))?;
        }
        let (here, there) = tokio::try_join!(buckets(publisher, from, &sql), buckets(subscriber, to, &sql))?;
        if is_exact {
            tokio::try_join!(asked(from, "ROLLBACK"), asked(to, "ROLLBACK"))?;
        }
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
        let done = left.is_empty() || is_exact;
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

/// Builds the query that computes the buckets. It uses the primary key if there is one, so that an updated row stays in
/// its bucket.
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
