//! The bank workload: transfers between accounts, and reads of all balances. Every read must show the same total.
//!
//! Each transaction evaluates `CONFIRM`, which writes WAL, so that even a read waits for the standbys at commit. It
//! also selects `TIMELINE`, so that a checker can detect two primaries that acknowledge writes at the same time.

use super::append::roll_back;
use super::client::{Attempt, Timing, Workload, now};
use super::connection::{
    CONFIRM, ClientConnection, StatementError, TIMELINE, first_row_field, parse_timeline,
};
use crate::checker::bank::Read;
use std::collections::BTreeMap;
use test_support::Rng;

pub const ACCOUNTS: u32 = 8;

/// The sum of all balances.
pub const TOTAL: i64 = 100 * ACCOUNTS as i64;

/// One client's transfers and reads.
#[derive(Debug)]
pub struct Bank {
    name: String,
    /// The results of the confirmed reads, whose commits waited for the standbys.
    pub reads: Vec<Read>,
}

impl Bank {
    /// Creates the workload for the named client.
    pub fn new(name: &str) -> Bank {
        Bank {
            name: name.to_owned(),
            reads: Vec::new(),
        }
    }

    async fn read_balances(&mut self, connection: &ClientConnection, timing: &Timing) -> Attempt {
        let select = format!(
            "SELECT {TIMELINE}, (SELECT string_agg(account || ' ' || balance, ',') FROM jepsen_bank), {CONFIRM}"
        );
        let sent = now();
        let rows = match connection.run(&select, timing.statement).await {
            Ok(rows) => rows,
            Err(why) => return Attempt::Broken(why.message().to_owned()),
        };
        self.reads.push(Read {
            label: format!("{}/{}", self.name, self.reads.len()),
            balances: parse_balances(first_row_field(&rows, 1).unwrap_or_default()),
        });
        match parse_timeline(first_row_field(&rows, 0)) {
            Some(timeline) => Attempt::Acked { sent, timeline },
            None => Attempt::Broken("the result has no timeline".to_owned()),
        }
    }
}

impl Workload for Bank {
    async fn call(&mut self, connection: &ClientConnection, rng: &mut Rng, timing: &Timing) -> Attempt {
        if rng.chance(40) {
            return self.read_balances(connection, timing).await;
        }
        let from = rng.below(ACCOUNTS.into());
        let to = (from + rng.between(1, u64::from(ACCOUNTS) - 1)) % u64::from(ACCOUNTS);
        let timeline = match transfer(connection, timing, from, to, rng.between(1, 30)).await {
            Ok(timeline) => timeline,
            Err(why) => return roll_back(connection, timing, why).await,
        };
        let sent = now();
        match connection.run("COMMIT", timing.statement).await {
            Ok(_) => Attempt::Acked { sent, timeline },
            Err(StatementError::Refused(why)) => Attempt::Refused(why),
            Err(StatementError::Broken(why)) => Attempt::Broken(why),
        }
    }
}

/// Transfers `amount` if the balance allows it, without committing. Returns the server's timeline.
async fn transfer(
    connection: &ClientConnection,
    timing: &Timing,
    from: u64,
    to: u64,
    amount: u64,
) -> Result<u32, StatementError> {
    connection
        .run("BEGIN ISOLATION LEVEL SERIALIZABLE", timing.statement)
        .await?;
    let select = format!("SELECT balance FROM jepsen_bank WHERE account = {from}");
    let rows = connection.run(&select, timing.statement).await?;
    let balance: u64 = first_row_field(&rows, 0)
        .and_then(|text| text.parse().ok())
        .unwrap_or(0);
    if balance >= amount {
        for (account, sign) in [(from, '-'), (to, '+')] {
            let update =
                format!("UPDATE jepsen_bank SET balance = balance {sign} {amount} WHERE account = {account}");
            connection.run(&update, timing.statement).await?;
        }
    }
    let rows = connection
        .run(&format!("SELECT {TIMELINE}, {CONFIRM}"), timing.statement)
        .await?;
    parse_timeline(first_row_field(&rows, 0))
        .ok_or_else(|| StatementError::Broken("the result has no timeline".to_owned()))
}

/// Parses balances in the format `0 100,1 95`.
pub fn parse_balances(text: &str) -> BTreeMap<u32, i64> {
    text.split(',')
        .filter_map(|entry| {
            let (account, balance) = entry.split_once(' ')?;
            Some((account.parse().ok()?, balance.parse().ok()?))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_balances() {
        assert_eq!(parse_balances("0 100,1 -5"), BTreeMap::from([(0, 100), (1, -5)]));
        assert_eq!(parse_balances(""), BTreeMap::new());
    }
}
