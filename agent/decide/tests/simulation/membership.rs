//! Tests every short sequence of member additions and removals in simulated clusters of one to five nodes, with and
//! without a node failure.
//!
//! A `Case` describes one sequence, and a `Run` executes it. Clients commit throughout, under all safety checks. A
//! removal must succeed if and only if the running nodes keep a majority. The cluster must acknowledge commits after
//! every step, and be healthy at the end. A failed check is recorded as a violation, which ends the run.
//!
//! `id` and `index` convert between a machine's index and its `NodeId`. `raft.newest()` is the latest cluster state,
//! whose `holder` is the primary. `raft.membership` holds one set of voters, or two while the voters change.
//! `kept_off` is the member that an outage has powered off. `convergence_blocker` is empty for a healthy cluster.
//!
//! `PGCTL_SIM_MEMBER_STEPS` sets the length of the sequences (default: 3), and `PGCTL_SIM_CASE` replays one by its
//! name.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::plan::Plan;
use crate::raft::{Raft, RaftEvent, id, index};
use crate::rng::Rng;
use crate::world::World;
use agent_core::cluster::{Command, MemberKind, RemovalStep, SyncMode};
use agent_core::ids::NodeId;
use std::collections::BTreeSet;

const MAX_NODES: usize = 5;
const POLL_INTERVAL: Time = 10 * MS;
const TIMEOUT: Time = 90_000 * MS;
/// The Raft leader abandons a removal after this time.
const REMOVAL_TIMEOUT: Time = 15_000 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    AddData,
    AddWitness,
    /// Removes the running member with the lowest ID, other than the primary.
    RemoveOldest,
    /// Removes the running member with the highest ID, other than the primary.
    RemoveNewest,
    RemoveRaftLeader,
    /// Removes the member that the case's `Outage` has powered off.
    RemoveFailed,
}

/// A failure during a sequence. The number is the index of the step at which it happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Outage {
    None,
    /// A member other than the primary loses power before the step, and stays down until the end of the sequence.
    StandbyBefore(usize),
    /// The same, for the primary.
    PrimaryBefore(usize),
    /// The primary's agent dies for a moment, right after a vote is revoked.
    PrimaryDuring(usize),
}

#[derive(Debug, Clone)]
struct Case {
    /// The initial number of nodes.
    nodes: usize,
    mode: SyncMode,
    changes: Vec<Change>,
    outage: Outage,
    /// Deletes a member while the lease still needs its vote, as version 0.3.0 did.
    deletes_early: bool,
}

struct Run {
    world: World,
    removed: u64,
    /// The number of removals that were refused.
    refused: u64,
}

impl Case {
    fn run(&self) -> Run {
        let name = format!("{self:?}");
        // Provide one spare machine per change, and give the spares the kinds of the members that will be added.
        let mut plan = Plan::healthy(self.nodes + self.changes.len(), self.mode);
        plan.tasks = false;
        let additions = self.changes.iter().filter_map(|change| match change {
            Change::AddData => Some(MemberKind::Data),
            Change::AddWitness => Some(MemberKind::Witness),
            // A removal needs no spare.
            _ => None,
        });
        for (kind, added) in plan.kinds[self.nodes..].iter_mut().zip(additions) {
            *kind = added;
        }
        // Hash the name, so that each case has its own reproducible seed.
        let seed = name
            .bytes()
            .fold(0, |sum: u64, byte| sum.wrapping_mul(31) ^ u64::from(byte));
        let verbose = std::env::var("PGCTL_SIM_CASE").is_ok_and(|case| case == name);
        let mut run = Run {
            world: World::with_plan(plan, Rng::new(seed), None, verbose),
            removed: 0,
            refused: 0,
        };
        run.boot(self.nodes);
        for (step, change) in self.changes.iter().enumerate() {
            if self.outage == Outage::StandbyBefore(step) || self.outage == Outage::PrimaryBefore(step) {
                run.power_off_one_member(self.outage == Outage::PrimaryBefore(step));
            }
            run.world.trace(|| format!("--- {change:?}"));
            if matches!(change, Change::AddData | Change::AddWitness) {
                run.add();
            } else if let Some(node) = run.removal_target(*change) {
                run.remove(
                    node,
                    self.outage == Outage::PrimaryDuring(step),
                    self.deletes_early,
                );
            }
            run.expect_commits();
        }
        // Restart the member that the outage powered off, unless it was removed.
        if let Some(node) = run.world.kept_off.take() {
            run.world.start_agent(node);
        }
        run.expect_healthy();
        run
    }
}

impl Run {
    /// Bootstraps a cluster of the first `nodes` machines, and waits until it is healthy. The others are added later.
    fn boot(&mut self, nodes: usize) {
        let world = &mut self.world;
        // Skip the simulator's phase of random faults and its deadline for convergence.
        world.healed = true;
        world.convergence_deadline = Time::MAX;
        world.raft = Raft::new((0..nodes).map(id).collect());
        let mut command = world.bootstrap_command();
        if let Command::Bootstrap { members, .. } = &mut command {
            members.retain(|node, _| index(*node) < nodes);
        }
        // Record on each disk the longest time for which its voter may promise to support a primary.
        for node in 0..world.nodes.len() {
            world.nodes[node].disk.promise_limit = world.plan.settings.timing.promise();
        }
        (0..nodes).for_each(|node| world.start_agent(node));
        world.bootstrap(&command);
        world.after(0, Event::Raft(RaftEvent::Tick));
        world.after(world.plan.commit_every, Event::Client);
        self.expect_healthy();
    }

    fn running_members(&self) -> BTreeSet<NodeId> {
        let members = self.world.raft.newest().members.keys().copied();
        members
            .filter(|node| self.world.nodes[index(*node)].agent.is_some())
            .collect()
    }

    /// Advances the simulation by `POLL_INTERVAL`. Returns false after a violation.
    fn advance(&mut self) -> bool {
        if self.world.checks.violation.is_none() {
            self.world.after(POLL_INTERVAL, Event::Yield);
            self.world.run_events();
            self.world.finish_voter_change();
        }
        self.world.checks.violation.is_none()
    }

    /// Runs until `done` holds, and meanwhile makes each running member a voter, as the Raft leader does. A timeout
    /// is a violation.
    fn run_until(&mut self, what: &str, done: impl Fn(&Run) -> bool) {
        let deadline = self.world.now + TIMEOUT;
        while self.advance() {
            let mut voters = self.world.raft.membership[0].clone();
            let learner = self
                .running_members()
                .into_iter()
                .find(|node| !voters.contains(node));
            if let Some(learner) = learner {
                voters.insert(learner);
                self.world.change_voters(voters);
            } else if self.world.raft.membership.len() == 1 && done(self) {
                return;
            }
            if self.world.now > deadline {
                let why = self.world.convergence_blocker();
                self.world
                    .violation(&format!("timed out waiting for {what}: {why}"));
            }
        }
    }

    /// Waits until the current voters alone support the primary, and it has acknowledged several more commits.
    fn expect_commits(&mut self) {
        self.run_until("settled voters", |run| {
            !run.world.raft.newest().voters.has_old_sets()
        });
        // Wait until earlier leases have expired, so that the commits below depend on the new voters.
        let lease_over = self.world.now + self.world.plan.settings.timing.promise_ms * MS;
        self.run_until("the end of the lease", |run| run.world.now > lease_over);
        let before = self.world.checks.acknowledged;
        self.run_until("commits", |run| run.world.checks.acknowledged > before + 3);
    }

    fn expect_healthy(&mut self) {
        self.run_until("a healthy cluster", |run| {
            run.world.convergence_blocker().is_empty()
        });
        self.expect_commits();
    }

    fn power_off(&mut self, node: usize) {
        self.world.kill_server(node);
        self.world.reset_guard(node);
        self.world.stop_agent(node);
    }

    /// Powers off the primary or another member. Does nothing if the cluster could not survive the failure.
    fn power_off_one_member(&mut self, primary: bool) {
        self.expect_healthy();
        let state = self.world.raft.newest().clone();
        if state.members.len() < 3 || (primary && state.data_members().count() < 2) {
            return;
        }
        let node = state
            .members
            .keys()
            .find(|node| (state.holder == Some(**node)) == primary);
        let node = index(*node.expect("the cluster has a primary and other members"));
        self.power_off(node);
        self.world.kept_off = Some(node);
        self.expect_commits();
    }

    /// Adds the next spare machine as a member, unless the cluster already has `MAX_NODES` members.
    fn add(&mut self) {
        let state = self.world.raft.newest().clone();
        let node = NodeId(state.next_node);
        let Command::Bootstrap { members, .. } = self.world.bootstrap_command() else {
            unreachable!("the bootstrap command lists every machine")
        };
        if state.members.len() < MAX_NODES {
            let command = Command::AddMember {
                request: self.world.next_request_id(),
                member: members[&node].clone(),
                at: self.world.wall(),
            };
            self.world.append(&command).expect("the name is new");
            self.world.start_agent(index(node));
        }
    }

    fn removal_target(&self, change: Change) -> Option<NodeId> {
        let holder = self.world.raft.newest().holder;
        let mut running = self
            .running_members()
            .into_iter()
            .filter(|node| holder != Some(*node));
        match change {
            Change::RemoveOldest => running.next(),
            Change::RemoveNewest => running.next_back(),
            Change::RemoveRaftLeader => running.find(|node| self.world.raft.leader == Some(index(*node))),
            Change::RemoveFailed => self.world.kept_off.map(id),
            Change::AddData | Change::AddWitness => None,
        }
    }

    fn set_maintenance(&mut self, node: NodeId, on: bool) {
        let command = Command::Maintenance {
            request: self.world.next_request_id(),
            node,
            on,
            at: self.world.wall(),
            until: None,
        };
        self.world.append(&command).expect("the node is a member");
    }

    /// Removes `node` as an operator would. With `crash_primary`, the primary's agent crashes after the vote is
    /// revoked. `deletes_early` is described in `Case`.
    fn remove(&mut self, node: NodeId, crash_primary: bool, deletes_early: bool) {
        // A running member first enters maintenance, so that commits stop waiting for it.
        if self.world.kept_off != Some(index(node)) {
            self.set_maintenance(node, true);
            self.run_until("a synchronous set without the node", |run| {
                let rules = &run.world.raft.newest().sync;
                rules.iter().all(|rule| !rule.members.contains(&node))
            });
        }
        let remaining = self.world.raft.newest().members.len() - 1;
        let running = self.running_members().iter().filter(|it| **it != node).count();
        let is_removed = self.remove_as_raft_leader(node, crash_primary, deletes_early);
        // The removal must succeed exactly if a majority of the remaining members is running.
        if !crash_primary && is_removed != (running * 2 > remaining) {
            let text = format!("removed: {is_removed}, with {running} of {remaining} other nodes running");
            self.world.violation(&text);
        }
        if is_removed {
            self.removed += 1;
            self.world.kept_off.take_if(|failed| *failed == index(node));
            self.power_off(index(node));
        } else {
            self.refused += 1;
            self.set_maintenance(node, false);
        }
    }

    /// Performs the Raft leader's part of a removal, as in `agent/consensus/src/removal.rs`. Returns whether the member
    /// was deleted.
    fn remove_as_raft_leader(&mut self, node: NodeId, mut crash_primary: bool, deletes_early: bool) -> bool {
        let command = Command::RemoveMember {
            request: self.world.next_request_id(),
            node,
            at: self.world.wall(),
        };
        let deadline = self.world.now + REMOVAL_TIMEOUT;
        while self.advance() && self.world.now < deadline {
            let state = self.world.raft.newest().clone();
            let leader = self.world.raft.leader;
            let leader = leader.filter(|leader| self.world.reaches_majority(*leader));
            // Wait for a leader with a majority, and for the end of any change of voters.
            if leader.is_none() || self.world.raft.membership.len() > 1 {
                continue;
            }
            // Apply the command to a copy of the state, to check that it would be accepted.
            let dry_run = (*state).clone().apply(&command);
            match dry_run.and_then(|_| state.next_removal_step(node, &self.running_members())) {
                Err(_) => return false,
                // The leader does not revoke its own vote, so hold an election first.
                Ok(RemovalStep::RevokeVote) if leader == Some(index(node)) => self.world.elect(),
                Ok(RemovalStep::RevokeVote) => {
                    let voters = &self.world.raft.membership[0] - &BTreeSet::from([node]);
                    self.world.change_voters(voters);
                    // `take` clears the flag, so the agent crashes only once.
                    if let Some(holder) = state.holder.filter(|_| std::mem::take(&mut crash_primary)) {
                        let downtime = *self.world.rng.pick(&[150 * MS, 3_000 * MS]);
                        self.world.crash_agent(index(holder), downtime);
                    }
                }
                // Wait until the primary's lease (its permission to write) no longer depends on the member's vote.
                Ok(RemovalStep::AwaitLease) if !deletes_early => {}
                Ok(RemovalStep::AwaitLease | RemovalStep::Delete) => {
                    return self.world.append(&command).is_ok();
                }
            }
        }
        false
    }
}

/// The sequences of `length` changes that stay between one and five nodes if none is refused.
fn sequences(nodes: usize, length: usize, changes: &[Change]) -> Vec<Vec<Change>> {
    if length == 0 {
        return vec![Vec::new()];
    }
    let mut all = Vec::new();
    for &change in changes {
        let nodes_after = match change {
            Change::AddData | Change::AddWitness => nodes + 1,
            // Every other change is a removal.
            _ => nodes - 1,
        };
        if (1..=MAX_NODES).contains(&nodes_after) {
            let rests = sequences(nodes_after, length - 1, changes);
            all.extend(rests.iter().map(|rest| [&[change], &rest[..]].concat()));
        }
    }
    all
}

/// Runs every sequence of `length` changes, for each cluster size, applicable outage and replication mode.
fn check_all(length: usize, changes: &[Change]) {
    let selected_case = std::env::var("PGCTL_SIM_CASE").ok();
    let (mut runs, mut removed, mut refused) = (0, 0, 0);
    let mut failures = Vec::new();
    for nodes in 1..=MAX_NODES {
        for changes in sequences(nodes, length, changes) {
            let outages = (0..length).flat_map(|step| {
                [
                    Outage::StandbyBefore(step),
                    Outage::PrimaryBefore(step),
                    Outage::PrimaryDuring(step),
                ]
            });
            for outage in outages.chain([Outage::None]) {
                // `RemoveFailed` needs a member that has already been powered off, and `PrimaryDuring` needs a removal.
                let first_remove_failed_step = changes.iter().position(|it| *it == Change::RemoveFailed);
                let applies = match outage {
                    Outage::None => first_remove_failed_step.is_none(),
                    Outage::StandbyBefore(step) | Outage::PrimaryBefore(step) => {
                        first_remove_failed_step.is_none_or(|at| at >= step)
                    }
                    Outage::PrimaryDuring(step) => {
                        first_remove_failed_step.is_none()
                            && !matches!(changes[step], Change::AddData | Change::AddWitness)
                    }
                };
                for mode in [SyncMode::Quorum, SyncMode::Async]
                    .into_iter()
                    .filter(|_| applies)
                {
                    let case = Case {
                        nodes,
                        mode,
                        changes: changes.clone(),
                        outage,
                        deletes_early: false,
                    };
                    if selected_case
                        .as_ref()
                        .is_some_and(|selected_case| *selected_case != format!("{case:?}"))
                    {
                        continue;
                    }
                    let run = case.run();
                    (runs, removed, refused) = (runs + 1, removed + run.removed, refused + run.refused);
                    failures.extend(run.world.checks.violation.map(|it| format!("{case:?}: {it}")));
                }
            }
        }
    }
    eprintln!(
        "{runs} runs, {removed} removals, {refused} refusals, {} violations",
        failures.len()
    );
    assert!(
        failures.is_empty(),
        "{}",
        failures[..failures.len().min(10)].join("\n")
    );
    assert!(selected_case.is_some() || (removed > 0 && refused > 0));
}

#[test]
fn every_short_sequence_of_membership_changes_keeps_the_cluster_writable() {
    use Change::*;
    let length = crate::env_number("PGCTL_SIM_MEMBER_STEPS").map_or(3, |steps| steps as usize);
    check_all(
        length,
        &[
            AddData,
            AddWitness,
            RemoveOldest,
            RemoveNewest,
            RemoveRaftLeader,
            RemoveFailed,
        ],
    );
}

#[test]
fn every_path_between_one_and_five_nodes_keeps_the_cluster_writable() {
    check_all(MAX_NODES, &[Change::AddData, Change::RemoveOldest]);
}

#[test]
fn deleting_a_member_before_the_voters_have_settled_is_caught() {
    for (nodes, outage) in [(2, Outage::None), (4, Outage::StandbyBefore(0))] {
        let caught = [Change::RemoveOldest, Change::RemoveNewest]
            .into_iter()
            .any(|change| {
                let case = Case {
                    nodes,
                    mode: SyncMode::Quorum,
                    changes: vec![change],
                    outage,
                    deletes_early: true,
                };
                case.run().world.checks.violation.is_some()
            });
        assert!(caught, "{nodes} nodes");
    }
}
