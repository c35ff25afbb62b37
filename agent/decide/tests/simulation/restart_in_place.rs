//! Simulates a primary that restarts within its epoch.
//!
//! After the shutdown, the agent checks its lease, starts the server and waits for a checkpoint. Any fault can occur
//! between these stages, so the server can start after its fence.

use crate::clock::{MS, Time};
use crate::event::Timer;
use crate::jobs::Job;
use crate::mutants::Mutant;
use crate::postgres::{RunState, Step};
use crate::world::World;
use agent_core::ids::Epoch;
use agent_decide::node::{Conf, NodeAction, Outcome};
use pg_formats::ControlState;

/// What the job is waiting for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Stage {
    Shutdown,
    Start,
    Checkpoint,
}

impl World {
    /// Continues `job`, a restart in place, after its current stage.
    pub fn continue_restart(&mut self, node: usize, mut job: Job) {
        let NodeAction::RestartInPlace {
            epoch,
            switchover,
            conf,
        } = job.action.clone()
        else {
            return;
        };
        let reading = self.reading(node);
        let holder = self.agent(node).holder.as_ref();
        let has_lease = holder.is_some_and(|it| it.is_valid(reading) && it.epoch() == epoch);
        let server = &self.nodes[node].server;
        let is_shut_down = server.run == RunState::Down
            && server.data.is_some_and(|data| {
                data.state == ControlState::ShutDown && self.state(node).was_granted_with(Some(data.id))
            });
        let (delay, next) = match job.stage {
            Stage::Shutdown if has_lease && is_shut_down => (self.draw_duration(MS, 400 * MS), Stage::Start),
            Stage::Start if is_shut_down => (self.start_primary(node, epoch, conf), Stage::Checkpoint),
            Stage::Checkpoint if server.run == RunState::Primary => {
                self.coverage.count("a primary was restarted within its epoch");
                self.agent(node).conf = Some(conf);
                self.record(node, Outcome::RestartedInPlace(switchover));
                self.report(node);
                return self.wake_node_loop(node);
            }
            _ => return self.fence(node, epoch, "the restart in place failed"),
        };
        let token = job.token;
        job.stage = next;
        self.agent(node).job = Some(job);
        self.agent_after(node, delay, Timer::JobDone { token });
    }

    /// Starts the server as a primary. Returns how long the agent waits for its checkpoint.
    fn start_primary(&mut self, node: usize, epoch: Epoch, mut conf: Conf) -> Time {
        conf.refuse_clients &= self.mutant != Some(Mutant::RestartAdmitsClients);
        self.perform_start(node, conf);
        let server = &mut self.nodes[node].server;
        (server.run, server.epoch, server.is_resuming) = (RunState::Primary, epoch, true);
        // Sessions wait for standbys only once the checkpointer has told them to.
        server.commits_wait = false;
        server
            .data
            .iter_mut()
            .for_each(|data| data.state = ControlState::InProduction);
        let agent = self.agent(node);
        (agent.opening, agent.marking) = (None, None);
        self.record(node, Outcome::ClientGate(None));
        self.commit_locally(node);
        // The shutdown checkpoint has recorded the timeline, even if the promotion's checkpoint had not.
        self.on_server(node, Step::Checkpointed);
        self.server_after(node, 0, Step::Tick);
        let delay = self.draw_duration(MS, 200 * MS);
        self.server_after(node, delay, Step::CheckpointerReloads);
        match self.mutant {
            Some(Mutant::RestartSkipsCheckpoint) => 1,
            _ => delay + 1,
        }
    }
}
