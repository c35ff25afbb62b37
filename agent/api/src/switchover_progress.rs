//! Streams the progress of a switchover or a manual failover.
//!
//! The stages derive from the replicated state alone, so any agent can report them, even if the agent that received the
//! request has died.
//!
//! A switchover passes through the phases `preparing`, `stopping` and `granted`. A failover passes through `ordered`
//! (it was requested) and `granted`. Both end with `done` or `failed`. These names are part of the public API.
//!
//! `granted` means that the target was given a new epoch (a numbered period with at most one primary) and is being
//! promoted. From then on, it is `state.holder`, the holder of the primary's lease.

use super::control_service::ControlService;
use super::{errors, milliseconds, visibility};
use agent_core::catalog::check;
use agent_core::cluster::{Cause, ClusterState, EventKind, SwitchoverPhase};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::view::Server;
use agent_ports::{Consensus, Overview};
use proto::control as wire;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

/// A stream of progress messages that ends with the request's outcome.
pub(super) type ProgressStream = ReceiverStream<Result<wire::Progress, Status>>;

/// Grace period beyond the switchover's own deadlines, after which the outcome is reported as unknown. It is also the
/// maximum age of a report that shows the primary at work.
const GRACE_PERIOD: Duration = Duration::from_secs(15);

const POLL: Duration = Duration::from_secs(1);

/// The request whose progress is reported.
#[derive(Debug, Clone)]
pub(super) struct WatchedRequest {
    pub(super) request: RequestId,
    pub(super) kind: Kind,
    /// The primary before the request, if there was one.
    pub(super) from: Option<NodeId>,
    pub(super) to: NodeId,
    /// The latest epoch before the request.
    pub(super) epoch: Epoch,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Switchover,
    Failover,
}

/// The phase of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Switchover(SwitchoverPhase),
    FailoverRequested,
    Granted,
    Done,
    Failed,
}

impl Phase {
    fn name(self) -> &'static str {
        match self {
            Phase::Switchover(phase) => phase.name(),
            Phase::FailoverRequested => "ordered",
            Phase::Granted => "granted",
            Phase::Done => "done",
            Phase::Failed => "failed",
        }
    }

    fn is_final(self) -> bool {
        matches!(self, Phase::Done | Phase::Failed)
    }

    fn with(self, message: String) -> Stage {
        Stage { phase: self, message }
    }
}

/// The current stage of a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Stage {
    phase: Phase,
    message: String,
}

/// Streams each new stage until the request finishes or the client disconnects. If the primary shows no sign of working
/// on the request for twice the switchover deadline plus `GRACE_PERIOD`, the outcome is reported as unknown.
pub(super) fn stream_progress(service: &ControlService, watched: WatchedRequest) -> ProgressStream {
    let (consensus, overview) = (Arc::clone(&service.consensus), Arc::clone(&service.overview));
    let (sender, receiver) = mpsc::channel(16);
    tokio::spawn(async move {
        let started = Instant::now();
        let idle_timeout = wait_until_idle(consensus.as_ref(), overview.as_ref(), &watched);
        // Send the stages until the client leaves, the request finishes, or the idle timeout expires.
        let send_until_finished =
            send_stages(consensus.as_ref(), overview.as_ref(), &watched, started, &sender);
        tokio::select! {
            () = sender.closed() => {}
            () = send_until_finished => {}
            () = idle_timeout => {
                let waited = started.elapsed().as_secs();
                let text = format!("request {} has not finished after {waited} s", watched.request);
                // Sending fails only if the client has disconnected.
                let _ = sender.send(Err(errors::unknown_outcome(text))).await;
            },
        }
    });
    ReceiverStream::new(receiver)
}

/// Returns once no node has worked on the request for too long. Time spent working does not count, because a
/// checkpoint, shutdown or promotion may take arbitrarily long. The agents abort those that stall.
async fn wait_until_idle(consensus: &dyn Consensus, overview: &dyn Overview, watched: &WatchedRequest) {
    let deadline_ms = consensus.state().settings.switchover_deadline_ms;
    let idle_limit = Duration::from_millis(deadline_ms.saturating_mul(2)).saturating_add(GRACE_PERIOD);
    let mut idle = Duration::ZERO;
    while idle < idle_limit {
        tokio::time::sleep(POLL).await;
        let state = consensus.state();
        let is_working = primary_is_working(&state, overview, watched)
            || (state.epoch == watched.epoch && is_catching_up(&state, overview, watched.to));
        idle = if is_working { Duration::ZERO } else { idle + POLL };
    }
}

/// Returns whether a recent report shows that the primary prepares a switchover, shuts down, or is being promoted.
fn primary_is_working(state: &ClusterState, overview: &dyn Overview, watched: &WatchedRequest) -> bool {
    let view = overview.view();
    let holder = state
        .holder
        .filter(|holder| has_reported_recently(overview, *holder));
    let Some((_, report)) = holder.and_then(|holder| view.reports.get(&holder)) else {
        return false;
    };
    let is_preparing = report.preparation.is_some();

    // `explain` lists the node's checks. `SERVER_FREE` fails (is not `open`) while an operation runs on the server.
    let must_stop = state
        .switchover
        .as_ref()
        .is_some_and(|running| running.phase == SwitchoverPhase::Stopping);
    let is_server_busy = report
        .explain
        .iter()
        .any(|reason| reason.id == check::SERVER_FREE.id && !reason.open);
    let is_stopping = must_stop && is_server_busy;

    // `state.promotion` is recorded when the promotion is complete. `report.holder` is the node's own lease.
    let must_promote = state.epoch > watched.epoch && state.promotion.is_none();
    let has_lease = report.holder.is_some_and(|lease| !lease.left.is_zero());
    let is_in_recovery = report
        .pg
        .as_ref()
        .is_some_and(|pg| matches!(pg.server, Server::Standby(_)));
    let is_promoting = must_promote && has_lease && is_in_recovery;

    is_preparing || is_stopping || is_promoting
}

fn has_reported_recently(overview: &dyn Overview, node: NodeId) -> bool {
    overview.report_age(node).is_some_and(|age| age < GRACE_PERIOD)
}

/// Returns whether `target` is fetching WAL before the grant, or the old primary is recovering in order to supply it.
fn is_catching_up(state: &ClusterState, overview: &dyn Overview, target: NodeId) -> bool {
    let view = overview.view();
    let recent_observation = |node: NodeId| {
        if !has_reported_recently(overview, node) {
            return None;
        }
        let (_, report) = view.reports.get(&node)?;
        report.pg.as_ref()
    };
    let old_primary = state.holder.and_then(recent_observation);
    let target_is_fetching = recent_observation(target)
        .is_some_and(|pg| matches!(&pg.server, Server::Standby(standby) if standby.is_catching_up()));
    target_is_fetching || old_primary.is_some_and(|pg| state.awaits_recovery_of_holder(pg))
}

/// Sends a message for each change of stage. Success is reported only after waiting for the other nodes to see it.
async fn send_stages(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    watched: &WatchedRequest,
    started: Instant,
    sender: &mpsc::Sender<Result<wire::Progress, Status>>,
) {
    let mut states = consensus.watch();
    let mut last_sent: Option<Stage> = None;
    loop {
        let state = Arc::clone(&states.borrow_and_update());
        let new_stage = stage(&state, watched).filter(|stage| Some(stage) != last_sent.as_ref());
        let Some(stage) = new_stage else {
            if states.changed().await.is_err() {
                let error = errors::unknown_outcome("the agent handling the request is stopping");
                let _ = sender.send(Err(error)).await;
                return;
            }
            continue;
        };
        last_sent = Some(stage.clone());
        let phase = stage.phase;
        // The message is built first, so that its elapsed time excludes the wait below.
        let progress = progress_message(&state, watched, stage, started);
        if phase == Phase::Done {
            wait_until_success_is_visible(consensus, overview, watched).await;
        }
        if sender.send(Ok(progress)).await.is_err() || phase.is_final() {
            return;
        }
    }
}

/// Converts a stage to protobuf. Only a final stage has an outcome.
fn progress_message(
    state: &ClusterState,
    watched: &WatchedRequest,
    stage: Stage,
    started: Instant,
) -> wire::Progress {
    let outcome = stage.phase.is_final().then(|| wire::Outcome {
        succeeded: stage.phase == Phase::Done,
        from: watched.from.map(|node| state.name_of(node)).unwrap_or_default(),
        to: state.name_of(watched.to),
        epoch: state.epoch.0,
        timeline: state.timeline.0,
    });
    wire::Progress {
        phase: stage.phase.name().to_owned(),
        message: stage.message,
        elapsed_ms: milliseconds(started.elapsed()),
        outcome,
        ..Default::default()
    }
}

/// Waits until the old primary has rejoined after a switchover, and until the other nodes see the change.
async fn wait_until_success_is_visible(
    consensus: &dyn Consensus,
    overview: &dyn Overview,
    watched: &WatchedRequest,
) {
    if let (Kind::Switchover, Some(from)) = (watched.kind, watched.from) {
        visibility::wait_until_rejoined(consensus, overview, from).await;
    }
    visibility::wait_until_visible(consensus, overview).await;
}

/// Returns the request's stage in `state`, or `None` if the request has not been applied yet.
pub(super) fn stage(state: &ClusterState, watched: &WatchedRequest) -> Option<Stage> {
    match watched.kind {
        Kind::Switchover => switchover_stage(state, watched),
        Kind::Failover => failover_stage(state, watched),
    }
}

fn switchover_stage(state: &ClusterState, watched: &WatchedRequest) -> Option<Stage> {
    if let Some(running) = state
        .switchover
        .as_ref()
        .filter(|running| running.request == watched.request)
    {
        let (from, to) = (state.name_of(running.from), state.name_of(running.to));
        let message = match running.phase {
            SwitchoverPhase::Preparing => format!("checking {to} and waiting for it to catch up with {from}"),
            SwitchoverPhase::Stopping => format!("stopping writes and shutting down {from}"),
        };
        return Some(Phase::Switchover(running.phase).with(message));
    }
    let last = state
        .last_switchover
        .as_ref()
        .filter(|last| last.request == watched.request)?;
    if !last.succeeded {
        return Some(Phase::Failed.with(last.message.clone()));
    }
    let stage = stage_after_grant(state, watched);
    // In `async` mode, a primary that had to be killed can take commits with it.
    let loss = state.history.back().and_then(|record| record.may_have_lost_bytes);
    if stage.phase == Phase::Done && loss.is_some_and(|bytes| bytes > 0) {
        return Some(Phase::Failed.with(format!(
            "{}, but commits may have been lost; see \"pgctl history\"",
            stage.message
        )));
    }
    Some(stage)
}

fn failover_stage(state: &ClusterState, watched: &WatchedRequest) -> Option<Stage> {
    let to = state.name_of(watched.to);
    if state
        .manual_failover
        .as_ref()
        .is_some_and(|failover| failover.request == watched.request)
    {
        return Some(Phase::FailoverRequested.with(format!(
            "{to} will be promoted as soon as the old primary is fenced"
        )));
    }
    // `requests` lists the requests that have been applied.
    if !state
        .requests
        .iter()
        .any(|(request, _)| *request == watched.request)
    {
        return None;
    }
    // The request was applied and is no longer pending. Either its target became primary, another node did, or it was
    // dropped.
    // Check whether the latest epoch went to the target. On a retry, `watched.epoch` may already be that epoch, so its
    // cause counts too.
    let granted = state.history.back().filter(|record| {
        record.holder == watched.to && (record.epoch > watched.epoch || record.cause == Cause::ManualFailover)
    });
    if granted.is_some() {
        return Some(stage_after_grant(state, watched));
    }
    if state.epoch > watched.epoch {
        let holder = state.holder.map(|node| state.name_of(node)).unwrap_or_default();
        return Some(Phase::Failed.with(format!("{holder} holds epoch {} instead of {to}", state.epoch)));
    }
    let dropped = state.last_event(EventKind::FailoverRequestCanceled);
    Some(Phase::Failed.with(dropped.map_or_else(
        || "the failover request was canceled".to_owned(),
        |event| event.text.clone(),
    )))
}

/// Returns the stage after the target was chosen as primary (granted an epoch). The request is finished once it accepts
/// writes.
fn stage_after_grant(state: &ClusterState, watched: &WatchedRequest) -> Stage {
    let to = state.name_of(watched.to);
    // The new primary's `promotion` is recorded when it is complete.
    let accepts_writes = state
        .promotion
        .is_some_and(|promotion| promotion.epoch == state.epoch);
    if state.holder != Some(watched.to) {
        let holder = state.holder.map(|node| state.name_of(node)).unwrap_or_default();
        let why = state.history.back().map(|latest| format!(": {}", latest.why));
        return Phase::Failed.with(format!(
            "{to} was granted an epoch, but {holder} has since replaced it{}",
            why.unwrap_or_default()
        ));
    }
    if accepts_writes {
        Phase::Done.with(format!(
            "{to} is the primary in epoch {} on timeline {}",
            state.epoch, state.timeline
        ))
    } else {
        Phase::Granted.with(format!("promoting {to} in epoch {}", state.epoch))
    }
}
