//! The client loop: connects, runs a workload's calls, records the results, and reconnects.

use super::link::{Link, Route};
use crate::checker::Nanos;
use crate::checker::one_writer::Ack;
use crate::rng::Rng;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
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
    Went {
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
    fn call(&mut self, link: &Link, rng: &mut Rng, timing: &Timing) -> impl Future<Output = Attempt> + Send;

    /// Returns the server that acknowledged the last call, if the call queried it. Otherwise the connection's initial
    /// server is assumed.
    fn server(&self) -> Option<&str> {
        None
    }
}

/// Progress counters that the clients share and the nemesis polls.
#[derive(Debug, Default)]
pub struct Live {
    acked: AtomicU64,
    last_sent: AtomicU64,
}

impl Live {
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
pub struct Seen {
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
    /// Runs until `stopped` is set, reconnecting after failures. Updates every counter in `live`.
    pub async fn run(mut self, live: &[&Live], stopped: watch::Receiver<bool>) -> (W, Seen) {
        let mut seen = Seen::default();
        while !*stopped.borrow() {
            match self.route.connect(self.timing.connect).await {
                Ok(link) => {
                    let why = self.serve(&link, live, &stopped, &mut seen).await;
                    if let Some(why) = why {
                        *seen.failures.entry(why).or_default() += 1;
                    }
                }
                Err(why) => *seen.failures.entry(format!("connect: {why:#}")).or_default() += 1,
            }
            sleep(self.timing.retry).await;
        }
        (self.workload, seen)
    }

    /// Makes calls until the client is stopped or the connection fails. Returns the error in the latter case.
    async fn serve(
        &mut self,
        link: &Link,
        live: &[&Live],
        stopped: &watch::Receiver<bool>,
        seen: &mut Seen,
    ) -> Option<String> {
        while !*stopped.borrow() {
            if self.route.is_loyal() {
                match link.is_standby(self.timing.statement).await {
                    Ok(false) => {}
                    Ok(true) => {
                        sleep(4 * self.timing.retry).await;
                        continue;
                    }
                    Err(why) => return Some(why.why().to_owned()),
                }
            }
            match self.workload.call(link, &mut self.rng, &self.timing).await {
                Attempt::Acked { sent, timeline } => {
                    let acked = now();
                    let write = Write {
                        sent,
                        acked,
                        timeline,
                    };
                    self.note(write, link, live, seen);
                }
                Attempt::Went { writes, broken } => {
                    for write in writes {
                        self.note(write, link, live, seen);
                    }
                    if broken.is_some() {
                        return broken;
                    }
                }
                Attempt::Refused(why) => *seen.failures.entry(why).or_default() += 1,
                Attempt::Broken(why) => return Some(why),
            }
            sleep(self.timing.pace).await;
        }
        None
    }

    fn note(&self, write: Write, link: &Link, live: &[&Live], seen: &mut Seen) {
        seen.acks.push(Ack {
            sent: write.sent,
            acked: write.acked,
            server: self.workload.server().unwrap_or(&link.server).to_owned(),
            timeline: write.timeline,
            database: link.database.clone(),
            client: self.name.clone(),
        });
        for live in live {
            live.acked.fetch_add(1, Ordering::Relaxed);
            live.last_sent.fetch_max(write.sent, Ordering::Relaxed);
        }
    }
}

/// Returns the current monotonic time.
pub fn now() -> Nanos {
    lab::Mono::now().nanos()
}
