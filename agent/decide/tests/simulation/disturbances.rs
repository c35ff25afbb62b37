//! Disturbs a failover at each of its steps, in ways that random seeds rarely hit. `liveness` judges each run, and the
//! cluster must then recover completely. `PGCTL_SIM_CASE` traces a case by its name.

use crate::clock::MS;
use crate::enumeration::{advance, healthy_cluster};
use crate::event::Event;
use crate::liveness::StandingFault;
use crate::raft::id;
use crate::world::World;
use agent_core::cluster::{Command, RestartCommand, SyncMode};

#[derive(Debug, Clone, Copy)]
enum Disturbance {
    /// An operator keeps rotating the passwords, although no server can apply them.
    Rotations,
    /// The standby with this index is promoted outside pgctl.
    ManualPromotion(usize),
    /// The two preferred standbys reach only the Raft leader, and so acquire no lease.
    CandidatesLackMajority,
    /// An operator asks for the standby that is behind, and no voter reaches all others.
    ManualFailoverAmidCutLinks,
}

#[derive(Debug, Clone, Copy)]
struct Case {
    nodes: usize,
    mode: SyncMode,
    disturbance: Disturbance,
    step: u32,
}

impl Case {
    /// Returns `false` if the failover has fewer steps.
    fn run(self) -> bool {
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|it| it == format!("{self:?}"));
        let mut world = healthy_cluster((self.nodes, 0), self.mode, self.nodes - 1, 1, verbose);
        let primary = world.lease_holder();
        let standbys = Vec::from_iter((0..self.nodes).filter(|it| *it != primary));
        world.plan.tasks = true;
        // The first standby is preferred, but must catch up.
        world.set_tag(standbys[0], "failover_priority", "9");
        match self.disturbance {
            Disturbance::Rotations => world.set_tag(standbys[1], "nofailover", "true"),
            _ => world.set_tag(standbys[1], "failover_priority", "8"),
        }
        world.nodes[standbys[0]].starved_until = world.now + 500 * MS;
        advance(&mut world, 499 * MS);
        world.inject_standing(StandingFault::PowerOff(primary));
        world.after(0, Event::CheckConvergence);
        world.standing.steps_until_yield = Some(self.step);
        world.run_events();
        let has_step = world.standing.are_active() && world.checks.violation.is_none();
        if has_step {
            self.disturb(&mut world, &standbys);
            world.run_events();
        }
        assert_eq!(world.checks.violation, None, "{self:?}");
        has_step
    }

    fn disturb(self, world: &mut World, standbys: &[usize]) {
        match self.disturbance {
            Disturbance::Rotations => {
                for _ in 0..6 {
                    let command = world.rotation_command();
                    world.submit_as_operator(command);
                    advance(world, 20 * MS);
                }
            }
            Disturbance::ManualPromotion(index) => world.promote_manually(standbys[index]),
            Disturbance::CandidatesLackMajority => {
                // The former primary completes the majority.
                let former = (0..self.nodes)
                    .find(|it| !standbys.contains(it))
                    .expect("a primary");
                world.start_agent(former);
                for &candidate in &standbys[..2] {
                    let others = (0..self.nodes).filter(|it| ![candidate, standbys[3]].contains(it));
                    others.for_each(|other| world.inject_standing(StandingFault::Cut(candidate, other)));
                }
            }
            Disturbance::ManualFailoverAmidCutLinks => {
                let (request, to, at) = (world.next_request_id(), id(standbys[0]), world.wall());
                world.submit_as_operator(Command::RequestFailover {
                    request,
                    to,
                    accept_data_loss: false,
                    at,
                });
                let former = (0..self.nodes)
                    .find(|it| !standbys.contains(it))
                    .expect("a primary");
                world.start_agent(former);
                for (a, b) in [
                    (former, standbys[3]),
                    (former, standbys[0]),
                    (standbys[1], standbys[2]),
                ] {
                    world.inject_standing(StandingFault::Cut(a, b));
                }
            }
        }
    }
}

#[test]
fn a_failover_survives_a_disturbance_at_every_step() {
    for mode in [SyncMode::Quorum, SyncMode::Strict, SyncMode::Async] {
        for (nodes, disturbance) in [
            (3, Disturbance::Rotations),
            (5, Disturbance::ManualPromotion(0)),
            (5, Disturbance::ManualPromotion(1)),
            (5, Disturbance::CandidatesLackMajority),
            (5, Disturbance::ManualFailoverAmidCutLinks),
        ] {
            let steps = (0..)
                .take_while(|&step| {
                    Case {
                        nodes,
                        mode,
                        disturbance,
                        step,
                    }
                    .run()
                })
                .count();
            assert!(steps >= 5, "{mode:?}, {disturbance:?}: only {steps} steps");
        }
    }
}

/// An operator switches back to the primary that a rolling restart has just replaced, as soon as that is accepted.
#[test]
fn a_restart_ends_if_its_node_is_the_primary_again() {
    let mut world = healthy_cluster((3, 0), SyncMode::Quorum, 2, 1, false);
    world.convergence_deadline = u64::MAX;
    let (primary, request, at) = (world.lease_holder(), Some(world.next_request_id()), world.wall());
    let action = RestartCommand::Request {
        nodes: (0..3).map(id).collect(),
        due: None,
        in_place: false,
    };
    world.submit_as_operator(Command::Restart { request, action, at });
    let first = world.raft.newest().epoch;
    for _ in 0..6_000 {
        advance(&mut world, 10 * MS);
        if world.raft.newest().epoch == first.next() && world.raft.newest().switchover.is_none() {
            let (request, at) = (world.next_request_id(), world.wall());
            world.submit_as_operator(Command::StartSwitchover {
                request,
                to: id(primary),
                at,
                keeps_slots: false,
            });
        }
    }
    assert_eq!(world.checks.violation, None);
    let state = world.raft.newest();
    assert!(
        state
            .history
            .iter()
            .any(|it| it.epoch > first && it.holder == id(primary))
    );
    assert_eq!(state.restart, None);
}

#[test]
fn a_strict_primary_that_reaches_only_an_asynchronous_standby_is_replaced() {
    let mut world = healthy_cluster((3, 0), SyncMode::Strict, 2, 1, false);
    let primary = world.lease_holder();
    let (synchronous, other) = ((primary + 1) % 3, (primary + 2) % 3);
    world.set_tag(synchronous, "nofailover", "true");
    world.set_tag(other, "nosync", "true");
    advance(&mut world, 5_000 * MS);
    world.inject_standing(StandingFault::Cut(primary, synchronous));
    world.after(0, Event::CheckConvergence);
    world.run_events();
    assert_eq!((world.lease_holder(), world.checks.violation), (other, None));
}

/// The limit in `docs/limitations.md`: the only standby with the latest commits may not be promoted, and misses
/// rotations. Then the primary fails. Of the rotations during the outage, only the first counts.
#[test]
fn a_failover_waits_for_the_operator_only_if_the_source_has_a_forgotten_password() {
    for (missed, during_outage) in (0..6).flat_map(|missed| [(missed, 0), (missed, 4)]) {
        let case = format!("{missed} rotations, then {during_outage}");
        let mut world = healthy_cluster((3, 0), SyncMode::Strict, 2, 1, false);
        (world.plan.tasks, world.convergence_deadline) = (true, u64::MAX);
        let primary = world.lease_holder();
        let (source, target) = ((primary + 1) % 3, (primary + 2) % 3);
        world.set_tag(source, "nofailover", "true");
        world.nodes[target].starved_until = u64::MAX;
        advance(&mut world, 500 * MS);
        world.nodes[source].starved_until = u64::MAX;
        for _ in 0..missed {
            let command = world.rotation_command();
            world.submit_as_operator(command);
            advance(&mut world, 1_000 * MS);
            assert!(world.raft.newest().procedures.rotation.is_none());
        }
        world.inject_standing(StandingFault::PowerOff(primary));
        for _ in 0..during_outage {
            let command = world.rotation_command();
            world.submit_as_operator(command);
            advance(&mut world, 20 * MS);
        }
        world.nodes.iter_mut().for_each(|node| node.starved_until = 0);
        advance(&mut world, 60_000 * MS);
        let is_forgotten = missed + during_outage.min(1) > 3;
        assert_eq!(world.catch_up_lacks_password(), is_forgotten, "{case}");
        if is_forgotten {
            assert_eq!(world.lease_holder(), primary, "{case}");
            world.make_eligible(source);
        }
        world.restart_time_limit();
        world.after(0, Event::CheckConvergence);
        world.run_events();
        let promoted = if is_forgotten { source } else { target };
        assert_eq!(
            (world.lease_holder(), world.checks.violation),
            (promoted, None),
            "{case}"
        );
    }
}

/// The primary reaches only one witness, so it gets no lease and is no source for a catch-up. The eligible standby
/// needs WAL from the other one, which accepts only a former password. Meanwhile, the primary restarts and pledges.
#[test]
fn a_primary_without_a_majority_does_not_keep_displacing_a_standby_that_must_catch_up() {
    for (leader, missed) in (0..5).flat_map(|leader| (0..4).map(move |missed| (leader, missed))) {
        let case = format!("leader {leader}, {missed} rotations");
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|it| it == case);
        let mut world = healthy_cluster((3, 2), SyncMode::Strict, leader, 1, verbose);
        (world.plan.tasks, world.convergence_deadline) = (true, u64::MAX);
        let primary = world.lease_holder();
        let (source, target) = ((primary + 1) % 3, (primary + 2) % 3);
        world.set_tag(source, "nofailover", "true");
        for standby in [target, source] {
            world.nodes[standby].starved_until = u64::MAX;
            advance(&mut world, 500 * MS);
        }
        for _ in 0..missed {
            let command = world.rotation_command();
            world.submit_as_operator(command);
            advance(&mut world, 1_000 * MS);
        }
        for other in [source, target, 3] {
            world.inject_standing(StandingFault::Cut(primary, other));
        }
        world.nodes.iter_mut().for_each(|node| node.starved_until = 0);
        world.after(0, Event::CheckConvergence);
        world.run_events();
        assert_eq!(
            (world.lease_holder(), world.checks.violation),
            (target, None),
            "{case}"
        );
    }
}
