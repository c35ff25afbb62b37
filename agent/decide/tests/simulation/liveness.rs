//! Checks the promise in "When writes resume" in `docs/safety.md`, while machines stay down and links stay cut.
//!
//! Healing would hide a cluster that merely waits for its fault to end. So the faults stand until clients commit
//! steadily, or until the promise has not applied for some time. Only then are they removed.

use crate::clock::{MS, Time};
use crate::faults::FaultEvent;
use crate::postgres::RunState;
use crate::raft::{id, index};
use crate::world::{CONVERGENCE_TIMEOUT, World};
use agent_core::cluster::SyncMode;

/// The time within which commits must resume, not counting copies and replay.
const TIME_LIMIT: Time = 30_000 * MS;
/// Commits must continue for this long, which outlasts any lease from before the fault.
const STEADY: Time = 3_000 * MS;
/// The check ends without a verdict if the promise does not apply for this long.
const EXCUSED_AFTER: Time = 6_000 * MS;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StandingFault {
    PowerOff(usize),
    /// The link fails in both directions.
    Cut(usize, usize),
    /// Packets from the first node to the second are lost.
    OneWay(usize, usize),
}

#[derive(Debug, Default)]
pub struct StandingFaults {
    progress: Option<Progress>,
    /// Control returns to the test after this many more steps.
    pub steps_until_yield: Option<u32>,
    /// The steps so far, each a node and a rule.
    pub steps: std::collections::BTreeSet<(usize, String)>,
}

/// The last times at which no commit was acknowledged, the promise applied, and it did not.
#[derive(Debug, Clone, Copy)]
struct Progress {
    acknowledged: u64,
    stalled: Time,
    promised: Time,
    excused: Time,
}

impl StandingFaults {
    pub fn are_active(&self) -> bool {
        self.progress.is_some()
    }

    pub fn would_be_undone_by(&self, event: &FaultEvent) -> bool {
        self.are_active() && matches!(event, FaultEvent::StartAgent { .. } | FaultEvent::HealNet)
    }
}

impl World {
    /// Ends the random faults, but keeps some of the machines that are down and of the links that are cut, and adds more.
    pub fn keep_some_faults(&mut self) {
        let (count, mut faults) = (self.nodes.len(), Vec::new());
        for node in 0..count {
            if self.fault_rng.chance(if self.nodes[node].agent.is_none() {
                700
            } else {
                100
            }) {
                faults.push(StandingFault::PowerOff(node));
            }
            for other in (0..count).filter(|other| *other != node) {
                if self
                    .fault_rng
                    .chance(if self.net.is_open(node, other) { 100 } else { 700 })
                {
                    faults.push(StandingFault::OneWay(node, other));
                }
            }
        }
        self.heal_all();
        faults.into_iter().for_each(|fault| self.inject_standing(fault));
    }

    /// Adds a fault, and starts the time limit again.
    pub fn inject_standing(&mut self, fault: StandingFault) {
        self.trace(|| format!("--- standing fault: {fault:?}"));
        match fault {
            StandingFault::PowerOff(node) => {
                self.kill_server(node);
                self.reset_guard(node);
                self.stop_agent(node);
            }
            StandingFault::Cut(a, b) => {
                self.net.cut(a, b);
                self.net.cut(b, a);
            }
            StandingFault::OneWay(from, to) => self.net.cut(from, to),
        }
        if self.raft.newest().settings.sync_mode == SyncMode::Strict {
            self.start_observers();
        }
        self.restart_time_limit();
    }

    /// Each new fault gets the whole time limit.
    pub fn restart_time_limit(&mut self) {
        self.convergence_deadline = self.now + 2 * CONVERGENCE_TIMEOUT;
        self.standing.progress = Some(Progress {
            acknowledged: self.checks.acknowledged,
            stalled: self.now,
            promised: self.now,
            excused: self.now,
        });
    }

    /// Checks the promise, and returns whether the faults still stand.
    pub fn check_liveness(&mut self) -> bool {
        let Some(mut progress) = self.standing.progress else {
            return false;
        };
        let before = std::mem::replace(&mut progress.acknowledged, self.checks.acknowledged);
        if before == progress.acknowledged || self.raft.newest().promotion.is_none() {
            progress.stalled = self.now;
        }
        match progress.stalled < self.now || (self.is_promised() && !self.catch_up_lacks_password()) {
            true => progress.promised = self.now,
            false => progress.excused = self.now,
        }
        let slowest_replay = self.plan.replay_lag.iter().copied().max().unwrap_or_default();
        if self.now - progress.stalled >= STEADY {
            self.coverage.count("commits continued despite standing faults");
        } else if self.now - progress.promised >= EXCUSED_AFTER {
            self.coverage
                .count("standing faults left no connected majority with the data");
        } else {
            // A catch-up tries the passwords of unfinished rotations one by one, in attempts that grow slowly.
            let passwords = self.raft.newest().former_passwords.len().saturating_sub(4) as u64 * 4_000 * MS;
            if self.now - progress.excused
                > TIME_LIMIT + 2 * self.plan.longest_copy + 3 * slowest_replay + passwords
            {
                let why = self.convergence_blocker();
                self.violation(&format!(
                    "commits did not resume despite a connected majority: {why}"
                ));
            }
            self.standing.progress = Some(progress);
            return true;
        }
        (self.standing, self.service) = Default::default();
        self.convergence_deadline = self.now + CONVERGENCE_TIMEOUT;
        self.heal_all();
        false
    }

    /// Returns whether some connected majority has what the mode needs.
    fn is_promised(&self) -> bool {
        let (state, count) = (self.raft.newest(), self.nodes.len());
        let Some(holder) = state.holder.map(index) else {
            return false;
        };
        (0..1_u32 << count).any(|set| {
            let (inside, outside): (Vec<usize>, Vec<usize>) =
                (0..count).partition(|node| set & 1 << node != 0);
            let is_majority = state
                .voters
                .is_majority(&inside.iter().copied().map(id).collect());
            let is_connected = || {
                let reaches_all = |a: &usize| inside.iter().all(|b| self.net.is_connected(*a, *b));
                inside
                    .iter()
                    .all(|node| self.nodes[*node].agent.is_some() && reaches_all(node))
            };
            let knows_loss = || {
                state.settings.sync_mode != SyncMode::Async
                    || (state.was_granted_with(self.data_of(holder))
                        && self.usable_data(holder).is_some()
                        && (inside.contains(&holder)
                            || (outside == [holder]
                                && state.switchover.is_none()
                                && self.survivors_know_wal_end(holder))))
            };
            // A primary that lacks standbys stays, even if it could be the standby of another.
            let lacks_standbys = state.settings.sync_mode == SyncMode::Strict
                && inside.contains(&holder)
                && self.nodes[holder].server.run == RunState::Primary
                && !self.has_enough_standbys(holder, &outside);
            // A primary that keeps its lease is not given up for standbys that have yet to be copied.
            let needs_copies = || {
                let is_lost = |node: &usize| outside.contains(node) || self.usable_data(*node).is_none();
                state.settings.sync_mode == SyncMode::Strict
                    && self.nodes[holder].server.run == RunState::Primary
                    && !inside.contains(&holder)
                    && !self.can_fail_over_from(holder, &Vec::from_iter((0..count).filter(is_lost)))
            };
            // A lease holder that has lost WAL since its grant no longer vouches for the commits in it.
            let needs_lost_wal = || {
                let end = self.nodes[holder]
                    .server
                    .position()
                    .map(|it| self.wal.position(it));
                end.is_some()
                    && end < state.granted_at
                    && !self.can_fail_over_from(holder, &[&outside[..], &[holder]].concat())
            };
            // The former voters keep renewing the lease of a primary that was cut off before it learned of a change.
            let has_former_voters = || {
                !inside.contains(&holder)
                    && self.nodes[holder].agent.is_some()
                    && self.nodes[holder].server.run == RunState::Primary
                    && self.state(holder).voters.version < state.voters.version
            };
            is_majority
                && !has_former_voters()
                && !lacks_standbys
                && !needs_lost_wal()
                && !needs_copies()
                && is_connected()
                && knows_loss()
                && self.can_fail_over_from(holder, &outside)
        })
    }
}
