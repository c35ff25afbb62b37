//! The fencer thread, which kills the processes of the PostgreSQL server so that it cannot acknowledge writes.
//!
//! A primary may accept writes only while it holds a time-limited lease. Each lease belongs to an epoch, a numbered
//! period with at most one primary.
//!
//! Requests are numbered, and merged into one pending `FenceRequest`. The thread retries until the server is gone, and
//! then publishes a `FenceOutcome` with the number of the last request that it covers.
//!
//! The fencer is the only source of fence receipts. A fence receipt confirms to the other agents that this server has
//! stopped, so that a failover need not wait for the lease to expire. See "Fence receipt" in `docs/safety.md`.

use agent_core::ids::{DataId, Epoch};
use pg_formats::Position;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The time limit of one attempt. A process that survives it is stuck in the kernel, and the next attempt follows
/// shortly.
const KILL_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay between attempts, so that a surviving process does not cost a whole CPU. It doubles up to the maximum.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(20);
const MAX_RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often a persistent reason for withholding the receipt is logged again.
const LOG_INTERVAL: Duration = Duration::from_secs(10);

/// Kills every process of the node's server within the given time, or returns why some may remain. It must not use an
/// async runtime or the disk.
pub type Kill = Box<dyn Fn(Duration) -> Result<KillOutcome, KillError> + Send>;

/// The error of a [`Kill`] callback, whose type this crate cannot name. Every failed kill is retried.
pub type KillError = Box<dyn std::error::Error + Send + Sync>;

/// The result of killing the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct KillOutcome {
    /// The number of processes that were killed.
    pub processes: usize,
    /// The time until the last process could no longer run, which may be before it exited.
    pub harmless_after: Duration,
}

/// The operations that the fencer needs on the node's server.
pub struct ServerControl {
    pub kill: Kill,
    /// Returns whether only processes that cannot acknowledge a commit remain of a server that was shut down.
    pub is_only_finishing: Box<dyn Fn() -> bool + Send>,
}

/// The end of WAL of a server that was shut down cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanShutdown {
    pub at: Position,
    /// The ID of the data directory that it was read from, if that has one.
    pub data: Option<DataId>,
}

/// The result of the last fence, from which the fence receipt is issued.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FenceOutcome {
    /// No server of this node writes in this epoch or an earlier one anymore.
    pub epoch: Epoch,
    /// The time from the request until the last process exited.
    pub took: Duration,
    /// The server's end of WAL, if it was shut down cleanly.
    pub clean_end: Option<CleanShutdown>,
    /// The number of the last request that this result covers.
    request: u64,
}

/// Kills the server on request. It has its own thread, so that neither the lease thread nor the agent's main loop (the
/// driver) waits for a kill.
#[derive(Clone)]
pub struct Fencer {
    shared: Arc<Shared>,
}

struct Shared {
    pending: Mutex<FenceRequest>,
    wake: Condvar,
    fenced: watch::Sender<FenceOutcome>,
}

/// The latest request to the fencer thread.
#[derive(Default, Clone, Copy)]
struct FenceRequest {
    /// Counts the requests. Each one is executed, even if its epoch was fenced before.
    number: u64,
    epoch: Epoch,
    /// When the oldest pending request was made.
    at: Option<Instant>,
    /// Set if the server was shut down cleanly.
    clean_end: Option<CleanShutdown>,
}

impl Fencer {
    /// Starts the fencer thread.
    pub fn start(control: ServerControl) -> std::io::Result<Fencer> {
        let shared = Arc::new(Shared {
            pending: Mutex::new(FenceRequest::default()),
            wake: Condvar::new(),
            fenced: watch::channel(FenceOutcome::default()).0,
        });
        let fencer = Fencer {
            shared: shared.clone(),
        };
        std::thread::Builder::new()
            .name("fencer".to_owned())
            .spawn(move || shared.run(&control))?;
        Ok(fencer)
    }

    /// Requests a fence because the lease of `epoch` has ended. Returns immediately. Repeated calls for the same epoch
    /// have no effect.
    pub fn on_lease_end(&self, epoch: Epoch) {
        let mut request = self.shared.lock();
        if request.epoch < epoch {
            self.shared.submit(&mut request, epoch, None);
        }
    }

    /// Kills any server that is running now, and waits until it is gone. Call it each time that a forbidden server is
    /// seen: an earlier fence of its epoch proves nothing about a server started or promoted since.
    pub async fn kill_server(&self, epoch: Epoch) -> FenceOutcome {
        let number = self.shared.submit(&mut self.shared.lock(), epoch, None);
        self.wait_for_request(number).await
    }

    /// Fences the server of `epoch`, whose control file records a shutdown at `clean_end`. Its remaining processes may
    /// finish if none can acknowledge a commit; otherwise they are killed.
    pub async fn on_shutdown(&self, epoch: Epoch, clean_end: Option<CleanShutdown>) -> FenceOutcome {
        let number = self.shared.submit(&mut self.shared.lock(), epoch, clean_end);
        self.wait_for_request(number).await
    }

    async fn wait_for_request(&self, number: u64) -> FenceOutcome {
        let mut fenced = self.watch();
        // The sender lives as long as `self`.
        let done = fenced.wait_for(|fenced| fenced.request >= number).await;
        done.map(|fenced| fenced.clone()).unwrap_or_default()
    }

    /// Returns whether a request is still pending.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        let pending = self.shared.lock().number;
        self.shared.fenced.borrow().request < pending
    }

    /// Returns a channel that receives the result of each fence.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<FenceOutcome> {
        self.shared.fenced.subscribe()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, FenceRequest> {
        self.pending.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Merges a new request into the pending one, wakes the thread, and returns the request's number.
    fn submit(&self, request: &mut FenceRequest, epoch: Epoch, clean_end: Option<CleanShutdown>) -> u64 {
        // A pending kill request takes precedence over a reported shutdown, so `clean_end` is kept only if every
        // earlier request has been completed.
        let is_nothing_pending = self.fenced.borrow().request == request.number;
        request.number += 1;
        request.epoch = request.epoch.max(epoch);
        request.at.get_or_insert_with(Instant::now);
        request.clean_end = clean_end.filter(|_| is_nothing_pending);
        self.wake.notify_one();
        request.number
    }

    /// Executes requests forever. A failed kill is repeated with increasing delays.
    fn run(&self, control: &ServerControl) {
        agent_ports::hardening::set_realtime_priority();
        let mut pause = MIN_RETRY_DELAY;
        let mut logged_at: Option<Instant> = None;
        loop {
            let request = self.next_request();
            match execute(control, request) {
                Ok(outcome) => {
                    self.complete(outcome);
                    pause = MIN_RETRY_DELAY;
                    logged_at = None;
                }
                Err(why) => {
                    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
                        let epoch = request.epoch;
                        tracing::error!(%epoch, why = why.to_string(), "could not verify that the server has stopped; no fence receipt is issued");
                        logged_at = Some(Instant::now());
                    }
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(MAX_RETRY_DELAY);
                }
            }
        }
    }

    /// Publishes the outcome of a request.
    fn complete(&self, outcome: FenceOutcome) {
        let mut newest = self.lock();
        // Keep the request time only if another request has arrived meanwhile.
        if newest.number <= outcome.request {
            newest.at = None;
        }
        drop(newest);
        self.fenced.send_replace(outcome);
    }

    /// Blocks until there is a request that has not been completed, and returns it.
    fn next_request(&self) -> FenceRequest {
        let mut request = self.lock();
        loop {
            if request.number > self.fenced.borrow().request {
                return *request;
            }
            request = self.wake.wait(request).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

/// Makes one attempt to stop the server, and logs a success.
fn execute(control: &ServerControl, request: FenceRequest) -> Result<FenceOutcome, KillError> {
    let epoch = request.epoch;
    let since_request = || request.at.map(|at| at.elapsed()).unwrap_or_default();
    // After a clean shutdown, processes that cannot acknowledge a commit are left to exit on their own.
    if request.clean_end.is_some() && (control.is_only_finishing)() {
        let took = since_request();
        tracing::info!(%epoch, took = %format!("{took:.1?}"), "the server was shut down");
        return Ok(FenceOutcome {
            epoch,
            took,
            clean_end: request.clean_end,
            request: request.number,
        });
    }
    let queued_for = since_request();
    let killed = (control.kill)(KILL_TIMEOUT)?;
    let took = since_request();
    log_kill(epoch, killed, queued_for, took);
    Ok(FenceOutcome {
        epoch,
        took,
        clean_end: None,
        request: request.number,
    })
}

/// Logs a successful kill, whose request waited for `queued_for` and was completed after `took`.
fn log_kill(epoch: Epoch, outcome: KillOutcome, queued_for: Duration, took: Duration) {
    let processes = outcome.processes;
    // The log field `powerless` is the time from the request until no process could run anymore.
    let powerless = format!("{:.1?}", queued_for + outcome.harmless_after);
    let took = format!("{took:.1?}");
    // Fencing a stopped server is routine.
    if processes == 0 {
        tracing::info!(%epoch, processes, %powerless, %took, "the server was fenced");
    } else {
        tracing::warn!(%epoch, processes, %powerless, %took, "the server was fenced");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::{Lsn, TimelineId};
    use std::sync::atomic::{AtomicUsize, Ordering};

    const END: CleanShutdown = CleanShutdown {
        at: Position {
            timeline: TimelineId(2),
            lsn: Lsn(0x0300_0028),
        },
        data: Some(DataId(7)),
    };

    /// Returns a fencer whose first `failures` attempts fail, and its attempt counter. `is_only_finishing` says whether
    /// the server's remaining processes are unable to acknowledge a commit.
    fn fencer(failures: usize, is_only_finishing: bool) -> (Fencer, Arc<AtomicUsize>) {
        let attempts = Arc::new(AtomicUsize::new(0));
        let counter = attempts.clone();
        let control = ServerControl {
            kill: Box::new(move |_| match counter.fetch_add(1, Ordering::SeqCst) {
                attempt if attempt < failures => {
                    Err(std::io::Error::from(std::io::ErrorKind::TimedOut).into())
                }
                _ => Ok(KillOutcome::default()),
            }),
            is_only_finishing: Box::new(move || is_only_finishing),
        };
        (Fencer::start(control).expect("a thread"), attempts)
    }

    #[tokio::test]
    async fn a_receipt_waits_for_the_last_process() {
        let (fencer, attempts) = fencer(2, false);
        let fenced = fencer.kill_server(Epoch(3)).await;
        assert_eq!((fenced.epoch, fenced.clean_end), (Epoch(3), None));
        assert_eq!(attempts.load(Ordering::SeqCst), 3);
        assert!(!fencer.is_busy());
    }

    #[tokio::test]
    async fn lease_end_fences_once_but_kill_request_always() {
        let (fencer, attempts) = fencer(0, false);
        fencer.kill_server(Epoch(3)).await;
        fencer.on_lease_end(Epoch(3));
        fencer.on_lease_end(Epoch(2));
        assert!(!fencer.is_busy());
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
        let fenced = fencer.kill_server(Epoch(2)).await;
        assert_eq!(attempts.load(Ordering::SeqCst), 2);
        assert_eq!(fenced.epoch, Epoch(3), "the fenced epoch never decreases");
    }

    #[tokio::test]
    async fn cleanly_stopped_server_may_finish() {
        let (fencer, attempts) = fencer(0, true);
        let fenced = fencer.on_shutdown(Epoch(3), Some(END)).await;
        assert_eq!(fenced.clean_end, Some(END));
        assert_eq!(attempts.load(Ordering::SeqCst), 0);
    }

    #[tokio::test]
    async fn kills_processes_that_could_commit_after_shutdown() {
        let (fencer, attempts) = fencer(0, false);
        let fenced = fencer.on_shutdown(Epoch(3), Some(END)).await;
        assert_eq!(
            fenced.clean_end, None,
            "a killed server may have written WAL beyond its recorded shutdown"
        );
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
        // Without a recorded shutdown, no process may finish.
        let (fencer, attempts) = self::fencer(0, true);
        fencer.on_shutdown(Epoch(3), None).await;
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
    }
}
