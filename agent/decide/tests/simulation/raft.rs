//! The simulator's model of Raft as the agent experiences it: a single order of entries, a possibly stale leader, lost
//! proposals and replies, and nodes that apply late.
//!
//! There is one global log, stored as the cluster state after each entry. A proposal travels to the leader and is
//! committed after a random delay, and the reply carries the proposal's `ticket`. Each node then applies the entry
//! after its own delay. A periodic tick catches up nodes that missed entries, and elects a new leader if the old one
//! has lost its majority.
//!
//! A node is given by its index (`usize`), and receives no entries until its `lag_until`, an injected fault. Times are
//! in microseconds. `rng.chance(n)` is true `n` times in 1,000.

use crate::clock::{MS, Time};
use crate::event::{Event, Msg};
use crate::faults::FaultEvent;
use crate::mutants::Mutant;
use crate::world::World;
use agent_core::cluster::{Applied, ClusterState, Command, Rejected};
use agent_core::ids::NodeId;
use std::collections::BTreeSet;
use std::sync::Arc;

/// The maximum time for which a deposed leader still believes that it leads.
const MAX_STALE_LEADERSHIP: Time = 500 * MS;

#[derive(Debug)]
pub struct Raft {
    /// The state after each entry; the first is the empty one.
    pub states: Vec<Arc<ClusterState>>,
    /// The indexes of the entries that agents of the previous version cannot read.
    pub new_entries: Vec<usize>,
    /// The current voters: one set, or two during joint consensus.
    pub membership: Vec<BTreeSet<NodeId>>,
    pub leader: Option<usize>,
    pub term: u64,
    /// When the leader lost contact with a majority.
    lost_since: Option<Time>,
    /// How long the leader must be without a majority before another is elected. Zero means that it has not been drawn
    /// yet.
    election_timeout: Time,
    /// Deposed leaders, each with the time at which it will notice.
    pub stale: Vec<(usize, Time)>,
}

impl Raft {
    pub fn new(voters: BTreeSet<NodeId>) -> Raft {
        Raft {
            states: vec![Arc::new(ClusterState::default())],
            new_entries: Vec::new(),
            membership: vec![voters],
            leader: None,
            term: 0,
            lost_since: Some(0),
            election_timeout: 0,
            stale: Vec::new(),
        }
    }

    pub fn newest(&self) -> &Arc<ClusterState> {
        self.states.last().expect("the log starts with the empty state")
    }

    pub fn last_index(&self) -> usize {
        self.states.len() - 1
    }
}

/// An event of the Raft model.
#[derive(Debug, Clone)]
pub enum RaftEvent {
    Tick,
    /// Commits a proposal that the leader of `term` accepted, if that is still possible.
    Commit {
        term: u64,
        from: usize,
        ticket: u64,
        command: Box<Command>,
    },
    /// Completes a voter change, if the leader of `term` still leads.
    Membership {
        term: u64,
        sets: Vec<BTreeSet<NodeId>>,
    },
    /// A node applies the log up to `index`.
    Apply {
        node: usize,
        index: usize,
    },
}

impl World {
    /// Returns whether `leader` is running and reaches a majority of every set of voters.
    pub fn reaches_majority(&self, leader: usize) -> bool {
        let is_running = |node: usize| self.nodes[node].agent.is_some() && !self.nodes[node].frozen;
        is_running(leader)
            && self.raft.membership.iter().all(|set| {
                let reached = set.iter().filter(|id| {
                    let node = index(**id);
                    node == leader || (is_running(node) && self.net.reaches(leader, node, self.now))
                });
                reached.count() * 2 > set.len()
            })
    }

    /// Returns whether `node` believes that it is the leader.
    pub fn believes_is_leader(&self, node: usize) -> bool {
        self.raft.leader == Some(node)
            || self
                .raft
                .stale
                .iter()
                .any(|(stale, until)| *stale == node && *until > self.now)
    }

    pub fn on_raft(&mut self, event: RaftEvent) {
        match event {
            RaftEvent::Tick => self.raft_tick(),
            RaftEvent::Commit {
                term,
                from,
                ticket,
                command,
            } => self.raft_commit(term, from, ticket, &command),
            RaftEvent::Membership { term, sets } => {
                if self
                    .raft
                    .leader
                    .is_some_and(|leader| self.reaches_majority(leader))
                    && self.raft.term == term
                {
                    self.append_membership(&sets);
                }
            }
            RaftEvent::Apply { node, index } => self.apply_up_to(node, index),
        }
    }

    fn raft_tick(&mut self) {
        self.after(50 * MS, Event::Raft(RaftEvent::Tick));
        let now = self.now;
        self.raft.stale.retain(|(_, until)| *until > now);
        match self.raft.leader {
            Some(leader) if self.reaches_majority(leader) && self.is_voter(leader) => {
                self.raft.lost_since = None;
                // Catch up the nodes that missed an entry.
                let last = self.raft.last_index();
                for node in 0..self.nodes.len() {
                    let behind = self.nodes[node]
                        .agent
                        .as_ref()
                        .is_some_and(|agent| agent.applied < last);
                    if behind && self.net.reaches(leader, node, now) && self.nodes[node].lag_until <= now {
                        let delay = self.net.delay(&mut self.rng);
                        self.after(delay, Event::Raft(RaftEvent::Apply { node, index: last }));
                    }
                }
                return;
            }
            _ => {}
        }
        // There is no working leader, so elect one after a random timeout.
        let since = *self.raft.lost_since.get_or_insert(now);
        if self.raft.election_timeout == 0 {
            self.raft.election_timeout = self.rng.between(150, 600) * MS;
        }
        if now - since < self.raft.election_timeout {
            return;
        }
        self.elect();
    }

    fn is_voter(&self, node: usize) -> bool {
        self.raft.membership.iter().any(|set| set.contains(&id(node)))
    }

    /// Elects a leader, if any voter reaches a majority.
    pub fn elect(&mut self) {
        self.elect_preferring(None);
    }

    pub fn elect_preferring(&mut self, preferred: Option<usize>) {
        let candidates: Vec<usize> = (0..self.nodes.len())
            .filter(|node| self.is_voter(*node) && self.reaches_majority(*node))
            .collect();
        if candidates.is_empty() {
            return;
        }
        let leader = preferred.filter(|node| candidates.contains(node));
        let leader = leader.unwrap_or_else(|| *self.rng.pick(&candidates));
        if let Some(old) = self.raft.leader
            && old != leader
            && self.nodes[old].agent.is_some()
        {
            let until = self.now + self.rng.below(MAX_STALE_LEADERSHIP);
            self.raft.stale.push((old, until));
        }
        self.raft.leader = Some(leader);
        self.raft.term += 1;
        self.raft.lost_since = None;
        self.raft.election_timeout = 0;
        // A coordinator acts only after it has applied all entries committed before its term.
        let last = self.raft.last_index();
        let term = self.raft.term;
        self.trace(|| format!("n{} leads term {term}", leader + 1));
        self.apply_up_to(leader, last);
        self.wake_node_loop(leader);
    }

    /// Sends a proposal to the leader.
    pub fn send_proposal(&mut self, from: usize, ticket: u64, command: Command) {
        let to = if self.believes_is_leader(from) {
            Some(from)
        } else {
            self.raft.leader
        };
        if let Some(to) = to {
            self.send(
                from,
                to,
                Msg::Propose {
                    ticket,
                    command: Box::new(command),
                },
            );
        }
    }

    /// Accepts a proposal of node `from` if `receiver` is the leader, and schedules its commit.
    pub fn accept_proposal(&mut self, receiver: usize, from: usize, ticket: u64, command: Box<Command>) {
        if self.raft.leader != Some(receiver) || !self.reaches_majority(receiver) {
            return;
        }
        // Most commits take 0.5 to 8 ms, and 3% take 20 to 600 ms.
        let slow = self.rng.chance(30);
        let delay = if slow {
            self.rng.between(20, 600) * MS
        } else {
            self.rng.between(500, 8_000)
        };
        let term = self.raft.term;
        self.after(
            delay,
            Event::Raft(RaftEvent::Commit {
                term,
                from,
                ticket,
                command,
            }),
        );
    }

    /// Commits a proposal that was accepted in `term`. The proposer gets a reply only if the term is still the same.
    fn raft_commit(&mut self, term: u64, from: usize, ticket: u64, command: &Command) {
        let Some(leader) = self.raft.leader else { return };
        if !self.reaches_majority(leader) {
            return;
        }
        // The next leader may or may not have received the entry.
        let term_changed = self.raft.term != term;
        if term_changed && self.rng.chance(600) {
            return;
        }
        // `commit_step` appends the command. It returns `None` if a fault that a procedure test injects has lost it.
        let Some(accepted) = self.commit_step(from, command) else {
            return;
        };
        if !term_changed {
            self.send(leader, from, Msg::Proposed { ticket, accepted });
        }
    }

    /// Commits `command`, applies it to the latest state and checks the result.
    pub fn append(&mut self, command: &Command) -> Result<Applied, Rejected> {
        let before = self.raft.newest().clone();
        let mut state = (*before).clone();
        // A mutant, a deliberate bug that the simulator must detect, may alter the command or its effect.
        let command = self.mutated(command, &mut state);
        let outcome = state.apply(&command);
        if self.mutant.is_some() {
            Mutant::after_apply(self.mutant, &before, &command, &mut state, outcome.is_ok());
        }
        self.trace(|| format!("entry {}: {command:?} -> {outcome:?}", self.raft.states.len()));
        // Check the result. For 2% of the entries, also check that applying the command again changes nothing.
        if self.rng.chance(20) {
            self.check_idempotent(&command, &state);
        }
        state.events.clear();
        self.check_entry(&before, &command, &state, outcome.is_ok());
        // Let the models of procedures (long operations) check the entry and apply its effects.
        self.procedure_entry(&before, &state);
        if requires_new_version(&command) {
            self.raft.new_entries.push(self.raft.states.len());
        }
        // A new epoch, which is unrelated to Raft's term, means that a PostgreSQL primary was chosen. A crash of that
        // node may have been planned.
        if state.epoch != before.epoch {
            self.schedule_holder_crash(&command);
        }
        // A change of primary is a critical moment, so it sometimes triggers an extra fault.
        if state.epoch != before.epoch && self.rng.chance(self.plan.grant_fault_permille) {
            let delay = self.rng.mostly_short(0, 500 * MS);
            self.after(delay, Event::Fault(FaultEvent::Extra));
        }
        self.push(state);
        outcome
    }

    fn append_membership(&mut self, sets: &[BTreeSet<NodeId>]) {
        let entry_index = self.raft.states.len() as u64;
        let mut state = (**self.raft.newest()).clone();
        state.apply_voters(entry_index, sets);
        if self.mutant == Some(Mutant::OldVotersDroppedEarly) {
            state.voters.drop_old_sets(entry_index);
        }
        self.trace(|| format!("entry {entry_index}: voters {sets:?}"));
        self.raft.membership = sets.to_vec();
        self.push(state);
    }

    /// Adds a state to the log, and schedules its application on each node that the leader reaches.
    fn push(&mut self, state: ClusterState) {
        self.raft.states.push(Arc::new(state));
        let last = self.raft.last_index();
        let Some(leader) = self.raft.leader else { return };
        for node in 0..self.nodes.len() {
            if node == leader {
                self.after(0, Event::Raft(RaftEvent::Apply { node, index: last }));
            } else if self.net.reaches(leader, node, self.now) && self.nodes[node].lag_until <= self.now {
                let delay = self.net.delay(&mut self.rng);
                self.after(delay, Event::Raft(RaftEvent::Apply { node, index: last }));
            }
        }
    }

    /// Starts a voter change through Raft's joint consensus.
    pub fn change_voters(&mut self, to: BTreeSet<NodeId>) {
        let Some(leader) = self.raft.leader else { return };
        if self.raft.membership.len() > 1 || !self.reaches_majority(leader) {
            return;
        }
        let old = self.raft.membership[0].clone();
        if old == to {
            return;
        }
        let term = self.raft.term;
        self.append_membership(&[old, to.clone()]);
        let delay = self.rng.between(5, 300) * MS;
        self.after(delay, Event::Raft(RaftEvent::Membership { term, sets: vec![to] }));
    }

    /// Completes a voter change whose leader failed midway.
    pub fn finish_voter_change(&mut self) {
        if self.raft.membership.len() > 1
            && self
                .raft
                .leader
                .is_some_and(|leader| self.reaches_majority(leader))
        {
            let last = self.raft.membership.last().expect("two sets").clone();
            self.append_membership(&[last]);
        }
    }

    /// Appends the bootstrap entries: the voters and the cluster.
    pub fn bootstrap(&mut self, command: &Command) {
        let voters = self.raft.membership.clone();
        self.append_membership(&voters);
        let outcome = self.append(command);
        assert!(outcome.is_ok(), "the bootstrap entry must be accepted");
    }
}

/// Returns whether the previous version would reject or misinterpret `command`. That version knows no protocol levels
/// (`RaiseLevel`), no check results in a change of primary (`decided`), and no IDs of data directories in the
/// synchronous rules.
fn requires_new_version(command: &Command) -> bool {
    match command {
        Command::RaiseLevel { .. } => true,
        Command::ChangeEpoch(change) => change.decided.is_some() || change.sync.has_data_ids(),
        Command::SyncBegin { rule, .. } | Command::SyncDone { rule, .. } => rule.has_data_ids(),
        _ => false,
    }
}

/// Converts a node's index, which starts at 0, to its ID, which starts at 1.
pub fn id(node: usize) -> NodeId {
    NodeId(node as u64 + 1)
}

/// Converts a node's ID to its index.
pub fn index(id: NodeId) -> usize {
    usize::try_from(id.0).expect("the node ID fits in usize") - 1
}
