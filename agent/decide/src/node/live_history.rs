//! Says which WAL is known to have survived every failover.

use agent_core::cluster::ClusterState;
use agent_core::view::{NodeReport, Server};
use pg_formats::TimelineHistory;

/// Returns the history of the granted timeline, if `holder`, the lease holder's recent report, shows a primary on it.
///
/// The state alone is no evidence: a node that was down or cut off may have missed a failover.
#[must_use]
pub fn live_history<'a>(state: &ClusterState, holder: Option<&'a NodeReport>) -> Option<&'a TimelineHistory> {
    match &holder?.pg.as_ref()?.server {
        Server::Primary(primary) if primary.history.timeline == state.timeline => Some(&primary.history),
        _ => None,
    }
}
