//! Estimates the data loss of a manual failover.

use super::{ClusterState, Pledged, SyncMode};
use crate::ids::NodeId;
use crate::pg::Position;
use crate::view::{ClusterView, Server};
use std::time::Duration;

/// An older report does not show that its node could pledge now.
const FRESH: Duration = Duration::from_secs(3);

/// An estimate of the data that promoting a given node would lose.
///
/// The figures only inform the operator. The promotion gate makes the actual decision, from pledges instead of reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FailoverRisk {
    /// The node that would be promoted.
    pub target: NodeId,
    /// The target's last reported end of durable WAL; `None` if it sent no report or its server does not respond.
    pub target_position: Option<Position>,
    /// How long ago the target last reported.
    pub target_age: Option<Duration>,
    /// The primary's highest known end of WAL, from its own last report or from a standby's.
    pub primary_position: Option<Position>,
    /// How long ago the primary last reported.
    pub primary_age: Option<Duration>,
    /// The bytes of known WAL that the target lacks; `None` if unknown.
    pub bytes: Option<u64>,
    /// The longest period before now whose commits may be missing on the target; `None` if unknown.
    pub span: Option<Duration>,
    /// Whether no acknowledged commit would be lost: the responding nodes must contain them all, and none is ahead of
    /// the target.
    pub acknowledged_is_safe: bool,
    /// Whether the target is a responding standby that could be promoted.
    pub target_ready: bool,
}

/// Estimates what a failover to `target` would lose. `age` returns the age of a node's report.
#[must_use]
pub fn failover_risk(
    state: &ClusterState,
    view: &ClusterView,
    age: impl Fn(NodeId) -> Option<Duration>,
    target: NodeId,
) -> FailoverRisk {
    let report = |node: NodeId| view.reports.get(&node).map(|(_, report)| report);
    let position = |node: NodeId| report(node)?.pg.as_ref()?.position();
    let fresh = |node: NodeId| age(node).is_some_and(|age| age <= FRESH);
    let target_position = position(target);
    let primary_age = state.holder.and_then(&age);
    // A standby may have received WAL beyond the primary's last report.
    let primary_position = state.data_members().filter_map(|(node, _)| position(node)).max();
    let bytes = target_position
        .zip(primary_position)
        .and_then(|(here, end)| state.lacks(here, end));
    let data = |node: NodeId| report(node)?.pg.as_ref()?.data;
    let standing: Pledged = state
        .data_members()
        .map(|(node, _)| node)
        .filter(|node| fresh(*node) && position(*node).is_some())
        .map(|node| (node, data(node)))
        .collect();
    let furthest = standing.keys().filter_map(|node| position(*node)).max();
    let acknowledged_is_safe = standing.contains_key(&target)
        && target_position >= furthest
        && state.settings.sync_mode != SyncMode::Async
        && !state.sync.is_empty()
        && state.sync.iter().all(|rule| {
            let mut intact = standing.clone();
            intact.retain(|node, _| {
                position(*node).is_some_and(|at| !state.is_behind_its_grant(*node, at, rule.epoch))
            });
            rule.quorum().covered_by(&intact)
                || furthest.is_some_and(|at| state.level > 0 && state.has_all_of(rule.epoch, at))
        });
    let replay_age = report(target).and_then(|report| match &report.pg.as_ref()?.server {
        Server::Standby(standby) => standby.replay_age_ms.map(Duration::from_millis),
        _ => None,
    });
    let span = match bytes {
        // The target has all known WAL, so only commits since the primary's last report can be missing.
        Some(0) => primary_age,
        _ => replay_age
            .zip(age(target))
            .map(|(replayed, reported)| replayed + reported)
            .max(primary_age),
    };
    let target_ready = fresh(target)
        && report(target)
            .and_then(|report| report.pg.as_ref())
            .is_some_and(|pg| matches!(pg.server, Server::Standby(_)));
    FailoverRisk {
        target,
        target_position,
        target_age: age(target),
        primary_position,
        primary_age,
        bytes,
        span: if acknowledged_is_safe {
            Some(Duration::ZERO)
        } else {
            span
        },
        acknowledged_is_safe,
        target_ready,
    }
}

#[cfg(test)]
mod tests {
    use super::super::target::{choose_target, fit_for_switchover};
    use super::*;
    use crate::cluster::{Member, MemberKind, SyncRule};
    use crate::ids::Epoch;
    use crate::pg::{Lsn, TimelineHistory, TimelineId};
    use crate::time::MonoTime;
    use crate::view::{NodeReport, PgObservation, PrimaryView, Receiver, StandbyView, VoterReport};
    use std::collections::BTreeMap;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);
    const N3: NodeId = NodeId(3);
    const W4: NodeId = NodeId(4);

    fn at(timeline: u32, lsn: u64) -> Position {
        Position {
            timeline: TimelineId(timeline),
            lsn: Lsn(lsn),
        }
    }

    fn state(k: u32, members: &[NodeId]) -> ClusterState {
        let member = |node: NodeId| Member {
            name: format!("n{node}"),
            kind: if node == W4 {
                MemberKind::Witness
            } else {
                MemberKind::Data
            },
            peer: String::new(),
            http: String::new(),
            postgres: String::new(),
            tags: BTreeMap::new(),
            nofailover: false,
        };
        ClusterState {
            members: [N1, N2, N3, W4]
                .into_iter()
                .map(|node| (node, member(node)))
                .collect(),
            epoch: Epoch(5),
            holder: Some(N1),
            sync: vec![SyncRule {
                epoch: Epoch(5),
                primary: N1,
                k,
                members: members.iter().copied().collect(),
                data: BTreeMap::new(),
            }],
            ..ClusterState::default()
        }
    }

    fn report(node: NodeId, server: Server) -> NodeReport {
        NodeReport {
            node,
            incarnation: 1,
            pg: Some(PgObservation {
                server,
                control: None,
                version_num: 150_000,
                postmaster_pid: None,
                trouble: None,
                pending_restart: Vec::new(),
                without_effect: Vec::new(),
                vitals: Default::default(),
                data: None,
                strayed: None,
                external_standby: false,
                slot_names: None,
                overridden_settings: Vec::new(),
                unrecovered: false,
                not_streaming: None,
                missing_slots: Default::default(),
                lowered: Vec::new(),
                outside_slots: None,
                certified: None,
                wal_scan: None,
            }),
            voter: VoterReport::default(),
            holder: None,
            pledge: Epoch(5),
            applied: 0,
            prepared_for: None,
            preparation: None,
            restarted: None,
            explain: Vec::new(),
            agent_version: String::new(),
            watchdog: None,
            fencing: None,
            archive: None,
            level: 0,
            open_port: None,
            silences_ms: Vec::new(),
            progress: None,
            work: Vec::new(),
        }
    }

    fn standby(position: Position) -> Server {
        Server::Standby(StandbyView {
            position,
            replay: position.lsn,
            replay_age_ms: Some(4_000),
            upstream: None,
            receiver: Some(Receiver {
                streaming: true,
                latest_end: position.lsn,
            }),
            replay_paused: false,
        })
    }

    fn primary(position: Position) -> Server {
        Server::Primary(PrimaryView {
            position,
            history: TimelineHistory {
                timeline: position.timeline,
                switches: Vec::new(),
            },
            synchronous_standby_names: String::new(),
            standbys: Vec::new(),
            read_only: false,
        })
    }

    /// Node reports, each with its age in seconds.
    struct Heard(Vec<(u64, NodeId, Server)>);

    impl Heard {
        fn view(&self) -> ClusterView {
            let reports = self
                .0
                .iter()
                .map(|(_, node, server)| (*node, (MonoTime(0), report(*node, server.clone()).into())));
            ClusterView {
                reports: reports.collect(),
            }
        }
        fn age(&self, node: NodeId) -> Option<Duration> {
            self.0
                .iter()
                .find(|(_, heard, _)| *heard == node)
                .map(|(age, _, _)| Duration::from_secs(*age))
        }
        fn risk(&self, state: &ClusterState, target: NodeId) -> FailoverRisk {
            failover_risk(state, &self.view(), |node| self.age(node), target)
        }
    }

    #[test]
    fn a_target_that_is_behind_risks_the_bytes_that_others_are_known_to_have() {
        let heard = Heard(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (60, N3, standby(at(3, 0x6000))),
        ]);
        let risk = heard.risk(&state(1, &[N2, N3]), N2);
        assert_eq!(risk.bytes, Some(0x2000));
        assert_eq!(risk.span, Some(Duration::from_secs(60)));
        assert!(!risk.acknowledged_is_safe && risk.target_ready);
    }

    #[test]
    fn nothing_acknowledged_is_at_risk_where_the_answering_nodes_meet_every_quorum_and_the_target_is_furthest()
     {
        let heard = Heard(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (1, N3, standby(at(3, 0x4800))),
        ]);
        let state = state(1, &[N2, N3]);
        assert!(heard.risk(&state, N3).acknowledged_is_safe);
        assert_eq!(heard.risk(&state, N3).span, Some(Duration::ZERO));
        assert!(!heard.risk(&state, N2).acknowledged_is_safe, "n3 is ahead of it");
    }

    #[test]
    fn a_degraded_or_asynchronous_cluster_always_has_something_at_risk() {
        let heard = Heard(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x5000))),
        ]);
        assert!(!heard.risk(&state(0, &[]), N2).acknowledged_is_safe);
        let mut asynchronous = state(1, &[N2]);
        assert!(heard.risk(&asynchronous, N2).acknowledged_is_safe);
        asynchronous.settings.sync_mode = SyncMode::Async;
        let risk = heard.risk(&asynchronous, N2);
        assert_eq!(
            (risk.acknowledged_is_safe, risk.bytes, risk.span),
            (false, Some(0), Some(Duration::from_secs(60)))
        );
    }

    #[test]
    fn what_cannot_be_told_is_not_told_as_nothing() {
        let heard = Heard(vec![(1, N2, Server::Down)]);
        let risk = heard.risk(&state(1, &[N2, N3]), N2);
        assert_eq!((risk.bytes, risk.span, risk.target_ready), (None, None, false));
        assert!(!risk.acknowledged_is_safe);
    }

    #[test]
    fn a_long_tail_on_an_old_timeline_is_not_ahead_of_a_newer_one() {
        let heard = Heard(vec![
            (60, N1, primary(at(2, 0x9000))),
            (1, N2, standby(at(3, 0x4000))),
        ]);
        assert_eq!(heard.risk(&state(1, &[N2]), N2).bytes, Some(0));
    }

    #[test]
    fn the_target_of_a_switchover_is_the_furthest_fit_standby_of_the_set() {
        let heard = Heard(vec![
            (0, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (1, N3, standby(at(3, 0x5000))),
        ]);
        let choose = |state: &ClusterState| choose_target(state, &heard.view(), |node| heard.age(node));
        assert_eq!(choose(&state(1, &[N2, N3])), Ok(N3));
        assert_eq!(choose(&state(1, &[N2])), Ok(N2), "n3 is not in the set");
        let mut held_back = state(1, &[N2, N3]);
        held_back.maintenance.insert(N3);
        assert_eq!(choose(&held_back), Ok(N2));
        held_back.members.get_mut(&N2).expect("a member").nofailover = true;
        let unfit = choose(&held_back).expect_err("no standby is eligible");
        assert!(
            unfit.found.contains("\"n2\" is marked nofailover")
                && unfit.found.contains("\"n3\" is in maintenance")
        );
    }

    #[test]
    fn each_unfit_target_is_refused_for_its_own_reason() {
        let silent = Server::Standby(match standby(at(3, 1)) {
            Server::Standby(view) => StandbyView {
                receiver: None,
                ..view
            },
            other => panic!("{other:?}"),
        });
        for (heard, target, id) in [
            (vec![], NodeId(9), "not-a-member"),
            (vec![], W4, "witness"),
            (vec![], N1, "already-primary"),
            (vec![], N2, "target-is-gone"),
            (vec![(6, N2, standby(at(3, 1)))], N2, "target-is-gone"),
            (vec![(1, N2, Server::Starting)], N2, "target-is-no-standby"),
            (vec![(1, N2, silent)], N2, "target-does-not-stream"),
        ] {
            let heard = Heard(heard);
            let fit = fit_for_switchover(&state(1, &[N2]), &heard.view(), |node| heard.age(node), target)
                .map(|_| ());
            assert_eq!(fit.map_err(|unfit| unfit.id), Err(id));
        }
    }
}
