//! The *takeover checks* of other systems, which a change of primary depends on: could this node pause the *poolers*
//! (PgBouncer), and power off another node through its *fence device* (STONITH)? They only ever query a status.
//!
//! Each `Group` runs on its own thread, once per round, and returns its results as a `Readiness`. `wait_for` blocks
//! that thread on a future. `Cached::get(key, files, check)` repeats `check` only if `key` or one of the files has
//! changed, or the result is too old. `afresh` discards cached results.

use super::Group;
use super::results::remedy;
use crate::driver::node::Node;
use crate::integrations::PoolerProbe;
use agent_core::cluster::StonithMode;
use agent_core::readiness::{Check, Problem, Readiness, Verdict};
use agent_fencing::{FenceDevice, FenceMethod};
use agent_postgres::{Cached, wait_for};
use futures::future::join_all;
use pg_client::Target;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// PgBouncer logs each failed login.
const POOLER_RETRY_INTERVAL: Duration = Duration::from_secs(3);
/// How often a working fence device is queried. Management controllers are slow and have few sessions.
const DEVICE_INTERVAL: Duration = Duration::from_secs(60);
/// How long a round may wait for fence devices. It must end before its results count as stale.
const DEVICE_TIMEOUT: Duration = Duration::from_secs(10);
/// A primary that has not reported for this long may be about to be powered off.
const PRIMARY_MAX_AGE: Duration = Duration::from_secs(1);

pub(super) struct PoolerChecks {
    runtime: Handle,
    probes: Vec<PoolerProbe>,
    /// The last failure, and when it occurred.
    failure: Option<(Instant, Problem)>,
}

impl PoolerChecks {
    pub(super) fn new(consoles: &[Target]) -> PoolerChecks {
        PoolerChecks {
            runtime: Handle::current(),
            probes: consoles.iter().cloned().map(PoolerProbe::new).collect(),
            failure: None,
        }
    }

    /// Repeats a failure for `POOLER_RETRY_INTERVAL`, and otherwise probes the poolers.
    fn check_unless_recently_failed(&mut self) -> Verdict {
        if let Some((at, problem)) = &self.failure
            && at.elapsed() < POOLER_RETRY_INTERVAL
        {
            return Err(problem.clone());
        }
        let verdict = self.check();
        self.failure = verdict.clone().err().map(|problem| (Instant::now(), problem));
        verdict
    }

    fn check(&mut self) -> Verdict {
        // The future must own the probes, so it returns them with the results.
        let mut probes = std::mem::take(&mut self.probes);
        let (probes, results) = wait_for(&self.runtime, async move {
            let results = join_all(probes.iter_mut().map(PoolerProbe::probe)).await;
            (probes, results)
        })?;
        self.probes = probes;
        let errors: Vec<String> = results
            .into_iter()
            .filter_map(|result| Some(result.err()?.to_string()))
            .collect();
        match errors.is_empty() {
            true => Ok(()),
            false => Err(Problem::failed(errors.join("; "), remedy(Check::Poolers))),
        }
    }
}

impl Group for PoolerChecks {
    fn name(&self) -> &'static str {
        "ready-poolers"
    }

    fn run(&mut self, _: &Arc<Node>, _afresh: bool) -> Readiness {
        let mut readiness = Readiness::default();
        readiness.record(Check::Poolers, self.check_unless_recently_failed());
        readiness
    }
}

/// Checks that this node could power off every other data node. Any node, even a witness, may coordinate a failover.
pub(super) struct DeviceChecks {
    runtime: Handle,
    /// The devices' programs and CA files. A change of one repeats the query.
    files: Vec<PathBuf>,
    status: Cached<()>,
    /// The latest result, which is repeated while the primary is silent.
    last: Readiness,
}

impl DeviceChecks {
    pub(super) fn new(devices: &[FenceDevice]) -> DeviceChecks {
        let file_of = |device: &FenceDevice| match &device.method {
            FenceMethod::Agent { program, .. } | FenceMethod::Command { program, .. } => {
                Some(program.clone())
            }
            FenceMethod::Http(call) => call.ca_file.clone(),
        };
        DeviceChecks {
            runtime: Handle::current(),
            files: devices.iter().filter_map(file_of).collect(),
            status: Cached::new(DEVICE_INTERVAL),
            last: Readiness::default(),
        }
    }
}

impl Group for DeviceChecks {
    fn name(&self) -> &'static str {
        "ready-devices"
    }

    fn run(&mut self, node: &Arc<Node>, afresh: bool) -> Readiness {
        if afresh {
            self.status.clear();
        }
        let state = node.consensus.state();
        if state.settings.stonith == StonithMode::None {
            self.last = Readiness::default();
            return Readiness::default();
        }
        // Leave the devices to a failover that may need them.
        let primary_age = state.holder.and_then(|holder| node.reports.age(holder));
        if primary_age.is_none_or(|age| age > PRIMARY_MAX_AGE) {
            return self.last.clone();
        }
        let others = state.data_members().filter(|(id, _)| *id != node.id());
        let names: Vec<String> = others.map(|(_, member)| member.name.clone()).collect();
        let timeout = Duration::from_millis(state.settings.stonith_deadline_ms).min(DEVICE_TIMEOUT);
        let query = || wait_for(&self.runtime, query_devices(node.clone(), names.clone(), timeout))?;
        let verdict = self.status.get(&names, || self.files.clone(), query).copied();
        self.last = Readiness::default();
        self.last.record(Check::Fencing, verdict);
        self.last.clone()
    }
}

async fn query_devices(node: Arc<Node>, names: Vec<String>, timeout: Duration) -> Verdict {
    // One at a time, because nodes may share a device that has a single session.
    for name in names {
        node.stonith.status(&name, timeout).await.map_err(|error| {
            Problem::failed(
                format!("could not query the power state of node \"{name}\": {error}"),
                format!(
                    "Fix the device or \"fencing.devices\" in node.toml, and run \"pgctl fence test {name}\"."
                ),
            )
        })?;
    }
    Ok(())
}
