//! Combines the latest results of the *takeover checks*, which tell whether this node could become the primary, into
//! those that the node reports. Each *group* of checks runs on its own thread, and publishes a `Readiness` here.
//!
//! The groups also leave other findings here for the status report: the server's *profile* (its libraries, locales and
//! client authentication, which standbys compare with the primary's), digests of the configuration, and outage risks.

use super::{local, server};
use crate::driver::Clock;
use agent_core::ids::NodeId;
use agent_core::readiness::{Check, Problem, Readiness, ServerProfile, Settling};
use agent_core::reason::Reason;
use agent_core::shared::Shared;
use agent_core::shared_config::ConfigDigests;
use agent_core::time::MonoTime;
use agent_postgres::ServerChecks;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;

/// The age at which a group's results become unknown.
const MAX_AGE: Duration = Duration::from_secs(12);

/// The results of the local node's takeover checks. No method blocks.
pub struct Results {
    clock: Clock,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    /// The latest results of each group, and when they were published.
    groups: BTreeMap<&'static str, (MonoTime, Readiness)>,
    /// The errors that occurred in actual use.
    errors: BTreeMap<Check, String>,
    settling: Settling,
    profile: Option<Shared<ServerProfile>>,
    config_digests: Option<Shared<ConfigDigests>>,
    /// The parameters from `ALTER SYSTEM`, or `None` while they are unknown.
    alter_system: Option<BTreeMap<String, String>>,
    /// See [`ServerProfile::unreachable`].
    unreachable: Vec<(NodeId, String)>,
    /// The conditions that will cause an outage, by the group that has found them.
    risks: BTreeMap<&'static str, Vec<Reason>>,
    recheck_requests: u64,
}

impl Results {
    /// Creates results in which the checks that apply to every witness or data node are unknown.
    #[must_use]
    pub fn new(clock: Clock, has_server: bool) -> Results {
        let results = Results {
            clock,
            inner: Mutex::default(),
        };
        let not_run = |checks: &[Check]| all_unknown(checks.iter().copied(), "the check has not run yet");
        results.publish(local::NAME, not_run(&[Check::StateVolume]));
        if has_server {
            results.publish(server::NAME, not_run(&ServerChecks::CHECKS));
        }
        results
    }

    /// Returns the results to report.
    #[must_use]
    pub fn current(&self) -> Readiness {
        let (mut inner, now) = (self.inner.lock(), self.clock.now());
        let latest = inner.combined(now);
        inner.settling.update(now, latest)
    }

    /// Makes `check` fail because of an `error` in actual use, until this is called with `None`.
    pub fn report_error(&self, check: Check, error: Option<String>) {
        let Some(error) = error else {
            self.inner.lock().errors.remove(&check);
            return;
        };
        let is_first = self.inner.lock().errors.insert(check, error.clone()).is_none();
        if is_first {
            tracing::warn!("{error}");
        }
    }

    /// Makes every group repeat its checks in its next round, whatever it has cached.
    pub fn recheck(&self) {
        self.inner.lock().recheck_requests += 1;
    }

    /// Returns the last known profile of the local server.
    #[must_use]
    pub fn profile(&self) -> Option<Shared<ServerProfile>> {
        self.inner.lock().profile.clone()
    }

    /// Returns the digests of the shared keys of `node.toml`, once the local checks have run.
    #[must_use]
    pub fn config_digests(&self) -> Option<Shared<ConfigDigests>> {
        self.inner.lock().config_digests.clone()
    }

    /// Returns the conditions of this node that will cause an outage.
    #[must_use]
    pub fn risks(&self) -> Vec<Reason> {
        self.inner.lock().risks.values().flatten().cloned().collect()
    }

    pub(super) fn set_risks(&self, group: &'static str, risks: Vec<Reason>) {
        self.inner.lock().risks.insert(group, risks);
    }

    pub(super) fn set_config_digests(&self, digests: Option<Shared<ConfigDigests>>) {
        self.inner.lock().config_digests = digests;
    }

    pub(super) fn alter_system(&self) -> Option<BTreeMap<String, String>> {
        self.inner.lock().alter_system.clone()
    }

    pub(super) fn set_alter_system(&self, parameters: Option<BTreeMap<String, String>>) {
        self.inner.lock().alter_system = parameters;
    }

    pub(super) fn set_profile(&self, profile: ServerProfile) {
        self.inner.lock().profile = Some(profile.into());
    }

    pub(super) fn unreachable(&self) -> Vec<(NodeId, String)> {
        self.inner.lock().unreachable.clone()
    }

    pub(super) fn set_unreachable(&self, unreachable: Vec<(NodeId, String)>) {
        let mut inner = self.inner.lock();
        if let Some(profile) = inner
            .profile
            .as_mut()
            .filter(|profile| profile.unreachable != unreachable)
        {
            profile.unreachable.clone_from(&unreachable);
        }
        inner.unreachable = unreachable;
    }

    pub(super) fn recheck_requests(&self) -> u64 {
        self.inner.lock().recheck_requests
    }

    /// Replaces the results of `group`, and returns whether they have changed.
    pub(super) fn publish(&self, group: &'static str, results: Readiness) -> bool {
        let previous = self
            .inner
            .lock()
            .groups
            .insert(group, (self.clock.now(), results.clone()));
        previous.is_none_or(|(_, previous)| previous != results)
    }
}

impl Inner {
    fn combined(&self, now: MonoTime) -> Readiness {
        let mut combined = Readiness::default();
        for (published, group) in self.groups.values() {
            let checks = group.results.iter().map(|result| result.check);
            let group = match now.since(*published) > MAX_AGE {
                true => all_unknown(
                    checks,
                    "the check does not finish; a disk or a device may be hung",
                ),
                false => group.clone(),
            };
            combined.merge(group);
        }
        for (check, error) in &self.errors {
            combined.record(*check, Err(Problem::failed(error, remedy(*check))));
        }
        combined
    }
}

fn all_unknown(checks: impl Iterator<Item = Check>, why: &str) -> Readiness {
    let mut readiness = Readiness::default();
    checks.for_each(|check| readiness.record(check, Err(Problem::unknown(why))));
    readiness
}

/// Returns the remedy for an error in the use of what `check` covers.
pub(super) fn remedy(check: Check) -> &'static str {
    match check {
        Check::Poolers => "Start PgBouncer, or correct \"poolers.pgbouncer\" in node.toml.",
        Check::VirtualIp => {
            "Fix the cause, or correct the [address] section of node.toml and reload the agent."
        }
        Check::Hooks => {
            "Fix the program, and run it manually. The next event or a restart of the agent clears this."
        }
        Check::StateVolume => {
            "Check that the volume has free space, and that the agent may write to the directory."
        }
        _ => "Check the agent's log.",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stale_results_are_unknown() {
        let mut passed = Readiness::default();
        passed.record(Check::Tls, Ok(()));
        let mut inner = Inner::default();
        inner.groups.insert("group", (MonoTime(0), passed.clone()));
        assert_eq!(inner.combined(MonoTime(5_000)), passed);
        assert_eq!(inner.combined(MonoTime(60_000)).unknowns().count(), 1);
    }
}
