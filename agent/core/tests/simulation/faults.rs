//! Injects faults and their recovery.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::exam::Exam;
use crate::network::Datagrams;
use crate::plan::Fault;
use crate::postgres::Who;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{Command, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use std::collections::BTreeSet;

/// A scheduled fault or recovery step.
#[derive(Debug, Clone)]
pub enum Trouble {
    Next,
    /// A fault injected at a critical moment, in addition to the regular ones.
    Extra,
    HealAll,
    StartAgent {
        node: usize,
    },
    /// The agent crashes and restarts immediately.
    Restart {
        node: usize,
    },
    Thaw {
        node: usize,
    },
    HealNet,
    Resume,
    MaintenanceOff {
        node: usize,
    },
    /// A fence device has finished its attempt to power off `target`.
    TurnedOff {
        by: usize,
        target: usize,
        epoch: Epoch,
    },
    /// A machine that was powered off is powered on again.
    PoweredOn {
        node: usize,
    },
    ExamEnds,
    /// An operator runs `pg_promote()`.
    PromoteByHand {
        node: usize,
    },
    /// The lease holder of a new epoch crashes. With `others`, all other data nodes lose their disks.
    Doom {
        node: usize,
        others: bool,
    },
    /// A machine loses power.
    Die {
        node: usize,
        back_in: Time,
    },
    Upgrade {
        node: usize,
    },
    /// An upgraded agent is downgraded to the previous version.
    GoBack {
        node: usize,
    },
}

impl World {
    pub fn on_client(&mut self) {
        self.after(self.plan.commit_every, Event::Client);
        self.check_leases();
        self.write_at_source_cluster();
        if self.scenario.is_none() && self.rng.chance(10) {
            self.keep_a_copy();
        }
        for node in 0..self.nodes.len() {
            let server = &self.nodes[node].server;
            if server.writable() && !server.options.refuses_clients {
                if self.new_cluster_serves() {
                    self.violation("the old and the new cluster of an upgrade both accept writes");
                }
                let size = if self.rng.chance(20) {
                    self.rng.between(1_000, 200_000)
                } else {
                    50
                };
                self.commit(node, size, Who::Client);
            }
        }
    }

    pub fn on_trouble(&mut self, trouble: Trouble) {
        // Recovery events of earlier faults must not undo the final check's fault.
        let goes_on = matches!(
            trouble,
            Trouble::ExamEnds | Trouble::TurnedOff { .. } | Trouble::PoweredOn { .. }
        );
        if matches!(self.exam, Exam::Running { .. }) && !goes_on {
            return;
        }
        match trouble {
            Trouble::HealAll => {
                self.heal_all();
                self.after(0, Event::Converged);
            }
            Trouble::ExamEnds => self.end_exam(),
            Trouble::TurnedOff { by, target, epoch } => self.turned_off(by, target, epoch),
            Trouble::PoweredOn { node } if self.is_examined(node) => {}
            Trouble::StartAgent { node } | Trouble::PoweredOn { node } => {
                if self.nodes[node].agent.is_none() {
                    self.start_agent(node);
                }
            }
            Trouble::Restart { node } => {
                if !self.healed {
                    let delay = self.rng.mostly_short(10, 100) * MS;
                    self.crash_agent(node, delay);
                }
            }
            Trouble::Thaw { node } => self.thaw(node),
            Trouble::HealNet => self.net.heal(),
            Trouble::Resume => {
                let request = self.request();
                self.operator(Command::Resume {
                    request,
                    at: WallTime(0),
                });
            }
            Trouble::MaintenanceOff { node } => {
                let request = self.request();
                self.operator(Command::Maintenance {
                    request,
                    node: id(node),
                    on: false,
                    at: WallTime(0),
                    until: None,
                });
            }
            Trouble::Upgrade { node } => self.upgrade(node),
            Trouble::Next
            | Trouble::Extra
            | Trouble::PromoteByHand { .. }
            | Trouble::Doom { .. }
            | Trouble::Die { .. }
            | Trouble::GoBack { .. }
                if self.healed => {}
            Trouble::PromoteByHand { node } => self.promote_by_hand(node),
            Trouble::Doom { node, others } => self.doom(node, others),
            Trouble::Die { node, back_in } => self.die(node, back_in),
            Trouble::GoBack { node } => self.goes_back(node),
            Trouble::Extra => {
                let fault = *self.rng.pick(&self.plan.faults.clone());
                self.strike(fault);
            }
            Trouble::Next => {
                let pause = self.rng.between(self.plan.pause / 4, self.plan.pause * 2);
                self.after(pause, Event::Trouble(Trouble::Next));
                let fault = *self.rng.pick(&self.plan.faults.clone());
                self.strike(fault);
            }
        }
    }

    /// Picks a node to fail: the primary half of the time, otherwise a random node.
    fn victim(&mut self) -> usize {
        let holder = self.raft.newest().holder;
        match holder {
            Some(holder) if self.rng.chance(500) => index(holder),
            _ => self.rng.index(self.nodes.len()),
        }
    }

    fn strike(&mut self, fault: Fault) {
        let node = self.victim();
        self.note(|| format!("--- {fault:?} n{}", node + 1));
        let soon = self.rng.mostly_short(30, 4_000) * MS;
        match fault {
            Fault::AgentCrash => self.crash_agent(node, soon),
            Fault::AgentFreeze => self.freeze(node, false, soon),
            Fault::NodeFreeze => self.freeze(node, true, soon),
            Fault::ServerCrash => {
                self.kill_server(node);
                self.look_soon(node);
            }
            Fault::NodeCrash => {
                self.kill_server(node);
                self.guard_starts_anew(node);
                self.crash_agent(node, soon);
            }
            Fault::CrashAll => {
                for node in 0..self.nodes.len() {
                    self.kill_server(node);
                    self.guard_starts_anew(node);
                    let delay = self.rng.between(30, 3_000) * MS;
                    self.crash_agent(node, delay);
                }
            }
            Fault::Isolate | Fault::OneWay | Fault::CutLink | Fault::Split => self.cut(fault, node, soon),
            Fault::Lossy => {
                self.net.loss = self.rng.between(50, 500);
                self.net.longest = self.rng.between(100, 3_000) * MS;
                self.after(soon, Event::Trouble(Trouble::HealNet));
            }
            Fault::Slew => {
                let ppm = *self.rng.pick(&[-83_000, -20_000, 0, 20_000, 83_000]);
                let now = self.now;
                self.nodes[node].clock.slew(now, ppm);
                if self.nodes[node].agent.is_some() {
                    self.arm_deadline(node);
                }
            }
            Fault::LeaderChange => self.elect(),
            Fault::SlowDisk => self.nodes[node].slow_until = self.now + soon,
            Fault::ApplyLag => self.nodes[node].lag_until = self.now + soon,
            Fault::ServerHang => {
                // Short hangs are tolerated. Long ones are extended beyond every timeout.
                let soon = if soon > 400 * MS { 4 * soon } else { soon };
                let server = &mut self.nodes[node].server;
                if server.hung_until < self.now {
                    server.hung_since = self.now;
                }
                server.hung_until = self.now + soon;
            }
            Fault::RestartOthers => {
                let holder = self.raft.newest().holder.map(index);
                for other in (0..self.nodes.len()).filter(|other| Some(*other) != holder) {
                    if Some(other) != self.raft.leader || self.rng.chance(300) {
                        let delay = self.rng.mostly_short(20, 300) * MS;
                        self.crash_agent(other, delay);
                    }
                }
                if let Some(holder) = holder.filter(|_| self.rng.chance(500)) {
                    self.treat_datagrams(holder, soon);
                }
            }
            Fault::Disk => self.lose_a_disk(node),
            Fault::ByHand => self.somebody_promotes(soon),
            Fault::Doomed => self.doomed = Some(self.rng.chance(400)),
            Fault::Silence => self.falls_dead(),
            Fault::Unending => {
                if let Some(holder) = self.raft.newest().holder.map(index) {
                    self.nodes[holder].unending_until = self.now + 200 * MS + soon;
                }
                let fault = *self
                    .rng
                    .pick(&[Fault::FailoverOrder, Fault::Switchover, Fault::ServerHang]);
                self.strike(fault);
            }
            // Agents propose these commands only if the feature level allows them.
            Fault::Retag | Fault::RotatePasswords | Fault::Rollout if self.raft.newest().level < 2 => {}
            Fault::Retag => self.retag(),
            Fault::RotatePasswords => {
                let command = self.rotation();
                self.operator(command);
            }
            Fault::Rollout => {
                let command = self.new_rollout();
                self.operator(command);
            }
            Fault::BulkLoad => {
                self.commit(node, 20 << 20, Who::Client);
            }
            Fault::Moved => self.moves(node),
            Fault::Starved => self.nodes[node].starved_until = self.now + soon,
            Fault::Misroute => self.misrouted_until = self.now + soon,
            Fault::Datagrams => self.treat_datagrams(node, soon),
            Fault::Voters => {
                if self.rng.chance(500) {
                    self.nodes[node].lag_until = self.now + soon;
                }
                let all: Vec<usize> = (0..self.nodes.len()).collect();
                let mut voters: BTreeSet<NodeId> = BTreeSet::new();
                while voters.len() < 3 {
                    voters.insert(id(*self.rng.pick(&all)));
                }
                self.change_voters(voters);
            }
            Fault::Switchover
            | Fault::RollingRestart
            | Fault::FailoverOrder
            | Fault::Pause
            | Fault::Maintenance
            | Fault::Settings => {
                self.order(fault, soon);
            }
        }
    }

    pub fn crash_agent(&mut self, node: usize, back_in: Time) {
        self.stop_agent(node);
        self.after(back_in, Event::Trouble(Trouble::StartAgent { node }));
    }

    fn freeze(&mut self, node: usize, server_too: bool, until: Time) {
        let it = &mut self.nodes[node];
        if it.agent.is_none() || it.frozen {
            return;
        }
        it.frozen = true;
        it.suspended = server_too;
        // A guard stops with its machine, but not with its agent. A stopped guard leaves the server unprotected until
        // it resumes.
        it.unguarded = it.server.writable() && (it.unguarded || it.guard.is_none() || server_too);
        self.after(until, Event::Trouble(Trouble::Thaw { node }));
    }

    pub fn thaw(&mut self, node: usize) {
        let reading = self.reading(node);
        let it = &mut self.nodes[node];
        if !it.frozen {
            return;
        }
        it.resumed = it.suspended.then_some(self.now).or(it.resumed);
        it.frozen = false;
        it.suspended = false;
        it.agent_since = self.now;
        if it
            .agent
            .as_ref()
            .is_some_and(|a| a.holder.as_ref().is_some_and(|h| h.valid(reading)))
        {
            it.unguarded = false;
        }
        let kept = std::mem::take(&mut it.kept);
        self.guard_looks(node);
        self.note(|| format!("n{} goes on", node + 1));
        for event in kept {
            self.after(1, event);
        }
    }

    /// Powers off the primary's machine for a long time, sometimes after letting its standbys fall behind.
    fn falls_dead(&mut self) {
        let state = self.raft.newest().clone();
        let Some(holder) = state.holder.map(index) else {
            return;
        };
        let mut delay = 0;
        if self.rng.chance(500) {
            delay = self.rng.between(200, 6_000) * MS;
            for other in (0..self.nodes.len()).filter(|other| *other != holder) {
                self.nodes[other].starved_until = self.now + delay + 100 * MS;
            }
        }
        if state.settings.sync_mode == SyncMode::Async {
            self.tally.count("an asynchronous primary died without a word");
        }
        let back_in = self.rng.between(3_000, 12_000) * MS;
        let die = Trouble::Die {
            node: holder,
            back_in,
        };
        self.after(delay, Event::Trouble(die));
    }

    /// Drops or delays the node's renewals and their replies. Other traffic is unaffected.
    fn treat_datagrams(&mut self, node: usize, soon: Time) {
        let mut how = || match self.rng.below(4) {
            0 => Datagrams::Pass,
            1 | 2 => Datagrams::Drop,
            _ => Datagrams::Delay(self.rng.between(20, 700) * MS),
        };
        let (out, back) = (how(), how());
        for other in 0..self.nodes.len() {
            self.net.treat_datagrams(node, other, out);
            self.net.treat_datagrams(other, node, back);
        }
        if self.rng.chance(500) {
            self.after(soon, Event::Trouble(Trouble::HealNet));
        }
    }

    fn cut(&mut self, fault: Fault, node: usize, soon: Time) {
        let count = self.nodes.len();
        match fault {
            Fault::Isolate => {
                for other in 0..count {
                    self.net.cut(node, other);
                    self.net.cut(other, node);
                }
            }
            Fault::OneWay => {
                let out = self.rng.chance(500);
                for other in 0..count {
                    if out {
                        self.net.cut(node, other);
                    } else {
                        self.net.cut(other, node);
                    }
                }
            }
            Fault::CutLink => {
                let other = self.rng.index(count);
                self.net.cut(node, other);
                if self.rng.chance(700) {
                    self.net.cut(other, node);
                }
            }
            _ => {
                let side: Vec<bool> = (0..count).map(|_| self.rng.chance(500)).collect();
                for a in 0..count {
                    for b in 0..count {
                        if side[a] != side[b] {
                            self.net.cut(a, b);
                        }
                    }
                }
            }
        }
        self.after(soon, Event::Trouble(Trouble::HealNet));
    }
}
