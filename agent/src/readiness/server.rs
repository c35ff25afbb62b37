//! The takeover checks of a data node's server: could it be promoted now, and serve the primary's clients?
//!
//! Each server publishes a `ServerProfile` of its libraries, locales, client authentication and integrations. A standby
//! compares its own with the primary's. The primary instead reports its *outage risks*: conditions that will stop it
//! later.
//!
//! `Cached::get(key, files, check)` repeats `check` only if `key` or one of the files has changed, or the result is too
//! old. `afresh` discards cached results. `state.holder` is the primary.

use super::Group;
use crate::driver::node::Node;
use agent_config::HookEvent;
use agent_config::NodeConfig;
use agent_core::cluster::{ClusterState, SwitchoverPhase, UpgradePhase};
use agent_core::outage_risks::{PrimaryFacts, unknown_risks};
use agent_core::readiness::{
    Check, Problem, Readiness, ServerProfile, check_integration, check_slots, is_compared_with,
};
use agent_core::shared::Shared;
use agent_core::view::{ClusterView, PgObservation, Server};
use agent_postgres::{Cached, Instance, ReplayMonitor, ServerChecks, primary_facts};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::runtime::Handle;

/// The feature level from which the parameters in `postgresql.conf` are compared between nodes.
const FILE_PARAMETERS_LEVEL: u64 = 6;
pub(super) const NAME: &str = "ready-server";
/// How long a change of primary can postpone the checks.
const MAX_POSTPONEMENT: Duration = Duration::from_millis(500);
const POSTPONEMENT_POLL: Duration = Duration::from_millis(20);
/// How often a primary is examined for outage risks.
const RISK_INTERVAL: Duration = Duration::from_secs(10);
/// How long that examination may fail before it is reported.
const RISK_FAILURE_GRACE: Duration = Duration::from_secs(30);

pub(super) struct ServerGroup {
    instance: Instance,
    runtime: Handle,
    checks: ServerChecks,
    replay: ReplayMonitor,
    /// What the outage risks of a primary are computed from.
    facts: Cached<PrimaryFacts>,
    facts_failing_since: Option<Instant>,
    /// The checks of the integrations that this node has configured to route clients.
    integrations: Vec<Check>,
    /// The last known profile of the primary. It remains the standard during a failover.
    primary: Option<Shared<ServerProfile>>,
    /// When the change of primary that is in progress was first seen.
    change_seen: Option<Instant>,
}

impl ServerGroup {
    pub(super) fn new(instance: &Instance, config: &NodeConfig) -> ServerGroup {
        let has_promotion_hook = config
            .hooks
            .iter()
            .any(|hook| hook.on.contains(&HookEvent::Promotion));
        let integrations = [
            (!config.poolers.is_empty()).then_some(Check::Poolers),
            config.addresses.is_some().then_some(Check::VirtualIp),
            has_promotion_hook.then_some(Check::Hooks),
        ];
        ServerGroup {
            instance: instance.clone(),
            runtime: Handle::current(),
            checks: ServerChecks::new(instance.clone(), Handle::current()),
            replay: ReplayMonitor::default(),
            facts: Cached::new(RISK_INTERVAL),
            facts_failing_since: None,
            integrations: integrations.into_iter().flatten().collect(),
            primary: None,
            change_seen: None,
        }
    }

    /// Waits briefly for a change of primary to finish. Each of its steps rewrites the configuration, and the trial
    /// start that follows would take CPU time and disk flushes from the promotion.
    fn yield_to_change_of_primary(&mut self, node: &Node) {
        while is_primary_changing(node) {
            if self.change_seen.get_or_insert_with(Instant::now).elapsed() >= MAX_POSTPONEMENT {
                return;
            }
            std::thread::sleep(POSTPONEMENT_POLL);
        }
        self.change_seen = None;
    }

    /// Updates and returns the profile that this node must match. Returns `None` if it is not compared with a primary,
    /// and fails if the primary's profile is not known yet.
    fn primary_profile(
        &mut self,
        node: &Node,
        state: &ClusterState,
        view: &ClusterView,
    ) -> Result<Option<Shared<ServerProfile>>, Problem> {
        let Some(holder) = state.holder else {
            return Ok(self.primary.clone());
        };
        let report = view.reports.get(&holder).map(|(_, report)| report);
        // An agent without takeover checks never reports a profile.
        let is_older_agent = report.is_some_and(|it| it.readiness.is_none());
        if !is_compared_with(state, node.id(), holder) || is_older_agent {
            self.primary = None;
            return Ok(None);
        }
        if let Some(profile) = report.and_then(|report| report.profile.clone()) {
            self.primary = Some(profile);
        }
        match &self.primary {
            Some(profile) => Ok(Some(profile.clone())),
            None => Err(Problem::unknown("the primary has not reported its configuration")),
        }
    }

    /// Updates the outage risks. A primary that does not answer keeps its last ones, and is reported by the probes.
    fn check_primary(&mut self, node: &Node, state: &ClusterState, pg: Option<&PgObservation>) {
        if state.holder != Some(node.id()) || state.is_standby_cluster() {
            self.facts_failing_since = None;
            return node.readiness.set_risks(NAME, Vec::new());
        }
        let Some(pg) = pg.filter(|pg| matches!(pg.server, Server::Primary(_))) else {
            return;
        };
        let query = || primary_facts(&self.instance, &self.runtime, node.archive.get().is_some());
        match self.facts.get(state.epoch, Vec::new, query) {
            Ok(facts) => {
                self.facts_failing_since = None;
                let facts = PrimaryFacts {
                    slot_budget_bytes: state.settings.slot_budget_bytes,
                    free_bytes: pg.probes.wal_disk().and_then(|disk| disk.free_bytes),
                    ..facts.clone()
                };
                node.readiness.set_risks(NAME, facts.risks());
            }
            Err(Problem::Unknown { why } | Problem::Failed { cause: why, .. }) => {
                if self
                    .facts_failing_since
                    .get_or_insert_with(Instant::now)
                    .elapsed()
                    >= RISK_FAILURE_GRACE
                {
                    node.readiness.set_risks(NAME, vec![unknown_risks(&why)]);
                }
            }
        }
    }

    /// Records whether this standby replays WAL, and has copies of the primary's replication slots.
    fn check_standby(
        &mut self,
        node: &Node,
        state: &ClusterState,
        server: &Server,
        readiness: &mut Readiness,
    ) {
        let (replay, slots) = match server {
            Server::Primary(_) => return,
            // A restore pauses replay at its target.
            _ if state.restores.running.is_some() => return,
            Server::Standby(standby) => (
                self.replay.check(&self.instance, &self.runtime, standby),
                check_slots(state, &node.reports.view(), node.id()),
            ),
            _ => {
                let unknown = Err(Problem::unknown(match server.answers_queries() {
                    true => "the server is still replaying its local WAL",
                    false => "the server is not running as a standby",
                }));
                (unknown.clone(), unknown)
            }
        };
        readiness.record(Check::Replay, replay);
        readiness.record(Check::Slots, slots);
    }

    /// Publishes the parameters that the server's own files set, so that they can be compared between nodes.
    fn publish_file_parameters(&mut self, node: &Node, state: &ClusterState, server: &Server) {
        // A data directory that is being copied or restored does not have its final settings yet.
        let running = node.server.as_ref().filter(|_| server.answers_queries());
        // Older agents report only the values from ALTER SYSTEM, and would seem to differ.
        let parameters = running.map(|it| match state.level >= FILE_PARAMETERS_LEVEL {
            true => self.checks.file_parameters(),
            false => it.instance.user_settings().alter_system_values(),
        });
        node.readiness.set_alter_system(parameters);
    }

    /// Checks that this node has each integration with which the primary routes its clients.
    fn compare_integrations(
        &self,
        node: &Node,
        state: &ClusterState,
        primary: &ServerProfile,
        readiness: &mut Readiness,
    ) {
        // Another site may route its clients in another way.
        if state
            .holder
            .is_some_and(|holder| state.in_different_sites(node.id(), holder))
        {
            return;
        }
        for check in &primary.integrations {
            readiness.record(*check, check_integration(*check, &self.integrations, primary));
        }
    }
}

/// Returns whether the old primary is stopping for a switchover, this node has pledged, the new primary does not
/// accept writes yet, or an upgrade is switching the clients.
fn is_primary_changing(node: &Node) -> bool {
    let state = node.consensus.state();
    let is_stopping = state
        .switchover
        .as_ref()
        .is_some_and(|it| it.phase == SwitchoverPhase::Stopping);
    let phase = state.upgrade.as_ref().map(|upgrade| upgrade.phase);
    is_stopping
        || matches!(phase, Some(UpgradePhase::CuttingOver | UpgradePhase::RollingBack))
        || node.lease.status().pledge > state.epoch
        || (state.holder.is_some() && state.promotion.is_none())
}

impl Group for ServerGroup {
    fn name(&self) -> &'static str {
        NAME
    }

    fn run(&mut self, node: &Arc<Node>, afresh: bool) -> Readiness {
        if afresh {
            self.checks.clear();
            self.facts.clear();
        } else {
            self.yield_to_change_of_primary(node);
        }
        let pg = node.observed.borrow().as_ref().map(|(_, pg)| pg.clone());
        let server = pg.as_ref().map_or(&Server::NoData, |pg| &pg.server);
        let state = node.consensus.state();
        self.publish_file_parameters(node, &state, server);
        let primary = self.primary_profile(node, &state, &node.reports.view());
        let known_primary = primary.as_ref().ok().and_then(Option::as_deref);
        let mut readiness = Readiness::default();
        self.check_primary(node, &state, pg.as_deref());
        self.check_standby(node, &state, server, &mut readiness);
        let findings = self.checks.run(server, known_primary);
        readiness.merge(findings.readiness);
        // Without the primary's profile, the results of these comparisons are unknown.
        for check in [Check::Clients, Check::Libraries] {
            readiness.record(check, primary.clone().map(drop));
        }
        let Some(clients) = findings.clients else {
            let why = "the server has not confirmed its authentication files";
            readiness.record(Check::Clients, Err(Problem::unknown(why)));
            return readiness;
        };
        let members = state.members.values().filter_map(|member| member.server());
        let profile = ServerProfile {
            preloaded: findings.preloaded,
            libraries: findings.libraries,
            locales: findings.locales,
            restored_copy: findings.restored_copy,
            integrations: self.integrations.clone(),
            unreachable: node.readiness.unreachable(),
            database: node
                .server
                .as_ref()
                .map(|it| it.instance.sessions().database())
                .filter(|name| name != agent_postgres::DEFAULT_DATABASE),
            ..clients.profile(&members.map(|(host, _)| host).collect::<Vec<_>>())
        };
        if let Some(primary) = known_primary {
            readiness.record(Check::Clients, clients.compare(&profile, primary));
            readiness.record(Check::Configuration, profile.compare_isolation(primary));
            self.compare_integrations(node, &state, primary, &mut readiness);
        }
        node.readiness.set_profile(profile);
        readiness
    }
}
