//! The takeover checks that are decided from observations alone.

use super::{Check, Problem, ServerProfile, Verdict};
use crate::cluster::{Candidates, ClusterState};
use crate::ids::NodeId;
use crate::view::{
    ClusterView, FenceLayerState, FencingReport, SlotObstacle, WatchdogReport, WatchdogState,
    describe_missing_slots,
};
use std::time::Duration;
use units::{HumanDuration, Size};

/// How long an idle startup process may leave received WAL unreplayed.
const IDLE_REPLAY_LIMIT: Duration = Duration::from_secs(2);
/// How long the startup process may spend on one record without any sign of progress.
const BUSY_REPLAY_LIMIT: Duration = Duration::from_secs(10);
/// The bounds of the free space that the state volume needs. Between them, it needs 5% of its size.
const MIN_RESERVE_BYTES: u64 = 1 << 20;
const MAX_RESERVE_BYTES: u64 = 256 << 20;
const MIN_FREE_INODES: u64 = 16;

/// Returns whether `node` must offer what `primary` offers. A node that is never promoted automatically, such as a
/// reporting standby, may serve other clients.
#[must_use]
pub fn is_compared_with(state: &ClusterState, node: NodeId, primary: NodeId) -> bool {
    node != primary && state.no_failover_reason(node).is_none()
}

/// Returns the node that tests whether the server of `node` is reachable from another machine. The primary tests its
/// possible successors, and the first of them that `responds` tests the primary.
#[must_use]
pub fn port_tester(state: &ClusterState, node: NodeId, responds: impl Fn(NodeId) -> bool) -> Option<NodeId> {
    let primary = state.holder?;
    if node != primary {
        return is_compared_with(state, node, primary).then_some(primary);
    }
    let mut others = state.data_members().map(|(other, _)| other);
    others.find(|other| is_compared_with(state, *other, primary) && responds(*other))
}

/// What the startup process of a standby is doing while its replay position does not change.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReplayWait {
    /// `recovery_min_apply_delay`, or the rest of an incomplete record.
    Expected,
    /// It waits for WAL that has been received already.
    Wal,
    /// It waits for a query, for at most `max_standby_streaming_delay`. `None` means indefinitely.
    Query { limit: Option<Duration> },
    /// It is running, or has this wait event.
    Other(Option<String>),
}

/// Judges a standby that has `backlog` bytes of received WAL, and has made no progress for `stalled_for`.
///
/// # Errors
/// Replay is stuck.
pub fn check_stalled_replay(wait: &ReplayWait, stalled_for: Duration, backlog: u64) -> Verdict {
    const CHECK_LOG: &str = "Check the server log and the disk, then restart the standby.";
    let (limit, cause, remedy) = match wait {
        ReplayWait::Expected => return Ok(()),
        ReplayWait::Wal => (
            IDLE_REPLAY_LIMIT,
            "the startup process does not read it".to_owned(),
            CHECK_LOG,
        ),
        ReplayWait::Query { limit } => (
            limit.unwrap_or_default() + IDLE_REPLAY_LIMIT,
            "a query on this standby blocks it".to_owned(),
            "Terminate the query, and limit such waits with \"max_standby_streaming_delay\".",
        ),
        ReplayWait::Other(event) => (
            BUSY_REPLAY_LIMIT,
            format!(
                "the wait event of the startup process is {}",
                event.as_deref().unwrap_or("not set")
            ),
            CHECK_LOG,
        ),
    };
    if stalled_for < limit {
        return Ok(());
    }
    let (backlog, stalled_for) = (
        Size(backlog),
        HumanDuration(Duration::from_secs(stalled_for.as_secs())),
    );
    let cause = format!("{backlog} of received WAL has waited for replay for {stalled_for}: {cause}");
    Err(Problem::failed(cause, remedy))
}

/// Checks that the standby `node` has copies of the primary's logical slots, and of the physical slots of external WAL
/// receivers.
///
/// # Errors
/// A promotion would lose the position of a slot.
pub fn check_slots(state: &ClusterState, view: &ClusterView, node: NodeId) -> Verdict {
    let candidates = Candidates::in_view(state, view, |_| true);
    let mut logical = candidates.missing_slots(node);
    // A delayed standby is promoted only on request.
    logical.retain(|_, obstacle| *obstacle != SlotObstacle::Delayed);
    if let Some((missing, remedy)) = describe_missing_slots(&logical) {
        let cause = format!(
            "this standby lacks logical replication slots of the primary ({missing}): promoting it would lose their \
             positions"
        );
        return Err(
            match logical.values().all(|it| *it == SlotObstacle::NotCompared) {
                true => Problem::unknown(SlotObstacle::NotCompared.to_string()),
                false => Problem::failed(cause, remedy),
            },
        );
    }
    let Some(physical) = candidates.missing_physical_slots(node) else {
        return Err(Problem::unknown("the replication slots have not been listed"));
    };
    if physical.is_empty() {
        return Ok(());
    }
    Err(Problem::failed(
        format!(
            "this standby lacks physical replication slots of the primary, or WAL that their receivers need ({})",
            physical.join(", ")
        ),
        "Let a receiver that is behind catch up. Otherwise check the agent's log for the error, and raise \
         \"max_replication_slots\" if all slots are in use.",
    ))
}

/// The capacity of a file system.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VolumeSpace {
    pub free_bytes: u64,
    pub total_bytes: u64,
    /// `None` if the file system has no fixed number of inodes.
    pub free_inodes: Option<u64>,
}

/// Checks the volume of the state directory `path`.
///
/// # Errors
/// The volume is nearly full.
pub fn check_state_volume(path: &str, space: VolumeSpace) -> Verdict {
    let reserve = (space.total_bytes / 20)
        .clamp(MIN_RESERVE_BYTES, MAX_RESERVE_BYTES)
        .min(space.total_bytes / 4);
    let shortage = match space.free_inodes {
        _ if space.free_bytes < reserve => {
            format!("{} free, less than {}", Size(space.free_bytes), Size(reserve))
        }
        Some(inodes) if inodes < MIN_FREE_INODES => format!("{inodes} free inodes"),
        Some(_) | None => return Ok(()),
    };
    Err(Problem::failed(
        format!("the volume of state directory \"{path}\" has {shortage}"),
        "Free space on that volume. An agent that cannot write its state cannot take part in a failover.",
    ))
}

/// Checks the mechanisms that would fence this node as a primary. `uses_kernel_lease` is false where the kernel lease
/// is off, or is optional and not supported by the machine.
///
/// # Errors
/// A mechanism that the node relies on does not work.
pub fn check_fencing(
    fencing: &FencingReport,
    uses_kernel_lease: bool,
    watchdog: Option<&WatchdogReport>,
) -> Verdict {
    if let Some(watchdog) = watchdog.filter(|it| it.required && it.state == WatchdogState::Absent) {
        return Err(Problem::failed(
            format!("the required watchdog is not available: {}", watchdog.detail),
            "Make the device available to the agent, or change \"fencing.watchdog\" in node.toml.",
        ));
    }
    if fencing.guard.state == FenceLayerState::Missing {
        return Err(Problem::failed(
            format!("the guard is not running: {}", fencing.guard.detail),
            "Check the agent's log, and that its binary and state directory are intact.",
        ));
    }
    if uses_kernel_lease && fencing.kernel_lease.state == FenceLayerState::Missing {
        return Err(Problem::failed(
            format!("the kernel lease does not work: {}", fencing.kernel_lease.detail),
            "Check that nftables works on this machine, and that the agent has CAP_NET_ADMIN.",
        ));
    }
    Ok(())
}

/// Checks that this node has configured `integration`, one of the `primary`'s.
///
/// # Errors
/// Only the primary has it.
pub fn check_integration(integration: Check, own: &[Check], primary: &ServerProfile) -> Verdict {
    if own.contains(&integration) || !primary.integrations.contains(&integration) {
        return Ok(());
    }
    let (what, section) = match integration {
        Check::Poolers => ("connection poolers", "[poolers]"),
        Check::VirtualIp => ("a virtual IP", "[address]"),
        Check::Hooks => ("a promotion hook", "[[hooks.run]]"),
        _ => return Ok(()),
    };
    Err(Problem::failed(
        format!("the primary is configured with {what}, but this node is not"),
        format!("Copy {section} from the primary's node.toml, and reload the agent."),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reserve_suits_small_and_large_volumes() {
        const MB: u64 = 1 << 20;
        let passes = |free_bytes, total_bytes, free_inodes| {
            let space = VolumeSpace {
                free_bytes,
                total_bytes,
                free_inodes,
            };
            check_state_volume("/state", space).is_ok()
        };
        assert!(passes(4 * MB, 8 * MB, None) && !passes(MB / 2, 8 * MB, None));
        assert!(passes(1_024 * MB, MB * MB, None) && !passes(100 * MB, MB * MB, None));
        assert!(!passes(4 * MB, 8 * MB, Some(0)));
    }

    #[test]
    fn configured_waits_are_not_stuck_replay() {
        let passes = |wait, seconds| check_stalled_replay(&wait, Duration::from_secs(seconds), 1).is_ok();
        let query = |seconds: Option<u64>| ReplayWait::Query {
            limit: seconds.map(Duration::from_secs),
        };
        assert!(passes(ReplayWait::Expected, 3_600));
        assert!(passes(query(Some(30)), 29) && !passes(query(Some(30)), 40) && !passes(query(None), 5));
        assert!(passes(ReplayWait::Other(None), 5) && !passes(ReplayWait::Other(None), 15));
        assert!(!passes(ReplayWait::Wal, 5));
    }
}
