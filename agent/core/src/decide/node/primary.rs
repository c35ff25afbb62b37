//! The holder's own server: promoted under a valid lease, kept, and ended without one.

use super::{Conf, Decision, Grant, NodeAction, NodeView, ailing, sync};
use crate::cluster::SwitchoverPhase;
use crate::ids::NodeId;
use crate::reason::Reason;
use crate::units::Span;
use crate::view::{PrimaryView, Server, StandbyView, WatchdogState};
use std::time::Duration;

pub(super) fn decide(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    let fenced = view.lease.fenced >= epoch;
    if !fenced && let Some(end) = turned_off(view) {
        return end;
    }
    match &view.pg.server {
        Server::Primary(_) | Server::Unresponsive { .. } if view.lease.suspended && !fenced => {
            let reason = Reason::shut(
                "lease-valid",
                format!("the lease for epoch {epoch} has expired, and the server is suspended"),
                "Restore the network between the agents. The server resumes if no other node has taken over.",
            );
            yields(view).unwrap_or_else(|| Decision::wait("suspended", reason))
        }
        Server::NoData if !fenced => Decision::act(
            "holder-lost-its-data",
            NodeAction::Fence {
                epoch,
                why: "the data directory is empty".to_owned(),
            },
        ),
        Server::Down if !fenced && was_writable(view) => Decision::act(
            "server-died",
            NodeAction::Fence {
                epoch,
                why: "PostgreSQL exited unexpectedly".to_owned(),
            },
        ),
        // It cannot serve, and while it kept its lease nobody else could.
        Server::Down if !fenced && (is_damaged(view) || view.memory.job_failed_at.is_some()) => {
            Decision::act(
                "holder-cannot-start",
                NodeAction::Fence {
                    epoch,
                    why: "the data directory is inconsistent, or PostgreSQL fails to start".to_owned(),
                },
            )
        }
        // Each start succeeds and none lasts: the lease must not be kept for it.
        Server::Down if !fenced && view.pg.vitals.crash_loops() => Decision::act(
            "holder-crash-loops",
            NodeAction::Fence {
                epoch,
                why: format!(
                    "PostgreSQL exited shortly after startup {} times",
                    view.pg.vitals.crashes
                ),
            },
        ),
        Server::Down if is_damaged(view) => Decision::wait(
            "data-broken",
            Reason::shut(
                "data-is-whole",
                "pg_rewind was interrupted",
                "Wait for another node to become primary.",
            ),
        ),
        Server::Down => match view.may_retry() {
            // Without an upstream it replays all that it has and tells how far that is.
            Ok(()) => Decision::act("start-to-be-promoted", NodeAction::Start { conf: view.alone() }),
            Err(at) => Decision::rest("start-failed").again(at, "try to start the server again"),
        },
        Server::Standby(_) if fenced => wait_for_new_epoch(view),
        Server::Standby(standby) => promote(view, standby),
        Server::Primary(_) if fenced => Decision::act(
            "writable-after-its-fence",
            NodeAction::Fence {
                epoch,
                why: "the epoch has ended".to_owned(),
            },
        ),
        Server::Primary(primary) => keep(view, primary),
        Server::NoData => wait_for_new_epoch(view),
        // The shutdown has a deadline, and nothing else replaces a server that hangs at this step.
        Server::Starting | Server::Unresponsive { .. } if !fenced && view.lease.valid && must_stop(view) => {
            stop_for_switchover(view)
        }
        Server::Starting => Decision::rest("server-starting"),
        Server::Unresponsive { why } => yields(view).filter(|_| !fenced).unwrap_or_else(|| Decision::wait(
            "server-unresponsive",
            Reason::shut("server-answers", why.clone(), "Another node takes over if PostgreSQL serves no one. To force that, run \"pgctl failover\"."),
        )),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::rest("server-not-free"),
    }
}

/// Whether a switchover has reached the shutdown of this node's server.
fn must_stop(view: &NodeView<'_>) -> bool {
    view.state.switchover.as_ref().is_some_and(|running| {
        running.from == view.me
            && running.epoch == view.state.epoch
            && running.phase == SwitchoverPhase::Stopping
    })
}

fn stop_for_switchover(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    Decision::act("stop-for-switchover", NodeAction::Shutdown { epoch })
}

/// Whether the data are not the cluster's: a rewind was interrupted, or somebody wrote to them without a grant.
fn is_damaged(view: &NodeView<'_>) -> bool {
    view.memory.broken || view.pg.strayed.is_some()
}

/// Others may have gone by the proof already: this start of the machine must not take the epoch up again.
pub(super) fn turned_off(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let epoch = view.state.epoch;
    view.state.holder_off()?;
    Some(Decision::act(
        "turned-off-in-this-epoch",
        NodeAction::Fence {
            epoch,
            why: format!("this machine was powered off by STONITH in epoch {epoch}"),
        },
    ))
}

/// An operator's order that another node be the primary.
pub(super) fn yields(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let epoch = view.state.epoch;
    let order = view.state.failover_order.as_ref();
    let order = order
        .filter(|order| order.epoch == epoch && order.to != view.me)
        // To yield to a node that has just died would leave nobody.
        .filter(|order| stands(view, order.to))?;
    let to = view.state.name_of(order.to);
    Some(Decision::act(
        "ordered-to-yield",
        NodeAction::Fence {
            epoch,
            why: format!("a manual failover to node \"{to}\" was requested"),
        },
    ))
}

/// Whether this node's server may have written under the newest epoch.
fn was_writable(view: &NodeView<'_>) -> bool {
    view.state.promotion.is_some()
        || view.memory.gate == Some(view.state.epoch)
        || view
            .pg
            .control
            .is_some_and(|control| control.newest_timeline() >= view.state.timeline)
}

fn wait_for_new_epoch(view: &NodeView<'_>) -> Decision<NodeAction> {
    Decision::wait(
        "needs-a-new-epoch",
        Reason::shut(
            "epoch-not-over",
            format!("epoch {} has ended on this node", view.state.epoch),
            "Wait for the coordinator to grant a new epoch to this or another node.",
        ),
    )
}

/// Whether it is for want of a guard that this node has no lease.
fn unguarded(view: &NodeView<'_>) -> Option<Reason> {
    let why = view.lease.unguarded.as_ref()?;
    Some(Reason::shut(
        "guard-is-up",
        why,
        "The agent starts the guard automatically. If this persists, check the agent log.",
    ))
}

fn promote(view: &NodeView<'_>, standby: &StandbyView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if standby.position.timeline >= view.state.timeline {
        // It was promoted under this epoch before and fell back to a standby: what it wrote then may be on other
        // nodes, so it needs an epoch, and a timeline, of its own.
        return Decision::act(
            "promoted-once-already",
            NodeAction::Fence {
                epoch,
                why: "the server restarted after its promotion".to_owned(),
            },
        );
    }
    if view.pg.strayed.is_some() || !view.state.was_granted_with(view.pg.data) {
        // The epoch may have been written under already, with the data that are gone.
        return Decision::act(
            "not-the-data-that-were-granted",
            NodeAction::Fence {
                epoch,
                why: "the data directory was replaced after the epoch was granted".to_owned(),
            },
        );
    }
    if !(view.lease.valid && view.lease.epoch == epoch) {
        let reason = unguarded(view).unwrap_or_else(|| {
            Reason::shut(
                "lease-valid",
                format!("a majority of the voters has not yet confirmed the lease for epoch {epoch}"),
                "A majority of the agents must be reachable. Start them, or restore the network.",
            )
        });
        return Decision::wait("no-lease-yet", reason);
    }
    if view
        .state
        .granted_at
        .is_some_and(|granted| standby.position < granted)
    {
        return Decision::act(
            "behind-its-grant",
            NodeAction::Fence {
                epoch,
                why: "the server has less WAL than when the epoch was granted".to_owned(),
            },
        );
    }
    if let Some(decision) = without_watchdog(view) {
        return decision;
    }
    // Until it has been told to leave recovery its commits would wait for a standby that nobody has. So if somebody else promotes it, whatever
    // became of its agent, nothing is acknowledged there.
    let (alone, conf) = (view.alone(), writable_conf(view));
    if !view
        .conf
        .as_ref()
        .is_some_and(|now| *now == alone || *now == conf)
    {
        let alone = NodeAction::Configure {
            conf: alone,
            lineage: None,
        };
        return Decision::act("prepare-promotion", alone);
    }
    Decision::act(
        "promote",
        NodeAction::Promote {
            grant: Grant {
                epoch,
                timeline: view.state.timeline,
            },
            conf,
        },
    )
}

/// What a node does that is to be promoted and may not be without an armed watchdog.
fn without_watchdog(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let watchdog = view.watchdog.as_ref().filter(|watchdog| watchdog.required)?;
    let epoch = view.state.epoch;
    match watchdog.state {
        WatchdogState::Armed => None,
        WatchdogState::Ready => Some(Decision::wait(
            "watchdog-not-armed-yet",
            Reason::shut(
                "watchdog-armed",
                "the lease is held, and the watchdog is being armed",
                "No action is needed.",
            ),
        )),
        // Another node may have one that works.
        WatchdogState::Absent => Some(Decision::act(
            "watchdog-cannot-be-armed",
            NodeAction::Fence {
                epoch,
                why: format!(
                    "could not arm the watchdog that \"fencing.watchdog\" requires: {}",
                    watchdog.detail
                ),
            },
        )),
    }
}

/// The include file of the writable server: the newest synchronous rule of the replicated state.
fn writable_conf(view: &NodeView<'_>) -> Conf {
    let names = view
        .state
        .sync_rule()
        .map(|rule| view.state.synchronous_standby_names(rule));
    let base = view.alone();
    Conf {
        synchronous_slots: view.state.synchronous_slots(),
        synchronous_standby_names: names.unwrap_or(base.synchronous_standby_names),
        upstream: None,
        slot: None,
        ..base
    }
}

fn keep(view: &NodeView<'_>, primary: &PrimaryView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if !(view.lease.valid && view.lease.epoch == epoch) {
        return adopt(view);
    }
    if primary.position.timeline < view.state.timeline {
        return Decision::act(
            "not-promoted-under-this-epoch",
            NodeAction::Fence {
                epoch,
                why: "the server is writable on the timeline of an earlier epoch".to_owned(),
            },
        );
    }
    if must_stop(view) {
        return stop_for_switchover(view);
    }
    if let Some(end) = yields(view) {
        return end;
    }
    let conf = writable_conf(view);
    // Before version 17 ALTER SYSTEM can put another set into force, past the agent.
    let in_force = primary.synchronous_standby_names == conf.synchronous_standby_names;
    if view.conf.as_ref() != Some(&conf) || !in_force {
        return Decision::act("configure-primary", NodeAction::Configure { conf, lineage: None });
    }
    let walk = sync::decide(view, primary);
    if view.memory.gate != Some(epoch) {
        let mut decision = Decision::act("open-the-gate", NodeAction::OpenGate { epoch });
        // The first row may wait for a standby that is gone: the walk to another set must go on meanwhile.
        decision.actions.extend(walk.actions);
        decision.wake_at = walk.wake_at;
        return decision;
    }
    if let Some(switchover) = view
        .state
        .switchover
        .as_ref()
        .filter(|s| s.from == view.me && s.epoch == epoch)
        && view.memory.checkpoint_for.as_ref() != Some(&switchover.request)
    {
        // The synchronous set must keep following the standbys during a long checkpoint.
        return Decision {
            rule: "checkpoint-for-switchover".to_owned(),
            ..walk
        }
        .then(NodeAction::Checkpoint {
            request: switchover.request.clone(),
        });
    }
    match ailing::hand_over_for_room(view) {
        Some(hand_over) => Decision {
            rule: "disk-full-hand-over".to_owned(),
            ..walk
        }
        .then(hand_over),
        None => walk,
    }
}

/// A writable server whose lease this agent does not hold yet: it was left behind by the agent's former life, and may
/// be kept only if a majority still supports its epoch.
fn adopt(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    let timing = view.state.settings.timing;
    // An armed guard stops the server in time, however long this takes.
    let patience = if view.lease.inherited {
        timing.lease() * 2
    } else {
        timing.renew()
    };
    match view.memory.adopting_since {
        Some(since) if view.now.since(since) > patience => Decision::act(
            "adoption-failed",
            NodeAction::Fence {
                epoch,
                why: format!(
                    "a majority of the voters did not confirm epoch {epoch} within {}",
                    Span(patience)
                ),
            },
        ),
        Some(since) => Decision::wait(
            "adopting",
            unguarded(view).unwrap_or_else(|| {
                Reason::shut(
                    "lease-valid",
                    format!("asking the voters to confirm epoch {epoch}"),
                    "Wait for a majority of the voters to respond.",
                )
            }),
        )
        .again(
            since.plus(patience + Duration::from_millis(1)),
            "abort the adoption",
        ),
        None => Decision::rest("adopting").again(view.now, "begin the adoption"),
    }
}

/// Whether a node was heard of lately, with a standby that runs.
fn stands(view: &NodeView<'_>, node: NodeId) -> bool {
    let report = view.peers.iter().find(|report| report.node == node);
    report
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| matches!(pg.server, Server::Standby(_)))
}
