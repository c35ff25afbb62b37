//! Simulates STONITH, in which a failed primary's machine is powered off before a failover.
//!
//! The coordinator (the part of the Raft leader that decides on failovers) requests the power-off with `turn_off`.
//! After a random delay, `finish_turn_off` applies the outcome, because the fence device is slow and sometimes broken.
//! In both, `by` is the index of the coordinator's node, and `epoch` identifies the failed primary's term.

use crate::clock::MS;
use crate::event::Event;
use crate::faults::FaultEvent;
use crate::final_check::FinalCheck;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{Command, StonithMode, StonithProof};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_decide::cluster::StonithProgress;

impl World {
    /// Makes the cluster require STONITH before a failover.
    pub fn with_stonith(mut self) -> World {
        self.plan.settings.stonith = StonithMode::Required;
        self.plan.settings.stonith_pause_ms = 300;
        self
    }

    /// Starts an attempt by the coordinator on `by` to power off `target`.
    pub fn turn_off(&mut self, by: usize, target: NodeId, epoch: Epoch) {
        // Record that an attempt is running. Keep the count of earlier attempts if they were for the same epoch.
        let memory = &mut self.agent(by).coordinator.stonith;
        let tries = memory
            .as_ref()
            .filter(|progress| progress.epoch == epoch)
            .map_or(0, |progress| progress.tries);
        *memory = Some(StonithProgress {
            epoch,
            tries,
            ended: None,
            failure: None,
        });
        let max_ms = if self.device_is_reliable() { 500 } else { 4_000 };
        let duration = self.rng.between(100, max_ms) * MS;
        let target = index(target);
        self.after(
            duration,
            Event::Fault(FaultEvent::TurnedOff { by, target, epoch }),
        );
    }

    /// The device is fast and always works once the random faults have ended, and during the run's final failover
    /// check.
    fn device_is_reliable(&self) -> bool {
        self.healed || matches!(self.final_check, FinalCheck::Running { .. })
    }

    /// Completes a power-off attempt on the node with index `target`. If the device works, the machine goes off for a
    /// while, and the coordinator proposes the proof of that to Raft.
    pub fn finish_turn_off(&mut self, by: usize, target: usize, epoch: Epoch) {
        // An unreliable device works in 600 of 1,000 attempts.
        let works = self.device_is_reliable() || self.rng.chance(600);
        if works {
            self.trace(|| format!("--- n{} powers off n{}", by + 1, target + 1));
            self.kill_server(target);
            let downtime = self.rng.between(30, 3_000) * MS;
            self.stop_agent(target);
            self.after(downtime, Event::Fault(FaultEvent::PoweredOn { node: target }));
        }
        // The requesting coordinator may have died or frozen in the meantime. Another one then retries.
        let requester_running = self.nodes[by].agent.is_some() && !self.nodes[by].frozen && by != target;
        if !requester_running {
            if self.nodes[by].agent.is_some() {
                self.agent(by).coordinator.stonith = None;
            }
            return;
        }
        // Report the outcome to the coordinator.
        let now = self.nodes[by].clock.mono(self.now);
        if let Some(progress) = &mut self.agent(by).coordinator.stonith {
            progress.tries += 1;
            progress.ended = Some(now);
            progress.failure = (!works).then(|| "the device is broken".to_owned());
        }
        if works {
            let proof = StonithProof {
                epoch,
                node: id(target),
                by: format!("n{}", by + 1),
                device: "a device".to_owned(),
                // A fence agent's status action exits with 2 if the machine is off.
                exit_code: Some(2),
                output: String::new(),
                began: WallTime(0),
                at: WallTime(0),
            };
            let proof = Box::new(proof);
            self.propose(by, Command::RecordStonith { request: None, proof });
        }
        self.coordinate_soon(by);
    }
}
