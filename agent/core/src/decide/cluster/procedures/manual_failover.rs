//! A failover to the node that an operator has chosen.

use super::step::{Step, Wait};
use crate::cluster::{Command, FailoverOrder};
use crate::decide::cluster::failover::{self, EndedEpoch};
use crate::decide::cluster::{ClusterAction, CoordinatorView};
use std::time::Duration;

/// An order that stays blocked must not keep the cluster without a primary. It fails, and any eligible node is promoted.
pub(super) fn step(view: &CoordinatorView<'_>, ended: &EndedEpoch<'_>, order: &FailoverOrder) -> Step {
    let wait = Wait::blocked(failover::replace(view, ended));
    let mut actions = wait.decision.actions.iter();
    let grants = actions.any(|action| matches!(action, ClusterAction::Propose(Command::ChangeEpoch(_))));
    let (Some(round), Some(error), false) = (ended.round, &wait.error, grants) else {
        return Step::Act(wait.decision);
    };
    let limit = Duration::from_millis(view.state.settings.switchover_deadline_ms);
    let failure = format!(
        "could not promote node \"{}\" within {} s: {error}",
        view.name(order.to),
        limit.as_secs()
    );
    Step::Wait(wait.until(round.started.plus(limit), failure))
}
