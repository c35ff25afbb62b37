//! The fencer thread. It kills the server's processes, and is the only source of fence receipts.

use agent_core::ids::{DataId, Epoch};
use agent_core::pg::Position;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The time limit of one attempt. A process that survives it is stuck in the kernel, and the next attempt follows
/// shortly.
const ATTEMPT: Duration = Duration::from_millis(500);
/// The delay between attempts, so that a surviving process does not cost a whole CPU. It doubles up to the maximum.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// How often a persistent reason for withholding the receipt is logged again.
const SAY_AGAIN: Duration = Duration::from_secs(10);

/// Kills every process of the node's server within the given time, or returns why some may remain. It must not use an
/// async runtime or the disk.
pub type Kill = Box<dyn Fn(Duration) -> Result<Ended, String> + Send>;

/// The result of killing the server.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ended {
    pub processes: usize,
    /// The time until the last process could no longer run, which may be before it exited.
    pub powerless: Duration,
}

/// The operations that the fencer needs on the node's server.
pub struct Hold {
    pub kill: Kill,
    /// Returns whether only processes that cannot acknowledge a commit remain of a server that was shut down.
    pub only_finishes: Box<dyn Fn() -> bool + Send>,
}

/// The end of WAL of a server that was shut down cleanly.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanEnd {
    pub at: Position,
    /// The ID of the data directory that it was read from, if that has one.
    pub data: Option<DataId>,
}

/// The result of the last fence, from which the fence receipt is issued.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fenced {
    /// No server of this node writes in this epoch or an earlier one anymore.
    pub epoch: Epoch,
    /// The time from the request until the last process exited.
    pub took: Duration,
    /// The server's end of WAL, if it was shut down cleanly.
    pub clean_end: Option<CleanEnd>,
    /// The number of the last request that this result covers.
    order: u64,
}

/// Kills the server on request. It has its own thread, so that neither the lease thread nor the driver waits for it.
#[derive(Clone)]
pub struct Fencer {
    shared: Arc<Shared>,
}

struct Shared {
    ordered: Mutex<Order>,
    wake: Condvar,
    fenced: watch::Sender<Fenced>,
}

#[derive(Default, Clone, Copy)]
struct Order {
    /// Counts the requests. Each one is executed, even if its epoch was fenced before.
    number: u64,
    epoch: Epoch,
    at: Option<Instant>,
    /// Set if the server was shut down cleanly.
    clean_end: Option<CleanEnd>,
}

impl Fencer {
    /// Starts the fencer thread.
    pub fn start(hold: Hold) -> std::io::Result<Fencer> {
        let shared = Arc::new(Shared {
            ordered: Mutex::new(Order::default()),
            wake: Condvar::new(),
            fenced: watch::channel(Fenced::default()).0,
        });
        let fencer = Fencer {
            shared: shared.clone(),
        };
        std::thread::Builder::new()
            .name("fencer".to_owned())
            .spawn(move || shared.run(&hold))?;
        Ok(fencer)
    }

    /// Requests a fence because the lease of `epoch` has ended. Returns immediately. Repeated calls for the same epoch
    /// have no effect.
    pub fn lease_over(&self, epoch: Epoch) {
        let mut order = self.shared.lock();
        if order.epoch < epoch {
            self.shared.order(&mut order, epoch, None);
        }
    }

    /// Kills any server that is running now, and waits until it is gone. Call it each time that a forbidden server is
    /// seen: an earlier fence of its epoch proves nothing about a server started or promoted since.
    pub async fn end_server(&self, epoch: Epoch) -> Fenced {
        let number = self.shared.order(&mut self.shared.lock(), epoch, None);
        self.carried_out(number).await
    }

    /// Fences the server of `epoch`, whose control file records a shutdown at `clean_end`. Its remaining processes may
    /// finish if none can acknowledge a commit; otherwise they are killed.
    pub async fn was_shut_down(&self, epoch: Epoch, clean_end: Option<CleanEnd>) -> Fenced {
        let number = self.shared.order(&mut self.shared.lock(), epoch, clean_end);
        self.carried_out(number).await
    }

    async fn carried_out(&self, number: u64) -> Fenced {
        let mut fenced = self.watch();
        // The sender lives as long as `self`.
        let done = fenced.wait_for(|fenced| fenced.order >= number).await;
        done.map(|fenced| fenced.clone()).unwrap_or_default()
    }

    /// Returns whether a request is still pending.
    #[must_use]
    pub fn at_work(&self) -> bool {
        let ordered = self.shared.lock().number;
        self.shared.fenced.borrow().order < ordered
    }

    /// Returns a channel that receives the result of each fence.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Fenced> {
        self.shared.fenced.subscribe()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Order> {
        self.ordered.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn order(&self, order: &mut Order, epoch: Epoch, clean_end: Option<CleanEnd>) -> u64 {
        // A pending kill request takes precedence over a reported shutdown.
        let idle = self.fenced.borrow().order == order.number;
        order.number += 1;
        order.epoch = order.epoch.max(epoch);
        order.at.get_or_insert_with(Instant::now);
        order.clean_end = clean_end.filter(|_| idle);
        self.wake.notify_one();
        order.number
    }

    fn run(&self, hold: &Hold) {
        agent_ports::hardening::run_this_thread_first();
        let mut pause = FIRST_PAUSE;
        let mut said: Option<Instant> = None;
        loop {
            let order = self.next_order();
            let finishes = order.clean_end.is_some() && (hold.only_finishes)();
            let waited = order.at.map(|at| at.elapsed()).unwrap_or_default();
            let ended = if finishes {
                Ok(Ended::default())
            } else {
                (hold.kill)(ATTEMPT)
            };
            let epoch = order.epoch;
            match ended {
                Ok(ended) => {
                    let took = order.at.map(|at| at.elapsed()).unwrap_or_default();
                    let shown = format!("{took:.1?}");
                    if finishes {
                        tracing::info!(%epoch, took = %shown, "the server was shut down");
                    } else {
                        let (processes, powerless) = (ended.processes, waited + ended.powerless);
                        let powerless = format!("{powerless:.1?}");
                        // Fencing a stopped server is routine.
                        if processes == 0 {
                            tracing::info!(%epoch, processes, %powerless, took = %shown, "the server was fenced");
                        } else {
                            tracing::warn!(%epoch, processes, %powerless, took = %shown, "the server was fenced");
                        }
                    }
                    let mut newest = self.lock();
                    newest.at = newest.at.filter(|_| newest.number > order.number);
                    drop(newest);
                    (pause, said) = (FIRST_PAUSE, None);
                    self.fenced.send_replace(Fenced {
                        epoch,
                        took,
                        clean_end: order.clean_end.filter(|_| finishes),
                        order: order.number,
                    });
                }
                Err(why) => {
                    if said.is_none_or(|at| at.elapsed() >= SAY_AGAIN) {
                        tracing::error!(%epoch, why, "could not verify that the server has stopped; no fence receipt is issued");
                        said = Some(Instant::now());
                    }
                    std::thread::sleep(pause);
                    pause = (pause * 2).min(LONGEST_PAUSE);
                }
            }
        }
    }

    fn next_order(&self) -> Order {
        let mut order = self.lock();
        loop {
            if order.number > self.fenced.borrow().order {
                return *order;
            }
            order = self.wake.wait(order).unwrap_or_else(PoisonError::into_inner);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::pg::{Lsn, TimelineId};
    use std::sync::atomic::{AtomicUsize, Ordering};

    const END: CleanEnd = CleanEnd {
        at: Position {
            timeline: TimelineId(2),
            lsn: Lsn(0x0300_0028),
        },
        data: Some(DataId(7)),
    };

    /// Returns a fencer whose first `failures` attempts fail, and its attempt counter.
    fn fencer(failures: usize, only_finishes: bool) -> (Fencer, Arc<AtomicUsize>) {
        let attempts = Arc::new(AtomicUsize::new(0));
        let seen = attempts.clone();
        let hold = Hold {
            kill: Box::new(move |_| match seen.fetch_add(1, Ordering::SeqCst) {
                attempt if attempt < failures => Err("42 does not die".to_owned()),
                _ => Ok(Ended::default()),
            }),
            only_finishes: Box::new(move || only_finishes),
        };
        (Fencer::start(hold).expect("a thread"), attempts)
    }

    #[tokio::test]
    async fn a_receipt_waits_for_the_last_process() {
        let (fencer, attempts) = fencer(2, false);
        let fenced = fencer.end_server(Epoch(3)).await;
        assert_eq!((fenced.epoch, fenced.clean_end), (Epoch(3), None));
        assert_eq!(attempts.load(Ordering::SeqCst), 3);
        assert!(!fencer.at_work());
    }

    #[tokio::test]
    async fn a_lease_ends_once_and_a_server_that_may_not_be_there_each_time() {
        let (fencer, attempts) = fencer(0, false);
        fencer.end_server(Epoch(3)).await;
        fencer.lease_over(Epoch(3));
        fencer.lease_over(Epoch(2));
        assert!(!fencer.at_work());
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
        let fenced = fencer.end_server(Epoch(2)).await;
        assert_eq!(attempts.load(Ordering::SeqCst), 2);
        assert_eq!(fenced.epoch, Epoch(3), "the fenced epoch never decreases");
    }

    #[tokio::test]
    async fn a_server_that_was_shut_down_may_finish() {
        let (fencer, attempts) = fencer(0, true);
        let fenced = fencer.was_shut_down(Epoch(3), Some(END)).await;
        assert_eq!(fenced.clean_end, Some(END));
        assert_eq!(attempts.load(Ordering::SeqCst), 0);
    }

    #[tokio::test]
    async fn what_could_still_commit_after_a_shutdown_is_ended() {
        let (fencer, attempts) = fencer(0, false);
        let fenced = fencer.was_shut_down(Epoch(3), Some(END)).await;
        assert_eq!(fenced.clean_end, None, "it may have written beyond that");
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
        // Without a recorded shutdown, no process may finish.
        let (fencer, attempts) = self::fencer(0, true);
        fencer.was_shut_down(Epoch(3), None).await;
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
    }
}
