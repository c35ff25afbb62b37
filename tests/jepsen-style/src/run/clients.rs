//! Starts and stops the clients of a run, and merges their histories.

use super::options::DEFAULT_PACE_MS;
use crate::checker::append::{self, Txn};
use crate::checker::bank::Read;
use crate::checker::one_writer::Ack;
use crate::checker::{register, set, stale};
use crate::rng::Rng;
use crate::workload::{
    Append, Bank, Client, Kind, Live, Procedure, ReadAfterWrite, Register, Route, Seen, Set, Timing, Workload,
};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The merged history of all clients.
#[derive(Debug, Default)]
pub struct History {
    /// Every acknowledged write of every workload, in order of acknowledgment.
    pub acks: Vec<Ack>,
    /// Acknowledged calls of each workload.
    pub acked_of: BTreeMap<&'static str, u64>,
    pub set: set::History,
    pub ops: Vec<register::Op>,
    pub txns: Vec<Txn>,
    pub reads: Vec<Read>,
    pub looks: Vec<stale::Look>,
    /// The number of failed calls, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl History {
    /// Counts the calls with an unknown outcome, in the workloads that record them.
    pub fn unknown(&self) -> u64 {
        let ops = self
            .ops
            .iter()
            .filter(|op| op.answer == register::Answer::Unknown);
        let txns = self.txns.iter().filter(|txn| txn.end == append::End::Unknown);
        (self.set.unknown.len() + ops.count() + txns.count()) as u64
    }
}

/// The workload state that a client returns when it stops.
enum Home {
    Set(Set),
    Register(Register),
    Append(Append),
    Bank(Bank),
    ReadAfterWrite(ReadAfterWrite),
    Procedure(Procedure),
}

/// Running clients.
pub struct Clients {
    stop: watch::Sender<bool>,
    /// The progress of all clients together.
    pub live: Arc<Live>,
    /// The progress of each workload.
    pub live_of: BTreeMap<Kind, Arc<Live>>,
    tasks: Vec<(Kind, JoinHandle<(Home, Seen)>)>,
}

/// Returns how many registers and lists a run of `seconds` may need.
pub fn keys(seconds: u64) -> u64 {
    300 + 10 * seconds
}

/// The timing of clients that switch to another server when theirs does not respond.
const RESTLESS: Timing = Timing {
    connect: Duration::from_secs(2),
    statement: Duration::from_secs(2),
    pace: Duration::from_millis(DEFAULT_PACE_MS),
    retry: Duration::from_millis(50),
};

/// The timing of clients that are pinned to one server and wait long for its reply.
const LOYAL: Timing = Timing {
    statement: Duration::from_secs(12),
    ..RESTLESS
};

impl Clients {
    /// Starts one client of each workload for each route.
    pub fn start(kinds: &[Kind], routes: &[Route], seconds: u64, pace: Duration, mut rng: Rng) -> Clients {
        let (stop, stopped) = watch::channel(false);
        let mut clients = Clients {
            stop,
            live: Arc::default(),
            live_of: BTreeMap::new(),
            tasks: Vec::new(),
        };
        let calls = Arc::new(AtomicU64::new(0));
        let txns = Arc::new(AtomicU64::new(0));
        let keys = keys(seconds);
        let servers: Vec<_> = routes.iter().filter_map(Route::only_server).collect();
        let mut number = 0;
        for kind in kinds {
            for route in routes.iter().filter(|route| kind.takes(route)) {
                number += 1;
                let name = format!("{}-{}-{number}", kind.name(), route.name());
                let (calls, txns) = (Arc::clone(&calls), Arc::clone(&txns));
                let frame = Frame {
                    kind: *kind,
                    name: name.clone(),
                    route: route.clone(),
                    pace,
                    rng: rng.fork(),
                    stopped: stopped.clone(),
                };
                match kind {
                    Kind::Set => clients.add(frame, Set::new(number), Home::Set),
                    Kind::Register => clients.add(frame, Register::new(number, keys, calls), Home::Register),
                    Kind::Append => {
                        clients.add(frame, Append::new(&name, number, keys, txns), Home::Append);
                    }
                    Kind::Bank => clients.add(frame, Bank::new(&name), Home::Bank),
                    Kind::ReadAfterWrite => {
                        clients.add(frame, ReadAfterWrite::new(number, &servers), Home::ReadAfterWrite);
                    }
                    Kind::Procedure => clients.add(frame, Procedure::new(number), Home::Procedure),
                }
            }
        }
        clients
    }

    fn add<W: Workload + 'static>(
        &mut self,
        frame: Frame,
        workload: W,
        home: impl FnOnce(W) -> Home + Send + 'static,
    ) {
        // A pooler's clients wait while it is paused.
        let waits = frame.route.is_loyal() || matches!(frame.route, Route::Pooler(_));
        let timing = Timing {
            pace: frame.pace,
            ..if waits { LOYAL } else { RESTLESS }
        };
        let client = Client {
            name: frame.name,
            route: frame.route,
            timing,
            workload,
            rng: frame.rng,
        };
        let of_all = Arc::clone(&self.live);
        let of_kind = Arc::clone(self.live_of.entry(frame.kind).or_default());
        let stopped = frame.stopped;
        let task = tokio::spawn(async move {
            let (workload, seen) = client.run(&[&*of_all, &*of_kind], stopped).await;
            (home(workload), seen)
        });
        self.tasks.push((frame.kind, task));
    }

    /// Stops the clients, waits for the calls in flight, and collects the histories.
    ///
    /// # Errors
    ///
    /// Fails if a client panicked.
    pub async fn stop(self) -> Result<History> {
        // Sending fails only if every client has panicked, which the joins below report.
        let _ = self.stop.send(true);
        let mut history = History::default();
        for (kind, task) in self.tasks {
            let (home, seen) = task.await.context("a client panicked: a bug of this program")?;
            *history.acked_of.entry(kind.name()).or_default() += seen.acks.len() as u64;
            history.acks.extend(seen.acks);
            for (why, times) in seen.failures {
                *history.failures.entry(why).or_default() += times;
            }
            match home {
                Home::Set(Set { history: set, .. }) | Home::Procedure(Procedure { history: set, .. }) => {
                    history.set.acked.extend(set.acked);
                    history.set.unknown.extend(set.unknown);
                }
                Home::Register(register) => history.ops.extend(register.ops),
                Home::Append(append) => history.txns.extend(append.txns),
                Home::Bank(bank) => history.reads.extend(bank.reads),
                Home::ReadAfterWrite(looker) => history.looks.extend(looker.looks),
            }
        }
        history.acks.sort_by_key(|ack| ack.acked);
        Ok(history)
    }
}

struct Frame {
    kind: Kind,
    name: String,
    route: Route,
    pace: Duration,
    rng: Rng,
    stopped: watch::Receiver<bool>,
}
