//! Simulates clusters with two agent versions. Some agents start on the previous version. They are upgraded one by one,
//! and sometimes downgraded again.
//!
//! The previous version knows neither data directory IDs nor feature levels (the protocol version that all agents
//! understand), and cannot read the commands that depend on them.

use crate::clock::{MS, Time};
use crate::event::Event;
use crate::faults::FaultEvent;
use crate::world::World;
use agent_core::cluster::Release;
use agent_core::view::PgObservation;
use pg_formats::TimelineId;

/// How long a report stays valid.
const REPORT_VALIDITY: Time = 3_000 * MS;

impl World {
    /// Schedules the upgrades of the old agents, one after another at random intervals.
    pub fn plan_upgrades(&mut self) {
        let old: Vec<usize> = (0..self.nodes.len())
            .filter(|node| self.nodes[*node].runs_old_version)
            .collect();
        if old.is_empty() {
            return;
        }
        self.coverage.count("runs with agents of two versions");
        let interval: Time = self.rng.between(50, 2_500) * MS;
        let mut at = self.plan.faults_from + self.rng.below(3_000) * MS;
        for node in old {
            self.after(at, Event::Fault(FaultEvent::Upgrade { node }));
            at += self.rng.between(interval / 4, interval);
            // In 300 of 1,000 cases, the agent is downgraded and later upgraded again.
            if self.rng.chance(300) {
                self.after(at, Event::Fault(FaultEvent::Downgrade { node }));
                at += self.rng.below(500) * MS;
                let again = at + self.rng.between(500, 5_000) * MS;
                self.after(again, Event::Fault(FaultEvent::Upgrade { node }));
            }
        }
    }

    /// Restarts the agent on the new version, after a random downtime, if it still runs the old one.
    pub fn upgrade(&mut self, node: usize) {
        // Other agents rely on a node's recent reports, so after a downgrade the operator waits for them to expire
        // before the next upgrade.
        if self
            .nodes
            .iter()
            .any(|it| it.downgraded_at.is_some_and(|at| self.now < at + REPORT_VALIDITY))
        {
            self.after(REPORT_VALIDITY, Event::Fault(FaultEvent::Upgrade { node }));
            return;
        }
        if std::mem::take(&mut self.nodes[node].runs_old_version) {
            self.trace(|| format!("--- n{} is upgraded", node + 1));
            let delay = self.rng.mostly_short(20, 500) * MS;
            self.crash_agent(node, delay);
        }
    }

    /// Downgrades an agent, unless all agents have been upgraded: from then on the feature level may rise.
    pub fn downgrade(&mut self, node: usize) {
        let others_run_old_version =
            (0..self.nodes.len()).any(|other| other != node && self.nodes[other].runs_old_version);
        if others_run_old_version && !self.nodes[node].runs_old_version && !self.healed {
            self.coverage.count("an upgraded agent was downgraded");
            self.trace(|| format!("--- n{} is downgraded to the previous version", node + 1));
            self.nodes[node].runs_old_version = true;
            self.nodes[node].downgraded_at = Some(self.now);
            let delay = self.rng.mostly_short(20, 500) * MS;
            self.crash_agent(node, delay);
        }
    }

    /// Checks that the agent's version can read every Raft log entry up to the index `last_index`. `new_entries` lists
    /// the entries that only the new version understands.
    pub fn check_readable(&mut self, node: usize, last_index: usize) {
        if !self.nodes[node].runs_old_version {
            return;
        }
        let unreadable = self
            .raft
            .new_entries
            .iter()
            .copied()
            .find(|entry| *entry <= last_index);
        if let Some(entry) = unreadable {
            self.violation(&format!(
                "n{} has to apply entry {entry}, which its version does not know",
                node + 1
            ));
        }
    }

    /// Removes the fields that the previous version does not observe, if the node runs that version.
    pub fn filter_for_version(&self, node: usize, mut observation: PgObservation) -> PgObservation {
        if self.nodes[node].runs_old_version {
            observation.data = None;
            observation.diverged = None;
            observation.unrecovered = false;
        }
        observation
    }

    /// Adapts a node's release (its reply to the coordinator before a failover) to the fields that its agent version
    /// reports.
    pub fn release_for_version(&self, node: usize, release: Release) -> Release {
        // Only the new version reports the newest timeline that the node knows, from its data directory or from its
        // agent's record of a divergence. In that record, 0 means none.
        let diverged = self.nodes[node]
            .agent
            .as_ref()
            .map(|agent| agent.diverged_timeline);
        let on_disk = self.nodes[node].server.data.map(|data| data.newest_timeline);
        let newest = on_disk.max(diverged.filter(|number| *number > 0)).map(TimelineId);
        match self.nodes[node].runs_old_version {
            true => Release::at(release.position),
            false => Release {
                newest_timeline: newest,
                ..release
            },
        }
    }
}
