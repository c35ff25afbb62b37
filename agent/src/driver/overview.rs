//! Keeps the latest status report that each node has sent, and serves the API's view of the cluster.
//!
//! That view includes the *reasons* that `pgctl explain` shows: the checks that the latest decision evaluated.
//! Cluster-wide decisions are made by the *coordinator* on the Raft leader, so other nodes fetch those reasons from
//! there.

use super::Clock;
use super::coordinator::Coordinator;
use super::node::Node;
use super::peers::{Peers, call_with_timeout, envelope};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, NodeReport};
use agent_ports::{Overview, ProposeError};
use futures::future::BoxFuture;
use proto::supervision::ExplainRequest;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;
use tokio::sync::watch;

/// The latest report of each node, shared by the reporter, the coordinator and the API. Cheap to clone.
#[derive(Clone)]
pub struct Reports {
    clock: Clock,
    view: Arc<Mutex<Arc<ClusterView>>>,
    /// A counter that is incremented to wake watchers.
    arrived: watch::Sender<u64>,
}

impl Reports {
    #[must_use]
    pub fn new(clock: Clock) -> Reports {
        Reports {
            clock,
            view: Arc::default(),
            arrived: watch::channel(0).0,
        }
    }

    /// Stores a report that was made `age` ago, unless a newer one exists.
    pub fn record(&self, report: NodeReport, age: Duration) {
        if self.insert(report, age) {
            self.notify_watchers();
        }
    }

    /// Stores this node's current report without notifying watchers.
    pub(super) fn record_own(&self, own_report: NodeReport) {
        self.insert(own_report, Duration::ZERO);
    }

    /// Stores `report` and returns true, unless the stored one is more recent or comes from a later start of that agent
    /// (`incarnation`).
    fn insert(&self, report: NodeReport, age: Duration) -> bool {
        let now = self.clock.now();
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        let at = MonoTime(now.0.saturating_sub(age));
        let mut view = self.view.lock().unwrap_or_else(PoisonError::into_inner);
        let stored = view.reports.get(&report.node);
        if stored.is_some_and(|(stored_at, old)| old.incarnation > report.incarnation || *stored_at > at) {
            return false;
        }
        Arc::make_mut(&mut view)
            .reports
            .insert(report.node, (at, report.into()));
        true
    }

    pub(super) fn notify_watchers(&self) {
        self.arrived.send_modify(|count| *count += 1);
    }

    /// Returns a receiver that changes with every new report. It misses none that arrive while it is not waiting.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<u64> {
        self.arrived.subscribe()
    }

    /// Drops the reports of nodes that are no longer members.
    pub fn retain_members(&self, is_member: impl Fn(NodeId) -> bool) {
        let mut view = self.view.lock().unwrap_or_else(PoisonError::into_inner);
        if view.reports.keys().any(|node| !is_member(*node)) {
            Arc::make_mut(&mut view)
                .reports
                .retain(|node, _| is_member(*node));
        }
    }

    /// Returns a snapshot of all reports.
    #[must_use]
    pub fn view(&self) -> Arc<ClusterView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Returns the age of a node's report.
    #[must_use]
    pub fn age(&self, node: NodeId) -> Option<Duration> {
        let now = self.clock.now();
        self.view().reports.get(&node).map(|(at, _)| now.since(*at))
    }
}

/// The driver's implementation of [`Overview`], for the API.
pub struct DriverOverview {
    node: Arc<Node>,
    coordinator: Arc<Coordinator>,
    peers: Peers,
}

/// How long the Raft leader may take to return its reasons.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(2);

impl DriverOverview {
    #[must_use]
    pub fn new(node: Arc<Node>, coordinator: Arc<Coordinator>) -> DriverOverview {
        DriverOverview {
            peers: Peers::new(&node.connector),
            node,
            coordinator,
        }
    }

    async fn fetch_leader_reasons(&self) -> Result<Vec<Reason>, ProposeError> {
        if self.node.consensus.leads() {
            return Ok(self.coordinator.reasons());
        }
        let no_leader = |detail: String| ProposeError::NoLeader {
            waited: EXPLAIN_TIMEOUT,
            detail,
        };
        let leader = self.node.consensus.raft_leader();
        let leader = leader.ok_or_else(|| no_leader("this node knows of no Raft leader".to_owned()))?;
        let state = self.node.consensus.state();
        let client = self.peers.client(&state, leader);
        let mut client =
            client.ok_or_else(|| no_leader(format!("the address of node {leader} is unknown")))?;
        let request = ExplainRequest {
            envelope: Some(envelope(&state, self.node.id(), leader)),
        };
        let reply = call_with_timeout(EXPLAIN_TIMEOUT, client.explain(request))
            .await
            .map_err(|error| no_leader(error.to_string()))?;
        if !reply.leads {
            return Err(no_leader(format!(
                "node \"{}\" is no longer the Raft leader",
                state.name_of(leader)
            )));
        }
        serde_json::from_slice(&reply.reasons).map_err(|error| no_leader(error.to_string()))
    }
}

impl Overview for DriverOverview {
    fn view(&self) -> ClusterView {
        self.node.reports.view().as_ref().clone()
    }

    fn report_age(&self, node: NodeId) -> Option<Duration> {
        self.node.reports.age(node)
    }

    fn explain(&self) -> BoxFuture<'_, Result<Vec<Reason>, ProposeError>> {
        Box::pin(self.fetch_leader_reasons())
    }

    fn explain_node(&self) -> Vec<Reason> {
        self.node.explain()
    }
}
