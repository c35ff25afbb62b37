//! The lease thread's loop: waits for a datagram, a reply from the guard or the next deadline.
//!
//! The lease is a node's time-limited permission to be primary during one numbered epoch. This thread renews it with
//! UDP datagrams to the voters, and answers the renewals of other nodes. The guard is a separate process that kills the
//! server when the lease expires, or freezes ("suspends") it.

use super::guard_link::GuardLink;
use super::pledge::{PledgeError, PledgeFile};
use super::shared::{Fences, Lease, Shared};
use super::state::LeaseState;
use super::wire::{Datagram, LENGTH};
use agent_core::time::ClockReading;
use agent_fencing::clock;
use agent_ports::resolver::AddressCache;
use nix::poll::{PollFd, PollFlags, ppoll};
use nix::sys::time::TimeSpec;
use socket2::Socket;
use std::net::{SocketAddr, UdpSocket};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// An error from starting the lease thread.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The UDP port could not be bound.
    #[error(
        "could not listen on UDP {address} for lease renewals: {source}; free the port, or change peer.listen"
    )]
    Socket {
        address: SocketAddr,
        source: std::io::Error,
    },
    /// The file with this voter's durable state could not be read or written.
    #[error(transparent)]
    Pledge(#[from] PledgeError),
    /// The thread could not be spawned.
    #[error("could not start the lease thread: {0}; raise the thread limit")]
    Thread(std::io::Error),
}

/// A lease holder's longest wait for a datagram. It bounds how late the thread notices changes made by other threads.
const MAX_WAIT: Duration = Duration::from_millis(50);
/// The longest wait of other nodes. They have no deadline, and a grant wakes the thread.
const VOTER_WAIT: Duration = Duration::from_millis(250);
/// The longest wait while the server is suspended. It is short, so that a guard that fails to freeze the server is
/// noticed well within `Timing::fence_ms`, the time allowed for silencing a server whose lease has expired.
const SUSPENDED_WAIT: Duration = Duration::from_millis(5);

/// Starts the lease thread. The node votes immediately, and renews once [`Lease::apply_cluster_state`] shows that it
/// holds an epoch.
///
/// `promise` is the configured time for which a voter supports the primary after each renewal. It lets a new node vote
/// from the start. `incarnation` is the number of this start of the agent.
pub fn start(
    address: SocketAddr,
    state_dir: &Path,
    promise: Duration,
    incarnation: u64,
    fences: Fences,
) -> Result<Lease, StartError> {
    start_with_resolver(
        AddressCache::default(),
        address,
        state_dir,
        promise,
        incarnation,
        fences,
    )
}

fn start_with_resolver(
    address_cache: AddressCache,
    address: SocketAddr,
    state_dir: &Path,
    promise: Duration,
    incarnation: u64,
    fences: Fences,
) -> Result<Lease, StartError> {
    let socket = UdpSocket::bind(address)
        .and_then(|socket| socket.set_nonblocking(true).map(|()| socket))
        .map_err(|source| StartError::Socket { address, source })?;
    // The pledge is this voter's durable commitment never to support an earlier epoch again.
    let pledge_file = PledgeFile::new(state_dir);
    let pledge = pledge_file.load()?;
    let lease = Lease::new(socket, fences, pledge_file, pledge, incarnation, address_cache);
    lease.allow_promises(promise)?;
    let shared = lease.shared.clone();
    std::thread::Builder::new()
        .name("lease".to_owned())
        .spawn(move || run(&shared))
        .map_err(StartError::Thread)?;
    Ok(lease)
}

/// Shorter delays of this thread are not recorded.
const NOTABLE_STALL: Duration = Duration::from_millis(50);

fn run(shared: &Arc<Shared>) {
    agent_ports::hardening::set_realtime_priority();
    // The extra byte keeps an oversized datagram from being truncated to the valid length.
    let mut buffer = [0; LENGTH + 1];
    loop {
        shared.iterations.fetch_add(1, Ordering::Relaxed);
        // Do the work that is due, then wait for input or the next deadline.
        let (wait, guard) = do_due_work(shared);
        let wake_up_at = clock::read().plus(wait);
        wait_for_input(&shared.socket, guard.as_deref(), wait);
        // Record a late wake-up as a stall of this node.
        let lateness = clock::read().since_longest(wake_up_at);
        if lateness >= NOTABLE_STALL {
            let mut lease_state = shared.lock();
            let me = lease_state.me;
            lease_state.peers.record_stall(me, lateness);
        }
        if let Ok((length, from)) = shared.socket.recv_from(&mut buffer) {
            handle_datagram(shared, &buffer[..length], from);
        }
    }
}

/// Handles one received datagram, and sends the reply, if any.
fn handle_datagram(shared: &Shared, bytes: &[u8], from: SocketAddr) {
    // A check of whether this UDP port is reachable is answered without involving the lease.
    if let Some(answer) = proto::reachability::answer(bytes) {
        send(shared, from, answer);
        return;
    }
    let mut lease_state = shared.lock();
    let now = clock::read();
    // Reply with the key that the sender used, which may be the former one.
    let decoded = lease_state
        .keys(now)
        .find_map(|key| Some((Datagram::decode(bytes, key)?, key.clone())));
    let Some((datagram, key)) = decoded else { return };
    let answer = lease_state.receive(datagram, from, now);
    shared.publish(&lease_state);
    drop(lease_state);
    if let Some(answer) = answer {
        send(shared, from, &answer.encode(&key));
    }
}

/// Waits for a datagram or a frame from the guard, for at most `wait`.
fn wait_for_input(socket: &UdpSocket, guard: Option<&Socket>, wait: Duration) {
    let mut polled = vec![PollFd::new(socket.as_fd(), PollFlags::POLLIN)];
    polled.extend(guard.map(|guard| PollFd::new(guard.as_fd(), PollFlags::POLLIN)));
    if ppoll(&mut polled, Some(TimeSpec::from_duration(wait)), None).is_err() {
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Performs the work that is due. Returns the time until more is due, and the guard's socket to poll.
fn do_due_work(shared: &Shared) -> (Duration, Option<Arc<Socket>>) {
    let now = clock::read();
    let mut lease_state = shared.lock();
    // If the lease has expired, or the guard has already killed the server, have the fencer kill the server's
    // processes.
    let epoch_killed_by_guard = lease_state.synchronize_guard(now);
    if let Some(epoch) = lease_state.end_expired_lease(now).max(epoch_killed_by_guard)
        && let Some(fencer) = &shared.fencer
    {
        fencer.on_lease_end(epoch);
    }
    // If a renewal is due, encode its datagrams. They are sent after the lock is released.
    let is_renewal_due = now.until_any(lease_state.next_renewal).is_zero();
    let outgoing = match is_renewal_due {
        true => encode_renewals(&mut lease_state, now),
        false => Vec::new(),
    };
    let mut wait = longest_wait(&lease_state, now);
    // A due renewal without any datagram means that this node has nothing to send, so there is none to wait for.
    if !is_renewal_due || !outgoing.is_empty() {
        wait = wait.min(now.until_any(lease_state.next_renewal));
    }
    shared.publish(&lease_state);
    let guard_socket = lease_state.guard_link.as_ref().and_then(GuardLink::socket);
    drop(lease_state);
    for (to, bytes) in outgoing {
        send(shared, to, &bytes);
    }
    (wait, guard_socket)
}

/// Starts a renewal round, and returns its signed datagrams with their destinations.
fn encode_renewals(lease_state: &mut LeaseState, now: ClockReading) -> Vec<(SocketAddr, [u8; LENGTH])> {
    let renewals = lease_state.renewals(now);
    let Some(key) = &lease_state.key else {
        return Vec::new();
    };
    renewals
        .into_iter()
        .map(|(to, datagram)| (to, datagram.encode(key)))
        .collect()
}

/// Returns how long the thread may wait, apart from the next renewal.
fn longest_wait(lease_state: &LeaseState, now: ClockReading) -> Duration {
    let mut wait = match lease_state.holders().next() {
        Some(_) => MAX_WAIT,
        // Wake at least once per renewal interval, which limits how much of a stall goes unmeasured.
        None => VOTER_WAIT.min(lease_state.timing.renew()),
    };
    // Wake up no later than the lease expires.
    for deadline in lease_state.holders().filter_map(|holder| holder.deadline()) {
        let left = now.until_any(deadline);
        if !left.is_zero() {
            wait = wait.min(left);
        }
    }
    if lease_state.status().suspended {
        wait = wait.min(SUSPENDED_WAIT);
    }
    wait
}

fn send(shared: &Shared, to: SocketAddr, bytes: &[u8]) {
    // A failed send equals a lost datagram, which the protocol tolerates.
    if let Err(error) = shared.socket.send_to(bytes, to) {
        tracing::debug!(%to, %error, "could not send a lease datagram");
    }
}

#[cfg(test)]
#[path = "thread_tests.rs"]
mod tests;
