//! Decides which findings about its target a switchover accepts, and chooses the best acceptable target.
//!
//! A primary that does not serve its clients is not protected from a switchover, which may be the only way out.
//!
//! A *finding* is a problem in a node's `Fitness`. A target is *available* if a switchover to it can complete, and
//! *harmless* if clients and replication slots would not suffer. The *takeover checks* (`Check`) are each agent's tests
//! of what its node would need as a primary. `state.holder` is the primary. The checks of the slots are in `slots`.

mod slots;

use super::fitness::CLIENT_CHECKS;
use super::handover_checks::describe_failure;
use super::{
    CHANGE_LEVEL, Candidates, ClusterState, Command, Exclusion, Fitness, PrimaryCondition, Replication,
    Switchover, SwitchoverPhase, SyncMode,
};
use crate::ids::{NodeId, RequestId};
use crate::readiness::{Check, CheckOutcome};
use crate::time::WallTime;
use crate::view::{ClusterView, NodeReport};
use std::cmp::Reverse;
use std::time::Duration;

/// A node whose report is older than this cannot be the target of a switchover.
pub const TARGET_MAX_AGE: Duration = Duration::from_secs(5);

/// Why a node cannot be the target of a switchover.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{detail}. {hint}")]
pub struct TargetError {
    /// A stable kebab-case ID.
    pub id: &'static str,
    pub detail: String,
    pub hint: String,
}

impl TargetError {
    /// The ID for a target that fails a takeover check which clients depend on.
    pub const NOT_READY: &str = "target-not-ready";
    /// The ID for a target that lacks a slot which a major upgrade cannot replace.
    pub const LACKS_UPGRADE_SLOTS: &str = "lacks-upgrade-slots";
    pub const LACKS_LOGICAL_SLOTS: &str = "lacks-logical-slots";
    pub const LACKS_PHYSICAL_SLOTS: &str = "lacks-physical-slots";

    /// Returns whether a restart of the standby, or a check that is about to be repeated, could be the only cause.
    pub fn may_be_transient(&self) -> bool {
        matches!(
            self.id,
            "target-is-no-standby"
                | "target-does-not-stream"
                | Self::NOT_READY
                | Self::LACKS_UPGRADE_SLOTS
                | Self::LACKS_LOGICAL_SLOTS
                | Self::LACKS_PHYSICAL_SLOTS
                | "no-target"
        )
    }
}

/// The reason for a switchover, which determines the findings that it accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SwitchoverPolicy {
    /// The target must be synchronous, admit the clients and have every slot.
    Planned,
    /// The same, but the operator gives up the slots.
    LosingSlots,
    /// The primary is about to stop anyway, so any eligible standby that streams from it will do.
    MachineStops,
    /// The same, but the target must be healthy, and its disk must not be filling up too.
    DiskFull,
}

impl SwitchoverPolicy {
    fn is_emergency(self) -> bool {
        matches!(self, SwitchoverPolicy::MachineStops | SwitchoverPolicy::DiskFull)
    }
}

/// A node that has passed the checks of a [`SwitchoverPolicy`]. Agents propose a switchover only through this type.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CheckedTarget {
    node: NodeId,
    keeps_slots: bool,
}

impl CheckedTarget {
    #[must_use]
    pub fn node(self) -> NodeId {
        self.node
    }

    #[must_use]
    pub fn start_switchover(self, request: RequestId, at: WallTime) -> Command {
        Command::StartSwitchover {
            request,
            to: self.node,
            at,
            keeps_slots: self.keeps_slots,
        }
    }
}

impl<'a> Candidates<'a> {
    /// Assesses by the reports that are recent enough for a switchover. `age` returns the age of a node's report.
    pub fn for_switchover(
        state: &'a ClusterState,
        view: &'a ClusterView,
        age: impl Fn(NodeId) -> Option<Duration>,
    ) -> Candidates<'a> {
        Candidates::in_view(state, view, |node| {
            age(node).is_some_and(|age| age <= TARGET_MAX_AGE)
        })
    }

    /// Checks the `named` node, or else returns the best one that passes the same checks.
    ///
    /// # Errors
    /// Returns the first finding that `policy` does not accept.
    pub fn switchover_target(
        &self,
        named: Option<NodeId>,
        policy: SwitchoverPolicy,
    ) -> Result<CheckedTarget, TargetError> {
        let target = match named {
            Some(node) => self.assess(node),
            None => self.best_target(policy)?,
        };
        self.check_available(&target, policy)?;
        self.check_harmless(&target, policy)?;
        Ok(CheckedTarget {
            node: target.node,
            keeps_slots: policy == SwitchoverPolicy::Planned && self.state.level >= CHANGE_LEVEL,
        })
    }

    /// Repeats the checks for harm just before the primary stops. By then, the target's collations must be known.
    ///
    /// # Errors
    /// Returns the first finding that the request has not accepted.
    pub fn recheck_target(&self, switchover: &Switchover) -> Result<(), TargetError> {
        if switchover.is_emergency() {
            return Ok(());
        }
        let policy = if switchover.keeps_slots {
            SwitchoverPolicy::Planned
        } else {
            SwitchoverPolicy::LosingSlots
        };
        self.check_harmless(&self.assess(switchover.to), policy)?;
        let primary_sorts_correctly = self.primary_condition() == PrimaryCondition::Serving
            && outcome(self.primary_report, Check::Collations) == Some(&CheckOutcome::Passed);
        match outcome(self.report(switchover.to), Check::Collations) {
            Some(CheckOutcome::Unknown { why }) if primary_sorts_correctly => Err(self.error(
                TargetError::NOT_READY,
                switchover.to,
                &format!("is not known to sort like the primary: {why}"),
                "Wait for that check, or choose another node.",
            )),
            _ => Ok(()),
        }
    }

    fn best_target(&self, policy: SwitchoverPolicy) -> Result<Fitness<'a>, TargetError> {
        let (mut available, mut rejections) = (Vec::new(), Vec::new());
        for standby in self.standbys() {
            if let Some(why) = self.reason_to_pass_over(&standby, policy) {
                rejections.push(format!("node \"{}\" {why}", self.state.name_of(standby.node)));
            } else if let Err(error) = self.check_available(&standby, policy) {
                rejections.push(error.detail);
            } else {
                available.push(standby);
            }
        }
        // Of equally fit nodes, the one that has replayed most becomes writable first.
        let best = available.into_iter().max_by_key(|it| {
            let progress = it.standby.map(|standby| (standby.replay, standby.position));
            (
                self.check_harmless(it, policy).is_ok(),
                it.rank,
                self.is_synchronous(it.node),
                progress,
                Reverse(it.node),
            )
        });
        best.ok_or_else(|| TargetError {
            id: "no-target",
            detail: if rejections.is_empty() {
                "there is no other data node".to_owned()
            } else {
                rejections.join("; ")
            },
            hint: "Specify a target with --to, or check \"pgctl explain\".".to_owned(),
        })
    }

    /// Returns why `standby` is not chosen automatically, as text that follows its name.
    fn reason_to_pass_over(&self, standby: &Fitness<'_>, policy: SwitchoverPolicy) -> Option<&'static str> {
        if let Some(exclusion) = standby.exclusion {
            return Some(exclusion.describe());
        }
        // A failing primary may be unable to change the synchronous set.
        let must_be_synchronous = !policy.is_emergency() && !self.primary_condition().is_failing();
        if must_be_synchronous && !self.is_synchronous(standby.node) {
            return Some("is not in the synchronous set");
        }
        if policy == SwitchoverPolicy::DiskFull && !self.relieves_primary(standby) {
            return Some(
                standby
                    .health_problem
                    .unwrap_or("is filling up with unarchived WAL"),
            );
        }
        None
    }

    fn is_synchronous(&self, node: NodeId) -> bool {
        let state = self.state;
        state.settings.sync_mode == SyncMode::Async
            || state
                .sync_rule()
                .is_some_and(|rule| rule.k > 0 && rule.members.contains(&node))
            || state.replaces_synchronous_target(node)
    }

    fn error(&self, id: &'static str, node: NodeId, finding: &str, hint: &str) -> TargetError {
        TargetError {
            id,
            detail: format!("node \"{}\" {finding}", self.state.name_of(node)),
            hint: hint.to_owned(),
        }
    }

    /// Checks that a switchover to `target` can complete.
    fn check_available(&self, target: &Fitness<'_>, policy: SwitchoverPolicy) -> Result<(), TargetError> {
        self.check_eligible(target, policy)?;
        self.check_replication(target, policy)
    }

    /// Checks that `target` may be promoted. An operator who names a node overrides maintenance and tags.
    fn check_eligible(&self, target: &Fitness<'_>, policy: SwitchoverPolicy) -> Result<(), TargetError> {
        let (state, node) = (self.state, target.node);
        let name = state.name_of(node);
        let refuse = |id, finding: &str, hint: &str| Err(self.error(id, node, finding, hint));
        match target.exclusion {
            Some(it @ Exclusion::NotAMember) => {
                return refuse(
                    "not-a-member",
                    it.describe(),
                    "Choose a node from \"pgctl list\".",
                );
            }
            Some(it @ Exclusion::Witness) => return refuse("witness", it.describe(), "Choose a data node."),
            Some(Exclusion::Fenced) => {
                let hint = format!("Run \"pgctl unfence {name}\" first, or choose another node.");
                return refuse("fenced-by-hand", "was fenced manually", &hint);
            }
            _ if state.holder == Some(node) => {
                return refuse(
                    "already-primary",
                    "is already the primary",
                    "Choose another node.",
                );
            }
            Some(it @ Exclusion::NoWatchdog(why)) => {
                let finding = format!("{}: {why}", it.describe());
                return refuse(
                    TargetError::NOT_READY,
                    &finding,
                    "Fix its watchdog device, or choose another node.",
                );
            }
            Some(Exclusion::Maintenance | Exclusion::Tag(_)) | None => {}
        }
        if state.settings.sync_mode != SyncMode::Async
            && !state.may_be_synchronous(node)
            && !policy.is_emergency()
        {
            return refuse(
                "not-in-the-synchronous-set",
                "may lack commits: its tags exclude it from the synchronous set",
                &format!("Run \"pgctl member tag {name} --unset nosync\" first, or choose another node."),
            );
        }
        Ok(())
    }

    /// Checks that `target` receives the primary's WAL, or can fetch it after the shutdown.
    fn check_replication(&self, target: &Fitness<'_>, policy: SwitchoverPolicy) -> Result<(), TargetError> {
        let refuse = |id, finding: &str, hint: &str| Err(self.error(id, target.node, finding, hint));
        match target.replication {
            Replication::Streaming => Ok(()),
            // It fetches the last WAL after the shutdown, for which an emergency leaves no time or space.
            Replication::Cascading if !policy.is_emergency() => Ok(()),
            Replication::Disconnected if self.standbys_are_cut_off() => Ok(()),
            Replication::Unknown => refuse(
                "target-is-gone",
                "has not reported recently",
                "Start the node's agent, or choose another node.",
            ),
            Replication::NoStandby | Replication::Diverged => refuse(
                "target-is-no-standby",
                "is not running as a standby",
                "Run \"pgctl explain\" to see why, or choose another node.",
            ),
            Replication::Disconnected => refuse(
                "target-does-not-stream",
                "is not streaming from the primary",
                "Wait until \"pgctl list\" shows the node as streaming, or choose another node.",
            ),
            Replication::Cascading => refuse(
                "target-does-not-stream",
                "is not streaming from the primary, but from a standby",
                "Remove its tag \"replicatefrom\", or choose another node.",
            ),
        }
    }

    /// Returns whether no standby streams because the primary refuses connections. Waiting for a streaming target is
    /// then pointless. In `async` mode, this requires that the target can fetch the missing commits after the shutdown.
    #[must_use]
    pub fn standbys_are_cut_off(&self) -> bool {
        (self.state.settings.sync_mode != SyncMode::Async || self.state.supports_catch_up())
            && self.primary_condition() == PrimaryCondition::RefusesLogins
            && !self.standbys().any(|it| it.replication == Replication::Streaming)
    }

    fn check_harmless(&self, target: &Fitness<'_>, policy: SwitchoverPolicy) -> Result<(), TargetError> {
        match policy {
            SwitchoverPolicy::MachineStops | SwitchoverPolicy::DiskFull => Ok(()),
            SwitchoverPolicy::LosingSlots => self.check_clients(target),
            SwitchoverPolicy::Planned => {
                self.check_clients(target)?;
                self.check_upgrade_slots(target.node)?;
                self.check_consumer_slots(target.node)
            }
        }
    }

    /// Fails if `target` fails a check that clients depend on, and a serving primary does not.
    fn check_clients(&self, target: &Fitness<'_>) -> Result<(), TargetError> {
        if self.primary_condition() != PrimaryCondition::Serving {
            return Ok(());
        }
        let mut failures = target.failed_checks.iter();
        let Some((check, cause, remedy)) =
            failures.find(|(check, ..)| self.failure_would_harm_clients(*check))
        else {
            return Ok(());
        };
        Err(TargetError {
            id: TargetError::NOT_READY,
            detail: describe_failure(self.state, target.node, *check, cause),
            hint: format!(
                "{remedy} Or choose another node. \"pgctl failover --to {}\" skips this check.",
                self.state.name_of(target.node)
            ),
        })
    }

    /// Returns whether clients would be worse off on a node that fails `check` than on the primary.
    fn failure_would_harm_clients(&self, check: Check) -> bool {
        match outcome(self.primary_report, check) {
            // These two compare a standby with the primary, so the primary has no result of its own.
            None => matches!(check, Check::Clients | Check::Replay),
            Some(CheckOutcome::Failed { .. }) => false,
            // Wrong rows are at stake, so only the primary's own failure excuses this one.
            Some(CheckOutcome::Unknown { .. }) => check == Check::Collations,
            Some(CheckOutcome::Passed) => check == Check::Replay || CLIENT_CHECKS.contains(&check),
        }
    }
}

fn outcome(report: Option<&NodeReport>, check: Check) -> Option<&CheckOutcome> {
    let mut results = report?.readiness.as_ref()?.results.iter();
    results.find(|it| it.check == check).map(|it| &it.outcome)
}

impl ClusterState {
    /// Returns whether a switchover has ordered the primary on `node` to stop, and has not chosen its successor yet.
    #[must_use]
    pub fn is_stopped_by_switchover(&self, node: NodeId) -> bool {
        self.switchover.as_ref().is_some_and(|running| {
            (running.from, running.epoch, running.phase) == (node, self.epoch, SwitchoverPhase::Stopping)
        })
    }
}

impl Switchover {
    /// The prefix of the request ID when a primary switches over because its WAL volume is full.
    pub const DISK_FULL: &str = "disk-full";
    /// The prefix of the request ID when a primary switches over because its machine is shutting down.
    pub const MACHINE_STOPS: &str = "machine-stops";

    /// Returns whether the primary is about to stop anyway, so that a slow switchover is better than none.
    #[must_use]
    pub fn is_emergency(&self) -> bool {
        [Self::DISK_FULL, Self::MACHINE_STOPS]
            .iter()
            .any(|prefix| self.request.0.starts_with(prefix))
    }
}
