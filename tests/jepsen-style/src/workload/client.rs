//! The client loop: connects, runs a workload's calls, records the results, and reconnects.

use super::connection::{ClientConnection, Route};
use crate::checker::Nanos;
use crate::checker::one_writer::Ack;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use test_support::Rng;
use tokio::sync::watch;
use tokio::time::sleep;

/// A client's timeouts and pauses.
#[derive(Clone, Copy, Debug)]
pub struct Timing {
    /// The connection timeout for each address.
    pub connect: Duration,
    /// The timeout for one statement.
    pub statement: Duration,
    /// The pause between two calls.
    pub pace: Duration,
    /// The pause before reconnecting.
    pub retry: Duration,
}

/// The result of one call.
#[derive(Debug)]
pub enum Attempt {
    /// A write was acknowledged. For a transaction, `sent` is the time at which `COMMIT` was sent.
    Acked { sent: Nanos, timeline: u32 },
    /// The call had several writes acknowledged. `broken` holds the error if the connection then failed.
    AckedMany {
        writes: Vec<Write>,
        broken: Option<String>,
    },
    /// Nothing was acknowledged, and the connection is still usable.
    Refused(String),
    /// Nothing was acknowledged, and the connection must be closed.
    Broken(String),
}

/// One acknowledged write.
#[derive(Clone, Copy, Debug)]
pub struct Write {
    /// The earliest time at which the write can have been sent or started.
    pub sent: Nanos,
    /// The time at which the acknowledgment arrived.
    pub acked: Nanos,
    /// The timeline of the write.
    pub timeline: u32,
}

/// Generates a client's calls and records their results.
pub trait Workload: Send {
    /// Makes one call and records what the checkers need.
    fn call(
        &mut self,
        connection: &ClientConnection,
        rng: &mut Rng,
        timing: &Timing,
    ) -> impl Future<Output = Attempt> + Send;

    /// Returns the server that acknowledged the last call, if the call queried it. Otherwise the connection's initial
    /// server is assumed.
    fn server(&self) -> Option<&str> {
        None
    }
}

/// Progress counters that the clients share and the fault injector polls.
#[derive(Debug, Default)]
pub struct ClientProgress {
    acked: AtomicU64,
    last_sent: AtomicU64,
}

impl ClientProgress {
    /// Returns the number of acknowledged writes so far.
    pub fn acked(&self) -> u64 {
        self.acked.load(Ordering::Relaxed)
    }

    /// Returns the latest send time among the acknowledged writes.
    pub fn last_sent(&self) -> Nanos {
        self.last_sent.load(Ordering::Relaxed)
    }
}

/// A client's records that are independent of its workload.
#[derive(Debug, Default)]
pub struct ClientLog {
    /// Every acknowledged write.
    pub acks: Vec<Ack>,
    /// The number of failed calls and connection attempts, by error message.
    pub failures: BTreeMap<String, u64>,
}

/// A client that runs one workload over one route.
pub struct Client<W> {
    pub name: String,
    pub route: Route,
    pub timing: Timing,
    pub workload: W,
    pub rng: Rng,
}

impl<W: Workload> Client<W> {
    /// Runs until `stopped` is set, reconnecting after failures. Updates every counter in `progress`.
    pub async fn run(
        mut self,
        progress: &[&ClientProgress],
        stopped: watch::Receiver<bool>,
    ) -> (W, ClientLog) {
        let mut log = ClientLog::default();
        while !*stopped.borrow() {
            match self.route.connect(self.timing.connect).await {
                Ok(connection) => {
                    let why = self.run_calls(&connection, progress, &stopped, &mut log).await;
                    if let Some(why) = why {
                        *log.failures.entry(why).or_default() += 1;
                    }
                }
                Err(why) => *log.failures.entry(format!("connect: {why:#}")).or_default() += 1,
            }
            sleep(self.timing.retry).await;
        }
        (self.workload, log)
    }

    /// Makes calls until the client is stopped or the connection fails. Returns the error in the latter case.
    async fn run_calls(
        &mut self,
        connection: &ClientConnection,
        progress: &[&ClientProgress],
        stopped: &watch::Receiver<bool>,
        log: &mut ClientLog,
    ) -> Option<String> {
        while !*stopped.borrow() {
            // A pinned client always uses the same server, so it waits while that server is a standby.
            if self.route.is_pinned() {
                match connection.is_standby(self.timing.statement).await {
                    Ok(false) => {}
                    Ok(true) => {
                        sleep(4 * self.timing.retry).await;
                        continue;
                    }
                    Err(why) => return Some(why.message().to_owned()),
                }
            }
            match self.workload.call(connection, &mut self.rng, &self.timing).await {
                Attempt::Acked { sent, timeline } => {
                    let acked = now();
                    let write = Write {
                        sent,
                        acked,
                        timeline,
                    };
                    self.record_ack(write, connection, progress, log);
                }
                Attempt::AckedMany { writes, broken } => {
                    for write in writes {
                        self.record_ack(write, connection, progress, log);
                    }
                    if broken.is_some() {
                        return broken;
                    }
                }
                Attempt::Refused(why) => *log.failures.entry(why).or_default() += 1,
                Attempt::Broken(why) => return Some(why),
            }
            sleep(self.timing.pace).await;
        }
        None
    }

    fn record_ack(
        &self,
        write: Write,
        connection: &ClientConnection,
        progress: &[&ClientProgress],
        log: &mut ClientLog,
    ) {
        log.acks.push(Ack {
            sent: write.sent,
            acked: write.acked,
            server: self.workload.server().unwrap_or(&connection.server).to_owned(),
            timeline: write.timeline,
            database: connection.database.clone(),
            client: self.name.clone(),
        });
        for progress in progress {
            progress.acked.fetch_add(1, Ordering::Relaxed);
            progress.last_sent.fetch_max(write.sent, Ordering::Relaxed);
        }
    }
}

/// Returns the current monotonic time.
pub fn now() -> Nanos {
    lab::Mono::now().nanos()
}
