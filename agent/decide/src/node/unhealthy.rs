//! Rules for a server that is running but unhealthy.
//!
//! The agent probes the server and its disks, and `view.pg.probes` has the results. For each probe, `silent_ms` is how
//! long it has been unanswered, and `why` describes the problem.
//!
//! * **Hung server, stalled disk or lost files**: `tenure` releases the lease only on evidence that the server serves
//!   no client, and only if another node can take over. Anything less raises an alert.
//! * **Full WAL volume**: the primary switches over to a node with free space. If there is none, it stays the primary.
//! * **Exhausted connections**: this is load, not failure, so it is only reported.
//! * **Crash loop**: the node gives up the primary's lease, and restarts are delayed.
//!
//! The agent takes no action while the cluster is paused or the node is in maintenance, because an operator may be
//! working on the server. `explanations` describes these problems to the operator.

mod explanations;

pub(super) use explanations::reasons;

use super::stall::STEP_STALL_TIMEOUT;
use super::{NodeAction, NodeView};
use agent_core::cluster::{CheckedTarget, Switchover, SwitchoverPolicy, TargetError};
use agent_core::ids::RequestId;
use agent_core::probe_results::{CRASH_LOOP_THRESHOLD, ProbeResults};
use agent_core::time::WallTime;
use agent_core::view::{Server, ServerPhase};
use std::time::Duration;

/// The delay before restarting a crash-looping server. It doubles with each further crash.
const INITIAL_RESTART_DELAY: Duration = Duration::from_secs(5);
const MAX_RESTART_DELAY: Duration = Duration::from_secs(30);
/// The interval after which a failed switchover is attempted again.
const SWITCHOVER_RETRY_MS: u64 = 60_000;

pub(super) const FOREIGN_DATA: &str = "the data directory was replaced by that of another database cluster";

/// Returns the rule ID and the description of a problem for which the lease holder should give way to another node.
pub(super) fn fatal_problem(view: &NodeView<'_>) -> Option<(&'static str, String)> {
    // `just_resumed` means that the server was frozen until a moment ago, so its probes are overdue for that reason.
    if !view.has_lease() || view.lease.just_resumed || no_action_hint(view).is_some() {
        return None;
    }
    match &view.pg.server {
        Server::Primary(_)
        | Server::Unresponsive { .. }
        | Server::Starting {
            phase: ServerPhase::RefusingAgent,
        } => disk_problem(view).or_else(|| primary_problem(view)),
        // Recovery can saturate a disk, so a stall counts only if recovery makes no progress either.
        Server::Standby(_) | Server::Starting { .. }
            if view.memory.stall.stalled_for(view.now) < STEP_STALL_TIMEOUT =>
        {
            None
        }
        Server::Standby(_) | Server::Starting { .. } => disk_problem(view),
        Server::NoData | Server::Unusable { .. } | Server::Down | Server::Busy { .. } => disk_problem(view),
    }
}

/// Detects a disk that has stalled for `io_stall_after_ms`.
fn disk_problem(view: &NodeView<'_>) -> Option<(&'static str, String)> {
    let probes = &view.pg.probes;
    let disk = probes.disks.iter().max_by_key(|disk| probes.stalled_ms(disk))?;
    if probes.stalled_ms(disk) < view.state.settings.io_stall_after_ms {
        return None;
    }
    let why = format!(
        "the disk of \"{}\" has not completed a write for {}: {}",
        disk.path,
        format_seconds(disk.write_probe.silent_ms),
        disk.write_probe.why
    );
    Some(("disk-stalls", why))
}

/// Detects that a server which may be a primary has lost its files, or hangs.
fn primary_problem(view: &NodeView<'_>) -> Option<(&'static str, String)> {
    let (probes, limit) = (&view.pg.probes, view.state.settings.hang_after_ms);
    if view.foreign_system_id().is_some() {
        return Some(("holder-data-unusable", FOREIGN_DATA.to_owned()));
    }
    // Open sessions can outlive their files for a while, but no client can connect again.
    if view.pg.files_deleted && probes.fresh.silent_ms >= limit {
        let why = "the data directory was deleted, and PostgreSQL accepts no new session";
        return Some(("holder-lost-its-data", why.to_owned()));
    }
    // The server hangs if it has served no one for `hang_after_ms`, and its disk is not the cause.
    if is_waiting_for_disk(probes) || probes.unavailable_ms() < limit {
        return None;
    }
    let (probe_name, probe) = probes.slowest();
    let silent = format_seconds(probe.silent_ms);
    let why = format!(
        "the health probe for {probe_name} has had no answer for {silent}: {}",
        probe.why
    );
    Some(("server-hangs", why))
}

/// Proposes a switchover if the WAL volume is full, before the server crashes.
pub(super) fn switch_over_if_disk_full(view: &NodeView<'_>) -> Option<NodeAction> {
    let reserve = view.state.settings.disk_reserve_bytes;
    let full = view.pg.probes.wal_disk()?.is_full(reserve);
    let change_pending = view.state.switchover.is_some() || view.state.manual_failover.is_some();
    if !full || change_pending || no_action_hint(view).is_some() {
        return None;
    }
    // Attempts within one minute share a request ID, so that a failed one is not repeated immediately.
    let attempt = view.now.0 / SWITCHOVER_RETRY_MS;
    let request = RequestId(format!(
        "{}-{}-e{}-{attempt}",
        Switchover::DISK_FULL,
        view.me,
        view.state.epoch
    ));
    if view
        .state
        .requests
        .iter()
        .any(|(request_id, _)| *request_id == request)
    {
        return None;
    }
    let target = target_with_space(view).ok()?;
    Some(NodeAction::Propose(target.start_switchover(request, WallTime(0))))
}

fn target_with_space(view: &NodeView<'_>) -> Result<CheckedTarget, TargetError> {
    super::successor::candidates(view).switchover_target(None, SwitchoverPolicy::DiskFull)
}

/// Returns the remaining delay before a crash-looping server may be started; `None` if it may be started now.
pub(super) fn restart_delay(probes: &ProbeResults) -> Option<Duration> {
    let since_crash = Duration::from_millis(probes.crashed_ms_ago?);
    let extra_crashes = probes.crashes.checked_sub(CRASH_LOOP_THRESHOLD)?;
    // Double the delay for each extra crash. The limit on the exponent prevents an overflow.
    let pause = INITIAL_RESTART_DELAY
        .saturating_mul(1 << extra_crashes.min(8))
        .min(MAX_RESTART_DELAY);
    pause.checked_sub(since_crash).filter(|left| !left.is_zero())
}

/// Returns whether a probe has been unanswered for `hang_after_ms`.
pub(super) fn is_hung(view: &NodeView<'_>) -> bool {
    let (_, probe) = view.pg.probes.slowest();
    probe.silent_ms >= view.state.settings.hang_after_ms
}

/// Returns whether a disk probe is late. A restart does not help a server that is waiting for its disk.
pub(super) fn is_waiting_for_disk(probes: &ProbeResults) -> bool {
    probes
        .slowest_disk()
        .is_some_and(|disk| disk.write_probe.is_late())
}

/// Returns a hint if a pause or maintenance keeps the agent from acting on a health problem.
fn no_action_hint(view: &NodeView<'_>) -> Option<String> {
    let name = view.state.name_of(view.me);
    if view.state.pause.is_some() {
        Some("The agent takes no action while the cluster is paused. Run \"pgctl resume\".".to_owned())
    } else if view.state.maintenance.contains(&view.me) {
        Some(format!(
            "The agent takes no action during maintenance. Run \"pgctl member maintenance {name} off\"."
        ))
    } else {
        None
    }
}

/// Formats milliseconds as seconds with one decimal place.
fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
