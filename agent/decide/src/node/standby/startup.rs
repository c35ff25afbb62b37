//! Decides for a standby that is starting, replays its local WAL, or rejects the agent.
//!
//! Slow replay is never a reason for a restart. The agent restarts a stalled server only if its startup process is seen
//! waiting for WAL.
//!
//! `holder` is the primary. `pledged` means that a failover is in progress and this node has durably abandoned the old
//! primary, so its WAL position must not change.

use super::super::{Conf, Decision, NodeAction, NodeView, SUSPENDED_DELAY_MS, not_streaming, stall};
use super::{
    MissingWalSource, REPLAY_STALL_THRESHOLD, apply_remedy, conf_for_stalled_recovery, missing_wal_source,
    refusal, wait_for_response,
};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::cluster::{Pledged, Quorum};
use agent_core::ids::NodeId;
use agent_core::reason::Reason;
use agent_core::streaming_diagnosis::StreamingDiagnosis;
use agent_core::view::{Server, ServerPhase};
use std::time::Duration;

pub(super) fn decide(
    view: &NodeView<'_>,
    holder: NodeId,
    phase: ServerPhase,
    pledged: bool,
) -> Decision<NodeAction> {
    let diagnosis = view.pg.not_streaming.as_ref();
    if let Some(remedy) = diagnosis.and_then(not_streaming::insufficient_settings) {
        return Decision::execute("start-with-the-primarys-settings", NodeAction::Stop)
            .with_reason(remedy.reason());
    }
    if phase == ServerPhase::RefusingAgent {
        return wait_for_response(view, &refusal(view));
    }
    if pledged || phase == ServerPhase::Replaying {
        return wait_for_startup(view, holder, pledged);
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
        _ => wait_for_startup(view, holder, pledged),
    }
}

/// Returns whether the server already uses the upstream of `conf`. Compares only the address, because other settings
/// are no reason to interrupt a recovery.
fn has_upstream_of(view: &NodeView<'_>, conf: &Conf) -> bool {
    let address = |conf: &Conf| conf.upstream.as_ref().map(|it| (it.host.clone(), it.port));
    view.conf.as_ref().and_then(address) == address(conf)
}

/// Returns whether the server has `conf`, or would if the ID of its data directory had been known at its start. A rewind
/// or a copy has no ID until the server runs. The name without an ID is in no synchronous rule, and `follow` replaces it.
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
        MissingWalSource::From(conf) if runs_with(view, &conf) => {
            // The upstream is already the right one.
            let pledged = false;
            wait_for_startup(view, holder, pledged)
        }
        MissingWalSource::From(_) | MissingWalSource::Never => {
            Decision::execute("stop-to-complete", NodeAction::Stop)
        }
        MissingWalSource::Undetermined => Decision::idle("server-starting").polling(Poll::Fast),
    }
}

/// Decides for a server that is still replaying: it accepts no connections yet, or its end of WAL is unknown. It may
/// lack WAL to finish.
fn wait_for_startup(view: &NodeView<'_>, holder: NodeId, pledged: bool) -> Decision<NodeAction> {
    const RULE: &str = "server-replays";
    let shorter_delay = match pledged {
        true => with_delay_for_pledge(view),
        false => with_shorter_delay(view),
    };
    if let Some(conf) = shorter_delay {
        return Decision::execute("shorten-the-delay", NodeAction::Configure { conf, lineage: None });
    }
    if let Some(conf) = with_current_settings(view).filter(|_| !pledged) {
        return Decision::execute(
            "configure-delayed-standby",
            NodeAction::Configure { conf, lineage: None },
        );
    }
    // A diagnosis exists only for a standby that has an upstream but is not streaming or is stalled.
    let Some(diagnosis) = &view.pg.not_streaming else {
        return wait_without_diagnosis(view);
    };
    let progress = describe_replay(view, diagnosis);

    // If replay is stalled or its progress is unknown, look for a remedy for the diagnosed cause.
    let stalled_for = diagnosis
        .replays
        .map_or(Duration::ZERO, |replay| Duration::from_millis(replay.stalled_ms));
    let is_stalled = diagnosis.replays.is_none() || stalled_for > REPLAY_STALL_THRESHOLD;
    // A pledged node takes no action, so that its reported position stays valid.
    let may_stop = !pledged && view.pg.server.phase() == Some(ServerPhase::WaitingForWal);
    if is_stalled
        && let Some(remedy) = apply_remedy(view, holder, stalled_for, RULE)
        && (only_waits(&remedy) || may_stop)
    {
        return remedy.with_reason(progress);
    }
    Decision::wait(RULE, progress)
}

fn only_waits(decision: &Decision<NodeAction>) -> bool {
    decision.actions.is_empty()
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

/// Returns a new configuration if the replay delay was shortened. A delayed standby counts as starting until it has
/// replayed its local WAL, so the change cannot wait for that.
fn with_shorter_delay(view: &NodeView<'_>) -> Option<Conf> {
    let desired = view.without_upstream();
    let wait_event = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(|it| it.replay_wait_event.as_deref());
    // `conf` is `None` until this agent has written the configuration. The server's delay is then unknown, but its wait
    // event shows whether it has one.
    match &view.conf {
        Some(conf) => (conf.apply_delay_ms > desired.apply_delay_ms).then(|| Conf {
            apply_delay_ms: desired.apply_delay_ms,
            ..conf.clone()
        }),
        None => (desired.apply_delay_ms == 0 && wait_event == Some("RecoveryApplyDelay")).then_some(desired),
    }
}

/// Returns a new configuration if a delayed standby that replays its local WAL may lack the cluster's settings.
fn with_current_settings(view: &NodeView<'_>) -> Option<Conf> {
    if view.state.delay_ms(view.me) == 0 || view.pg.server.phase() != Some(ServerPhase::Replaying) {
        return None;
    }
    let desired = view.without_upstream();
    match &view.conf {
        Some(conf) => (conf.settings != desired.settings).then(|| Conf {
            settings: desired.settings,
            ..conf.clone()
        }),
        // The server needs no upstream until it has replayed its local WAL.
        None => Some(desired),
    }
}

/// Returns a configuration with a shorter replay delay for a pledged standby that has restarted. It has no position,
/// and cannot send its WAL, until it has replayed that WAL. So its delay is suspended if the failover depends on it.
fn with_delay_for_pledge(view: &NodeView<'_>) -> Option<Conf> {
    let mut desired = view.without_upstream();
    let is_suspended = desired.apply_delay_ms > 0 && failover_depends_on_this_node(view);
    if is_suspended {
        desired.apply_delay_ms = SUSPENDED_DELAY_MS;
    }
    let current = view.conf.as_ref().map(|conf| conf.apply_delay_ms);
    // Until this agent has written the configuration, the current delay is unknown.
    let is_shorter = current.map_or(is_suspended, |current| current > desired.apply_delay_ms);
    (is_shorter && view.pg.server.phase() == Some(ServerPhase::Replaying)).then_some(desired)
}

/// Returns whether another node could be promoted, and only this node's WAL is missing to prove that no acknowledged
/// commit is lost.
fn failover_depends_on_this_node(view: &NodeView<'_>) -> bool {
    let state = &view.state;
    let others = || {
        let peers = view.peers.iter().filter(|peer| peer.node != view.me);
        peers.filter_map(|peer| Some((peer.node, peer.pg.as_ref()?)))
    };
    // A quorum is the set of nodes that may have acknowledged a commit. It is covered if the available data directories
    // must include one that has each of its commits.
    let mut available: Pledged = others()
        .filter(|(_, pg)| !matches!(pg.server, Server::Unusable { .. }))
        .map(|(node, pg)| (node, pg.data))
        .collect();
    let quorums = Quorum::possible(&state.sync);
    let is_covered = |nodes: &Pledged| quorums.iter().all(|quorum| quorum.covered_by(nodes));
    let is_covered_without = is_covered(&available);
    available.insert(view.me, view.pg.data);
    others().any(|(node, pg)| state.is_auto_promotable(node) && pg.position().is_some())
        && !is_covered_without
        && is_covered(&available)
}
