//! Handles the requests that move writes between two sites (clusters), and reports the status of a standby cluster.
//!
//! A standby cluster is a read-only cluster that replicates from another one. `state.following` is set in it, and
//! `state.creator` is the node that streams from the other site. `pgctl site follow` turns a cluster into a standby
//! cluster, and `pgctl site promote` makes it writable.
//!
//! The submodules `handover` and `promotion` keep these commands from losing WAL or leaving two writable sites.

mod handover;
mod promotion;

use super::control_service::ControlService;
use super::errors::invalid;
use super::validate_request::previous_result;
use agent_core::cluster::{ClusterState, Command, SiteCommand, SourceSite};
use agent_core::ids::{NodeId, RequestId};
use agent_core::view::{ClusterView, Server, StandbyView};
use agent_ports::{source_conninfo, wall_time};
use handover::{check_new_source, check_other_site_keeps_up, verify_handover};
use pg_formats::Position;
use promotion::check_promotion;
use proto::control as wire;
use std::time::Duration;
use tonic::{Response, Status};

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
        if needs_checks {
            match &state.following {
                None => check_other_site_keeps_up(service, &state, &site).await?,
                // A cluster that already follows a site has no writes to hand over.
                Some(following) => check_new_source(service, &following.site, &site).await?,
            }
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
