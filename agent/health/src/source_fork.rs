//! Finds out where the source of a standby cluster has left a timeline, and so discarded the WAL after that position.
//!
//! The cluster state has no grants of the source. Only a node that cannot stream learns of the fork, from its upstream.
//! The other nodes keep streaming from the standby leader (`state.creator`), so they rely on its report.

use crate::HealthSnapshot;
use agent_core::view::{PgObservation, Server};
use pg_formats::{Lsn, Position};

/// The position at which the source has left a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SourceFork {
    pub position: Position,
    /// The end of the discarded WAL that is known to be in this cluster.
    discarded_end: Lsn,
}

/// Returns the latest known fork. It is remembered, because the leader forgets it when it tries another server.
pub(crate) fn source_fork(snapshot: &HealthSnapshot) -> Option<SourceFork> {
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
    let diagnosed = own.into_iter().chain(leader).find_map(SourceFork::diagnosed);
    let fork = diagnosed.or(snapshot.last_known.source_fork)?;
    let leader_end = leader.and_then(PgObservation::position);
    match leader_end.filter(|end| end.timeline == fork.position.timeline && end.lsn > fork.discarded_end) {
        None => Some(fork),
        // The source continues that timeline after all. A stream without new WAL does not show that: every attempt of
        // a diverged standby streams from the start of a segment up to the fork.
        Some(_) if diagnosed.is_none() && leader.is_some_and(streams_from_source) => None,
        Some(end) => Some(SourceFork {
            discarded_end: end.lsn,
            ..fork
        }),
    }
}

impl SourceFork {
    fn diagnosed(pg: &PgObservation) -> Option<SourceFork> {
        let end = pg.position()?;
        let lsn = pg.not_streaming.as_ref()?.discarded_after()?;
        Some(SourceFork {
            position: Position { lsn, ..end },
            discarded_end: end.lsn,
        })
    }
}

fn streams_from_source(leader: &PgObservation) -> bool {
    let Server::Standby(standby) = &leader.server else {
        return false;
    };
    standby.upstream.as_ref().is_some_and(|upstream| upstream.outside)
        && standby
            .receiver
            .as_ref()
            .is_some_and(|receiver| receiver.streaming)
}
