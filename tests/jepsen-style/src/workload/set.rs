//! The set workload: inserts of unique rows, each identified by the client's number and a sequence number.
//!
//! After a fault injection run, the checker verifies that the table has every acknowledged row exactly once.

use super::client::{Attempt, Timing, Workload, now};
use super::connection::{ClientConnection, SERVER, TIMELINE, first_row_field, parse_timeline};
use crate::checker::set::History;
use test_support::Rng;

/// One client's inserts.
#[derive(Debug)]
pub struct Set {
    number: u32,
    seq: u64,
    /// The address of the server that acknowledged the last insert. Behind a pooler, it can change on one connection.
    server: Option<String>,
    /// The outcome of each insert.
    pub history: History,
}

impl Set {
    /// Creates the workload for client `number`.
    pub fn new(number: u32) -> Set {
        Set {
            number,
            seq: 0,
            server: None,
            history: History::default(),
        }
    }
}

impl Workload for Set {
    fn server(&self) -> Option<&str> {
        self.server.as_deref()
    }

    async fn call(&mut self, connection: &ClientConnection, _: &mut Rng, timing: &Timing) -> Attempt {
        self.seq += 1;
        let element = (self.number, self.seq);
        let insert = format!(
            "INSERT INTO jepsen_set VALUES ({}, {}) RETURNING {TIMELINE}, {SERVER}",
            self.number, self.seq
        );
        let sent = now();
        match connection.run(&insert, timing.statement).await {
            Ok(rows) => {
                self.history.acked.insert(element);
                self.server = first_row_field(&rows, 1).map(str::to_owned);
                match parse_timeline(first_row_field(&rows, 0)) {
                    Some(timeline) => Attempt::Acked { sent, timeline },
                    None => Attempt::Broken("the insert returned no timeline".to_owned()),
                }
            }
            // An error does not prove that the insert was rolled back.
            Err(why) => {
                self.history.unknown.insert(element);
                Attempt::Broken(why.message().to_owned())
            }
        }
    }
}
