//! Decides whether this agent's state directory is a clone, such as that of a copied virtual machine, based on the
//! other agents' replies. Performs no I/O.
//!
//! Each reply contains *sightings*: the last status report that the replying agent has seen from each member, and
//! whether that member may still hold the lease (the permission to be primary).
//!
//! The start is refused if another agent runs with this node's ID, or if a member has seen a newer state of this node
//! than the directory contains. Otherwise, the wait depends on how this start relates to the previous one (`Start`):
//!
//! * After a `Restart` during the same boot, or if the previous agent was too old to record its location
//!   (`Unrecorded`), the agent starts at once.
//! * After a `Reboot`, it waits until the previous agent is silent and holds no lease.
//! * After a `Move`, in which the directory, the machine or the address has changed, it also needs replies from enough
//!   members, and must reach itself at its own address.

use super::location::Start;
use proto::peer::{HelloReply, Sighting};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Agents report four times a second. After this much silence, the previous agent of a node counts as stopped.
const QUIET_PERIOD: Duration = Duration::from_secs(3);
/// Reports that keep arriving for this long come from a running agent, rather than from a delayed connection.
const STILL_REPORTING: Duration = Duration::from_secs(9);

/// The reason why a state directory must no longer be used.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Conflict {
    #[error("another agent with the same node ID is running at {address}")]
    Duplicate { address: String },
    /// The member named `witness`, which can be any kind of node, has seen a later report from this node ID.
    #[error("node \"{witness}\" has seen a newer state of this node than this state directory contains")]
    Outdated { witness: String },
}

/// The identity and state that this agent's state directory claims.
#[derive(Clone, Debug)]
pub(super) struct IdentityClaim {
    pub cluster_id: String,
    pub node_id: u64,
    /// The random number that identifies this agent process.
    pub start_id: u64,
    /// The highest incarnation (sequence number of an agent start) that this state directory can have reported.
    pub incarnation: u64,
    /// The index of the last entry in the local log.
    pub last_index: u64,
    /// The current and the previous address of this node.
    pub addresses: BTreeSet<String>,
    /// The number of members in the local state, including this node.
    pub members: usize,
}

/// The replies, by queried address.
pub(super) type Replies = BTreeMap<String, HelloReply>;

/// The result of one round of the clone check.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    Proceed,
    /// An agent of this node was active a moment ago. It may be this machine before a quick reboot.
    AwaitSilence,
    /// Too few members have replied to rule out that the original of this directory is in use.
    AwaitMembers,
    /// The advertised address does not lead to this agent, as on a clone whose configuration is unchanged.
    AwaitOwnAddress,
    Refuse(Conflict),
}

impl IdentityClaim {
    /// Returns the replies of the other members of this cluster.
    fn members<'a>(&self, replies: &'a Replies) -> impl Iterator<Item = &'a HelloReply> {
        let replies = replies.values();
        replies.filter(|reply| reply.cluster_id == self.cluster_id && reply.node_id != self.node_id)
    }

    /// Returns each other member's observations of this node.
    pub fn sightings<'a>(
        &self,
        replies: &'a Replies,
    ) -> impl Iterator<Item = (&'a HelloReply, &'a Sighting)> {
        self.members(replies).filter_map(|reply| {
            let sighting = reply.sightings.iter().find(|it| it.node_id == self.node_id)?;
            Some((reply, sighting))
        })
    }

    /// Finds proof that another copy of this state directory is in use, or has been.
    pub fn conflict(&self, replies: &Replies) -> Option<Conflict> {
        // Look for another process that claims this node's ID in this cluster.
        let duplicate = replies.iter().find(|(address, reply)| {
            let has_same_id = reply.cluster_id == self.cluster_id && reply.node_id == self.node_id;
            let is_other_process = reply.start_id != self.start_id;
            // An agent elsewhere that is still checking will find this one, and yield to it.
            let will_yield = !reply.raft_running && !self.addresses.contains(*address);
            has_same_id && is_other_process && !will_yield
        });
        if let Some((address, _)) = duplicate {
            let address = address.clone();
            return Some(Conflict::Duplicate { address });
        }
        // Look for a member that has seen a later start of this node, or a log index beyond the local log.
        let (witness, _) = self.sightings(replies).find(|(_, sighting)| {
            let report = sighting.report.as_ref();
            report.is_some_and(|it| it.incarnation > self.incarnation || it.applied > self.last_index)
        })?;
        let witness = witness.name.clone();
        Some(Conflict::Outdated { witness })
    }

    /// Decides whether the agent may start. `reporting_for` is how long the previous rounds have continuously ended in
    /// [`Verdict::AwaitSilence`].
    pub fn assess(&self, start: Start, replies: &Replies, reporting_for: Duration) -> Verdict {
        if let Some(conflict) = self.conflict(replies) {
            return Verdict::Refuse(conflict);
        }
        // An upgraded agent must take over its running primary before the lease expires, so it cannot wait for the old
        // agent's reports to age.
        if matches!(start, Start::Restart | Start::Unrecorded) {
            return Verdict::Proceed;
        }
        // After a reboot or a move, wait until the previous agent of this node has stopped reporting and has no lease.
        let recent_sighting = self.sightings(replies).find(|(_, sighting)| {
            let report = sighting.report.as_ref();
            report.is_some_and(|it| Duration::from_millis(it.age_ms) < QUIET_PERIOD)
        });
        if let Some((_, sighting)) = recent_sighting
            && reporting_for >= STILL_REPORTING
        {
            let address = sighting.peer.clone();
            return Verdict::Refuse(Conflict::Duplicate { address });
        }
        if recent_sighting.is_some() || self.sightings(replies).any(|(_, sighting)| sighting.holds_lease) {
            return Verdict::AwaitSilence;
        }
        if start == Start::Move {
            self.assess_move(replies)
        } else {
            Verdict::Proceed
        }
    }

    /// Applies the additional conditions for a directory that has moved.
    fn assess_move(&self, replies: &Replies) -> Verdict {
        let responding: BTreeSet<u64> = self.members(replies).map(|reply| reply.node_id).collect();
        // This node counts toward the majority.
        let has_majority = (responding.len() + 1) * 2 > self.members;
        // The Raft leader relays all reports, so one member that has a leader is as informative as a majority.
        if !has_majority && !self.members(replies).any(|reply| reply.has_leader) {
            return Verdict::AwaitMembers;
        }
        // A reply with this process's own `start_id` shows that the advertised address leads to this agent.
        if !replies.values().any(|reply| reply.start_id == self.start_id) {
            return Verdict::AwaitOwnAddress;
        }
        Verdict::Proceed
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::peer::LastReport;

    const LONG_AGO: LastReport = LastReport {
        age_ms: 60_000,
        incarnation: 4,
        applied: 100,
    };

    /// Assesses the claim of node 1 in a cluster of five. `replies` are keyed by address, and `reporting_for_s` is in
    /// seconds.
    fn assess(start: Start, replies: &[(&str, HelloReply)], reporting_for_s: u64) -> Verdict {
        let claim = IdentityClaim {
            cluster_id: "c".into(),
            node_id: 1,
            start_id: 77,
            incarnation: 4,
            last_index: 100,
            addresses: ["old".to_owned(), "new".to_owned()].into(),
            members: 5,
        };
        let replies = replies
            .iter()
            .map(|(at, reply)| ((*at).to_owned(), reply.clone()));
        claim.assess(start, &replies.collect(), Duration::from_secs(reporting_for_s))
    }

    fn agent(node_id: u64) -> HelloReply {
        HelloReply {
            cluster_id: "c".into(),
            node_id,
            name: format!("n{node_id}"),
            start_id: 5,
            ..HelloReply::default()
        }
    }

    /// Returns a reply from node 2, which has seen `report` from node 1 at the address `old`.
    fn member_with(report: LastReport, holds_lease: bool) -> [(&'static str, HelloReply); 1] {
        let sighting = Sighting {
            node_id: 1,
            peer: "old".into(),
            report: Some(report),
            holds_lease,
        };
        let reply = HelloReply {
            has_leader: true,
            sightings: vec![sighting],
            ..agent(2)
        };
        [("n2", reply)]
    }

    fn duplicate(address: &str) -> Verdict {
        Verdict::Refuse(Conflict::Duplicate {
            address: address.into(),
        })
    }

    #[test]
    fn refuses_if_the_original_responds() {
        for start in [Start::Unrecorded, Start::Reboot, Start::Move] {
            assert_eq!(assess(start, &[("old", agent(1))], 0), duplicate("old"));
        }
        let running = HelloReply {
            raft_running: true,
            ..agent(1)
        };
        assert_eq!(
            assess(Start::Reboot, &[("other", running)], 0),
            duplicate("other")
        );
    }

    #[test]
    fn ignores_itself_other_clusters_and_agents_that_will_yield() {
        let (mut itself, mut foreign) = (agent(1), agent(1));
        itself.start_id = 77;
        foreign.cluster_id = "d".into();
        let replies = [("new", itself), ("old", foreign), ("other", agent(1))];
        assert_eq!(assess(Start::Reboot, &replies, 0), Verdict::Proceed);
    }

    #[test]
    fn refuses_if_only_the_members_can_reach_the_original() {
        let recent = LastReport {
            age_ms: 200,
            ..LONG_AGO
        };
        let replies = member_with(recent, false);
        assert_eq!(assess(Start::Move, &replies, 1), Verdict::AwaitSilence);
        assert_eq!(assess(Start::Move, &replies, 10), duplicate("old"));
        assert_eq!(assess(Start::Unrecorded, &replies, 0), Verdict::Proceed);
    }

    #[test]
    fn waits_for_the_lease_of_a_silent_original() {
        let verdict = |holds_lease| assess(Start::Move, &member_with(LONG_AGO, holds_lease), 60);
        assert_eq!(verdict(true), Verdict::AwaitSilence);
        assert_eq!(verdict(false), Verdict::AwaitOwnAddress);
    }

    #[test]
    fn refuses_an_outdated_copy() {
        let restarted = LastReport {
            incarnation: 5,
            ..LONG_AGO
        };
        let advanced = LastReport {
            applied: 101,
            ..LONG_AGO
        };
        for report in [restarted, advanced] {
            assert_eq!(
                assess(Start::Reboot, &member_with(report, false), 0),
                Verdict::Refuse(Conflict::Outdated { witness: "n2".into() })
            );
        }
    }

    #[test]
    fn only_a_moved_directory_needs_a_majority() {
        assert_eq!(assess(Start::Reboot, &[], 0), Verdict::Proceed);
        let one_member_twice = [("a", agent(2)), ("b", agent(2))];
        assert_eq!(assess(Start::Move, &one_member_twice, 0), Verdict::AwaitMembers);
        let majority = [("a", agent(2)), ("b", agent(3))];
        assert_eq!(assess(Start::Move, &majority, 0), Verdict::AwaitOwnAddress);
        let itself = HelloReply {
            start_id: 77,
            ..agent(1)
        };
        let reachable = [("a", agent(2)), ("b", agent(3)), ("new", itself)];
        assert_eq!(assess(Start::Move, &reachable, 0), Verdict::Proceed);
    }
}
