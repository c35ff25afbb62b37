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
//! working on the server.

use super::stall::STEP_STALL_TIMEOUT;
use super::successor::successor;
use super::{NodeAction, NodeView};
use agent_core::catalog::check;
use agent_core::cluster::{CheckedTarget, Switchover, SwitchoverPolicy, TargetError};
use agent_core::ids::RequestId;
use agent_core::probe_results::{CRASH_LOOP_THRESHOLD, CRASH_WINDOW_MS, Disk, ProbeResults};
use agent_core::reason::Reason;
use agent_core::time::WallTime;
use agent_core::view::{Server, ServerPhase};
use std::time::Duration;
use units::Size;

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
    let may_be_primary = match &view.pg.server {
        Server::Primary(_) | Server::Unresponsive { .. } => true,
        Server::Starting {
            phase: ServerPhase::RefusingAgent,
        } => true,
        // Recovery can saturate a disk, so a stall counts only if recovery makes no progress either.
        Server::Standby(_) | Server::Starting { .. } => {
            if view.memory.stall.stalled_for(view.now) < STEP_STALL_TIMEOUT {
                return None;
            }
            false
        }
        Server::NoData | Server::Unusable { .. } | Server::Down | Server::Busy { .. } => false,
    };
    if let Some((path, why)) = stalled_disk(view) {
        return Some(("disk-stalls", format!("the disk of \"{path}\" {why}")));
    }
    if !may_be_primary {
        return None;
    }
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
    (!is_waiting_for_disk(probes) && probes.unavailable_ms() >= limit).then(|| {
        let (probe_name, probe) = probes.slowest();
        let silent = format_seconds(probe.silent_ms);
        let why = format!(
            "the health probe for {probe_name} has had no answer for {silent}: {}",
            probe.why
        );
        ("server-hangs", why)
    })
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

/// Returns the path of a stalled disk and a description of the stall, if any.
fn stalled_disk(view: &NodeView<'_>) -> Option<(String, String)> {
    let probes = &view.pg.probes;
    let disk = probes.disks.iter().max_by_key(|disk| probes.stalled_ms(disk))?;
    (probes.stalled_ms(disk) >= view.state.settings.io_stall_after_ms).then(|| {
        let silent = format_seconds(disk.write_probe.silent_ms);
        (
            disk.path.clone(),
            format!("has not completed a write for {silent}: {}", disk.write_probe.why),
        )
    })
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

/// Returns a failed check for each health problem of this node's server and disks.
pub(super) fn reasons(view: &NodeView<'_>) -> Vec<Reason> {
    let disks = view.pg.probes.disks.iter();
    let mut reasons = Vec::new();
    reasons.extend(late_server_reason(view));
    reasons.extend(disks.filter_map(|disk| stalled_disk_reason(view, disk)));
    reasons.extend(full_disk_reasons(view));
    reasons.extend(exhausted_connections_reason(&view.pg.probes));
    reasons.extend(crash_loop_reason(view));
    reasons.extend(ineffective_settings_reason(view));
    reasons
}

/// A fenced node may have been replaced without knowing it, as when it cannot write its state.
fn is_acting_primary(view: &NodeView<'_>) -> bool {
    view.state.holder == Some(view.me) && view.lease.fenced < view.state.epoch
}

fn late_server_reason(view: &NodeView<'_>) -> Option<Reason> {
    let probes = &view.pg.probes;
    let (probe_name, probe) = probes.slowest();
    // A suspended server cannot answer, and another check explains that.
    if !probe.is_late() || view.lease.suspended {
        return None;
    }
    let detail = format!(
        "the health probe for {probe_name} has had no answer for {}: {}",
        format_seconds(probe.silent_ms),
        probe.why
    );
    let hint = match (no_action_hint(view), is_acting_primary(view)) {
        (Some(why), _) => why,
        (None, true) if is_waiting_for_disk(probes) => {
            "PostgreSQL is waiting for its disk. See the check \"disk-takes-writes\".".to_owned()
        }
        (None, true) => format!(
            "Check the load, pg_hba.conf and locks on system catalogs. If logins keep failing, run \"pgctl \
             switchover\" or \"pgctl restart --in-place\". {}",
            match successor(view) {
                Ok(to) => format!(
                    "Node \"{}\" takes over only if clients cannot commit.",
                    view.state.name_of(to)
                ),
                Err(why) => format!("No node can take over, because {why}."),
            }
        ),
        (None, false) => format!(
            "Check for a stopped process, exhausted memory or a stalled disk, then run \"pgctl restart {}\".",
            view.state.name_of(view.me)
        ),
    };
    Some(check::SERVER_WORKS.blocked(detail, hint))
}

fn stalled_disk_reason(view: &NodeView<'_>, disk: &Disk) -> Option<Reason> {
    if !disk.write_probe.is_late() {
        return None;
    }
    let detail = format!(
        "the disk of \"{}\" ({}) has not completed a write for {}: {}",
        disk.path,
        disk.purpose(),
        format_seconds(disk.write_probe.silent_ms),
        disk.write_probe.why
    );
    let hint = match (no_action_hint(view), is_acting_primary(view)) {
        (Some(why), _) => why,
        (None, true) => match successor(view) {
            Ok(to) => format!(
                "If the stall lasts {}, node \"{}\" takes over.",
                format_seconds(view.state.settings.io_stall_after_ms),
                view.state.name_of(to)
            ),
            Err(why) => format!("Check the disk. Failover is not possible, because {why}."),
        },
        (None, false) => "Check the kernel log for the cause of the stall, and fix the disk.".to_owned(),
    };
    Some(check::DISK_TAKES_WRITES.blocked(detail, hint))
}

fn exhausted_connections_reason(probes: &ProbeResults) -> Option<Reason> {
    let connections = probes
        .connections
        .filter(|connections| connections.are_exhausted())?;
    Some(check::CONNECTIONS_ARE_FREE.blocked(
        format!(
            "{} of {} connections are in use",
            connections.used, connections.limit
        ),
        "PostgreSQL keeps running, and the agent takes no action. Terminate idle sessions, use a \
         connection pooler, or increase \"max_connections\".",
    ))
}

fn crash_loop_reason(view: &NodeView<'_>) -> Option<Reason> {
    let probes = &view.pg.probes;
    if !probes.is_crash_looping() {
        return None;
    }
    let detail = format!(
        "PostgreSQL exited shortly after startup {} times within {}",
        probes.crashes,
        format_seconds(CRASH_WINDOW_MS)
    );
    let hint = match view.pg.position() {
        Some(_) => {
            check::SERVER_STAYS_UP.with_time_limit("PostgreSQL is running again. Wait for this to clear.")
        }
        None => super::failed_start::hint(view),
    };
    Some(check::SERVER_STAYS_UP.blocked(detail, hint))
}

fn ineffective_settings_reason(view: &NodeView<'_>) -> Option<Reason> {
    let settings = &view.pg.ineffective_settings;
    if settings.is_empty() {
        return None;
    }
    Some(check::SETTINGS_TAKE_EFFECT.blocked(
        format!("settings have no effect: {}", settings.join("; ")),
        "Correct or remove each setting where it is defined. After a change of node.toml, run \
         \"sudo systemctl reload pgctl-agent\".",
    ))
}

/// Returns a failed check for each volume whose free space is below the reserve. A ballast file is reserved space that
/// the agent can free in an emergency.
fn full_disk_reasons(view: &NodeView<'_>) -> Vec<Reason> {
    let is_primary = view.state.holder == Some(view.me);
    let reserve = view.state.settings.disk_reserve_bytes;
    let full = view.pg.probes.disks.iter().filter(|disk| disk.is_full(reserve));
    full.map(|disk| {
        let detail = format!(
            "the volume of \"{}\" ({}) has {} free of {}, below the reserve of {}{}",
            disk.path,
            disk.purpose(),
            Size(disk.free_bytes.unwrap_or_default()),
            Size(disk.total_bytes),
            Size(disk.full_threshold(reserve)),
            if disk.ballast_bytes == 0 {
                "; no ballast file is left"
            } else {
                ""
            }
        );
        let free_space_hint = "Free disk space: drop or move data, and check for replication slots that \
                    retain WAL and for archiving failures.";
        // Only a full WAL volume on the primary leads to a switchover.
        let hint = match (disk.wal && is_primary, no_action_hint(view)) {
            (true, None) => match target_with_space(view) {
                Ok(to) => format!(
                    "Node \"{}\" takes over. {free_space_hint}",
                    view.state.name_of(to.node())
                ),
                Err(why) => format!(
                    "The primary role cannot move, because {}. {free_space_hint}",
                    why.detail
                ),
            },
            _ => free_space_hint.to_owned(),
        };
        check::DISK_HAS_ROOM.blocked(detail, hint)
    })
    .collect()
}

/// Formats milliseconds as seconds with one decimal place.
fn format_seconds(ms: u64) -> String {
    format!("{}.{} s", ms / 1_000, ms % 1_000 / 100)
}
