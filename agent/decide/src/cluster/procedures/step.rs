//! The next step of a procedure (a long operation, such as a switchover). Each kind's step function returns a `Step`,
//! and `ProcedureEvaluator` executes it.

use crate::Decision;
use crate::cluster::{ClusterAction, CoordinatorView};
use agent_core::cluster::{Command, STEP_DEADLINE, StepError};
use agent_core::ids::NodeId;
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::Server;
use std::time::Duration;

/// The next step of a procedure.
pub(super) enum Step {
    /// The coordinator has nothing to do.
    Idle,
    /// A decision to execute immediately.
    Execute(Decision<ClusterAction>),
    /// Work that disrupts clients or a node. A pause, a conflict or the schedule can delay it.
    Start(Start),
    Wait(Wait),
    /// The procedure cannot proceed, for this reason.
    Fail(String),
}

/// Work that is ready to start, subject to pauses, conflicts and its schedule.
pub(super) struct Start {
    /// The decision's rule ID and the command that start the work, or the condition that prevents it.
    pub command: Result<(&'static str, Command), Wait>,
    /// The scheduled time, if there is one.
    pub due: Option<WallTime>,
    /// Whether the work continues a procedure that started in its time window, and so may outlast that window.
    pub continues: bool,
}

/// A step that is waiting, with the limits on that wait.
pub(super) struct Wait {
    /// The checks for `pgctl explain`, and any requests to repeat meanwhile.
    pub decision: Decision<ClusterAction>,
    /// `None` while the step makes normal progress.
    pub error: Option<StepError>,
    /// How long `error` may last before it needs an operator.
    pub deadline: Option<Duration>,
    /// The procedure fails if one of these nodes is lost.
    pub needs: Vec<NodeId>,
    /// The time at which the wait makes the procedure fail, and the failure message.
    pub limit: Option<(MonoTime, String)>,
}

impl Step {
    pub fn propose(rule: &str, command: Command) -> Step {
        Step::Execute(Decision::execute(rule, ClusterAction::Propose(command)))
    }
}

impl Wait {
    /// Creates a wait for a step that is making progress.
    pub fn in_progress(decision: Decision<ClusterAction>) -> Wait {
        Wait {
            decision,
            error: None,
            deadline: Some(STEP_DEADLINE),
            needs: Vec::new(),
            limit: None,
        }
    }

    /// Creates a wait whose error consists of the blocked checks of `decision`, if there are any.
    pub fn blocked(decision: Decision<ClusterAction>) -> Wait {
        // A check is `open` if it passed, and `found` is its detail.
        let blocked_checks = decision.reasons.iter().filter(|reason| !reason.open);
        let details: Vec<&str> = blocked_checks.map(|reason| reason.found.as_str()).collect();
        Wait {
            error: (!details.is_empty()).then(|| StepError::retry(details.join("; "))),
            ..Wait::in_progress(decision)
        }
    }

    /// Creates a wait for work that the agent of `node` executes and retries. `failure` is the error of its last
    /// attempt.
    pub fn on_node(
        view: &CoordinatorView<'_>,
        node: NodeId,
        failure: Option<&str>,
        decision: Decision<ClusterAction>,
    ) -> Wait {
        let name = view.name(node);
        let report = view.fresh_report(node);
        let pg = report.and_then(|report| report.pg.as_ref());
        let message = match failure.or_else(|| pg?.last_error.as_deref()) {
            _ if report.is_none() => Some(format!("node \"{name}\" is not reporting")),
            failure => failure.map(|why| format!("node \"{name}\": {why}")),
        };
        // No deadline applies while a new attempt is running, because it can take hours.
        let attempting = pg.is_some_and(|pg| matches!(pg.server, Server::Busy { .. }));
        Wait {
            error: message.map(StepError::retry),
            deadline: (!attempting).then_some(STEP_DEADLINE),
            ..Wait::in_progress(decision)
        }
    }

    /// Makes the procedure fail if one of `nodes` is lost.
    pub fn requiring_nodes(mut self, nodes: impl IntoIterator<Item = NodeId>) -> Wait {
        self.needs.extend(nodes);
        self
    }

    /// Makes the procedure fail with the message `failure` if it is still waiting at `at`.
    pub fn until(mut self, at: MonoTime, failure: String) -> Wait {
        self.limit = Some((at, failure));
        self
    }

    /// Returns the error's message, or `otherwise`.
    pub fn error_message_or<'a>(&'a self, otherwise: &'a str) -> &'a str {
        self.error.as_ref().map_or(otherwise, |error| &error.message)
    }
}
