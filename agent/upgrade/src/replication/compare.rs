//! Implements `pgctl upgrade compare`: compares tables between the two clusters of a major upgrade while clients write
//! to them. Throughout, `from` is the publisher, which serves the clients, and `to` is its subscriber.
//!
//! A scan assigns each row to one of 256 buckets by its key, and computes a row count and a sum of hashes per bucket.
//! The two clusters' scans can differ merely because of concurrent writes. In that case:
//!
//! * A short lock gives both servers equivalent snapshots, and a scan of those is conclusive.
//! * If the lock is not available, the scans are repeated until each bucket has been seen equal at least once.
//!   A bucket that remains is reported, but proves no difference.
//!
//! A proven difference is recorded in the upgrade's replicated state, where it blocks the cutover.

use crate::Upgrades;
use crate::error::UpgradeError;
use crate::primary::Primary;
use crate::query::query_without_timeout;
use crate::replication::marker::{MarkerKind, wait_for_marker};
use crate::replication::schema;
use agent_core::cluster::{
    ClusterState, DIFFERING_ROWS_LEVEL, RowFinding, Upgrade, UpgradePhase, UpgradeUpdate,
};
use agent_postgres::Session;
use pg_client::catalog::Database;
use pg_client::{Row, RowError};
use proto::upgrade::{CompareReply, ComparedTable};
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// The comparison ends after this many rounds in a row in which no further bucket was seen equal.
const MAX_IDLE_ROUNDS: usize = 10;
/// The most tables in one reply, and the time after which it is sent.
const MAX_BATCH_TABLES: u32 = 1000;
const BATCH_TIME: Duration = Duration::from_secs(3);
/// How long a comparison waits for a cluster that is changing its primary.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two rounds, which lets replication catch up.
const ROUND_INTERVAL: Duration = Duration::from_millis(300);
/// How long the subscriber may take to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// The longest that writers wait for the lock, and then for replication.
const LOCK_TIMEOUT: Duration = Duration::from_millis(200);

/// The result of comparing one table.
#[derive(Debug, Clone, PartialEq, Eq)]
struct TableComparison {
    table: String,
    /// The number of rows on the cluster that serves clients.
    rows: u64,
    /// How many of the 256 buckets were never seen equal.
    differing: usize,
    /// Whether the last scan used matching snapshots, so that concurrent writes cannot explain a difference.
    has_matching_snapshots: bool,
}

impl TableComparison {
    fn into_reply(self) -> ComparedTable {
        ComparedTable {
            table: self.table,
            rows: self.rows,
            differing: u32::try_from(self.differing).unwrap_or(u32::MAX),
        }
    }

    fn is_equal(&self) -> bool {
        self.differing == 0
    }

    fn proves_difference(&self) -> bool {
        !self.is_equal() && self.has_matching_snapshots
    }
}

/// The checksum of the rows in one bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Checksum {
    rows: u64,
    hash_sum: i128,
}

impl Checksum {
    fn from_row(row: &Row) -> Result<Checksum, RowError> {
        Ok(Checksum {
            rows: row.get("row_count")?,
            hash_sum: row.get("hash_sum")?,
        })
    }
}

/// The checksum of each bucket that has rows.
type Buckets = BTreeMap<String, Checksum>;

/// One scan of a table on both clusters.
struct Scan {
    publisher: Buckets,
    subscriber: Buckets,
}

impl Scan {
    fn differs_in(&self, bucket: &str) -> bool {
        self.publisher.get(bucket) != self.subscriber.get(bucket)
    }

    fn differing_buckets(&self) -> BTreeSet<String> {
        let all = self.publisher.keys().chain(self.subscriber.keys());
        all.filter(|bucket| self.differs_in(bucket)).cloned().collect()
    }
}

/// Compares the table that comes after `after_table` of `after_database` and, with `batch`, further ones of its
/// database. Empty names start with the first table. Returns `None` after the last table.
pub(crate) async fn compare_next(
    upgrades: &Upgrades,
    after_database: &str,
    after_table: &str,
    batch: bool,
) -> Result<Option<CompareReply>, UpgradeError> {
    let began = Instant::now();
    loop {
        match try_compare_next(upgrades, after_database, after_table, batch).await {
            Err(UpgradeError::NoOldPrimary | UpgradeError::NoNewPrimary)
                if began.elapsed() < FAILOVER_TIMEOUT => {}
            result => return result,
        }
        tokio::time::sleep(ROUND_INTERVAL).await;
    }
}

async fn try_compare_next(
    upgrades: &Upgrades,
    after_database: &str,
    after_table: &str,
    batch: bool,
) -> Result<Option<CompareReply>, UpgradeError> {
    let state = upgrades.consensus.state();
    let upgrade = state.upgrade.as_ref().ok_or(UpgradeError::NotInProgress)?;
    if matches!(upgrade.phase, UpgradePhase::Building | UpgradePhase::Copying) {
        return Err(UpgradeError::CopyIncomplete);
    }
    let old = Primary::of_old_cluster(&state, upgrade)?;
    let new = Primary::of_new_cluster(upgrades, &state, upgrade).await?;
    // The old cluster serves the clients as long as the new one refuses them.
    let (from, to) = match upgrade.new_cluster_admission().refused {
        Some(_) => (&old, &new),
        None => (&new, &old),
    };
    // Resume in `after_database`, and move on to the next database if it has no more tables.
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
        let tables = tables_after(from, database, after, if batch { MAX_BATCH_TABLES } else { 1 }).await?;
        let results = compare_batch(from, to, database, tables).await?;
        record(upgrades, &state, upgrade, &database.name, &results).await?;
        let mut compared = results.into_iter().map(TableComparison::into_reply);
        // The reply has the first table in its own fields, and the others in `more`.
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

/// Records `results` for the cutover, unless they cannot change the record. `state` is from before the comparison.
async fn record(
    upgrades: &Upgrades,
    state: &ClusterState,
    upgrade: &Upgrade,
    database: &str,
    results: &[TableComparison],
) -> Result<(), UpgradeError> {
    let may_change_record = results.iter().any(TableComparison::proves_difference)
        || (!results.is_empty() && upgrade.differing_rows.contains_key(database));
    if state.level < DIFFERING_ROWS_LEVEL || !may_change_record {
        return Ok(());
    }
    let update = UpgradeUpdate::Rows {
        sequence: state.clients.sequence,
        database: database.to_owned(),
        finding: finding_of(results),
    };
    let recorded = upgrades.update(&upgrade.id, update).await;
    recorded.map_err(UpgradeError::ComparisonNotRecorded)
}

fn finding_of(results: &[TableComparison]) -> RowFinding {
    let differing = results.iter().filter(|it| it.proves_difference());
    let equal = results.iter().filter(|it| it.is_equal());
    RowFinding::Compared {
        differing: differing.map(|it| it.table.clone()).collect(),
        equal: equal.map(|it| it.table.clone()).collect(),
    }
}

/// Compares the first of `tables`, and further ones while there is time.
async fn compare_batch(
    publisher: &Primary,
    subscriber: &Primary,
    database: &Database,
    tables: Vec<String>,
) -> Result<Vec<TableComparison>, UpgradeError> {
    let mut results = Vec::new();
    if tables.is_empty() {
        return Ok(results);
    }
    let (from, to) = tokio::try_join!(publisher.open(&database.name), subscriber.open(&database.name))?;
    let comparer = Comparer {
        publisher,
        subscriber,
        database,
        from,
        to,
    };
    // Values are compared as text, so both versions must format them identically.
    let formats =
        pg_client::settings::set_local(&[pg_client::settings::Group::Output]).replace("SET LOCAL", "SET");
    comparer.execute_on_both(&formats).await?;
    comparer.catch_up(CATCH_UP_TIMEOUT).await?;
    let begun = Instant::now();
    for name in tables {
        results.push(comparer.compare_table(&name).await?);
        if begun.elapsed() > BATCH_TIME {
            break;
        }
    }
    Ok(results)
}

/// Returns up to `limit` replicated tables that follow the table `after` in OID order, as quoted SQL names. An empty
/// `after` starts with the first table. The upgrade's own marker table is left out.
async fn tables_after(
    from: &Primary,
    database: &Database,
    after: &str,
    limit: u32,
) -> Result<Vec<String>, UpgradeError> {
    let after = match after {
        "" => "0".to_owned(),
        name => format!("{}::regclass", agent_postgres::sql_literal(name)),
    };
    let sql = format!(
        "SET search_path = pg_catalog; SELECT prrelid::regclass FROM pg_publication_rel WHERE prrelid > {after} \
         AND prpubid = (SELECT oid FROM pg_publication WHERE pubname = 'pgctl_upgrade') \
         AND prrelid <> 'pgctl_upgrade.mark'::regclass ORDER BY prrelid LIMIT {limit}"
    );
    let rows = query_without_timeout(&from.open(&database.name).await?, &sql).await?;
    Ok(rows.values()?)
}

/// Compares the tables of one database.
struct Comparer<'a> {
    publisher: &'a Primary,
    subscriber: &'a Primary,
    database: &'a Database,
    /// The session on the publisher.
    from: Session,
    /// The session on the subscriber.
    to: Session,
}

impl Comparer<'_> {
    /// Scans `table` in rounds, until every bucket has been seen equal, a scan is conclusive, or the rounds make no
    /// more progress.
    async fn compare_table(&self, table: &str) -> Result<TableComparison, UpgradeError> {
        let sql = checksum_query(&self.from, table).await?;
        let mut scan = self.scan(&sql).await?;
        let mut never_equal = scan.differing_buckets();
        let mut idle_rounds = 1;
        let mut has_matching_snapshots = false;
        while !never_equal.is_empty() && idle_rounds < MAX_IDLE_ROUNDS {
            tokio::time::sleep(ROUND_INTERVAL).await;
            self.catch_up(CATCH_UP_TIMEOUT).await?;
            if self.take_matching_snapshots(table).await.is_ok() {
                // This scan is conclusive, and replaces the results of earlier rounds.
                scan = self.scan(&sql).await?;
                self.execute_on_both("ROLLBACK").await?;
                never_equal = scan.differing_buckets();
                has_matching_snapshots = true;
                break;
            }
            // The failed attempt may have left transactions open.
            self.execute_on_both("ROLLBACK").await?;
            scan = self.scan(&sql).await?;
            let before = never_equal.len();
            never_equal.retain(|bucket| scan.differs_in(bucket));
            idle_rounds = if never_equal.len() < before {
                0
            } else {
                idle_rounds + 1
            };
        }
        Ok(TableComparison {
            table: table.to_owned(),
            rows: scan.publisher.values().map(|checksum| checksum.rows).sum(),
            differing: never_equal.len(),
            has_matching_snapshots,
        })
    }

    /// Starts a transaction on both servers in which `table` has the same rows, if replication is correct.
    ///
    /// A third session blocks writes to the table on the publisher. Once the subscriber has caught up, both servers
    /// take their snapshots, and the lock is released.
    async fn take_matching_snapshots(&self, table: &str) -> Result<(), UpgradeError> {
        let locker = self.publisher.open(&self.database.name).await?;
        // The server releases the lock even if this agent stalls.
        let limit_ms = LOCK_TIMEOUT.as_millis();
        let lock = format!(
            "SET lock_timeout = {limit_ms}; SET idle_in_transaction_session_timeout = {}; BEGIN; \
             LOCK ONLY {table} IN SHARE MODE",
            2 * limit_ms
        );
        query_without_timeout(&locker, &lock).await?;
        self.catch_up(LOCK_TIMEOUT).await?;
        self.execute_on_both("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            .await?;
        // Success proves that the lock was held until now.
        query_without_timeout(&locker, "COMMIT").await.map(drop)
    }

    /// Runs `sql`, the result of `checksum_query`, on both clusters.
    async fn scan(&self, sql: &str) -> Result<Scan, UpgradeError> {
        let (publisher, subscriber) = tokio::try_join!(
            buckets(self.publisher, &self.from, sql),
            buckets(self.subscriber, &self.to, sql)
        )?;
        Ok(Scan {
            publisher,
            subscriber,
        })
    }

    /// Waits until the subscriber has every commit so far.
    async fn catch_up(&self, timeout: Duration) -> Result<(), UpgradeError> {
        wait_for_marker(
            &self.from,
            &self.to,
            self.database,
            MarkerKind::Comparison,
            timeout,
        )
        .await
    }

    async fn execute_on_both(&self, sql: &str) -> Result<(), UpgradeError> {
        tokio::try_join!(
            query_without_timeout(&self.from, sql),
            query_without_timeout(&self.to, sql)
        )?;
        Ok(())
    }
}

/// Builds the query that computes the buckets. It uses the primary key if there is one, so that an updated row stays in
/// its bucket.
async fn checksum_query(session: &Session, table: &str) -> Result<String, UpgradeError> {
    let literal = agent_postgres::sql_literal(table);
    // The columns are named, because an inheritance child can have them in another order on the new cluster.
    let columns = format!(
        "SELECT 'ROW(' || concat(string_agg(format('t.%I', attname), ', ' ORDER BY attnum)) || ')::text' AS whole_row, \
           'concat_ws(''/'', ' || string_agg(format('t.%I::text', attname), ', ' ORDER BY attnum) FILTER (WHERE attnum = ANY (indkey)) || ')' \
           AS primary_key \
         FROM pg_attribute LEFT JOIN pg_index ON indrelid = attrelid AND indisprimary \
         WHERE attrelid = {literal}::regclass AND attnum > 0 AND NOT attisdropped"
    );
    let expressions = query_without_timeout(session, &columns).await?.one()?;
    let row: String = expressions.get("whole_row")?;
    let primary_key: Option<String> = expressions.get("primary_key")?;
    let key = primary_key.as_ref().unwrap_or(&row);
    // The first two hex digits of the key's hash select the bucket. The first 60 bits of each row's hash are summed.
    Ok(format!(
        "SELECT substr(md5({key}), 1, 2) AS bucket, count(*) AS row_count, \
         sum(('x' || substr(md5({row}), 1, 15))::bit(60)::bigint::numeric) AS hash_sum \
         FROM ONLY {table} t GROUP BY 1"
    ))
}

/// Runs `sql`, the result of `checksum_query`, on one cluster.
async fn buckets(server: &Primary, session: &Session, sql: &str) -> Result<Buckets, UpgradeError> {
    let mut buckets = Buckets::new();
    for row in server.run_long(session, sql).await? {
        buckets.insert(row.get("bucket")?, Checksum::from_row(&row)?);
    }
    Ok(buckets)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bucket_differs_if_its_checksum_does_or_one_cluster_lacks_it() {
        let bucket = |name: &str, hash_sum| (name.to_owned(), Checksum { rows: 1, hash_sum });
        let scan = Scan {
            publisher: [bucket("00", 1), bucket("01", 1), bucket("02", 1)].into(),
            subscriber: [bucket("00", 1), bucket("01", 2), bucket("03", 1)].into(),
        };
        assert_eq!(Vec::from_iter(scan.differing_buckets()), ["01", "02", "03"]);
    }

    #[test]
    fn an_inconclusive_comparison_is_recorded_neither_as_differing_nor_as_equal() {
        let result = |table: &str, differing, has_matching_snapshots| TableComparison {
            table: table.to_owned(),
            rows: 1,
            differing,
            has_matching_snapshots,
        };
        let results = [
            result("equal", 0, false),
            result("equal_under_lock", 0, true),
            result("busy", 1, false),
            result("wrong", 1, true),
        ];
        let expected = RowFinding::Compared {
            differing: ["wrong".to_owned()].into(),
            equal: ["equal".to_owned(), "equal_under_lock".to_owned()].into(),
        };
        assert_eq!(finding_of(&results), expected);
    }
}
