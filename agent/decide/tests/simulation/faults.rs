//! Injects faults into the simulated cluster, schedules the recovery from each, and generates the client's commits.
//!
//! The `holder` is the lease holder: the node that was chosen to be primary for the current term, or epoch. The final
//! check is a last failure of the primary after the cluster has recovered, which must lead to a failover.
//! `healed` is set once the fault phase is over.
//!
//! `rng.chance(n)` is true `n` times in 1,000, and `rng.mostly_short(low, high)` is usually near `low`. `after`
//! schedules an event after a delay in microseconds.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::final_check::FinalCheck;
use crate::network::DatagramPolicy;
use crate::plan::Fault;
use crate::postgres::CommitOrigin;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{Command, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use std::collections::BTreeSet;

/// A scheduled fault or recovery step.
#[derive(Debug, Clone)]
pub enum FaultEvent {
    /// Injects a random fault and schedules the next one.
    Next,
    /// A fault injected at a critical moment, in addition to the regular ones.
    Extra,
    /// Ends the fault phase of the run.
    HealAll,
    StartAgent {
        node: usize,
    },
    /// The agent crashes and restarts immediately.
    Restart {
        node: usize,
    },
    /// A frozen agent or machine resumes.
    Thaw {
        node: usize,
    },
    HealNet,
    /// The operator ends a cluster pause.
    Resume,
    MaintenanceOff {
        node: usize,
    },
    /// A fence device has finished the attempt of the node `by` to power off `target`.
    TurnedOff {
        by: usize,
        target: usize,
        epoch: Epoch,
    },
    /// A machine that was powered off is powered on again.
    PoweredOn {
        node: usize,
    },
    FinalCheckEnds,
    /// During the final check, an operator requests a failover.
    FailOverFrom {
        primary: usize,
    },
    /// An operator runs `pg_promote()`.
    PromoteManually {
        node: usize,
    },
    /// The lease holder of a new epoch crashes. With `others`, all other data nodes lose their disks.
    CrashNewHolder {
        node: usize,
        others: bool,
    },
    /// A machine loses power.
    PowerLoss {
        node: usize,
        downtime: Time,
    },
    /// An agent is upgraded to the current version.
    Upgrade {
        node: usize,
    },
    /// An upgraded agent is downgraded to the previous version.
    Downgrade {
        node: usize,
    },
}

impl World {
    /// Commits on every server that accepts clients, and checks the leases.
    pub fn on_client(&mut self) {
        self.after(self.plan.commit_every, Event::Client);
        self.check_leases();
        // In a standby cluster's run, the cluster that it follows writes too. One percent of the calls also take a
        // backup, unless the run tests a procedure (`scenario`).
        self.write_at_source_cluster();
        if self.scenario.is_none() && self.rng.chance(10) {
            self.save_copy();
        }
        for node in 0..self.nodes.len() {
            self.check_admission(node);
            let server = &self.nodes[node].server;
            if server.writable() && !server.options.refuses_clients && self.has_applications(node) {
                if self.new_cluster_serves() {
                    self.violation("the old and the new cluster of an upgrade both accept writes");
                }
                self.feed_consumer(node);
                // Most commits are small, and two percent are large. The size is in bytes.
                let size = if self.rng.chance(20) {
                    self.rng.between(1_000, 200_000)
                } else {
                    50
                };
                self.commit(node, size, CommitOrigin::Client);
            }
        }
    }

    pub fn on_fault_event(&mut self, event: FaultEvent) {
        // Recovery events of earlier faults must not undo the final check's fault.
        let is_allowed_during_final_check = matches!(
            event,
            FaultEvent::FinalCheckEnds
                | FaultEvent::FailOverFrom { .. }
                | FaultEvent::TurnedOff { .. }
                | FaultEvent::PoweredOn { .. }
        );
        if matches!(self.final_check, FinalCheck::Running { .. }) && !is_allowed_during_final_check {
            return;
        }
        if self.standing.would_be_undone_by(&event) {
            return;
        }
        match event {
            FaultEvent::HealAll => {
                match self.plan.standing_faults && !self.nodes.iter().any(|node| node.runs_old_version) {
                    true => self.keep_some_faults(),
                    false => self.heal_all(),
                }
                self.after(0, Event::CheckConvergence);
            }
            FaultEvent::FinalCheckEnds => self.end_final_check(),
            FaultEvent::FailOverFrom { primary } => self.request_failover_from(primary),
            FaultEvent::TurnedOff { by, target, epoch } => self.finish_turn_off(by, target, epoch),
            FaultEvent::PoweredOn { node } if self.is_failed_by_final_check(node) => {}
            FaultEvent::StartAgent { node } | FaultEvent::PoweredOn { node } => {
                if self.nodes[node].agent.is_none() {
                    self.start_agent(node);
                }
            }
            FaultEvent::Restart { node } => {
                if !self.healed {
                    let delay = self.fault_rng.mostly_short(10, 100) * MS;
                    self.crash_agent(node, delay);
                }
            }
            FaultEvent::Thaw { node } => self.thaw(node),
            FaultEvent::HealNet => self.net.heal(),
            FaultEvent::Resume => {
                let request = self.next_request_id();
                self.submit_as_operator(Command::Resume {
                    request,
                    at: WallTime(0),
                });
            }
            FaultEvent::MaintenanceOff { node } => {
                let request = self.next_request_id();
                self.submit_as_operator(Command::Maintenance {
                    request,
                    node: id(node),
                    on: false,
                    at: WallTime(0),
                    until: None,
                });
            }
            FaultEvent::Upgrade { node } => self.upgrade(node),
            // No new fault is injected once the fault phase has ended.
            FaultEvent::Next
            | FaultEvent::Extra
            | FaultEvent::PromoteManually { .. }
            | FaultEvent::CrashNewHolder { .. }
            | FaultEvent::PowerLoss { .. }
            | FaultEvent::Downgrade { .. }
                if self.healed => {}
            FaultEvent::PromoteManually { node } => self.promote_manually(node),
            FaultEvent::CrashNewHolder { node, others } => self.crash_new_holder(node, others),
            FaultEvent::PowerLoss { node, downtime } => self.power_cycle(node, downtime),
            FaultEvent::Downgrade { node } => self.downgrade(node),
            FaultEvent::Extra => {
                let fault = *self.fault_rng.pick(&self.plan.faults.clone());
                self.inject(fault);
            }
            FaultEvent::Next => {
                let pause = self
                    .fault_rng
                    .between(self.plan.fault_interval / 4, self.plan.fault_interval * 2);
                self.after(pause, Event::Fault(FaultEvent::Next));
                let fault = *self.fault_rng.pick(&self.plan.faults.clone());
                self.inject(fault);
            }
        }
    }

    /// Picks a node to fail: the primary half of the time, otherwise a random node.
    fn pick_victim(&mut self) -> usize {
        let holder = self.raft.newest().holder;
        match holder {
            Some(holder) if self.fault_rng.chance(500) => index(holder),
            _ => self.fault_rng.index(self.nodes.len()),
        }
    }

    /// Injects one fault, for a random duration. Faults that affect a single node pick it at random.
    fn inject(&mut self, fault: Fault) {
        let node = self.pick_victim();
        self.trace(|| format!("--- {fault:?} n{}", node + 1));
        let duration = self.fault_rng.mostly_short(30, 4_000) * MS;
        match fault {
            Fault::AgentCrash => self.crash_agent(node, duration),
            // The flag says whether the server freezes along with the agent.
            Fault::AgentFreeze => self.freeze(node, false, duration),
            Fault::NodeFreeze => self.freeze(node, true, duration),
            Fault::ServerCrash => {
                self.kill_server(node);
                self.wake_node_loop(node);
            }
            Fault::NodeCrash => {
                self.kill_server(node);
                self.reset_guard(node);
                self.crash_agent(node, duration);
            }
            Fault::CrashAll => {
                for node in 0..self.nodes.len() {
                    self.kill_server(node);
                    self.reset_guard(node);
                    let delay = self.fault_rng.between(30, 3_000) * MS;
                    self.crash_agent(node, delay);
                }
            }
            Fault::Isolate | Fault::OneWay | Fault::CutLink | Fault::Split => self.cut(fault, node, duration),
            // The loss rate is in thousandths.
            Fault::Lossy => {
                self.net.loss = self.fault_rng.between(50, 500);
                self.net.max_delay = self.fault_rng.between(100, 3_000) * MS;
                self.after(duration, Event::Fault(FaultEvent::HealNet));
            }
            // Change the rate of the node's clock by up to 8.3 percent. `ppm` is parts per million.
            Fault::Slew => {
                let ppm = *self.fault_rng.pick(&[-83_000, -20_000, 0, 20_000, 83_000]);
                let now = self.now;
                self.nodes[node].clock.slew(now, ppm);
                if self.nodes[node].agent.is_some() {
                    self.arm_deadline(node);
                }
            }
            Fault::LeaderChange => self.elect(),
            Fault::SlowDisk => self.nodes[node].slow_until = self.now + duration,
            Fault::ApplyLag => self.nodes[node].lag_until = self.now + duration,
            Fault::ServerHang => {
                // Short hangs are tolerated. Long ones are extended beyond every timeout.
                let duration = if duration > 400 * MS {
                    4 * duration
                } else {
                    duration
                };
                let server = &mut self.nodes[node].server;
                if server.hung_until < self.now {
                    server.hung_since = self.now;
                }
                server.hung_until = self.now + duration;
            }
            // Restart the agents other than the primary's, but usually spare the Raft leader.
            Fault::RestartOthers => {
                let holder = self.raft.newest().holder.map(index);
                for other in (0..self.nodes.len()).filter(|other| Some(*other) != holder) {
                    if Some(other) != self.raft.leader || self.fault_rng.chance(300) {
                        let delay = self.fault_rng.mostly_short(20, 300) * MS;
                        self.crash_agent(other, delay);
                    }
                }
                if let Some(holder) = holder.filter(|_| self.fault_rng.chance(500)) {
                    self.disturb_datagrams(holder, duration);
                }
            }
            Fault::StuckServer => _ = self.get_stuck(node),
            Fault::DiskLoss => self.lose_disk(node),
            Fault::ManualPromotion => self.schedule_manual_promotion(duration),
            // The next primary will crash. The flag decides whether the other data nodes also lose their disks.
            Fault::NewHolderCrash => self.pending_holder_crash = Some(self.fault_rng.chance(400)),
            Fault::PrimaryHostDown => self.kill_primary_host(),
            // Keep the primary's server from exiting, and add a fault that leads to stopping it.
            Fault::Unkillable => {
                if let Some(holder) = self.raft.newest().holder.map(index) {
                    self.nodes[holder].unkillable_until = self.now + 200 * MS + duration;
                }
                let fault =
                    *self
                        .fault_rng
                        .pick(&[Fault::ManualFailover, Fault::Switchover, Fault::ServerHang]);
                self.inject(fault);
            }
            // These commands need feature level (protocol version) 2. `Retag` changes whether a node may be promoted
            // automatically, and `Rollout` starts a schema change.
            Fault::Retag | Fault::RotatePasswords | Fault::Rollout if self.raft.newest().level < 2 => {}
            Fault::Retag => self.retag(),
            Fault::RotatePasswords => {
                let command = self.rotation_command();
                self.submit_as_operator(command);
            }
            Fault::Rollout => {
                let command = self.new_rollout();
                self.submit_as_operator(command);
            }
            // Write 20 MiB in one commit.
            Fault::BulkLoad if self.nodes[node].server.options.refuses_clients => {}
            Fault::BulkLoad => {
                self.commit(node, 20 << 20, CommitOrigin::Client);
            }
            Fault::AddressChange => self.change_address(node),
            // The node receives no WAL for a while.
            Fault::WalStarvation => self.nodes[node].starved_until = self.now + duration,
            // For a while, a standby's connection may reach any running primary.
            Fault::Misroute => self.misrouted_until = self.now + duration,
            Fault::Datagrams => self.disturb_datagrams(node, duration),
            // Make three random nodes the voters, sometimes while one node applies the Raft log late.
            Fault::Voters => {
                if self.fault_rng.chance(500) {
                    self.nodes[node].lag_until = self.now + duration;
                }
                let all: Vec<usize> = (0..self.nodes.len()).collect();
                let mut voters: BTreeSet<NodeId> = BTreeSet::new();
                while voters.len() < 3 {
                    voters.insert(id(*self.fault_rng.pick(&all)));
                }
                self.change_voters(voters);
            }
            Fault::Switchover
            | Fault::RollingRestart
            | Fault::ManualFailover
            | Fault::Pause
            | Fault::Maintenance
            | Fault::Settings => {
                self.issue_operator_command(fault, duration);
            }
        }
    }

    pub fn crash_agent(&mut self, node: usize, downtime: Time) {
        self.stop_agent(node);
        self.after(downtime, Event::Fault(FaultEvent::StartAgent { node }));
    }

    /// Freezes the agent, or with `server_too` the whole machine, for `duration`.
    fn freeze(&mut self, node: usize, server_too: bool, duration: Time) {
        let sim_node = &mut self.nodes[node];
        if sim_node.agent.is_none() || sim_node.frozen {
            return;
        }
        sim_node.frozen = true;
        sim_node.host_frozen = server_too;
        // The guard, which kills the server when the lease expires, freezes with its machine but not with its agent. A
        // frozen guard leaves the server unprotected until it resumes.
        sim_node.unguarded =
            sim_node.server.writable() && (sim_node.unguarded || sim_node.guard.is_none() || server_too);
        self.after(duration, Event::Fault(FaultEvent::Thaw { node }));
    }

    /// Resumes a frozen agent or machine, and delivers the events that arrived meanwhile.
    pub fn thaw(&mut self, node: usize) {
        let reading = self.reading(node);
        let sim_node = &mut self.nodes[node];
        if !sim_node.frozen {
            return;
        }
        // Remember the time if the whole machine was frozen.
        sim_node.resumed = sim_node.host_frozen.then_some(self.now).or(sim_node.resumed);
        sim_node.frozen = false;
        sim_node.host_frozen = false;
        sim_node.agent_since = self.now;
        // The server counts as protected again if its lease is still valid.
        if sim_node
            .agent
            .as_ref()
            .is_some_and(|a| a.holder.as_ref().is_some_and(|h| h.is_valid(reading)))
        {
            sim_node.unguarded = false;
        }
        // Let the guard check the lease before the agent handles its deferred events.
        let deferred = std::mem::take(&mut sim_node.deferred_events);
        self.poll_guard(node);
        self.trace(|| format!("n{} resumes", node + 1));
        for event in deferred {
            self.after(1, event);
        }
    }

    /// Powers off the primary's machine for a long time, sometimes after letting its standbys fall behind.
    fn kill_primary_host(&mut self) {
        let state = self.raft.newest().clone();
        let Some(holder) = state.holder.map(index) else {
            return;
        };
        let mut delay = 0;
        if self.fault_rng.chance(500) {
            delay = self.fault_rng.between(200, 6_000) * MS;
            for other in (0..self.nodes.len()).filter(|other| *other != holder) {
                self.nodes[other].starved_until = self.now + delay + 100 * MS;
            }
        }
        if state.settings.sync_mode == SyncMode::Async {
            self.coverage
                .count("an asynchronous primary died before reporting its WAL position");
        }
        let downtime = self.fault_rng.between(3_000, 12_000) * MS;
        let power_loss = FaultEvent::PowerLoss {
            node: holder,
            downtime,
        };
        self.after(delay, Event::Fault(power_loss));
    }

    /// Drops or delays the node's lease renewals and their replies. Other traffic is unaffected.
    fn disturb_datagrams(&mut self, node: usize, duration: Time) {
        let mut pick_policy = || match self.fault_rng.below(4) {
            0 => DatagramPolicy::Pass,
            1 | 2 => DatagramPolicy::Drop,
            _ => DatagramPolicy::Delay(self.fault_rng.between(20, 700) * MS),
        };
        let (outgoing, incoming) = (pick_policy(), pick_policy());
        for other in 0..self.nodes.len() {
            self.net.set_datagram_policy(node, other, outgoing);
            self.net.set_datagram_policy(other, node, incoming);
        }
        if self.fault_rng.chance(500) {
            self.after(duration, Event::Fault(FaultEvent::HealNet));
        }
    }

    /// Cuts network links as `fault` specifies, and restores them after `duration`.
    fn cut(&mut self, fault: Fault, node: usize, duration: Time) {
        let count = self.nodes.len();
        match fault {
            Fault::Isolate => {
                for other in 0..count {
                    self.net.cut(node, other);
                    self.net.cut(other, node);
                }
            }
            Fault::OneWay => {
                let cuts_outgoing = self.fault_rng.chance(500);
                for other in 0..count {
                    if cuts_outgoing {
                        self.net.cut(node, other);
                    } else {
                        self.net.cut(other, node);
                    }
                }
            }
            Fault::CutLink => {
                let other = self.fault_rng.index(count);
                self.net.cut(node, other);
                if self.fault_rng.chance(700) {
                    self.net.cut(other, node);
                }
            }
            // `Fault::Split` divides the nodes into two random groups.
            _ => {
                let partition: Vec<bool> = (0..count).map(|_| self.fault_rng.chance(500)).collect();
                for a in 0..count {
                    for b in 0..count {
                        if partition[a] != partition[b] {
                            self.net.cut(a, b);
                        }
                    }
                }
            }
        }
        self.after(duration, Event::Fault(FaultEvent::HealNet));
    }
}
