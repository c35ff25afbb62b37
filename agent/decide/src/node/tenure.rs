//! Decides whether the lease holder may keep its lease. No other node can become primary while it does.
//!
//! [`assess`] runs before every other decision of a node: in the node loop, while an action is running, and in the
//! health monitor. See "Keeping the lease" in `docs/safety.md`.
//!
//! Invariants:
//!
//! * The lease is kept only for a stated [`Justification`]. The matches on the server's state have no wildcard, so a
//!   new state does not compile without an answer.
//! * An operator's request applies in every state, and needs no session on the server.
//! * A server that may be serving clients is never stopped merely because the agent cannot observe it.
//!
//! The *lease* is the time-limited permission to be primary during one numbered *epoch*. The *lease holder* is the node
//! that the cluster has chosen for that epoch, in a log entry called the *grant*.
//!
//! To *fence* a server is to kill it, which ends the epoch on this node. A *fence receipt* confirms that to the other
//! nodes. The grounds for giving up the lease are, in order of precedence: an operator's request, a procedure that
//! stops the primary (`planned_stop`), the state of the server (`server_state`), and its health.

mod first_commit;
mod planned_stop;
mod server_state;

pub(super) use first_commit::missing_standbys;

pub use server_state::REPLACED_DATA;

use super::successor::{NoSuccessor, successor};
use super::{Decision, NodeAction, NodeView, fenced, restarts, unhealthy};
use agent_core::catalog::check;
use agent_core::ids::RequestId;
use agent_core::reason::Reason;
use agent_core::service::majority_finds;
use agent_core::view::{NodeReport, Server};
use planned_stop::stop_for_procedure;
use server_state::by_server_state;

/// What the lease holder must do with its lease. `rule` is the released ID of the decision.
pub(super) enum Tenure {
    Keep(Justification),
    /// Shut the server down cleanly, which releases the lease.
    ShutDown {
        rule: &'static str,
        why: &'static str,
    },
    /// Restart the server for this switchover, and keep the lease meanwhile.
    Restart(RequestId),
    /// Kill the server and release the lease. `why` states the cause for the cluster's history.
    Release {
        rule: &'static str,
        why: String,
    },
}

/// Why the lease holder may keep its lease.
pub(super) enum Justification {
    /// The server answers as a primary, and has accepted writes in this epoch.
    Serves,
    /// The server runs as a primary. The agent cannot query it, but has no evidence that clients cannot.
    MayServe,
    /// The named step is making progress, and ends or times out.
    Step(String),
    /// An operator has paused the cluster, and may be working on the server.
    Paused,
    /// The server has a problem, but killing it would only do harm, because no node could take over.
    NoSuccessor { problem: String, why: NoSuccessor },
}

impl Tenure {
    /// Returns the decision that stops the server; `None` if it keeps running.
    pub(super) fn decision(&self, view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
        let epoch = view.state.epoch;
        let mut decision = match self {
            Tenure::Keep(_) => return None,
            Tenure::ShutDown { rule, .. } => Decision::execute(rule, NodeAction::Shutdown { epoch }),
            Tenure::Restart(switchover) => restarts::restart_primary(view, switchover.clone()),
            Tenure::Release { rule, why } => {
                let why = why.clone();
                Decision::execute(rule, NodeAction::Fence { epoch, why })
            }
        };
        decision.reasons.extend(fenced::reason(view));
        Some(decision)
    }

    /// Returns the check that `pgctl explain` shows.
    pub(super) fn reason(&self) -> Reason {
        let ending = "Wait for the next primary to be chosen.";
        match self {
            Tenure::ShutDown { why, .. } => check::HOLDER_MAY_KEEP_LEASE.waiting(*why, ending),
            Tenure::Release { why, .. } => check::HOLDER_MAY_KEEP_LEASE.waiting(why, ending),
            Tenure::Restart(_) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("in progress: restarting the primary in place")
            }
            Tenure::Keep(Justification::Serves) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("PostgreSQL is serving as the primary")
            }
            Tenure::Keep(Justification::MayServe) => check::HOLDER_MAY_KEEP_LEASE
                .passed("the agent cannot query PostgreSQL, but has no evidence that clients cannot"),
            Tenure::Keep(Justification::Step(step)) => {
                check::HOLDER_MAY_KEEP_LEASE.passed(format!("in progress: {step}"))
            }
            Tenure::Keep(Justification::Paused) => {
                check::HOLDER_MAY_KEEP_LEASE.passed("PostgreSQL is not serving, but the cluster is paused")
            }
            Tenure::Keep(Justification::NoSuccessor { problem, why }) => check::HOLDER_MAY_KEEP_LEASE
                .blocked(
                    format!("{problem}; the lease is kept because {why}"),
                    "Fix the problem on this node, or restore a standby that can take over.",
                ),
        }
    }
}

/// Returns whether this node may keep its lease; `None` if it holds no epoch, or has already ended it.
///
/// `operation` names the work in progress on the server, if any. The observation may then be outdated or show a partial
/// change, so only requests and probe results count. Each operation has its own timeout.
pub(super) fn assess(view: &NodeView<'_>, operation: Option<&str>) -> Option<Tenure> {
    if !holds_epoch(view) {
        return None;
    }
    let requested = requested_release(view).or_else(|| stop_for_procedure(view, operation));
    if requested.is_some() {
        return requested;
    }
    // The server's state comes first. A health problem may be tolerated, which must not hide a reason to release.
    let by_state = match operation {
        Some(name) => keep_during(name),
        None => by_server_state(view),
    };
    Some(match by_state {
        kept @ Tenure::Keep(_) => health_problem(view).unwrap_or(kept),
        ended @ (Tenure::ShutDown { .. } | Tenure::Restart(_) | Tenure::Release { .. }) => ended,
    })
}

/// Returns whether this node is the lease holder, and has not ended its epoch.
fn holds_epoch(view: &NodeView<'_>) -> bool {
    // `lease.fenced` is the latest epoch in which this node has stopped its server.
    let has_ended_epoch = view.lease.fenced >= view.state.epoch;
    view.state.holder == Some(view.me) && !has_ended_epoch && !has_uncommitted_restore(view)
}

/// Returns whether the data directory belongs to an in-place restore that is still running, or was aborted.
///
/// A restore replaces the data only after a majority has released the epoch. A restarted agent does not remember that
/// release, and must not kill the restored server for it.
fn has_uncommitted_restore(view: &NodeView<'_>) -> bool {
    let Some(restored) = &view.memory.restored else {
        return false;
    };
    let is_committed = view.state.restores.was_committed(&restored.id).unwrap_or(false);
    !is_committed
}

/// Keeps the lease while the step `name` is in progress.
fn keep_during(name: &str) -> Tenure {
    Tenure::Keep(Justification::Step(name.to_owned()))
}

fn release(rule: &'static str, why: impl Into<String>) -> Tenure {
    let why = why.into();
    Tenure::Release { rule, why }
}

/// Releases the lease if another node can take over. Otherwise the server is left running, because it may recover.
fn release_to_successor(view: &NodeView<'_>, rule: &'static str, problem: String) -> Tenure {
    match successor(view) {
        Ok(_) => release(rule, problem),
        Err(why) => Tenure::Keep(Justification::NoSuccessor { problem, why }),
    }
}

/// Executes a manual fence or failover, and honors a recorded power-off, on which other nodes may have relied.
fn requested_release(view: &NodeView<'_>) -> Option<Tenure> {
    let state = &view.state;
    if state.fenced.contains_key(&view.me) {
        return Some(release("fenced-by-hand", "an operator fenced this node"));
    }
    if state.holder_power_off_proof().is_some() {
        let why = format!("this machine was powered off by STONITH in epoch {}", state.epoch);
        return Some(release("turned-off-in-this-epoch", why));
    }
    let request = state.manual_failover.as_ref();
    let request = request.filter(|request| request.epoch == state.epoch && request.to != view.me)?;
    // Yielding to a node that has just died would leave the cluster without a primary.
    let target = view.peers.iter().find(|report| report.node == request.to)?;
    matches!(target.pg.as_ref()?.server, Server::Standby(_)).then(|| {
        let to = state.name_of(request.to);
        let why = format!("a manual failover to node \"{to}\" was requested");
        release("ordered-to-yield", why)
    })
}

/// Acts on evidence from the probes that the server serves no client.
fn health_problem(view: &NodeView<'_>) -> Option<Tenure> {
    // The lease would expire anyway. A fence receipt makes the failover quicker.
    let peers: Vec<&NodeReport> = view.peers.iter().map(|report| &**report).collect();
    if majority_finds(&view.state, &peers, |service| service.withholds_lease) {
        return Some(release(
            "cannot-serve",
            "a majority of the voters stopped renewing the lease",
        ));
    }
    let (rule, problem) = unhealthy::fatal_problem(view)?;
    Some(release_to_successor(view, rule, problem))
}
