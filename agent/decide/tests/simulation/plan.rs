//! The parameters of a simulation run: nodes, settings and possible faults.
//!
//! `Plan::draw` and `Plan::extend` derive them from the run's seed, and `Plan::healthy` builds a fixed plan without
//! faults. `rng.chance(n)` is true `n` times in 1,000. `rng.pick` chooses evenly, so a value or a fault that is listed
//! twice is twice as likely.

use crate::clock::{MS, Time};
use crate::mutants::Mutant;
use crate::rng::Rng;
use crate::tasks::Defect;
use agent_core::cluster::{MemberKind, Settings, SyncMode};
use agent_core::timing::Timing;
use std::collections::BTreeMap;

/// A kind of fault. Each run uses a subset, so that rare combinations also occur.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    AgentCrash,
    /// The agent stops running for a while, but its server continues.
    AgentFreeze,
    /// The whole machine stops running for a while.
    NodeFreeze,
    ServerCrash,
    /// A machine loses power and restarts.
    NodeCrash,
    /// Every machine loses power.
    CrashAll,
    /// A node can neither send nor receive.
    Isolate,
    /// A node can only send, or only receive.
    OneWay,
    /// The link between two nodes fails in one or both directions.
    CutLink,
    /// The network is partitioned into two random groups.
    Split,
    /// The network loses and delays messages.
    Lossy,
    /// A node's boot clock changes its rate, as under NTP.
    Slew,
    /// Raft holds an election.
    LeaderChange,
    SlowDisk,
    /// A node receives Raft log entries late.
    ApplyLag,
    ServerHang,
    Switchover,
    ManualFailover,
    Pause,
    Maintenance,
    /// The operator changes the replication mode and the lease timing.
    Settings,
    /// The set of voters changes.
    Voters,
    /// A node's lease renewals or their replies are dropped or delayed.
    Datagrams,
    /// All agents except the primary's restart, as during an upgrade.
    RestartOthers,
    /// A wrong name or address routes standbys to any running primary.
    Misroute,
    /// A data directory is emptied, or swapped for an older copy.
    DiskLoss,
    /// A standby is promoted manually, bypassing the agents.
    ManualPromotion,
    /// The next primary crashes just before or after its promotion.
    NewHolderCrash,
    /// The primary's machine fails and stays down for a long time.
    PrimaryHostDown,
    /// The primary's server does not exit when killed.
    Unkillable,
    /// A node gets another address.
    AddressChange,
    /// A standby gets no WAL for a while.
    WalStarvation,
    /// Every server is restarted, one after the other.
    RollingRestart,
    /// The operator excludes a node from automatic promotion, or makes it eligible again.
    Retag,
    RotatePasswords,
    /// The operator starts a schema change.
    Rollout,
    /// One transaction writes so much WAL that the replay backlog affects the choice of a primary.
    BulkLoad,
    /// A server hangs in its startup or shutdown, has an unusable data directory, or rejects its agent.
    StuckServer,
}

impl Fault {
    /// The basic faults, from which every run draws. They exclude `DEEP` and the faults that need `Plan::tasks`.
    const ALL: [Fault; 26] = [
        Fault::AgentCrash,
        Fault::AgentFreeze,
        Fault::NodeFreeze,
        Fault::ServerCrash,
        Fault::NodeCrash,
        Fault::CrashAll,
        Fault::Isolate,
        Fault::OneWay,
        Fault::CutLink,
        Fault::Split,
        Fault::Lossy,
        Fault::Slew,
        Fault::LeaderChange,
        Fault::SlowDisk,
        Fault::ApplyLag,
        Fault::ServerHang,
        Fault::Switchover,
        Fault::ManualFailover,
        Fault::Pause,
        Fault::Maintenance,
        Fault::Settings,
        Fault::Voters,
        Fault::Datagrams,
        Fault::RestartOthers,
        Fault::Misroute,
        Fault::RollingRestart,
    ];

    /// The additional faults of runs in which `Plan::tasks` is set.
    const WITH_TASKS: [Fault; 5] = [
        Fault::Retag,
        Fault::RotatePasswords,
        Fault::Rollout,
        Fault::BulkLoad,
        Fault::Switchover,
    ];

    /// Faults that undermine the evidence on which a failover is decided: disks, timelines, processes and names.
    const DEEP: [Fault; 7] = [
        Fault::DiskLoss,
        Fault::ManualPromotion,
        Fault::NewHolderCrash,
        Fault::PrimaryHostDown,
        Fault::Unkillable,
        Fault::AddressChange,
        Fault::WalStarvation,
    ];

    /// Fault mixes that each focus on some of the `DEEP` faults.
    const DEEP_THEMES: [&'static [Fault]; 7] = [
        &[
            Fault::DiskLoss,
            Fault::NodeCrash,
            Fault::PrimaryHostDown,
            Fault::WalStarvation,
        ],
        &[
            Fault::ManualPromotion,
            Fault::NodeCrash,
            Fault::PrimaryHostDown,
            Fault::AgentCrash,
        ],
        &[
            Fault::ManualPromotion,
            Fault::DiskLoss,
            Fault::Isolate,
            Fault::Misroute,
            Fault::NodeCrash,
        ],
        &[
            Fault::NewHolderCrash,
            Fault::NodeCrash,
            Fault::PrimaryHostDown,
            Fault::Switchover,
        ],
        &[
            Fault::PrimaryHostDown,
            Fault::WalStarvation,
            Fault::CutLink,
            Fault::LeaderChange,
        ],
        &[
            Fault::Unkillable,
            Fault::Unkillable,
            Fault::AgentCrash,
            Fault::CutLink,
        ],
        &[
            Fault::AddressChange,
            Fault::AddressChange,
            Fault::NodeCrash,
            Fault::AgentCrash,
        ],
    ];

    /// Fault mixes that each target one part of the protocol.
    const THEMES: [&'static [Fault]; 10] = [
        &[Fault::Settings, Fault::Settings, Fault::Datagrams, Fault::OneWay],
        &[Fault::Datagrams, Fault::RestartOthers],
        &[
            Fault::Lossy,
            Fault::AgentCrash,
            Fault::Datagrams,
            Fault::ServerCrash,
        ],
        &[
            Fault::Misroute,
            Fault::AgentFreeze,
            Fault::AgentCrash,
            Fault::CutLink,
        ],
        &[
            Fault::Datagrams,
            Fault::Datagrams,
            Fault::LeaderChange,
            Fault::Slew,
        ],
        &[
            Fault::Datagrams,
            Fault::AgentCrash,
            Fault::AgentCrash,
            Fault::AgentCrash,
        ],
        &[
            Fault::Voters,
            Fault::Voters,
            Fault::ApplyLag,
            Fault::Datagrams,
            Fault::CutLink,
        ],
        &[
            Fault::AgentFreeze,
            Fault::AgentCrash,
            Fault::CutLink,
            Fault::ManualFailover,
        ],
        &[
            Fault::AgentCrash,
            Fault::NodeCrash,
            Fault::CutLink,
            Fault::SlowDisk,
        ],
        &[
            Fault::ServerCrash,
            Fault::AgentCrash,
            Fault::Datagrams,
            Fault::LeaderChange,
        ],
    ];
}

#[derive(Debug, Clone)]
pub struct Plan {
    /// For each node, whether it is a data node or a witness.
    pub kinds: Vec<MemberKind>,
    /// The number of initial voters. The other nodes are spares.
    pub voters: usize,
    pub settings: Settings,
    pub faults: Vec<Fault>,
    /// The earliest time of a fault.
    pub faults_from: Time,
    /// The latest time of a fault.
    pub faults_until: Time,
    /// The mean interval between faults.
    pub fault_interval: Time,
    /// Each node has a guard: a process that kills the server when the lease expires, even if the agent has failed.
    pub guards: bool,
    /// Guards freeze a server before they kill it.
    pub suspends: bool,
    /// The machines are fast, so all operations are short.
    pub quick: bool,
    /// The probability that a change of primary (a grant) triggers an extra fault, per thousand.
    pub grant_fault_permille: u64,
    /// The rate error of each node's clock, in parts per million.
    pub raw_ppm: Vec<i64>,
    /// Time between two commits.
    pub commit_every: Time,
    /// For each node, whether its agent initially runs the previous version.
    pub old_version: Vec<bool>,
    /// The cluster has a repository, from which nodes restore their data.
    pub repository: bool,
    /// The maximum duration of a copy, rewind or restore.
    pub longest_copy: Time,
    /// The tags of each node.
    pub tags: Vec<BTreeMap<String, String>>,
    /// How long each standby takes to replay WAL that it has received.
    pub replay_lag: Vec<Time>,
    /// The agents also run their background tasks, such as password rotations and schema changes, and control a
    /// connection pooler.
    pub tasks: bool,
    /// The maximum duration of the checkpoint that prepares a switchover.
    pub longest_checkpoint: Time,
    /// Some faults outlast the random ones, and the cluster must commit despite them.
    pub standing_faults: bool,
    /// The option `failover` of a logical slot that a consumer has yet to create.
    pub slot_failover: Option<bool>,
    /// Until the faults end, the agents support only the previous release's feature level.
    pub holds_level_back: bool,
    /// A deliberate bug that a procedure test must find.
    pub defect: Option<Defect>,
}

impl Plan {
    /// Draws a plan, adjusted to the faults that can catch `mutant` (a deliberately broken protocol variant).
    pub fn draw(rng: &mut Rng, mutant: Option<Mutant>) -> Plan {
        // Choose the size of the cluster. Most runs have three data nodes.
        let (data_nodes, witnesses, voters) = match rng.below(10) {
            0..=5 => (3, 0, 3),
            6 => (2, 1, 3),
            7 => (3, 1, 3),
            8 => (3, 2, 3),
            _ => (5, 0, 5),
        };
        let mut kinds = vec![MemberKind::Data; data_nodes];
        kinds.extend(vec![MemberKind::Witness; witnesses]);
        let mut settings = Settings {
            timing: timing(rng),
            sync_mode: *rng.pick(&[
                SyncMode::Quorum,
                SyncMode::Quorum,
                SyncMode::Strict,
                SyncMode::Async,
            ]),
            sync_standbys: if data_nodes > 3 && rng.chance(500) { 2 } else { 1 },
            max_lag_bytes: *rng.pick(&[0, 2_000, 1 << 20]),
            sync_remove_after_ms: rng.between(100, 1_000),
            sync_degrade_after_ms: rng.between(100, 2_000),
            failover_pause_ms: *rng.pick(&[0, 0, 1_000, 5_000]),
            switchover_deadline_ms: rng.between(1_000, 4_000),
            ..Settings::default()
        };
        // Derived without a random number, so that existing seeds keep their meaning.
        settings.hang_after_ms = settings.switchover_deadline_ms.min(2_000);
        if mutant == Some(Mutant::PromiseAsShortAsLease) {
            settings.timing.promise_ms = settings.timing.lease_ms;
        }
        // Use either a random subset of the basic faults, or one themed mix.
        let enabled_permille = rng.between(150, 700);
        let mut faults: Vec<Fault> = Fault::ALL
            .into_iter()
            .filter(|_| rng.chance(enabled_permille))
            .collect();
        let theme = rng.chance(400).then(|| *rng.pick(&Fault::THEMES));
        if let Some(theme) = theme {
            faults = theme.to_vec();
        }
        // Without spare nodes, the voters can change only if there are more than three.
        if kinds.len() == voters {
            faults.retain(|fault| *fault != Fault::Voters || voters > 3);
        }
        if faults.is_empty() {
            faults.push(Fault::NodeCrash);
        }
        // This number selects no `DEEP` faults (0 to 3), some in addition (4 to 6), or a mix that focuses on them.
        let deep_fault_choice = match mutant {
            Some(mutant) if Mutant::PLAIN.contains(&mutant) => 0,
            Some(mutant) if Mutant::DEEP.contains(&mutant) => rng.between(4, 9),
            _ => rng.below(10),
        };
        match deep_fault_choice {
            0..=3 => {}
            4..=6 => faults.extend(Fault::DEEP.into_iter().filter(|_| rng.chance(400))),
            _ => faults = rng.pick(&Fault::DEEP_THEMES).to_vec(),
        }
        if let Some(fault_mix) = mutant.and_then(Mutant::fault_mix) {
            faults = fault_mix.to_vec();
        }
        let nodes = kinds.len();
        Plan {
            kinds,
            voters,
            settings,
            faults,
            faults_from: if rng.chance(100) { 0 } else { 3_000 * MS },
            faults_until: rng.between(6_000, 14_000) * MS,
            fault_interval: *rng.pick(&[150, 400, 1_000, 2_000]) * MS,
            grant_fault_permille: *rng.pick(&[0, 300, 900]),
            guards: rng.chance(600),
            // These mutants need suspension. For runs without a mutant, `extend` decides.
            suspends: matches!(
                mutant,
                Some(Mutant::ThawedByAProbe | Mutant::FailedFreezeIgnored | Mutant::NoPledgeRepair)
            ),
            quick: rng.chance(300),
            raw_ppm: (0..nodes).map(|_| *rng.pick(&[-1_000, 0, 1_000])).collect(),
            commit_every: *rng.pick(&[10, 25, 60]) * MS,
            old_version: match rng.chance(150) {
                true => (0..nodes).map(|_| rng.chance(700)).collect(),
                false => vec![false; nodes],
            },
            repository: rng.chance(400),
            longest_copy: *rng.pick(&[1_500, 8_000]) * MS,
            tags: vec![BTreeMap::new(); nodes],
            replay_lag: vec![0; nodes],
            tasks: false,
            longest_checkpoint: 500 * MS,
            standing_faults: mutant == Some(Mutant::LeadershipStays),
            slot_failover: None,
            holds_level_back: false,
            defect: None,
        }
    }

    /// Adds tags, replay lag and the agent's other tasks. These have their own random numbers, and runs with a mutant
    /// have none of them, so the seeds that catch the mutants stay valid.
    pub fn extend(&mut self, seed: u64) {
        let mut rng = Rng::new(!seed);
        // Guards suspend the server in three of four runs.
        self.suspends = !seed.is_multiple_of(4);
        self.draw_tags(&mut rng);
        if rng.chance(400) {
            self.replay_lag.fill_with(|| *rng.pick(&[0, 50, 400, 1_500]) * MS);
        }
        self.tasks = rng.chance(400);
        if self.tasks {
            self.longest_checkpoint = *rng.pick(&[500, 500, 6_000]) * MS;
            self.faults
                .extend(Fault::WITH_TASKS.into_iter().filter(|_| rng.chance(300)));
        }
        if rng.chance(150) {
            self.faults.push(Fault::StuckServer);
        }
        self.standing_faults = rng.chance(400);
        let has_slot = rng.chance(400) && !self.old_version.contains(&true);
        self.slot_failover = has_slot.then(|| rng.chance(500));
        self.holds_level_back = has_slot && rng.chance(200);
    }

    /// A cluster of data nodes without random faults.
    pub fn healthy(nodes: usize, sync_mode: SyncMode) -> Plan {
        Plan {
            kinds: vec![MemberKind::Data; nodes],
            voters: nodes,
            settings: Settings {
                timing: tightest_timing(800, 100),
                sync_mode,
                sync_standbys: 1,
                max_lag_bytes: 16 << 20,
                switchover_deadline_ms: 6_000,
                ..Settings::default()
            },
            faults: Vec::new(),
            faults_from: 0,
            faults_until: 0,
            fault_interval: 0,
            guards: true,
            suspends: true,
            quick: false,
            grant_fault_permille: 0,
            raw_ppm: vec![0; nodes],
            commit_every: 60 * MS,
            old_version: vec![false; nodes],
            repository: false,
            longest_copy: 800 * MS,
            tags: vec![BTreeMap::new(); nodes],
            replay_lag: vec![0; nodes],
            tasks: true,
            longest_checkpoint: 300 * MS,
            standing_faults: false,
            slot_failover: None,
            holds_level_back: false,
            defect: None,
        }
    }

    /// Returns the number of data nodes, which have the lowest indexes.
    pub fn data_nodes(&self) -> usize {
        self.kinds
            .iter()
            .filter(|kind| **kind == MemberKind::Data)
            .count()
    }
}

/// Draws the lease timing. The lease is the primary's time-limited permission to serve. After renewing it, a voter
/// promises to support no other primary for a fixed time. The timing has no slack, so that any omission in the timing
/// constraint causes a violation.
pub fn timing(rng: &mut Rng) -> Timing {
    let lease_ms = *rng.pick(&[300, 400, 800, 2_000]);
    let fence_ms = *rng.pick(&[50, 100, 150]);
    tightest_timing(lease_ms, fence_ms)
}

/// Returns the timing with the shortest promise that the timing constraint allows (`docs/safety.md`, section 2).
fn tightest_timing(lease_ms: u64, fence_ms: u64) -> Timing {
    let mut timing = Timing {
        renew_ms: lease_ms / 4,
        lease_ms,
        fence_ms,
        promise_ms: lease_ms + fence_ms,
        clock_error_ppm: 1_000,
    };
    while !timing.is_valid() {
        timing.promise_ms += 1;
    }
    timing
}
