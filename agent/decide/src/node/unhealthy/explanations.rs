//! Describes the health problems of this node's server and disks for `pgctl explain`, each with a hint.
//!
//! `view.pg.probes` has the results of the agent's probes. For each probe, `silent_ms` is how long it has been
//! unanswered, and `why` describes the problem. The hints depend on whether this node is the primary (`state.holder`),
//! and on whether it has a *successor*, a node that could take over.

use super::{format_seconds, is_waiting_for_disk, no_action_hint, target_with_space};
use crate::node::successor::successor;
use crate::node::{NodeView, failed_start};
use agent_core::catalog::check;
use agent_core::probe_results::{CRASH_WINDOW_MS, Disk, ProbeResults};
use agent_core::reason::Reason;
use units::Size;

/// Returns a failed check for each health problem of this node's server and disks.
pub(in crate::node) fn reasons(view: &NodeView<'_>) -> Vec<Reason> {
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

/// `lease.fenced` is the last epoch (one term of a primary) in which this node has stopped its server. Such a node may
/// have been replaced without knowing it, as when it cannot write its state.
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
        None => failed_start::hint(view),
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
