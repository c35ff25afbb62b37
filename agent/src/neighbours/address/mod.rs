//! A virtual IP (VIP) that moves with the primary, for clients that support only one address.
//!
//! The address is added with a lifetime of a few seconds, and renewed while the node accepts clients. The kernel
//! therefore removes it even if the agent dies. This is not part of fencing: a server without a lease replies on no
//! address.

mod announce;
mod ipnet;
mod route;

pub use ipnet::IpNet;

use nix::errno::Errno;
use route::{Change, change};
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::watch;

/// How long the kernel keeps the address without a renewal.
const KEPT: Duration = Duration::from_secs(4);
const AGAIN: Duration = Duration::from_secs(1);
/// How often to check whether the node accepts clients.
const LOOK: Duration = Duration::from_millis(100);
/// The delays at which the address is announced. It is repeated because a packet can be lost, and the old primary may
/// still reply briefly.
const TOLD: [Duration; 5] = [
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
    /// Runs until `stop`. `serves` says whether this node accepts clients, and `report` receives the current error.
    pub async fn follow(
        self,
        serves: impl Fn() -> bool,
        report: impl Fn(Option<String>),
        mut stop: watch::Receiver<bool>,
    ) {
        let mut held = Held::default();
        let mut checked: Option<Instant> = None;
        let failure = |error: io::Error| format!("could not update the virtual IP {self}: {error}");
        loop {
            tokio::select! {
                () = tokio::time::sleep(LOOK) => {}
                // Keep the address, because the server keeps running for the next agent. If none starts, the address
                // expires.
                _ = stop.wait_for(|stop| *stop) => return,
            }
            let wanted = serves();
            if !held.is_due(wanted) {
                // A standby reports a missing interface before a failover depends on it.
                if !wanted && checked.is_none_or(|at| at.elapsed() >= KEPT) {
                    checked = Some(Instant::now());
                    report(index(&self.interface).err().map(failure));
                }
                continue;
            }
            let own = self.clone();
            let is_new = held.since.is_none();
            let told = held.told;
            let done = tokio::task::spawn_blocking(move || own.step(wanted, told));
            let done = done.await.map_err(io::Error::other).and_then(|done| done);
            match &done {
                Ok(()) if wanted && is_new => {
                    tracing::info!(addresses = %self, "virtual IP assigned to this node")
                }
                Ok(()) if !wanted => {
                    tracing::info!(addresses = %self, "virtual IP removed from this node")
                }
                Ok(()) | Err(_) => {}
            }
            report(done.err().map(failure));
            held.done(wanted);
        }
    }

    /// Adds or removes the addresses. `told` is the number of announcements so far.
    fn step(&self, wanted: bool, told: usize) -> io::Result<()> {
        let index = index(&self.interface)?;
        for address in &self.all {
            let asked = match wanted {
                true => Change::Keep(KEPT),
                false => Change::GiveUp,
            };
            match change(index, address, asked) {
                // The address has already expired.
                Err(Errno::EADDRNOTAVAIL) if !wanted => {}
                done => done?,
            }
            if wanted && told < TOLD.len() {
                announce::tell(&self.interface, index, address)?;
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

#[derive(Default)]
struct Held {
    since: Option<Instant>,
    last: Option<Instant>,
    told: usize,
}

impl Held {
    fn is_due(&self, wanted: bool) -> bool {
        match (wanted, self.since, self.last) {
            (false, held, _) => held.is_some(),
            (true, None, _) | (true, _, None) => true,
            (true, Some(since), Some(last)) => {
                let tell = TOLD.get(self.told).is_some_and(|after| since.elapsed() >= *after);
                tell || last.elapsed() >= AGAIN
            }
        }
    }

    fn done(&mut self, wanted: bool) {
        if !wanted {
            *self = Held::default();
            return;
        }
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        self.last = Some(now);
        if TOLD.get(self.told).is_some_and(|after| since.elapsed() >= *after) {
            self.told += 1;
        }
    }
}

/// Returns the kernel's index of a network interface.
fn index(interface: &str) -> io::Result<u32> {
    let path = format!("/sys/class/net/{interface}/ifindex");
    let text = std::fs::read_to_string(&path).map_err(|error| {
        io::Error::new(
            error.kind(),
            format!("could not find network interface \"{interface}\": {error}"),
        )
    })?;
    text.trim().parse().map_err(io::Error::other)
}
