//! Finds servers outside the cluster that stream under a member's `application_name`, such as a file-system copy of a
//! standby. The primary counts their confirmations as the member's.

use crate::assessment::{Answer, Evidence, Problem};
use agent_core::catalog::problem;
use agent_core::ids::NodeId;
use agent_core::streaming_diagnosis::UpstreamSlotState;
use agent_core::view::{PrimaryView, Server};

pub(super) fn find(evidence: &Evidence<'_>) -> Vec<Problem> {
    let pg = evidence.state.holder.and_then(|holder| evidence.pg(holder));
    let Some(Server::Primary(primary)) = pg.map(|pg| &pg.server) else {
        return Vec::new();
    };
    let problems = evidence.state.data_members().filter_map(|(node, _)| {
        let cause = contradiction(evidence, primary, node)?;
        let problem = evidence.problem(node, problem::STANDBY_NAME_IN_USE);
        Some(problem.with_cause(cause))
    });
    problems.collect()
}

/// Describes why the WAL senders with the name of `node` cannot all be its own.
fn contradiction(evidence: &Evidence<'_>, primary: &PrimaryView, node: NodeId) -> Option<String> {
    let state = evidence.state;
    let senders = Vec::from_iter(
        primary
            .standbys
            .iter()
            .filter(|it| it.streaming && state.parse_application_name(node, &it.application_name).is_some()),
    );
    let sender = senders.first()?;
    // A member streams through its slot, which admits one connection.
    if senders.len() > 1 {
        return Some(format!("{} connections stream under that name", senders.len()));
    }
    // The reports are not simultaneous, so the positions are comparable only while the member cannot get its slot.
    let pg = evidence.pg(node)?;
    let Server::Standby(standby) = &pg.server else {
        return None;
    };
    let lacks_slot = evidence.streams(node) == Answer::No
        && pg.not_streaming.as_ref()?.slot == Some(UpstreamSlotState::Active);
    let (confirmed, stored) = (sender.flush, standby.position.lsn);
    (lacks_slot && confirmed > stored).then(|| {
        format!("a connection has confirmed WAL up to {confirmed}, but this node's WAL ends at {stored}")
    })
}
