//! Handles the requests that move writes between two sites (clusters), and reports the status of a standby cluster.
//!
//! A standby cluster is a read-only cluster that replicates from another one. `state.following` is set in it, and
//! `state.creator` is the node that streams from the other site. `pgctl site follow` turns a cluster into a standby
//! cluster, and `pgctl site promote` makes it writable.
//!
//! The checks here keep both commands from losing WAL or leaving two writable sites. They query the other site's
//! servers (`probe_site`) and compare their WAL positions with this cluster's (`ours`). PostgreSQL's `system_id` shows
//! whether those servers have copies of the same database.

use super::control_service::ControlService;
use super::errors::{conflict, from_propose_error, invalid};
use super::validate_request::previous_result;
use agent_ports::Overview;
use agent_ports::source_conninfo;
use agent_ports::wall_time;

use agent_core::cluster::{ClusterState, Command, SiteCommand, SitePhase, SourceSite, TARGET_MAX_AGE};
use agent_core::ids::{NodeId, RequestId};
use agent_core::site_handover::{self, Obstacle, RemoteServer};
use agent_core::view::{ClusterView, Server, StandbyView};
use pg_formats::Position;
use proto::control as wire;
use std::time::{Duration, Instant};
use tonic::{Response, Status};

/// How long the other site may take to receive the WAL that exists when `site follow` is requested.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);
/// That wait ends early if the other site receives no WAL for this long.
const CATCH_UP_STALL: Duration = Duration::from_secs(10);
/// The default of `fencing.suspend_s`. A suspended primary refuses connections, but may resume.
const DEFAULT_SUSPENSION: Duration = Duration::from_secs(10);
/// How long a server may need beyond its suspension to accept connections again.
const RESTART_GRACE: Duration = Duration::from_secs(2);
const POLL: Duration = Duration::from_millis(200);

/// Handles one of three requests:
///
/// * With `verify_handover`, it only verifies that the site in `follow` has all of this cluster's WAL.
/// * Otherwise, if `follow` has a connection string, this cluster starts to follow that site.
/// * Otherwise this cluster is promoted.
pub(super) async fn handle_command(
    service: &ControlService,
    request: RequestId,
    message: &wire::DirectSiteRequest,
) -> Result<Response<wire::Change>, Status> {
    let state = service.consensus.state();
    // `--force` (`even_if_it_serves`) skips the checks, and so does a repeated request that already has a result.
    let needs_checks = !message.even_if_it_serves && previous_result(&state, &request)?.is_none();
    if message.verify_handover {
        let site = parse_site(message)?;
        verify_handover(service, &state, site).await?;
        return Ok(Response::new(wire::Change { changed: false }));
    }
    let command = if message.follow.is_empty() {
        if needs_checks {
            check_promotion(service, &state).await?;
        }
        // This command promotes the cluster.
        SiteCommand::TakeOver
    } else {
        let site = parse_site(message)?;
        // A cluster that already follows a site has no writes to hand over.
        if needs_checks && state.following.is_none() {
            check_other_site_keeps_up(service, &state, &site).await?;
        }
        SiteCommand::Follow { site }
    };
    service
        .change(Command::Site {
            request: Some(request),
            action: command,
            at: wall_time::stamp(),
        })
        .await
}

fn parse_site(message: &wire::DirectSiteRequest) -> Result<SourceSite, Status> {
    source_conninfo::parse(&message.follow, &message.slot).map_err(|why| {
        invalid(
            "not-a-site",
            why.to_string(),
            "Specify a connection string for the servers of the source cluster.",
        )
    })
}

/// Returns the WAL position in the last report of `node`, however old. Each entry of `reports` pairs a time with the
/// report.
fn position(view: &ClusterView, node: NodeId) -> Option<Position> {
    view.reports.get(&node)?.1.pg.as_ref()?.position()
}

/// Refuses a promotion while the other site may accept writes, or while WAL is known to exist that it would lose.
async fn check_promotion(service: &ControlService, state: &ClusterState) -> Result<(), Status> {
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
    // The other site must neither accept writes nor be further ahead. An active stream from it counts as a running
    // primary there.
    if local.streams_from_other_site() {
        return Err(promotion_refusal(Obstacle::Primary(following.site.to_string())));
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

    fn streams_from_other_site(&self) -> bool {
        self.state.creator.is_some_and(|node| self.is_running(node))
            && receiving_standby(self.state, self.view).is_some_and(is_streaming)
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
        // The remaining obstacles are reported as a risk that the other site accepts writes.
        _ => conflict(
            "other-site-serves",
            obstacle.to_string(),
            "Run \"pgctl site follow\" on the other cluster, or stop its agents and servers. \
             To accept two primaries, use --force.",
        ),
    }
}

/// Runs before the primary stops to follow `site`. Fails unless that site is keeping up or has already been promoted.
async fn check_other_site_keeps_up(
    service: &ControlService,
    state: &ClusterState,
    site: &SourceSite,
) -> Result<(), Status> {
    let view = service.overview.view();
    // `holder` is the primary. If it has no known position, it is not running, so this request interrupts no writes.
    // `verify_handover` still checks the WAL afterward.
    let (Some(system_id), Some(ours)) = (
        state.system_id,
        state.holder.and_then(|node| position(&view, node)),
    ) else {
        return Ok(());
    };
    let started = Instant::now();
    // The furthest WAL position that the other site has reported, and when that last advanced.
    let (mut furthest_position, mut advanced_at) = (None, started);
    loop {
        let remote_servers = service.server.probe_site(site.clone()).await;
        let verdict = site_handover::has_received(system_id, ours, &remote_servers);
        if let Err(Obstacle::SuccessorBehind { theirs, .. }) = &verdict
            && Some(*theirs) > furthest_position
        {
            furthest_position = Some(*theirs);
            advanced_at = Instant::now();
        }
        let may_catch_up = advanced_at.elapsed() < CATCH_UP_STALL && started.elapsed() < CATCH_UP_TIMEOUT;
        match verdict {
            Ok(()) => return Ok(()),
            // The other site has already been promoted.
            Err(_) if site_handover::has_primary(system_id, &remote_servers) => return Ok(()),
            Err(_) if may_catch_up => tokio::time::sleep(POLL).await,
            Err(obstacle) => {
                return Err(conflict(
                    "other-site-not-ready",
                    obstacle.to_string(),
                    "The primary is still running. Check \"pgctl site status\" on the other cluster, and that its \
                     pg_hba.conf accepts replication from this site. To stop writes here regardless, use --force.",
                ));
            }
        }
    }
}

/// Runs after the primary has stopped. Verifies that the other site has all of its WAL.
async fn verify_handover(
    service: &ControlService,
    state: &ClusterState,
    site: SourceSite,
) -> Result<(), Status> {
    let incomplete = |why: String| {
        conflict(
            "handover-incomplete",
            format!("could not verify that the other site has all commits: {why}"),
            "Neither site accepts writes. Run \"pgctl site promote\" on this cluster to resume writes here.",
        )
    };
    // If the other site has already been promoted, there is nothing left to verify.
    let remote_servers = service.server.probe_site(site).await;
    if state
        .system_id
        .is_some_and(|system_id| site_handover::has_primary(system_id, &remote_servers))
    {
        return Ok(());
    }
    let view = service.overview.view();
    match state.system_id.zip(former_primary_end(state, &view)) {
        Some((system_id, end)) => site_handover::has_received(system_id, end, &remote_servers)
            .map_err(|why| incomplete(why.to_string())),
        None => Err(incomplete(
            "the former primary has not restarted as a standby".to_owned(),
        )),
    }
}

/// Returns the final end of the former primary's WAL, which it reports only once it has restarted as a standby.
fn former_primary_end(state: &ClusterState, view: &ClusterView) -> Option<Position> {
    // The history lists the cluster's primaries, each as the `holder` of an entry.
    let former_primary = state.history.back()?.holder;
    let (_, report) = view.reports.get(&former_primary)?;
    match &report.pg.as_ref()?.server {
        Server::Standby(standby) => Some(standby.position),
        _ => None,
    }
}

fn is_streaming(standby: &StandbyView) -> bool {
    standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
}

/// The standby that receives from the other site.
fn receiving_standby<'a>(state: &ClusterState, view: &'a ClusterView) -> Option<&'a StandbyView> {
    let (_, report) = view.reports.get(&state.creator?)?;
    match &report.pg.as_ref()?.server {
        Server::Standby(standby) => Some(standby),
        _ => None,
    }
}

/// Returns the status of this cluster as a standby cluster, or `None` if it is not one.
pub(super) fn describe(state: &ClusterState, view: &ClusterView) -> Option<wire::Site> {
    let following = state.following.as_ref()?;
    let receiving_standby = receiving_standby(state, view);
    Some(wire::Site {
        follows: following.site.to_string(),
        phase: following.phase.name().to_owned(),
        // The node that streams from the other site.
        lead: state.creator.map(|node| state.name_of(node)).unwrap_or_default(),
        streams: receiving_standby.is_some_and(is_streaming),
        lsn: receiving_standby
            .map(|standby| standby.position.lsn.to_string())
            .unwrap_or_default(),
        replay_age_ms: receiving_standby.and_then(|standby| standby.replay_age_ms),
        ..Default::default()
    })
}
