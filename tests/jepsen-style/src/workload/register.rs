//! The register workload: read, write and compare-and-set, each as one statement.
//!
//! A register is one row with a single value. The recorded calls let the checker verify that each register is
//! linearizable. Reads evaluate `CONFIRM`, which writes WAL, so that their commits wait for the standbys as writes do.

use super::client::{Attempt, Timing, Workload, now};
use super::connection::{CONFIRM, ClientConnection, Rows, TIMELINE, first_row_field, parse_timeline};
use crate::checker::register::{Call, Op, Reply};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use test_support::Rng;

/// The approximate number of calls per register, after which the clients move to new ones. The linearizability search
/// is slow on long histories.
const CALLS_PER_KEY: u64 = 120;

/// How many registers are in use at a time.
const ACTIVE_KEYS: u64 = 3;

/// One client's calls.
#[derive(Debug)]
pub struct Register {
    shared_call_count: Arc<AtomicU64>,
    keys: u64,
    /// The key and value that this client saw last. A compare-and-set uses it as the expected value.
    last_seen: (u32, u64),
    next_value: u64,
    /// The recorded calls and their results.
    pub ops: Vec<Op>,
}

impl Register {
    /// Creates the workload for client `number`, on `keys` registers. All clients share the counter.
    pub fn new(number: u32, keys: u64, shared_call_count: Arc<AtomicU64>) -> Register {
        Register {
            shared_call_count,
            keys,
            last_seen: (0, 0),
            // Each value is written only once, so that a read identifies the write that it saw.
            next_value: u64::from(number) * 1_000_000_000,
            ops: Vec::new(),
        }
    }

    /// Picks one of the active registers and a random call on it.
    fn choose(&mut self, rng: &mut Rng) -> (u32, Call) {
        let calls = self.shared_call_count.fetch_add(1, Ordering::Relaxed);
        let generation = calls / (CALLS_PER_KEY * ACTIVE_KEYS);
        let key = (generation * ACTIVE_KEYS + rng.below(ACTIVE_KEYS)).min(self.keys - 1) as u32;
        let choice = rng.below(3);
        if choice == 0 {
            return (key, Call::Read);
        }
        self.next_value += 1;
        let to = self.next_value;
        if choice == 1 {
            return (key, Call::Write(to));
        }
        let from = if self.last_seen.0 == key {
            self.last_seen.1
        } else {
            0
        };
        (key, Call::Cas { from, to })
    }
}

impl Workload for Register {
    async fn call(&mut self, connection: &ClientConnection, rng: &mut Rng, timing: &Timing) -> Attempt {
        let (key, call) = self.choose(rng);
        let statement = match call {
            Call::Read => format!("SELECT {TIMELINE}, v, {CONFIRM} FROM jepsen_register WHERE k = {key}"),
            Call::Write(to) => {
                format!("UPDATE jepsen_register SET v = {to} WHERE k = {key} RETURNING {TIMELINE}, v")
            }
            // A failed compare-and-set is a read, so it needs `CONFIRM` to make its commit wait for the standbys.
            Call::Cas { from, to } => format!(
                "WITH done AS (UPDATE jepsen_register SET v = {to} WHERE k = {key} AND v = {from} RETURNING v) \
                 SELECT {TIMELINE}, (SELECT v FROM done), {CONFIRM}"
            ),
        };
        let invoked = now();
        let result = connection.run(&statement, timing.statement).await;
        let returned = now();
        let reply = match &result {
            Ok(rows) => parse_reply(call, rows),
            Err(_) => Some(Reply::Unknown),
        };
        let Some(reply) = reply else {
            return Attempt::Broken(format!("unexpected result: {result:?}"));
        };
        match (call, reply) {
            (_, Reply::Value(value)) => self.last_seen = (key, value),
            (Call::Write(to), Reply::Written) | (Call::Cas { to, .. }, Reply::Swapped(true)) => {
                self.last_seen = (key, to);
            }
            _ => {}
        }
        self.ops.push(Op {
            key,
            call,
            reply,
            invoked,
            returned,
        });
        match result {
            Ok(rows) => match parse_timeline(first_row_field(&rows, 0)) {
                Some(timeline) => Attempt::Acked {
                    sent: invoked,
                    timeline,
                },
                None => Attempt::Broken("the result has no timeline".to_owned()),
            },
            Err(why) => Attempt::Broken(why.message().to_owned()),
        }
    }
}

fn parse_reply(call: Call, rows: &Rows) -> Option<Reply> {
    let value = first_row_field(rows, 1);
    match call {
        Call::Read => Some(Reply::Value(value?.parse().ok()?)),
        Call::Write(_) => value.map(|_| Reply::Written),
        Call::Cas { .. } => Some(Reply::Swapped(value.is_some())),
    }
}
