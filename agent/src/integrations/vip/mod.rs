//! A virtual IP (VIP) that moves with the primary, for clients that support only one address.
//!
//! The address is added with a lifetime of a few seconds, and renewed while the node accepts clients. The kernel
//! therefore removes it even if the agent dies. Protection against split brain does not depend on this: a primary whose
//! lease (its time-limited permission to accept writes) has expired replies on no address.

mod announce;
mod ipnet;
mod route;

pub use ipnet::IpNet;

use nix::errno::Errno;
use route::{Change, change_address};
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long the kernel keeps the address without a renewal.
const ADDRESS_LIFETIME: Duration = Duration::from_secs(4);
const RENEW_INTERVAL: Duration = Duration::from_secs(1);
/// How often to check whether the node accepts clients.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The delays at which the address is announced. It is repeated because a packet can be lost, and the old primary may
/// still reply briefly.
const ANNOUNCE_SCHEDULE: [Duration; 5] = [
    Duration::ZERO,
    Duration::from_millis(250),
    Duration::from_secs(1),
    Duration::from_secs(3),
    Duration::from_secs(6),
];

/// The `[address]` section of `node.toml`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    pub all: Vec<IpNet>,
    pub interface: String,
}

impl Addresses {
    /// Runs until `stop`. `accepts_clients` says whether this node accepts clients, and `report` receives the current
    /// error.
    pub async fn run(
        self,
        accepts_clients: impl Fn() -> bool,
        report: impl Fn(Option<String>),
        mut stop: watch::Receiver<bool>,
    ) {
        let mut assignment = Assignment::default();
        let mut interface_checked_at: Option<Instant> = None;
        let failure = |error: io::Error| format!("could not update the virtual IP {self}: {error}");
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                // Keep the address, because the server keeps running for the next agent. If none starts, the address
                // expires.
                _ = stop.wait_for(|stop| *stop) => return,
            }
            let wanted = accepts_clients();
            if !assignment.is_due(wanted) {
                // A standby reports a missing interface before a failover depends on it.
                if !wanted && interface_checked_at.is_none_or(|at| at.elapsed() >= ADDRESS_LIFETIME) {
                    interface_checked_at = Some(Instant::now());
                    report(interface_index(&self.interface).err().map(failure));
                }
                continue;
            }
            let addresses = self.clone();
            let is_new = assignment.since.is_none();
            let announcements = assignment.announcements;
            let result = tokio::task::spawn_blocking(move || addresses.apply(wanted, announcements));
            let result = result.await.map_err(io::Error::other).and_then(|result| result);
            match &result {
                Ok(()) if wanted && is_new => {
                    tracing::info!(addresses = %self, "virtual IP assigned to this node")
                }
                Ok(()) if !wanted => {
                    tracing::info!(addresses = %self, "virtual IP removed from this node")
                }
                Ok(()) | Err(_) => {}
            }
            report(result.err().map(failure));
            assignment.record_attempt(wanted);
        }
    }

    /// Adds or removes the addresses. `announcements` is the number of announcements so far.
    fn apply(&self, wanted: bool, announcements: usize) -> io::Result<()> {
        let if_index = interface_index(&self.interface)?;
        for address in &self.all {
            let operation = match wanted {
                true => Change::Add(ADDRESS_LIFETIME),
                false => Change::Remove,
            };
            match change_address(if_index, address, operation) {
                // The address has already expired.
                Err(Errno::EADDRNOTAVAIL) if !wanted => {}
                done => done?,
            }
            if wanted && announcements < ANNOUNCE_SCHEDULE.len() {
                announce::announce_address(&self.interface, if_index, address)?;
            }
        }
        Ok(())
    }
}

impl std::fmt::Display for Addresses {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let all: Vec<String> = self.all.iter().map(ToString::to_string).collect();
        write!(f, "{} on {}", all.join(", "), self.interface)
    }
}

/// The time for which this node has had the virtual IP, and the progress of its announcements.
#[derive(Default)]
struct Assignment {
    since: Option<Instant>,
    /// When the address was last added or renewed.
    last: Option<Instant>,
    announcements: usize,
}

impl Assignment {
    /// Returns whether the address must be added, renewed, announced or removed now. `wanted` says whether this node
    /// should have it.
    fn is_due(&self, wanted: bool) -> bool {
        match (wanted, self.since, self.last) {
            (false, assigned_at, _) => assigned_at.is_some(),
            (true, None, _) | (true, _, None) => true,
            (true, Some(since), Some(last)) => {
                let announcement_is_due = ANNOUNCE_SCHEDULE
                    .get(self.announcements)
                    .is_some_and(|after| since.elapsed() >= *after);
                announcement_is_due || last.elapsed() >= RENEW_INTERVAL
            }
        }
    }

    fn record_attempt(&mut self, wanted: bool) {
        if !wanted {
            *self = Assignment::default();
            return;
        }
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        self.last = Some(now);
        if ANNOUNCE_SCHEDULE
            .get(self.announcements)
            .is_some_and(|after| since.elapsed() >= *after)
        {
            self.announcements += 1;
        }
    }
}

/// Returns the kernel's index of a network interface.
fn interface_index(interface: &str) -> io::Result<u32> {
    let path = format!("/sys/class/net/{interface}/ifindex");
    let text = std::fs::read_to_string(&path).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("could not find network interface \"{interface}\": {error}"),
        )
    })?;
    text.trim().parse().map_err(io::Error::other)
}
