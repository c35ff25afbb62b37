//! Finds out where the source of a standby cluster has left a timeline, and so discarded the WAL after that position.
//!
//! The cluster state has no grants of the source. Only a node that cannot stream learns of the fork, from its upstream.
//! The other nodes keep streaming from the standby leader (`state.creator`), so they rely on its report.

use crate::HealthSnapshot;
use agent_core::view::{PgObservation, Server};
use pg_formats::Position;

/// Returns the latest known fork. It is remembered, because the leader forgets it when it tries another server.
pub(crate) fn source_fork(snapshot: &HealthSnapshot) -> Option<Position> {
    if !snapshot.state.is_standby_cluster() {
        return None;
    }
    let own = snapshot.probe.as_ref().map(|probe| &*probe.pg);
    let leader = match snapshot.state.creator {
        Some(leader) if leader != snapshot.node => {
            let report = snapshot.view.reports.get(&leader);
            report.and_then(|(_, report)| report.pg.as_ref())
        }
        _ => own,
    };
    let remembered = snapshot.last_known.source_fork;
    own.and_then(diagnosed_fork)
        .or_else(|| leader.and_then(diagnosed_fork))
        .or_else(|| remembered.filter(|fork| !leader.is_some_and(|pg| streams_past(pg, *fork))))
}

fn diagnosed_fork(pg: &PgObservation) -> Option<Position> {
    Some(Position {
        timeline: pg.position()?.timeline,
        lsn: pg.not_streaming.as_ref()?.discarded_after()?,
    })
}

/// Returns whether the source sends the WAL after `fork` after all.
fn streams_past(leader: &PgObservation, fork: Position) -> bool {
    let Server::Standby(standby) = &leader.server else {
        return false;
    };
    standby.upstream.as_ref().is_some_and(|upstream| upstream.outside)
        && standby
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.streaming)
        && standby.position.timeline == fork.timeline
        && standby.position.lsn > fork.lsn
}
