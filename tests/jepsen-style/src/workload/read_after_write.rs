//! The read-after-write workload: each insert is followed by a read on a standby that has replayed it.

use super::client::{Attempt, Timing, Workload, now};
use super::connection::{ClientConnection, Route, TIMELINE, first_row_field, parse_timeline};
use crate::checker::stale::{StandbyPosition, StandbyRead, parse_lsn};
use std::net::SocketAddr;
use std::time::Duration;
use test_support::Rng;
use tokio::time::{Instant, sleep};

/// How long to wait for a standby to replay the insert before reading anyway.
const REPLAY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The interval between two polls of a standby.
const POLL: Duration = Duration::from_millis(10);

/// A server, and the connection to it if there is one.
struct StandbyClient {
    name: String,
    route: Route,
    connection: Option<ClientConnection>,
}

/// One client's inserts and standby reads.
pub struct ReadAfterWrite {
    number: u32,
    seq: u64,
    standbys: Vec<StandbyClient>,
    /// The results of the standby reads.
    pub reads: Vec<StandbyRead>,
}

impl ReadAfterWrite {
    /// Creates the workload for client `number`, which reads from `servers`.
    pub fn new(number: u32, servers: &[(String, SocketAddr)]) -> ReadAfterWrite {
        let target = |(name, server): &(String, SocketAddr)| StandbyClient {
            name: name.clone(),
            route: Route::Direct {
                name: name.clone(),
                server: *server,
            },
            connection: None,
        };
        ReadAfterWrite {
            number,
            seq: 0,
            standbys: servers.iter().map(target).collect(),
            reads: Vec::new(),
        }
    }

    /// Reads the latest row on one server, if that server is a reachable standby.
    async fn read_on_standby(&mut self, index: usize, commit_lsn: u64, timeline: u32, timing: &Timing) {
        let target = &mut self.standbys[index];
        if target.connection.is_none() {
            target.connection = target.route.connect(timing.connect).await.ok();
        }
        let Some(connection) = &target.connection else {
            return;
        };
        let select = format!(
            "SELECT count(*) FROM jepsen_read_after_write WHERE client = {} AND seq = {}",
            self.number, self.seq
        );
        let deadline = Instant::now() + REPLAY_TIMEOUT;
        // Poll until the standby has replayed the commit, or the deadline has passed.
        let standby = loop {
            match standby_position(connection, timing).await {
                Some(Some(standby)) if standby.is_past(timeline, commit_lsn) => break standby,
                Some(Some(standby)) if Instant::now() >= deadline => break standby,
                Some(Some(_)) => sleep(POLL).await,
                // The server is not a standby.
                Some(None) => return,
                // The server did not respond.
                None => {
                    target.connection = None;
                    return;
                }
            }
        };
        // Read after querying the replay position, so that the snapshot includes everything replayed by then.
        match connection.run(&select, timing.statement).await {
            Ok(rows) => self.reads.push(StandbyRead {
                label: format!("{}/{}", self.number, self.seq),
                server: target.name.clone(),
                at: now(),
                timeline,
                commit_lsn,
                standby,
                seen: first_row_field(&rows, 0) == Some("1"),
            }),
            Err(_) => target.connection = None,
        }
    }
}

impl Workload for ReadAfterWrite {
    async fn call(&mut self, connection: &ClientConnection, rng: &mut Rng, timing: &Timing) -> Attempt {
        self.seq += 1;
        let insert = format!(
            "INSERT INTO jepsen_read_after_write VALUES ({}, {}) RETURNING {TIMELINE}",
            self.number, self.seq
        );
        let sent = now();
        let written_timeline = match connection.run(&insert, timing.statement).await {
            Ok(rows) => parse_timeline(first_row_field(&rows, 0)),
            Err(why) => return Attempt::Broken(why.message().to_owned()),
        };
        let Some(written_timeline) = written_timeline else {
            return Attempt::Broken("the insert returned no timeline".to_owned());
        };
        // This LSN is at or after the end of the commit. If the query fails, the row still counts as acknowledged.
        let position = connection
            .run("SELECT pg_current_wal_insert_lsn()", timing.statement)
            .await;
        if let Some(commit_lsn) = position
            .ok()
            .as_ref()
            .and_then(|rows| parse_lsn(first_row_field(rows, 0)?))
        {
            let index = rng.below(self.standbys.len() as u64) as usize;
            self.read_on_standby(index, commit_lsn, written_timeline, timing)
                .await;
        }
        Attempt::Acked {
            sent,
            timeline: written_timeline,
        }
    }
}

/// Returns a server's replay position: `Some(None)` if it is not a standby, and `None` if it does not respond.
async fn standby_position(connection: &ClientConnection, timing: &Timing) -> Option<Option<StandbyPosition>> {
    let sql = "SELECT pg_is_in_recovery(), pg_last_wal_replay_lsn(), \
               (SELECT received_tli FROM pg_stat_wal_receiver WHERE status = 'streaming')";
    let rows = connection.run(sql, timing.statement).await.ok()?;
    if first_row_field(&rows, 0) != Some("t") {
        return Some(None);
    }
    Some(Some(StandbyPosition {
        replay_lsn: first_row_field(&rows, 1).and_then(parse_lsn)?,
        streaming_timeline: first_row_field(&rows, 2).and_then(|timeline| timeline.parse().ok()),
    }))
}
