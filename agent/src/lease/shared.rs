//! The lease's state, shared between its thread and the rest of the agent.

use super::addresses::Addresses;
use super::clock;
use super::guarded::Guarded;
use super::pledge::{Pledge, PledgeError, PledgeFile};
use super::sides::Sides;
use super::suspension::keep_until;
use super::wire::Key;
use agent_core::cluster::{ClusterState, LeaseVoters, StonithMode};
use agent_core::decide::node::LeaseView;
use agent_core::ids::{Epoch, NodeId};
use agent_core::lease::{Holder, Support, Voter};
use agent_core::time::ClockReading;
use agent_core::timing::Timing;
use agent_core::units::Span;
use agent_core::view::{FenceReceipt, VoterReport};
use agent_fencing::Fencer;
use agent_fencing::guard::Guard;
use agent_fencing::kernel_lease::{KernelLease, KernelLeaseError, Wanted};
use agent_ports::names::Names;
use std::net::UdpSocket;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// A snapshot of the lease, for the rest of the agent.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LeaseStatus {
    /// The epoch that this node renews, or renewed last.
    pub epoch: Epoch,
    /// When the lease expires. `None` until a majority has confirmed it, and after it has ended.
    pub deadline: Option<ClockReading>,
    /// The latest epoch whose server this agent has fenced.
    pub fenced: Epoch,
    /// The epoch that this node's voter has pledged to.
    pub pledge: Epoch,
    /// The clock reading before the latest renewal that a majority acknowledged. `None` without a valid lease.
    pub renewed: Option<ClockReading>,
    /// The timing parameters for the next renewal.
    pub timing: Timing,
    /// The version of the voter set that gave every deadline still in use; see [`agent_core::lease::Support`].
    pub voters: u64,
    /// The lease has expired and the server is frozen, but the lease can resume.
    pub suspended: bool,
    /// The lease is suspended, or was until recently.
    pub just_resumed: bool,
    /// The guard enforces a deadline of this epoch that an earlier agent gave it.
    pub inherited: bool,
    /// Until when the guard has agreed to freeze the server instead of killing it.
    pub kill_at: Option<ClockReading>,
}

impl LeaseStatus {
    /// Whether the lease of [`LeaseStatus::epoch`] is valid at this moment.
    #[must_use]
    pub fn valid(&self) -> bool {
        self.deadline
            .is_some_and(|deadline| !clock::read().any_reached(deadline))
    }

    /// Converts the status to the input of a decision.
    #[must_use]
    pub fn view(&self, unguarded: Option<String>) -> LeaseView {
        LeaseView {
            epoch: self.epoch,
            valid: self.valid(),
            fenced: self.fenced,
            unguarded,
            suspended: self.suspended,
            just_resumed: self.just_resumed,
            inherited: self.inherited,
        }
    }

    fn is_renewed_by(&self, next: &LeaseStatus) -> bool {
        let renewed = LeaseStatus {
            deadline: self.deadline.and(next.deadline),
            renewed: next.renewed,
            ..*self
        };
        renewed == *next
    }

    /// Returns the remaining time of the lease.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.deadline
            .map_or(Duration::ZERO, |deadline| clock::read().until_any(deadline))
    }
}

/// Why the kernel lease could not be opened to clients.
#[derive(Debug, thiserror::Error)]
pub enum KernelRefusal {
    #[error("lease expired before the packet filter accepted clients")]
    LeaseOver,
    #[error(
        "could not set up the kernel lease within {}; check \"nft list tables\"",
        Span(KERNEL_ANSWERS)
    )]
    Silent,
    #[error("could not set up the kernel lease: {0}")]
    Failed(KernelLeaseError),
}

/// How often a member's name is resolved again. The second interval applies while the member is silent.
const LOOKED_UP: Duration = Duration::from_secs(10);
const LOOKED_UP_IN_VAIN: Duration = Duration::from_secs(1);

/// How long a replaced datagram key is still accepted.
const FORMER_KEY: Duration = Duration::from_secs(60);

/// How long to wait for the packet filter to open.
const KERNEL_ANSWERS: Duration = Duration::from_millis(500);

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

pub(super) struct Shared {
    pub(super) sides: Mutex<Sides>,
    pub(super) socket: UdpSocket,
    pub(super) status: watch::Sender<LeaseStatus>,
    pub(super) fencer: Option<Fencer>,
    pub(super) kernel: Option<KernelLease>,
    names: Names,
    /// The number of iterations of the lease thread.
    pub(super) turns: AtomicU64,
    file: PledgeFile,
    /// Serializes writes of the pledge file, so that an older pledge never replaces a newer one.
    writing: Mutex<()>,
}

impl Shared {
    pub(super) fn lock(&self) -> MutexGuard<'_, Sides> {
        // The agent aborts on a panic, so the lock is poisoned only in tests.
        self.sides.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(super) fn publish(&self, sides: &Sides) {
        let status = sides.status();
        let mut before = status;
        self.status.send_if_modified(|old| {
            before = std::mem::replace(old, status);
            !before.is_renewed_by(&status)
        });
        if let Some(kernel) = &self.kernel
            && before.deadline != status.deadline
        {
            let wanted = status.deadline.map_or(Wanted::Closed, Wanted::OpenUntil);
            kernel.want(status.epoch, wanted);
        }
        if let Some(kernel) = self.kernel.as_ref().filter(|_| {
            before.kill_at != status.kill_at || (before.deadline.is_none() && status.deadline.is_some())
        }) {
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
    pub fn needs_no_lease(&self, epoch: Epoch) {
        if let Some(kernel) = &self.shared.kernel {
            kernel.want(epoch, Wanted::Unarmed);
        }
    }

    /// Opens the packet filter until the lease's deadline, and waits for that to take effect. This precedes a
    /// promotion. Returns immediately without a kernel lease.
    pub async fn admits_clients(&self) -> Result<(), KernelRefusal> {
        let Some(kernel) = &self.shared.kernel else {
            return Ok(());
        };
        let LeaseStatus { epoch, deadline, .. } = self.status();
        let deadline = deadline.ok_or(KernelRefusal::LeaseOver)?;
        let order = kernel.want(epoch, Wanted::OpenUntil(deadline));
        let standing = tokio::time::timeout(KERNEL_ANSWERS, kernel.carried_out(order))
            .await
            .map_err(|_| KernelRefusal::Silent)?;
        match (standing.trouble, standing.state) {
            (Some(error), _) => Err(KernelRefusal::Failed(error)),
            (None, Wanted::OpenUntil(_)) => Ok(()),
            (None, _) => Err(KernelRefusal::LeaseOver),
        }
    }

    /// Returns a counter that increases many times a second unless the lease thread hangs.
    #[must_use]
    pub fn turns(&self) -> u64 {
        self.shared.turns.load(Ordering::Relaxed)
    }

    /// Returns why this node has no guard, and therefore cannot hold a lease. `None` if it has one or needs none.
    #[must_use]
    pub fn guard_trouble(&self) -> Option<String> {
        self.shared.lock().guarded.as_ref()?.trouble()
    }

    /// Returns a receiver for changes of the lease. Ordinary renewals do not wake it.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<LeaseStatus> {
        self.shared.status.subscribe()
    }

    /// Applies the replicated state: epoch, lease holder, voters, addresses and timing. Never blocks.
    ///
    /// A voter with an unresolved name gets renewals once it is resolved ([`Lease::look_addresses_up`]). Timing that
    /// needs a longer promise than the local voter may give ([`Lease::allows`]) is not applied yet.
    pub fn follow(&self, me: NodeId, state: &ClusterState) {
        let names = state.members.iter().map(|(node, member)| (*node, &member.peer));
        let found = names
            .clone()
            .map(|(_, name)| self.shared.names.known(name, LOOKED_UP));
        let found: Vec<_> = found.collect();
        let mut sides = self.shared.lock();
        sides.me = me;
        let key = Key::derive(&state.cluster_id, state.secrets.replication_password.expose());
        if let Some(former) = sides.key.replace(key.clone()).filter(|former| *former != key) {
            sides.former_key = Some((former, clock::read().plus(FORMER_KEY)));
        }
        sides
            .peers
            .follow(names.clone().map(|(node, name)| (node, name.clone())).collect());
        for ((node, name), found) in names.zip(found) {
            sides.peers.found(node, name, found);
        }
        if state.voters.unsettled() && sides.voters.version != state.voters.version {
            // The old voters are needed until the next renewal.
            sides.next_renewal = clock::read();
        }
        sides.voters = state.voters.clone();
        // Older voters take a probe for a sign of new commits. STONITH would power off a node that gives no receipt.
        sides.may_suspend = state.level >= 3 && state.settings.stonith == StonithMode::None;
        if sides.voter.promise_limit() >= state.settings.timing.promise() {
            sides.timing = state.settings.timing;
        }
        let (lease, interval) = (sides.timing.lease(), sides.timing.renew());
        sides.peers.expect_every(interval);
        let held = sides.holder.as_ref().map(Holder::epoch);
        match (state.holder == Some(me), held) {
            (true, Some(epoch)) if epoch == state.epoch => {
                if let Some(holder) = sides.holder.as_mut() {
                    holder.set_lease(lease);
                }
            }
            (true, _) if state.epoch > sides.fenced && state.epoch >= sides.voter.pledge() => {
                sides.before = sides.holder.take();
                sides.holder = Some(Holder::new(state.epoch, lease));
                sides.next_renewal = clock::read();
            }
            (false, Some(epoch)) => {
                // Another node holds a later epoch, so this node's lease has ended, whatever its clocks say.
                sides.holder = None;
                sides.before = None;
                if sides.fenced < epoch
                    && let Some(fencer) = &self.shared.fencer
                {
                    fencer.lease_over(epoch);
                }
            }
            _ => {}
        }
        self.shared.publish(&sides);
        drop(sides);
        self.wake();
    }

    /// Applies the latest resolved addresses, and starts background lookups for outdated ones. The names of silent
    /// voters are resolved more often.
    pub fn look_addresses_up(&self) {
        let now = clock::read();
        let sides = self.shared.lock();
        let others = sides.peers.names().filter(|(node, ..)| *node != sides.me);
        let asked: Vec<(NodeId, String, Duration)> = others
            .map(|(node, name, heard)| {
                let age = match sides.is_silent(heard, now) {
                    true => LOOKED_UP_IN_VAIN,
                    false => LOOKED_UP,
                };
                (node, name.to_owned(), age)
            })
            .collect();
        drop(sides);
        let mut news = false;
        for (node, name, age) in asked {
            let found = self.shared.names.known(&name, age);
            news |= self.shared.lock().peers.found(node, &name, found);
        }
        if news {
            // Renew immediately, because a voter that was unreachable may now be reachable.
            self.shared.lock().next_renewal = now;
            self.wake();
        }
    }

    /// Returns whether the local voter may give a promise of this duration; see [`Lease::allow_promises`].
    #[must_use]
    pub fn allows(&self, promise: Duration) -> bool {
        self.shared.lock().voter.promise_limit() >= promise
    }

    /// Raises the voter's longest promise to `limit`, after storing it in the pledge file.
    ///
    /// # Errors
    ///
    /// Fails if the file cannot be written. The voter then still gives shorter promises.
    pub fn allow_promises(&self, limit: Duration) -> Result<(), PledgeError> {
        let _one_writer = self.shared.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let sides = self.shared.lock();
            if sides.voter.promise_limit() >= limit {
                return Ok(());
            }
            Pledge {
                epoch: sides.voter.pledge(),
                promise_limit: limit,
            }
        };
        self.shared.file.store(pledge)?;
        self.shared.lock().voter.allow_promises(limit);
        Ok(())
    }

    /// The longest delay of a lease datagram from each node since both agents started. `agents` are the peers' incarnations.
    #[must_use]
    pub fn longest_silences_ms(&self, agents: &[(NodeId, u64)]) -> Vec<(NodeId, u64)> {
        let mut sides = self.shared.lock();
        for (node, incarnation) in agents {
            sides.peers.runs_as(*node, *incarnation);
        }
        sides.peers.longest_silences_ms()
    }

    /// Returns the voter's report for the coordinator.
    #[must_use]
    pub fn voter_report(&self, next: Epoch) -> VoterReport {
        self.shared.lock().voter.report(next, clock::read())
    }

    /// Returns how much longer this node is bound to epochs below `next`, taking `receipt` into account.
    #[must_use]
    pub fn bound_for(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Duration {
        let mut sides = self.shared.lock();
        if let Some(receipt) = receipt {
            sides.voter.receipt(receipt);
        }
        sides.bound_for(next, clock::read())
    }

    /// Pledges to `next` unless this node is still bound. Blocks until the pledge is on disk.
    ///
    /// # Errors
    ///
    /// Fails if the pledge cannot be written. The voter still rejects earlier epochs, but the pledge is not reported.
    pub fn release(&self, next: Epoch, receipt: Option<&FenceReceipt>) -> Result<ReleaseAnswer, PledgeError> {
        let _one_writer = self.shared.writing.lock().unwrap_or_else(PoisonError::into_inner);
        let pledge = {
            let mut sides = self.shared.lock();
            if let Some(receipt) = receipt {
                sides.voter.receipt(receipt);
            }
            let bound = sides.bound_for(next, clock::read());
            if !bound.is_zero() {
                return Ok(ReleaseAnswer::Bound(bound));
            }
            sides.voter.release(next);
            self.shared.publish(&sides);
            Pledge {
                epoch: sides.voter.pledge(),
                promise_limit: sides.voter.promise_limit(),
            }
        };
        // Written again even if the voter had pledged before: an earlier write may have failed.
        self.shared.file.store(pledge)?;
        Ok(ReleaseAnswer::Pledged)
    }

    /// Records that the server of `epoch` was fenced. This agent never renews that epoch again.
    pub fn fenced(&self, epoch: Epoch) {
        // First, or the end of the lease would close the packet filter briefly. That resets the connection of a standby
        // that is still receiving the shutdown checkpoint.
        self.needs_no_lease(epoch);
        let mut guard = self.shared.lock();
        let sides = &mut *guard;
        sides.fenced = sides.fenced.max(epoch);
        sides.end_up_to(epoch);
        if let Some(guarded) = &mut sides.guarded {
            guarded.disarm(epoch);
        }
        self.shared.publish(sides);
    }

    /// Ends the lease of `epoch` early, before its server has been fenced.
    pub fn stop_renewing(&self, epoch: Epoch) {
        let mut sides = self.shared.lock();
        if let Some(holder) = sides.holder.as_mut().filter(|holder| holder.epoch() <= epoch) {
            holder.end();
        }
        self.shared.publish(&sides);
        drop(sides);
        self.wake();
    }

    pub(super) fn wake(&self) {
        // An empty datagram to our own socket wakes the thread. If it is lost, the thread's wait times out soon.
        if let Ok(address) = self.shared.socket.local_addr() {
            let _ = self.shared.socket.send_to(&[], address);
        }
    }

    pub(super) fn new(
        socket: UdpSocket,
        fences: Fences,
        file: PledgeFile,
        pledge: Pledge,
        incarnation: u64,
        names: Names,
    ) -> Lease {
        let now = clock::read();
        let sides = Sides {
            me: NodeId(0),
            incarnation,
            key: None,
            former_key: None,
            voter: Voter::started(pledge.epoch, pledge.promise_limit, now),
            holder: None,
            before: None,
            fenced: Epoch(0),
            voters: LeaseVoters::default(),
            peers: Addresses::default(),
            // No lease outlasts the promises that support it.
            support: Support::unknown(now.plus(pledge.promise_limit)),
            timing: Timing::default(),
            next_renewal: now,
            guarded: fences.guard.map(Guarded::new),
            suspension: Duration::ZERO,
            may_suspend: false,
            restart_by: None,
            last_suspended: None,
        };
        let status = watch::channel(sides.status()).0;
        let shared = Shared {
            sides: Mutex::new(sides),
            socket,
            status,
            fencer: fences.fencer,
            kernel: fences.kernel,
            names,
            turns: AtomicU64::new(0),
            file,
            writing: Mutex::new(()),
        };
        Lease {
            shared: Arc::new(shared),
        }
    }
}
