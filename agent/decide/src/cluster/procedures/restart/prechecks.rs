//! Keeps a rolling restart from stopping a working server that would not come back.
//!
//! `rolling.left` has the nodes that remain to be restarted. The primary restarts by a switchover, unless the restart
//! is `in_place`. A standby is *in service* if it streams, or is a delayed standby that answers queries.

use super::{blocked, condition, is_standby_in_service};
use crate::cluster::CoordinatorView;
use crate::cluster::procedures::lockout;
use crate::cluster::procedures::step::Wait;
use crate::cluster::procedures::switchover::select_target;
use agent_core::catalog::check;
use agent_core::cluster::{PrimaryCondition, RollingRestart, TargetError, check_would_start};
use agent_core::ids::NodeId;

/// How long after the request a node may still report that it would not start. The operator may just have fixed that.
const RECHECK_GRACE_MS: u64 = 15_000;

/// Checks that a server which is in service is not stopped although it, or the successor of a serving primary, is known
/// to fail at its next start.
pub(super) fn check_may_stop(
    view: &CoordinatorView<'_>,
    primary: NodeId,
    rolling: &RollingRestart,
    node: NodeId,
) -> Result<(), TargetError> {
    let is_in_service = match node == primary {
        true => condition(view, primary) != PrimaryCondition::RefusesLogins,
        false => is_standby_in_service(view, node),
    };
    if !is_in_service {
        return Ok(());
    }
    check_would_start(&view.state, &view.reports, node)?;
    if node != primary && !rolling.in_place {
        lockout::check_may_disconnect(view, primary, node)?;
    }
    let will_switch_over = rolling.left.contains(&primary) && !rolling.in_place;
    if will_switch_over && !condition(view, primary).is_failing() {
        check_successor(view, primary, node)?;
    }
    Ok(())
}

/// Checks, before the turn of `node`, the standby that would take over from the primary.
fn check_successor(view: &CoordinatorView<'_>, primary: NodeId, node: NodeId) -> Result<(), TargetError> {
    match select_target(view, None) {
        // Waiting for these slots may be endless, so report them before the first standby restarts.
        Err(error) if error.id == TargetError::LACKS_UPGRADE_SLOTS => Err(error),
        // Any other finding matters only at the primary's own turn.
        _ if node != primary => Ok(()),
        Ok(successor) => check_would_start(&view.state, &view.reports, successor.node()),
        Err(error) if error.id == TargetError::NOT_READY => Err(error),
        // The primary's turn waits for an eligible standby.
        Err(_) => Ok(()),
    }
}

/// Waits briefly for a node to repeat the check that failed with `error`, and then fails the restart.
pub(super) fn await_recheck(
    view: &CoordinatorView<'_>,
    rolling: &RollingRestart,
    error: &TargetError,
) -> Wait {
    let requested = view.state.restart_times(rolling).requested.max(rolling.due);
    let waited_ms = requested.map_or(u64::MAX, |at| view.wall.0.abs_diff(at.0));
    let left = std::time::Duration::from_millis(RECHECK_GRACE_MS.saturating_sub(waited_ms));
    let failure = format!("{}. {}", error.detail, error.hint.trim_end_matches('.'));
    blocked(check::SERVER_WOULD_RETURN.blocked(&error.detail, &error.hint))
        .until(view.now.plus(left), failure)
}
