//! The coordinator's steps in a switchover (a planned change of primary), until the old primary has shut down. The
//! failover rules then promote the target.
//!
//! In the phase `Preparing`, the old primary runs a checkpoint, and the coordinator waits until the target is
//! reporting, caught up and synchronous. If that takes too long, the switchover fails and the primary is unchanged. In
//! the phase `Stopping`, the old primary shuts down.
//!
//! None of this needs a session with the old primary. Without one, the target's own report shows that it is streaming.
//!
//! The old primary is called `holder`, because it holds the *lease*, the time-limited permission to be primary. A
//! majority of the voters must *release* that lease (stop supporting it) before the target is promoted. A `Reason` is
//! the result of one check, and is `open` if it passed.

use super::step::{Step, Wait};
use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::catalog::check;
use agent_core::cluster::{
    Candidates, CheckedTarget, ClusterState, Command, PrimaryCondition, Replica, Switchover, SwitchoverPhase,
    SwitchoverPolicy, SyncMode, TargetError,
};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::time::MonoTime;
use agent_core::view::REPORT_MAX_AGE;
use agent_core::view::{ClusterView, NodeReport, Server};
use std::collections::BTreeSet;
use std::time::Duration;
use units::Size;

/// The maximum lag of the target, in bytes, when the old primary is ordered to stop.
const MAX_TARGET_LAG: u64 = 16 << 20;

/// Orders the primary to stop once it has finished preparing and all checks pass, and waits otherwise.
pub(super) fn step(view: &CoordinatorView<'_>, holder: NodeId, switchover: &Switchover) -> Step {
    if switchover.epoch != view.state.epoch {
        return Step::Fail("the epoch in which the switchover was requested has ended".to_owned());
    }
    if switchover.phase == SwitchoverPhase::Stopping {
        let reason = stopping_reason(view, holder);
        return Step::Wait(Wait::in_progress(Decision::wait("switchover-stopping", reason)));
    }
    let reasons = switchover_checks(&view.state, &view.reports, view.now, switchover);
    let report = view.fresh_report(holder);
    let prepared = report.is_some_and(|report| report.prepared_for.as_ref() == Some(&switchover.request));
    if prepared && reasons.iter().all(|reason| reason.open) {
        let command = Command::StopForSwitchover {
            request: switchover.request.clone(),
            at: view.wall,
        };
        let decision = Decision::execute("switchover-stop", ClusterAction::Propose(command));
        return Step::Execute(Decision { reasons, ..decision });
    }
    let mut wait = Wait::blocked(Decision {
        reasons,
        ..Decision::idle("switchover-preparing")
    });

    // While the primary reports that it is preparing, show what it waits for. No deadline applies here, because the
    // primary limits its own preparation.
    let preparation = report.and_then(|report| report.preparation.as_ref());
    if let Some(preparation) = preparation.filter(|preparation| preparation.request == switchover.request) {
        let hint = "Wait, and fix any other blocked check. The primary continues to serve clients, and aborts the \
                    switchover at \"switchover_deadline_ms\".";
        wait.decision
            .reasons
            .push(check::SWITCHOVER_IS_QUICK.waiting(&preparation.obstacle, hint));
        return Step::Wait(wait);
    }
    // Otherwise, the switchover fails if it is not ready by its deadline.
    let limit = Duration::from_millis(view.state.settings.switchover_deadline_ms);
    let failure = format!(
        "not ready within {} s: {}; the primary is unchanged",
        limit.as_secs(),
        wait.error_message_or("the checkpoint on the primary did not finish")
    );
    let since = view.memory.switchover_since.unwrap_or(view.now);
    Step::Wait(wait.until(since.plus(limit), failure))
}

/// Explains what a switchover that has ordered the primary to stop is waiting for.
fn stopping_reason(view: &CoordinatorView<'_>, holder: NodeId) -> Reason {
    let name = view.name(holder);
    let lease = view.fresh_report(holder).and_then(|report| report.holder);
    if lease.is_some_and(|it| it.first_commit_is_late) {
        return check::OLD_PRIMARY_STOPPED.waiting(
            format!("primary \"{name}\" has restarted, and is waiting for its first commit"),
            "Wait for the synchronous standbys to reconnect. Their checks show why they have not.",
        );
    }
    check::OLD_PRIMARY_STOPPED.waiting(
        format!("primary \"{name}\" is shutting down"),
        "Wait for the shutdown. The agent kills sessions that delay it.",
    )
}

/// Returns the node `requested`, or else the best standby, provided that it can be promoted.
pub(super) fn select_target(
    view: &CoordinatorView<'_>,
    requested: Option<NodeId>,
) -> Result<CheckedTarget, TargetError> {
    let inputs = CheckInputs {
        state: &view.state,
        reports: &view.reports,
        now: view.now,
    };
    inputs
        .candidates()
        .switchover_target(requested, SwitchoverPolicy::Planned)
}

/// A standby's replication connection.
#[derive(Clone, Copy)]
struct Stream {
    /// The standby's node, with the ID of its data directory.
    replica: Replica,
    lag_bytes: u64,
}

/// The inputs of the switchover checks, which every node has.
struct CheckInputs<'a> {
    state: &'a ClusterState,
    reports: &'a ClusterView,
    now: MonoTime,
}

impl CheckInputs<'_> {
    fn fresh(&self, node: NodeId) -> Option<&NodeReport> {
        self.reports
            .fresh(node, self.now, REPORT_MAX_AGE)
            .map(|report| &**report)
    }

    fn name(&self, node: NodeId) -> String {
        self.state.name_of(node)
    }

    fn server(&self, node: NodeId) -> Option<&Server> {
        Some(&self.fresh(node)?.pg.as_ref()?.server)
    }

    /// Returns the replication connection with which `to` streams in this epoch.
    /// The evidence is the primary's list of connections, or else the target's WAL receiver.
    fn stream_of(&self, holder: NodeId, to: NodeId) -> Option<Stream> {
        let replica = |name: &str| self.state.parse_application_name(to, name);
        if let Some(Server::Primary(primary)) = self.server(holder) {
            let mut streaming = primary.standbys.iter().filter(|standby| standby.streaming);
            return streaming.find_map(|standby| {
                let lag = primary.position.lsn.bytes_since(standby.flush);
                Some(Stream {
                    replica: replica(&standby.application_name)?,
                    lag_bytes: lag,
                })
            });
        }
        let Server::Standby(standby) = self.server(to)? else {
            return None;
        };
        let receiver = standby.receiver.as_ref().filter(|receiver| receiver.streaming)?;
        let lag = receiver.latest_end.bytes_since(standby.position.lsn);
        Some(Stream {
            replica: replica(&standby.upstream.as_ref()?.application_name)?,
            lag_bytes: lag,
        })
    }

    fn candidates(&self) -> Candidates<'_> {
        let age = |node| Some(self.now.since(self.reports.reports.get(&node)?.0));
        Candidates::for_switchover(self.state, self.reports, age)
    }
}

/// Evaluates the checks that must pass before clients are paused, and again before the old primary is stopped.
#[must_use]
pub fn switchover_checks(
    state: &ClusterState,
    reports: &ClusterView,
    now: MonoTime,
    switchover: &Switchover,
) -> Vec<Reason> {
    let (holder, to) = (switchover.from, switchover.to);
    let view = &CheckInputs { state, reports, now };
    if to == holder {
        // In an in-place restart the target is the primary itself, which has all its WAL.
        return vec![voters_can_release(view, to)];
    }

    let condition = PrimaryCondition::of(view.fresh(holder));
    if condition == PrimaryCondition::Absent {
        return vec![check::PRIMARY_SERVES.waiting(
            format!(
                "node \"{}\" has not recently reported as primary",
                view.name(holder)
            ),
            "Wait for the node to report, or for a failover.",
        )];
    }
    let stream = view.stream_of(holder, to);
    let mut checks = vec![
        target_reports(view, to),
        target_streams(view, to, stream.map(|stream| stream.lag_bytes)),
        target_is_synchronous(view, switchover, stream.map(|stream| stream.replica), condition),
        voters_can_release(view, to),
    ];
    if let Err(error) = view.candidates().recheck_target(switchover) {
        let entry = match error.id {
            TargetError::NOT_READY => check::CLIENTS_ARE_ACCEPTED,
            _ => check::LOGICAL_SLOTS_ARE_KEPT,
        };
        checks.push(entry.blocked(error.detail, error.hint));
    }
    checks
}

fn target_reports(view: &CheckInputs<'_>, to: NodeId) -> Reason {
    let target_name = view.name(to);
    if view.fresh(to).is_some() {
        return check::TARGET_REPORTS.passed(format!("node \"{target_name}\" is reporting"));
    }
    check::TARGET_REPORTS.blocked(
        format!("node \"{target_name}\" has not reported recently"),
        format!("Start the agent on node \"{target_name}\"."),
    )
}

/// Checks that the target streams with little lag. `lag_bytes` is `None` if it does not stream.
fn target_streams(view: &CheckInputs<'_>, to: NodeId, lag_bytes: Option<u64>) -> Reason {
    let target_name = view.name(to);
    match lag_bytes {
        None if view.candidates().standbys_are_cut_off() => {
            check::TARGET_STREAMS.passed("no standby can stream, because the primary refuses connections")
        }
        None => check::TARGET_STREAMS.blocked(
            format!("node \"{target_name}\" is not streaming from the primary"),
            format!("Start node \"{target_name}\" and check \"pgctl explain\"."),
        ),
        Some(bytes) if bytes > MAX_TARGET_LAG => check::TARGET_STREAMS.waiting(
            format!(
                "node \"{target_name}\" is {} behind (limit: {})",
                Size(bytes),
                Size(MAX_TARGET_LAG)
            ),
            "Wait for the standby to catch up, or choose another node.",
        ),
        Some(bytes) => {
            check::TARGET_STREAMS.passed(format!("node \"{target_name}\" is {} behind", Size(bytes)))
        }
    }
}

/// Checks that the target, which streams as `replica` if at all, is a synchronous standby or need not be one.
fn target_is_synchronous(
    view: &CheckInputs<'_>,
    switchover: &Switchover,
    replica: Option<Replica>,
    condition: PrimaryCondition,
) -> Reason {
    let (state, to) = (view.state, switchover.to);
    let target_name = view.name(to);
    // The target need not be listed if `sync_site` has left only unpromotable nodes in the set.
    let is_listed = state
        .sync_rule()
        .zip(replica)
        .is_some_and(|(rule, replica)| rule.lists(replica) || state.replaces_synchronous_target(to));
    let is_set_changing = state.has_multiple_sync_rules();

    if state.settings.sync_mode == SyncMode::Async || (is_listed && !is_set_changing) {
        check::TARGET_IN_SYNC.passed(format!("node \"{target_name}\" is in the synchronous set"))
    } else if condition.is_failing() {
        // A failing primary may be unable to change the set. The promotion gate still requires every commit.
        check::TARGET_IN_SYNC.passed("not required, because the primary is failing")
    } else if switchover.is_emergency() {
        check::TARGET_IN_SYNC.passed("not required, because the primary is about to stop")
    } else if state.maintenance.contains(&to) {
        check::TARGET_IN_SYNC.blocked(
            format!("node \"{target_name}\" is in maintenance, so it is not in the synchronous set"),
            format!("Run \"pgctl member maintenance {target_name} off\"."),
        )
    } else {
        check::TARGET_IN_SYNC.waiting(
            format!("node \"{target_name}\" is not in the synchronous set, or the set is changing"),
            "Wait. A streaming standby joins the set automatically.",
        )
    }
}

/// Checks that the target and a majority of the voters could agree to a new primary immediately. A restarted agent has
/// forgotten which lease it supported, so it refuses until that lease must have expired (its `quarantine`). The cluster
/// would have no primary for that long.
fn voters_can_release(view: &CheckInputs<'_>, to: NodeId) -> Reason {
    let can_release = |node: &NodeId| {
        view.fresh(*node)
            .is_some_and(|report| report.voter.quarantine.is_zero())
    };
    let ready_voters: BTreeSet<NodeId> = view.state.voters.all().into_iter().filter(can_release).collect();
    if can_release(&to) && view.state.voters.is_majority(&ready_voters) {
        return check::VOTERS_MAY_RELEASE
            .passed("the target and a majority of the voters can release the lease immediately");
    }
    let unready_nodes: Vec<String> = view
        .state
        .voters
        .all()
        .into_iter()
        .chain([to])
        .collect::<BTreeSet<NodeId>>()
        .into_iter()
        .filter(|node| !can_release(node))
        .map(|node| view.name(node))
        .collect();
    check::VOTERS_MAY_RELEASE.waiting(
        format!(
            "agents that just restarted or are not reporting cannot release the lease yet: {}",
            unready_nodes.join(", ")
        ),
        "Start those that are not running, and wait for their promises to expire.",
    )
}
