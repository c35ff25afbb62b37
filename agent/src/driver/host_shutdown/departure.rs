//! Decides whether the cluster still needs a node that is about to shut down.
//!
//! An orchestrator stops the next node as soon as the previous one serves clients. At that time, the previous one may
//! not yet count toward the primary's lease or its commits. This module only delays a shutdown, so safety does not
//! depend on it.
//!
//! The primary (`state.holder`) accepts writes only while a majority of the voters keeps renewing its *lease*. A
//! restarted voter has forgotten the renewals that it gave, so it agrees to no new primary for a while: its
//! *quarantine*.

use agent_core::cluster::{ClusterState, SwitchoverPhase, SyncMode, SyncSite};
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_core::view::REPORT_MAX_AGE;
use agent_core::view::{ClusterView, NodeReport, Server};
use std::collections::BTreeSet;

/// For how many seconds after its start an agent is expected to be rejoining. Later, waiting for it is unlikely to
/// help.
const REJOIN_PERIOD_S: u64 = 60;

/// The reason to delay a shutdown. Each name is that of a node.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(super) enum Obstacle {
    #[error("the agents are electing a Raft leader")]
    NoLeader,
    #[error("a switchover to this node is being prepared")]
    SwitchoverTarget,
    #[error("a switchover is in progress")]
    Switchover,
    #[error("the new primary \"{0}\" does not accept writes yet")]
    Promotion(String),
    #[error("node \"{0}\" has just started and cannot agree to a new primary yet")]
    Quarantine(String),
    #[error("the primary's lease renewals do not reach node \"{0}\" yet")]
    NoRenewals(String),
    #[error("node \"{0}\" has just started and is not a synchronous standby yet")]
    NotSynchronous(String),
}

/// Returns why `me` should keep running for now.
pub(super) fn obstacle(
    state: &ClusterState,
    view: &ClusterView,
    now: MonoTime,
    me: NodeId,
) -> Option<Obstacle> {
    let fresh = |node: NodeId| view.fresh(node, now, REPORT_MAX_AGE);
    let voters = state.voters.all().into_iter();
    let reporting: BTreeSet<NodeId> = voters.filter(|node| fresh(*node).is_some()).collect();
    if state.pause.is_some() || state.restores.running.is_some() {
        return None;
    }
    if !state.voters.is_majority(&reporting) {
        // Reports travel through the Raft leader. A lease that is still renewed shows that a majority is running and
        // can elect one. Otherwise nothing will change, for example because the whole cluster is shutting down.
        return sees_lease_renewals(state, fresh(me)?).then_some(Obstacle::NoLeader);
    }
    match &state.switchover {
        Some(running) if running.from == me => return None,
        Some(running) if running.phase == SwitchoverPhase::Stopping => return Some(Obstacle::Switchover),
        Some(running) if running.to == me => return Some(Obstacle::SwitchoverTarget),
        _ => {}
    }
    let primary = state.holder.filter(|holder| fresh(*holder).is_some())?;
    if state.promotion.is_none() {
        return Some(Obstacle::Promotion(state.name_of(primary)));
    }
    let others = state.members.keys().filter(|node| **node != me);
    others
        .filter_map(|node| fresh(*node))
        .filter(|report| report.uptime_s.is_some_and(|uptime| uptime < REJOIN_PERIOD_S))
        .find_map(|report| rejoining(state, report))
}

/// Returns whether the lease is still being renewed, according to one node's report.
fn sees_lease_renewals(state: &ClusterState, report: &NodeReport) -> bool {
    match report.holder {
        Some(own_lease) => !own_lease.left.is_zero(),
        // `silent_for` is the time since the primary's last renewal arrived.
        None => report
            .voter
            .silent_for
            .is_some_and(|silence| silence < state.settings.timing.lease()),
    }
}

/// Returns what a recently started node still lacks to take the place of another.
fn rejoining(state: &ClusterState, report: &NodeReport) -> Option<Obstacle> {
    let (node, voter) = (report.node, &report.voter);
    let name = state.name_of(node);
    if !voter.quarantine.is_zero() {
        return Some(Obstacle::Quarantine(name));
    }
    if state.holder == Some(node) {
        return None;
    }
    // A node with a new address can stream and report while the primary still resolves its name to the old one.
    let receives_renewals = voter.epoch == state.epoch && voter.silent_for.is_some();
    if state.voters.votes(node) && !receives_renewals {
        return Some(Obstacle::NoRenewals(name));
    }
    let is_streaming = match streaming_status(state, report) {
        Streaming::Active => true,
        Streaming::Expected => false,
        Streaming::NotExpected => return None,
    };
    let is_synchronous = is_streaming && is_in_synchronous_set(state, node);
    (joins_synchronous_set(state, node) && !is_synchronous).then_some(Obstacle::NotSynchronous(name))
}

/// Whether a node's server streams WAL, or is likely to soon.
enum Streaming {
    Active,
    Expected,
    /// A witness has no server, and a copy of the data or a repair can take any time.
    NotExpected,
}

fn streaming_status(state: &ClusterState, report: &NodeReport) -> Streaming {
    match report.pg.as_ref().map(|pg| &pg.server) {
        Some(Server::Standby(standby)) if standby.receiver.as_ref().is_some_and(|it| it.streaming) => {
            Streaming::Active
        }
        Some(Server::Standby(_) | Server::Down | Server::Starting { .. }) => Streaming::Expected,
        // The agent has not observed its server yet.
        None if state.data_members().any(|(member, _)| member == report.node) => Streaming::Expected,
        _ => Streaming::NotExpected,
    }
}

/// Returns whether `node` is in the set of synchronous standbys. There are several rules while that set is being
/// changed.
fn is_in_synchronous_set(state: &ClusterState, node: NodeId) -> bool {
    !state.has_multiple_sync_rules() && state.sync_rule().is_some_and(|rule| rule.members.contains(&node))
}

/// Returns whether `node` is certain to join the synchronous set once it has caught up.
fn joins_synchronous_set(state: &ClusterState, node: NodeId) -> bool {
    state.settings.sync_mode != SyncMode::Async
        && state.settings.sync_site == SyncSite::Any
        && state.may_be_synchronous(node)
        && state.no_failover_reason(node).is_none()
        && !state.maintenance.contains(&node)
        && !state.fenced.contains_key(&node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::cluster::{Member, MemberKind, Promotion, Switchover, SyncRule};
    use agent_core::ids::{Epoch, RequestId};
    use agent_core::time::WallTime;
    use agent_core::view::{PgObservation, Receiver, StandbyView, VoterReport};
    use pg_formats::{Lsn, Position, TimelineId};
    use std::collections::BTreeMap;
    use std::time::Duration;

    const PRIMARY: NodeId = NodeId(1);
    const STANDBY: NodeId = NodeId(2);
    /// The standby whose agent has just started.
    const RESTARTED: NodeId = NodeId(3);
    const NODES: [NodeId; 3] = [PRIMARY, STANDBY, RESTARTED];
    const EPOCH: Epoch = Epoch(2);

    struct Cluster {
        state: ClusterState,
        reports: BTreeMap<NodeId, NodeReport>,
    }

    fn report(node: NodeId) -> NodeReport {
        let server = Server::Standby(StandbyView {
            position: Position {
                timeline: TimelineId(2),
                lsn: Lsn(1),
            },
            replay: Lsn(1),
            replay_age_ms: None,
            upstream: None,
            receiver: Some(Receiver {
                connected: true,
                streaming: true,
                latest_end: Lsn(1),
            }),
            replay_paused: false,
        });
        let voter = VoterReport {
            epoch: EPOCH,
            bound_for: Duration::from_secs(1),
            quarantine: Duration::ZERO,
            silent_for: Some(Duration::ZERO),
        };
        let report = serde_json::json!({
            "node": node, "incarnation": 1, "pg": PgObservation::new(server, 150_000), "voter": voter,
            "pledge": EPOCH, "applied": 1, "explain": [], "agent_version": "",
            "uptime_s": if node == RESTARTED { 1 } else { 1000 },
        });
        serde_json::from_value(report).expect("a report")
    }

    impl Cluster {
        fn healthy() -> Cluster {
            let member = |node: NodeId| Member {
                name: format!("n{}", node.0),
                kind: MemberKind::Data,
                peer: String::new(),
                http: String::new(),
                postgres: String::new(),
                tags: BTreeMap::new(),
                nofailover: false,
            };
            let mut state = ClusterState {
                members: NODES.map(|node| (node, member(node))).into(),
                ..ClusterState::default()
            };
            state.voters.install(1, &[NODES.into()], false);
            (state.epoch, state.holder) = (EPOCH, Some(PRIMARY));
            state.promotion = Some(Promotion {
                epoch: EPOCH,
                timeline: TimelineId(2),
                lsn: Lsn(1),
            });
            state.sync = vec![SyncRule {
                epoch: EPOCH,
                primary: PRIMARY,
                k: 1,
                members: [STANDBY, RESTARTED].into(),
                data: BTreeMap::new(),
            }];
            let reports = NODES.map(|node| (node, report(node))).into();
            Cluster { state, reports }
        }

        fn restarted(&mut self) -> &mut NodeReport {
            self.reports.get_mut(&RESTARTED).expect("a report")
        }

        fn obstacle(&self, me: NodeId) -> Option<Obstacle> {
            let now = MonoTime(100_000);
            let reports = self.reports.iter();
            let reports = reports.map(|(node, report)| (*node, (now, report.clone().into())));
            let view = ClusterView {
                reports: reports.collect(),
            };
            obstacle(&self.state, &view, now, me)
        }
    }

    #[test]
    fn waits_for_a_restarted_node_but_not_for_a_broken_one() {
        let name = || "n3".to_owned();
        type Change = fn(&mut Cluster);
        let cases: [(Change, Obstacle); 4] = [
            (
                |it| it.restarted().voter.quarantine = Duration::from_secs(1),
                Obstacle::Quarantine(name()),
            ),
            (
                |it| it.restarted().voter.epoch = Epoch(1),
                Obstacle::NoRenewals(name()),
            ),
            (|it| it.restarted().pg = None, Obstacle::NotSynchronous(name())),
            (
                |it| it.state.sync[0].members = [STANDBY].into(),
                Obstacle::NotSynchronous(name()),
            ),
        ];
        for (change, expected) in cases {
            let mut cluster = Cluster::healthy();
            assert_eq!(NODES.map(|me| cluster.obstacle(me)), [None, None, None]);
            change(&mut cluster);
            assert_eq!(
                NODES.map(|me| cluster.obstacle(me)),
                [Some(expected.clone()), Some(expected), None]
            );
            cluster.restarted().uptime_s = Some(REJOIN_PERIOD_S);
            assert_eq!(cluster.obstacle(PRIMARY), None);
        }
    }

    #[test]
    fn does_not_wait_for_a_standby_that_will_not_be_synchronous() {
        let mut cluster = Cluster::healthy();
        cluster.state.sync[0].members = [STANDBY].into();
        cluster.state.maintenance.insert(RESTARTED);
        assert_eq!(cluster.obstacle(PRIMARY), None);
    }

    #[test]
    fn no_node_leaves_in_the_middle_of_a_change_of_primary() {
        let mut cluster = Cluster::healthy();
        let switchover = |phase| Switchover {
            request: RequestId("r".to_owned()),
            from: PRIMARY,
            to: STANDBY,
            epoch: EPOCH,
            phase,
            since: WallTime(0),
            keeps_slots: false,
        };
        cluster.state.switchover = Some(switchover(SwitchoverPhase::Preparing));
        assert_eq!(
            NODES.map(|me| cluster.obstacle(me)),
            [None, Some(Obstacle::SwitchoverTarget), None]
        );
        cluster.state.switchover = Some(switchover(SwitchoverPhase::Stopping));
        assert_eq!(cluster.obstacle(STANDBY), Some(Obstacle::Switchover));
        assert_eq!(cluster.obstacle(RESTARTED), Some(Obstacle::Switchover));

        cluster.state.switchover = None;
        (cluster.state.holder, cluster.state.promotion) = (Some(STANDBY), None);
        for me in NODES {
            assert_eq!(cluster.obstacle(me), Some(Obstacle::Promotion("n2".to_owned())));
        }
    }

    #[test]
    fn waits_for_a_raft_leader_only_while_the_lease_is_renewed() {
        let mut cluster = Cluster::healthy();
        cluster.reports.retain(|node, _| *node == RESTARTED);
        assert_eq!(cluster.obstacle(RESTARTED), Some(Obstacle::NoLeader));
        cluster.restarted().voter.silent_for = Some(cluster.state.settings.timing.lease());
        assert_eq!(cluster.obstacle(RESTARTED), None);
    }
}
