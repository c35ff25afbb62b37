//! A virtual IP (VIP) that moves with the primary, for clients that support only one address.
//!
//! The address is added with a lifetime of a few seconds, and renewed while the node accepts clients. The kernel
//! therefore removes it even if the agent dies. Protection against split brain does not depend on this: a primary whose
//! lease (its time-limited permission to accept writes) has expired replies on no address.

mod announce;
mod route;

use agent_config::{Addresses, IpNet};
use nix::errno::Errno;
use route::{Change, change_address, keep_other_addresses};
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

/// The virtual IP of this node.
#[derive(Clone)]
pub struct VirtualIp(pub Addresses);

impl VirtualIp {
    /// Runs until `stop`. `accepts_clients` says whether this node accepts clients, and `report` receives the current
    /// error.
    pub async fn run(
        self,
        accepts_clients: impl Fn() -> bool,
        report: impl Fn(Option<String>),
        mut stop: watch::Receiver<bool>,
    ) {
        let mut assignment = Assignment::default();
        loop {
            tokio::select! {
                () = tokio::time::sleep(POLL_INTERVAL) => {}
                // Keep the address, because the server keeps running for the next agent. If none starts, the address
                // expires.
                _ = stop.wait_for(|stop| *stop) => return,
            }
            let result = if accepts_clients() {
                if !assignment.is_renewal_due() {
                    continue;
                }
                self.renew(&mut assignment).await
            } else {
                if !assignment.is_removal_due() {
                    continue;
                }
                self.release(&mut assignment).await
            };
            let failure = |error: io::Error| format!("could not update the virtual IP {}: {error}", self.0);
            report(result.err().map(failure));
        }
    }

    /// Adds or renews the addresses, and records the attempt.
    async fn renew(&self, assignment: &mut Assignment) -> io::Result<()> {
        let (addresses, announcements) = (self.clone(), assignment.announcements);
        let result = run_blocking(move || addresses.add(announcements)).await;
        if result.is_ok() && assignment.since.is_none() {
            tracing::info!(addresses = %self.0, "virtual IP assigned to this node");
        }
        assignment.record_renewal();
        result
    }

    /// Removes the addresses, and records the attempt.
    async fn release(&self, assignment: &mut Assignment) -> io::Result<()> {
        let addresses = self.clone();
        let result = run_blocking(move || addresses.remove()).await;
        if result.is_ok() {
            tracing::info!(addresses = %self.0, "virtual IP removed from this node");
        }
        assignment.record_removal(&result);
        result
    }

    /// Checks that this node could take the addresses, without changing anything.
    ///
    /// # Errors
    /// The interface is missing, down or not an Ethernet interface, or the agent lacks a capability.
    pub fn check(&self) -> io::Result<()> {
        let interface = &self.0.interface;
        interface_index(interface)?;
        announce::mac_address(interface)?;
        let state = std::fs::read_to_string(format!("/sys/class/net/{interface}/operstate"))?;
        // Interfaces without a carrier signal report "unknown".
        if !matches!(state.trim(), "up" | "unknown") {
            return Err(io::Error::other(format!(
                "network interface \"{interface}\" is down"
            )));
        }
        match missing_capability(&std::fs::read_to_string("/proc/self/status")?) {
            Some(name) => Err(io::Error::other(format!("the agent lacks the capability {name}"))),
            None => Ok(()),
        }
    }

    /// Adds the addresses, or renews their lifetime. `announcements` is the number of announcements so far.
    fn add(&self, announcements: usize) -> io::Result<()> {
        let if_index = interface_index(&self.0.interface)?;
        // Without `promote_secondaries`, removing the first IPv4 address of a subnet also removes the others.
        let setting = format!("/proc/sys/net/ipv4/conf/{}/promote_secondaries", self.0.interface);
        if self.0.all.iter().any(|address| address.ip.is_ipv4())
            && std::fs::read_to_string(setting).is_ok_and(|value| value.trim() == "0")
        {
            keep_other_addresses(if_index)?;
        }
        for address in &self.0.all {
            change_address(if_index, address, Change::Add(ADDRESS_LIFETIME))?;
            if announcements < ANNOUNCE_SCHEDULE.len() {
                announce::announce_address(&self.0.interface, if_index, address)?;
            }
        }
        Ok(())
    }

    /// Removes every address that can be removed, and returns the last error.
    fn remove(&self) -> io::Result<()> {
        let if_index = match interface_index(&self.0.interface) {
            // The addresses have disappeared with the interface.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
            found => found?,
        };
        let mut result = Ok(());
        for address in &self.0.all {
            match change_address(if_index, address, Change::Remove) {
                // The address may have expired already.
                Ok(()) | Err(Errno::EADDRNOTAVAIL) => {}
                Err(error) => result = Err(error.into()),
            }
        }
        result
    }
}

/// The time for which this node has had the virtual IP, and the progress of its announcements.
#[derive(Default)]
struct Assignment {
    since: Option<Instant>,
    /// When the address was last added or renewed.
    last: Option<Instant>,
    announcements: usize,
    /// When the last attempt to remove the address failed.
    removal_failed: Option<Instant>,
}

impl Assignment {
    /// On a node that must not have the address, returns whether to remove it now.
    fn is_removal_due(&self) -> bool {
        let is_retry_due = self
            .removal_failed
            .is_some_and(|at| at.elapsed() >= RENEW_INTERVAL);
        self.since.is_some() || is_retry_due
    }

    /// On a node that must have the address, returns whether to add, renew or announce it now.
    fn is_renewal_due(&self) -> bool {
        match (self.since, self.last) {
            (Some(since), Some(last)) => self.is_announcement_due(since) || last.elapsed() >= RENEW_INTERVAL,
            // The address has not been added yet.
            _ => true,
        }
    }

    /// Returns whether the next announcement is due, for an address that was first added at `since`.
    fn is_announcement_due(&self, since: Instant) -> bool {
        ANNOUNCE_SCHEDULE
            .get(self.announcements)
            .is_some_and(|after| since.elapsed() >= *after)
    }

    fn record_removal(&mut self, result: &io::Result<()>) {
        *self = Assignment {
            removal_failed: result.is_err().then(Instant::now),
            ..Assignment::default()
        };
    }

    /// Records an attempt to add the address. A failure is retried with the next renewal.
    fn record_renewal(&mut self) {
        let now = Instant::now();
        let since = *self.since.get_or_insert(now);
        self.last = Some(now);
        if self.is_announcement_due(since) {
            self.announcements += 1;
        }
    }
}

async fn run_blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work)
        .await
        .map_err(io::Error::other)?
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

/// Returns a capability that adding or announcing an address needs, and that `status`, the text of `/proc/self/status`,
/// does not list.
fn missing_capability(status: &str) -> Option<&'static str> {
    let effective = status.lines().find_map(|line| line.strip_prefix("CapEff:"))?;
    let effective = u64::from_str_radix(effective.trim(), 16).ok()?;
    let needed = [(12, "CAP_NET_ADMIN"), (13, "CAP_NET_RAW")];
    let missing = needed.into_iter().find(|(bit, _)| effective & (1 << bit) == 0);
    missing.map(|(_, name)| name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failed_removal_is_retried_until_it_succeeds() {
        let mut assignment = Assignment::default();
        assignment.record_renewal();
        assignment.record_removal(&Err(io::Error::other("failed")));
        assert!(assignment.removal_failed.is_some());
        assignment.removal_failed = Instant::now().checked_sub(RENEW_INTERVAL);
        assert!(assignment.is_removal_due());
        assignment.record_removal(&Ok(()));
        assert!(assignment.removal_failed.is_none() && !assignment.is_removal_due());
    }

    #[test]
    fn both_network_capabilities_are_needed() {
        assert_eq!(missing_capability("CapEff:\t0000000000003000\n"), None);
        assert_eq!(
            missing_capability("CapEff:\t0000000000001000\n"),
            Some("CAP_NET_RAW")
        );
        assert_eq!(
            missing_capability("CapEff:\t0000000000000000\n"),
            Some("CAP_NET_ADMIN")
        );
    }
}
