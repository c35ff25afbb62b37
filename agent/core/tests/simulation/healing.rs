//! The end of a run: after the last fault, the cluster must converge to a healthy state.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::exam::Exam;
use crate::faults::Trouble;
use crate::postgres::Run;
use crate::raft::{id, index};
use crate::world::World;
use agent_core::cluster::{Command, RestartAct, SyncMode, SyncSite};
use agent_core::time::WallTime;

/// How long the operator waits before intervening, for example by accepting data loss.
const HOPES: Time = 20_000 * MS;

impl World {
    /// Ends all faults. From here on, the cluster must recover automatically.
    pub fn heal_all(&mut self) {
        self.note(|| "--- healed".to_owned());
        self.healed = true;
        self.misrouted_until = 0;
        self.net.heal();
        self.net.find_all();
        self.doomed = None;
        // Time limits for work that a fault has delayed start now.
        let now = self.now;
        for node in 0..self.nodes.len() {
            self.thaw(node);
            let it = &mut self.nodes[node];
            it.slow_until = 0;
            it.lag_until = it.lag_until.min(now);
            it.server.hung_until = it.server.hung_until.min(now);
            it.starved_until = 0;
            it.unending_until = it.unending_until.min(now);
            self.upgrade(node);
            if self.nodes[node].agent.is_none() {
                self.start_agent(node);
            }
        }
    }

    pub fn look_whether_whole(&mut self) {
        self.after(200 * MS, Event::Converged);
        if matches!(self.exam, Exam::Running { .. }) {
            return;
        }
        self.finish_voters();
        if self.raft.newest().pause.is_some() {
            self.on_trouble(Trouble::Resume);
        }
        for node in self.raft.newest().maintenance.clone() {
            self.on_trouble(Trouble::MaintenanceOff { node: index(node) });
        }
        if !self.why_not_whole().is_empty() {
            self.checks.whole_at = None;
            self.override_tags();
            self.last_resort();
            return;
        }
        if self.acknowledges_commits() && !self.begin_exam() {
            self.done = true;
        }
    }

    /// The cluster waits for an operator if only nodes that their tags exclude could take over. The operator follows the
    /// hints in `pgctl explain`.
    fn override_tags(&mut self) {
        let state = self.raft.newest().clone();
        let Some(holder) = state
            .holder
            .map(index)
            .filter(|_| self.mutant.is_none() && self.now > self.plan.horizon + HOPES)
        else {
            return;
        };
        let ineligible = self.ineligible_nodes();
        // A node that could not replay the WAL of its grant is not promoted again.
        let position = self.usable(holder).map(|data| self.wal.position(data.place));
        let damaged = (position < state.granted_at).then_some(holder);
        let excluded: Vec<usize> = ineligible.iter().copied().chain(damaged).collect();
        if self.nodes[holder].server.run != Run::Primary && !self.can_do_without(&excluded) {
            for node in ineligible {
                self.tally
                    .count("an operator had to make a node eligible for promotion");
                self.make_eligible(node);
            }
            return;
        }
        let synchronous = |node: usize| {
            state.settings.sync_mode == SyncMode::Async
                || state
                    .sync_rule()
                    .is_some_and(|rule| rule.members.contains(&id(node)))
                || (state.settings.sync_site == SyncSite::Other && state.may_be_waited_for(id(node)))
        };
        let has_target = (0..self.plan.data_nodes())
            .any(|node| node != holder && !ineligible.contains(&node) && synchronous(node));
        let hands_over = state
            .restart
            .as_ref()
            .is_some_and(|order| !order.in_place && order.turn == Some(id(holder)));
        if hands_over && !has_target {
            self.tally
                .count("an operator canceled a restart that had no switchover target");
            let command = Command::Restart {
                request: Some(self.request()),
                act: RestartAct::End {
                    why: "canceled".to_owned(),
                },
                at: self.wall(),
            };
            self.operator(command);
        }
    }

    /// If the remaining disks may lack acknowledged commits, the promotion gate correctly stays blocked, and the
    /// operator accepts the loss. In all other cases the cluster must recover unaided.
    fn last_resort(&mut self) {
        let state = self.raft.newest().clone();
        let serves = |holder: usize| self.nodes[holder].server.run == Run::Primary;
        if state.holder.is_none_or(|holder| serves(index(holder)))
            || state.failover_order.is_some()
            || self.can_do_without(&[])
        {
            self.helpless_since = None;
            return;
        }
        let since = *self.helpless_since.get_or_insert(self.now);
        if self.now - since < HOPES {
            return;
        }
        self.helpless_since = None;
        let usable = |node: &usize| Some((self.wal.position(self.usable(*node)?.place), *node));
        // A failover to the current lease holder is rejected, even if it has the most advanced remaining data.
        let others = (0..self.nodes.len()).filter(|node| state.holder != Some(id(*node)));
        let Some((_, to)) = others.filter_map(|node| usable(&node)).max() else {
            self.tally
                .count("nothing was left but an older copy on the holder");
            self.done = true;
            return;
        };
        self.tally.count("an operator had to accept a loss");
        let request = self.request();
        self.operator(Command::OrderFailover {
            request,
            to: id(to),
            accept_data_loss: true,
            at: WallTime(0),
        });
    }
}
