//! The worker thread that applies the lease's requests to the packet filter.

use super::error::KernelLeaseError;
use super::gate::{Gate, GateState};
use agent_core::ids::Epoch;
use agent_core::time::ClockReading;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The delay before a failed operation is retried.
const PAUSE: Duration = Duration::from_millis(20);

/// A requested or applied state of the filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wanted {
    /// No lease is needed, because no server of this node will write in this epoch or an earlier one. It has stopped,
    /// or is a standby that will not be promoted in that epoch.
    Unarmed,
    /// The lease has expired or has not begun.
    Closed,
    /// The lease lasts until this deadline.
    OpenUntil(ClockReading),
}

/// The worker's progress and statistics.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Standing {
    /// The number of the newest request that was applied, or dropped because its deadline was too close.
    pub order: u64,
    /// The resulting state. [`Wanted::OpenUntil`] expires on its own shortly before its deadline.
    pub state: Wanted,
    /// The number of renewals since the start.
    pub renewals: u64,
    /// The duration of the slowest renewal.
    pub slowest: Duration,
    /// The reason why the newest request is not applied yet or was dropped.
    pub trouble: Option<KernelLeaseError>,
    /// Whether the kernel keeps other programs from changing the table.
    pub protected: bool,
}

/// A non-blocking handle to the packet filter. Each call only stores a request for the worker thread, and replaces any
/// request that is still pending.
///
/// Requests come from several threads, so each names its epoch. A request is ignored if its epoch is older, or was
/// ended by [`Wanted::Unarmed`]. A late fence receipt therefore cannot disarm a new primary.
///
/// Safety does not depend on the worker being timely: it cannot open the filter beyond the lease, and the filter closes
/// on its own.
#[derive(Clone)]
pub struct KernelLease {
    shared: Arc<Shared>,
}

struct Shared {
    order: Mutex<Order>,
    wake: Condvar,
    standing: watch::Sender<Standing>,
}

#[derive(Clone, Copy)]
struct Order {
    number: u64,
    epoch: Epoch,
    wanted: Wanted,
    /// See [`Gate::keep_connections`].
    keep_until: Option<ClockReading>,
    /// See [`KernelLease::prepare_for_exit`].
    is_exiting: bool,
}

impl Order {
    /// Replaces the request, unless the new one is outdated.
    fn take(&mut self, epoch: Epoch, wanted: Wanted) {
        let ended = epoch == self.epoch && self.wanted == Wanted::Unarmed;
        if epoch < self.epoch || ended {
            return;
        }
        self.number += 1;
        self.epoch = epoch;
        self.wanted = wanted;
    }
}

impl KernelLease {
    /// Starts the worker thread. The filter is unchanged until the first request.
    pub fn start(gate: Gate) -> std::io::Result<KernelLease> {
        let state = match gate.state() {
            GateState::Unarmed => Wanted::Unarmed,
            // A timer that an earlier process has activated cannot be relied on.
            GateState::Armed { .. } => Wanted::Closed,
        };
        let shared = Arc::new(Shared {
            order: Mutex::new(Order {
                number: 0,
                epoch: Epoch(0),
                wanted: state,
                keep_until: None,
                is_exiting: false,
            }),
            wake: Condvar::new(),
            standing: watch::channel(Standing {
                order: 0,
                state,
                renewals: 0,
                slowest: Duration::ZERO,
                trouble: None,
                protected: gate.is_protected(),
            })
            .0,
        });
        let lease = KernelLease {
            shared: shared.clone(),
        };
        std::thread::Builder::new()
            .name("kernel-lease".to_owned())
            .spawn(move || shared.run(gate))?;
        Ok(lease)
    }

    /// Requests a state for an epoch of this node, without blocking. Returns the number of this request, or of the one
    /// that supersedes it, for [`KernelLease::carried_out`].
    pub fn want(&self, epoch: Epoch, wanted: Wanted) -> u64 {
        let mut order = self.shared.lock();
        order.take(epoch, wanted);
        let number = order.number;
        drop(order);
        self.shared.wake.notify_one();
        number
    }

    /// See [`Gate::keep_connections`]. Returns the number of the request, without blocking.
    pub fn keep_connections(&self, until: ClockReading) -> u64 {
        let mut order = self.shared.lock();
        order.keep_until = Some(until);
        order.number += 1;
        self.shared.wake.notify_one();
        order.number
    }

    /// Removes the table unless it is armed, because nft 1.0.6 cannot load its own listing of a persistent table without
    /// an owner. Returns the number of the order, without waiting.
    pub fn prepare_for_exit(&self) -> u64 {
        let mut order = self.shared.lock();
        order.is_exiting = true;
        order.number += 1;
        self.shared.wake.notify_one();
        order.number
    }

    /// Stops holding back packets. Call it before killing the server: the held replies then become resets when its
    /// sockets close, instead of reaching clients after a failover. Blocks briefly.
    pub fn reset_connections(&self) {
        let never = ClockReading::default();
        let latest = *self.shared.lock();
        if latest.keep_until == Some(never) && self.standing().order == latest.number {
            return;
        }
        let (order, began) = (self.keep_connections(never), Instant::now());
        while self.standing().order < order && began.elapsed() < PAUSE {
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Waits, without a timeout, until this request or a later one is applied. A promotion uses this to wait until the
    /// filter is armed and open.
    pub async fn carried_out(&self, order: u64) -> Standing {
        let mut standing = self.watch();
        // The sender lives as long as `self`.
        let reached = standing
            .wait_for(|s| s.order >= order)
            .await
            .map(|standing| standing.clone());
        reached.unwrap_or_else(|_| self.standing())
    }

    /// Returns the current status.
    #[must_use]
    pub fn standing(&self) -> Standing {
        self.shared.standing.borrow().clone()
    }

    /// Returns a channel that receives each status change.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<Standing> {
        self.shared.standing.subscribe()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, Order> {
        self.order.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn run(&self, mut gate: Gate) {
        agent_ports::hardening::run_this_thread_first();
        let (mut done, mut kept_until) = (0, None);
        loop {
            let order = self.next_order(done);
            let began = Instant::now();
            let outcome = carry_out(&mut gate, order.wanted);
            let took = began.elapsed();
            if std::mem::replace(&mut kept_until, order.keep_until) != order.keep_until
                && let Some(until) = kept_until
                && let Err(error) = gate.keep_connections(until)
            {
                tracing::warn!(%error, "could not protect client connections during a suspension");
            }
            if order.is_exiting
                && let Err(error) = gate.remove_if_unarmed()
            {
                tracing::warn!(%error, "could not remove the nftables table of the kernel lease");
            }
            let failed = !matches!(outcome, Ok(()) | Err(KernelLeaseError::TooLate));
            self.standing.send_modify(|standing| {
                let trouble = outcome.err();
                if trouble != standing.trouble
                    && let Some(error) = &trouble
                {
                    tracing::warn!(%error, "could not update the kernel lease");
                }
                standing.protected = gate.is_protected();
                if !failed {
                    standing.order = order.number;
                    standing.state = if trouble.is_some() {
                        Wanted::Closed
                    } else {
                        order.wanted
                    };
                }
                if trouble.is_none() && matches!(order.wanted, Wanted::OpenUntil(_)) {
                    standing.renewals += 1;
                    standing.slowest = standing.slowest.max(took);
                }
                standing.trouble = trouble;
            });
            if failed {
                std::thread::sleep(PAUSE);
            } else {
                done = order.number;
            }
        }
    }

    fn next_order(&self, done: u64) -> Order {
        let mut order = self.lock();
        while order.number == done {
            order = self.wake.wait(order).unwrap_or_else(PoisonError::into_inner);
        }
        *order
    }
}

/// Applies a state, and recreates the table first if another process has changed it.
fn carry_out(gate: &mut Gate, wanted: Wanted) -> Result<(), KernelLeaseError> {
    match apply(gate, wanted) {
        Err(error @ KernelLeaseError::Disturbed { .. }) => {
            tracing::warn!(%error, "recreating the nftables table of the kernel lease");
            gate.mend()?;
            apply(gate, wanted)
        }
        outcome => outcome,
    }
}

fn apply(gate: &mut Gate, wanted: Wanted) -> Result<(), KernelLeaseError> {
    match wanted {
        Wanted::Unarmed => gate.disarm(),
        Wanted::Closed => gate.close(),
        Wanted::OpenUntil(deadline) => match gate.open_until(deadline) {
            Err(KernelLeaseError::TooLate) => gate.close().and(Err(KernelLeaseError::TooLate)),
            outcome => outcome,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::super::place::Place;
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::path::Path;
    use std::process::Command;

    fn until(ms: u64) -> Wanted {
        Wanted::OpenUntil(ClockReading::default().plus(Duration::from_millis(ms)))
    }

    #[test]
    fn an_order_out_of_date_changes_nothing() {
        let situations = [
            ("the next renewal", (5, until(1)), (5, until(2)), true),
            ("the lease is over", (5, until(1)), (5, Wanted::Closed), true),
            ("a receipt", (5, Wanted::Closed), (5, Wanted::Unarmed), true),
            ("a receipt, late", (6, until(1)), (5, Wanted::Unarmed), false),
            ("a renewal, late", (5, Wanted::Unarmed), (5, until(1)), false),
            ("an end, late", (5, Wanted::Unarmed), (5, Wanted::Closed), false),
            (
                "an end of an old epoch, late",
                (6, until(1)),
                (5, Wanted::Closed),
                false,
            ),
            ("the next epoch here", (5, Wanted::Unarmed), (6, until(1)), true),
            ("the first epoch", (0, Wanted::Unarmed), (1, until(1)), true),
        ];
        for (situation, (epoch, wanted), (new_epoch, new_wanted), taken) in situations {
            let mut order = Order {
                number: 7,
                epoch: Epoch(epoch),
                wanted,
                keep_until: None,
                is_exiting: false,
            };
            order.take(Epoch(new_epoch), new_wanted);
            assert_eq!(order.number == 8, taken, "{situation}");
            assert_eq!(order.wanted == new_wanted, taken, "{situation}");
        }
    }

    /// Simulates a kernel older than 6.9, where `nft flush ruleset` removes the table.
    #[test]
    fn a_table_that_somebody_removed_is_made_anew_and_armed() {
        let outcome = std::thread::spawn(|| {
            if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
                test_support::skip("namespaces", error);
                return;
            }
            let listen = ([127, 0, 0, 1], 5432).into();
            let place = Place::new(listen, Path::new("/var/lib/pgctl"));
            let clock = Box::new(ClockReading::default);
            let mut gate = Gate::attach_unprotected(place, clock).expect("a table");
            let flush = || {
                let done = Command::new("nft").args(["flush", "ruleset"]).status();
                assert!(
                    done.is_ok_and(|status| status.success()),
                    "nft; see scripts/install-deps"
                );
            };
            for (first, then) in [
                (until(60_000), until(60_000)),
                (until(60_000), Wanted::Closed),
                (Wanted::Closed, Wanted::Closed),
                (Wanted::Closed, until(60_000)),
                (until(60_000), Wanted::Unarmed),
                (Wanted::Unarmed, until(60_000)),
            ] {
                carry_out(&mut gate, first).expect("carried out");
                flush();
                carry_out(&mut gate, then).expect("carried out on a new table");
                let listed = Command::new("nft")
                    .args(["list", "ruleset"])
                    .output()
                    .expect("nft");
                let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
                assert_eq!(
                    listed.contains("elements = { 5432 : jump turn_"),
                    matches!(then, Wanted::OpenUntil(_)),
                    "{first:?}, flushed, {then:?}: {listed}"
                );
                let armed = listed.contains("set armed {\n\t\ttype inet_service\n\t\telements");
                assert_eq!(
                    armed,
                    then != Wanted::Unarmed,
                    "{first:?}, flushed, {then:?}: {listed}"
                );
            }
        })
        .join();
        if let Err(panic) = outcome {
            std::panic::resume_unwind(panic);
        }
    }
}
