//! Runs every small case of standing faults, instead of sampling them.
//!
//! A case is a layout, a mode, a position of the Raft leader and a lost node or cut link, optionally with a second such
//! fault at one step of the first one's repair. A planned stop of the primary can take the place of the first fault.
//! `liveness` judges each, and the cluster must then recover completely. `PGCTL_SIM_CASE` replays a case by its name.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::final_check::FinalCheck;
use crate::liveness::StandingFault;
use crate::plan::Plan;
use crate::raft::id;
use crate::rng::Rng;
use crate::world::World;
use agent_core::cluster::{Command, MemberKind, RestartCommand, SyncMode};
use std::sync::Mutex;

/// What disturbs the healthy cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum First {
    Fault(StandingFault),
    Switchover,
    RestartInPlace,
}

impl First {
    pub fn begin(self, world: &mut World) {
        let (primary, at) = (world.lease_holder(), world.wall());
        let command = match self {
            First::Fault(fault) => return world.inject_standing(fault),
            First::Switchover => Command::StartSwitchover {
                request: world.next_request_id(),
                to: id((primary + 1) % world.plan.data_nodes()),
                at,
                keeps_slots: false,
            },
            First::RestartInPlace => Command::Restart {
                request: Some(world.next_request_id()),
                action: RestartCommand::Request {
                    nodes: [id(primary)].into(),
                    due: None,
                    in_place: true,
                },
                at,
            },
        };
        world
            .append(&command)
            .expect("a healthy cluster accepts the request");
        world.restart_time_limit();
    }
}

#[derive(Debug, Clone, Copy)]
struct Case {
    data_nodes: usize,
    witnesses: usize,
    mode: SyncMode,
    leader: usize,
    first: First,
    /// The fault, and the number of steps that precede it. Zero injects both faults at once.
    second: Option<(StandingFault, u32)>,
}

impl Case {
    /// Returns the violation, if any, or `None` if the repair ended before the step of the second fault.
    fn run(self) -> Option<Option<String>> {
        // All cases with the same first fault share a seed, so that they have the same steps.
        let name = format!("{:?}", Case { second: None, ..self });
        let seed = name
            .bytes()
            .fold(0, |sum: u64, byte| sum.wrapping_mul(31) ^ u64::from(byte));
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|case| case == format!("{self:?}"));
        let layout = (self.data_nodes, self.witnesses);
        let mut world = healthy_cluster(layout, self.mode, self.leader, seed, verbose);
        self.first.begin(&mut world);
        world.after(0, Event::CheckConvergence);
        if let Some((fault, steps)) = self.second {
            if steps > 0 {
                world.standing.steps_until_yield = Some(steps - 1);
                world.run_events();
            }
            if !world.standing.are_active() || world.checks.violation.is_some() {
                return None;
            }
            world.inject_standing(fault);
        }
        world.run_events();
        Some(
            world
                .checks
                .violation
                .map(|violation| format!("{self:?}: {violation}")),
        )
    }
}

/// Returns a cluster of data nodes and witnesses that is in sync, with the Raft leader `leader`.
pub fn healthy_cluster(
    (data_nodes, witnesses): (usize, usize),
    mode: SyncMode,
    leader: usize,
    seed: u64,
    verbose: bool,
) -> World {
    let mut plan = Plan::healthy(data_nodes + witnesses, mode);
    plan.kinds[data_nodes..].fill(MemberKind::Witness);
    plan.settings.sync_standbys = if data_nodes > 3 { 2 } else { 1 };
    plan.tasks = false;
    let mut world = World::with_plan(plan, Rng::new(seed), None, verbose);
    (world.healed, world.final_check, world.convergence_deadline) = (true, FinalCheck::Finished, 60_000 * MS);
    world.boot();
    while !world.convergence_blocker().is_empty() && world.checks.violation.is_none() {
        advance(&mut world, 100 * MS);
    }
    world.elect_preferring(Some(leader));
    advance(&mut world, 1_000 * MS);
    world
}

pub fn advance(world: &mut World, time: Time) {
    world.after(time, Event::Yield);
    world.run_events();
}

fn faults(nodes: usize) -> Vec<StandingFault> {
    let mut faults: Vec<_> = (0..nodes).map(StandingFault::PowerOff).collect();
    for (a, b) in (0..nodes).flat_map(|a| (0..a).map(move |b| (a, b))) {
        faults.extend([
            StandingFault::Cut(a, b),
            StandingFault::OneWay(a, b),
            StandingFault::OneWay(b, a),
        ]);
    }
    faults
}

fn run_all(data_nodes: usize, witnesses: usize, with_pairs: bool) {
    let firsts = Vec::from_iter(faults(data_nodes + witnesses).into_iter().map(First::Fault));
    run_cases(data_nodes, witnesses, &firsts, with_pairs);
}

fn run_cases(data_nodes: usize, witnesses: usize, firsts: &[First], with_pairs: bool) {
    let nodes = data_nodes + witnesses;
    let mut singles = Vec::new();
    for mode in [SyncMode::Quorum, SyncMode::Strict, SyncMode::Async] {
        for leader in 0..nodes {
            singles.extend(firsts.iter().map(|&first| Case {
                data_nodes,
                witnesses,
                mode,
                leader,
                first,
                second: None,
            }));
        }
    }
    if let Ok(name) = std::env::var("PGCTL_SIM_CASE") {
        singles.retain(|case| name.starts_with(format!("{case:?}").trim_end_matches("None }")));
    }
    let (singles, results) = (Mutex::new(singles), Mutex::new(Vec::new()));
    let next = || singles.lock().expect("the mutex is not poisoned").pop();
    let work = || {
        while let Some(case) = next() {
            let mut found: Vec<_> = case.run().into_iter().collect();
            for fault in faults(nodes)
                .into_iter()
                .filter(|fault| with_pairs && First::Fault(*fault) != case.first)
            {
                found.extend((0..).map_while(|steps| {
                    Case {
                        second: Some((fault, steps)),
                        ..case
                    }
                    .run()
                }));
            }
            results.lock().expect("the mutex is not poisoned").extend(found);
        }
    };
    std::thread::scope(|scope| (0..crate::THREADS).for_each(|_| drop(scope.spawn(work))));
    let results = results.into_inner().expect("the mutex is not poisoned");
    let violations: Vec<&str> = results.iter().flatten().map(String::as_str).collect();
    eprintln!("{} cases, {} violations", results.len(), violations.len());
    assert!(
        violations.is_empty(),
        "{}",
        violations[..violations.len().min(20)].join("\n")
    );
}

#[test]
fn three_nodes_survive_every_pair_of_faults() {
    run_all(3, 0, true);
}

#[test]
fn two_nodes_and_a_witness_survive_every_pair_of_faults() {
    run_all(2, 1, true);
}

#[test]
fn five_nodes_survive_every_fault() {
    run_all(5, 0, false);
}

#[test]
fn five_nodes_survive_every_pair_of_faults() {
    run_all(5, 0, true);
}

#[test]
fn a_planned_stop_of_the_primary_survives_every_fault_at_every_step() {
    for (data_nodes, witnesses) in [(3, 0), (2, 1)] {
        run_cases(
            data_nodes,
            witnesses,
            &[First::Switchover, First::RestartInPlace],
            true,
        );
    }
}

/// Witnesses can keep the lease of a primary that has lost its standbys.
#[test]
fn three_nodes_and_two_witnesses_survive_any_cut_links_of_a_strict_primary() {
    for (leader, links) in (0..5).flat_map(|leader| (1..16).map(move |links| (leader, links))) {
        let case = format!("leader {leader}, links {links}");
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|it| it == case);
        let mut world = healthy_cluster((3, 2), SyncMode::Strict, leader, links, verbose);
        let primary = world.lease_holder();
        for link in (0..4).filter(|link| links & 1 << link != 0) {
            world.inject_standing(StandingFault::Cut(primary, (primary + 1 + link) % 5));
        }
        world.after(0, Event::CheckConvergence);
        world.run_events();
        assert_eq!(world.checks.violation, None, "{case}");
    }
}

/// The voters do not measure a primary during a planned stop, so its own agent must notice.
#[test]
fn a_strict_primary_that_loses_its_standbys_during_a_planned_stop_is_replaced() {
    for (first, leader) in (0..5).flat_map(|it| [(First::Switchover, it), (First::RestartInPlace, it)]) {
        for step in 0.. {
            let case = format!("{first:?}, leader {leader}, step {step}");
            let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|it| it == case);
            let mut world = healthy_cluster((3, 2), SyncMode::Strict, leader, leader as u64, verbose);
            let primary = world.lease_holder();
            first.begin(&mut world);
            world.after(0, Event::CheckConvergence);
            world.standing.steps_until_yield = Some(step);
            world.run_events();
            if !world.standing.are_active() {
                assert!(step > 3, "{case}: the stop has too few steps");
                break;
            }
            for standby in (0..3).filter(|it| *it != primary) {
                world.inject_standing(StandingFault::Cut(primary, standby));
            }
            world.run_events();
            assert_eq!(world.checks.violation, None, "{case}");
        }
    }
}
