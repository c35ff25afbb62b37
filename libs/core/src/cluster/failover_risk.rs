//! Estimates the data loss of a manual failover.

use super::commit_proof::{WalEnd, WalEnds};
use super::{ClusterState, SyncMode};
use crate::ids::NodeId;
use crate::streaming_diagnosis::UpstreamAnswer;
use crate::view::{ClusterView, PgObservation, Server};
use pg_formats::Position;
use std::time::Duration;

/// A node whose last report is older than this does not count as responding.
const MAX_REPORT_AGE: Duration = Duration::from_secs(3);

/// An estimate of the data that promoting a given node would lose.
///
/// The figures come from periodic status reports, and only inform the operator. The actual decision is made in
/// `promotion_gate`, from positions that the nodes report after they have stopped replicating.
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
    /// How long ago the primary last reported; `None` unless that report has its position.
    pub primary_age: Option<Duration>,
    /// The bytes of known WAL that the target lacks; `None` if unknown.
    pub bytes: Option<u64>,
    /// The longest period before now whose commits may be missing on the target; `None` if unknown.
    pub loss_window: Option<Duration>,
    /// Whether no acknowledged commit would be lost: the responding nodes must contain them all, and the target
    /// can catch up with any that is ahead.
    pub acknowledged_is_safe: bool,
    /// Whether the target is a responding standby that could be promoted.
    pub target_ready: bool,
    /// The logical slots that the failover loses: those that the target lacks, and all of them if it may lack commits.
    pub lost_slots: Vec<String>,
}

/// Estimates what a failover to `target` would lose. `age` returns the age of a node's report.
#[must_use]
pub fn failover_risk(
    state: &ClusterState,
    view: &ClusterView,
    age: impl Fn(NodeId) -> Option<Duration>,
    target: NodeId,
) -> FailoverRisk {
    let evidence = Evidence {
        state,
        view,
        age: &age,
    };
    let target_position = evidence.position(target);
    let primary_age = evidence.primary_age();
    // A standby may have received WAL beyond the primary's last report.
    let primary_position = state
        .data_members()
        .filter_map(|(node, _)| evidence.current_position(node))
        .max();
    // Nothing shows where the timeline of a manual promotion has forked.
    let bytes = target_position
        .filter(|position| state.was_granted(position.timeline))
        .zip(primary_position)
        .and_then(|(position, end)| state.missing_bytes(position, end))
        .filter(|bytes| *bytes > 0 || primary_age.is_some());

    let acknowledged_is_safe = evidence.keeps_acknowledged_commits(target);
    let loss_window = match bytes {
        _ if acknowledged_is_safe => Some(Duration::ZERO),
        // The target has all known WAL, so only commits since the primary's last report can be missing.
        Some(0) => primary_age,
        // The target may have replayed commits that are later than those it lacks.
        _ if evidence.current_position(target).is_none() => None,
        // Otherwise, the window reaches back at least to the last commit that the target has replayed.
        _ => evidence
            .last_replay_age(target)
            .map(|replay_age| replay_age.max(primary_age.unwrap_or_default())),
    };
    let candidates = super::Candidates::in_view(state, view, |node| evidence.has_fresh_report(node));
    let lost_slots = match acknowledged_is_safe {
        true => candidates
            .assess(target)
            .lost_slots
            .into_iter()
            .map(str::to_owned)
            .collect(),
        false => state
            .expected_slots(candidates.last_primary())
            .into_iter()
            .cloned()
            .collect(),
    };
    FailoverRisk {
        target,
        target_position,
        target_age: age(target),
        primary_position,
        primary_age,
        bytes,
        loss_window,
        acknowledged_is_safe,
        target_ready: evidence.has_fresh_report(target)
            && matches!(evidence.server(target), Some(Server::Standby(_))),
        lost_slots,
    }
}

/// The replicated state, and the nodes' latest reports with their ages.
struct Evidence<'a> {
    state: &'a ClusterState,
    view: &'a ClusterView,
    age: &'a dyn Fn(NodeId) -> Option<Duration>,
}

impl Evidence<'_> {
    fn has_fresh_report(&self, node: NodeId) -> bool {
        (self.age)(node).is_some_and(|age| age <= MAX_REPORT_AGE)
    }

    fn observation(&self, node: NodeId) -> Option<&PgObservation> {
        let (_, report) = self.view.reports.get(&node)?;
        report.pg.as_ref()
    }

    fn server(&self, node: NodeId) -> Option<&Server> {
        self.observation(node).map(|pg| &pg.server)
    }

    fn position(&self, node: NodeId) -> Option<Position> {
        self.observation(node)?.position()
    }

    /// Returns the position of `node`, unless its WAL has left the cluster's history.
    fn current_position(&self, node: NodeId) -> Option<Position> {
        self.position(node)
            .filter(|position| self.state.is_on_current_history(node, *position))
    }

    /// Returns the age of the primary's report, unless its server is down or has other data by now. Such a report does
    /// not limit the loss.
    fn primary_age(&self) -> Option<Duration> {
        let primary = self.state.holder?;
        let pg = self.observation(primary)?;
        let limits_loss = pg.position().is_some() && self.state.was_granted_with(pg.data);
        (self.age)(primary).filter(|_| limits_loss)
    }

    /// Returns how long ago the last transaction that the standby `node` has replayed was committed.
    fn last_replay_age(&self, node: NodeId) -> Option<Duration> {
        let Server::Standby(standby) = self.server(node)? else {
            return None;
        };
        Some(Duration::from_millis(standby.replay_age_ms?) + (self.age)(node)?)
    }

    /// Returns whether a responding node has failed to connect to the server of `node`.
    fn is_unreachable(&self, node: NodeId) -> bool {
        let testers = self
            .state
            .members
            .keys()
            .filter(|tester| self.has_fresh_report(**tester));
        let mut reports = testers.filter_map(|tester| self.view.reports.get(tester));
        reports.any(|(_, report)| report.connection_error(node).is_some())
    }

    /// Returns whether `node` would report its WAL position in a failover to `target`, and could supply that WAL.
    fn would_take_part(&self, node: NodeId, target: NodeId) -> bool {
        // The failover kills a running primary. During a pause, its agent does not start it again as a standby.
        let stays_down = self.state.pause.is_some() && matches!(self.server(node), Some(Server::Primary(_)));
        // A primary whose port is closed cannot supply its WAL.
        let is_cut_off = self.state.holder == Some(node) && node != target && self.is_unreachable(node);
        self.has_fresh_report(node) && self.current_position(node).is_some() && !stays_down && !is_cut_off
    }

    /// Returns whether `target` can reach the most advanced responding node, and that node must have every commit.
    fn keeps_acknowledged_commits(&self, target: NodeId) -> bool {
        let state = self.state;
        let responding: WalEnds = state
            .data_members()
            .filter(|(node, _)| self.would_take_part(*node, target))
            .filter_map(|(node, _)| Some((node, WalEnd::reported(self.observation(node)?)?)))
            .collect();
        let Some(most_advanced) = responding.values().map(|end| end.position).max() else {
            return false;
        };
        let target_catches_up = responding.contains_key(&target)
            && self
                .observation(target)
                .is_some_and(|pg| reaches(state, pg, most_advanced));
        if !target_catches_up || state.sync.is_empty() {
            return false;
        }
        // In `async` mode, only the primary is certain to have every commit.
        let primary_responds = state
            .holder
            .is_some_and(|holder| responding.contains_key(&holder));
        let primary_supplies_wal = primary_responds && state.supports_catch_up();
        if state.settings.sync_mode == SyncMode::Async && !primary_supplies_wal {
            return false;
        }
        state.have_every_commit(responding)
    }
}

/// Returns whether the server observed in `pg` has the WAL up to `end`, or can be expected to stream it.
fn reaches(state: &ClusterState, pg: &PgObservation, end: Position) -> bool {
    let answer = pg
        .not_streaming
        .as_ref()
        .and_then(|diagnosis| diagnosis.answer.as_ref());
    let cannot_stream = matches!(
        answer,
        Some(UpstreamAnswer::WalRemoved { .. } | UpstreamAnswer::Diverged { .. })
    );
    pg.position()
        .is_some_and(|position| position >= end || (state.can_catch_up(position, end) && !cannot_stream))
}

#[cfg(test)]
mod tests {
    use super::super::{Candidates, CheckedTarget, SwitchoverPolicy, TargetError};
    use super::*;
    use crate::cluster::{Member, MemberKind, SyncRule};
    use crate::ids::Epoch;
    use crate::time::MonoTime;
    use crate::view::{NodeReport, PgObservation, PrimaryView, Receiver, StandbyView, VoterReport};
    use pg_formats::{Lsn, TimelineHistory, TimelineId};
    use std::collections::BTreeMap;

    const N1: NodeId = NodeId(1);
    const N2: NodeId = NodeId(2);
    const N3: NodeId = NodeId(3);
    const W4: NodeId = NodeId(4);

    /// Returns a WAL position.
    fn at(timeline: u32, lsn: u64) -> Position {
        Position {
            timeline: TimelineId(timeline),
            lsn: Lsn(lsn),
        }
    }

    /// Returns a cluster with three data nodes and the witness `W4`. `N1` is the primary, and its commits wait for `k`
    /// of `members`.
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
            pg: Some(PgObservation::new(server, 150_000)),
            voter: VoterReport::default(),
            holder: None,
            pledge: Epoch(5),
            applied: 0,
            prepared_for: None,
            preparation: None,
            restarted: None,
            explain: Vec::new(),
            agent_version: String::new(),
            uptime_s: None,
            observation_age_ms: None,
            watchdog: None,
            fencing: None,
            archive: None,
            level: 0,
            open_port: None,
            silences_ms: Vec::new(),
            readiness: None,
            profile: None,
            config: None,
            progress: None,
            work: Vec::new(),
            stranded: Default::default(),
            service: None,
        }
    }

    fn standby(position: Position) -> Server {
        Server::Standby(StandbyView {
            position,
            replay: position.lsn,
            replay_age_ms: Some(4_000),
            upstream: None,
            receiver: Some(Receiver {
                connected: true,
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
    struct Reports(Vec<(u64, NodeId, Server)>);

    impl Reports {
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
                .find(|(_, reporter, _)| *reporter == node)
                .map(|(age, _, _)| Duration::from_secs(*age))
        }
        fn risk(&self, state: &ClusterState, target: NodeId) -> FailoverRisk {
            failover_risk(state, &self.view(), |node| self.age(node), target)
        }
    }

    #[test]
    fn lagging_target_risks_wal_known_to_others() {
        let reports = Reports(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (60, N3, standby(at(3, 0x6000))),
        ]);
        let risk = reports.risk(&state(1, &[N2, N3]), N2);
        assert_eq!(risk.bytes, Some(0x2000));
        assert_eq!(risk.loss_window, Some(Duration::from_secs(60)));
        assert!(!risk.acknowledged_is_safe && risk.target_ready);
    }

    #[test]
    fn most_advanced_target_with_covered_quorum_is_safe() {
        let reports = Reports(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (1, N3, standby(at(3, 0x4800))),
        ]);
        let state = state(1, &[N2, N3]);
        assert!(reports.risk(&state, N3).acknowledged_is_safe);
        assert_eq!(reports.risk(&state, N3).loss_window, Some(Duration::ZERO));
        assert!(
            !reports.risk(&state, N2).acknowledged_is_safe,
            "n3 has more WAL than n2"
        );
    }

    #[test]
    fn primary_with_a_closed_port_cannot_supply_its_commits() {
        let reports = Reports(vec![
            (0, N1, primary(at(3, 0x5000))),
            (0, N2, standby(at(3, 0x4000))),
            (0, N3, standby(at(3, 0x4000))),
        ]);
        let is_safe = |k, members: &[NodeId], unreachable: &[NodeId]| {
            let mut state = state(k, members);
            state.level = crate::cluster::FEATURE_LEVEL;
            let profile = crate::readiness::ServerProfile {
                unreachable: unreachable.iter().map(|node| (*node, String::new())).collect(),
                ..Default::default()
            };
            let mut tester = report(N2, standby(at(3, 0x4000)));
            tester.profile = Some(profile.into());
            let mut view = reports.view();
            view.reports.insert(N2, (MonoTime(0), tester.into()));
            failover_risk(&state, &view, |node| reports.age(node), N2).acknowledged_is_safe
        };
        assert!(is_safe(0, &[], &[]));
        assert!(!is_safe(0, &[], &[N1]));
        assert!(is_safe(1, &[N2, N3], &[N1]));
    }

    #[test]
    fn lagging_target_is_safe_if_a_responding_node_has_the_commits() {
        let is_safe = |primary_age, k, mode, paused: bool| {
            let reports = Reports(vec![
                (primary_age, N1, primary(at(3, 0x5000))),
                (1, N2, standby(at(3, 0x4000))),
                (1, N3, standby(at(3, 0x4800))),
            ]);
            let mut state = state(k, &[N2, N3]);
            state.level = crate::cluster::FEATURE_LEVEL;
            state.settings.sync_mode = mode;
            state.pause = paused.then(|| crate::cluster::Pause {
                reason: String::new(),
                since: crate::time::WallTime(0),
                until: None,
            });
            reports.risk(&state, N2).acknowledged_is_safe
        };
        assert!(is_safe(0, 1, SyncMode::Quorum, true));
        assert!(is_safe(60, 1, SyncMode::Quorum, false));
        for mode in [SyncMode::Quorum, SyncMode::Async] {
            assert!(is_safe(0, 0, mode, false));
            assert!(
                !is_safe(60, 0, mode, false),
                "only the lost primary has the commits"
            );
            assert!(!is_safe(0, 0, mode, true), "a pause keeps the old primary down");
        }
    }

    #[test]
    fn degraded_or_async_cluster_is_never_safe() {
        let reports = Reports(vec![
            (60, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x5000))),
        ]);
        assert!(!reports.risk(&state(0, &[]), N2).acknowledged_is_safe);
        let mut asynchronous = state(1, &[N2]);
        assert!(reports.risk(&asynchronous, N2).acknowledged_is_safe);
        asynchronous.settings.sync_mode = SyncMode::Async;
        let risk = reports.risk(&asynchronous, N2);
        assert_eq!(
            (risk.acknowledged_is_safe, risk.bytes, risk.loss_window),
            (false, Some(0), Some(Duration::from_secs(60)))
        );
    }

    #[test]
    fn unknown_loss_is_not_reported_as_zero() {
        let reports = Reports(vec![(1, N2, Server::Down)]);
        let risk = reports.risk(&state(1, &[N2, N3]), N2);
        assert_eq!(
            (risk.bytes, risk.loss_window, risk.target_ready),
            (None, None, false)
        );
        assert!(!risk.acknowledged_is_safe);
    }

    #[test]
    fn a_report_without_a_position_does_not_limit_the_loss() {
        for server in [Server::NoData, Server::Down, Server::STARTUP] {
            let reports = Reports(vec![(0, N1, server), (1, N3, standby(at(3, 0x4000)))]);
            let risk = reports.risk(&state(1, &[N2, N3]), N3);
            assert_eq!(
                (risk.bytes, risk.loss_window),
                (None, Some(Duration::from_secs(5)))
            );
        }
    }

    #[test]
    fn higher_lsn_on_older_timeline_is_not_ahead() {
        let reports = Reports(vec![
            (60, N1, primary(at(2, 0x9000))),
            (1, N2, standby(at(3, 0x4000))),
        ]);
        assert_eq!(reports.risk(&state(1, &[N2]), N2).bytes, Some(0));
    }

    fn target_of(
        state: &ClusterState,
        reports: &Reports,
        named: Option<NodeId>,
    ) -> Result<NodeId, TargetError> {
        let view = reports.view();
        let candidates = Candidates::for_switchover(state, &view, |node| reports.age(node));
        candidates
            .switchover_target(named, SwitchoverPolicy::Planned)
            .map(CheckedTarget::node)
    }

    #[test]
    fn switchover_picks_most_advanced_eligible_sync_standby() {
        let reports = Reports(vec![
            (0, N1, primary(at(3, 0x5000))),
            (1, N2, standby(at(3, 0x4000))),
            (1, N3, standby(at(3, 0x5000))),
        ]);
        let choose = |state: &ClusterState| target_of(state, &reports, None);
        assert_eq!(choose(&state(1, &[N2, N3])), Ok(N3));
        assert_eq!(
            choose(&state(1, &[N2])),
            Ok(N2),
            "n3 is not a synchronous standby"
        );
        let mut restricted = state(1, &[N2, N3]);
        restricted.maintenance.insert(N3);
        assert_eq!(choose(&restricted), Ok(N2));
        restricted
            .members
            .get_mut(&N2)
            .expect("n2 should be a member")
            .nofailover = true;
        let rejection = choose(&restricted).expect_err("no standby is eligible");
        assert!(
            rejection.detail.contains("\"n2\" is marked nofailover")
                && rejection.detail.contains("\"n3\" is in maintenance")
        );
    }

    #[test]
    fn each_ineligible_target_has_its_own_error() {
        let disconnected = Server::Standby(match standby(at(3, 1)) {
            Server::Standby(view) => StandbyView {
                receiver: None,
                ..view
            },
            other => panic!("{other:?}"),
        });
        for (reports, target, id) in [
            (vec![], NodeId(9), "not-a-member"),
            (vec![], W4, "witness"),
            (vec![], N1, "already-primary"),
            (vec![], N2, "target-is-gone"),
            (vec![(6, N2, standby(at(3, 1)))], N2, "target-is-gone"),
            (vec![(1, N2, Server::STARTUP)], N2, "target-is-no-standby"),
            (vec![(1, N2, disconnected)], N2, "target-does-not-stream"),
        ] {
            let reports = Reports(reports);
            let result = target_of(&state(1, &[N2]), &reports, Some(target));
            assert_eq!(result.map_err(|rejection| rejection.id), Err(id));
        }
    }
}
