//! Decides for a standby that is starting, replays its local WAL, or rejects the agent.
//!
//! Slow replay is never a reason for a restart. The agent restarts a stalled server only if its startup process is seen
//! waiting for WAL.
//!
//! `holder` is the primary. The node is *pledged* if a failover is in progress and it has durably abandoned the old
//! primary, so that its WAL position must not change.

use super::super::{Conf, Decision, NodeAction, NodeView, not_streaming, stall};
use super::delayed::reconfigure_delayed_standby;
use super::following::apply_remedy;
use super::timeline::{MissingWalSource, conf_for_stalled_recovery, missing_wal_source};
use super::{REPLAY_STALL_THRESHOLD, is_pledged, refusal, wait_for_response};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::streaming_diagnosis::StreamingDiagnosis;
use agent_core::view::ServerPhase;
use std::time::Duration;

/// The label of the decision that waits for replay.
const REPLAYING_RULE: &str = "server-replays";

pub(super) fn decide(view: &NodeView<'_>, holder: NodeId, phase: ServerPhase) -> Decision<NodeAction> {
    let diagnosis = view.pg.not_streaming.as_ref();
    if let Some(remedy) = diagnosis.and_then(not_streaming::insufficient_settings) {
        return Decision::execute("start-with-the-primarys-settings", NodeAction::Stop)
            .with_reason(remedy.reason());
    }
    if phase == ServerPhase::RefusingAgent {
        return wait_for_response(view, &refusal(view));
    }
    if is_pledged(view) || phase == ServerPhase::Replaying {
        return wait_for_startup(view, holder);
    }
    // `needs_wal` means that rewound or restored data needs WAL from an upstream to become consistent.
    if view.memory.needs_wal {
        return continue_or_stop_recovery(view, holder);
    }
    // If recovery has stalled and another upstream has the WAL, stop the server to restart it with that one.
    let is_stalled = view.memory.stall.is_stalled_for_wal(&view.pg, view.now);
    match conf_for_stalled_recovery(view, holder) {
        Some(conf) if is_stalled && !has_upstream_of(view, &conf) => {
            Decision::execute("stop-to-complete", NodeAction::Stop)
        }
        _ => wait_for_startup(view, holder),
    }
}

/// Returns whether the server already uses the upstream of `conf`. Compares only the address, because other settings
/// are no reason to interrupt a recovery.
fn has_upstream_of(view: &NodeView<'_>, conf: &Conf) -> bool {
    let address = |conf: &Conf| conf.upstream.as_ref().map(|it| (it.host.clone(), it.port));
    view.conf.as_ref().and_then(address) == address(conf)
}

/// Returns whether the server has `conf`, or would if the ID of its data directory had been known at its start. A
/// rewind or a copy has no ID until the server runs. The name without an ID is in no synchronous rule, and `follow`
/// replaces it.
fn runs_with(view: &NodeView<'_>, conf: &Conf) -> bool {
    let name = |data| view.state.application_name(view.me, view.state.epoch, data);
    let mut without_id = conf.clone();
    if let Some(upstream) = &mut without_id.upstream
        && upstream.application_name == name(view.pg.data)
    {
        upstream.application_name = name(None);
    }
    view.conf
        .as_ref()
        .is_some_and(|it| it == conf || *it == without_id)
}

/// Stops a recovering server whose upstream must change. Until it accepts connections, only a restart can change that.
fn continue_or_stop_recovery(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    match missing_wal_source(view, holder) {
        MissingWalSource::From(conf) if runs_with(view, &conf) => wait_for_startup(view, holder),
        MissingWalSource::From(_) | MissingWalSource::Never => {
            Decision::execute("stop-to-complete", NodeAction::Stop)
        }
        MissingWalSource::Undetermined => Decision::idle("server-starting").polling(Poll::Fast),
    }
}

/// Decides for a server that is still replaying: it accepts no connections yet, or its end of WAL is unknown. It may
/// lack WAL to finish.
fn wait_for_startup(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    if let Some(decision) = reconfigure_delayed_standby(view) {
        return decision;
    }
    // A diagnosis exists only for a standby that has an upstream but is not streaming or is stalled.
    let Some(diagnosis) = &view.pg.not_streaming else {
        return wait_without_diagnosis(view);
    };
    let progress = describe_replay(view, diagnosis);
    match remedy_for_stalled_replay(view, holder, diagnosis) {
        Some(remedy) => remedy.with_reason(progress),
        None => Decision::wait(REPLAYING_RULE, progress),
    }
}

/// Returns the remedy for the diagnosed cause, if replay is stalled or its progress is unknown.
fn remedy_for_stalled_replay(
    view: &NodeView<'_>,
    holder: NodeId,
    diagnosis: &StreamingDiagnosis,
) -> Option<Decision<NodeAction>> {
    let stalled_for = diagnosis
        .replays
        .map(|replay| Duration::from_millis(replay.stalled_ms));
    if stalled_for.is_some_and(|time| time <= REPLAY_STALL_THRESHOLD) {
        return None;
    }
    let remedy = apply_remedy(view, holder, stalled_for.unwrap_or_default(), REPLAYING_RULE)?;
    let only_waits = remedy.actions.is_empty();
    // A pledged node takes no action, so that its reported position stays valid.
    let may_stop = !is_pledged(view) && view.pg.server.phase() == Some(ServerPhase::WaitingForWal);
    (only_waits || may_stop).then_some(remedy)
}

/// Waits for the server to start, and explains the wait if no upstream is configured yet.
fn wait_without_diagnosis(view: &NodeView<'_>) -> Decision<NodeAction> {
    let starting = Decision::idle("server-starting").polling(Poll::Fast);
    if view.conf.as_ref().is_some_and(|conf| conf.upstream.is_some()) {
        return starting;
    }
    // This server is consistent. A reinitialization would destroy what a delayed standby is kept for.
    if view.pg.server.phase() == Some(ServerPhase::Replaying) {
        let hint = match view.state.delay_ms(view.me) {
            0 => "Wait for replay to finish.",
            _ => {
                "No action is needed. After a restart, a delayed standby takes up to its delay to get there."
            }
        };
        let detail = "the server accepts read-only queries, and follows the primary once it has replayed its local WAL";
        return starting.with_reason(check::SERVER_HAS_REPLAYED.blocked(detail, hint));
    }
    let detail =
        "the server is replaying local WAL, and follows the primary only after reaching a consistent state";
    let hint = format!(
        "Wait for replay to finish. If the server log shows that it waits for WAL for more than {} s, run \"pgctl \
         reinit {}\".",
        stall::WAL_WAIT_TIMEOUT.as_secs(),
        view.state.name_of(view.me)
    );
    starting.with_reason(check::SERVER_HAS_REPLAYED.waiting(detail, hint))
}

/// Returns the check that shows how far replay has come.
fn describe_replay(view: &NodeView<'_>, diagnosis: &StreamingDiagnosis) -> Reason {
    let consistent_at = view
        .pg
        .control
        .map_or(pg_formats::Lsn(0), |control| control.min_recovery);
    let detail = match diagnosis.replays.map(|replay| replay.segment) {
        Some(segment) if segment.lsn < consistent_at => {
            format!("recovery is at {segment} and reaches a consistent state at {consistent_at}")
        }
        Some(segment) => format!("the server is replaying local WAL, currently at {segment}"),
        None => "the server is replaying local WAL".to_owned(),
    };
    let hint =
        "Wait for replay to finish. Until then, the server accepts no connections and confirms no commits.";
    check::SERVER_HAS_REPLAYED.waiting(detail, hint)
}
