//! The deciding step of the *node loop*, which manages the local PostgreSQL server: calls the pure function `decide`
//! for one observation, and starts the actions that it returns.
//!
//! While other work is in progress, the only possible action is to *fence* the server, that is, to kill it. A *job* is
//! a long operation on the data directory, such as a rewind. The *operation lock* allows one operation on the server at
//! a time, and protects the record of the configuration that is in effect.

use super::upkeep::start_upkeep;
use super::{NodeLoop, Round, view};
use crate::driver::node::{ManagedServer, Node};
use crate::driver::retry_log::warn_if;
use crate::driver::rounds::IDLE_INTERVAL;
use crate::driver::{action_task, copy, passwords};
use agent_core::cluster::Command;
use agent_core::view::{PgObservation, Server, ServerPhase};
use agent_decide::Poll;
use agent_decide::node::{FIND_BACKUP_RULE, NodeAction, NodeView, Outcome, decide, decide_while_busy};
use std::time::Duration;

/// How long the loop sleeps while it waits for a change that raises no event.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);

/// What the loop waits for after a decision, besides the events that always wake it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Wait {
    For(Duration),
    /// Another task holds the server's operation lock.
    UntilUnlocked,
}

impl NodeLoop<'_> {
    /// Decides, and starts the resulting actions. While anything else is in progress, it can only fence the server.
    pub(super) fn decide(&mut self, round: &Round) -> Wait {
        let (node, server) = (self.node, self.server);
        let view_with = |conf| view(node, &round.state, round.pg.clone(), conf);
        if let Some(actions) = &round.running_actions {
            self.fence_if_necessary(&view_with(None), actions);
            return Wait::For(IDLE_INTERVAL);
        }
        // A job holds the operation lock for minutes. No decision that depends on the configuration is made meanwhile.
        let job_running = node.lock_state().work.has_job();
        // A standby's configuration depends on the primary's values of some settings.
        let conf_is_outdated =
            matches!(round.pg.server, Server::Standby(_)) && server.instance.observer().limits_have_changed();
        let applied = server
            .operation_lock
            .try_lock()
            .map(|applied| applied.conf.clone());
        let is_locked = applied.is_err();
        let conf_in_effect = match applied {
            Ok(conf) if !conf_is_outdated => conf,
            _ => None,
        };
        let view = view_with(conf_in_effect);
        start_upkeep(node, server, &round.state, view.upkeep());
        // Besides actions and jobs, the lock is taken to disconnect a standby for a failover (a pledge), and to change
        // passwords.
        if is_locked && !job_running {
            self.fence_if_necessary(&view, "a pledge or a password change");
            return Wait::UntilUnlocked;
        }
        Wait::For(self.start_actions(&view, round.applied_index))
    }

    /// Kills the server if that cannot wait for the work in progress, which `doing` describes.
    fn fence_if_necessary(&self, view: &NodeView<'_>, doing: &str) {
        let decision = decide_while_busy(view, doing);
        self.node
            .lock_state()
            .explanation
            .record_while_busy(&decision.reasons);
        if !decision.actions.is_empty() {
            let running = self.server.instance.postmaster().borrow().is_some();
            warn_if!(
                running,
                rule = decision.rule,
                doing,
                "fencing the server while another action is in progress"
            );
            action_task::fence_now(self.node, decision.actions);
        }
    }

    /// Decides, records the reasons, and starts the actions. Returns the time until the next decision is due.
    fn start_actions(&mut self, view: &NodeView<'_>, applied_index: u64) -> Duration {
        let (node, decision) = (self.node, decide(view));
        record_progress(node, view, &decision.actions, applied_index);
        forget_resolved_errors(node, self.server, &view.pg, &decision.actions);
        let mut driver_state = node.lock_state();
        let has_job = driver_state.work.has_job();
        driver_state
            .explanation
            .record(&decision.reasons, &decision.actions, has_job);
        drop(driver_state);
        if decision.rule == FIND_BACKUP_RULE {
            copy::start_backup_search(node, &view.state);
        }
        if !decision.actions.is_empty() {
            tracing::debug!(rule = decision.rule, actions = ?decision.actions, "deciding");
            self.actions.begin(node, &decision.rule, decision.actions);
        }
        let longest = match decision.poll {
            Poll::Fast => BUSY_INTERVAL,
            Poll::Idle => IDLE_INTERVAL,
        };
        decision.wake_at.map_or(longest, |(at, _)| {
            at.since(node.clock.now())
                .clamp(Duration::from_millis(1), longest)
        })
    }
}

/// Records that the log up to `index` has taken effect, unless the server still has to be reconfigured or stopped.
fn record_progress(node: &Node, view: &NodeView<'_>, actions: &[NodeAction], index: u64) {
    let changes_server = |action: &NodeAction| {
        matches!(
            action,
            NodeAction::Configure { .. }
                | NodeAction::Stop
                | NodeAction::Fence { .. }
                | NodeAction::Propose(Command::SyncBegin { .. })
        )
    };
    if actions.iter().any(changes_server) || passwords::are_pending(node, view) {
        return;
    }
    let settings = &view.state.settings;
    let has_settings = match view.pg.server {
        Server::Primary(_)
        | Server::Standby(_)
        | Server::Starting {
            phase: ServerPhase::Replaying,
        } => view
            .conf
            .as_ref()
            .is_some_and(|conf| conf.settings == settings.postgres),
        Server::Starting { .. } | Server::Unresponsive { .. } => false,
        // The next server start applies the settings.
        Server::NoData | Server::Down | Server::Busy { .. } | Server::Unusable { .. } => true,
    };
    let mut driver_state = node.lock_state();
    // The status report also shows which password rotation and which version of the settings this node has applied.
    driver_state.applied.progress.rotation = view.state.procedures.rotation_record().map(|record| record.id);
    driver_state.applied.progress.settings_version = has_settings.then_some(settings.version);
    if driver_state.applied.advance_to(index) {
        node.report_now.notify_one();
    }
}

/// Clears the errors of earlier attempts once the server runs and nothing is left to retry. No successful action does
/// that if the cause went away otherwise, for example because an operator started the server.
fn forget_resolved_errors(node: &Node, server: &ManagedServer, pg: &PgObservation, actions: &[NodeAction]) {
    if actions.is_empty() && matches!(pg.server, Server::Primary(_) | Server::Standby(_)) {
        server.instance.data_directory().forget_error();
        let mut driver_state = node.lock_state();
        driver_state.work.last_error = None;
        driver_state.memory.record(Outcome::Running, node.clock.now());
    }
}
