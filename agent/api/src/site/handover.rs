//! Checks that `pgctl site follow` loses no WAL when this cluster hands its writes over to the *other site* (cluster).
//!
//! `check_other_site_keeps_up` runs before this cluster's primary stops, and `verify_handover` runs afterward. Both
//! query the other site's servers (`probe_site`), and compare their WAL positions with this cluster's (`ours`).
//! PostgreSQL's `system_id` shows whether those servers have copies of the same database.

use super::{POLL, position};
use crate::control_service::ControlService;
use crate::errors::conflict;
use agent_core::cluster::{ClusterState, SourceSite};
use agent_core::site_handover::{self, Obstacle};
use agent_core::view::{ClusterView, Server};
use pg_formats::Position;
use std::time::{Duration, Instant};
use tonic::Status;

/// How long the other site may take to receive the WAL that exists when `site follow` is requested.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// That wait ends early if the other site receives no WAL for this long.
const CATCH_UP_STALL: Duration = Duration::from_secs(10);

/// Runs before the primary stops to follow `site`. Fails unless that site is keeping up or has already been promoted.
pub(super) async fn check_other_site_keeps_up(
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
    let mut catch_up = CatchUp::start();
    loop {
        let remote_servers = service.server.probe_site(site.clone()).await;
        let Err(obstacle) = site_handover::has_received(system_id, ours, &remote_servers) else {
            return Ok(());
        };
        let is_already_promoted = site_handover::has_primary(system_id, &remote_servers);
        if is_already_promoted {
            return Ok(());
        }
        if let Obstacle::SuccessorBehind { theirs, .. } = &obstacle {
            catch_up.record(*theirs);
        }
        if !catch_up.is_worth_waiting_for() {
            return Err(conflict(
                "other-site-not-ready",
                obstacle.to_string(),
                "The primary is still running. Check \"pgctl site status\" on the other cluster, and that its \
                 pg_hba.conf accepts replication from this site. To stop writes here regardless, use --force.",
            ));
        }
        tokio::time::sleep(POLL).await;
    }
}

/// Runs before a standby cluster changes its source from `current` to `new`. Fails if `new` has only standbys, from
/// which the standby leader cannot stream.
pub(super) async fn check_new_source(
    service: &ControlService,
    current: &SourceSite,
    new: &SourceSite,
) -> Result<(), Status> {
    // During a handover the current source is a standby cluster too, and the command may be repeated.
    let is_same_site = new.servers.iter().any(|server| current.servers.contains(server));
    if is_same_site || !site_handover::is_standby_site(&service.server.probe_site(new.clone()).await) {
        return Ok(());
    }
    Err(conflict(
        "source-is-standby",
        format!(
            "cannot follow {new}: every server is a standby, and a standby cluster streams only from a primary"
        ),
        "Specify the servers of the primary cluster, or promote the other cluster first. If it is about to be \
         promoted, use --force.",
    ))
}

/// The other site's progress in receiving this cluster's WAL.
struct CatchUp {
    started: Instant,
    /// The furthest WAL position that the other site has reported.
    furthest: Option<Position>,
    advanced_at: Instant,
}

impl CatchUp {
    fn start() -> CatchUp {
        let started = Instant::now();
        CatchUp {
            started,
            furthest: None,
            advanced_at: started,
        }
    }

    fn record(&mut self, position: Position) {
        if self.furthest.is_none_or(|furthest| position > furthest) {
            self.furthest = Some(position);
            self.advanced_at = Instant::now();
        }
    }

    fn is_worth_waiting_for(&self) -> bool {
        self.advanced_at.elapsed() < CATCH_UP_STALL && self.started.elapsed() < CATCH_UP_TIMEOUT
    }
}

/// Runs after the primary has stopped. Verifies that the other site has all of its WAL.
pub(super) async fn verify_handover(
    service: &ControlService,
    state: &ClusterState,
    site: SourceSite,
) -> Result<(), Status> {
    let incomplete = |why: String| {
        conflict(
            "handover-incomplete",
            format!("could not verify that the other site has all commits: {why}"),
            "Neither site accepts writes. The other site fetches the missing WAL once it can reach this one, so repeat \
             this command. To resume writes here instead, run \"pgctl site promote\" on this cluster.",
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
