//! Creates the tables of the client workloads before a fault injection run, and reads them afterward.
//!
//! The checkers compare the final contents with the calls that the clients recorded.

use super::append::parse_elements;
use super::bank::{ACCOUNTS, TOTAL, parse_balances};
use super::connection::{Route, Rows};
use super::procedure::DEFINITION;
use crate::checker::set::Element;
use anyhow::{Context, Result, anyhow};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

/// The statement timeout. It is generous, because the tables may be large.
const STATEMENT_TIMEOUT: Duration = Duration::from_secs(60);

/// The contents of the tables after the run.
#[derive(Debug, Default)]
pub struct FinalData {
    /// Each element of the set, with its number of occurrences.
    pub set: BTreeMap<Element, u64>,
    /// The elements of each nonempty list of the append workload, by key.
    pub lists: BTreeMap<u32, Vec<u64>>,
    /// The balance of each account of the bank workload.
    pub balances: BTreeMap<u32, i64>,
    /// The value of each register that is not 0, by key.
    pub registers: BTreeMap<u32, u64>,
}

/// Creates the tables, with `keys` registers and lists. With `local_commits`, client commits do not wait for standbys.
pub async fn prepare(primary: SocketAddr, keys: u64, local_commits: bool) -> Result<()> {
    let commits = match local_commits {
        true => "ALTER ROLE postgres SET synchronous_commit = local;",
        false => "",
    };
    let initial_balance = TOTAL / i64::from(ACCOUNTS);
    run(
        primary,
        &format!(
            "CREATE TABLE jepsen_set (client int NOT NULL, seq bigint NOT NULL);
             CREATE TABLE jepsen_register (k int PRIMARY KEY, v bigint NOT NULL);
             CREATE TABLE jepsen_append (k int PRIMARY KEY, v bigint[] NOT NULL);
             CREATE TABLE jepsen_bank (account int PRIMARY KEY, balance bigint NOT NULL);
             INSERT INTO jepsen_register SELECT k, 0 FROM generate_series(0, {keys} - 1) k;
             INSERT INTO jepsen_append SELECT k, '{{}}' FROM generate_series(0, {keys} - 1) k;
             INSERT INTO jepsen_bank SELECT a, {initial_balance} FROM generate_series(0, {ACCOUNTS} - 1) a;
             CREATE TABLE jepsen_read_after_write (client int, seq bigint, PRIMARY KEY (client, seq));
             {DEFINITION}
             {commits}
             ANALYZE;"
        ),
    )
    .await
    .map(drop)
}

/// Reads all tables.
///
/// # Errors
///
/// Fails if a table cannot be read or contains a malformed value.
pub async fn read_tables(primary: SocketAddr) -> Result<FinalData> {
    let mut data = FinalData {
        set: read_set(primary).await?,
        ..FinalData::default()
    };
    for row in run(primary, "SELECT k, v FROM jepsen_register WHERE v <> 0").await? {
        let [key, value] = numbers(&row)?;
        data.registers.insert(key as u32, value);
    }
    for row in run(primary, "SELECT k, v FROM jepsen_append WHERE v <> '{}'").await? {
        let [key] = numbers(&row)?;
        let list = parse_elements(row.get(1).and_then(Option::as_deref)).context("could not parse a list")?;
        data.lists.insert(key as u32, list);
    }
    let rows = run(
        primary,
        "SELECT string_agg(account || ' ' || balance, ',') FROM jepsen_bank",
    )
    .await?;
    let text = rows.first().and_then(|row| row.first()?.as_deref());
    data.balances = parse_balances(text.unwrap_or_default());
    Ok(data)
}

/// Reads each element of the set with its number of occurrences.
pub async fn read_set(server: SocketAddr) -> Result<BTreeMap<Element, u64>> {
    let mut set = BTreeMap::new();
    for row in run(
        server,
        "SELECT client, seq, count(*) FROM jepsen_set GROUP BY 1, 2",
    )
    .await?
    {
        let [client, seq, times] = numbers(&row)?;
        set.insert((client as u32, seq), times);
    }
    Ok(set)
}

async fn run(server: SocketAddr, statements: &str) -> Result<Rows> {
    let route = Route::Direct {
        name: "final read".to_owned(),
        server,
    };
    let connection = route.connect(STATEMENT_TIMEOUT).await?;
    let rows = connection.run(statements, STATEMENT_TIMEOUT).await;
    rows.map_err(|why| anyhow!("{server}: {}", why.message()))
}

/// Parses the first `N` columns of a row as numbers.
fn numbers<const N: usize>(row: &[Option<String>]) -> Result<[u64; N]> {
    let numbers: Option<Vec<u64>> = (0..N).map(|i| row.get(i)?.as_deref()?.parse().ok()).collect();
    let numbers = numbers.and_then(|numbers| numbers.try_into().ok());
    numbers.with_context(|| format!("expected {N} numbers in {row:?}"))
}
