//! Models the recovery target timeline. A standby fetches its upstream's history file when it connects, before it has
//! the WAL up to the fork. It then streams only along that timeline, and a promotion names it as the parent.

use crate::mutants::Mutant;
use crate::postgres::Data;
use crate::wal::WalPoint;
use crate::world::World;
use agent_core::cluster::FEATURE_LEVEL;

impl World {
    /// Returns the start of the timeline that the node aims at, unless it has entered it.
    pub fn later_timeline(&self, node: usize) -> Option<WalPoint> {
        let (data, (data_id, branch)) = (self.nodes[node].server.data?, self.nodes[node].target_timeline?);
        let is_later =
            data.id == data_id && self.wal.timeline(branch) > self.wal.timeline(data.position.branch);
        is_later.then(|| WalPoint {
            branch,
            lsn: self.wal.start(branch),
        })
    }

    /// Fetches the history of an upstream at `remote`. Returns whether the standby can stream from it.
    pub fn fetch_history(&mut self, node: usize, remote: WalPoint) -> bool {
        // Earlier releases have this fault, and other mutants must be caught for their own.
        let is_modeled = self.raft.newest().level >= FEATURE_LEVEL
            && matches!(self.mutant, None | Some(Mutant::LaterTimelineKept))
            && !self.wal.has_ungranted_wal(remote);
        let data = self.nodes[node]
            .server
            .data
            .filter(|data| data.position.branch != remote.branch);
        let Some(data) = data.filter(|_| is_modeled) else {
            return true;
        };
        if self
            .later_timeline(node)
            .is_some_and(|target| !self.wal.contains(remote, target))
        {
            return false;
        }
        self.nodes[node].target_timeline = Some((data.id, remote.branch));
        self.nodes[node].server.data = Some(Data {
            newest_timeline: data.newest_timeline.max(self.wal.timeline(remote.branch)),
            ..data
        });
        true
    }

    pub fn forget_later_timelines(&mut self, node: usize) {
        if self.later_timeline(node).is_some() {
            self.coverage
                .count("a standby forgot a timeline that it had not entered");
            self.kill_server(node);
            self.nodes[node].target_timeline = None;
            self.record(node, agent_decide::node::Outcome::TimelinesForgotten);
        }
    }

    pub fn check_true_history(&mut self, node: usize) {
        if let Some(target) = self.later_timeline(node) {
            let timeline = self.wal.timeline(target.branch);
            self.violation(&format!(
                "n{} writes a false history: it never entered timeline {timeline}",
                node + 1
            ));
        }
    }
}
