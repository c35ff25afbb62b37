//! Decisions on a node that is not the lease holder. It follows the lease holder, or is repaired until it can.
//!
//! The options, cheapest first, are: keep following; start and follow; `pg_rewind`; reinitialize, with the old data
//! directory set aside (`copying` chooses the source).
//!
//! Divergence is determined from the timeline history and the LSN while the server runs without an upstream, because
//! only then is its end of WAL known. If a standby has not diverged but does not stream, the cause is diagnosed before
//! any action (`stalled`).

use super::stalled::{self, Mend};
use super::{Conf, Decision, NodeAction, NodeView, ailing, copying, recovery, restarts, slots};
use crate::ids::NodeId;
use crate::pg::{ControlState, Position};
use crate::reason::Reason;
use crate::sabotage::Rule;
use crate::view::{Server, StandbyView};
use std::time::Duration;

/// How long a streaming problem must last before the server is stopped for a restart, a rewind or a copy.
const PATIENCE: Duration = Duration::from_secs(60);
/// Replay that stays in one segment for this long is diagnosed.
const REPLAYS: Duration = Duration::from_secs(10);

pub(super) fn decide(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    let pledged = view.pledge > epoch;
    if !pledged && view.can_reinitialize() {
        return copy_anew(view, holder, super::REINIT_REQUESTED);
    }
    match &view.pg.server {
        Server::Primary(_) => Decision::act(
            "writable-without-the-epoch",
            NodeAction::Fence {
                epoch: crate::ids::Epoch(epoch.0.saturating_sub(1)),
                why: format!(
                    "node \"{}\" is the lease holder of epoch {epoch}",
                    view.state.name_of(holder)
                ),
            },
        ),
        Server::NoData => copying::decide(view, holder),
        Server::Down => bring_back(view, holder, pledged),
        Server::Standby(_) if pledged => stay_cut(view),
        Server::Standby(standby) => {
            restarts::take_turn(view).unwrap_or_else(|| follow(view, holder, standby))
        }
        Server::Starting if view.memory.rewound && !pledged => complete_or_stop(view, holder),
        Server::Starting => match source_of_missing_wal(view, holder) {
            Some(conf)
                if !pledged && view.memory.recovery.is_stalled(view.now) && !has_upstream_of(view, &conf) =>
            {
                Decision::act("stop-to-complete", NodeAction::Stop)
            }
            _ => come_up(view, holder, pledged),
        },
        // An earlier agent left a hung primary that it could not kill.
        Server::Unresponsive { .. } if was_writable(view) && ailing::hangs(view) => Decision::act(
            "hung-without-the-epoch",
            NodeAction::Fence {
                epoch: crate::ids::Epoch(epoch.0.saturating_sub(1)),
                why: format!(
                    "PostgreSQL is not responding, and node \"{}\" is the lease holder of epoch {epoch}",
                    view.state.name_of(holder)
                ),
            },
        ),
        Server::Unresponsive { why } => Decision::wait(
            "server-unresponsive",
            Reason::shut(
                "server-answers",
                why.clone(),
                "Wait for PostgreSQL to respond. If this persists, check the server log.",
            ),
        ),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::rest("server-not-free"),
    }
}

/// Returns whether the control file shows that the server was last out of recovery.
pub(super) fn was_writable(view: &NodeView<'_>) -> bool {
    view.pg
        .control
        .is_some_and(|control| control.state == ControlState::InProduction)
}

fn stay_cut(view: &NodeView<'_>) -> Decision<NodeAction> {
    let conf = view.alone();
    if !Rule::PledgedStandbyIsCutOff.is_off() && view.conf.as_ref() != Some(&conf) {
        return Decision::act(
            "cut-off-as-pledged",
            NodeAction::Configure { conf, lineage: None },
        );
    }
    wait_for_the_next_epoch(view)
}

fn wait_for_the_next_epoch(view: &NodeView<'_>) -> Decision<NodeAction> {
    Decision::wait(
        "pledged",
        Reason::shut(
            "next-epoch-granted",
            format!("this node has pledged to epoch {}", view.pledge),
            "Wait for the coordinator to grant that epoch. The other checks show what blocks it.",
        ),
    )
}

fn bring_back(view: &NodeView<'_>, holder: NodeId, pledged: bool) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if let Err(at) = view.may_retry() {
        let decision = Decision::rest("job-failed").again(at, "try again");
        return match &view.pg.trouble {
            Some(trouble) => decision.because(Reason::shut(
                "last-attempt-came-off",
                trouble.clone(),
                "The agent retries shortly.",
            )),
            None => decision,
        };
    }
    let trouble = || {
        view.pg
            .trouble
            .clone()
            .unwrap_or_else(|| "see the agent's log".to_owned())
    };
    if view.memory.broken {
        let why = format!(
            "an incomplete pg_rewind left the data directory inconsistent: {}",
            trouble()
        );
        return copy_anew(view, holder, &why);
    }
    if view.memory.rewind_failed == Some(epoch) {
        let why = format!(
            "the data directory diverged from the primary's timeline history and could not be rewound: {}",
            trouble()
        );
        return copy_anew(view, holder, &why);
    }
    if view.memory.rewound {
        return match complete(view, holder) {
            _ if pledged => wait_for_the_next_epoch(view),
            Completion::From(conf) => Decision::act("start-to-complete", NodeAction::Start { conf: *conf }),
            Completion::Never => copy_anew(
                view,
                holder,
                "the data directory needs WAL that was lost with the previous primary",
            ),
            Completion::NotKnown => wait_for_history(view, holder),
        };
    }
    if view.pg.strayed.is_some() && !pledged && !can_be_rewound(view) {
        let why = "the server was made writable outside pgctl, on a timeline ID that the cluster also uses";
        return copy_anew(view, holder, why);
    }
    // A pledged node must keep its data unchanged, so that its reported position stays valid.
    if (view.memory.diverged == Some(epoch) || view.pg.strayed.is_some()) && !pledged {
        return rewind(view, holder);
    }
    if let Some(conf) = source_of_missing_wal(view, holder).filter(|_| !pledged) {
        return Decision::act("start-to-complete", NodeAction::Start { conf });
    }
    match view.following(holder) {
        Some(conf) if !pledged && view.memory.lineage == Some(epoch) => {
            Decision::act("start-and-follow", NodeAction::Start { conf })
        }
        _ => Decision::act("start-to-compare", NodeAction::Start { conf: view.alone() }),
    }
}

/// Returns whether `pg_rewind` would find the point at which diverged data left the cluster's history.
fn can_be_rewound(view: &NodeView<'_>) -> bool {
    view.pg.control.is_some_and(|control| {
        let timeline = control.newest_timeline();
        view.state.numbers_tell_apart(view.memory.lineage, timeline)
    })
}

/// The source of the WAL that rewound data needs to become consistent.
enum Completion {
    From(Box<Conf>),
    /// The lease holder's history forks before the required position.
    Never,
    NotKnown,
}

/// Determines where rewound data can get the WAL that makes it consistent.
///
/// `pg_rewind` copies files while its source keeps running, and relies on the source's later WAL to make them
/// consistent. If the source fails before that WAL was streamed, its successor has it, up to the point of its
/// promotion. Until then the server accepts no connections, and must not be rewound again, because its own WAL does not
/// cover the copied pages.
fn complete(view: &NodeView<'_>, holder: NodeId) -> Completion {
    let needs = view.pg.control.map(|control| Position {
        timeline: control.newest_timeline(),
        lsn: control.min_recovery,
    });
    match needs.map(|needs| line(view, needs)) {
        Some(Line::Same) => view.following(holder).map_or(Completion::NotKnown, |conf| {
            Completion::From(Box::new(until_compared(view, conf)))
        }),
        Some(Line::Left) => Completion::Never,
        Some(Line::Unknown) | None => Completion::NotKnown,
    }
}

/// Local WAL can extend past the primary's fork, and the server would report that position as flushed. So it connects
/// under a name that no synchronous rule lists, until `follow` has compared its end of WAL.
fn until_compared(view: &NodeView<'_>, mut conf: Conf) -> Conf {
    if let Some(upstream) = conf
        .upstream
        .as_mut()
        .filter(|_| view.memory.lineage != Some(view.state.epoch))
    {
        upstream.application_name = format!("{}_recovering", view.state.name_of(view.me));
    }
    conf
}

/// Returns the configuration for a server whose recovery has stalled, whatever the cause. A delayed standby is
/// excluded, because it waits on purpose.
fn source_of_missing_wal(view: &NodeView<'_>, holder: NodeId) -> Option<Conf> {
    let lacks_wal = view.memory.recovery.has_stalled() && view.state.delay_ms(view.me) == 0;
    match lacks_wal.then(|| complete(view, holder))? {
        Completion::From(conf) => Some(*conf),
        Completion::Never | Completion::NotKnown => None,
    }
}

/// Compares only the upstream's address, because other settings are no reason to interrupt a recovery.
fn has_upstream_of(view: &NodeView<'_>, conf: &Conf) -> bool {
    let address = |conf: &Conf| conf.upstream.as_ref().map(|it| (it.host.clone(), it.port));
    view.conf.as_ref().and_then(address) == address(conf)
}

/// Stops a recovering server whose upstream must change. Until it accepts connections, only a restart can change that.
fn complete_or_stop(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    match complete(view, holder) {
        Completion::From(conf) if view.conf.as_ref() == Some(&*conf) => come_up(view, holder, false),
        Completion::From(_) | Completion::Never => Decision::act("stop-to-complete", NodeAction::Stop),
        Completion::NotKnown => Decision::rest("server-starting"),
    }
}

/// The relation of this server's WAL to the lease holder's timeline history.
enum Line {
    /// All of this server's WAL is in that history.
    Same,
    /// This server has WAL that the lease holder lacks.
    Left,
    /// The lease holder has not reported its history yet.
    Unknown,
}

fn line(view: &NodeView<'_>, position: Position) -> Line {
    let epoch = view.state.epoch;
    if view.memory.diverged == Some(epoch) || view.pg.strayed.is_some() {
        return Line::Left;
    }
    // Timeline numbers are reserved, so WAL on this epoch's timeline can only come from its lease holder. Having
    // followed it earlier is not enough: a cascading standby follows a manually promoted upstream onto a timeline that
    // was never granted.
    let followed = view.memory.lineage == Some(epoch) && view.state.was_granted(position.timeline);
    if followed || position.timeline == view.state.timeline {
        return Line::Same;
    }
    if view
        .state
        .granted_at
        .is_some_and(|at| at.timeline == position.timeline && position.lsn <= at.lsn)
    {
        return Line::Same;
    }
    by_history(view, position)
}

/// Determines the relation from the lease holder's reported timeline history alone.
fn by_history(view: &NodeView<'_>, position: Position) -> Line {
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
    match history.map(|history| history.end_of(position.timeline)) {
        None => Line::Unknown,
        Some(Some(end)) if position.lsn <= end => Line::Same,
        Some(_) => Line::Left,
    }
}

fn follow(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    match line(view, standby.position) {
        Line::Left => match view.upstream(holder) {
            None => holder_has_no_address(view, holder),
            Some(source) => Decision::act("stop-to-rewind", NodeAction::StopDiverged { epoch, source }),
        },
        Line::Unknown => {
            let conf = view.alone();
            if view.conf.as_ref().is_some_and(|now| now.upstream.is_some()) {
                // Stop receiving WAL from the upstream of an older epoch.
                return Decision::act(
                    "leave-the-old-primary",
                    NodeAction::Configure { conf, lineage: None },
                );
            }
            wait_for_history(view, holder)
        }
        Line::Same => match view.following(holder) {
            None => holder_has_no_address(view, holder),
            Some(conf) if view.conf.as_ref() != Some(&conf) => Decision::act(
                "follow",
                NodeAction::Configure {
                    conf,
                    lineage: Some(epoch),
                },
            ),
            Some(_) => stream(view, holder, standby),
        },
    }
}

fn wait_for_history(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "compare-with-the-primary",
        Reason::shut(
            "history-known",
            format!(
                "node \"{}\" has not reported its timeline history yet",
                view.state.name_of(holder)
            ),
            "Wait for that node to be promoted and report.",
        ),
    )
}

fn stream(view: &NodeView<'_>, holder: NodeId, standby: &StandbyView) -> Decision<NodeAction> {
    if let Some(mend) = view.pg.not_streaming.as_ref().and_then(stalled::limits) {
        return Decision::act("start-with-the-primarys-settings", NodeAction::Stop).because(mend.reason());
    }
    if standby
        .receiver
        .as_ref()
        .is_some_and(|receiver| receiver.streaming)
    {
        return slots::take_up(view).unwrap_or_else(|| Decision::rest("streaming"));
    }
    let waited = view.without_stream_for();
    let name = view.state.name_of(holder);
    // The history was compared when the server began to follow, but it may have received WAL of another timeline since.
    if let (Line::Left, Some(source)) = (by_history(view, standby.position), view.upstream(holder)) {
        let reason = Reason::shut(
            "standby-is-on-the-line",
            format!(
                "this standby's WAL ends at {}, past the point where node \"{name}\" forked off that \
                 timeline",
                standby.position
            ),
            format!(
                "The standby is rewound if this persists for {} s.",
                PATIENCE.as_secs()
            ),
        );
        if waited > PATIENCE {
            let epoch = view.state.epoch;
            return Decision::act("stop-to-rewind", NodeAction::StopDiverged { epoch, source })
                .because(reason);
        }
        return Decision::wait("not-streaming", reason);
    }
    let since = Reason::shut(
        "standby-streams",
        format!(
            "not streaming from upstream \"{name}\" for {} s",
            waited.as_secs()
        ),
        "Wait for the standby to connect. The agent is diagnosing the cause.",
    );
    help(view, holder, waited, "not-streaming").unwrap_or_else(|| Decision::wait("not-streaming", since))
}

/// Returns the decision for a diagnosed cause, if there is one. Only a persistent problem leads to a restart or a
/// reinitialization.
fn help(view: &NodeView<'_>, holder: NodeId, waited: Duration, rule: &str) -> Option<Decision<NodeAction>> {
    let mend = stalled::mend(view, holder)?;
    let lasts = waited > PATIENCE;
    Some(match mend {
        Mend::Restart(reason) if lasts => {
            Decision::act("restart-to-stream", NodeAction::Stop).because(reason)
        }
        Mend::Copy(reason) if lasts => copy_anew(view, holder, &reason.found).because(reason),
        mend => Decision::wait(rule, mend.reason()),
    })
}

/// Decides for a server that is still replaying: it accepts no connections yet, or its end of WAL is unknown. It may
/// lack WAL to finish.
fn come_up(view: &NodeView<'_>, holder: NodeId, pledged: bool) -> Decision<NodeAction> {
    const RULE: &str = "server-replays";
    if let Some(conf) = with_shorter_delay(view).filter(|_| !pledged) {
        return Decision::act("shorten-the-delay", NodeAction::Configure { conf, lineage: None });
    }
    let Some(found) = &view.pg.not_streaming else {
        let starting = Decision::rest("server-starting");
        if view.conf.as_ref().is_some_and(|conf| conf.upstream.is_some()) {
            return starting;
        }
        return starting.because(Reason::shut(
            "server-has-replayed",
            "the server is replaying local WAL, and follows the primary only after reaching a consistent state",
            format!(
                "Wait for replay to finish. If the server log shows that it waits for WAL for more than {} s, run \"pgctl reinit {}\".",
                recovery::STALLED_AFTER.as_secs(),
                view.state.name_of(view.me)
            ),
        ));
    };
    let unmoved = found.replays.map_or(Duration::ZERO, |replays| {
        Duration::from_millis(replays.unmoved_ms)
    });
    let needs = view
        .pg
        .control
        .map_or(crate::pg::Lsn(0), |control| control.min_recovery);
    let at = found.replays.map(|replays| replays.segment);
    let told = Reason::shut(
        "server-has-replayed",
        match at {
            Some(at) if at.lsn < needs => {
                format!("recovery is at {at} and reaches a consistent state at {needs}")
            }
            Some(at) => format!("the server is replaying local WAL, currently at {at}"),
            None => "the server is replaying local WAL".to_owned(),
        },
        "Wait for replay to finish. Until then, the server accepts no connections and confirms no commits.",
    );
    let held = found.replays.is_none() || unmoved > REPLAYS;
    let help = held.then(|| help(view, holder, unmoved, RULE)).flatten();
    match help {
        // A pledged node takes no action, so that its reported position stays valid.
        Some(help) if help.actions.is_empty() || !pledged => help.because(told),
        _ => Decision::wait(RULE, told),
    }
}

/// Returns a new configuration if the replay delay was shortened. A delayed standby counts as starting until it has
/// replayed its local WAL, so the change cannot wait for that.
fn with_shorter_delay(view: &NodeView<'_>) -> Option<Conf> {
    let alone = view.alone();
    let waits_for = view
        .pg
        .not_streaming
        .as_ref()
        .and_then(|it| it.replay_waits.as_deref());
    match &view.conf {
        Some(conf) => (conf.apply_delay_ms > alone.apply_delay_ms).then(|| Conf {
            apply_delay_ms: alone.apply_delay_ms,
            ..conf.clone()
        }),
        None => (alone.apply_delay_ms == 0 && waits_for == Some("RecoveryApplyDelay")).then_some(alone),
    }
}

fn holder_has_no_address(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "holder-has-no-address",
        Reason::shut(
            "holder-address-known",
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
            Reason::shut(
                "primary-checkpointed",
                format!(
                    "primary \"{}\" has not completed a checkpoint on its new timeline yet",
                    view.state.name_of(holder)
                ),
                "No action is needed. The checkpoint runs automatically after promotion.",
            ),
        );
    }
    Decision::act(
        "rewind",
        NodeAction::Rewind {
            from,
            epoch: view.state.epoch,
        },
    )
}

fn copy_anew(view: &NodeView<'_>, holder: NodeId, why: &str) -> Decision<NodeAction> {
    match view.upstream(holder) {
        Some(source) if holder_serves(view) => {
            let why = why.to_owned();
            Decision::act("set-data-aside", NodeAction::SetDataAside { why, source })
        }
        _ => wait_for_source(view, holder),
    }
}

/// Returns whether the lease holder's server is writable on the epoch's timeline, and so can be copied.
///
/// The copy normally waits for the epoch's first commit, unless that commit itself waits for a standby. In `strict`
/// mode, there is none before the first copy.
pub(super) fn holder_serves(view: &NodeView<'_>) -> bool {
    let row_waits_for_us = view.state.sync_rule().is_some_and(|rule| rule.k > 0);
    let promoted = view
        .holder
        .as_ref()
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| match &pg.server {
            Server::Primary(primary) => primary.position.timeline >= view.state.timeline,
            _ => false,
        });
    promoted && (view.state.promotion.is_some() || row_waits_for_us)
}

pub(super) fn wait_for_source(view: &NodeView<'_>, holder: NodeId) -> Decision<NodeAction> {
    Decision::wait(
        "wait-for-a-source",
        Reason::shut(
            "primary-serves",
            format!(
                "cannot copy the data directory: node \"{}\" is not running as primary yet",
                view.state.name_of(holder)
            ),
            "Wait for a primary. Run \"pgctl explain\" to see what blocks it.",
        ),
    )
}
