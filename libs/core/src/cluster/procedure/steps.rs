//! Chooses a node's next step in a major upgrade or a scheduled job. For schema rollouts, see
//! [`crate::rollout::next_move`].

use crate::cluster::{ClusterState, JobKind, UpgradePhase, UpgradeRequest};
use crate::ids::{Epoch, NodeId};

/// A step of a major upgrade, which the primary's agent executes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UpgradeStep {
    /// Records a phase that needs no other work.
    Enter(UpgradePhase),
    /// Creates the new cluster.
    Build,
    /// Copies the data to the new cluster.
    Copy,
    /// Pauses the upgrade before a disk fills up.
    PauseForSpace,
    /// Keeps replication disabled during a pause.
    Hold,
    /// Checks and maintains replication to the new cluster.
    Follow,
    /// Switches the clients to the new cluster.
    CutOver,
    /// Maintains reverse replication, then executes the request, if there is one.
    Switched(Option<UpgradeRequest>),
    Abort,
    Finish,
    /// With `pg_upgrade`: creates the new data directory and runs the checks.
    Prepare,
    /// With `pg_upgrade`: confirms the preparation, and stops the primary if a cutover is requested.
    Ready {
        cutover: bool,
    },
    /// With `pg_upgrade`: converts the data files of the stopped server.
    Convert,
    /// With `pg_upgrade`: gives the converted data directory to the new cluster's agent.
    HandOver,
    /// With `pg_upgrade`: completes the handover, backs up the new cluster, and finishes.
    BackUpAndFinish,
}

/// Returns the next upgrade step for node `me`. `writable` is the epoch (the numbered period of one primary) in which
/// its server accepts writes.
#[must_use]
pub fn next_upgrade_step(
    state: &ClusterState,
    me: NodeId,
    writable: Option<Epoch>,
    low_on_space: bool,
) -> Option<UpgradeStep> {
    use UpgradePhase as Phase;
    let upgrade = state.upgrade.as_ref()?;
    // The server does not run while `pg_upgrade` converts its files.
    let is_converting = state.stopped_by_upgrade().is_some() && state.holder == Some(me);
    if writable != Some(state.epoch) && !is_converting {
        return None;
    }
    let requested = |request| upgrade.pending_request == Some(request);
    // A transfer mode means that the upgrade uses `pg_upgrade`. The other kind, below, uses logical replication.
    if upgrade.transfer.is_some() {
        return match upgrade.phase {
            Phase::Building => Some(UpgradeStep::Prepare),
            Phase::Ready => Some(UpgradeStep::Ready {
                cutover: requested(UpgradeRequest::Cutover),
            }),
            Phase::Converting => Some(UpgradeStep::Convert),
            Phase::Switched if requested(UpgradeRequest::Finish) => Some(UpgradeStep::BackUpAndFinish),
            Phase::Switched | Phase::Finished => Some(UpgradeStep::HandOver),
            Phase::Aborting => Some(UpgradeStep::Abort),
            Phase::Stopping | Phase::RollingBack => None,
            Phase::Copying | Phase::Following | Phase::CuttingOver | Phase::Finishing => None,
        };
    }
    Some(match upgrade.phase {
        Phase::Building | Phase::Copying | Phase::Following if requested(UpgradeRequest::Abort) => {
            UpgradeStep::Enter(Phase::Aborting)
        }
        Phase::Copying | Phase::Following if upgrade.paused => UpgradeStep::Hold,
        Phase::Copying if low_on_space => UpgradeStep::PauseForSpace,
        Phase::Building => UpgradeStep::Build,
        Phase::Copying => UpgradeStep::Copy,
        Phase::Following if requested(UpgradeRequest::Cutover) => UpgradeStep::CutOver,
        Phase::Following => UpgradeStep::Follow,
        // These phases last for one step. Finding one means that the step was interrupted, and clients are waiting.
        Phase::CuttingOver => UpgradeStep::Enter(Phase::Following),
        Phase::RollingBack => UpgradeStep::Enter(Phase::Switched),
        Phase::Switched => UpgradeStep::Switched(upgrade.pending_request),
        Phase::Aborting => UpgradeStep::Abort,
        Phase::Finishing => UpgradeStep::Finish,
        Phase::Finished | Phase::Ready | Phase::Stopping | Phase::Converting => return None,
    })
}

/// A node's next action for a scheduled job that is assigned to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobStep {
    /// Runs the job. `on_primary` is whether this node is the primary, or `None` if the job needs no server. A
    /// promotion therefore changes the step, which interrupts a job that reads from the server.
    Run { on_primary: Option<bool> },
    /// Reports that the job has failed for this reason.
    Abandon(&'static str),
}

/// Returns the next step for the agent on node `me`. `incarnation` is that agent's start counter.
#[must_use]
pub fn next_job_step(state: &ClusterState, kind: JobKind, me: NodeId, incarnation: u64) -> Option<JobStep> {
    let job = state.jobs.running.get(&kind).filter(|job| job.node == me)?;
    Some(if job.incarnation != incarnation {
        JobStep::Abandon("the agent was restarted during the job")
    } else if state.maintenance.contains(&me) || state.fenced.contains_key(&me) {
        JobStep::Abandon("this node was taken out of service")
    } else {
        JobStep::Run {
            on_primary: (!kind.needs_no_server()).then_some(state.holder == Some(me)),
        }
    })
}
