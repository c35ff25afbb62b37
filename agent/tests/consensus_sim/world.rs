//! A simulated Raft group, the faults injected into it, and its invariants.
//!
//! A run bootstraps the group, submits proposals while it injects random faults, and then ends the faults and checks
//! that every node has every acknowledged entry. Time is simulated, and all randomness comes from one seed.

use super::disk::SimDisk;
use super::network::{SimLink, SimNetwork};
use super::runtime::{SimRaft, SimRuntime, SimTypes, Tasks, seeded};
use agent_consensus::store::LogStore;
use agent_consensus::types::{LeaderId, Proposal, RaftNode};
use agent_consensus::{RaftTiming, StateMachine, StateView, campaign_after_start};
use agent_core::cluster::{ClusterState, Command};
use agent_core::ids::NodeId;
use agent_core::time::WallTime;
use openraft::async_runtime::WatchReceiver;
use openraft::rt::AsyncRuntime;
use openraft::{ServerState, SnapshotPolicy};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use test_support::Rng;
use tokio::time::{Instant, sleep};

/// The parameters of a run.
#[derive(Debug, Clone, Copy)]
pub struct Plan {
    pub nodes: u64,
    /// How long faults are injected.
    pub fault_duration: Duration,
    /// If set, a crashed node's disk loses its last acknowledged record. The checks must detect this.
    pub forgetful_disks: bool,
}

impl Default for Plan {
    fn default() -> Self {
        Plan {
            nodes: 3,
            fault_duration: Duration::from_secs(15),
            forgetful_disks: false,
        }
    }
}

/// The result of a run.
#[derive(Debug, Default)]
pub struct Outcome {
    pub seed: u64,
    pub violations: Vec<String>,
    /// The number of acknowledged proposals.
    pub acknowledged: usize,
    pub crashes: usize,
    /// The number of distinct leaderships observed.
    pub leaders: usize,
    pub snapshots: usize,
    /// A hash of all messages and their times.
    pub trace: u64,
}

/// Longer than any group needs to recover after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// Runs one seed on this thread.
pub fn run(seed: u64, plan: Plan) -> Outcome {
    simulate(seed, async move {
        let mut world = World::new(seed, plan);
        world.bootstrap().await;
        world.inject_faults().await;
        world.heal().await;
        world.outcome()
    })
}

/// The simulated time that a healthy group of three needs to elect a leader.
pub struct ElectionTimes {
    pub after_leader_crash: Duration,
    pub after_restart_of_all: Duration,
}

/// Measures the elections of one seed.
pub fn time_elections(seed: u64) -> ElectionTimes {
    simulate(seed, async move {
        let mut world = World::new(seed, Plan::default());
        world.bootstrap().await;
        let (leader, _) = world.wait_for_leader().await;
        sleep(world.random.between_ms(1_000, 2_000)).await;
        world.crash(leader);
        let (_, after_leader_crash) = world.wait_for_leader().await;
        world.start(leader).await;
        sleep(world.random.between_ms(1_000, 2_000)).await;
        for node in 1..=world.plan.nodes {
            world.crash(node);
        }
        for node in 1..=world.plan.nodes {
            world.start(node).await;
        }
        let (_, after_restart_of_all) = world.wait_for_leader().await;
        ElectionTimes {
            after_leader_crash,
            after_restart_of_all,
        }
    })
}

fn simulate<T>(seed: u64, scenario: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_time()
        .start_paused(true)
        .build()
        .expect("a runtime");
    runtime.block_on(seeded(seed, scenario))
}

/// The state of one run. Its maps are keyed by node number, unless stated otherwise.
struct World {
    plan: Plan,
    random: Rng,
    network: SimNetwork,
    disks: BTreeMap<u64, SimDisk>,
    /// The longest delay of a disk operation on each node. It is 2 ms on a healthy disk.
    max_disk_delay_ms: BTreeMap<u64, Arc<Mutex<u64>>>,
    running: BTreeMap<u64, Running>,
    /// The texts of the acknowledged proposals.
    acknowledged: Arc<Mutex<BTreeSet<String>>>,
    /// The number of proposals submitted so far.
    proposals: u64,
    /// The node that was first observed as leader under each leader ID.
    leaders: BTreeMap<LeaderIdKey, u64>,
    /// The state after each log index, with the node on which it was first observed.
    states: BTreeMap<u64, (u64, Arc<ClusterState>)>,
    outcome: Outcome,
}

/// A Raft leader ID, as (term, node).
type LeaderIdKey = (u64, u64);

/// A node that is up: its Raft instance, its applied state, and the tasks that a crash ends.
struct Running {
    raft: SimRaft,
    view: StateView,
    tasks: Tasks,
}

impl World {
    fn new(seed: u64, plan: Plan) -> World {
        let mut random = Rng::new(seed);
        let network = SimNetwork::new(random.fork());
        let nodes = 1..=plan.nodes;
        World {
            plan,
            network,
            disks: nodes.clone().map(|node| (node, SimDisk::default())).collect(),
            max_disk_delay_ms: nodes.map(|node| (node, Arc::new(Mutex::new(2)))).collect(),
            random,
            running: BTreeMap::new(),
            acknowledged: Arc::default(),
            proposals: 0,
            leaders: BTreeMap::new(),
            states: BTreeMap::new(),
            outcome: Outcome {
                seed,
                ..Outcome::default()
            },
        }
    }

    async fn bootstrap(&mut self) {
        for node in 1..=self.plan.nodes {
            self.start(node).await;
        }
        let members: BTreeMap<u64, RaftNode> = (1..=self.plan.nodes)
            .map(|node| (node, RaftNode::default()))
            .collect();
        let first = &self.running[&1];
        first
            .tasks
            .scope(first.raft.initialize(members))
            .await
            .expect("a fresh group");
    }

    /// Starts a node from the contents of its simulated disk.
    async fn start(&mut self, node: u64) {
        let tasks = Tasks::default();
        let disk = self.disks[&node].clone();
        // `true` allows creating the log if the disk has none yet.
        let opened = LogStore::open(Box::new(disk), true);
        let (store, mut worker, snapshot) = match opened {
            Ok(opened) => opened,
            Err(error) => {
                self.violation(format!("node {node} cannot open its store: {error}"));
                return;
            }
        };
        let (machine, view) = StateMachine::new(snapshot, store.jobs()).expect("a readable snapshot");
        // Small limits make snapshots and log truncation frequent.
        let config = openraft::Config {
            snapshot_policy: SnapshotPolicy::LogsSinceLast(25),
            max_in_snapshot_log_to_keep: 5,
            replication_lag_threshold: 40,
            ..RaftTiming::LAN
                .staggered_for(NodeId(node))
                .raft_config("sim")
                .expect("sound")
        };
        let lease = Duration::from_millis(config.election_timeout_max);
        let link = SimLink {
            network: self.network.clone(),
            me: node,
            target: node,
        };
        let max_disk_delay_ms = Arc::clone(&self.max_disk_delay_ms[&node]);
        let mut random = self.random.fork();
        // Run the disk worker, which delays each job randomly, and Raft itself. Both belong to `tasks`, so a crash ends
        // them.
        let started = tasks
            .scope(async {
                SimRuntime::spawn(async move {
                    while let Some(job) = worker.next().await {
                        let slowest = *max_disk_delay_ms.lock().expect("no panic");
                        sleep(random.between_ms(0, slowest)).await;
                        if !worker.perform(job) {
                            return;
                        }
                    }
                });
                let started = SimRaft::new(node, Arc::new(config), link, store, machine).await;
                started.inspect(|raft| drop(SimRuntime::spawn(campaign_after_start(raft.clone(), lease))))
            })
            .await;
        match started {
            Ok(raft) => {
                self.network.with(|links| links.nodes.insert(node, raft.clone()));
                self.running.insert(node, Running { raft, view, tasks });
            }
            Err(error) => self.violation(format!("node {node} does not start again: {error}")),
        }
    }

    /// Returns the leader, and the time until there was one.
    async fn wait_for_leader(&self) -> (u64, Duration) {
        let start = Instant::now();
        loop {
            if let Some((node, _)) = self.running.iter().find(|(_, running)| running.raft.is_leader()) {
                return (*node, start.elapsed());
            }
            assert!(start.elapsed() < RECOVERY_TIMEOUT, "no leader was elected");
            sleep(Duration::from_millis(5)).await;
        }
    }

    fn crash(&mut self, node: u64) {
        let Some(running) = self.running.remove(&node) else {
            return;
        };
        self.network.with(|links| links.nodes.remove(&node));
        running.tasks.crash();
        if self.plan.forgetful_disks {
            self.disks[&node].lose_last_record();
        } else {
            self.disks[&node].crash(&mut self.random);
        }
        self.outcome.crashes += 1;
    }

    async fn inject_faults(&mut self) {
        let end = Instant::now() + self.plan.fault_duration;
        let mut next_fault = Instant::now() + Duration::from_secs(1);
        while Instant::now() < end && self.outcome.violations.is_empty() {
            let pause = self.random.between_ms(5, 40);
            sleep(pause).await;
            self.check_invariants();
            self.propose();
            if Instant::now() >= next_fault {
                self.apply_random_fault().await;
                next_fault = Instant::now() + self.random.between_ms(50, 1_500);
            }
        }
    }

    /// Injects or ends one random fault: a crash, a restart, a cut link, an isolated node, a slow disk or message loss.
    async fn apply_random_fault(&mut self) {
        let node = 1 + self.random.below(self.plan.nodes);
        let other = 1 + self.random.below(self.plan.nodes);
        match self.random.below(10) {
            // Crash the node, or restart it if it is down.
            0..=2 => match self.running.contains_key(&node) {
                true => self.crash(node),
                false => self.start(node).await,
            },
            // Occasionally, all nodes crash at once.
            3 if self.random.chance(30) => {
                for node in 1..=self.plan.nodes {
                    self.crash(node);
                }
            }
            // Restart every crashed node.
            3 | 4 => {
                for node in 1..=self.plan.nodes {
                    if !self.running.contains_key(&node) {
                        self.start(node).await;
                    }
                }
            }
            // Cut one link in one direction.
            5 => drop(self.network.with(|links| links.cut.insert((node, other)))),
            // Isolate the node in both directions.
            6 => {
                let nodes = self.plan.nodes;
                self.network.with(|links| {
                    for peer in (1..=nodes).filter(|peer| *peer != node) {
                        links.cut.extend([(node, peer), (peer, node)]);
                    }
                });
            }
            // Restore all links.
            7 => self.network.with(|links| links.cut.clear()),
            // Change the speed of the node's disk.
            8 => {
                let slowest = [2, 2, 50, 800][usize::try_from(self.random.below(4)).expect("small")];
                *self.max_disk_delay_ms[&node].lock().expect("no panic") = slowest;
            }
            // Change the share of lost messages.
            _ => {
                let percent = [0, 0, 2, 20][usize::try_from(self.random.below(4)).expect("small")];
                self.network.with(|links| links.lost_percent = percent);
            }
        }
    }

    /// Submits a proposal to a random running node.
    fn propose(&mut self) {
        // Each proposal becomes an event, and the state keeps only the last 500. `recovery_blocker` must find them all.
        if self.proposals >= 450 || self.running.is_empty() {
            return;
        }
        let at = usize::try_from(self.random.below(self.running.len() as u64)).expect("small");
        let running = self.running.values().nth(at).expect("within");
        let raft = running.raft.clone();
        self.proposals += 1;
        let text = format!("proposal {}", self.proposals);
        let acknowledged = Arc::clone(&self.acknowledged);
        SimRuntime::spawn(async move {
            let note = Command::Note {
                kind: "test".into(),
                text: text.clone(),
                at: WallTime(0),
            };
            let write = raft.client_write(Proposal(note));
            if let Ok(Ok(_)) = tokio::time::timeout(Duration::from_secs(3), write).await {
                acknowledged.lock().expect("no panic").insert(text);
            }
        });
    }

    /// Checks the invariants that must hold at all times: Raft has not stopped, only one node leads under each leader
    /// ID, and all nodes have the same state after the same log entry.
    fn check_invariants(&mut self) {
        let mut violations = Vec::new();
        for (node, running) in &self.running {
            let metrics = running.raft.metrics().borrow_watched().clone();
            if let Err(fatal) = &metrics.running_state {
                violations.push(format!("Raft has stopped on node {node}: {fatal}"));
            }
            if metrics.state == ServerState::Leader {
                let LeaderId { term, node_id } = metrics.vote.leader_id;
                let leader = *self.leaders.entry((term, node_id)).or_insert(*node);
                if leader != *node {
                    violations.push(format!("nodes {leader} and {node} both led as {term}.{node_id}"));
                }
            }
            let (index, state) = (running.view.applied_index(), running.view.state());
            match self.states.get(&index) {
                Some((other, known)) if **known != *state => {
                    violations.push(format!(
                        "nodes {other} and {node} have different states after entry {index}"
                    ));
                }
                Some(_) => {}
                None => drop(self.states.insert(index, (*node, state))),
            }
        }
        for violation in violations {
            self.violation(violation);
        }
    }

    fn violation(&mut self, text: String) {
        if !self.outcome.violations.contains(&text) {
            self.outcome.violations.push(text);
        }
    }

    /// Ends all faults, and checks that the group recovers with every acknowledged entry.
    async fn heal(&mut self) {
        if !self.outcome.violations.is_empty() {
            return;
        }
        self.network.with(|links| {
            links.cut.clear();
            links.lost_percent = 0;
        });
        for node in 1..=self.plan.nodes {
            *self.max_disk_delay_ms[&node].lock().expect("no panic") = 2;
            if !self.running.contains_key(&node) {
                self.start(node).await;
            }
        }
        let end = Instant::now() + RECOVERY_TIMEOUT;
        let mut blocker = String::from("recovery was never checked");
        while Instant::now() < end && self.outcome.violations.is_empty() {
            sleep(Duration::from_millis(50)).await;
            self.check_invariants();
            self.propose();
            match self.recovery_blocker() {
                None => return,
                Some(reason) => blocker = reason,
            }
        }
        self.violation(format!("the group has not recovered: {blocker}"));
    }

    /// Returns why the group has not recovered: it has no leader, or a node lacks an acknowledged entry.
    fn recovery_blocker(&self) -> Option<String> {
        let acknowledged = self.acknowledged.lock().expect("no panic");
        if !self.running.values().any(|running| running.raft.is_leader()) {
            return Some("there is no leader".to_owned());
        }
        for (node, running) in &self.running {
            let state = running.view.state();
            let applied: BTreeSet<&String> = state.events.iter().map(|event| &event.text).collect();
            if let Some(lost) = acknowledged.iter().find(|text| !applied.contains(text)) {
                return Some(format!("node {node} does not have the acknowledged {lost}"));
            }
        }
        None
    }

    fn outcome(mut self) -> Outcome {
        self.outcome.acknowledged = self.acknowledged.lock().expect("no panic").len();
        self.outcome.leaders = self.leaders.len();
        (self.outcome.trace, self.outcome.snapshots) =
            self.network.with(|links| (links.trace, links.snapshots));
        for node in 1..=self.plan.nodes {
            if let Some(running) = self.running.remove(&node) {
                running.tasks.crash();
            }
        }
        self.outcome
    }
}

/// Asserts at compile time that the simulation uses the agent's Raft types, except for the runtime.
const _: fn() = || {
    fn assert_agent_types<C: agent_consensus::types::PgctlRaftTypes>() {}
    assert_agent_types::<SimTypes>();
};
