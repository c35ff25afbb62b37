//! Mutants: variants of the protocol that each break one safety rule. The simulator must catch each within a bounded
//! number of runs.

use crate::plan::Fault;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, SyncRule};
use agent_core::pg::TimelineId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    PromiseAsShortAsLease,
    PromiseShortened,
    DeadlineFromReply,
    ExtendedAfterExpiry,
    NoFenceAtLeaseEnd,
    NoQuarantine,
    ReleaseNotDurable,
    ReleaseWhileBound,
    RenewAfterFence,
    ReceiptEndsQuarantine,
    ReceiptCoversLaterIncarnations,
    OldVotersDroppedEarly,
    EpochWithoutCompare,
    PromoteWithoutLease,
    GateWithoutQuorum,
    DegradedCountsAsCovered,
    RulePublishedAfterApply,
    SyncDoneWithoutMarker,
    OldRulesDroppedAtGrant,
    TimelineNotReserved,
    PositionWithoutTimeline,
    UpstreamKeptOnPledge,
    NameWithoutEpoch,
    GateBeforeFirstCommit,
    OnlyPostmasterKilled,
    StandbyWithoutRule,
    PledgedVoterRenews,
    HolderNeverReleases,
    NoPledgeRepair,
    RuleReplacedAtBegin,
    GuardSleeps,
    /// An answer to a probe, which binds no voter, resumes the server.
    ThawedByAProbe,
    /// A server that could not be frozen is not killed either.
    FailedFreezeIgnored,
    /// Rules and pledges identify nodes instead of data directories, so a copy counts for the commits that the previous
    /// data acknowledged.
    DataIdentifiedByNode,
    /// A manually promoted server reports positions, and its timeline counts like a granted one.
    DivergedDataCounts,
    /// A server is fenced only once per epoch, even if it becomes writable again.
    FencedOnceIsEnough,
    /// Later promotion gates do not reuse a grant as proof.
    GrantsProveNothing,
    /// If the primary's end of WAL is unknown, no loss is assumed.
    UnknownLagIsNone,
    ReceiptBeforeExit,
    /// Agents are assumed to support the latest feature level, whatever they have reported.
    LevelRaisedWithoutSupport,
    EpochWaitsForNames,
    AddressesLookedUpOnce,
    /// The lease holder's server is promoted even if its data directory has changed since the grant.
    PromotesReplacedData,
    /// An agent with outdated state treats a grant that it does not know yet as divergence.
    DivergedByStaleState,
    /// An agent restarts with an older state than it has applied, while its server keeps running.
    CommitIndexSavedLate,
}

impl Mutant {
    /// Mutants that random runs trigger too rarely. Unit tests of the voter and of `apply` cover each of these rules
    /// instead.
    ///
    /// The first two need a receipt from one incarnation of the agent and a lease of the next in the same epoch. A
    /// server that was promoted in an epoch is fenced before it is promoted again. So the first incarnation must be
    /// fenced between its grant and its promotion, and the second must obtain its lease before any node acts on the
    /// receipt.
    ///
    /// The third needs two concurrent grants, both to nodes that pass every other check of the gate.
    pub const RARE: [Mutant; 3] = [
        Mutant::ReceiptEndsQuarantine,
        Mutant::ReceiptCoversLaterIncarnations,
        Mutant::EpochWithoutCompare,
    ];

    /// Mutants that must be caught by faults that do not affect disks, timelines or addresses. Their runs have no other
    /// faults, which would only make the triggering sequences rarer.
    pub const PLAIN: [Mutant; 31] = [
        Mutant::PromiseAsShortAsLease,
        Mutant::PromiseShortened,
        Mutant::DeadlineFromReply,
        Mutant::ExtendedAfterExpiry,
        Mutant::NoFenceAtLeaseEnd,
        Mutant::NoQuarantine,
        Mutant::ReleaseNotDurable,
        Mutant::ReleaseWhileBound,
        Mutant::RenewAfterFence,
        Mutant::OldVotersDroppedEarly,
        Mutant::PromoteWithoutLease,
        Mutant::GateWithoutQuorum,
        Mutant::DegradedCountsAsCovered,
        Mutant::RulePublishedAfterApply,
        Mutant::SyncDoneWithoutMarker,
        Mutant::OldRulesDroppedAtGrant,
        Mutant::TimelineNotReserved,
        Mutant::PositionWithoutTimeline,
        Mutant::UpstreamKeptOnPledge,
        Mutant::NameWithoutEpoch,
        Mutant::GateBeforeFirstCommit,
        Mutant::OnlyPostmasterKilled,
        Mutant::StandbyWithoutRule,
        Mutant::PledgedVoterRenews,
        Mutant::HolderNeverReleases,
        Mutant::NoPledgeRepair,
        Mutant::RuleReplacedAtBegin,
        Mutant::GuardSleeps,
        Mutant::ThawedByAProbe,
        Mutant::FailedFreezeIgnored,
        Mutant::CommitIndexSavedLate,
    ];

    /// Mutants that must be caught by faults that destroy or change the basis of the gate's evidence.
    pub const DEEP: [Mutant; 11] = [
        Mutant::DataIdentifiedByNode,
        Mutant::DivergedDataCounts,
        Mutant::FencedOnceIsEnough,
        Mutant::GrantsProveNothing,
        Mutant::UnknownLagIsNone,
        Mutant::ReceiptBeforeExit,
        Mutant::LevelRaisedWithoutSupport,
        Mutant::EpochWaitsForNames,
        Mutant::AddressesLookedUpOnce,
        Mutant::PromotesReplacedData,
        Mutant::DivergedByStaleState,
    ];

    /// Returns a seed known to catch a mutant that few seeds catch. It is tried first. The full search is needed only
    /// after the model changes, and the test then prints the new seed.
    pub fn known_seed(self) -> Option<u64> {
        Some(match self {
            Mutant::DeadlineFromReply => 3_405,
            Mutant::ReleaseNotDurable => 2_187,
            Mutant::ReleaseWhileBound => 1_079,
            Mutant::OldVotersDroppedEarly => 1_367,
            Mutant::NoPledgeRepair => 1_206,
            _ => return None,
        })
    }

    /// Returns the fault mix for a mutant that hardly any other mix catches.
    pub fn fault_mix(self) -> Option<&'static [Fault]> {
        match self {
            Mutant::PromiseShortened => {
                Some(&[Fault::Settings, Fault::Settings, Fault::Datagrams, Fault::OneWay])
            }
            Mutant::UnknownLagIsNone => Some(&[
                Fault::PrimaryHostDown,
                Fault::PrimaryHostDown,
                Fault::WalStarvation,
                Fault::CutLink,
            ]),
            _ => None,
        }
    }

    /// Returns the state that the coordinator sees under a mutant of the gate.
    pub fn coordinators_state(mutant: Option<Mutant>, state: &ClusterState) -> Option<ClusterState> {
        let mut state = match mutant? {
            Mutant::GateWithoutQuorum | Mutant::DegradedCountsAsCovered => state.clone(),
            Mutant::GrantsProveNothing => {
                let mut state = state.clone();
                for record in &mut state.history {
                    record.position = None;
                }
                return Some(state);
            }
            // Every timeline number counts as granted.
            Mutant::DivergedDataCounts => {
                let mut state = state.clone();
                if let Some(oldest) = state.history.front_mut() {
                    oldest.timeline = TimelineId(u32::MAX);
                }
                return Some(state);
            }
            _ => return None,
        };
        forget_rules(mutant, &mut state.sync);
        Some(state)
    }

    /// Alters the state after `apply`, for the mutants of `apply`.
    pub fn after_apply(
        mutant: Option<Mutant>,
        before: &ClusterState,
        command: &Command,
        after: &mut ClusterState,
        accepted: bool,
    ) {
        if let (Some(Mutant::RuleReplacedAtBegin), Command::SyncBegin { rule, .. }, true) =
            (mutant, command, accepted)
        {
            after.sync = vec![rule.clone()];
        }
        let Command::ChangeEpoch(change) = command else {
            return;
        };
        if !accepted {
            if mutated_gate(mutant) {
                after.sync.clone_from(&before.sync);
            }
            return;
        }
        match mutant {
            Some(Mutant::OldRulesDroppedAtGrant) => after.sync.drain(..after.sync.len() - 1).count(),
            Some(Mutant::TimelineNotReserved) => {
                let own = change
                    .released
                    .get(&change.to)
                    .and_then(|release| release.position);
                if let Some(own) = own {
                    after.timeline = TimelineId(own.timeline.0 + 1);
                }
                0
            }
            Some(Mutant::GateWithoutQuorum | Mutant::DegradedCountsAsCovered) => {
                let newest = after.sync.last().cloned();
                after.sync.clone_from(&before.sync);
                after.sync.extend(newest);
                0
            }
            _ => 0,
        };
    }
}

fn mutated_gate(mutant: Option<Mutant>) -> bool {
    matches!(
        mutant,
        Some(Mutant::GateWithoutQuorum | Mutant::DegradedCountsAsCovered)
    )
}

fn forget_rules(mutant: Option<Mutant>, rules: &mut Vec<SyncRule>) {
    rules.retain(|rule| mutant != Some(Mutant::GateWithoutQuorum) && rule.k > 0);
}

impl World {
    /// Returns the command as the mutants of `apply` process it.
    pub fn mutated(&self, command: &Command, state: &mut ClusterState) -> Command {
        let mut command = command.clone();
        if let Command::ChangeEpoch(change) = &mut command {
            if self.mutant == Some(Mutant::EpochWithoutCompare) {
                change.from = state.epoch;
                change.sync.epoch = state.epoch.next();
            }
            if mutated_gate(self.mutant) {
                forget_rules(self.mutant, &mut state.sync);
            }
        }
        command
    }
}
