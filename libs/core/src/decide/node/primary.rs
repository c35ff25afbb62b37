//! Decisions on the node of the lease holder, the only node that may be primary in the current *epoch*, a numbered
//! period.
//!
//! Its server is promoted and kept writable only while a majority of the voters renews the *lease*, its time-limited
//! permission to be primary. Otherwise it is *fenced*: all its processes are killed, and this node can be primary again
//! only in a new epoch. A *grant* is the log entry that starts an epoch. The *client gate* opens when the synchronous
//! standbys have confirmed the epoch's first write. See `docs/safety.md`, section 2.
//!
//! Strings such as `ordered-to-yield` and `data-is-whole` label decisions and checks, and are part of the public API.

use super::{Conf, Decision, Grant, NodeAction, NodeView, sync, unhealthy};
use crate::cluster::SwitchoverPhase;
use crate::ids::NodeId;
use crate::reason::Reason;
use crate::units::HumanDuration;
use crate::view::{PrimaryView, Server, StandbyView, WatchdogState};
use std::time::Duration;

/// Chooses the next action from the server's state. The normal path starts the server as a standby, promotes it
/// (`promote`), and then keeps it running (`maintain_primary`).
pub(super) fn decide(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    // `lease.fenced` is the last epoch in which this node fenced its server.
    let fenced = view.lease.fenced >= epoch;
    if !fenced && let Some(fence) = fence_if_powered_off(view) {
        return fence;
    }
    match &view.pg.server {
        // The lease has expired, but the server was frozen instead of killed, and can still resume.
        Server::Primary(_) | Server::Unresponsive { .. } if view.lease.suspended && !fenced => {
            let reason = Reason::blocked(
                "lease-valid",
                format!("the lease for epoch {epoch} has expired, and the server is suspended"),
                "Restore the network between the agents. The server resumes if no other node has taken over.",
            );
            yield_to_manual_failover(view).unwrap_or_else(|| Decision::wait("suspended", reason))
        }
        // The next four cases end the epoch, because this node cannot serve in it.
        Server::NoData if !fenced => Decision::execute(
            "holder-lost-its-data",
            NodeAction::Fence {
                epoch,
                why: "the data directory is empty".to_owned(),
            },
        ),
        Server::Down if !fenced && was_writable(view) => Decision::execute(
            "server-died",
            NodeAction::Fence {
                epoch,
                why: "PostgreSQL exited unexpectedly".to_owned(),
            },
        ),
        // The data is damaged or the last attempt to start failed (`job_failed_at`). No other node could take over
        // while this one keeps the lease.
        Server::Down if !fenced && (is_damaged(view) || view.memory.job_failed_at.is_some()) => {
            Decision::execute(
                "holder-cannot-start",
                NodeAction::Fence {
                    epoch,
                    why: "the data directory is inconsistent, or PostgreSQL fails to start".to_owned(),
                },
            )
        }
        // Each start succeeds but none lasts, so the lease must be released.
        Server::Down if !fenced && view.pg.probes.is_crash_looping() => Decision::execute(
            "holder-crash-loops",
            NodeAction::Fence {
                epoch,
                why: format!(
                    "PostgreSQL exited shortly after startup {} times",
                    view.pg.probes.crashes
                ),
            },
        ),
        // From here on, a stopped server is either fenced already or still waiting for its promotion.
        Server::Down if is_damaged(view) => Decision::wait(
            "data-broken",
            Reason::blocked(
                "data-is-whole",
                "pg_rewind was interrupted",
                "Wait for another node to become primary.",
            ),
        ),
        Server::Down => match view.may_retry() {
            // Without an upstream, the server replays all its WAL and can then report its end.
            Ok(()) => Decision::execute("start-to-be-promoted", NodeAction::Start { conf: view.without_upstream() }),
            Err(at) => Decision::idle("start-failed").recheck_at(at, "try to start the server again"),
        },
        Server::Standby(_) if fenced => wait_for_new_epoch(view),
        Server::Standby(standby) => promote(view, standby),
        Server::Primary(_) if fenced => Decision::execute(
            "writable-after-its-fence",
            NodeAction::Fence {
                epoch,
                why: "the epoch has ended".to_owned(),
            },
        ),
        Server::Primary(primary) => maintain_primary(view, primary),
        Server::NoData => wait_for_new_epoch(view),
        // Shut down for a switchover even if the server does not respond. The shutdown has a deadline, and nothing else
        // would replace a server that hangs at this step.
        Server::Starting { .. } | Server::Unresponsive { .. } if !fenced && view.lease.valid && switchover_requires_shutdown(view) => {
            stop_for_switchover(view)
        }
        Server::Starting { .. } => Decision::idle("server-starting"),
        Server::Unresponsive { why } => yield_to_manual_failover(view).filter(|_| !fenced).unwrap_or_else(|| Decision::wait(
            "server-unresponsive",
            Reason::blocked("server-answers", why.clone(), "Another node takes over if PostgreSQL serves no one. To force that, run \"pgctl failover\"."),
        )),
        Server::Unusable { .. } | Server::Busy { .. } => Decision::idle("server-not-free"),
    }
}

/// Returns whether a switchover has reached the shutdown of this node's server.
fn switchover_requires_shutdown(view: &NodeView<'_>) -> bool {
    view.state.switchover.as_ref().is_some_and(|running| {
        running.from == view.me
            && running.epoch == view.state.epoch
            && running.phase == SwitchoverPhase::Stopping
    })
}

fn stop_for_switchover(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    Decision::execute("stop-for-switchover", NodeAction::Shutdown { epoch })
}

/// Returns whether the data directory is unusable as a primary: a rewind was interrupted, or it was written to without
/// a grant.
fn is_damaged(view: &NodeView<'_>) -> bool {
    view.memory.rewind_incomplete || view.pg.diverged.is_some()
}

/// Fences the server if this machine was powered off in the current epoch. Other nodes may already have relied on that
/// proof, so the restarted machine must not resume the epoch.
pub(super) fn fence_if_powered_off(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let epoch = view.state.epoch;
    // Without a record that this epoch's lease holder was powered off, there is nothing to do.
    view.state.holder_power_off_proof()?;
    Some(Decision::execute(
        "turned-off-in-this-epoch",
        NodeAction::Fence {
            epoch,
            why: format!("this machine was powered off by STONITH in epoch {epoch}"),
        },
    ))
}

/// Fences the server if an operator has requested a failover to another node.
pub(super) fn yield_to_manual_failover(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let epoch = view.state.epoch;
    let request = view.state.manual_failover.as_ref();
    let request = request
        .filter(|request| request.epoch == epoch && request.to != view.me)
        // Yielding to a node that has just died would leave the cluster without a primary.
        .filter(|request| has_running_standby(view, request.to))?;
    let to = view.state.name_of(request.to);
    Some(Decision::execute(
        "ordered-to-yield",
        NodeAction::Fence {
            epoch,
            why: format!("a manual failover to node \"{to}\" was requested"),
        },
    ))
}

/// Returns whether this node's server may have written in the current epoch: the epoch's first write was confirmed, the
/// client gate was opened, or the control file shows the epoch's timeline.
fn was_writable(view: &NodeView<'_>) -> bool {
    view.state.promotion.is_some()
        || view.memory.client_gate_epoch == Some(view.state.epoch)
        || view
            .pg
            .control
            .is_some_and(|control| control.newest_timeline() >= view.state.timeline)
}

fn wait_for_new_epoch(view: &NodeView<'_>) -> Decision<NodeAction> {
    Decision::wait(
        "needs-a-new-epoch",
        Reason::blocked(
            "epoch-not-over",
            format!("epoch {} has ended on this node", view.state.epoch),
            "Wait for the coordinator to grant a new epoch to this or another node.",
        ),
    )
}

/// Returns a failed check if this node has no lease because it has no guard, the process that kills the server when the
/// lease expires.
fn missing_guard_reason(view: &NodeView<'_>) -> Option<Reason> {
    let why = view.lease.unguarded.as_ref()?;
    Some(Reason::blocked(
        "guard-is-up",
        why,
        "The agent starts the guard automatically. If this persists, check the agent log.",
    ))
}

/// Promotes the standby, provided that it has the data that was granted, a valid lease and any required watchdog.
fn promote(view: &NodeView<'_>, standby: &StandbyView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if standby.position.timeline >= view.state.timeline {
        // The server was already promoted in this epoch and has restarted as a standby. Its writes may be on other
        // nodes, so it needs a new epoch and timeline.
        return Decision::execute(
            "promoted-once-already",
            NodeAction::Fence {
                epoch,
                why: "the server restarted after its promotion".to_owned(),
            },
        );
    }
    // The data directory must be the one with which this node was granted the epoch, and must not have diverged.
    if view.pg.diverged.is_some() || !view.state.was_granted_with(view.pg.data) {
        // The data directory that is gone may already have accepted writes in this epoch.
        return Decision::execute(
            "not-the-data-that-were-granted",
            NodeAction::Fence {
                epoch,
                why: "the data directory was replaced after the epoch was granted".to_owned(),
            },
        );
    }
    if !(view.lease.valid && view.lease.epoch == epoch) {
        let reason = missing_guard_reason(view).unwrap_or_else(|| {
            Reason::blocked(
                "lease-valid",
                format!("a majority of the voters has not yet confirmed the lease for epoch {epoch}"),
                "A majority of the agents must be reachable. Start them, or restore the network.",
            )
        });
        return Decision::wait("no-lease-yet", reason);
    }
    // `granted_at` is the WAL position that this node had when it was chosen.
    if view
        .state
        .granted_at
        .is_some_and(|granted| standby.position < granted)
    {
        return Decision::execute(
            "behind-its-grant",
            NodeAction::Fence {
                epoch,
                why: "the server has less WAL than when the epoch was granted".to_owned(),
            },
        );
    }
    if let Some(decision) = require_watchdog(view) {
        return decision;
    }
    // Until the agent requests the promotion, the server keeps an unsatisfiable synchronous rule (`standby_conf`). If
    // it is promoted manually, it acknowledges nothing, whatever the state of its agent. The writable `conf` is
    // accepted too, because the promotion may already have been requested.
    let (standby_conf, conf) = (view.without_upstream(), writable_conf(view));
    if !view
        .conf
        .as_ref()
        .is_some_and(|current| *current == standby_conf || *current == conf)
    {
        let standby_conf = NodeAction::Configure {
            conf: standby_conf,
            // This change records nothing about the data's timeline history.
            lineage: None,
        };
        return Decision::execute("prepare-promotion", standby_conf);
    }
    Decision::execute(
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

/// Blocks the promotion if this node requires a watchdog that is not armed.
fn require_watchdog(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    let watchdog = view.watchdog.as_ref().filter(|watchdog| watchdog.required)?;
    let epoch = view.state.epoch;
    match watchdog.state {
        WatchdogState::Armed => None,
        WatchdogState::Ready => Some(Decision::wait(
            "watchdog-not-armed-yet",
            Reason::blocked(
                "watchdog-armed",
                "the lease is held, and the watchdog is being armed",
                "No action is needed.",
            ),
        )),
        // Release the lease, because another node may have a working watchdog.
        WatchdogState::Absent => Some(Decision::execute(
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

/// Returns the configuration of the writable server, with the latest synchronous rule of the replicated state.
fn writable_conf(view: &NodeView<'_>) -> Conf {
    let names = view
        .state
        .sync_rule()
        .map(|rule| view.state.synchronous_standby_names(rule));
    let base = view.without_upstream();
    Conf {
        synchronous_slots: view.state.synchronous_slots(),
        synchronous_standby_names: names.unwrap_or(base.synchronous_standby_names),
        upstream: None,
        slot: None,
        ..base
    }
}

/// Decides for a running primary. It first checks that the server may keep running, and then handles its configuration,
/// the epoch's first write, a switchover's checkpoint and the synchronous standbys.
fn maintain_primary(view: &NodeView<'_>, primary: &PrimaryView) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    if !(view.lease.valid && view.lease.epoch == epoch) {
        return await_lease_for_running_primary(view);
    }
    if primary.position.timeline < view.state.timeline {
        return Decision::execute(
            "not-promoted-under-this-epoch",
            NodeAction::Fence {
                epoch,
                why: "the server is writable on the timeline of an earlier epoch".to_owned(),
            },
        );
    }
    if switchover_requires_shutdown(view) {
        return stop_for_switchover(view);
    }
    if let Some(fence) = yield_to_manual_failover(view) {
        return fence;
    }
    let conf = writable_conf(view);
    // Before PostgreSQL 17, `ALTER SYSTEM` can override the agent's synchronous set.
    let sync_names_in_effect = primary.synchronous_standby_names == conf.synchronous_standby_names;
    if view.conf.as_ref() != Some(&conf) || !sync_names_in_effect {
        return Decision::execute("configure-primary", NodeAction::Configure { conf, lineage: None });
    }
    // `sync_decision` maintains the set of synchronous standbys. Each case below adds its own action to it.
    let sync_decision = sync::decide(view, primary);
    // Open the client gate if that has not happened in this epoch.
    if view.memory.client_gate_epoch != Some(epoch) {
        let mut decision = Decision::execute("open-the-gate", NodeAction::OpenClientGate { epoch });
        // The first write may wait for a standby that is gone, so changes of the synchronous set must continue
        // meanwhile.
        decision.actions.extend(sync_decision.actions);
        decision.wake_at = sync_decision.wake_at;
        return decision;
    }
    // A switchover away from this node begins with a checkpoint, unless that has already completed.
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
            ..sync_decision
        }
        .then(NodeAction::Checkpoint {
            request: switchover.request.clone(),
        });
    }
    match unhealthy::switch_over_if_disk_full(view) {
        Some(proposal) => Decision {
            rule: "disk-full-hand-over".to_owned(),
            ..sync_decision
        }
        .then(proposal),
        None => sync_decision,
    }
}

/// Decides about a writable server whose lease this agent does not hold yet, because the agent has restarted while the
/// server kept running. The server may continue only if a majority still supports its epoch.
fn await_lease_for_running_primary(view: &NodeView<'_>) -> Decision<NodeAction> {
    let epoch = view.state.epoch;
    let timing = view.state.settings.timing;
    // A longer timeout is safe if the guard process still enforces the previous agent's deadline.
    let timeout = if view.lease.inherited {
        timing.lease() * 2
    } else {
        timing.renew()
    };
    // `adopting_since` is when this agent began to wait for the lease. It is `None` on the first decision.
    match view.memory.adopting_since {
        Some(since) if view.now.since(since) > timeout => Decision::execute(
            "adoption-failed",
            NodeAction::Fence {
                epoch,
                why: format!(
                    "a majority of the voters did not confirm epoch {epoch} within {}",
                    HumanDuration(timeout)
                ),
            },
        ),
        Some(since) => Decision::wait(
            "adopting",
            missing_guard_reason(view).unwrap_or_else(|| {
                Reason::blocked(
                    "lease-valid",
                    format!("asking the voters to confirm epoch {epoch}"),
                    "Wait for a majority of the voters to respond.",
                )
            }),
        )
        .recheck_at(
            // The extra millisecond ensures that the timeout has been exceeded by then.
            since.plus(timeout + Duration::from_millis(1)),
            "abort the adoption",
        ),
        None => Decision::idle("adopting").recheck_at(view.now, "begin the adoption"),
    }
}

/// Returns whether a node has recently reported a running standby.
fn has_running_standby(view: &NodeView<'_>, node: NodeId) -> bool {
    let report = view.peers.iter().find(|report| report.node == node);
    report
        .and_then(|report| report.pg.as_ref())
        .is_some_and(|pg| matches!(pg.server, Server::Standby(_)))
}
