//! The procedure workload: a stored procedure inserts and commits for several seconds, and reports each commit in a
//! notice.
//!
//! This exposes orphaned backends. After the postmaster is killed, a backend normally notices at its next wait for a
//! client or a standby. The procedure waits for an external program instead, so its backend keeps running.

use super::client::{Attempt, Timing, Workload, Write, now};
use super::connection::{ClientConnection, Notices, parse_timeline};
use crate::checker::set::{Element, History};
use lab::Mono;
use std::time::Duration;
use test_support::Rng;
use tokio::time::sleep;

/// The number of rows per call, which takes about four seconds.
const ROWS: u64 = 70;

/// The pause after a call.
const PAUSE: Duration = Duration::from_secs(2);

/// The margin for converting the server's wall clock to the monotonic clock, since the two are not read at the same
/// instant.
const CLOCK_SLACK_NS: u64 = 1_000_000;

/// The SQL that creates the procedure before the run.
pub const DEFINITION: &str = "
    CREATE TABLE jepsen_nothing (nothing text);
    CREATE PROCEDURE jepsen_insert(client int, from_seq bigint, rows int) LANGUAGE plpgsql AS $$
    DECLARE
        began bigint;
        timeline text;
    BEGIN
        FOR i IN 0 .. rows - 1 LOOP
            began := extract(epoch FROM clock_timestamp()) * 1000000;
            INSERT INTO jepsen_set VALUES (client, from_seq + i);
            timeline := substr(pg_walfile_name(pg_current_wal_lsn()), 1, 8);
            COMMIT;
            RAISE NOTICE 'committed % % %', from_seq + i, timeline, began;
            COPY jepsen_nothing FROM PROGRAM 'sleep 0.05';
        END LOOP;
    END $$;";

/// One client's calls.
#[derive(Debug)]
pub struct Procedure {
    number: u32,
    /// The sequence number of the next row.
    next: u64,
    /// The outcome of each row.
    pub history: History,
}

impl Procedure {
    /// Creates the workload for client `number`.
    pub fn new(number: u32) -> Procedure {
        Procedure {
            number,
            next: 1,
            history: History::default(),
        }
    }

    /// Records the commits that the notices report.
    fn record_commits(&mut self, notices: Notices) -> Vec<Write> {
        let mut writes = Vec::new();
        for (acked, notice) in notices {
            if let Some((seq, timeline, began)) = parse_commit_notice(&notice) {
                self.history.acked.insert((self.number, seq));
                let sent = Mono::from_wall_clock(began)
                    .nanos()
                    .saturating_sub(CLOCK_SLACK_NS);
                writes.push(Write {
                    sent: sent.min(acked),
                    acked,
                    timeline,
                });
            }
        }
        writes
    }
}

impl Workload for Procedure {
    async fn call(&mut self, connection: &ClientConnection, _: &mut Rng, timing: &Timing) -> Attempt {
        let from = self.next;
        self.next += ROWS;
        let call = format!("CALL jepsen_insert({}, {from}, {ROWS})", self.number);
        let began = now();
        let result = connection.run(&call, timing.statement).await;
        let writes = self.record_commits(connection.take_notices());
        let all = (from..from + ROWS).map(|seq| (self.number, seq));
        let unreported: Vec<Element> = all
            .filter(|element| !self.history.acked.contains(element))
            .collect();
        // Any of these may have committed, because its notice may have been lost.
        self.history.unknown.extend(unreported);
        let broken = result.err().map(|why| why.message().to_owned());
        if broken.is_none() {
            sleep(PAUSE).await;
        }
        debug_assert!(writes.iter().all(|write| write.acked >= began));
        Attempt::AckedMany { writes, broken }
    }
}

/// Parses a commit notice into the row's sequence number, its timeline, and its start time in microseconds since the
/// Unix epoch.
fn parse_commit_notice(notice: &str) -> Option<(u64, u32, u64)> {
    let mut words = notice.strip_prefix("committed ")?.split(' ');
    let (seq, written_on, began) = (words.next()?, words.next(), words.next()?);
    Some((
        seq.parse().ok()?,
        parse_timeline(written_on)?,
        began.parse().ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_commit_notices() {
        assert_eq!(
            parse_commit_notice("committed 71 0000000A 1760000000000000"),
            Some((71, 10, 1_760_000_000_000_000))
        );
        assert_eq!(parse_commit_notice("something else"), None);
    }

    #[test]
    fn commit_notice_marks_row_as_acknowledged() {
        let mut procedure = Procedure::new(1);
        let writes =
            procedure.record_commits(vec![(now(), "committed 5 00000002 1760000000000000".to_owned())]);
        assert_eq!(writes.len(), 1);
        assert!(procedure.history.acked.contains(&(1, 5)));
    }
}
