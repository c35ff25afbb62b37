//! Simulates an agent's long operations, or jobs: copies, rewinds, reloads, promotions and shutdowns.
//!
//! Each node runs one job at a time. `begin_job` draws its duration and sets a timer. When the timer fires, `job_done`
//! applies the job's effect to the simulated server and to the agent's memory, or records that it failed.
//!
//! An epoch is one term of a primary. To fence a server is to kill it. An in-place restore (`RestoreInPlace`) replaces
//! the node's data with a backup, and is then either reverted (`PutBack`) or kept (`KeepRestored`). `SetDataAside`
//! renames the data directory so that a new copy can be made.

use crate::clock::MS;
use crate::event::Timer;
use crate::postgres::{CommitOrigin, Data, RunState, Step};
use crate::raft::{id, index};
use crate::restart_in_place::Stage;
use crate::tasks::SOURCE;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::Replica;
use agent_core::ids::Epoch;
use agent_core::view::Upstream;
use agent_decide::node::{CopySource, DataState, NodeAction, Outcome};
use pg_formats::ControlState;

/// A long operation that excludes all others on its node.
#[derive(Debug)]
pub struct Job {
    /// Matches the job with its `Timer::JobDone`.
    pub token: u64,
    pub action: NodeAction,
    /// The server's generation (its count of starts and exits) when the job started.
    pub generation: u64,
    /// The progress of a promotion once its current step has ended.
    pub progress: Option<agent_decide::node::PromotionProgress>,
    /// The node that the job copies from, and the generation of that node's server.
    source: Option<(usize, u64)>,
    /// The progress of a restart in place.
    pub stage: Stage,
}

impl Job {
    /// Returns whether the job creates a data directory by copy or restore.
    pub fn is_copy(&self) -> bool {
        matches!(self.action, NodeAction::Copy { .. } | NodeAction::Restore { .. })
    }
}

/// The end of WAL after `initdb`.
const START_LSN: u64 = 1 << 24;

impl World {
    /// Records where the node's data ends, for the simulator's checks.
    fn record_replaced_data(&mut self, node: usize) {
        if let Some(before) = self.nodes[node].server.data {
            let replica = Replica {
                node: id(node),
                data: Some(before.id),
            };
            self.checks.rewound.push((replica, before.position));
        }
    }

    /// Returns the name of the job that is modifying the data directory, if any.
    pub fn busy_with_data(&self, node: usize) -> Option<&'static str> {
        let job = self.nodes[node].agent.as_ref()?.job.as_ref()?;
        match job.action {
            NodeAction::CreateDatabase => Some("initdb"),
            NodeAction::Copy { .. } => Some("base backup"),
            NodeAction::Rewind { .. } => Some("rewind"),
            NodeAction::Restore { .. } => Some("restore"),
            NodeAction::RestoreInPlace { .. } => Some("restore in place"),
            NodeAction::PutBack { .. } => Some("reverting the restore"),
            _ => None,
        }
    }

    /// Starts `action` as the node's job, and schedules its completion after a simulated duration.
    pub fn begin_job(&mut self, node: usize, action: NodeAction) {
        let mut source = None;
        let delay = match &action {
            NodeAction::CreateDatabase => self.rng.between(100, 400) * MS,
            NodeAction::Copy { from, .. } | NodeAction::Rewind { from, .. } => {
                source = Some(self.node_and_generation_of(from));
                if matches!(action, NodeAction::Rewind { .. }) {
                    // Until the rewind succeeds, the data directory is unusable, also after an agent restart.
                    let broken = DataState {
                        broken: true,
                        ..DataState::default()
                    };
                    self.record(node, Outcome::RewindBegan);
                    self.record(node, Outcome::Stored(broken));
                }
                self.draw_duration(100 * MS, self.plan.longest_copy)
            }
            NodeAction::Restore { .. } => self.draw_duration(100 * MS, self.plan.longest_copy),
            NodeAction::SetDataAside { source: from, .. } => {
                source = Some(self.node_and_generation_of(from));
                self.rng.between(1, 10) * MS
            }
            NodeAction::RestoreInPlace {
                id, round, target, ..
            } => {
                self.begin_restore(node, id, *round, target);
                self.draw_duration(100 * MS, self.plan.longest_copy)
            }
            // Here and below, `+ 1` makes the job end just after the server's own step.
            NodeAction::Configure { conf, .. } => self.reload_server(node, conf) + 1,
            NodeAction::Promote { .. } => 0,
            NodeAction::Shutdown { epoch } | NodeAction::RestartInPlace { epoch, .. } => {
                let epoch = *epoch;
                let server = &mut self.nodes[node].server;
                server.run = RunState::Stopping;
                server.waiting.clear();
                let delay = self.draw_duration(15 * MS, 300 * MS);
                self.server_after(node, delay, Step::Stopped { epoch });
                delay + 1
            }
            NodeAction::StopDiverged { .. }
            | NodeAction::ForgetLaterTimelines
            | NodeAction::Stop
            | NodeAction::Restart => self.rng.between(10, 60) * MS,
            // All other jobs are short.
            _ => self.rng.between(1, 10) * MS,
        };
        self.tickets += 1;
        let token = self.tickets;
        let generation = self.nodes[node].server.generation;
        self.agent(node).job = Some(Job {
            token,
            action,
            generation,
            source,
            stage: Stage::Shutdown,
            progress: None,
        });
        self.agent_after(node, delay, Timer::JobDone { token });
    }

    /// Applies the effect of the job `token`. Most jobs fail or have no effect if the server has started or exited
    /// meanwhile.
    pub fn job_done(&mut self, node: usize, token: u64) {
        if self.agent(node).job.as_ref().is_none_or(|job| job.token != token) {
            return;
        }
        let Some(job) = self.agent(node).job.take() else {
            return;
        };
        if matches!(job.action, NodeAction::RestartInPlace { .. }) {
            return self.continue_restart(node, job);
        }
        if matches!(job.action, NodeAction::Promote { .. }) {
            return self.continue_promotion(node, job);
        }
        let stops_server = job.action.stops_server();
        let same_server = self.nodes[node].server.generation == job.generation;
        let is_from_standby = job
            .source
            .is_some_and(|(from, _)| from == SOURCE || self.state(node).holder != Some(id(from)));
        let copy_source = is_from_standby.then_some(CopySource::Standby);
        match job.action {
            NodeAction::CreateDatabase => {
                // Start the WAL on timeline 1, which has no parent.
                let branch = self.wal.begin(1, None);
                let id = self.allocate_data_id(node);
                self.nodes[node].server.data = Some(Data {
                    id,
                    position: WalPoint {
                        branch,
                        lsn: START_LSN,
                    },
                    control_timeline: 1,
                    state: ControlState::ShutDown,
                    newest_timeline: 1,
                    unrecovered: false,
                    diverged: false,
                });
            }
            NodeAction::Copy { epoch, .. } => match self.source_data(node, job.source) {
                Some(data) if same_server && self.nodes[node].server.data.is_none() => {
                    self.coverage.count("a data directory was copied");
                    let id = self.allocate_data_id(node);
                    self.nodes[node].server.data = Some(Data {
                        id,
                        ..World::as_copied(data)
                    });
                    self.record_new_data(node, epoch, false, Outcome::Copied(copy_source));
                }
                _ => {
                    self.coverage.count("a copy was interrupted");
                    self.record(node, Outcome::CopyFailed(copy_source));
                    self.record(node, Outcome::JobFailed);
                }
            },
            NodeAction::Rewind { epoch, .. } => match self.source_data(node, job.source) {
                Some(data) if same_server => {
                    self.record_replaced_data(node);
                    let id = self.allocate_data_id(node);
                    self.nodes[node].server.data = Some(Data {
                        id,
                        state: ControlState::InArchiveRecovery,
                        ..data
                    });
                    self.record_new_data(node, epoch, true, Outcome::Rewound);
                }
                _ => self.record(node, Outcome::JobFailed),
            },
            NodeAction::Restore { backup, epoch } => match self.restored(&backup) {
                Some(data) if same_server && self.nodes[node].server.data.is_none() => {
                    self.coverage.count("a backup was restored");
                    let id = self.allocate_data_id(node);
                    self.nodes[node].server.data = Some(Data { id, ..data });
                    self.record_new_data(node, epoch, true, Outcome::Copied(Some(CopySource::Repository)));
                }
                _ => {
                    self.coverage.count("a copy was interrupted");
                    self.record(node, Outcome::CopyFailed(Some(CopySource::Repository)));
                    self.record(node, Outcome::JobFailed);
                }
            },
            NodeAction::RestoreInPlace { .. } => self.finish_restore(node),
            NodeAction::PutBack { .. } => self.revert_restore(node),
            NodeAction::KeepRestored { .. } => self.keep_restored(node),
            // A requested reinitialization advances by one step, if its source is available.
            NodeAction::SetDataAside { .. }
                if self.reinit_is_due(node) && self.source_data(node, job.source).is_some() =>
            {
                self.reinitialize(node)
            }
            // Keep the data until a source to copy from is available.
            NodeAction::SetDataAside { .. }
                if self.nodes[node].server.run == RunState::Down
                    && self.source_data(node, job.source).is_some() =>
            {
                self.record_replaced_data(node);
                self.nodes[node].server.data = None;
                self.forget_lineage(node);
            }
            NodeAction::Configure { conf, .. } if same_server => self.agent(node).conf = Some(conf),
            NodeAction::Stop | NodeAction::Restart | NodeAction::AbortShutdown if same_server => {
                self.kill_server(node)
            }
            NodeAction::ForgetLaterTimelines if same_server => self.forget_later_timelines(node),
            NodeAction::StopDiverged { epoch, .. } => {
                if same_server {
                    self.kill_server(node);
                }
                self.record(node, Outcome::FoundDiverged(epoch));
                self.store_lineage(node, None);
            }
            // A shutdown takes effect in `shut_down`. A job whose condition above has failed has no effect.
            _ => {}
        }
        if stops_server && self.nodes[node].server.run == RunState::Down {
            self.record(node, Outcome::StoppedByAgent);
        }
        self.report(node);
        self.wake_node_loop(node);
    }

    /// Completes a clean shutdown of the primary of `epoch`. Its agent then confirms the stop, or fences the server if
    /// processes remain.
    pub fn shut_down(&mut self, node: usize, epoch: Epoch) {
        // A lease holder can be stopped before its promotion. A server in recovery writes no WAL.
        let data = self.nodes[node].server.data;
        let (end, state) = match data.is_some_and(|data| data.state == ControlState::InArchiveRecovery) {
            true => (None, ControlState::ShutDownInRecovery),
            false => (self.write_shutdown_checkpoint(node), ControlState::ShutDown),
        };
        let all_processes_exited = self.try_kill_server(node);
        if !all_processes_exited {
            // The server writes nothing more, even though some processes remain.
            self.nodes[node].server.serves_until = Some(self.reading(node));
            self.stop_responding_at_deadline(node);
        }
        if let Some(data) = &mut self.nodes[node].server.data {
            data.state = state;
        }
        let clean_end = end.map(|point| self.wal.position(point));
        // Only an agent that is running, and is still waiting for this shutdown, reacts to it.
        let is_shutdown = |job: &Job| matches!(job.action, NodeAction::Shutdown { .. });
        let agent = self.nodes[node]
            .agent
            .as_ref()
            .filter(|_| !self.nodes[node].frozen);
        if !agent.is_some_and(|agent| agent.job.as_ref().is_some_and(is_shutdown)) {
            return;
        }
        if all_processes_exited {
            // The receipt is the agent's confirmation that its server has stopped.
            self.issue_receipt(node, epoch, clean_end);
        } else {
            self.fence(node, epoch, "processes remain after the shutdown");
        }
    }

    /// Writes a last record of 100 bytes, which the WAL senders send before they exit.
    fn write_shutdown_checkpoint(&mut self, node: usize) -> Option<WalPoint> {
        // `commit` needs a running primary. With `commits_wait`, it does not acknowledge the record like a client's.
        self.nodes[node].server.run = RunState::Primary;
        let previous_commits_wait = std::mem::replace(&mut self.nodes[node].server.commits_wait, true);
        let end = self.commit(node, 100, CommitOrigin::FirstOfEpoch(Epoch(0)));
        self.nodes[node].server.commits_wait = previous_commits_wait;
        end
    }

    /// Returns the upstream's node and its server's current generation. An `outside` upstream belongs to the cluster
    /// that this one follows. It gets the pseudo node index `SOURCE`, whose generation is not used.
    fn node_and_generation_of(&self, upstream: &Upstream) -> (usize, u64) {
        if upstream.outside {
            return (SOURCE, 0);
        }
        let from = upstream_node(upstream);
        (from, self.nodes[from].server.generation)
    }

    /// Returns the data of a copy's source, if the same server is still running and `node` can log in to it.
    fn source_data(&self, node: usize, source: Option<(usize, u64)>) -> Option<Data> {
        let (from, generation) = source?;
        if from == SOURCE {
            return self.source_cluster_data();
        }
        let server = &self.nodes[from].server;
        let runs = matches!(server.run, RunState::Primary | RunState::Standby);
        let serves = runs && server.generation == generation && self.net.reaches(node, from, self.now);
        let logs_in = self.accepts_password(from, &self.state(node).secrets.replication_password);
        server.data.filter(|_| serves && logs_in)
    }

    /// Records a job that has put the node's data into the timeline history of the primary of `epoch`.
    fn record_new_data(&mut self, node: usize, epoch: Epoch, needs_wal: bool, outcome: Outcome) {
        let stored = DataState {
            lineage: Some(epoch),
            broken: false,
            rewound: needs_wal,
        };
        for outcome in [Outcome::Stored(stored), outcome, Outcome::JobSucceeded] {
            self.record(node, outcome);
        }
    }

    /// Forgets which timeline history the node's data belongs to, because the data is being replaced.
    pub fn forget_lineage(&mut self, node: usize) {
        self.record(node, Outcome::DataSetAside);
        self.store_lineage(node, None);
    }
}

/// Returns the index of the node that `upstream` names. Hosts are called `n1`, `n2` and so on.
fn upstream_node(upstream: &Upstream) -> usize {
    let number: u64 = upstream
        .host
        .trim_start_matches('n')
        .parse()
        .expect("a host name of the form nN");
    index(agent_core::ids::NodeId(number))
}
