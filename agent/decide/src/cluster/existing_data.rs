//! Chooses among existing data directories at bootstrap. The other nodes will be rewound to the chosen one or follow
//! it, so it must contain all of their WAL.

use super::CoordinatorView;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::view::{PgObservation, Server};
use pg_formats::{ControlState, Position, WalEnd, WalScan};
use std::cmp::Reverse;

/// The hint for the operator when no data directory can be chosen safely.
const KEEP_ONE: &str = "Nothing was changed. Decide which data directory to keep. On the other nodes, stop \
                        PostgreSQL and move the data directory away.";

/// An existing data directory: its node, what that node's agent observes of it, and where its WAL ends.
struct Directory<'a> {
    node: NodeId,
    pg: &'a PgObservation,
    end: WalEnd,
}

impl Directory<'_> {
    /// Returns whether this directory's own server wrote the end of its WAL. The control file alone does not show that,
    /// because a base backup has the control file of its source.
    fn was_primary(&self) -> bool {
        let in_recovery = self.pg.control.is_some_and(|control| {
            matches!(
                control.state,
                ControlState::ShutDownInRecovery | ControlState::InArchiveRecovery
            )
        });
        !in_recovery && !self.pg.unrecovered
    }

    /// Returns whether a primary is running on this directory. Also checks for a postmaster process, because the agent
    /// may be unable to log in to a server that it has not started.
    fn is_running_primary(&self) -> bool {
        matches!(self.pg.server, Server::Primary(_))
            || (self.was_primary() && self.pg.postmaster_pid.is_some())
    }
}

/// Returns the node whose data directory contains the WAL of all the others; `None` if no node has data. All
/// directories must have the same system identifier.
pub(super) fn most_advanced(
    view: &CoordinatorView<'_>,
    nodes_with_data: &[(NodeId, &PgObservation)],
) -> Result<Option<NodeId>, Reason> {
    if let [(only, _)] = nodes_with_data {
        return Ok(Some(*only));
    }
    let mut directories = Vec::new();
    for &(node, pg) in nodes_with_data {
        let end = wal_end(&view.name(node), pg)?;
        directories.push(Directory { node, pg, end });
    }
    // The furthest WAL wins. Ties go to a running primary, then a former primary, then a directory that no other tool
    // set up as a standby, then a node that may be promoted automatically, and finally the lowest node ID.
    let Some(best) = directories.iter().max_by_key(|directory| {
        (
            directory.end.position(),
            directory.is_running_primary(),
            directory.was_primary(),
            !directory.pg.external_standby,
            view.state.is_auto_promotable(directory.node),
            Reverse(directory.node),
        )
    }) else {
        return Ok(None);
    };
    // Refuse the choice if it could lose commits of any other directory.
    for other in directories.iter().filter(|directory| directory.node != best.node) {
        // `extent` is how far the best directory's history extends along the other directory's timeline.
        let problem = match best.end.extent_on_timeline_of(&other.end) {
            None => "their timeline histories have diverged",
            Some(extent) if extent < other.end.lsn => "their timeline histories have diverged",
            Some(_) if other.is_running_primary() => "the latter is running as a primary",
            // Only one server writes on a timeline, unless a copy of a primary was started as well.
            Some(extent) if extent > other.end.lsn && other.was_primary() => {
                "the latter was a primary, and another server continued on its timeline"
            }
            Some(_) => continue,
        };
        return Err(check::ONE_TIMELINE_HISTORY.blocked(
            format!(
                "cannot bootstrap from node \"{}\" (WAL ends at {}) without risking commits of node \"{}\" \
                 (WAL ends at {}): {problem}",
                view.name(best.node),
                best.end.position(),
                view.name(other.node),
                other.end.position()
            ),
            KEEP_ONE,
        ));
    }
    Ok(Some(best.node))
}

/// Checks that the chosen node's server has recovered at least as far as every other data directory extends.
pub(super) fn check_recovered(
    view: &CoordinatorView<'_>,
    chosen: NodeId,
    reached: Position,
) -> Result<(), Reason> {
    for (node, _) in view.state.data_members().filter(|(node, _)| *node != chosen) {
        let pg = view.fresh_report(node).and_then(|report| report.pg.as_ref());
        let pg = pg.filter(|pg| pg.system_id() == view.state.system_id);
        if let Some(WalScan::End(end)) = pg.and_then(|pg| pg.wal_scan.as_ref())
            && end.position() > reached
        {
            return Err(check::ONE_TIMELINE_HISTORY.blocked(
                format!(
                    "node \"{}\" has recovered to {reached}, but the WAL of node \"{}\" ends at {}",
                    view.name(chosen),
                    view.name(node),
                    end.position()
                ),
                "To keep the other node's data, empty each agent's \"state_dir\" and restart the agents. To \
                 discard it, stop PostgreSQL there and move its data directory away.",
            ));
        }
    }
    Ok(())
}

/// Returns where the WAL of the node `name` ends, according to its running primary or else to a scan of its WAL files.
fn wal_end(name: &str, pg: &PgObservation) -> Result<WalEnd, Reason> {
    match (&pg.server, &pg.wal_scan) {
        (Server::Primary(primary), _) => Ok(WalEnd {
            history: primary.history.clone(),
            lsn: primary.position.lsn,
            last_crc: None,
        }),
        (_, Some(WalScan::End(end))) => Ok(end.clone()),
        (_, Some(WalScan::Failed { error })) => Err(check::END_OF_WAL_KNOWN.blocked(
            format!("could not find the end of WAL on node \"{name}\": {error}"),
            KEEP_ONE,
        )),
        (_, None) => Err(check::END_OF_WAL_KNOWN.waiting(
            format!("node \"{name}\" has not reported the end of its WAL yet"),
            "Wait for its agent to read the WAL. If the agent is version 0.3.0 or older, upgrade it.",
        )),
    }
}
