//! Starts and stops the clients of a fault injection run, and merges their histories.
//!
//! Each client runs one workload (a pattern of SQL calls) over one route (a way to reach a server). Its history records
//! the calls and their outcomes, which the checkers evaluate after the run.

use super::options::DEFAULT_PACE_MS;
use crate::checker::append::{self, Txn};
use crate::checker::bank::Read;
use crate::checker::one_writer::Ack;
use crate::checker::{register, set, stale};
use crate::workload::{
    Append, Bank, Client, ClientLog, ClientProgress, Kind, Procedure, ReadAfterWrite, Register, Route, Set,
    Timing, Workload,
};
use anyhow::{Context, Result};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use test_support::Rng;
use tokio::sync::watch;
use tokio::task::JoinHandle;

/// The merged history of all clients.
#[derive(Debug, Default)]
pub struct History {
    /// Every acknowledged write of every workload, in order of acknowledgment.
    pub acks: Vec<Ack>,
    /// Acknowledged calls of each workload.
    pub acked_by_workload: BTreeMap<&'static str, u64>,
    /// The inserts of the set and procedure workloads.
    pub set: set::History,
    /// The calls of the register workload.
    pub ops: Vec<register::Op>,
    /// The transactions of the append workload.
    pub txns: Vec<Txn>,
    /// The reads of the bank workload.
    pub reads: Vec<Read>,
    /// The reads of the read-after-write workload.
    pub standby_reads: Vec<stale::StandbyRead>,
    /// The number of failed calls, by error message.
    pub failures: BTreeMap<String, u64>,
}

impl History {
    /// Counts the calls with an unknown outcome, in the workloads that record them.
    pub fn unknown(&self) -> u64 {
        let ops = self.ops.iter().filter(|op| op.reply == register::Reply::Unknown);
        let txns = self
            .txns
            .iter()
            .filter(|txn| txn.outcome == append::TxnOutcome::Unknown);
        (self.set.unknown.len() + ops.count() + txns.count()) as u64
    }
}

/// The workload state that a client returns when it stops.
enum FinishedWorkload {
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
    pub progress: Arc<ClientProgress>,
    /// The progress of each workload.
    pub progress_by_workload: BTreeMap<Kind, Arc<ClientProgress>>,
    tasks: Vec<(Kind, JoinHandle<(FinishedWorkload, ClientLog)>)>,
}

/// Returns how many registers and lists a run of `seconds` may need: a reserve of 300, and 10 more for each second.
pub fn keys(seconds: u64) -> u64 {
    300 + 10 * seconds
}

/// The timing of clients that switch to another server when theirs does not respond.
const FAILOVER_TIMING: Timing = Timing {
    connect: Duration::from_secs(2),
    statement: Duration::from_secs(2),
    pace: Duration::from_millis(DEFAULT_PACE_MS),
    retry: Duration::from_millis(50),
};

/// The timing of clients that are pinned to one server and wait long for its reply.
const PINNED_TIMING: Timing = Timing {
    statement: Duration::from_secs(12),
    ..FAILOVER_TIMING
};

impl Clients {
    /// Starts one client of each workload for each route that the workload uses. `seconds` is the planned length of the
    /// run, and `pace` the pause between two calls of a client.
    pub fn start(kinds: &[Kind], routes: &[Route], seconds: u64, pace: Duration, mut rng: Rng) -> Clients {
        let (stop, stopped) = watch::channel(false);
        let mut clients = Clients {
            stop,
            progress: Arc::default(),
            progress_by_workload: BTreeMap::new(),
            tasks: Vec::new(),
        };
        // The register clients share a count of calls, and the append clients a count of transactions. The counts move
        // all clients to new keys together.
        let register_call_count = Arc::new(AtomicU64::new(0));
        let append_txn_count = Arc::new(AtomicU64::new(0));
        let keys = keys(seconds);
        // The addresses of the routes that lead to one fixed server. Read-after-write clients read from these.
        let servers: Vec<_> = routes.iter().filter_map(Route::only_server).collect();
        let mut number = 0;
        for kind in kinds {
            for route in routes.iter().filter(|route| kind.uses_route(route)) {
                number += 1;
                let name = format!("{}-{}-{number}", kind.name(), route.name());
                let (register_call_count, append_txn_count) =
                    (Arc::clone(&register_call_count), Arc::clone(&append_txn_count));
                let spec = ClientSpec {
                    kind: *kind,
                    name: name.clone(),
                    route: route.clone(),
                    pace,
                    rng: rng.fork(),
                    stopped: stopped.clone(),
                };
                match kind {
                    Kind::Set => clients.add(spec, Set::new(number), FinishedWorkload::Set),
                    Kind::Register => clients.add(
                        spec,
                        Register::new(number, keys, register_call_count),
                        FinishedWorkload::Register,
                    ),
                    Kind::Append => {
                        clients.add(
                            spec,
                            Append::new(&name, number, keys, append_txn_count),
                            FinishedWorkload::Append,
                        );
                    }
                    Kind::Bank => clients.add(spec, Bank::new(&name), FinishedWorkload::Bank),
                    Kind::ReadAfterWrite => {
                        clients.add(
                            spec,
                            ReadAfterWrite::new(number, &servers),
                            FinishedWorkload::ReadAfterWrite,
                        );
                    }
                    Kind::Procedure => clients.add(spec, Procedure::new(number), FinishedWorkload::Procedure),
                }
            }
        }
        clients
    }

    /// Spawns one client. When it stops, `finish` wraps its workload in the matching `FinishedWorkload` variant.
    fn add<W: Workload + 'static>(
        &mut self,
        spec: ClientSpec,
        workload: W,
        finish: impl FnOnce(W) -> FinishedWorkload + Send + 'static,
    ) {
        // Pinned clients have no other server to try, and a pooler's clients must wait while it is paused.
        let needs_long_timeout = spec.route.is_pinned() || matches!(spec.route, Route::Pooler(_));
        let timing = Timing {
            pace: spec.pace,
            ..if needs_long_timeout {
                PINNED_TIMING
            } else {
                FAILOVER_TIMING
            }
        };
        let client = Client {
            name: spec.name,
            route: spec.route,
            timing,
            workload,
            rng: spec.rng,
        };
        let total_progress = Arc::clone(&self.progress);
        let workload_progress = Arc::clone(self.progress_by_workload.entry(spec.kind).or_default());
        let stopped = spec.stopped;
        let task = tokio::spawn(async move {
            let (workload, log) = client
                .run(&[&*total_progress, &*workload_progress], stopped)
                .await;
            (finish(workload), log)
        });
        self.tasks.push((spec.kind, task));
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
            let (finished, log) = task
                .await
                .context("a client panicked, which is a bug in this test suite")?;
            *history.acked_by_workload.entry(kind.name()).or_default() += log.acks.len() as u64;
            history.acks.extend(log.acks);
            for (why, times) in log.failures {
                *history.failures.entry(why).or_default() += times;
            }
            match finished {
                FinishedWorkload::Set(Set { history: set, .. })
                | FinishedWorkload::Procedure(Procedure { history: set, .. }) => {
                    history.set.acked.extend(set.acked);
                    history.set.unknown.extend(set.unknown);
                }
                FinishedWorkload::Register(register) => history.ops.extend(register.ops),
                FinishedWorkload::Append(append) => history.txns.extend(append.txns),
                FinishedWorkload::Bank(bank) => history.reads.extend(bank.reads),
                FinishedWorkload::ReadAfterWrite(reader) => history.standby_reads.extend(reader.reads),
            }
        }
        history.acks.sort_by_key(|ack| ack.acked);
        Ok(history)
    }
}

/// The settings that every client needs, whatever its workload.
struct ClientSpec {
    kind: Kind,
    name: String,
    route: Route,
    pace: Duration,
    rng: Rng,
    stopped: watch::Receiver<bool>,
}
