//! The list append workload: serializable transactions of one to four steps.
//!
//! Each step appends a unique element to a list or reads a list. The recorded transactions let the checker reconstruct
//! their dependencies and find isolation anomalies.

use super::client::{Attempt, Timing, Workload, now};
use super::connection::{
    CONFIRM, ClientConnection, Rows, StatementError, TIMELINE, first_row_field, parse_timeline,
};
use crate::checker::append::{Step, Txn, TxnOutcome};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use test_support::Rng;

/// The approximate number of transactions per list, after which the clients move to new lists.
const TXNS_PER_LIST: u64 = 40;

/// How many lists are in use at a time.
const ACTIVE_LISTS: u64 = 4;

/// One client's transactions.
#[derive(Debug)]
pub struct Append {
    name: String,
    /// The number of transactions that all clients together have started.
    shared_txn_count: Arc<AtomicU64>,
    /// The total number of lists.
    lists: u64,
    next_element: u64,
    /// The recorded transactions.
    pub txns: Vec<Txn>,
}

impl Append {
    /// Creates the workload for client `number`, on `lists` lists. All clients share the counter.
    pub fn new(name: &str, number: u32, lists: u64, shared_txn_count: Arc<AtomicU64>) -> Append {
        Append {
            name: name.to_owned(),
            shared_txn_count,
            lists,
            // Each client has its own range of elements, so that every element is unique.
            next_element: u64::from(number) * 1_000_000_000,
            txns: Vec::new(),
        }
    }

    /// Runs the steps without committing. Returns the server's timeline.
    async fn run_steps(
        &mut self,
        connection: &ClientConnection,
        rng: &mut Rng,
        timing: &Timing,
        txn: &mut Txn,
    ) -> Result<u32, StatementError> {
        // All clients use the same group of `ACTIVE_LISTS` consecutive lists. `generation` numbers that group, and
        // advances once each of its lists has had about `TXNS_PER_LIST` transactions.
        let txns_started = self.shared_txn_count.fetch_add(1, Ordering::Relaxed);
        let generation = txns_started / (TXNS_PER_LIST * ACTIVE_LISTS);
        connection
            .run("BEGIN ISOLATION LEVEL SERIALIZABLE", timing.statement)
            .await?;
        for _ in 0..rng.between(1, 4) {
            // Pick a list of the current group, or the last list once all groups are used up.
            let list = (generation * ACTIVE_LISTS + rng.below(ACTIVE_LISTS)).min(self.lists - 1) as u32;
            if rng.chance(50) {
                self.next_element += 1;
                let element = self.next_element;
                // Record the step before sending it, because it may take effect even if the call fails.
                txn.steps.push(Step::Append { list, element });
                let update = format!("UPDATE jepsen_append SET v = v || {element}::bigint WHERE k = {list}");
                connection.run(&update, timing.statement).await?;
            } else {
                let select = format!("SELECT v FROM jepsen_append WHERE k = {list}");
                let rows = connection.run(&select, timing.statement).await?;
                let Some(elements) = parse_elements(first_row_field(&rows, 0)) else {
                    return Err(StatementError::Broken(format!(
                        "list {list} is missing: {rows:?}"
                    )));
                };
                txn.steps.push(Step::Read { list, elements });
            }
        }
        // `CONFIRM` writes WAL, so that the commit waits for the standbys even if the transaction only read.
        let confirm = format!("SELECT {TIMELINE}, {CONFIRM}");
        let rows: Rows = connection.run(&confirm, timing.statement).await?;
        parse_timeline(first_row_field(&rows, 0))
            .ok_or_else(|| StatementError::Broken("the result has no timeline".to_owned()))
    }
}

impl Workload for Append {
    async fn call(&mut self, connection: &ClientConnection, rng: &mut Rng, timing: &Timing) -> Attempt {
        let mut txn = Txn {
            label: format!("{}/{}", self.name, self.txns.len()),
            steps: Vec::new(),
            outcome: TxnOutcome::Aborted,
            invoked: now(),
            returned: 0,
        };
        let ready = self.run_steps(connection, rng, timing, &mut txn).await;
        let attempt = match ready {
            Ok(timeline) => {
                let sent = now();
                let committed = connection.run("COMMIT", timing.statement).await;
                txn.returned = now();
                match committed {
                    Ok(_) => {
                        txn.outcome = TxnOutcome::Committed;
                        Attempt::Acked { sent, timeline }
                    }
                    Err(why) => {
                        txn.outcome = TxnOutcome::Unknown;
                        failed_attempt(why)
                    }
                }
            }
            Err(why) => roll_back(connection, timing, why).await,
        };
        self.txns.push(txn);
        attempt
    }
}

fn failed_attempt(why: StatementError) -> Attempt {
    match why {
        StatementError::Refused(why) => Attempt::Refused(why),
        StatementError::Broken(why) => Attempt::Broken(why),
    }
}

/// Rolls back a transaction that failed before `COMMIT` was sent.
pub async fn roll_back(connection: &ClientConnection, timing: &Timing, why: StatementError) -> Attempt {
    match (&why, connection.run("ROLLBACK", timing.statement).await) {
        (StatementError::Refused(why), Ok(_)) => Attempt::Refused(why.clone()),
        _ => Attempt::Broken(why.message().to_owned()),
    }
}

/// Parses an array literal such as `{1,2,3}`.
pub fn parse_elements(text: Option<&str>) -> Option<Vec<u64>> {
    let inner = text?.strip_prefix('{')?.strip_suffix('}')?;
    if inner.is_empty() {
        return Some(Vec::new());
    }
    inner.split(',').map(|element| element.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_array_literals() {
        assert_eq!(parse_elements(Some("{}")), Some(vec![]));
        assert_eq!(parse_elements(Some("{5,17}")), Some(vec![5, 17]));
        assert_eq!(parse_elements(Some("{5,NULL}")), None);
        assert_eq!(parse_elements(None), None);
    }
}
