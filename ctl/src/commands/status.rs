//! `pgctl status`: shows the cluster's safety, members, backups, procedures and problems.

use super::restart::describe_restart;
use super::{CommandContext, list, procedure, safety, topology};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, bytes, or_dash, text_or_dash};
use crate::screen::Screen;
use crate::wall_time::{format_duration, utc};
use agent_core::view::MemberState;
use proto::control::{Cluster, Disk, FeatureLevel, FenceLayer, Member, Verdict};

/// A labeled line.
type Fact = (String, String);
/// The descriptions of the unfinished procedures, or the reason why they are unknown.
pub(super) type Running = Result<Vec<String>, Failure>;

/// Show the cluster's safety, members, backups, procedures and problems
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
    let fetch = async {
        let cluster = match args.check {
            true => safety::cluster_for_check(&ctx.session).await,
            false => safety::cluster(&ctx.session).await,
        };
        if !cluster
            .as_ref()
            .is_ok_and(|it| it.members.iter().all(super::effect::is_reporting))
        {
            crate::local_node::warn_of_missing_state_volume();
        }
        cluster
    };
    let cluster = if ctx.format == Format::Json {
        let cluster = fetch.await?;
        output::json(&cluster)?;
        cluster
    } else {
        let (cluster, running) = tokio::join!(Box::pin(fetch), Box::pin(procedure::running(&ctx.session)));
        let cluster = cluster?;
        output::lines(&lines(&cluster, &running, Screen::current()))?;
        cluster
    };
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

/// Renders the status. The problems come last, so that they remain on the screen.
pub(super) fn lines(cluster: &Cluster, running: &Running, screen: Screen) -> Vec<String> {
    let labeled = |facts: Vec<Fact>| -> Vec<String> {
        let line = |(label, text): &Fact| screen.labeled(&format!("  {label:<16} "), text);
        facts.iter().flat_map(line).collect()
    };
    let rows: Vec<Vec<String>> = cluster.members.iter().map(list::row).collect();
    let table = list::table(&list::HEADINGS, &rows, screen.indented(2));
    let table: Vec<String> = table.iter().map(|line| format!("  {line}")).collect();
    let sections = [
        ("Safety", labeled(safety_facts(cluster))),
        ("Members", [table, labeled(member_facts(cluster))].concat()),
        (
            "Backups",
            labeled(owned(safety::backup_facts(
                &cluster.safety.clone().unwrap_or_default(),
            ))),
        ),
        ("Procedures", labeled(procedure_facts(cluster, running))),
        ("Problems", labeled(problem_facts(cluster))),
    ];
    let mut lines = screen.paragraph(&list::summary(cluster, ""));
    lines.extend(labeled(cluster_facts(cluster)));
    for (title, section) in sections {
        lines.extend([String::new(), title.to_owned()]);
        match section.is_empty() {
            true => lines.push("  none".to_owned()),
            false => lines.extend(section),
        }
    }
    lines
}

fn fact(label: &str, text: impl Into<String>) -> Fact {
    (label.to_owned(), text.into())
}

fn owned(facts: impl IntoIterator<Item = (&'static str, String)>) -> Vec<Fact> {
    facts.into_iter().map(|(label, text)| fact(label, text)).collect()
}

fn cluster_facts(cluster: &Cluster) -> Vec<Fact> {
    let responder = format!(
        "{} ({}), log index {}",
        cluster.answered_by, cluster.agent_version, cluster.applied_index
    );
    let mut facts = vec![
        // A standby cluster has no timeline of its own.
        fact(
            "timeline",
            or_dash(Some(cluster.timeline).filter(|timeline| *timeline != 0 && cluster.site.is_none())),
        ),
        fact("system id", text_or_dash(&cluster.system_id)),
        fact("Raft leader", text_or_dash(&cluster.raft_leader)),
        fact("answered by", responder),
    ];
    let level = cluster.feature_level.as_ref().and_then(describe_feature_level);
    facts.extend(level.map(|level| fact("feature level", level)));
    // `history` lists the changes of primary. Each has the time at which the lease was granted and its new holder.
    facts.extend(cluster.history.last().map(|last| {
        let time = utc(last.granted_at_unix_ms);
        let text = format!("{time} {} to {}: {}", last.cause, last.holder, last.why);
        fact("last change", text)
    }));
    facts
}

fn has_recent_report(member: &Member) -> bool {
    !matches!(member.state(), Some(MemberState::Silent | MemberState::Unknown))
}

/// Marks a fact about a member that has stopped reporting.
fn as_reported(member: &Member, text: String) -> String {
    match has_recent_report(member) {
        true => text,
        false => format!("unknown; last reported: {text}"),
    }
}

fn safety_facts(cluster: &Cluster) -> Vec<Fact> {
    let mut facts = owned(cluster.safety.iter().flat_map(safety::loss_facts));
    if facts.is_empty() {
        facts.push(fact("fault tolerance", "cannot be predicted now"));
    }
    if let Some(pause) = &cluster.pause {
        let until = pause.until_unix_ms.map(|until| format!(", until {}", utc(until)));
        let (since, until) = (utc(pause.since_unix_ms), until.unwrap_or_default());
        facts.push(fact("paused", format!("since {since}{until}: {}", pause.reason)));
    }
    // `holder` is the primary, which holds the lease: the time-limited permission to be primary.
    let primary = cluster.members.iter().find(|member| member.holder);
    let lease = primary.and_then(|member| member.lease_left_ms);
    facts.extend(lease.map(|left| fact("lease", format!("{} left", format_duration(left)))));
    for member in &cluster.members {
        let layers = describe_fencing(member).map(|layers| as_reported(member, layers));
        facts.extend(layers.map(|layers| fact(&format!("fencing of {}", member.name), layers)));
    }
    facts
}

fn member_facts(cluster: &Cluster) -> Vec<Fact> {
    let members = &cluster.members;
    let reporting = members.iter().filter(|it| has_recent_report(it)).count();
    let mut facts = vec![fact(
        "members",
        format!("{reporting} of {} reporting", members.len()),
    )];
    for member in members {
        let label = format!("disk of {}", member.name);
        let describe = |disk| fact(&label, as_reported(member, describe_disk(disk)));
        facts.extend(member.disks.iter().map(describe));
    }
    for member in members {
        let mut notes = list::notes(member);
        let upstream = topology::cascades_from(cluster, member);
        notes.extend(upstream.map(|upstream| format!("replicates from {}", upstream.name)));
        if !notes.is_empty() {
            facts.push(fact(&member.name, notes.join(", ")));
        }
    }
    facts
}

fn procedure_facts(cluster: &Cluster, running: &Running) -> Vec<Fact> {
    let mut facts = Vec::new();
    if !cluster.restore.is_empty() {
        facts.push(fact(
            "restore",
            format!("{}: pgctl restore --status", cluster.restore),
        ));
    }
    if let Some(it) = &cluster.switchover {
        facts.push(fact(
            "switchover",
            format!("from {} to {}, {}", it.from, it.to, it.phase),
        ));
    }
    if let Some(planned) = &cluster.planned_switchover {
        let to = match planned.to.as_str() {
            "" => "the best candidate",
            to => to,
        };
        facts.push(fact(
            "scheduled",
            format!("switchover to {to}, {}", utc(planned.due_unix_ms)),
        ));
    }
    if let Some(request) = &cluster.restart {
        facts.push(fact("restart", describe_restart(request)));
    }
    if let Some(it) = &cluster.failover_order {
        facts.push(fact(
            "manual failover",
            format!("to {}, since {}", it.to, utc(it.since_unix_ms)),
        ));
    }
    match running {
        Ok(procedures) => facts.extend(procedures.iter().map(|it| fact("unfinished", it))),
        Err(failure) => facts.push(fact("unknown", failure.message())),
    }
    let mut problems = cluster.safety.iter().flat_map(|safety| &safety.problems);
    if problems.any(|it| it.id == agent_core::catalog::problem::NO_MAJORITY.id) {
        facts.push(fact(
            "unknown",
            "without a majority, this agent may be out of date",
        ));
    }
    facts
}

fn problem_facts(cluster: &Cluster) -> Vec<Fact> {
    let assessment = cluster.safety.iter();
    let mut facts = owned(assessment.flat_map(|it| safety::problem_facts(it, safety::Detail::Causes)));
    if facts.is_empty() && safety::verdict(cluster) != Verdict::Safe {
        facts.push(fact("UNKNOWN", "the agent has sent no complete assessment"));
    }
    if !cluster.clients_refused.is_empty() {
        facts.push(fact("clients", format!("refused: {}", cluster.clients_refused)));
    }
    // An agent too old to report `open_port` has no authentication. Nothing is known about a member without a report.
    let is_open = |it: &&Member| it.report_age_ms.is_some() && it.open_port.unwrap_or(true);
    let open: Vec<&str> = cluster
        .members
        .iter()
        .filter(is_open)
        .map(|it| it.name.as_str())
        .collect();
    if !open.is_empty() {
        let text = "authentication is disabled, so any client has full control; see docs/security.md";
        facts.push(fact("open ports", format!("{}: {text}", open.join(", "))));
    }
    facts
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::control::HeldBack;

    fn lines(cluster: &Cluster) -> Vec<String> {
        super::lines(cluster, &Ok(Vec::new()), Screen::default())
    }

    #[test]
    fn missing_evidence_is_not_shown_as_all_is_well() {
        let on = Some(FenceLayer {
            state: "on".to_owned(),
            ..FenceLayer::default()
        });
        let cluster = Cluster {
            members: vec![Member {
                state: "silent".to_owned(),
                guard: on.clone(),
                kernel_lease: on,
                ..Member::default()
            }],
            ..Cluster::default()
        };
        let unreachable = Err(Failure::local("no response"));
        let text = super::lines(&cluster, &unreachable, Screen::default()).join("\n");
        assert!(!text.contains("  none"), "{text}");
        assert!(text.contains("unknown; last reported: guard on"), "{text}");
    }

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
