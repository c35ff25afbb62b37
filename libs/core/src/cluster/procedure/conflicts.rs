//! The rules for which procedures (long operations, such as a switchover or restore) may start while another one is in
//! progress. Automatic failover is not a procedure, and nothing here can block it.
//!
//! Agents of different versions must apply a Raft log entry in the same way. Each rule therefore has a *feature level*,
//! a protocol version, and takes part in applying the log only once all agents understand that version.

use super::{PROCEDURE_LEVEL, ProcedureKind};
use crate::cluster::outcome::conflict;
use crate::cluster::{ClusterState, Rejected, SitePhase, UpgradePhase};

/// A condition of the cluster that can block a procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Condition {
    /// An in-place restore is in progress.
    Restore,
    /// A switchover or manual failover.
    ChangeOfPrimary,
    /// Clients are being moved between versions, or `pg_upgrade` has stopped the cluster.
    Cutover,
    /// A major upgrade is in progress, in any phase.
    Upgrade,
    /// The primary is shutting down for `site follow`.
    SiteChange,
    /// The cluster is read-only and replicates from another cluster.
    StandbyCluster,
    /// An operator has paused automatic promotions and restarts.
    Pause,
}

/// All conditions, in the order in which they are checked. Only the first that blocks a procedure is reported.
const CONDITIONS: [Condition; 7] = [
    Condition::Restore,
    Condition::ChangeOfPrimary,
    Condition::Cutover,
    Condition::Upgrade,
    Condition::SiteChange,
    Condition::StandbyCluster,
    Condition::Pause,
];

/// Returns the feature level from which `condition` blocks `procedure`; `None` if it never does. Released agents and
/// their logs follow only the rules of level 0.
fn blocking_level(condition: Condition, procedure: ProcedureKind) -> Option<u64> {
    use ProcedureKind::{
        Job, ManualFailover, PasswordRotation, Reinit, Restart, Restore, Rollout, SiteFollow, SitePromote,
        Switchover, Upgrade,
    };
    let (always, from_procedure_level) = (Some(0), Some(PROCEDURE_LEVEL));
    match condition {
        Condition::Restore => match procedure {
            Switchover | ManualFailover | Restore | Upgrade | SiteFollow => always,
            Restart | Reinit | Rollout | Job(_) => from_procedure_level,
            // Leaked passwords must be replaceable at any time.
            SitePromote | PasswordRotation => None,
        },
        Condition::ChangeOfPrimary => match procedure {
            Restore | SiteFollow => always,
            Switchover | ManualFailover | Restart | Reinit | Upgrade => None,
            Rollout | SitePromote | PasswordRotation | Job(_) => None,
        },
        Condition::Cutover => match procedure {
            Switchover | Restart | Reinit | Rollout => from_procedure_level,
            ManualFailover | Restore | Upgrade | SiteFollow => None,
            SitePromote | PasswordRotation | Job(_) => None,
        },
        Condition::Upgrade => match procedure {
            SiteFollow => always,
            Restore => from_procedure_level,
            Switchover | ManualFailover | Restart | Reinit | Upgrade => None,
            Rollout | SitePromote | PasswordRotation | Job(_) => None,
        },
        Condition::SiteChange => match procedure {
            Switchover | ManualFailover | Restart | Reinit | Restore | Upgrade => from_procedure_level,
            Rollout | SitePromote | Job(_) => from_procedure_level,
            SiteFollow | PasswordRotation => None,
        },
        Condition::StandbyCluster => match procedure {
            Restart | Upgrade | Rollout | Job(_) => from_procedure_level,
            // A switchover, manual failover or restore needs a primary, and fails later with the error that there is
            // none.
            Switchover | ManualFailover | Restore | Reinit | SiteFollow => None,
            SitePromote | PasswordRotation => None,
        },
        Condition::Pause => match procedure {
            Restart | Reinit | Job(_) => from_procedure_level,
            Switchover | ManualFailover | Restore | Upgrade | SiteFollow => None,
            Rollout | SitePromote | PasswordRotation => None,
        },
    }
}

impl Condition {
    fn holds(self, state: &ClusterState) -> bool {
        let upgrade = state.upgrade.as_ref().map(|upgrade| upgrade.phase);
        match self {
            Condition::Restore => state.restores.running.is_some(),
            Condition::ChangeOfPrimary => state.switchover.is_some() || state.manual_failover.is_some(),
            Condition::Cutover => {
                state.stopped_by_upgrade().is_some()
                    || matches!(
                        upgrade,
                        Some(UpgradePhase::CuttingOver | UpgradePhase::RollingBack)
                    )
            }
            Condition::Upgrade => upgrade.is_some(),
            Condition::SiteChange => {
                let site = state.following.as_ref();
                site.is_some_and(|site| site.phase == SitePhase::Stopping)
            }
            Condition::StandbyCluster => state.is_standby_cluster(),
            Condition::Pause => state.pause.is_some(),
        }
    }

    fn to_error(self) -> Rejected {
        match self {
            Condition::Restore => conflict(
                "restore-under-way",
                "an in-place restore is in progress; run \"pgctl restore\" with --commit or --abort first",
            ),
            Condition::ChangeOfPrimary => conflict(
                "order-under-way",
                "a switchover or manual failover is in progress; wait for it to finish",
            ),
            Condition::Cutover => conflict(
                "upgrade-under-way",
                "a major upgrade is moving clients, or has stopped this cluster; see \"pgctl upgrade status\"",
            ),
            Condition::Upgrade => conflict(
                "upgrade-under-way",
                "this cluster is part of a major upgrade; first run \"pgctl upgrade abort\" (after a \
                 rollback, if clients have moved), or run \"pgctl upgrade finish\" and use the new cluster",
            ),
            Condition::SiteChange => conflict(
                "still-stopping",
                "the primary is shutting down to become a standby cluster; see \"pgctl site status\"",
            ),
            Condition::StandbyCluster => conflict(
                "standby-cluster",
                "this command is not available on a standby cluster; see \"pgctl site status\"",
            ),
            Condition::Pause => conflict(
                "paused",
                "automation is paused, so servers are not started; run \"pgctl resume\" first",
            ),
        }
    }
}

impl ClusterState {
    /// Checks that `procedure` may start now, under the rules of all feature levels.
    ///
    /// # Errors
    /// Returns the first condition that blocks it.
    pub fn may_start(&self, procedure: ProcedureKind) -> Result<(), Rejected> {
        self.check_conflicts(procedure, PROCEDURE_LEVEL)
    }

    /// Like [`ClusterState::may_start`], but applies only the rules of the cluster's feature level, because `apply`
    /// must reach the same result on every agent.
    pub(in crate::cluster) fn check_no_conflict(&self, procedure: ProcedureKind) -> Result<(), Rejected> {
        self.check_conflicts(procedure, self.level)
    }

    fn check_conflicts(&self, procedure: ProcedureKind, level: u64) -> Result<(), Rejected> {
        let applies = |condition: &Condition| {
            blocking_level(*condition, procedure).is_some_and(|rule_level| rule_level <= level)
                && condition.holds(self)
        };
        CONDITIONS
            .into_iter()
            .find(applies)
            .map_or(Ok(()), |condition| Err(condition.to_error()))
    }
}
