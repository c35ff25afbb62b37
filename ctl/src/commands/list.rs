//! `pgctl list`: shows the members in a table.
//!
//! The protocol keeps its released names. `holder` is the primary (the lease holder), and an epoch is a numbered period
//! with at most one primary. `trouble` is a member's current error, and `ailments` are its health problems. `site` is
//! set in a standby cluster, which replicates from another cluster.

use super::site::describe_site;
use super::{CommandContext, safety};
use crate::failure::Failure;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, bytes, or_dash, text_or_dash};
use crate::quantity::quantity;
use crate::screen::Screen;
use crate::wall_time::{format_duration, utc};
use agent_core::cluster::{MemberKind, SitePhase, SyncMode};
use agent_core::view::{FenceLayerState, MemberRole, MemberState, WatchdogState};
use proto::control::{Availability, Cluster, Member};
use std::io::IsTerminal;
use std::time::Duration;
use units::Unit;

/// List members with their role, state, timeline, WAL position and lag
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl list
  pgctl list --watch          # refresh every 2 seconds, until Ctrl-C
  pgctl list -o json | jq '.members[] | select(.holder).postgres'")]
pub struct Args {
    /// Refresh at this interval (default: 2 seconds)
    #[arg(long, short = 'w', value_name = "SECONDS", num_args = 0..=1, default_missing_value = "2",
          value_parser = quantity::<u64>(Unit::Seconds, 1..=3600))]
    watch: Option<u64>,
}

pub async fn run(ctx: &CommandContext, args: &Args) -> Result<(), Failure> {
    let Some(seconds) = args.watch else {
        return show(ctx).await;
    };
    loop {
        if ctx.format == Format::Table && std::io::stdout().is_terminal() {
            output::clear_screen()?;
        }
        match show(ctx).await {
            // Keep watching, because the cluster may be reachable at the next refresh.
            Err(failure @ (Failure::Unreachable { .. } | Failure::Refused { .. })) => {
                let _ = failure.report();
            }
            other => other?,
        }
        tokio::time::sleep(Duration::from_secs(seconds)).await;
    }
}

async fn show(ctx: &CommandContext) -> Result<(), Failure> {
    let cluster = safety::cluster(&ctx.session).await?;
    if ctx.format == Format::Json {
        return output::json(&cluster);
    }
    let screen = Screen::current();
    output::lines(&screen.paragraph(&headline(&cluster)))?;
    let rows: Vec<Vec<String>> = cluster.members.iter().map(row).collect();
    output::lines(&table_with_notes(&cluster, &HEADINGS, &rows, screen))
}

/// The headings for [`row`].
pub(super) const HEADINGS: [&str; 10] = [
    "NODE",
    "ROLE",
    "STATE",
    "TL",
    "LSN",
    "LAG",
    "REPLAY LAG",
    "SYNC",
    "POSTGRES",
    "NOTES",
];

/// Formats the members' `rows` without their notes, and without the least important columns if space is short.
pub(super) fn table(headings: &[&str], rows: &[Vec<String>], screen: Screen) -> Vec<String> {
    let without_notes = headings.strip_suffix(&["NOTES"]).unwrap_or(headings);
    screen.table(without_notes, rows, &["POSTGRES", "LSN", "TL", "WAL", "LAG"])
}

/// Formats the members' `rows`. If the notes do not fit into the table, they follow it.
pub(super) fn table_with_notes(
    cluster: &Cluster,
    headings: &[&str],
    rows: &[Vec<String>],
    screen: Screen,
) -> Vec<String> {
    let complete = screen.table(headings, rows, &[]);
    if screen.fits(&complete.join("\n")) {
        return complete;
    }
    let mut lines = table(headings, rows, screen);
    let notes: Vec<String> = cluster.members.iter().map(|it| notes(it).join(", ")).collect();
    for (index, text) in notes.iter().enumerate() {
        // Members with the same notes share a paragraph.
        if !text.is_empty() && !notes[..index].contains(text) {
            let same = cluster.members.iter().zip(&notes).filter(|(_, it)| *it == text);
            let names: Vec<&str> = same.map(|(member, _)| member.name.as_str()).collect();
            lines.extend(screen.paragraph(&format!("{}: {text}", names.join(", "))));
        }
    }
    lines
}

/// Summarizes the cluster's state in one line, and refers to `pgctl status` if something is wrong.
pub fn headline(cluster: &Cluster) -> String {
    summary(cluster, ": see `pgctl status`")
}

/// Summarizes the cluster's state in one line. `reference` follows each part that needs an explanation.
pub(super) fn summary(cluster: &Cluster, reference: &str) -> String {
    let verdict = safety::verdict_note(cluster).map(|note| format!(", {note}{reference}"));
    let verdict = verdict.unwrap_or_default();
    if let Some(site) = cluster
        .site
        .as_ref()
        .filter(|site| SitePhase::from_name(&site.phase) != Some(SitePhase::Stopping))
    {
        return format!("{}: read-only, {}{verdict}", cluster.name, describe_site(site));
    }
    let holder = if cluster.holder.is_empty() {
        "no primary yet".to_owned()
    } else {
        format!("primary {} (epoch {})", cluster.holder, cluster.epoch)
    };
    let writable = describe_writability(cluster, reference);
    let sync = describe_replication(cluster);
    let paused = cluster
        .pause
        .as_ref()
        .map(|pause| format!(", PAUSED ({})", limits::one_line(&pause.reason)))
        .unwrap_or_default();
    format!("{}: {holder}, {writable}, {sync}{paused}{verdict}", cluster.name)
}

fn describe_writability(cluster: &Cluster, reference: &str) -> String {
    if cluster.writable {
        "writable".to_owned()
    } else if safety::primary_is_open(cluster) {
        "NOT WRITABLE: the primary is read-only".to_owned()
    } else if safety::availability(cluster) == Availability::Unknown {
        format!("UNKNOWN whether it accepts writes{reference}")
    } else {
        "NOT WRITABLE: see `pgctl explain`".to_owned()
    }
}

fn describe_replication(cluster: &Cluster) -> String {
    let sync = cluster.sync.clone().unwrap_or_default();
    if SyncMode::from_name(&sync.mode) == Some(SyncMode::Async) {
        "asynchronous replication".to_owned()
    } else if sync.required == 0 {
        "NO SYNCHRONOUS STANDBY, no automatic failover".to_owned()
    } else {
        format!(
            "synchronous standbys: ANY {} ({})",
            sync.required,
            sync.members.join(", ")
        )
    }
}

/// Returns the role to display. A node that has stopped reporting keeps its last reported `role`, so a former primary
/// has another label.
pub(super) fn role(member: &Member) -> &str {
    if !member.role_label.is_empty() {
        return &member.role_label;
    }
    // Older agents send no label.
    let is_former_primary = member.role() == Some(MemberRole::Primary)
        && member.state() == Some(MemberState::Silent)
        && !member.holder;
    if is_former_primary {
        "was primary"
    } else {
        &member.role
    }
}

pub(super) fn row(member: &Member) -> Vec<String> {
    vec![
        member.name.clone(),
        role(member).to_owned(),
        member.state.clone(),
        or_dash(member.timeline),
        or_dash(member.lsn.as_deref()),
        or_dash(member.lag_bytes.map(bytes)),
        or_dash(member.replay_lag_bytes.map(bytes)),
        if member.in_sync_set {
            "yes".to_owned()
        } else {
            "-".to_owned()
        },
        text_or_dash(if member.kind() == Some(MemberKind::Witness) {
            ""
        } else {
            &member.postgres
        }),
        text_or_dash(&notes(member).join(", ")),
    ]
}

/// Lists the unusual conditions of a member, for the NOTES column.
pub fn notes(member: &Member) -> Vec<String> {
    let mut notes = Vec::new();
    if member.state() == Some(MemberState::Silent)
        && let Some(age) = member.report_age_ms
    {
        notes.push(format!("last report {} ago", format_duration(age)));
    }
    if !member.trouble.is_empty() {
        notes.push(member.trouble.clone());
    }
    notes.extend(member.ailments.iter().chain(&member.warnings).cloned());
    if let Some(fence) = &member.fenced {
        notes.push(format!("FENCED manually ({})", fence.reason));
    }
    // These two mechanisms stop a primary whose lease has expired: the guard is a process that kills the server, and
    // the kernel lease is a packet filter that blocks its traffic.
    for (name, layer) in [("guard", &member.guard), ("kernel lease", &member.kernel_lease)] {
        if let Some(layer) = layer
            .as_ref()
            .filter(|layer| FenceLayerState::from_name(&layer.state) == Some(FenceLayerState::Missing))
        {
            notes.push(format!("no {name} ({})", layer.detail));
        }
    }
    if let Some(watchdog) = member
        .watchdog
        .as_ref()
        .filter(|watchdog| WatchdogState::from_name(&watchdog.state) == Some(WatchdogState::Absent))
    {
        notes.push(format!("watchdog absent ({})", watchdog.detail));
    }
    if member.maintenance {
        let until = member.maintenance_until_unix_ms;
        notes.push(until.map_or_else(
            || "maintenance".to_owned(),
            |until| format!("maintenance until {}", utc(until)),
        ));
    }
    // `held_back` is the reason why the member is excluded from automatic promotion, or empty.
    match member.held_back.as_str() {
        "" if member.nofailover => notes.push("nofailover".to_owned()),
        "" => {}
        why => notes.push(why.to_owned()),
    }
    if !member.pending_restart.is_empty() {
        notes.push(format!(
            "restart pending for {}",
            member.pending_restart.join(", ")
        ));
    }
    if !member.voter {
        notes.push("does not vote yet".to_owned());
    }
    notes
}
