//! Decides when a scheduled job, such as a backup, is due and assigns it to a node. A job runs on one node at a time,
//! is reassigned if that node is lost, and completes at most once per due time.
//!
//! Strings such as `duty-lost` label decisions. They are part of the public API, in which `duty` means job. `holder` is
//! the primary.

use super::{ClusterAction, CoordinatorView};
use crate::Decision;
use agent_core::backup_node::Candidate;
use agent_core::catalog::check;
use agent_core::cluster::{
    BackupSourceRule, Command, JobCommand, JobKind, JobOutcome, JobRecord, JobRun, ProcedureKind, Settings,
};
use agent_core::ids::NodeId;
use agent_core::schedule::Schedule;
use agent_core::time::WallTime;
use agent_core::view::{NodeReport, Server};
use pg_formats::Lsn;
use std::collections::BTreeSet;
use std::time::Duration;
use units::{HumanDuration, Size};

/// A job is lost when it has been missing from its node's reports for this long.
const LOST_AFTER: Duration = Duration::from_secs(30);
/// Like `LOST_AFTER`, for a job that was cleared to publish its result (`sealed`) and may be writing its last object.
const SEALED_LOST_AFTER: Duration = Duration::from_secs(180);
/// The delay after a failed attempt, multiplied by the number of attempts.
const RETRY_MS: u64 = 15_000;
/// The maximum of that delay. A requested job is retried until it succeeds.
const MAX_RETRY_MS: u64 = 1_800_000;
/// A due time is skipped after this many failed attempts.
const MAX_ATTEMPTS: u32 = 5;
/// With `prefer-standby`, the primary is used only this long after the due time.
const PRIMARY_AFTER_MS: u64 = 600_000;

/// Returns the next decision about scheduled jobs, if any.
pub(super) fn decide(view: &CoordinatorView<'_>) -> Option<Decision<ClusterAction>> {
    let decisions = JobKind::ALL
        .into_iter()
        .filter(|kind| view.state.may_start(ProcedureKind::Job(*kind)).is_ok())
        .filter_map(|kind| match view.state.jobs.running.get(&kind) {
            Some(running) => end_if_lost(view, running),
            None => start_if_due(view, kind),
        });
    // A job that waits for a node must not delay the others.
    let mut first_waiting = None;
    for decision in decisions {
        if !decision.actions.is_empty() {
            return Some(decision);
        }
        first_waiting = first_waiting.or(Some(decision));
    }
    first_waiting
}

/// Ends a job whose node is lost or no longer reports it.
fn end_if_lost(view: &CoordinatorView<'_>, running: &JobRun) -> Option<Decision<ClusterAction>> {
    let since = view.memory.job_unreported_since.get(&running.kind)?;
    let timeout = if running.sealed {
        SEALED_LOST_AFTER
    } else {
        LOST_AFTER
    };
    if view.now.since(*since) < timeout {
        return None;
    }
    let record = JobRecord {
        kind: running.kind,
        id: running.id.clone(),
        node: view.name(running.node),
        due: Some(running.due),
        attempt: running.attempt,
        began: running.claimed_at,
        ended: view.wall,
        outcome: JobOutcome::Lost,
        text: format!(
            "the job has not reported for {}",
            HumanDuration(view.now.since(*since))
        ),
        drilled: Vec::new(),
        resumed: None,
    };
    Some(propose_job_command("duty-lost", JobCommand::End { record }))
}

/// Returns whether the node that claimed `job` reports that it is running it. `incarnation` counts an agent's starts,
/// and a restarted agent does not continue the job.
#[must_use]
pub fn is_reported(job: &JobRun, report: Option<&NodeReport>) -> bool {
    report.is_some_and(|report| {
        report.incarnation == job.incarnation
            && report
                .archive
                .as_ref()
                .is_some_and(|archive| archive.jobs.contains(&job.id))
    })
}

/// Assigns the job to a node if it was requested or its schedule is due, and the delay after any failed attempt has
/// passed.
fn start_if_due(view: &CoordinatorView<'_>, kind: JobKind) -> Option<Decision<ClusterAction>> {
    let due = match view.state.jobs.requested.get(&kind) {
        Some(request) => request.at,
        None => match schedule_status(view, kind)? {
            ScheduleStatus::Due(due) => due,
            ScheduleStatus::Skipped(decision) => return Some(*decision),
        },
    };
    let late_ms = view.wall.0.saturating_sub(due.0);
    let attempts = view.state.jobs.attempts(kind, due);
    let last_attempt = view.state.jobs.attempts_for(kind, due).last();
    let retry_delay_ms = RETRY_MS.saturating_mul(u64::from(attempts)).min(MAX_RETRY_MS);
    if last_attempt
        .is_some_and(|last_attempt| view.wall.0 < last_attempt.ended.0.saturating_add(retry_delay_ms))
    {
        return None;
    }
    match choose_node(view, kind, due, late_ms) {
        Ok(report) => Some(propose_job_command(
            "duty-claimed",
            JobCommand::Claim {
                job: JobRun {
                    kind,
                    id: job_id(kind, due, attempts + 1),
                    node: report.node,
                    incarnation: report.incarnation,
                    due,
                    attempt: attempts + 1,
                    claimed_at: view.wall,
                    sealed: false,
                },
            },
        )),
        Err(why) => Some(Decision::wait(
            "duty-waits",
            check::SCHEDULED_WORK_HAS_A_NODE.blocked(
                format!(
                    "the scheduled {} was due {} min ago, but no node can run it: {why}",
                    kind.name(),
                    late_ms / 60_000
                ),
                "The job needs a streaming standby with low lag, a repository and free disk space. \
                 Check \"pgctl list\" and \"pgctl wal status\".",
            ),
        )),
    }
}

/// The state of a job's latest unhandled due time.
enum ScheduleStatus {
    Due(WallTime),
    /// The job is too late or has failed too often, and this decision skips it.
    Skipped(Box<Decision<ClusterAction>>),
}

/// Examines the job's latest scheduled time. Returns `None` if there is none, if it was completed or skipped already,
/// or if its start delay (jitter) has not passed yet.
fn schedule_status(view: &CoordinatorView<'_>, kind: JobKind) -> Option<ScheduleStatus> {
    let settings = &view.state.settings;
    // Schedules are validated before they are stored.
    let schedule = Schedule::parse(kind.schedule(settings)).ok().flatten()?;
    // Scheduled times from before the schedule took effect are ignored.
    let since = view.state.jobs.since.get(&kind).copied().unwrap_or_default();
    let due = WallTime(schedule.last_due(view.wall.0, since.0)?);
    if view.state.jobs.is_handled(kind, due, view.wall) {
        return None;
    }
    let late_ms = view.wall.0 - due.0;
    if late_ms < jitter_ms(&view.state.cluster_id, due, settings) {
        return None;
    }
    let skip = |why: String| {
        let at = view.wall;
        let decision = propose_job_command("duty-skipped", JobCommand::Skip { kind, due, why, at });
        Some(ScheduleStatus::Skipped(Box::new(decision)))
    };
    let window_ms = settings.backup_window_minutes.saturating_mul(60_000);
    if late_ms >= window_ms {
        if predates_cluster(view, kind, due, since) {
            return None;
        }
        return skip(format!(
            "the job was due {} min ago, and \"backup_window_minutes\" is {}",
            late_ms / 60_000,
            settings.backup_window_minutes
        ));
    }
    let attempts = view.state.jobs.attempts(kind, due);
    if attempts >= MAX_ATTEMPTS {
        let last = view.state.jobs.attempts_for(kind, due).last();
        let last = last.map(|last| format!("; last error on node \"{}\": {}", last.node, last.text));
        return skip(format!("{attempts} attempts failed{}", last.unwrap_or_default()));
    }
    Some(ScheduleStatus::Due(due))
}

/// Returns whether `due` is from before the cluster existed, so that no run was missed. `since` is when the schedule
/// took effect, and is zero for a schedule from the cluster's creation.
fn predates_cluster(view: &CoordinatorView<'_>, kind: JobKind, due: WallTime, since: WallTime) -> bool {
    let first_epoch = view.state.history.front().filter(|record| record.epoch.0 == 1);
    since == WallTime::default()
        && first_epoch.is_none_or(|record| due < record.granted_at)
        && !view.state.jobs.handled.contains_key(&kind)
}

fn propose_job_command(rule: &str, change: JobCommand) -> Decision<ClusterAction> {
    Decision::execute(rule, ClusterAction::Propose(Command::Job(Box::new(change))))
}

/// Returns a start delay that is the same on every node but differs between clusters, so that clusters sharing a store
/// do not all start at once.
fn jitter_ms(cluster_id: &str, due: WallTime, settings: &Settings) -> u64 {
    let limit = settings.backup_jitter_minutes.saturating_mul(60_000);
    if limit == 0 {
        return 0;
    }
    // This is the 64-bit FNV-1a hash.
    let mut hash: u64 = 0xcbf2_9ce4_8422_2325;
    for byte in cluster_id.bytes().chain(due.0.to_le_bytes()) {
        hash = (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
    }
    hash % limit
}

/// Returns a job ID that sorts by due time and distinguishes attempts.
fn job_id(kind: JobKind, due: WallTime, attempt: u32) -> String {
    format!("{}-{:013}-{attempt}", kind.name(), due.0)
}

/// The reason why no node can run a job.
#[derive(Debug, thiserror::Error)]
enum NoJobNode {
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
enum Ineligibility {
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

/// Chooses the node for a job: preferably the standby that affects commits least and has the lowest lag.
fn choose_node<'a>(
    view: &'a CoordinatorView<'_>,
    kind: JobKind,
    due: WallTime,
    late_ms: u64,
) -> Result<&'a NodeReport, NoJobNode> {
    if kind.needs_no_server() {
        return choose_repository_node(view, kind, due);
    }
    let primary_lsn = primary_report(view)
        .and_then(|report| report.pg.as_ref()?.position())
        .map(|position| position.lsn);
    let tried: BTreeSet<&str> = view
        .state
        .jobs
        .attempts_for(kind, due)
        .map(|record| record.node.as_str())
        .collect();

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
        .min_by_key(|report| describe_candidate(view, kind, report, primary_lsn, &tried).rank());

    let settings = &view.state.settings;
    let usable_primary =
        primary_report(view).filter(|report| has_repository(report) && is_healthy(report, settings));
    if let Some(standby) = best {
        // Recovery conflicts can cancel a dump on every standby, but not on the primary.
        let standbys_have_failed = kind == JobKind::Dump && tried.contains(view.name(standby.node).as_str());
        let prefers_primary = standbys_have_failed && settings.backup_from != BackupSourceRule::StandbyOnly;
        return Ok(usable_primary.filter(|_| prefers_primary).unwrap_or(standby));
    }
    match usable_primary {
        Some(primary) if may_fall_back_to_primary(view, kind, late_ms) => Ok(primary),
        _ if rejections.is_empty() => Err(NoJobNode::NoStandby),
        _ => Err(NoJobNode::Ineligible(rejections)),
    }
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
