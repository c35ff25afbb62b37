//! The handle (`Lease`) through which the rest of the agent reads and controls the lease, the time-limited permission
//! of one node to be primary during a numbered epoch. See "The lease" in `docs/safety.md`.
//!
//! The node with the lease (the holder) keeps renewing it with the voters. With each renewal, a voter *promises* to
//! support no new primary for a fixed time, and is *bound* for that long.
//!
//! If the renewals stop, the holder's server is fenced (stopped). A packet filter, the kernel lease, blocks its clients
//! before the deadline. At the deadline, a separate process, the guard, kills the server or suspends (freezes) it.
//!
//! Before a new primary can start, the voters must *pledge*, on disk, never to support the old epoch again
//! (`Lease::release`). Unlike a promise, a pledge is permanent. A voter gives it only once its promise has expired, or
//! a `FenceReceipt` confirms that the old primary has stopped.

use super::addresses::Addresses;
use super::guard_link::GuardLink;
use super::pledge::{Pledge, PledgeError, PledgeFile};
use super::state::LeaseState;
use super::status::{LeaseStatus, keep_until};
use super::wire::Key;
use agent_core::cluster::{ClusterState, LeaseVoters, StonithMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Holder, Support, Voter};
use agent_core::timing::Timing;
use agent_core::view::{FenceReceipt, VoterReport};
use agent_fencing::Fencer;
use agent_fencing::clock;
use agent_fencing::guard::Guard;
use agent_fencing::kernel_lease::{FilterState, KernelLease, KernelLeaseError};
use agent_ports::resolver::AddressCache;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;
use units::HumanDuration;

/// Why the kernel lease could not be opened to clients.
#[derive(Debug, thiserror::Error)]
pub enum PacketFilterError {
    #[error("lease expired before the packet filter accepted clients")]
    LeaseExpired,
    #[error(
        "could not set up the kernel lease within {}; check \"nft list tables\"",
        HumanDuration(PACKET_FILTER_TIMEOUT)
    )]
    TimedOut,
    #[error("could not set up the kernel lease: {0}")]
    Failed(KernelLeaseError),
}

/// How often a member's name is resolved again.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(10);
/// Replaces `RESOLVE_INTERVAL` while the member is silent.
const SILENT_RESOLVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a replaced datagram key is still accepted.
const FORMER_KEY_GRACE: Duration = Duration::from_secs(60);

/// How long to wait for the packet filter to open.
const PACKET_FILTER_TIMEOUT: Duration = Duration::from_millis(500);

/// A voter's reply to a release request.
#[derive(Debug)]
pub enum ReleaseAnswer {
    /// The pledge is on disk.
    Pledged,
    /// The voter is still bound for this long, and has not pledged.
    Bound(Duration),
}

/// The mechanisms that kill the server or block its clients when the lease expires. A witness has none.
#[derive(Clone, Default)]
pub struct Fences {
    /// Kills the server's processes.
    pub fencer: Option<Fencer>,
    /// Kills them from a separate process.
    pub guard: Option<Guard>,
    /// Blocks the server's TCP traffic.
    pub kernel: Option<KernelLease>,
}

/// A handle to this node's roles in the lease protocol: voter and, at times, lease holder. Cheap to clone.
#[derive(Clone)]
pub struct Lease {
    pub(super) shared: Arc<Shared>,
}

/// The state that the `Lease` handles share with the lease thread, which sends and receives the datagrams.
pub(super) struct Shared {
    pub(super) lease_state: Mutex<LeaseState>,
    pub(super) socket: UdpSocket,
    pub(super) status: watch::Sender<LeaseStatus>,
    pub(super) fencer: Option<Fencer>,
    pub(super) kernel: Option<KernelLease>,
    /// Resolves the members' host names in the background, and caches the addresses.
    names: AddressCache,
    /// The number of iterations of the lease thread.
    pub(super) iterations: AtomicU64,
    /// Stores the voter's pledge, and the longest promise that it may give.
    file: PledgeFile,
    /// The latest pledge that is known to be durable. The lock serializes writes of the pledge file, so that an older
    /// pledge never replaces a newer one.
    durable_pledge: Mutex<Epoch>,
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, LeaseState> {
        // The agent aborts on a panic, so the lock is poisoned only in tests.
        self.lease_state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Publishes the lease's status to watchers, and passes a changed deadline or kill time on to the packet filter.
    pub(super) fn publish(&self, lease_state: &LeaseState) {
        let status = lease_state.status();
        let mut previous_status = status;
        // Always store the new status, but do not wake the watchers for an ordinary renewal.
        self.status.send_if_modified(|old| {
            previous_status = std::mem::replace(old, status);
            !previous_status.differs_only_by_renewal(&status)
        });
        let Some(kernel) = &self.kernel else { return };
        if previous_status.deadline != status.deadline {
            let filter_state = status
                .deadline
                .map_or(FilterState::Closed, FilterState::OpenUntil);
            kernel.request_state(status.epoch, filter_state);
        }
        // While the server may be suspended (until `kill_at`), the filter drops packets instead of resetting
        // connections. Tell it whenever that time changes or a lease begins. `keep_until` subtracts a safety margin,
        // and the default time of zero means that no connections are kept.
        let has_lease_begun = previous_status.deadline.is_none() && status.deadline.is_some();
        if previous_status.kill_at != status.kill_at || has_lease_begun {
            kernel.keep_connections(status.kill_at.map(keep_until).unwrap_or_default());
        }
    }
}

impl Lease {
    /// Returns the current status.
    #[must_use]
    pub fn status(&self) -> LeaseStatus {
        self.shared.lock().status()
    }

    /// Lets all traffic pass. The caller guarantees that this node never again writes in `epoch` or an earlier one.
    pub fn disarm_kernel_lease(&self, epoch: Epoch) {
        if let Some(kernel) = &self.shared.kernel {
            kernel.request_state(epoch, FilterState::Unarmed);
        }
    }

    /// Sets whether the packet filter, if there is one, refuses connections while this node has no lease.
    pub fn close_port(&self, is_closed: bool) {
        if let Some(kernel) = &self.shared.kernel {
            kernel.close_without_lease(is_closed);
        }
    }

    /// Opens the packet filter until the lease's deadline, and waits for that to take effect. This precedes a
    /// promotion. Returns immediately without a kernel lease.
    pub async fn open_kernel_lease(&self) -> Result<(), PacketFilterError> {
        let Some(kernel) = &self.shared.kernel else {
            return Ok(());
        };
        let LeaseStatus { epoch, deadline, .. } = self.status();
        let deadline = deadline.ok_or(PacketFilterError::LeaseExpired)?;
        let request = kernel.request_state(epoch, FilterState::OpenUntil(deadline));
        let filter_status = tokio::time::timeout(PACKET_FILTER_TIMEOUT, kernel.wait_until_applied(request))
            .await
            .map_err(|_| PacketFilterError::TimedOut)?;
        match (filter_status.last_error, filter_status.state) {
            (Some(error), _) => Err(PacketFilterError::Failed(error)),
            (None, FilterState::OpenUntil(_)) => Ok(()),
            (None, _) => Err(PacketFilterError::LeaseExpired),
        }
    }

    /// Returns a counter that increases several times a second unless the lease thread hangs.
    #[must_use]
    pub fn iterations(&self) -> u64 {
        self.shared.iterations.load(Ordering::Relaxed)
    }

    /// Returns why this node has no guard, and therefore cannot hold a lease. `None` if it has one or needs none.
    #[must_use]
    pub fn guard_error(&self) -> Option<String> {
        self.shared.lock().guard_link.as_ref()?.last_error()
    }

    /// Returns a receiver for changes of the lease. Ordinary renewals do not wake it.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<LeaseStatus> {
        self.shared.status.subscribe()
    }

    /// Applies the replicated state: epoch, lease holder, voters, addresses and timing. Never blocks.
    ///
    /// A voter with an unresolved name gets renewals once it is resolved ([`Lease::refresh_addresses`]). Timing that
    /// needs a longer promise than the local voter may give ([`Lease::allows_promise`]) is not applied yet.
    pub fn apply_cluster_state(&self, me: NodeId, state: &ClusterState) {
        // Look up each member's cached addresses before taking the lock.
        let names = state.members.iter().map(|(node, member)| (*node, &member.peer));
        let resolved = names
            .clone()
            .map(|(_, name)| self.shared.names.cached(name, RESOLVE_INTERVAL));
        let resolved: Vec<_> = resolved.collect();
        let mut lease_state = self.shared.lock();
        lease_state.me = me;
        update_key(&mut lease_state, state);
        lease_state
            .peers
            .set_members(names.clone().map(|(node, name)| (node, name.clone())).collect());
        for ((node, name), resolved) in names.zip(resolved) {
            lease_state.peers.set_resolved(node, name, resolved);
        }
        if state.voters.has_old_sets() && lease_state.voters.version != state.voters.version {
            // The membership has changed, and the old voters are needed until the next renewal. So renew at once.
            lease_state.next_renewal = clock::read();
        }
        lease_state.voters = state.voters.clone();
        // Suspension needs all agents to understand protocol version (`level`) 3, because older voters take a suspended
        // node's probe (a renewal without a promise) for a sign of new commits. It also needs STONITH to be off,
        // because STONITH would power off a node that gives no fence receipt.
        lease_state.may_suspend = state.level >= 3 && state.settings.stonith == StonithMode::None;
        if lease_state.voter.promise_limit() >= state.settings.timing.promise() {
            lease_state.timing = state.settings.timing;
        }
        let renew_interval = lease_state.timing.renew();
        lease_state.peers.set_interval(renew_interval);
        self.update_holder_role(&mut lease_state, state);
        self.shared.publish(&lease_state);
        drop(lease_state);
        self.wake();
    }

    /// Starts, keeps or drops the role of lease holder, as the cluster state says.
    fn update_holder_role(&self, lease_state: &mut LeaseState, state: &ClusterState) {
        let lease_duration = lease_state.timing.lease();
        let held_epoch = lease_state.holder.as_ref().map(Holder::epoch);
        match (state.holder == Some(lease_state.me), held_epoch) {
            // This node remains the holder of the same epoch.
            (true, Some(epoch)) if epoch == state.epoch => {
                if let Some(holder) = lease_state.holder.as_mut() {
                    holder.set_lease(lease_duration);
                }
            }
            // This node has been granted a new epoch, which it has neither fenced nor pledged to reject.
            (true, _) if state.epoch > lease_state.fenced && state.epoch >= lease_state.voter.pledge() => {
                lease_state.previous_holder = lease_state.holder.take();
                lease_state.holder = Some(Holder::new(state.epoch, lease_duration));
                lease_state.next_renewal = clock::read();
            }
            (false, Some(epoch)) => {
                // Another node holds a later epoch, so this node's lease has ended, whatever its clocks say.
                lease_state.holder = None;
                lease_state.previous_holder = None;
                if lease_state.fenced < epoch
                    && let Some(fencer) = &self.shared.fencer
                {
                    fencer.on_lease_end(epoch);
                }
            }
            // Either this node neither is nor was the holder, or it was granted an epoch that it has already
            // fenced or pledged to reject.
            _ => {}
        }
    }

    /// Applies the latest resolved addresses, and starts background lookups for outdated ones. The names of silent
    /// voters are resolved more often.
    pub fn refresh_addresses(&self) {
        let now = clock::read();
        let lease_state = self.shared.lock();
        let others = lease_state
            .peers
            .names()
            .filter(|(node, ..)| *node != lease_state.me);
        let lookups: Vec<(NodeId, String, Duration)> = others
            .map(|(node, name, last_heard)| {
                let max_age = match lease_state.is_silent(last_heard, now) {
                    true => SILENT_RESOLVE_INTERVAL,
                    false => RESOLVE_INTERVAL,
                };
                (node, name.to_owned(), max_age)
            })
            .collect();
        drop(lease_state);
        let mut changed = false;
        for (node, name, max_age) in lookups {
            let resolved = self.shared.names.cached(&name, max_age);
            changed |= self.shared.lock().peers.set_resolved(node, &name, resolved);
        }
        if changed {
            // Renew immediately, because a voter that was unreachable may now be reachable.
            self.shared.lock().next_renewal = now;
            self.wake();
        }
    }

    /// Returns whether the local voter may give a promise of this duration; see [`Lease::allow_promises`].
    #[must_use]
    pub fn allows_promise(&self, promise: Duration) -> bool {
        self.shared.lock().voter.promise_limit() >= promise
    }

    /// Raises the voter's longest promise to `limit`, after storing it in the pledge file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The voter then still gives shorter promises.
    pub fn allow_promises(&self, limit: Duration) -> Result<(), PledgeError> {
        let _write_guard = self
            .shared
            .durable_pledge
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let lease_state = self.shared.lock();
            if lease_state.voter.promise_limit() >= limit {
                return Ok(());
            }
            Pledge {
                epoch: lease_state.voter.pledge(),
                promise_limit: limit,
            }
        };
        self.shared.file.store(pledge)?;
        self.shared.lock().voter.allow_promises(limit);
        Ok(())
    }

    /// Returns the longest delay of a lease datagram from each node since both agents started. To notice restarts, it
    /// first records `incarnations`, the start counter of each peer's agent.
    #[must_use]
    pub fn longest_silences_ms(&self, incarnations: &[(NodeId, u64)]) -> Vec<(NodeId, u64)> {
        let mut lease_state = self.shared.lock();
        for (node, incarnation) in incarnations {
            lease_state.peers.set_incarnation(*node, *incarnation);
        }
        lease_state.peers.longest_silences_ms()
    }

    /// Makes the voter ignore the renewals of `epoch`, until the next call. Its promises stay in force.
    pub fn withhold(&self, epoch: Option<Epoch>) {
        self.shared.lock().withheld = epoch;
    }

    /// Returns the voter's report for the coordinator. `next` is the epoch that would follow the current one.
    #[must_use]
    pub fn voter_report(&self, next: Epoch) -> VoterReport {
        self.shared.lock().voter.report(next, clock::read())
    }

    /// Returns how much longer this node is bound to epochs below `next`. The voter first records `receipt`, which can
    /// end its promise early.
    #[must_use]
    pub fn bound_for(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Duration {
        let mut lease_state = self.shared.lock();
        if let Some(receipt) = receipt {
            lease_state.voter.on_receipt(receipt);
        }
        lease_state.bound_for(next, clock::read())
    }

    /// Gives up the epochs below `next` by pledging never to support them again, unless this node is still bound. The
    /// voter first records `receipt`, which can end its promise early. Blocks until the pledge is on disk.
    ///
    /// # Errors
    ///
    /// Fails if the pledge cannot be written. Unless it has reached the file, the voter then withdraws it, and keeps
    /// renewing the current lease.
    pub fn release(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Result<ReleaseAnswer, PledgeError> {
        let mut durable = self
            .shared
            .durable_pledge
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let mut lease_state = self.shared.lock();
            if let Some(receipt) = receipt {
                lease_state.voter.on_receipt(receipt);
            }
            let bound = lease_state.bound_for(next, clock::read());
            if !bound.is_zero() {
                return Ok(ReleaseAnswer::Bound(bound));
            }
            lease_state.voter.release(next);
            self.shared.publish(&lease_state);
            Pledge {
                epoch: lease_state.voter.pledge(),
                promise_limit: lease_state.voter.promise_limit(),
            }
        };
        if pledge.epoch > *durable {
            let stored = self.shared.file.store(pledge);
            stored.inspect_err(|_| self.withdraw_unwritten_pledge(*durable))?;
            *durable = pledge.epoch;
        }
        Ok(ReleaseAnswer::Pledged)
    }

    /// After a failed write, returns the voter to the pledge that the file has. That is the new one if only the final
    /// fsync failed. It must then stay in force, because a restarted agent would repeat it without a quarantine.
    fn withdraw_unwritten_pledge(&self, durable: Epoch) {
        if let Ok(in_file) = self.shared.file.load() {
            let mut lease_state = self.shared.lock();
            lease_state.voter.withdraw_pledge(in_file.epoch.max(durable));
            self.shared.publish(&lease_state);
        }
    }

    /// Records that the server of `epoch` was fenced. This agent never renews that epoch again.
    pub fn record_fenced(&self, epoch: Epoch) {
        // Disarm the packet filter first, or the end of the lease would close it briefly. That would reset the
        // connection of a standby that is still receiving the shutdown checkpoint.
        self.disarm_kernel_lease(epoch);
        let mut state_lock = self.shared.lock();
        let lease_state = &mut *state_lock;
        lease_state.fenced = lease_state.fenced.max(epoch);
        lease_state.end_up_to(epoch);
        if let Some(guard_link) = &mut lease_state.guard_link {
            guard_link.disarm(epoch);
        }
        self.shared.publish(lease_state);
    }

    /// Ends the lease of `epoch` early, before its server has been fenced.
    pub fn stop_renewing(&self, epoch: Epoch) {
        let mut lease_state = self.shared.lock();
        if let Some(holder) = lease_state
            .holder
            .as_mut()
            .filter(|holder| holder.epoch() <= epoch)
        {
            holder.end();
        }
        self.shared.publish(&lease_state);
        drop(lease_state);
        self.wake();
    }

    /// Wakes the lease thread.
    pub(super) fn wake(&self) {
        // An empty datagram to our own socket wakes the thread. If it is lost, the thread's wait times out soon.
        if let Ok(address) = self.shared.socket.local_addr() {
            let _ = self.shared.socket.send_to(&[], address);
        }
    }

    /// Creates the handle from the stored `pledge`. `incarnation` is this agent's start counter.
    pub(super) fn new(
        socket: UdpSocket,
        fences: Fences,
        file: PledgeFile,
        pledge: Pledge,
        incarnation: u64,
        names: AddressCache,
    ) -> Lease {
        let now = clock::read();
        // `NodeId(0)` is a placeholder until `apply_cluster_state`, and `Epoch(0)` means that nothing was fenced yet.
        let lease_state = LeaseState {
            me: NodeId(0),
            incarnation,
            key: None,
            former_key: None,
            voter: Voter::on_start(pledge.epoch, pledge.promise_limit, now),
            holder: None,
            previous_holder: None,
            fenced: Epoch(0),
            voters: LeaseVoters::default(),
            peers: Addresses::default(),
            // The deadlines that earlier agents used are unknown, but none can be later than the longest promise.
            support: Support::unknown(now.plus(pledge.promise_limit)),
            timing: Timing::default(),
            next_renewal: now,
            guard_link: fences.guard.map(GuardLink::new),
            suspension: Duration::ZERO,
            may_suspend: false,
            restart_by: None,
            last_suspended: None,
            withheld: None,
        };
        let status = watch::channel(lease_state.status()).0;
        let shared = Shared {
            lease_state: Mutex::new(lease_state),
            socket,
            status,
            fencer: fences.fencer,
            kernel: fences.kernel,
            names,
            iterations: AtomicU64::new(0),
            file,
            durable_pledge: Mutex::new(pledge.epoch),
        };
        Lease {
            shared: Arc::new(shared),
        }
    }
}

/// Updates the key that authenticates the datagrams. A replaced key stays valid for a while.
fn update_key(lease_state: &mut LeaseState, state: &ClusterState) {
    let key = Key::derive(&state.cluster_id, state.secrets.replication_password.expose());
    if let Some(former) = lease_state
        .key
        .replace(key.clone())
        .filter(|former| *former != key)
    {
        lease_state.former_key = Some((former, clock::read().plus(FORMER_KEY_GRACE)));
    }
}
