//! The handle (`Lease`) through which the rest of the agent reads and controls the lease, the time-limited permission
//! of one node to be primary during a numbered epoch. See "The lease" in `docs/safety.md`.
//!
//! The node with the lease (the holder) keeps renewing it with the voters. With each renewal, a voter *promises* to
//! support no new primary for a fixed time, and is *bound* for that long.
//!
//! If the renewals stop, the holder's server is fenced (stopped). A packet filter, the kernel lease, blocks its clients
//! before the deadline. At the deadline, a separate process, the guard, kills the server or suspends (freezes) it.
//!
//! Before a new primary can start, the voters must *pledge*, on disk, never to support the old epoch again. The methods
//! for that are in `voting`, and those that apply the replicated cluster state are in `cluster_state`.

use super::addresses::Addresses;
use super::expiry::Suspension;
use super::guard_link::GuardLink;
use super::pledge::{Pledge, PledgeFile};
use super::state::LeaseState;
use super::status::{LeaseStatus, keep_until};
use agent_core::cluster::LeaseVoters;
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Support, Voter};
use agent_core::timing::Timing;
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

/// How long to wait for the packet filter to open.
const PACKET_FILTER_TIMEOUT: Duration = Duration::from_millis(500);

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
    pub(super) names: AddressCache,
    /// The number of iterations of the lease thread.
    pub(super) iterations: AtomicU64,
    /// Stores the voter's pledge, and the longest promise that it may give.
    pub(super) file: PledgeFile,
    /// The latest pledge that is known to be durable. The lock serializes writes of the pledge file, so that an older
    /// pledge never replaces a newer one.
    pub(super) durable_pledge: Mutex<Epoch>,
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
            suspension: Suspension::default(),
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
