//! The worker thread that opens and closes the kernel lease. The kernel lease is a packet filter (an nftables table)
//! that blocks PostgreSQL's traffic before the primary's lease, its time-limited permission to accept writes, expires.
//!
//! An unarmed filter passes all traffic, and an armed one only until a deadline. Callers store the state that they want
//! through a `KernelLease` handle. The thread applies the newest request, retries it after a failure, and publishes the
//! result as a `FilterStatus`.
//!
//! An epoch is a numbered period with at most one primary.

use super::error::KernelLeaseError;
use super::filter::{PacketFilter, PacketFilterState};
use agent_core::ids::Epoch;
use agent_core::time::ClockReading;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// The delay before a failed operation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// A requested or applied state of the filter.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FilterState {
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
pub struct FilterStatus {
    /// The number of the newest request that was applied, or dropped because its deadline was too close.
    pub request: u64,
    /// The resulting state. [`FilterState::OpenUntil`] expires on its own shortly before its deadline.
    pub state: FilterState,
    /// The number of renewals since the start.
    pub renewals: u64,
    /// The duration of the slowest renewal.
    pub slowest: Duration,
    /// The reason why the newest request is not applied yet or was dropped.
    pub last_error: Option<KernelLeaseError>,
    /// Whether the kernel keeps other programs from changing the table.
    pub protected: bool,
}

/// A non-blocking handle to the packet filter. Each call only stores a request for the worker thread, and replaces any
/// request that is still pending.
///
/// Requests come from several threads, so each names its epoch. A request is ignored if its epoch is older, or was
/// ended by [`FilterState::Unarmed`]. A late confirmation that an earlier epoch's server has stopped (a fence receipt)
/// therefore cannot disarm the filter of a new primary.
///
/// Safety does not depend on the worker being timely: it cannot open the filter beyond the lease, and the filter closes
/// on its own.
#[derive(Clone)]
pub struct KernelLease {
    shared: Arc<Shared>,
}

/// The state that the handles share with the worker thread.
struct Shared {
    request: Mutex<FilterRequest>,
    wake: Condvar,
    status: watch::Sender<FilterStatus>,
}

/// Everything that callers currently want from the filter.
#[derive(Clone, Copy)]
struct FilterRequest {
    /// Increases with each change, so that the worker notices it and callers can wait for it.
    number: u64,
    epoch: Epoch,
    desired: FilterState,
    /// Until this time, an expired lease only drops packets instead of resetting connections, so that a suspended
    /// server can resume its sessions.
    keep_until: Option<ClockReading>,
    /// The agent is about to exit, so an unarmed table is removed.
    is_exiting: bool,
    /// The filter is closed where it would be unarmed.
    closes_without_lease: bool,
}

impl FilterRequest {
    /// Returns the state to apply to the filter.
    fn effective_state(&self) -> FilterState {
        match self.desired {
            FilterState::Unarmed if self.closes_without_lease => FilterState::Closed,
            desired => desired,
        }
    }

    /// Replaces the request, unless the new one is outdated.
    fn update(&mut self, epoch: Epoch, desired: FilterState) {
        let ended = epoch == self.epoch && self.desired == FilterState::Unarmed;
        if epoch < self.epoch || ended {
            return;
        }
        self.number += 1;
        self.epoch = epoch;
        self.desired = desired;
    }
}

impl KernelLease {
    /// Starts the worker thread. The filter is unchanged until the first request.
    pub fn start(filter: PacketFilter) -> std::io::Result<KernelLease> {
        let state = match filter.state() {
            PacketFilterState::Unarmed => FilterState::Unarmed,
            // A timer that an earlier process has activated cannot be relied on.
            PacketFilterState::Armed { .. } => FilterState::Closed,
        };
        let shared = Arc::new(Shared {
            request: Mutex::new(FilterRequest {
                number: 0,
                epoch: Epoch(0),
                desired: state,
                keep_until: None,
                is_exiting: false,
                closes_without_lease: false,
            }),
            wake: Condvar::new(),
            status: watch::channel(FilterStatus {
                request: 0,
                state,
                renewals: 0,
                slowest: Duration::ZERO,
                last_error: None,
                protected: filter.is_protected(),
            })
            .0,
        });
        let lease = KernelLease {
            shared: shared.clone(),
        };
        std::thread::Builder::new()
            .name("kernel-lease".to_owned())
            .spawn(move || shared.run(filter))?;
        Ok(lease)
    }

    /// Requests a state for an epoch of this node, without blocking. Returns the number of this request, or of the one
    /// that supersedes it, for [`KernelLease::wait_until_applied`].
    pub fn request_state(&self, epoch: Epoch, desired: FilterState) -> u64 {
        let mut request = self.shared.lock();
        request.update(epoch, desired);
        let number = request.number;
        drop(request);
        self.shared.wake.notify_one();
        number
    }

    /// Sets whether connections are refused while no lease applies. Does not block.
    pub fn close_without_lease(&self, is_closed: bool) {
        let mut request = self.shared.lock();
        if std::mem::replace(&mut request.closes_without_lease, is_closed) != is_closed {
            request.number += 1;
            self.shared.wake.notify_one();
        }
    }

    /// Makes an expired lease drop packets instead of resetting their connections, up to the time `until`. Returns the
    /// number of the request, without blocking.
    pub fn keep_connections(&self, until: ClockReading) -> u64 {
        let mut request = self.shared.lock();
        request.keep_until = Some(until);
        request.number += 1;
        self.shared.wake.notify_one();
        request.number
    }

    /// Removes the table unless it is armed, because nft 1.0.6 cannot load its own listing of a persistent table
    /// without an owner. Returns the number of the request, without blocking.
    pub fn prepare_for_exit(&self) -> u64 {
        let mut request = self.shared.lock();
        request.is_exiting = true;
        request.number += 1;
        self.shared.wake.notify_one();
        request.number
    }

    /// Stops holding back packets. Call it before killing the server: the held replies then become resets when its
    /// sockets close, instead of reaching clients after a failover. Blocks briefly.
    pub fn reset_connections(&self) {
        // A deadline of zero has always passed, so it withdraws any earlier `keep_connections`.
        let already_past = ClockReading::default();
        let latest = *self.shared.lock();
        // There is nothing to do if the worker has already applied that.
        if latest.keep_until == Some(already_past) && self.status().request == latest.number {
            return;
        }
        let (request, began) = (self.keep_connections(already_past), Instant::now());
        while self.status().request < request && began.elapsed() < RETRY_DELAY {
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Waits, without a timeout, until this request or a later one is applied. A promotion uses this to wait until the
    /// filter is armed and open.
    pub async fn wait_until_applied(&self, request: u64) -> FilterStatus {
        let mut status = self.watch();
        // The sender lives as long as `self`.
        let reached = status
            .wait_for(|s| s.request >= request)
            .await
            .map(|status| status.clone());
        reached.unwrap_or_else(|_| self.status())
    }

    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> FilterStatus {
        self.shared.status.borrow().clone()
    }

    /// Returns a channel that receives each status change.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<FilterStatus> {
        self.shared.status.subscribe()
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, FilterRequest> {
        self.request.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The main loop of the worker thread, which never returns.
    fn run(&self, mut filter: PacketFilter) {
        agent_ports::hardening::set_realtime_priority();
        let mut applied_number = 0;
        let mut last_keep_until = None;
        loop {
            let request = self.next_filter_request(applied_number);
            let began = Instant::now();
            let outcome = apply_with_repair(&mut filter, request.effective_state());
            let took = began.elapsed();
            if last_keep_until != request.keep_until {
                last_keep_until = request.keep_until;
                apply_keep_until(&mut filter, request.keep_until);
            }
            if request.is_exiting
                && let Err(error) = filter.remove_if_unarmed()
            {
                tracing::warn!(%error, "could not remove the nftables table of the kernel lease");
            }
            let is_done = is_complete(&outcome);
            self.status.send_modify(|status| {
                status.protected = filter.is_protected();
                status.record_attempt(&request, outcome, took);
            });
            if is_done {
                applied_number = request.number;
            } else {
                std::thread::sleep(RETRY_DELAY);
            }
        }
    }

    /// Waits for a request that is newer than number `applied`.
    fn next_filter_request(&self, applied: u64) -> FilterRequest {
        let mut request = self.lock();
        while request.number == applied {
            request = self.wake.wait(request).unwrap_or_else(PoisonError::into_inner);
        }
        *request
    }
}

/// Passes a changed `FilterRequest::keep_until` to the filter. A failure is only logged.
fn apply_keep_until(filter: &mut PacketFilter, keep_until: Option<ClockReading>) {
    if let Some(until) = keep_until
        && let Err(error) = filter.keep_connections(until)
    {
        tracing::warn!(%error, "could not protect client connections during a suspension");
    }
}

/// Returns whether a request needs no retry. A deadline that is too close has closed the filter, which completes it.
fn is_complete(outcome: &Result<(), KernelLeaseError>) -> bool {
    matches!(outcome, Ok(()) | Err(KernelLeaseError::TooLate))
}

impl FilterStatus {
    /// Records the outcome of one attempt to apply `request`, which lasted `took`. Logs an error unless it repeats.
    fn record_attempt(
        &mut self,
        request: &FilterRequest,
        outcome: Result<(), KernelLeaseError>,
        took: Duration,
    ) {
        if let Err(error) = &outcome
            && self.last_error.as_ref() != Some(error)
        {
            tracing::warn!(%error, "could not update the kernel lease");
        }
        if is_complete(&outcome) {
            self.request = request.number;
            self.state = match outcome {
                Ok(()) => request.desired,
                Err(_) => FilterState::Closed,
            };
        }
        if outcome.is_ok() && matches!(request.desired, FilterState::OpenUntil(_)) {
            self.renewals += 1;
            self.slowest = self.slowest.max(took);
        }
        self.last_error = outcome.err();
    }
}

/// Applies a state, and recreates the table first if another process has changed it.
fn apply_with_repair(filter: &mut PacketFilter, desired: FilterState) -> Result<(), KernelLeaseError> {
    match apply(filter, desired) {
        Err(error @ KernelLeaseError::TableChanged { .. }) => {
            tracing::warn!(%error, "recreating the nftables table of the kernel lease");
            filter.recreate()?;
            apply(filter, desired)
        }
        outcome => outcome,
    }
}

/// Applies a state. If its deadline is too close to open the filter, closes the filter and returns `TooLate`.
fn apply(filter: &mut PacketFilter, desired: FilterState) -> Result<(), KernelLeaseError> {
    match desired {
        FilterState::Unarmed => filter.disarm(),
        FilterState::Closed => filter.close(),
        FilterState::OpenUntil(deadline) => match filter.open_until(deadline) {
            Err(KernelLeaseError::TooLate) => {
                filter.close()?;
                Err(KernelLeaseError::TooLate)
            }
            outcome => outcome,
        },
    }
}

#[cfg(test)]
mod tests {
    use super::super::table_id::TableId;
    use super::*;
    use nix::sched::{CloneFlags, unshare};
    use std::path::Path;
    use std::process::Command;

    fn until(ms: u64) -> FilterState {
        FilterState::OpenUntil(ClockReading::default().plus(Duration::from_millis(ms)))
    }

    #[test]
    fn outdated_request_is_ignored() {
        // Each case has a label, the current and the new request as (epoch, state), and whether the new one is
        // accepted.
        let situations = [
            ("the next renewal", (5, until(1)), (5, until(2)), true),
            ("the lease is over", (5, until(1)), (5, FilterState::Closed), true),
            (
                "the server has stopped",
                (5, FilterState::Closed),
                (5, FilterState::Unarmed),
                true,
            ),
            (
                "a late stop of an earlier epoch's server",
                (6, until(1)),
                (5, FilterState::Unarmed),
                false,
            ),
            (
                "a renewal after the server has stopped",
                (5, FilterState::Unarmed),
                (5, until(1)),
                false,
            ),
            (
                "a lease expiry after the server has stopped",
                (5, FilterState::Unarmed),
                (5, FilterState::Closed),
                false,
            ),
            (
                "a late lease expiry of an earlier epoch",
                (6, until(1)),
                (5, FilterState::Closed),
                false,
            ),
            (
                "this node gets the next epoch",
                (5, FilterState::Unarmed),
                (6, until(1)),
                true,
            ),
            ("the first epoch", (0, FilterState::Unarmed), (1, until(1)), true),
        ];
        for (situation, (epoch, desired), (new_epoch, new_desired), is_accepted) in situations {
            let mut request = FilterRequest {
                number: 7,
                epoch: Epoch(epoch),
                desired,
                keep_until: None,
                is_exiting: false,
                closes_without_lease: false,
            };
            request.update(Epoch(new_epoch), new_desired);
            // An accepted request increases the number from 7 to 8.
            assert_eq!(request.number == 8, is_accepted, "{situation}");
            assert_eq!(request.desired == new_desired, is_accepted, "{situation}");
        }
    }

    /// Simulates a kernel older than 6.9, where `nft flush ruleset` removes the table.
    #[test]
    fn removed_table_is_recreated_armed() {
        let outcome = std::thread::spawn(|| {
            if let Err(error) = unshare(CloneFlags::CLONE_NEWNET) {
                test_support::skip("namespaces", error);
                return;
            }
            let listen = ([127, 0, 0, 1], 5432).into();
            let table_id = TableId::new(listen, Path::new("/var/lib/pgctl"));
            let clock = Box::new(ClockReading::default);
            let mut filter = PacketFilter::attach_unprotected(table_id, clock).expect("a table");
            let flush = || {
                let exit = Command::new("nft").args(["flush", "ruleset"]).status();
                assert!(
                    exit.is_ok_and(|status| status.success()),
                    "could not run nft; see scripts/install-deps"
                );
            };
            for (first, then) in [
                (until(60_000), until(60_000)),
                (until(60_000), FilterState::Closed),
                (FilterState::Closed, FilterState::Closed),
                (FilterState::Closed, until(60_000)),
                (until(60_000), FilterState::Unarmed),
                (FilterState::Unarmed, until(60_000)),
            ] {
                apply_with_repair(&mut filter, first).expect("the first state is applied");
                flush();
                apply_with_repair(&mut filter, then)
                    .expect("the second state is applied to a recreated table");
                // The recreated table must let port 5432 pass only if the state is open, and be armed unless the state
                // is unarmed.
                let listed = Command::new("nft")
                    .args(["list", "ruleset"])
                    .output()
                    .expect("nft");
                let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
                assert_eq!(
                    listed.contains("elements = { 5432 : jump turn_"),
                    matches!(then, FilterState::OpenUntil(_)),
                    "{first:?}, flushed, {then:?}: {listed}"
                );
                let armed = listed.contains("set armed {\n\t\ttype inet_service\n\t\telements");
                assert_eq!(
                    armed,
                    then != FilterState::Unarmed,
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
