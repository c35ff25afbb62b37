//! `pgctl status`: summarizes the cluster's health.

use super::list::{headline, notes};
use super::restart::describe_restart;
use super::{CommandContext, safety};
use crate::failure::Failure;
use crate::output::{self, Format, bytes, text_or_dash};
use crate::wall_time::{format_duration, utc};
use proto::control::{Cluster, Disk, FeatureLevel, FenceLayer, Member};

/// Show cluster health and current problems
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl status
  pgctl status --endpoint 10.0.0.2     # as that one agent sees it
  pgctl status --check || page-someone # exit code 1 unless the cluster is writable
  pgctl status --nagios")]
pub struct Args {
    /// Exit with code 1 unless the cluster is known to accept writes, and has no critical problem
    #[arg(long)]
    check: bool,
    /// Print one line for a monitoring system, and exit with 0 (healthy), 1 (degraded), 2 (unavailable) or 3 (unknown)
    #[arg(long, conflicts_with = "check")]
    pub nagios: bool,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let cluster = match args.check {
        true => safety::cluster_for_check(&ctx.session).await?,
        false => safety::cluster(&ctx.session).await?,
    };
    if ctx.format == Format::Json {
        output::json(&cluster)?;
    } else {
        lines(&cluster).iter().try_for_each(output::one_line)?;
    }
    match args.check {
        true => safety::require_writable(&cluster),
        false => Ok(()),
    }
}

fn describe_disk(disk: &Disk) -> String {
    let purpose = match (disk.data, disk.wal) {
        (true, true) => "data and WAL",
        (false, true) => "WAL",
        (true | false, false) => "data",
    };
    let free = disk.free_bytes.map_or_else(|| "unknown".to_owned(), bytes);
    format!("{free} free of {} for {purpose}", bytes(disk.total_bytes))
}

/// Describes the mechanisms that stop a member's server if its agent fails to: the guard (a separate process), the
/// kernel lease (a packet filter) and the watchdog.
fn describe_fencing(member: &Member) -> Option<String> {
    let layer = |name: &str, layer: &FenceLayer| match layer.detail.as_str() {
        "" => format!("{name} {}", layer.state),
        detail => format!("{name} {} ({detail})", layer.state),
    };
    let watchdog = match &member.watchdog {
        Some(watchdog) => format!("watchdog {} ({})", watchdog.state, watchdog.detail),
        None => "watchdog off".to_owned(),
    };
    Some(format!(
        "{}, {}, {watchdog}",
        layer("guard", member.guard.as_ref()?),
        layer("kernel lease", member.kernel_lease.as_ref()?)
    ))
}

/// Describes the feature level (the protocol version that all agents understand) and the members that hold it back.
/// Returns `None` at the newest level.
fn describe_feature_level(level: &FeatureLevel) -> Option<String> {
    let blockers: Vec<String> = level
        .held_back_by
        .iter()
        .map(|member| format!("{} ({})", member.node, member.why))
        .collect();
    let reason = match blockers.is_empty() {
        true => "about to be raised".to_owned(),
        false => format!("held back by {}", blockers.join(", ")),
    };
    (level.level < level.newest).then(|| format!("{} of {}, {reason}", level.level, level.newest))
}

/// Renders the status: a headline, then one labeled line per fact. `holder` denotes the primary, which holds the lease:
/// the time-limited permission to be primary.
pub(super) fn lines(cluster: &Cluster) -> Vec<String> {
    let mut lines = vec![headline(cluster)];
    let mut add_line = |name: &str, value: String| lines.push(format!("  {name:<16} {value}"));
    let lease = cluster
        .members
        .iter()
        .find(|member| member.holder)
        .and_then(|member| member.lease_left_ms);
    if let Some(left) = lease {
        add_line("lease", format!("{} left", format_duration(left)));
    }
    let assessment = cluster.safety.iter();
    for (name, value) in assessment.flat_map(|it| safety::facts(it, safety::Detail::Causes)) {
        add_line(name, value);
    }
    add_line("timeline", cluster.timeline.to_string());
    add_line("system id", text_or_dash(&cluster.system_id));
    add_line("Raft leader", text_or_dash(&cluster.raft_leader));
    add_line(
        "answered by",
        format!(
            "{} ({}), log index {}",
            cluster.answered_by, cluster.agent_version, cluster.applied_index
        ),
    );
    let reporting = cluster
        .members
        .iter()
        .filter(|member| !matches!(member.state.as_str(), "silent" | "unknown"))
        .count();
    add_line(
        "members",
        format!("{reporting} of {} reporting", cluster.members.len()),
    );
    if let Some(level) = cluster.feature_level.as_ref().and_then(describe_feature_level) {
        add_line("feature level", level);
    }
    // `history` lists the changes of primary. Each has the time at which the lease was granted and its new holder.
    if let Some(last) = cluster.history.last() {
        add_line(
            "last change",
            format!(
                "{} {} to {}: {}",
                utc(last.granted_at_unix_ms),
                last.cause,
                last.holder,
                last.why
            ),
        );
    }
    // Show the operations and restrictions that are in effect.
    if let Some(pause) = &cluster.pause {
        add_line(
            "paused",
            format!(
                "since {}{}: {}",
                utc(pause.since_unix_ms),
                pause
                    .until_unix_ms
                    .map(|until| format!(", until {}", utc(until)))
                    .unwrap_or_default(),
                pause.reason
            ),
        );
    }
    // `clients_refused` is the reason why clients are refused, and `restore` describes an in-place restore. Each is
    // empty if it does not apply.
    if !cluster.clients_refused.is_empty() {
        add_line("clients", format!("refused: {}", cluster.clients_refused));
    }
    if !cluster.restore.is_empty() {
        add_line("restore", format!("{}: pgctl restore --status", cluster.restore));
    }
    if let Some(running) = &cluster.switchover {
        add_line(
            "switchover",
            format!("from {} to {}, {}", running.from, running.to, running.phase),
        );
    }
    if let Some(planned) = &cluster.planned_switchover {
        let to = if planned.to.is_empty() {
            "the best candidate"
        } else {
            &planned.to
        };
        add_line(
            "scheduled",
            format!("switchover to {to}, {}", utc(planned.due_unix_ms)),
        );
    }
    if let Some(request) = &cluster.restart {
        add_line("restart", describe_restart(request));
    }
    if let Some(request) = &cluster.failover_order {
        add_line(
            "manual failover",
            format!("to {}, since {}", request.to, utc(request.since_unix_ms)),
        );
    }
    // Warn about agents that accept requests without authentication (`open_port`). An agent too old to report this has
    // no authentication either. Members without `report_age_ms` have sent no report, so nothing is known about them.
    let reporting = cluster
        .members
        .iter()
        .filter(|member| member.report_age_ms.is_some());
    let unauthenticated: Vec<&str> = reporting
        .filter(|member| member.open_port.unwrap_or(true))
        .map(|member| member.name.as_str())
        .collect();
    if !unauthenticated.is_empty() {
        let names = unauthenticated.join(", ");
        add_line(
            "open ports",
            format!(
                "{names}: authentication is disabled, so any client has full control; see docs/security.md"
            ),
        );
    }
    for member in &cluster.members {
        if let Some(layers) = describe_fencing(member) {
            add_line(&format!("fencing of {}", member.name), layers);
        }
    }
    for member in &cluster.members {
        for disk in &member.disks {
            add_line(&format!("disk of {}", member.name), describe_disk(disk));
        }
    }
    for member in &cluster.members {
        let notes = notes(member);
        if !notes.is_empty() {
            add_line(&member.name, notes.join(", "));
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::control::HeldBack;

    fn feature_level_line(level: u64, held_back_by: Vec<HeldBack>) -> Option<String> {
        let lines = lines(&Cluster {
            feature_level: Some(FeatureLevel {
                level,
                newest: 1,
                held_back_by,
            }),
            ..Cluster::default()
        });
        lines.into_iter().find(|line| line.contains("feature level"))
    }

    #[test]
    fn shows_outdated_feature_level_with_blocking_nodes() {
        assert_eq!(feature_level_line(1, Vec::new()), None);
        let n2 = HeldBack {
            node: "n2".to_owned(),
            why: "upgrade its agent".to_owned(),
        };
        let line = feature_level_line(0, vec![n2]).expect("the feature level should be shown");
        assert!(
            line.contains("0 of 1, held back by n2 (upgrade its agent)"),
            "{line}"
        );
        let without_level = lines(&Cluster::default()).join("\n");
        assert!(
            !without_level.contains("feature level"),
            "an older agent reports no feature level: {without_level}"
        );
    }
}
