//! Chooses the node that runs a scheduled job, such as a backup.
//!
//! A job that reads from a server prefers a standby, and `backup_from` determines when it may use the primary
//! (`state.holder`). A job that needs only a backup repository can run on any data node.

use crate::cluster::CoordinatorView;
use agent_core::backup_node::Candidate;
use agent_core::cluster::{BackupSourceRule, JobKind, Settings};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, Server};
use pg_formats::Lsn;
use std::collections::BTreeSet;
use units::Size;

/// With `prefer-standby`, the primary is used only this long after the due time.
const PRIMARY_AFTER_MS: u64 = 600_000;

/// The reason why no node can run a job.
#[derive(Debug, thiserror::Error)]
pub(super) enum NoJobNode {
    #[error("there is no standby")]
    NoStandby,
    #[error("no node with a repository is reporting")]
    NoRepository,
    /// The name of each data node, with the reason why it is ineligible.
    #[error("{}", describe_ineligible(.0))]
    Ineligible(Vec<(String, Ineligibility)>),
}

/// The reason why a node cannot run a job as a standby. The message follows the node's name.
#[derive(Debug, thiserror::Error)]
pub(super) enum Ineligibility {
    #[error("is the primary")]
    Primary,
    #[error("is in maintenance")]
    InMaintenance,
    #[error("is a delayed standby")]
    Delayed,
    #[error("is fenced")]
    Fenced,
    #[error("is not reporting")]
    NotReporting,
    #[error("lacks a repository's encryption key")]
    NoEncryptionKey,
    #[error("has no repository")]
    NoRepository,
    #[error("has an unhealthy server or disk")]
    Unhealthy,
    #[error("is not running as a standby")]
    NotStandby,
    #[error("is not streaming")]
    NotStreaming,
    #[error("is {} behind (limit: {})", Size(*.lag), Size(*.limit))]
    Lagging { lag: u64, limit: u64 },
}

fn describe_ineligible(nodes: &[(String, Ineligibility)]) -> String {
    let reasons: Vec<String> = nodes
        .iter()
        .map(|(name, why)| format!("node \"{name}\" {why}"))
        .collect();
    reasons.join("; ")
}

/// Chooses the node for a job: preferably the standby that affects commits least and has the lowest lag. `late_ms` is
/// the time since the job was `due`.
pub(super) fn choose_node<'a>(
    view: &'a CoordinatorView<'_>,
    kind: JobKind,
    due: WallTime,
    late_ms: u64,
) -> Result<&'a NodeReport, NoJobNode> {
    if kind.needs_no_server() {
        return choose_repository_node(view, kind, due);
    }
    let attempts = view.state.jobs.attempts_for(kind, due);
    let tried: BTreeSet<&str> = attempts.map(|record| record.node.as_str()).collect();
    let standby = best_standby(view, kind, &tried);
    let wants_primary = match &standby {
        Ok(best) => dump_needs_primary(view, kind, best.node, &tried),
        Err(_) => may_fall_back_to_primary(view, kind, late_ms),
    };
    match usable_primary(view) {
        Some(primary) if wants_primary => Ok(primary),
        _ => standby,
    }
}

/// Returns the best eligible standby. `tried` names the nodes on which the job has failed.
fn best_standby<'a>(
    view: &'a CoordinatorView<'_>,
    kind: JobKind,
    tried: &BTreeSet<&str>,
) -> Result<&'a NodeReport, NoJobNode> {
    let primary_position = primary_report(view).and_then(|report| report.pg.as_ref()?.position());
    let primary_lsn = primary_position.map(|position| position.lsn);
    let mut rejections = Vec::new();
    let mut eligible = Vec::new();
    for (id, member) in view.state.data_members() {
        match ineligibility_reason(view, id, primary_lsn) {
            Some(why) => rejections.push((member.name.clone(), why)),
            None => eligible.extend(view.fresh_report(id)),
        }
    }
    let best = eligible
        .into_iter()
        .min_by_key(|report| describe_candidate(view, kind, report, primary_lsn, tried).rank());
    match best {
        Some(standby) => Ok(standby),
        None if rejections.is_empty() => Err(NoJobNode::NoStandby),
        None => Err(NoJobNode::Ineligible(rejections)),
    }
}

/// Returns whether a dump has already failed on the `best` standby, and may move to the primary. Recovery conflicts can
/// cancel a dump on every standby, but not on the primary.
fn dump_needs_primary(
    view: &CoordinatorView<'_>,
    kind: JobKind,
    best: NodeId,
    tried: &BTreeSet<&str>,
) -> bool {
    kind == JobKind::Dump
        && tried.contains(view.name(best).as_str())
        && view.state.settings.backup_from != BackupSourceRule::StandbyOnly
}

fn usable_primary<'a>(view: &'a CoordinatorView<'_>) -> Option<&'a NodeReport> {
    primary_report(view).filter(|report| has_repository(report) && is_healthy(report, &view.state.settings))
}

fn primary_report<'a>(view: &'a CoordinatorView<'_>) -> Option<&'a NodeReport> {
    view.fresh_report(view.state.holder?)
}

/// Collects the facts by which an eligible standby is ranked. `tried` names the nodes on which the job has failed.
fn describe_candidate(
    view: &CoordinatorView<'_>,
    kind: JobKind,
    report: &NodeReport,
    primary_lsn: Option<Lsn>,
    tried: &BTreeSet<&str>,
) -> Candidate {
    let name = view.name(report.node);
    let position = report.pg.as_ref().and_then(|pg| pg.position());
    // Commits wait for `k` of the rule's members. If it has no more than that, every commit waits for each of them.
    let is_required_for_commits = view
        .state
        .sync_rule()
        .is_some_and(|rule| rule.members.contains(&report.node) && rule.members.len() <= rule.k as usize);
    let last_success = view.state.jobs.last_done.get(&kind);
    Candidate {
        node: report.node,
        lag_bytes: primary_lsn
            .zip(position)
            .map(|(end, position)| end.bytes_since(position.lsn)),
        has_repository_error: has_repository_error(report),
        has_failed: tried.contains(name.as_str()),
        is_required_for_commits,
        ran_last_success: last_success.is_some_and(|success| success.node == name),
    }
}

/// Returns whether `backup_from` lets the primary run a job for which no standby is eligible. A restore drill runs
/// there only if the cluster has no standby.
fn may_fall_back_to_primary(view: &CoordinatorView<'_>, kind: JobKind, late_ms: u64) -> bool {
    let has_standby = view
        .state
        .data_members()
        .any(|(node, _)| Some(node) != view.state.holder);
    if kind == JobKind::Drill && has_standby {
        return false;
    }
    match view.state.settings.backup_from {
        BackupSourceRule::StandbyOnly => false,
        BackupSourceRule::PreferStandby => !has_standby || late_ms >= PRIMARY_AFTER_MS,
        BackupSourceRule::Any => true,
    }
}

/// Chooses the node for a job that needs no server: any node with a repository, the primary's last.
fn choose_repository_node<'a>(
    view: &'a CoordinatorView<'_>,
    kind: JobKind,
    due: WallTime,
) -> Result<&'a NodeReport, NoJobNode> {
    let state = &view.state;
    let tried = |name: &str| {
        state
            .jobs
            .attempts_for(kind, due)
            .any(|record| record.node == name)
    };
    let eligible = state
        .data_members()
        .filter(|(id, _)| !state.maintenance.contains(id) && !state.fenced.contains_key(id))
        .filter_map(|(id, member)| {
            Some((
                view.fresh_report(id).filter(|report| has_repository(report))?,
                &member.name,
            ))
        });
    let best = eligible.min_by_key(|(report, name)| {
        (
            has_repository_error(report),
            tried(name.as_str()),
            state.holder == Some(report.node),
            report.node,
        )
    });
    best.map(|(report, _)| report).ok_or(NoJobNode::NoRepository)
}

/// Returns why a node cannot run a job as a standby, or `None` if it can. Without `primary_lsn`, lag is not checked.
fn ineligibility_reason(
    view: &CoordinatorView<'_>,
    node: NodeId,
    primary_lsn: Option<Lsn>,
) -> Option<Ineligibility> {
    let state = &view.state;
    if state.holder == Some(node) {
        return Some(Ineligibility::Primary);
    }
    if state.maintenance.contains(&node) {
        return Some(Ineligibility::InMaintenance);
    }
    if state.fenced.contains_key(&node) {
        return Some(Ineligibility::Fenced);
    }
    let Some(report) = view.fresh_report(node) else {
        return Some(Ineligibility::NotReporting);
    };
    if report.archive.as_ref().is_some_and(|archive| archive.lacks_key) {
        return Some(Ineligibility::NoEncryptionKey);
    }
    if !has_repository(report) {
        return Some(Ineligibility::NoRepository);
    }
    if !is_healthy(report, &state.settings) || state.differing_nodes().any(|it| it == node) {
        return Some(Ineligibility::Unhealthy);
    }
    let standby = match report.pg.as_ref().map(|pg| &pg.server) {
        Some(Server::Standby(standby)) => standby,
        _ => return Some(Ineligibility::NotStandby),
    };
    if !standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        return Some(Ineligibility::NotStreaming);
    }
    // Its data is old however few bytes it lags.
    if primary_lsn.is_some() && state.delay_ms(node) > 0 {
        return Some(Ineligibility::Delayed);
    }
    let lag = primary_lsn.map_or(0, |primary_lsn| primary_lsn.bytes_since(standby.replay));
    let limit = state.settings.backup_lag_bytes;
    (lag > limit).then_some(Ineligibility::Lagging { lag, limit })
}

fn has_repository_error(report: &NodeReport) -> bool {
    report
        .archive
        .as_ref()
        .is_some_and(|archive| !archive.repository_errors.is_empty())
}

/// Returns whether the node has a repository configured, and lacks no encryption key.
fn has_repository(report: &NodeReport) -> bool {
    report.archive.as_ref().is_some_and(|archive| !archive.lacks_key)
}

/// Returns whether the node's disks accept writes and have enough free space, and its server responds. This is the same
/// test as for becoming the primary.
fn is_healthy(report: &NodeReport, settings: &Settings) -> bool {
    report
        .pg
        .as_ref()
        .is_some_and(|pg| pg.probes.is_fit_for_primary(settings.disk_reserve_bytes))
}
