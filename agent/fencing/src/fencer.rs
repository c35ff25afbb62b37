//! The thread that ends the server's processes, and the only one that says that they have ended.

use agent_core::ids::{DataId, Epoch};
use agent_core::pg::Position;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long one attempt may take. A process that survives it sits in the kernel; the next attempt follows soon.
const ATTEMPT: Duration = Duration::from_millis(500);
/// The pause between attempts, so that a survivor does not cost a core; it doubles from the one to the other.
const FIRST_PAUSE: Duration = Duration::from_millis(20);
const LONGEST_PAUSE: Duration = Duration::from_millis(500);
/// How often a lasting reason for giving no receipt is said again.
const SAY_AGAIN: Duration = Duration::from_secs(10);

/// Ends every process of the node's server within the given time, or says why it is not certain that there is none. Must not need a
/// runtime, or the disk.
pub type Kill = Box<dyn Fn(Duration) -> Result<Ended, String> + Send>;

/// What was ended.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Ended {
    pub processes: usize,
    /// When the last of them could do nothing any more, which may be before it was gone.
    pub powerless: Duration,
}

/// The node's server, as the fencer has hold of it.
pub struct Hold {
    pub kill: Kill,
    /// Whether nothing is left of a server that was shut down but what can acknowledge nothing.
    pub only_finishes: Box<dyn Fn() -> bool + Send>,
}

/// Where the WAL of a server that was shut down in order ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CleanEnd {
    pub at: Position,
    /// The data directory that it was read from, if that has a mark.
    pub data: Option<DataId>,
}

/// The proof of the last fence.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Fenced {
    /// No server of this node writes under this epoch, or an earlier one, any more.
    pub epoch: Epoch,
    /// How long it took from the order to the end of the last process.
    pub took: Duration,
    /// Where its WAL ends, if it was shut down in order.
    pub clean_end: Option<CleanEnd>,
    /// Up to which order this is the answer.
    order: u64,
}

/// Ends the server when it is told to, on a thread of its own: neither the lease's clock nor the driver waits for it.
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
    /// Counts the orders: each is carried out, whatever was done for its epoch before.
    number: u64,
    epoch: Epoch,
    at: Option<Instant>,
    /// The server was shut down, and its WAL ends there.
    clean_end: Option<CleanEnd>,
}

impl Fencer {
    /// Starts the thread.
    ///
    /// # Errors
    /// If the operating system gives no thread.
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

    /// Takes note that the lease of `epoch` is over, which happens once: the server is ended. Returns at once; the same
    /// again changes nothing.
    pub fn lease_over(&self, epoch: Epoch) {
        let mut order = self.shared.lock();
        if order.epoch < epoch {
            self.shared.order(&mut order, epoch, None);
        }
    }

    /// Ends what runs here now, and waits until it is done. Whoever sees a server that may not be there asks for that each
    /// time: that its epoch is over already says nothing about what was started, or promoted, since.
    pub async fn end_server(&self, epoch: Epoch) -> Fenced {
        let number = self.shared.order(&mut self.shared.lock(), epoch, None);
        self.carried_out(number).await
    }

    /// The server of `epoch` has noted on its disk that it is shut down, and that its WAL ends there. It may finish, if
    /// nothing of it is left that could acknowledge a commit; otherwise it is ended.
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

    /// Whether an order has not been carried out yet.
    #[must_use]
    pub fn at_work(&self) -> bool {
        let ordered = self.shared.lock().number;
        self.shared.fenced.borrow().order < ordered
    }

    /// Sees each fence.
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
        // An order to end it stands above the word that it was shut down.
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

    /// A fencer whose first attempts fail, and the number of its attempts.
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
        assert_eq!(fenced.epoch, Epoch(3), "what has ended stays so");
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
        // Without a mark on its disk nothing of it may finish.
        let (fencer, attempts) = self::fencer(0, true);
        fencer.was_shut_down(Epoch(3), None).await;
        assert_eq!(attempts.load(Ordering::SeqCst), 1);
    }
}
