//! What the protocol would be without one of its clauses. Each must show in a bounded number of runs.

use crate::plan::Fault;
use crate::world::World;
use agent_core::cluster::{ClusterState, Command, SyncRule};
use agent_core::pg::TimelineId;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mutant {
    PromiseAsShortAsLease,
    PromiseTakenBack,
    DeadlineFromTheAnswer,
    ExtendedAfterItsEnd,
    NoFenceAtLeaseEnd,
    NoQuarantine,
    ReleaseNotDurable,
    ReleaseWhileBound,
    RenewAfterFence,
    ReceiptEndsQuarantine,
    ReceiptCoversLaterIncarnations,
    OldVotersDroppedAtOnce,
    EpochWithoutCompare,
    PromoteWithoutLease,
    GateWithoutQuorum,
    DegradedCountsAsCovered,
    RulePublishedAfterApply,
    WalkEndsWithoutMark,
    OldRulesDroppedAtGrant,
    TimelineNotReserved,
    PositionWithoutTimeline,
    UpstreamKeptOnPledge,
    NameWithoutEpoch,
    GateBeforeFirstRow,
    OnlyPostmasterKilled,
    StandbyWithoutRule,
    PledgedVoterRenews,
    HolderNeverGivesUp,
    NoPledgeRepair,
    RuleReplacedAtBegin,
    GuardSleeps,
    /// An answer to a probe, which binds no voter, resumes the server.
    ThawedByAProbe,
    /// A server that could not be frozen is not killed either.
    FailedFreezeIgnored,
    /// Rules and pledges go by nodes: a copy stands for what the data before it had acknowledged.
    DataGoByTheirNode,
    /// A server that was promoted by hand tells positions, on a timeline that counts like any other.
    StrayedDataCount,
    /// Fencing is about epochs, and not about what is there now.
    FencedOnceIsEnough,
    /// What a grant has shown is no proof for later gates.
    GrantsProveNothing,
    /// Nobody has heard how far the primary came, so there is nothing to lose.
    UnknownLagIsNone,
    ReceiptBeforeTheEnd,
    /// Agents that have not said what they understand are taken for new ones.
    LevelOfTheMostRises,
    EpochWaitsForNames,
    AddressesLookedUpOnce,
    /// The holder's server is promoted with whatever data it has by then.
    WhateverIsThereIsPromoted,
    /// A grant that an agent does not know of yet is none.
    StrayedByAnOldState,
    /// An agent restarts with an older state than it has applied, while its server keeps running.
    CommitIndexSavedLate,
}

impl Mutant {
    /// Too rare to be waited for. Either of the first two needs a receipt of one life of the agent and a lease of its
    /// next one under the same epoch, and a server that was promoted once under an epoch is fenced before it is promoted
    /// again: so the first life must have been fenced between its grant and its promotion, and the second must have its
    /// lease before anybody acts on the receipt. The third needs two grants on their way at once, both to nodes that pass
    /// every other clause of the gate. The tests of the voter and of `apply` hold these clauses, one by one.
    pub const RARE: [Mutant; 3] = [
        Mutant::ReceiptEndsQuarantine,
        Mutant::ReceiptCoversLaterIncarnations,
        Mutant::EpochWithoutCompare,
    ];

    /// Those that must be caught by trouble that leaves disks, timelines and addresses alone. They meet no other: it would
    /// only make what shows them rarer.
    pub const PLAIN: [Mutant; 31] = [
        Mutant::PromiseAsShortAsLease,
        Mutant::PromiseTakenBack,
        Mutant::DeadlineFromTheAnswer,
        Mutant::ExtendedAfterItsEnd,
        Mutant::NoFenceAtLeaseEnd,
        Mutant::NoQuarantine,
        Mutant::ReleaseNotDurable,
        Mutant::ReleaseWhileBound,
        Mutant::RenewAfterFence,
        Mutant::OldVotersDroppedAtOnce,
        Mutant::PromoteWithoutLease,
        Mutant::GateWithoutQuorum,
        Mutant::DegradedCountsAsCovered,
        Mutant::RulePublishedAfterApply,
        Mutant::WalkEndsWithoutMark,
        Mutant::OldRulesDroppedAtGrant,
        Mutant::TimelineNotReserved,
        Mutant::PositionWithoutTimeline,
        Mutant::UpstreamKeptOnPledge,
        Mutant::NameWithoutEpoch,
        Mutant::GateBeforeFirstRow,
        Mutant::OnlyPostmasterKilled,
        Mutant::StandbyWithoutRule,
        Mutant::PledgedVoterRenews,
        Mutant::HolderNeverGivesUp,
        Mutant::NoPledgeRepair,
        Mutant::RuleReplacedAtBegin,
        Mutant::GuardSleeps,
        Mutant::ThawedByAProbe,
        Mutant::FailedFreezeIgnored,
        Mutant::CommitIndexSavedLate,
    ];

    /// Those that must be caught where what evidence rests on is lost or changed.
    pub const DEEP: [Mutant; 11] = [
        Mutant::DataGoByTheirNode,
        Mutant::StrayedDataCount,
        Mutant::FencedOnceIsEnough,
        Mutant::GrantsProveNothing,
        Mutant::UnknownLagIsNone,
        Mutant::ReceiptBeforeTheEnd,
        Mutant::LevelOfTheMostRises,
        Mutant::EpochWaitsForNames,
        Mutant::AddressesLookedUpOnce,
        Mutant::WhateverIsThereIsPromoted,
        Mutant::StrayedByAnOldState,
    ];

    /// A seed that showed a mutant which hardly any seed shows: it is tried before all the others, which are needed again only
    /// once the model has changed (the test tells the new one then).
    pub fn known_seed(self) -> Option<u64> {
        Some(match self {
            Mutant::DeadlineFromTheAnswer => 3_405,
            Mutant::ReleaseNotDurable => 2_187,
            Mutant::ReleaseWhileBound => 1_079,
            Mutant::OldVotersDroppedAtOnce => 1_367,
            Mutant::NoPledgeRepair => 1_206,
            _ => return None,
        })
    }

    /// The mixture that shows the mutant, where hardly any other does.
    pub fn trouble(self) -> Option<&'static [Fault]> {
        match self {
            Mutant::PromiseTakenBack => {
                Some(&[Fault::Settings, Fault::Settings, Fault::Datagrams, Fault::OneWay])
            }
            Mutant::UnknownLagIsNone => {
                Some(&[Fault::Silence, Fault::Silence, Fault::Starved, Fault::CutLink])
            }
            _ => None,
        }
    }

    /// What the mutants of the gate show it instead of the recorded rules.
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
            // Every number counts as one that was granted.
            Mutant::StrayedDataCount => {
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

    /// What the mutants of `apply` leave behind.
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
    /// The command as the mutants of `apply` take it.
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
