//! Tracks the *stranded* nodes that a member hears: those that reach no Raft leader, and so send their reports to all
//! other members. The member lists them in its own report, from which `leadership` learns who could do better.

use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// A node whose reports have reached no Raft leader for this long is stranded.
pub const STRANDED_AFTER: Duration = Duration::from_secs(2);
/// Older reports prove no link.
pub(super) const LINK_MAX_AGE: Duration = Duration::from_millis(1_500);
/// After an election, nodes may report to the wrong member for this long.
const ELECTION_GRACE: Duration = Duration::from_millis(500);

/// The reports that a node other than the Raft leader has received, by sender.
#[derive(Debug, Clone, Default)]
pub struct StrandedNodes(BTreeMap<NodeId, Heard>);

/// The arrival times of an uninterrupted series of reports.
#[derive(Debug, Clone, Copy)]
struct Heard {
    first: MonoTime,
    last: MonoTime,
}

impl Heard {
    fn continues(self, now: MonoTime) -> bool {
        now.since(self.last) <= LINK_MAX_AGE
    }

    fn is_stranded(self, now: MonoTime) -> bool {
        self.continues(now) && self.last.since(self.first) >= ELECTION_GRACE
    }
}

impl StrandedNodes {
    pub fn record(&mut self, node: NodeId, now: MonoTime) {
        let earlier = self.0.get(&node).filter(|heard| heard.continues(now));
        let first = earlier.map_or(now, |heard| heard.first);
        self.0.insert(node, Heard { first, last: now });
    }

    /// Call this while this node reaches no leader either.
    pub fn clear(&mut self) {
        self.0.clear();
    }

    #[must_use]
    pub fn list(&self, now: MonoTime) -> BTreeSet<NodeId> {
        let stranded = self.0.iter().filter(|(_, heard)| heard.is_stranded(now));
        stranded.map(|(node, _)| *node).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_stranded_while_its_reports_keep_arriving() {
        let mut nodes = StrandedNodes::default();
        let is_listed = [0, 400, 800, 5_000].map(|ms| {
            nodes.record(NodeId(1), MonoTime(ms));
            !nodes.list(MonoTime(ms)).is_empty()
        });
        assert_eq!(is_listed, [false, false, true, false]);
    }
}
