//! Simulates `pgctl recover`. A run with random faults loses a majority at a random moment, and the production code
//! plans from whatever the survivors have then. The successor must promote one node, with the most advanced surviving
//! WAL, on a timeline that the old cluster never reserved, although its nodes crash meanwhile.
//!
//! `PGCTL_SIM_RECOVERY_SEEDS` sets the number of runs (default: 300), and `PGCTL_SIM_SEED` traces one.

use crate::checks::Checks;
use crate::clock::{MS, Time};
use crate::event::{Event, Queue};
use crate::faults::FaultEvent;
use crate::plan::Plan;
use crate::raft::{Raft, RaftEvent, id, index};
use crate::rng::Rng;
use crate::wal::WalPoint;
use crate::world::{CONVERGENCE_TIMEOUT, World};
use agent_core::cluster::recovery::{
    self, Options, Refusal, RepositorySurvey, RepositoryWal, Survey, Surveys,
};
use agent_core::cluster::{ClusterState, Command, Secrets};
use pg_formats::TimelineId;
use std::sync::Arc;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RecoveryMutant {
    /// Reserves the timeline that follows the survivors' last one.
    NextTimeline,
    /// Uses the first node that has data.
    AnySurvivor,
    /// Plans without the archived WAL.
    RepositoryIgnored,
    /// Lets the promotion gate pass at any position.
    NoRequiredPosition,
    PauseKept,
}

struct Run {
    world: World,
    mutant: Option<RecoveryMutant>,
    survivors: Vec<usize>,
    /// The end of the WAL in the repository.
    archived: Option<WalPoint>,
}

impl Run {
    fn new(seed: u64, mutant: Option<RecoveryMutant>) -> Run {
        let mut rng = Rng::new(seed);
        let plan = Plan::draw(&mut rng, None);
        let world = World::with_plan(plan, rng, None, crate::env_number("PGCTL_SIM_SEED") == Some(seed));
        Run {
            world: if seed.is_multiple_of(4) {
                world.with_stonith()
            } else {
                world
            },
            mutant,
            survivors: Vec::new(),
            archived: None,
        }
    }

    fn advance(&mut self, time: Time) {
        self.world.after(time, Event::Yield);
        self.world.run_events();
    }

    /// Runs with faults. In some runs, the survivors are cut off early, and the majority continues without them.
    fn live_until_the_disaster(&mut self) {
        let world = &mut self.world;
        world.convergence_deadline = Time::MAX;
        world.boot();
        world.after(world.plan.faults_from, Event::Fault(FaultEvent::Next));
        let (count, first) = (world.nodes.len(), world.rng.index(world.nodes.len()));
        self.survivors = (0..(count / 2).max(1)).map(|it| (first + it) % count).collect();
        let disaster = world.rng.between(world.plan.faults_from, world.plan.faults_until);
        let (cut_off, last_archived) = (
            world.rng.below(2 * disaster + 1),
            world.rng.below(2 * disaster + 1),
        );
        while self.world.now < disaster && self.world.checks.violation.is_none() {
            self.advance(100 * MS);
            let world = &mut self.world;
            if world.now > cut_off {
                (0..count).for_each(|other| world.net.cut(other, first));
            }
            let state = world.raft.newest();
            let end = state
                .holder
                .and_then(|it| world.nodes[index(it)].server.position());
            let end = end.filter(|it| {
                world.wal.position(*it).timeline == state.timeline && !world.wal.has_ungranted_wal(*it)
            });
            if world.now < last_archived {
                self.archived = end.or(self.archived);
            }
        }
    }

    /// Powers off every node. Messages in transit are lost, as the new cluster ID would reject them.
    fn power_off_all(&mut self) {
        let world = &mut self.world;
        for node in 0..world.nodes.len() {
            world.nodes[node].unkillable_until = 0;
            world.kill_server(node);
            world.reset_guard(node);
            world.stop_agent(node);
            let data = world.nodes[node].server.data;
            world.nodes[node].server = crate::postgres::Server::new();
            world.nodes[node].server.data = data;
            world.nodes[node].runs_old_version = false;
        }
        world.queue = Queue::default();
        world.net.heal();
        world.net.resolve_all();
        world.healed = true;
        world.pending_holder_crash = None;
        world.plan.grant_fault_permille = 0;
    }

    /// Returns the node's end of WAL, if its data is usable.
    fn end_of(&self, node: usize) -> Option<WalPoint> {
        let data = self.world.nodes[node].server.data?;
        (!data.unrecovered && !self.world.nodes[node].disk.data.broken).then_some(data.position)
    }

    fn archived_after(&self, node: usize) -> Option<WalPoint> {
        let own = self.end_of(node)?;
        self.archived.filter(|end| self.world.wal.contains(*end, own))
    }

    fn survey(&self, node: usize) -> Survey {
        let (world, machine) = (&self.world, &self.world.nodes[node]);
        let position = |point| world.wal.position(point);
        let history = self.archived.map(|end| world.wal.history(end.branch));
        let repository = RepositorySurvey {
            timelines: history
                .iter()
                .flat_map(|it| it.switches.iter().map(|it| it.timeline).chain([it.timeline]))
                .collect(),
            marks: self
                .archived
                .map(|end| world.wal.marks(end, 0))
                .unwrap_or_default(),
            end: self.archived.map(position),
            reachable: self.archived_after(node).map(position),
            ..RepositorySurvey::default()
        };
        Survey {
            applied: machine.applied_floor as u64,
            state: ClusterState::clone(&world.raft.states[machine.applied_floor]),
            pledge: machine.disk.pledge,
            sees_majority: false,
            position: self.end_of(node).map(position).ok_or_else(String::new),
            forks: self
                .end_of(node)
                .iter()
                .flat_map(|end| world.wal.history(end.branch).switches)
                .collect(),
            marks: self
                .end_of(node)
                .map(|end| world.wal.marks(end, 0))
                .unwrap_or_default(),
            diverged: machine.server.data.is_some_and(|it| it.diverged),
            data: world.data_of(node),
            newest_timeline: machine.server.data.map(|it| TimelineId(it.newest_timeline)),
            primary_position: None,
            repositories: [("main".to_owned(), Ok(repository))].into(),
        }
    }

    fn plan(&self) -> Result<recovery::Plan, Refusal> {
        let mut surveys: Surveys = self
            .survivors
            .iter()
            .map(|node| (id(*node), self.survey(*node)))
            .collect();
        if self.mutant == Some(RecoveryMutant::AnySurvivor) {
            let others = surveys.values_mut().filter(|it| it.position.is_ok()).skip(1);
            others.for_each(|it| it.position = Err(String::new()));
        }
        let repository_wal = match self.mutant {
            Some(RecoveryMutant::RepositoryIgnored) => RepositoryWal::None,
            _ => RepositoryWal::Reachable,
        };
        recovery::plan(
            surveys,
            Options {
                repository_wal,
                ..Options::default()
            },
        )
    }

    fn successor(&self, plan: &recovery::Plan) -> ClusterState {
        let state = plan.successor("successor".to_owned(), Secrets::default(), self.world.wall());
        let mut state = state.expect("the state accepts the recovery");
        match self.mutant {
            Some(RecoveryMutant::NextTimeline) => state.timeline = plan.state.timeline,
            Some(RecoveryMutant::NoRequiredPosition) => (state.sync, state.granted_at) = (Vec::new(), None),
            Some(RecoveryMutant::PauseKept) => state.pause.clone_from(&plan.state.pause),
            _ => {}
        }
        state
    }

    /// Starts the successor, and requires the most advanced WAL of a granted history of every later primary.
    fn start(&mut self, plan: &recovery::Plan) {
        let ends = self
            .survivors
            .iter()
            .filter_map(|node| self.archived_after(*node).or(self.end_of(*node)));
        let granted = ends.filter(|end| !self.world.wal.has_ungranted_wal(*end));
        let best = granted.max_by_key(|end| self.world.wal.position(*end));
        let state = self.successor(plan);
        let world = &mut self.world;
        if let (Some(_), Some(end), Some(data)) = (
            &plan.fetch_from,
            self.archived,
            &mut world.nodes[index(plan.source)].server.data,
        ) {
            data.position = end;
            data.newest_timeline = data.newest_timeline.max(world.wal.timeline(end.branch));
        }
        let source = &mut world.nodes[index(plan.source)].server;
        source.data.iter_mut().for_each(|data| data.diverged = false);
        world.checks = Checks::default();
        best.into_iter()
            .for_each(|end| world.checks.losses.require(end, world.now));
        world.raft = Raft::new(state.members.keys().copied().collect());
        world.raft.states = vec![Arc::new(state)];
        self.start_survivors();
    }

    fn start_survivors(&mut self) {
        self.survivors
            .iter()
            .for_each(|node| self.world.start_agent(*node));
        self.world.after(0, Event::Raft(RaftEvent::Tick));
        self.world.after(0, Event::Client);
    }

    /// Crashes a survivor, or hangs the source while an operator cancels the request to promote it.
    fn disturb(&mut self, source: usize) {
        let state = self.world.raft.newest().clone();
        if !state.is_auto_promotable(id(source)) || state.maintenance.contains(&id(source)) {
            return;
        }
        if let Some(pending) = state
            .manual_failover
            .clone()
            .filter(|_| self.world.rng.chance(500))
        {
            let (request, why, at) = (pending.request, String::new(), self.world.wall());
            self.world
                .append(&Command::DropFailoverRequest { request, why, at })
                .expect("the request exists");
            for _ in 0..1_000 {
                self.world.kill_server(source);
                self.advance(10 * MS);
            }
        } else {
            let (delay, node) = (
                self.world.rng.below(5_000) * MS,
                *self.world.rng.pick(&self.survivors),
            );
            self.advance(delay);
            self.world.power_cycle(node, 500 * MS);
        }
    }

    fn serves(&self) -> bool {
        let state = self.world.raft.newest();
        let is_primary = state
            .holder
            .is_some_and(|it| self.world.nodes[index(it)].server.writable());
        is_primary && (self.world.checks.acknowledged > 3 || state.lacks_strict_standbys())
    }

    /// Returns whether the cluster was recovered, or the violation.
    fn execute(mut self) -> Result<bool, String> {
        self.live_until_the_disaster();
        self.power_off_all();
        // The surviving agents run for a while, and mark the data of a manually promoted server.
        self.start_survivors();
        self.advance(3_000 * MS);
        self.power_off_all();
        let (Ok(plan), None) = (self.plan(), &self.world.checks.violation) else {
            return self.world.checks.violation.map_or(Ok(false), Err);
        };
        let old_timeline = self.world.raft.newest().timeline;
        self.start(&plan);
        self.disturb(index(plan.source));
        self.world.convergence_deadline = self.world.now + CONVERGENCE_TIMEOUT;
        while !self.serves() && self.world.checks.violation.is_none() {
            self.advance(100 * MS);
        }
        let mut granted = self.world.raft.states.iter().filter(|it| !it.is_recovering());
        if granted.any(|state| state.timeline <= old_timeline) {
            self.world
                .violation("the old cluster has reserved this timeline or a later one");
        }
        self.world.checks.violation.map_or(Ok(true), Err)
    }
}

#[test]
fn survivors_continue_with_the_most_advanced_wal() {
    let seeds = crate::env_number("PGCTL_SIM_RECOVERY_SEEDS").unwrap_or(300);
    let (mut recovered, mut violations) = (0, Vec::new());
    // In the last run, five manual promotions in a row pass the number of the next grant.
    for seed in (0..seeds).chain([916]) {
        match Run::new(seed, None).execute() {
            Ok(is_recovered) => recovered += u64::from(is_recovered),
            Err(violation) => violations.push(format!("seed {seed}: {violation}")),
        }
    }
    eprintln!("{seeds} runs, {recovered} recoveries");
    assert!(violations.is_empty(), "{}", violations.join("\n"));
    assert!(recovered * 3 > seeds, "too many runs were refused");
}

#[test]
fn every_recovery_mutant_is_caught() {
    use RecoveryMutant::*;
    for mutant in [
        NextTimeline,
        AnySurvivor,
        RepositoryIgnored,
        NoRequiredPosition,
        PauseKept,
    ] {
        let caught = (0..2_000).find_map(|seed| Some((seed, Run::new(seed, Some(mutant)).execute().err()?)));
        let (seed, violation) = caught.unwrap_or_else(|| panic!("{mutant:?} is not caught"));
        eprintln!("{mutant:?}: seed {seed}: {violation}");
        assert_eq!(Run::new(seed, None).execute(), Ok(true));
    }
}
