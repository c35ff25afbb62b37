//! Checks that `pgctl site promote` neither loses WAL nor leaves two writable sites (clusters).
//!
//! This cluster is a standby cluster: it replicates from the *other site*, as `state.following` records.
//! `state.creator` is the node that streams from there. The check queries the other site's servers (`probe_site`), and
//! compares their WAL positions with `ours`, the position of the node that would be promoted. PostgreSQL's `system_id`
//! shows whether those servers have copies of the same database.

use super::{POLL, position, receiving_standby};
use crate::control_service::ControlService;
use crate::errors::{conflict, from_propose_error};
use agent_core::cluster::{ClusterState, Command, SiteCommand, SitePhase, SourceSite, TARGET_MAX_AGE};
use agent_core::ids::NodeId;
use agent_core::site_handover::{self, Obstacle, RemoteServer};
use agent_core::view::ClusterView;
use agent_ports::{Overview, wall_time};
use pg_formats::Position;
use std::time::{Duration, Instant};
use tonic::Status;

/// The default of `fencing.suspend_s`. A suspended primary refuses connections, but may resume.
const DEFAULT_SUSPENSION: Duration = Duration::from_secs(10);

/// How long a server may need beyond its suspension to accept connections again.
const RESTART_GRACE: Duration = Duration::from_secs(2);

/// Refuses a promotion while the other site may accept writes, or while WAL is known to exist that it would lose.
pub(super) async fn check_promotion(service: &ControlService, state: &ClusterState) -> Result<(), Status> {
    let following = state
        .following
        .as_ref()
        .filter(|it| it.phase == SitePhase::Following);
    let (Some(following), Some(system_id)) = (following, state.system_id) else {
        return require_repeated_promotion(state);
    };
    let remote_servers = probe_until_settled(service, &following.site).await;
    let view = service.overview.view();
    let local = LocalSite {
        state,
        view: &view,
        overview: service.overview.as_ref(),
    };
    // The comparison needs both a candidate here and a probe result from the other site.
    let Some(ours) = local.candidate_position().filter(|_| !remote_servers.is_empty()) else {
        return Err(conflict(
            "site-not-ready",
            "could not compare the two sites: no eligible node of this cluster has a running standby and a current agent",
            "Check the nodes with \"pgctl list\".",
        ));
    };
    // The other site must neither accept writes nor be further ahead. An active stream from it means one of the two.
    if local.streams_from_other_site() {
        let upstream = receiving_standby(state, &view).and_then(|it| it.upstream.as_ref());
        let address = upstream.map_or_else(
            || following.site.to_string(),
            |it| format!("{}:{}", it.host, it.port),
        );
        let obstacle = site_handover::stream_obstacle(address, &remote_servers);
        return Err(promotion_refusal(obstacle));
    }
    site_handover::may_promote(system_id, ours, &remote_servers).map_err(promotion_refusal)?;
    local.require_none_ahead(ours).map_err(promotion_refusal)?;
    local.require_known_positions().map_err(promotion_refusal)
}

/// Checks a promotion of a cluster that is not following the other site, so that the two cannot be compared.
///
/// The state machine accepts this only as the repetition of a promotion that has been checked. A copy of it is asked,
/// because the real one may be ready to promote by the time that it gets the unchecked request.
fn require_repeated_promotion(state: &ClusterState) -> Result<(), Status> {
    let promotion = Command::Site {
        request: None,
        action: SiteCommand::TakeOver,
        at: wall_time::stamp(),
    };
    let outcome = state.clone().apply(&promotion);
    outcome.map(drop).map_err(|it| from_propose_error(it.into()))
}

/// Probes the other site's servers. If they may only be suspended or restarting, gives them time to return.
async fn probe_until_settled(service: &ControlService, site: &SourceSite) -> Vec<RemoteServer> {
    // That site's `suspend_s` cannot be queried, so this node's stands in for it.
    let deadline = Instant::now() + service.server.suspension_time().max(DEFAULT_SUSPENSION) + RESTART_GRACE;
    loop {
        let remote_servers = service.server.probe_site(site.clone()).await;
        if !site_handover::may_be_restarting(&remote_servers) || Instant::now() >= deadline {
            return remote_servers;
        }
        tokio::time::sleep(POLL).await;
    }
}

/// What this agent knows about the nodes of its own standby cluster.
struct LocalSite<'a> {
    state: &'a ClusterState,
    view: &'a ClusterView,
    overview: &'a dyn Overview,
}

impl LocalSite<'_> {
    fn is_running(&self, node: NodeId) -> bool {
        self.overview
            .report_age(node)
            .is_some_and(|age| age <= TARGET_MAX_AGE)
    }

    /// Any connected WAL receiver shows that the source is alive, even one whose stream is of no use.
    fn streams_from_other_site(&self) -> bool {
        self.state.creator.is_some_and(|node| self.is_running(node))
            && receiving_standby(self.state, self.view)
                .and_then(|it| it.receiver.as_ref())
                .is_some_and(|it| it.streaming || it.connected)
    }

    /// Lists the data nodes whose WAL position is known.
    fn positions(&self) -> Vec<(Position, NodeId)> {
        let members = self.state.data_members();
        members
            .filter_map(|(node, _)| Some((position(self.view, node)?, node)))
            .collect()
    }

    /// Returns the WAL position of the node that would be promoted: the most advanced one that may be promoted
    /// automatically. If tags exclude all nodes, it is the node that streams from the other site, as in the actual
    /// promotion.
    fn candidate_position(&self) -> Option<Position> {
        let state = self.state;
        let mut candidates = self.positions();
        candidates.retain(|(_, node)| {
            let is_excluded = state.fenced.contains_key(node) || state.maintenance.contains(node);
            self.is_running(*node) && !is_excluded
        });
        let promotable = candidates
            .iter()
            .filter(|(_, node)| state.no_failover_reason(*node).is_none());
        let receiving = candidates.iter().find(|(_, node)| state.creator == Some(*node));
        promotable.max().or(receiving).map(|(at, _)| *at)
    }

    /// Fails if another local node is further ahead than `ours`.
    fn require_none_ahead(&self, ours: Position) -> Result<(), Obstacle> {
        match self.positions().into_iter().max() {
            Some((theirs, node)) if site_handover::is_behind(ours, theirs) => {
                let server = format!("node \"{}\"", self.state.name_of(node));
                Err(Obstacle::MissingWal { server, theirs, ours })
            }
            _ => Ok(()),
        }
    }

    /// Fails if a running node's position is unknown, because it may have WAL that the promotion would lose. A node
    /// whose WAL is known to have `diverged` from the cluster's history is ignored.
    fn require_known_positions(&self) -> Result<(), Obstacle> {
        for (node, _) in self.state.data_members() {
            let pg = self
                .view
                .reports
                .get(&node)
                .and_then(|(_, report)| report.pg.as_ref());
            let position_is_unknown =
                pg.is_none_or(|pg| pg.diverged.is_none() && site_handover::has_unknown_wal(&pg.server));
            if position_is_unknown && self.is_running(node) {
                return Err(Obstacle::UnknownPosition(self.state.name_of(node)));
            }
        }
        Ok(())
    }
}

/// Turns an obstacle to the promotion into an error with a hint.
fn promotion_refusal(obstacle: Obstacle) -> Status {
    match obstacle {
        Obstacle::UnknownPosition(_) => conflict(
            "site-not-ready",
            obstacle.to_string(),
            "Check the node with \"pgctl explain\", and retry when its server is running. \
             To discard any transactions that only this node has, use --force.",
        ),
        Obstacle::MissingWal { .. } => conflict(
            "site-lacks-wal",
            obstacle.to_string(),
            "Start the node that is ahead, or promote the other site and let this one catch up. \
             To discard the missing transactions, use --force.",
        ),
        Obstacle::Fetching(_) => conflict(
            "site-lacks-wal",
            obstacle.to_string(),
            "Repeat this command when the WAL has arrived. To discard the missing transactions, use --force.",
        ),
        // The remaining obstacles are reported as a risk that the other site accepts writes.
        _ => conflict(
            "other-site-serves",
            obstacle.to_string(),
            "Run \"pgctl site follow\" on the other cluster, or stop its agents and servers. \
             To accept two primaries, use --force.",
        ),
    }
}
