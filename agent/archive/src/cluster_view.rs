//! Extracts the parts of the replicated state that the archive needs.

use crate::differences::Differences;
use agent_core::cluster::{ClusterState, EventKind, JobKind, JobOutcome, KnownRepository};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use agent_core::timeline_mark::TimelineMarks;
use pg_formats::{Lsn, SystemId, TimelineId};
use std::collections::BTreeMap;

/// The feature level (the protocol version that all agents understand) from which agents can read packed backups.
const PACKED_BACKUP_LEVEL: u64 = 3;

/// The archive's view of the replicated state.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ArchiveView {
    /// The current epoch: a numbered period in which at most one node may be primary.
    pub epoch: u64,
    /// The cluster's ID. Empty until the agent has loaded it.
    pub cluster_id: String,
    /// The clusters whose archives this one takes over.
    pub former_cluster_ids: Vec<String>,
    /// The repository that each configured name must lead to.
    pub repositories: BTreeMap<String, KnownRepository>,
    /// Whether another node initializes the repositories: the primary or, without one, the node that bootstraps the
    /// cluster or leads a standby cluster.
    pub defers_to_primary: bool,
    /// The system identifier of the cluster's database, once it has one.
    pub system_id: Option<SystemId>,
    /// The newest reserved timeline.
    pub timeline: TimelineId,
    /// Whether this node is the lease holder of the newest epoch, that is, the primary or about to become it.
    pub is_holder: bool,
    /// Whether this node should follow a primary. It must not while it is being promoted, or once it has pledged to a
    /// later epoch (durably committed never to support the current one again), because its WAL must not change then.
    pub follows: bool,
    /// The `host:port` of the lease holder's agent.
    pub holder: Option<String>,
    /// The `host:port` of the other data nodes' agents. The lease holder comes last, because it is the busiest.
    pub peers: Vec<String>,
    /// The newest epoch whose primary has recorded its promotion in the database, and the LSN of that commit.
    pub promotion: Option<(u64, Lsn)>,
    /// The operator's query for checking a restored server, and its database.
    pub drill_sql: String,
    pub drill_database: String,
    /// The value of `wal_queue_max_bytes`: how much WAL may wait before the oldest is discarded. 0 means no limit.
    pub queue_max_bytes: u64,
    /// The IDs of the running scheduled jobs, which include backups.
    pub running_jobs: Vec<String>,
    /// Whether every agent can read packed backups, which are not tar archives.
    pub packs_backups: bool,
    /// The number of the newest event that changes which backups can be used, or 0.
    pub last_backup_event: u64,
    /// When the last expiration or verification ended.
    pub last_maintenance: Option<WallTime>,
    pub is_standby_cluster: bool,
    /// The reserved timelines, oldest first, each with the LSN recorded in its grant (the Raft entry that chose the
    /// primary). A timeline begins at or after that LSN.
    pub grants: Vec<(TimelineId, Lsn)>,
    /// The same timelines, each with whether this node was its primary.
    pub timeline_owners: Vec<(TimelineId, bool)>,
    /// The mark that each reserved timeline must have, if any. A mark in the history file distinguishes the cluster's
    /// promotion from a manual one. `None` if this cluster does not mark its timelines.
    pub marks: Option<TimelineMarks>,
    /// The standbys and backups whose data differs from the primary's.
    pub differences: Differences,
}

impl ArchiveView {
    /// Builds the view of node `me`. `pledge` is the oldest epoch that this node may still support.
    #[must_use]
    pub fn from_state(state: &ClusterState, me: NodeId, pledge: Epoch) -> ArchiveView {
        let holder = state.holder.and_then(|holder| state.members.get(&holder));
        let is_holder = state.holder == Some(me);
        let may_follow = !is_holder && pledge <= state.epoch && !state.fenced.contains_key(&me);
        ArchiveView {
            epoch: state.epoch.0,
            timeline_owners: state
                .history
                .iter()
                .map(|it| (it.timeline, it.holder == me))
                .collect(),
            differences: Differences::of(state),
            packs_backups: state.level >= PACKED_BACKUP_LEVEL,
            last_backup_event: last_backup_event(state),
            last_maintenance: last_maintenance(state),
            is_standby_cluster: state.is_standby_cluster(),
            cluster_id: state.cluster_id.clone(),
            former_cluster_ids: state.former_cluster_ids.clone(),
            repositories: state.repositories.clone(),
            defers_to_primary: state.holder.or(state.creator) != Some(me),
            system_id: state.system_id,
            timeline: state.timeline,
            is_holder,
            follows: holder.is_some() && may_follow,
            holder: holder.map(|member| member.peer.clone()),
            peers: peer_addresses(state, me),
            promotion: state
                .promotion
                .map(|promotion| (promotion.epoch.0, promotion.lsn)),
            drill_sql: state.settings.drill_sql.clone(),
            drill_database: state.settings.drill_database.clone(),
            queue_max_bytes: state.settings.wal_queue_max_bytes,
            running_jobs: state.jobs.running.values().map(|job| job.id.clone()).collect(),
            grants: grants(state),
            marks: timeline_marks(state),
        }
    }
}

/// Lists the agents of the other data nodes, with the lease holder last.
fn peer_addresses(state: &ClusterState, me: NodeId) -> Vec<String> {
    let standbys = state
        .data_members()
        .filter(|(id, _)| *id != me && state.holder != Some(*id))
        .map(|(_, member)| member);
    let holder = state
        .holder
        .filter(|id| *id != me)
        .and_then(|id| state.members.get(&id));
    standbys.chain(holder).map(|member| member.peer.clone()).collect()
}

fn grants(state: &ClusterState) -> Vec<(TimelineId, Lsn)> {
    let grants = state.history.iter().map(|record| {
        let granted_lsn = record.position.map_or(Lsn(0), |position| position.lsn);
        (record.timeline, granted_lsn)
    });
    grants.collect()
}

fn timeline_marks(state: &ClusterState) -> Option<TimelineMarks> {
    if !state.marks_timelines() || state.holder.is_none() {
        return None;
    }
    let timelines = state.history.iter().map(|record| record.timeline);
    Some(timelines.map(|it| (it, state.mark_of(it))).collect())
}

fn last_backup_event(state: &ClusterState) -> u64 {
    const KINDS: [EventKind; 4] = [
        EventKind::JobEnded(JobKind::Backup, JobOutcome::Done),
        EventKind::DataDiffers,
        EventKind::JobEnded(JobKind::Drill, JobOutcome::Done),
        EventKind::JobEnded(JobKind::Drill, JobOutcome::Failed),
    ];
    let mut events = state.events.iter();
    let last = events.rfind(|event| KINDS.into_iter().any(|kind| event.is(kind)));
    last.map_or(0, |event| event.number)
}

fn last_maintenance(state: &ClusterState) -> Option<WallTime> {
    let mut records = state.jobs.records.iter();
    let last = records.rfind(|it| matches!(it.kind, JobKind::Expire | JobKind::Verify))?;
    Some(last.ended)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::{Member, MemberKind};

    #[test]
    fn only_a_standby_that_has_not_pledged_follows() {
        let member = |name: &str, kind| Member {
            name: name.to_owned(),
            kind,
            peer: format!("{name}:1"),
            http: String::new(),
            postgres: String::new(),
            tags: Default::default(),
            nofailover: false,
        };
        let mut state = ClusterState {
            epoch: Epoch(5),
            holder: Some(NodeId(1)),
            members: [
                (NodeId(1), member("n1", MemberKind::Data)),
                (NodeId(2), member("n2", MemberKind::Data)),
                (NodeId(3), member("n3", MemberKind::Data)),
                (NodeId(4), member("w", MemberKind::Witness)),
            ]
            .into(),
            ..ClusterState::default()
        };
        let follows = |state: &ClusterState, me, pledge| {
            ArchiveView::from_state(state, NodeId(me), Epoch(pledge)).follows
        };
        assert!(follows(&state, 2, 5), "a standby must follow the primary");
        assert!(
            !follows(&state, 2, 6),
            "a node that has pledged to a later epoch must not follow"
        );
        assert!(
            !follows(&state, 1, 5),
            "the lease holder must not follow, even before its promotion"
        );
        let peers = ArchiveView::from_state(&state, NodeId(2), Epoch(5)).peers;
        assert_eq!(
            peers,
            ["n3:1", "n1:1"],
            "peers must list standbys first and omit the witness"
        );
        state.holder = None;
        assert!(
            !follows(&state, 2, 5),
            "no node may follow while there is no primary"
        );
    }
}
