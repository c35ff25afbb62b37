//! Describes what a cutover, rollback, abort or finish changes, and checks that the upgrade's phase allows it.

use crate::failure::Failure;
use crate::preflight::Preflight;
use crate::session::Session;
use agent_core::cluster::UpgradePhase;
use proto::upgrade::UpgradeState;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Cutover,
    Rollback,
    Abort,
    Finish,
}

/// Returns the phases in which the agents accept `step`.
fn phases(step: Step, uses_pg_upgrade: bool) -> &'static [UpgradePhase] {
    match (step, uses_pg_upgrade) {
        (Step::Cutover, false) => &[UpgradePhase::Following],
        (Step::Cutover, true) => &[UpgradePhase::Ready],
        (Step::Rollback | Step::Finish, _) => &[UpgradePhase::Switched],
        (Step::Abort, false) => &[
            UpgradePhase::Building,
            UpgradePhase::Copying,
            UpgradePhase::Following,
        ],
        (Step::Abort, true) => &[
            UpgradePhase::Building,
            UpgradePhase::Ready,
            UpgradePhase::Stopping,
            UpgradePhase::Converting,
        ],
    }
}

/// Returns the upgrade if `step` is possible now. The errors are those with which the agents would reject the request.
pub(super) fn check(step: Step, upgrade: Option<UpgradeState>) -> Result<UpgradeState, Failure> {
    let upgrade = upgrade.ok_or_else(|| {
        Failure::refused(
            "no-upgrade",
            "no upgrade is in progress; start one with \"pgctl upgrade start\"",
        )
    })?;
    let allowed = phases(step, !upgrade.pg_upgrade.is_empty());
    if !UpgradePhase::from_name(&upgrade.phase).is_some_and(|phase| allowed.contains(&phase)) {
        let allowed: Vec<_> = allowed.iter().map(|phase| phase.name()).collect();
        let message = format!(
            "this command is allowed only in phase \"{}\"; the upgrade is in phase \"{}\"",
            allowed.join("\" or \""),
            upgrade.phase
        );
        return Err(Failure::refused("not-in-this-phase", message));
    }
    Ok(upgrade)
}

/// `upgrade` is `None` if the agent that responded knows of none.
pub(super) async fn describe(session: &Session, step: Step, upgrade: Option<&UpgradeState>) -> Preflight {
    let preflight = Preflight::of_agents(session).await;
    let Some(upgrade) = upgrade else {
        return preflight;
    };
    let new_cluster = format!(
        "the PostgreSQL {} cluster at {}",
        upgrade.to,
        upgrade.servers.join(", ")
    );
    match (step, upgrade.pg_upgrade.as_str()) {
        (Step::Cutover, "") => preflight.change("switch", format!("all clients to {new_cluster}")),
        (Step::Cutover, mode) => preflight
            .change("convert", format!("the data directory, with pg_upgrade --{mode}"))
            .change("switch", format!("all clients to {new_cluster}")),
        (Step::Rollback, "") => preflight.change("switch", format!("all clients back from {new_cluster}")),
        (Step::Rollback, _) => preflight.change(
            "delete",
            format!("{new_cluster}, with its data directories and all writes since the cutover"),
        ),
        (Step::Abort, _) => preflight.change("delete", format!("{new_cluster}, with its data directories")),
        (Step::Finish, _) => preflight.change("keep", new_cluster).change(
            "stop",
            "the old cluster, permanently; its data directories remain",
        ),
    }
}
