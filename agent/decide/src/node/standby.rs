//! Decides the next action on a node that should be a standby. `holder` is the lease holder, the node chosen as primary
//! for the current *epoch* (a numbered period with one primary).
//!
//! The options, cheapest first, are: keep following the primary; start and follow it; run `pg_rewind`; reinitialize,
//! with the old data directory set aside (`copy_source` chooses the source).
//!
//! A server may follow the primary only if its WAL has not diverged. To find out, it is started without an upstream,
//! because only then is its end of WAL known, and that position is compared with the primary's timeline history.
//! `view.memory` stores the result with the epoch for which it holds: `lineage` if the data is compatible, and
//! `diverged` if not. If a compatible standby does not stream, `not_streaming` diagnoses the cause before any action.
//!
//! During a failover the node is `pledged`: it has durably abandoned the old primary and reported its WAL position. It
//! must then stay disconnected, with its data unchanged, until the next primary is chosen.
//!
//! Each decision and check has an ID, which is part of the public API. In these IDs, `complete` means fetching the WAL
//! that recovery lacks, `line` means timeline history, and `came-off` means succeeded.

mod startup;

use super::not_streaming::{self, Remedy};
use super::{Conf, Decision, NodeAction, NodeView, copy_source, later_timelines, restarts, slots, unhealthy};
use crate::Poll;
use agent_core::catalog::check;
use agent_core::ids::NodeId;
use agent_core::sabotage::Rule;
use agent_core::view::{Server, ServerPhase, StandbyView};
use pg_formats::{ControlState, Position};
use std::time::Duration;

/// How long a streaming problem must last before the server is stopped for a restart, a rewind or a copy.
pub(super) const REMEDY_DELAY: Duration = Duration::from_secs(60);
/// Replay that stays in one segment for this long is diagnosed.
const REPLAY_STALL_THRESHOLD: Duration = Duration::from_secs(10);

pub(super) fn decide(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    // `view.pledge` is the epoch that this node has committed to. A later one than the current means a failover.
    let pledged = view.pledge > epoch;
    if !pledged && view.can_reinitialize() {
        return reinitialize(view, holder, super::REINIT_REQUESTED);
    }
    // A restart needs no session, so it also applies to a server that the agent cannot query.
    let restart_if_due = || restarts::restart_if_due(view).filter(|_| !pledged);
    match &view.pg.server {
        Server::Primary(_) => Decision::execute(
            "writable-without-the-epoch",
            fence_former_primary(view, holder, None),
        ),
        Server::NoData => copy_source::decide(view, holder),
        Server::Down => start_or_repair(view, holder, pledged),
        Server::Standby(standby) if pledged => {
            later_timelines::decide(view, standby).unwrap_or_else(|| stay_disconnected(view))
        }
        Server::Standby(standby) => restart_if_due().unwrap_or_else(|| follow(view, holder, standby)),
        Server::Starting { .. } if refuses_while_writable(view) => {
            let symptom = Some("PostgreSQL is not in recovery");
            Decision::execute(
                "writable-without-the-epoch",
                fence_former_primary(view, holder, symptom),
            )
        }
        Server::Starting { phase } => {
            restart_if_due().unwrap_or_else(|| startup::decide(view, holder, *phase, pledged))
        }
        // An earlier agent left a hung primary that it could not kill.
        Server::Unresponsive { .. } if was_writable(view) && unhealthy::is_hung(view) => {
            let symptom = Some("PostgreSQL is not responding");
            Decision::execute(
                "hung-without-the-epoch",
                fence_former_primary(view, holder, symptom),
            )
        }
        Server::Unresponsive { why } => restart_if_due().unwrap_or_else(|| wait_for_response(view, why)),
        Server::Unusable { .. } | Server::Busy { .. } => {
            Decision::idle("server-not-free").polling(Poll::Fast)
        }
    }
}

/// Kills a server that may be writable. It belongs to an earlier epoch at best, so it is fenced for the previous one.
fn fence_former_primary(view: &NodeView<'_>, holder: NodeId, symptom: Option<&str>) -> NodeAction {
    let current = view.state.epoch;
    let cause = format!(
        "node \"{}\" is the lease holder of epoch {current}",
        view.state.name_of(holder)
    );
    let why = match symptom {
        Some(symptom) => format!("{symptom}, and {cause}"),
        None => cause,
    };
    let epoch = agent_core::ids::Epoch(current.0.saturating_sub(1));
    NodeAction::Fence { epoch, why }
}

fn wait_for_response(view: &NodeView<'_>, why: &str) -> Decision<NodeAction> {
    let name = view.state.name_of(view.me);
    let hint = format!("If this persists, check the server log, and run \"pgctl restart {name}\".");
    Decision::wait("server-unresponsive", check::SERVER_ANSWERS.blocked(why, hint))
}

/// Describes a server that has never accepted a session of the agent.
pub(super) fn refusal(view: &NodeView<'_>) -> String {
    let cause = view
        .pg
        .last_error
        .as_deref()
        .unwrap_or("its socket does not accept connections");
    format!("the agent cannot connect to PostgreSQL: {cause}")
}

/// Returns whether a server that rejects the agent has left recovery, and so may be accepting writes from others.
pub(super) fn refuses_while_writable(view: &NodeView<'_>) -> bool {
    view.pg.server.phase() == Some(ServerPhase::RefusingAgent) && was_writable(view)
}

/// Returns whether the control file shows that the server was last out of recovery.
pub(super) fn was_writable(view: &NodeView<'_>) -> bool {
    view.pg
        .control
        .is_some_and(|control| control.state == ControlState::InProduction)
}

/// Keeps a pledged standby without an upstream. Only fault injection tests can turn this rule off.
fn stay_disconnected(view: &NodeView<'_>) -> Decision<NodeAction> {
    let conf = view.without_upstream();
    if !Rule::PledgedStandbyDisconnects.is_off() && view.conf.as_ref() != Some(&conf) {
        return Decision::execute(
            "cut-off-as-pledged",
            NodeAction::Configure { conf, lineage: None },
        );
    }
    wait_for_next_epoch(view)
}

fn wait_for_next_epoch(view: &NodeView<'_>) -> Decision<NodeAction> {
    Decision::wait(
        "pledged",
        check::NEXT_EPOCH_GRANTED.waiting(
            format!("this node has pledged to epoch {}", view.pledge),
            "Wait for the coordinator to grant that epoch. The other checks show what blocks it.",
        ),
    )
}

/// Decides for a stopped server: starts it, or first rewinds or reinitializes its data directory if necessary.
fn start_or_repair(view: &NodeView<'_>, holder: NodeId, pledged: bool) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if let Err(retry_at) = view.may_retry() {
        let decision = Decision::idle("job-failed").recheck_at(retry_at, "try again");
        return match &view.pg.last_error {
            Some(last_error) => decision.with_reason(
                check::LAST_ATTEMPT_CAME_OFF
                    .blocked(last_error, "Fix this error. The agent retries automatically."),
            ),
            None => decision,
        };
    }
    if let Some(why) = rewind_failure(view) {
        return reinitialize(view, holder, &why);
    }
    // A pledged node must keep its data unchanged, so that its reported position stays valid.
    if pledged && view.memory.needs_wal {
        return wait_for_next_epoch(view);
    }
    if pledged {
        return start_to_compare(view);
    }
    // Rewound or restored data must first get the WAL that makes it consistent.
    if view.memory.needs_wal {
        return start_to_fetch_missing_wal(view, holder);
    }
    // `pg.diverged` marks data that was written to while this node was not the chosen primary.
    if view.pg.diverged.is_some() && !can_be_rewound(view) {
        let why = "the server was made writable outside pgctl, on a timeline ID that the cluster also uses";
        return reinitialize(view, holder, why);
    }
    if view.memory.diverged == Some(epoch) || view.pg.diverged.is_some() {
        return rewind(view, holder);
    }
    if let Some(conf) = conf_for_stalled_recovery(view, holder) {
        return Decision::execute("start-to-complete", NodeAction::Start { conf });
    }
    let is_known_compatible = view.memory.lineage == Some(epoch);
    match view.standby_conf(holder) {
        Some(conf) if is_known_compatible => {
            Decision::execute("start-and-follow", NodeAction::Start { conf })
        }
        _ => start_to_compare(view),
    }
}

/// Starts the server without an upstream, to find out whether its data is compatible with the primary's.
fn start_to_compare(view: &NodeView<'_>) -> Decision<NodeAction> {
    let conf = view.without_upstream();
    Decision::execute("start-to-compare", NodeAction::Start { conf })
}

/// Describes the incomplete or repeatedly failed rewind after which the node must be reinitialized, if there was one.
fn rewind_failure(view: &NodeView<'_>) -> Option<String> {
    let problem = if view.memory.rewind_incomplete {
        "an incomplete pg_rewind left the data directory inconsistent"
    } else if view.memory.rewind_failed == Some(view.state.epoch) {
        "the data directory diverged from the primary's timeline history and could not be rewound"
    } else {
        return None;
    };
    let error = view.pg.last_error.as_deref().unwrap_or("see the agent's log");
    Some(format!("{problem}: {error}"))
}

/// Starts an inconsistent server with an upstream that has the WAL it needs, or reinitializes it if there is none.
fn start_to_fetch_missing_wal(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    match missing_wal_source(view, holder) {
        MissingWalSource::From(conf) => {
            Decision::execute("start-to-complete", NodeAction::Start { conf: *conf })
        }
        MissingWalSource::Never if view.pg.diverged.is_some() => reinitialize(
            view,
            holder,
            "the server was made writable outside pgctl, and pg_rewind did not undo its changes",
        ),
        MissingWalSource::Never => reinitialize(
            view,
            holder,
            "the data directory needs WAL that was lost with the previous primary",
        ),
        MissingWalSource::Undetermined => wait_for_history(view, holder),
    }
}

/// Returns whether `pg_rewind` would find the point at which diverged data left the cluster's history. It would not if
/// the data's own timeline has a number that the cluster also uses.
fn can_be_rewound(view: &NodeView<'_>) -> bool {
    let control = view
        .pg
        .control
        .filter(|_| super::foreign_timeline(view).is_none());
    control.is_some_and(|control| {
        let timeline = control.newest_timeline();
        view.state
            .timelines_are_distinguishable(view.memory.lineage, timeline)
    })
}

/// The source of the WAL that rewound data needs to become consistent.
enum MissingWalSource {
    /// The upstream in this configuration has the WAL.
    From(Box<Conf>),
    /// The lease holder's history forks before the required position.
    Never,
    /// The lease holder's history or address is not known yet.
    Undetermined,
}

/// Determines where rewound data can get the WAL that makes it consistent.
///
/// `pg_rewind` copies files while its source keeps running, and relies on the source's later WAL to make them
/// consistent. If the source fails before that WAL was streamed, its successor has it, up to the point of its
/// promotion. Until then the server accepts no connections, and must not be rewound again, because its own WAL does not
/// cover the copied pages.
fn missing_wal_source(view: &NodeView<'_>, holder: NodeId) -> MissingWalSource {
    // The control file's minimum recovery point is the position that the data must reach to be consistent.
    let min_recovery = view.pg.control.map(|control| Position {
        timeline: control.newest_timeline(),
        lsn: control.min_recovery,
    });
    match min_recovery.map(|min_recovery| timeline_relation(view, min_recovery)) {
        Some(TimelineRelation::Compatible) => view
            .standby_conf(holder)
            .map_or(MissingWalSource::Undetermined, |conf| {
                MissingWalSource::From(Box::new(with_recovering_name(view, conf)))
            }),
        Some(TimelineRelation::Diverged) => MissingWalSource::Never,
        Some(TimelineRelation::Unknown) | None => MissingWalSource::Undetermined,
    }
}

/// Sets an `application_name` that no synchronous rule lists, until `follow` has compared the server's end of WAL with
/// the primary's history. Local WAL can extend past the primary's fork, and the server would otherwise confirm that
/// position as flushed.
fn with_recovering_name(view: &NodeView<'_>, mut conf: Conf) -> Conf {
    if let Some(upstream) = conf
        .upstream
        .as_mut()
        .filter(|_| view.memory.lineage != Some(view.state.epoch))
    {
        upstream.application_name = format!("{}_recovering", view.state.name_of(view.me));
    }
    conf.refusing_clients_if(view.may_have_discarded_commits())
}

/// Returns the configuration for a server whose recovery has stalled, whatever the cause. A delayed standby is
/// excluded, because it waits on purpose.
fn conf_for_stalled_recovery(view: &NodeView<'_>, holder: NodeId) -> Option<Conf> {
    let lacks_wal = view.memory.stall.lacks_wal() && view.state.delay_ms(view.me) == 0;
    match lacks_wal.then(|| missing_wal_source(view, holder))? {
        MissingWalSource::From(conf) => Some(*conf),
        MissingWalSource::Never | MissingWalSource::Undetermined => None,
    }
}

/// The relation of this server's WAL to the lease holder's timeline history.
enum TimelineRelation {
    /// All of this server's WAL is in that history.
    Compatible,
    /// This server has WAL that the lease holder lacks.
    Diverged,
    /// The lease holder has not reported its history yet.
    Unknown,
}

fn timeline_relation(view: &NodeView<'_>, position: Position) -> TimelineRelation {
    let epoch = view.state.epoch;
    if view.memory.diverged == Some(epoch) || view.pg.diverged.is_some() {
        return TimelineRelation::Diverged;
    }
    let needs_mark = view.memory.lineage != Some(epoch) && view.state.mark_of(position.timeline).is_some();
    if needs_mark && view.pg.timeline_marks.is_none() {
        return TimelineRelation::Unknown;
    }
    // Timeline numbers are reserved and marked, so WAL on this epoch's timeline can only come from its lease holder. Having
    // followed it earlier is not enough: a cascading standby follows a manually promoted upstream onto a timeline that
    // was never granted.
    let is_known_compatible = view.memory.lineage == Some(epoch) && view.state.was_granted(position.timeline);
    if is_known_compatible || position.timeline == view.state.timeline {
        return TimelineRelation::Compatible;
    }
    // The lease holder has all WAL up to its position at the time when it was chosen (`granted_at`).
    if view
        .state
        .granted_at
        .is_some_and(|at| at.timeline == position.timeline && position.lsn <= at.lsn)
    {
        return TimelineRelation::Compatible;
    }
    relation_by_history(view, position)
}

/// Determines the relation from the lease holder's reported timeline history alone.
fn relation_by_history(view: &NodeView<'_>, position: Position) -> TimelineRelation {
    let history = view
        .holder
        .as_ref()
        .and_then(|report| report.pg.as_ref())
        .and_then(|pg| match &pg.server {
            Server::Primary(primary) if primary.position.timeline >= view.state.timeline => {
                Some(&primary.history)
            }
            _ => None,
        });
    // `end_of` is the LSN at which the history leaves our timeline, or `None` if that timeline is not part of it.
    match history.map(|history| history.end_of(position.timeline)) {
        None => TimelineRelation::Unknown,
        Some(Some(end)) if position.lsn <= end => TimelineRelation::Compatible,
        Some(_) => TimelineRelation::Diverged,
    }
}

/// Decides for a running standby: rewinds it if it has diverged, and otherwise connects it to its upstream as soon as
/// it is known to be compatible.
fn follow(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    // An earlier agent left the server streaming from another standby, so its end of WAL cannot be compared yet.
    if standby.is_catching_up() {
        let conf = view.without_upstream();
        return Decision::execute("end-the-catch-up", NodeAction::Configure { conf, lineage: None });
    }
    let relation = timeline_relation(view, standby.position);
    if let (TimelineRelation::Compatible, Some(decision)) =
        (&relation, later_timelines::decide(view, standby))
    {
        return decision;
    }
    match relation {
        TimelineRelation::Diverged => match view.upstream(holder) {
            None => holder_has_no_address(view, holder),
            Some(source) => Decision::execute("stop-to-rewind", NodeAction::StopDiverged { epoch, source }),
        },
        TimelineRelation::Unknown => {
            let conf = view.without_upstream();
            if view
                .conf
                .as_ref()
                .is_some_and(|current| current.upstream.is_some())
            {
                // Stop receiving WAL from the upstream of an older epoch.
                return Decision::execute(
                    "leave-the-old-primary",
                    NodeAction::Configure { conf, lineage: None },
                );
            }
            wait_for_history(view, holder)
        }
        TimelineRelation::Compatible => match view.standby_conf(holder) {
            None => holder_has_no_address(view, holder),
            Some(conf) if view.conf.as_ref() != Some(&conf) => Decision::execute(
                "follow",
                NodeAction::Configure {
                    conf,
                    lineage: Some(epoch),
                },
            ),
            Some(_) => ensure_streaming(view, holder, standby),
        },
    }
}

fn wait_for_history(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "compare-with-the-primary",
        check::HISTORY_KNOWN.waiting(
            format!(
                "node \"{}\" has not reported its timeline history yet",
                view.state.name_of(holder)
            ),
            "Wait for that node to be promoted and report.",
        ),
    )
}

/// How long a standby waits before it is rewound for WAL that it received later. In strict mode, commits may wait too.
const DIVERGED_DELAY: Duration = Duration::from_secs(10);

/// Decides for a standby whose upstream is configured. If it does not stream, chooses the remedy.
fn ensure_streaming(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    if let Some(remedy) = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(not_streaming::insufficient_settings)
    {
        return Decision::execute("start-with-the-primarys-settings", NodeAction::Stop)
            .with_reason(remedy.reason());
    }
    if standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        return slots::restart_to_load_slots(view).unwrap_or_else(|| Decision::idle("streaming"));
    }
    let time_without_stream = view.without_stream_for();
    let name = view.state.name_of(holder);
    // The history was compared when the server began to follow, but it may have received WAL of another timeline since.
    if let (TimelineRelation::Diverged, Some(source)) =
        (relation_by_history(view, standby.position), view.upstream(holder))
    {
        let reason = check::STANDBY_IS_ON_THE_LINE.waiting(
            format!(
                "this standby's WAL ends at {}, past the point where node \"{name}\" forked off that \
                 timeline",
                standby.position
            ),
            format!(
                "The standby is rewound if this persists for {} s.",
                DIVERGED_DELAY.as_secs()
            ),
        );
        if time_without_stream > DIVERGED_DELAY {
            let epoch = view.state.epoch;
            return Decision::execute("stop-to-rewind", NodeAction::StopDiverged { epoch, source })
                .with_reason(reason);
        }
        return Decision::wait("not-streaming", reason);
    }
    let reason = check::STANDBY_STREAMS.waiting(
        format!(
            "not streaming from upstream \"{name}\" for {} s",
            time_without_stream.as_secs()
        ),
        "Wait for the standby to connect. The agent is diagnosing the cause.",
    );
    apply_remedy(view, holder, time_without_stream, "not-streaming")
        .unwrap_or_else(|| Decision::wait("not-streaming", reason))
        .polling(view.poll_for_stream())
}

/// Returns the decision for a diagnosed cause, if there is one. Only a persistent problem leads to a restart or a
/// reinitialization. Otherwise, the decision is to wait, and has the ID `wait_decision_id`.
fn apply_remedy(
    view: &NodeView<'_>,
    holder: NodeId,
    time_without_stream: Duration,
    wait_decision_id: &str,
) -> Option<Decision<NodeAction>> {
    let remedy = not_streaming::remedy(view, holder)?;
    let has_persisted = time_without_stream > REMEDY_DELAY;
    Some(match remedy {
        Remedy::Restart(reason) if has_persisted => {
            Decision::execute("restart-to-stream", NodeAction::Stop).with_reason(reason)
        }
        Remedy::Reinitialize(reason) if has_persisted => {
            reinitialize(view, holder, &reason.found).with_reason(reason)
        }
        remedy => Decision::wait(wait_decision_id, remedy.reason()),
    })
}

fn holder_has_no_address(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "holder-has-no-address",
        check::HOLDER_ADDRESS_KNOWN.waiting(
            format!(
                "the PostgreSQL address of node \"{}\" is unknown",
                view.state.name_of(holder)
            ),
            "Wait for the agent on that node to announce its \"postgres.advertise\" address.",
        ),
    )
}

fn rewind(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    let Some(from) = view.upstream(holder) else {
        return holder_has_no_address(view, holder);
    };
    // Until its first checkpoint the new primary's control file names the old timeline, and pg_rewind would find
    // nothing to do.
    let checkpointed = view
        .holder
        .as_ref()
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| {
            matches!(pg.server, Server::Primary(_))
                && pg
                    .control
                    .is_some_and(|control| control.timeline >= view.state.timeline)
        });
    if !checkpointed {
        return Decision::wait(
            "wait-to-rewind",
            check::PRIMARY_CHECKPOINTED.waiting(
                format!(
                    "primary \"{}\" has not completed a checkpoint on its new timeline yet",
                    view.state.name_of(holder)
                ),
                "No action is needed. The checkpoint runs automatically after promotion.",
            ),
        );
    }
    Decision::execute(
        "rewind",
        NodeAction::Rewind {
            from,
            epoch: view.state.epoch,
        },
    )
}

/// Begins a reinitialization by setting the data directory aside. It waits until the primary can be copied.
pub(super) fn reinitialize(view: &NodeView<'_>, holder: NodeId, why: &str) -> Decision<NodeAction> {
    match view.upstream(holder) {
        Some(source) if copy_source::holder_serves(view) => {
            let why = why.to_owned();
            Decision::execute("set-data-aside", NodeAction::SetDataAside { why, source })
        }
        _ => copy_source::wait_for_source(view, holder),
    }
}
