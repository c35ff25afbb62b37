//! Tests of the cluster's assessment. Each starts with a healthy cluster and changes one thing.

mod successor;

use super::fixture::*;
use crate::{Answer, Assessment, Evidence, Outcome, Verdict, assess, describe_fault_tolerance, respond};
use agent_core::catalog::check::DISK_HAS_ROOM;
use agent_core::cluster::{ClusterState, FEATURE_LEVEL, Pause, StonithMode, SyncMode};
use agent_core::ids::{DataId, Epoch, NodeId};
use agent_core::probe_results::Connections;
use agent_core::readiness::{Check, CheckOutcome, CheckResult, Readiness};
use agent_core::reason::Reason;
use agent_core::service::ServiceReport;
use agent_core::time::WallTime;
use agent_core::timing::TimingProfile;
use agent_core::view::{ClusterView, NodeReport, PgObservation, Server, StandbyView};
use pg_formats::{Lsn, TimelineId};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

const OUTDATED: Duration = Duration::from_secs(60);

/// Data nodes of which n1 is the primary, as the agent on n2 sees them.
pub(super) struct Scene {
    pub state: ClusterState,
    pub reports: BTreeMap<NodeId, (Duration, NodeReport)>,
}

type Change = fn(&mut Scene);

impl Scene {
    /// Returns a healthy cluster in which each commit waits for `k` of the standbys.
    fn new(nodes: u64, k: u32) -> Scene {
        let mut state = state();
        let ids: BTreeSet<NodeId> = (1..=nodes).map(NodeId).collect();
        let data_node = |node: &NodeId| {
            (
                *node,
                member(&format!("n{node}"), agent_core::cluster::MemberKind::Data),
            )
        };
        state.members = ids.iter().map(data_node).collect();
        state.level = FEATURE_LEVEL;
        state.settings.sync_standbys = k;
        state.sync[0].k = k;
        state.sync[0].members = &ids - &BTreeSet::from([N1]);
        state.voters.install(1, std::slice::from_ref(&ids), false);
        let healthy = |node: &NodeId| {
            let server = match *node {
                N1 => Server::Primary(primary_view()),
                _ => Server::Standby(standby_view()),
            };
            let mut report = report(*node, server);
            report.readiness = Some(Readiness {
                results: [Check::StateVolume, Check::Clients]
                    .map(|check| CheckResult {
                        check,
                        outcome: CheckOutcome::Passed,
                    })
                    .into(),
                ..Readiness::default()
            });
            (*node, (Duration::ZERO, report))
        };
        let reports = ids.iter().map(healthy).collect();
        Scene { state, reports }
    }

    /// Returns a cluster of three nodes after `change`.
    pub fn after(change: impl FnOnce(&mut Scene)) -> Scene {
        let mut scene = Scene::new(3, 1);
        change(&mut scene);
        scene
    }

    pub fn evidence(&self) -> Evidence<'_> {
        Evidence::new(&self.state, N2, |node| {
            self.reports.get(&node).map(|(age, report)| (*age, report))
        })
    }

    fn assess(&self) -> Assessment {
        assess(&self.evidence())
    }

    fn outcomes(&self) -> Vec<Outcome> {
        self.assess().losses.iter().map(|loss| loss.outcome).collect()
    }

    fn tolerance(&self) -> String {
        describe_fault_tolerance(&self.evidence(), &self.state.settings)
    }

    pub fn report(&mut self, node: NodeId) -> &mut NodeReport {
        &mut self.reports.get_mut(&node).expect("a report").1
    }

    pub fn pg(&mut self, node: NodeId) -> &mut PgObservation {
        self.report(node).pg.as_mut().expect("an observation")
    }

    pub fn standby(&mut self, node: NodeId) -> &mut StandbyView {
        match &mut self.pg(node).server {
            Server::Standby(standby) => standby,
            other => panic!("not a standby: {other:?}"),
        }
    }

    pub fn silence(&mut self, node: NodeId) {
        self.reports.get_mut(&node).expect("a report").0 = OUTDATED;
    }

    pub fn tag(&mut self, node: NodeId, name: &str, value: &str) {
        let tags = self.state.tags.entry(node).or_default();
        tags.insert(name.to_owned(), value.to_owned());
    }

    pub fn fail(&mut self, node: NodeId, check: Check) {
        let outcome = CheckOutcome::Failed {
            cause: "/secret/path".to_owned(),
            remedy: "Fix /secret/path.".to_owned(),
        };
        let readiness = self.report(node).readiness.as_mut().expect("results");
        readiness.results.push(CheckResult { check, outcome });
    }
}

fn unresponsive() -> Server {
    Server::Unresponsive { why: String::new() }
}

#[test]
fn a_healthy_cluster_is_safe() {
    let scene = Scene::new(3, 1);
    assert_eq!(scene.assess().verdict, Verdict::Safe, "{:?}", scene.assess());
    assert_eq!(scene.outcomes(), [Outcome::Survives; 3]);
    assert!(scene.tolerance().contains("survives the loss of any one node"));
    assert!(Scene::new(5, 2).tolerance().contains("any 2 nodes"));
    assert!(Scene::new(5, 1).tolerance().contains("any one node"));
    assert!(Scene::new(2, 1).tolerance().contains("witness"));
}

#[test]
fn no_further_loss_is_survivable_with_a_silent_node() {
    let scene = Scene::after(|it| it.silence(N3));
    assert_eq!(scene.outcomes(), [Outcome::Stops; 2]);
    assert_eq!(scene.assess().warnings()[0], "n3 is not responding");
    assert!(
        scene
            .tolerance()
            .contains("would not survive the loss of n1 or n2")
    );
}

#[test]
fn the_verdict_follows_the_measurements_of_the_other_voters() {
    let verdict = |failing: &[NodeId], overdue_ms: u64, change: Change| {
        let scene = Scene::after(|it| {
            for node in [N2, N3] {
                let fails = failing.contains(&node);
                it.report(node).service = Some(ServiceReport {
                    timeline: it.state.timeline,
                    overdue_ms: if fails { overdue_ms } else { 0 },
                    probe: agent_core::probe_results::ProbeStatus {
                        silent_ms: if fails { overdue_ms } else { 0 },
                        ..Default::default()
                    },
                    has_doubts: fails,
                    control_works: fails,
                    ..ServiceReport::default()
                });
            }
            change(it);
        });
        scene.assess().verdict
    };
    assert_eq!(verdict(&[N2], 9_000, |_| ()), Verdict::Safe);
    assert_eq!(verdict(&[N2, N3], 4_000, |_| ()), Verdict::Degraded);
    assert_eq!(verdict(&[N2, N3], 6_000, |_| ()), Verdict::Unknown);
    assert_eq!(verdict(&[N2, N3], 9_000, |_| ()), Verdict::Unavailable);
    let commits: Change = |it| it.pg(N3).probes.steady_commits_per_s = Some(2);
    assert_eq!(verdict(&[N2, N3], 9_000, commits), Verdict::Degraded);
    let local_job: Change = |it| it.pg(N1).probes.steady_commits_per_s = Some(3);
    assert_eq!(verdict(&[N2, N3], 9_000, local_job), Verdict::Unavailable);
    let backup: Change = |it| it.pg(N1).probes.sends_backup = true;
    assert_eq!(verdict(&[N2, N3], 9_000, backup), Verdict::Unknown);
    assert_eq!(verdict(&[N2, N3], 15_000, backup), Verdict::Unavailable);
    let overloaded: Change = |it| {
        let probes = &mut it.pg(N1).probes;
        (probes.is_cpu_bound, probes.fresh.silent_ms) = (true, 20_000);
    };
    assert_eq!(verdict(&[N2, N3], 15_000, overloaded), Verdict::Unknown);
    let busy: Change = |it| it.pg(N1).probes.fresh.slow_ms = Some(4_000);
    assert_eq!(verdict(&[N2, N3], 9_000, busy), Verdict::Unknown);
}

#[test]
fn a_slow_primary_is_reported_with_the_likely_resource() {
    let scene = Scene::after(|it| {
        let probes = &mut it.pg(N1).probes;
        probes.commit.slow_ms = Some(1_900);
        probes.disks.push(agent_core::probe_results::Disk::default());
        probes
            .disks
            .iter_mut()
            .for_each(|disk| disk.write_probe.slow_ms = Some(2_000));
    });
    let problems = scene.assess().problems;
    let problem = problems
        .iter()
        .find(|it| it.id == "primary-is-slow")
        .expect("the problem");
    assert!(
        problem.summary.contains("its disk") && problem.cause.contains("commit took up to 1.9 s"),
        "{problem:?}"
    );
}

#[test]
fn a_long_lease_does_not_keep_an_old_report_fresh() {
    let scene = Scene::after(|it| {
        it.state.settings.timing = TimingProfile::Wan.timing();
        it.reports.get_mut(&N3).expect("a report").0 = Duration::from_secs(4);
    });
    assert_eq!(scene.assess().verdict, Verdict::Unknown);
    assert_eq!(
        scene.outcomes(),
        [Outcome::Unknown, Outcome::Unknown, Outcome::Survives]
    );
}

#[test]
fn a_voter_that_renewals_do_not_reach_is_no_part_of_a_majority() {
    let cases: [Change; 2] = [
        |it| it.report(N3).voter.silent_for = Some(OUTDATED),
        |it| it.report(N3).uptime_s = Some(OUTDATED.as_secs()),
    ];
    for change in cases {
        let outcomes = Scene::after(change).outcomes();
        assert_eq!(outcomes, [Outcome::AtRisk, Outcome::AtRisk, Outcome::Survives]);
    }
}

#[test]
fn planned_work_raises_no_alarm() {
    let upgrading = Scene::after(|it| it.report(N3).readiness = None).assess();
    assert_eq!(upgrading.verdict, Verdict::Unknown);
    assert!(upgrading.warnings().is_empty(), "{upgrading:?}");
    let maintained = Scene::after(|it| it.state.maintenance.extend([N3])).assess();
    assert_eq!(maintained.verdict, Verdict::Safe, "{maintained:?}");
}

#[test]
fn availability_needs_evidence() {
    let cases: [(&str, Change, Answer); 13] = [
        ("server down", |it| it.pg(N1).server = Server::Down, Answer::No),
        (
            "server starting",
            |it| it.pg(N1).server = Server::STARTUP,
            Answer::No,
        ),
        (
            "read-only",
            |it| {
                let mut primary = primary_view();
                primary.read_only = true;
                it.pg(N1).server = Server::Primary(primary);
            },
            Answer::No,
        ),
        (
            "no sign of service",
            |it| it.pg(N1).server = unresponsive(),
            Answer::Unknown,
        ),
        (
            "serves clients, but not the agent",
            |it| {
                it.pg(N1).server = unresponsive();
                it.pg(N1).probes.client_served_ms_ago = Some(100);
            },
            Answer::Yes,
        ),
        (
            "hung node loop",
            |it| it.report(N1).observation_age_ms = Some(60_000),
            Answer::Unknown,
        ),
        (
            "report of the previous epoch",
            |it| it.state.epoch = Epoch(6),
            Answer::Unknown,
        ),
        (
            "silent, and the lease has expired",
            |it| it.silence(N1),
            Answer::No,
        ),
        (
            "silent, but still renewing",
            |it| {
                it.silence(N1);
                it.report(N3).voter.bound_for = Duration::from_secs(1);
            },
            Answer::Unknown,
        ),
        (
            "isolated agent",
            |it| it.reports.retain(|node, _| *node == N2),
            Answer::Unknown,
        ),
        (
            "agent behind the log",
            |it| {
                it.report(N1).holder = None;
                it.pg(N1).server = Server::Down;
                it.report(N3).applied += 5;
            },
            Answer::Unknown,
        ),
        (
            "the synchronous standby is gone",
            |it| {
                it.state.sync[0].members.remove(&N2);
                it.pg(N3).server = Server::Down;
            },
            Answer::No,
        ),
        (
            "one of two standbys is gone",
            |it| it.pg(N3).server = Server::Down,
            Answer::Yes,
        ),
    ];
    for (name, change, expected) in cases {
        let assessment = Scene::after(change).assess();
        assert_eq!(assessment.available, expected, "{name}: {assessment:?}");
        assert_eq!(assessment.losses.is_empty(), expected != Answer::Yes, "{name}");
    }
}

#[test]
fn an_agent_without_a_majority_says_so_and_names_no_raft_leader() {
    let scene = Scene::after(|it| [N1, N3].into_iter().for_each(|node| it.silence(node)));
    let assessment = scene.assess();
    assert_eq!(assessment.verdict, Verdict::Unknown);
    let ids: Vec<&str> = assessment.problems.iter().map(|it| it.id.as_str()).collect();
    assert_eq!(ids, ["no-majority"]);
    assert_eq!(scene.evidence().raft_leader(Some(N1)), None);
}

#[test]
fn a_standby_whose_logins_are_unchecked_leaves_the_loss_of_other_nodes_unknown() {
    let mut scene = Scene::after(|it| {
        let readiness = it.report(N3).readiness.as_mut().expect("results");
        readiness.results.push(CheckResult {
            check: Check::Clients,
            outcome: CheckOutcome::Unknown { why: String::new() },
        });
    });
    assert_eq!(
        scene.outcomes(),
        [Outcome::Unknown, Outcome::Unknown, Outcome::Survives]
    );
    scene.pg(N3).server = unresponsive();
    assert_eq!(scene.outcomes()[1], Outcome::Unknown);
    scene.pg(N3).server = Server::Down;
    assert_eq!(scene.outcomes()[1], Outcome::Survives);
}

#[test]
fn a_standby_without_free_connections_puts_the_loss_of_other_nodes_at_risk() {
    let scene = Scene::after(|it| it.pg(N3).probes.connections = Some(Connections { used: 97, limit: 97 }));
    assert_eq!(
        scene.outcomes(),
        [Outcome::AtRisk, Outcome::AtRisk, Outcome::Survives]
    );
}

#[test]
fn a_failing_state_volume_affects_the_majority() {
    let mut scene = Scene::after(|it| it.fail(N3, Check::StateVolume));
    assert_eq!(
        scene.outcomes(),
        [Outcome::AtRisk, Outcome::AtRisk, Outcome::Survives]
    );
    scene.fail(N2, Check::StateVolume);
    let assessment = scene.assess();
    assert_eq!(assessment.available, Answer::Yes);
    assert_eq!(assessment.problems[0].id, "majority-at-risk");
}

#[test]
fn strict_mode_needs_its_standbys_after_the_failure() {
    let outcomes = |k, tag: Option<(&str, &str)>| {
        let mut scene = Scene::new(3, k);
        scene.state.settings.sync_mode = SyncMode::Strict;
        tag.into_iter()
            .for_each(|(name, value)| scene.tag(N3, name, value));
        scene.outcomes()
    };
    assert_eq!(outcomes(1, None), [Outcome::Survives; 3]);
    assert_eq!(outcomes(2, None), [Outcome::Stops; 3]);
    assert_eq!(outcomes(1, Some(("nofailover", "true")))[0], Outcome::Survives);
    assert_eq!(outcomes(1, Some(("delay", "1h")))[0], Outcome::Stops);
    assert_eq!(outcomes(1, Some(("nosync", "true")))[0], Outcome::Stops);
}

#[test]
fn every_blocked_check_is_a_problem_unless_it_is_harmless() {
    let verdict = |id: &str| {
        let blocked = Reason {
            id: id.to_owned(),
            ..DISK_HAS_ROOM.failed("")
        };
        Scene::after(|it| it.report(N3).explain.push(blocked))
            .assess()
            .verdict
    };
    assert_eq!(verdict("a-check-of-a-newer-agent"), Verdict::Degraded);
    assert_eq!(verdict("server-free"), Verdict::Safe);
}

#[test]
fn losing_majority_site_is_fatal_without_warning() {
    let scene = Scene::after(|it| {
        for (node, site) in [(N1, "a"), (N2, "a"), (N3, "b")] {
            it.tag(node, "site", site);
        }
    });
    assert_eq!(scene.outcomes()[3..], [Outcome::Stops, Outcome::Survives]);
    assert_eq!(scene.assess().verdict, Verdict::Safe);
}

#[test]
fn a_replaced_primary_is_silent_once_its_reported_lease_has_expired() {
    let role = |age_ms, holder| {
        let mut scene = Scene::after(|it| it.state.holder = Some(holder));
        scene.reports.get_mut(&N1).expect("a report").0 = Duration::from_millis(age_ms);
        scene.evidence().role(N1)
    };
    assert_eq!(
        [role(2_100, N2), role(100, N2), role(2_100, N1)],
        ["was primary", "primary", "primary"]
    );
}

#[test]
fn http_shows_problems_without_paths_or_values() {
    let scene = Scene::after(|it| {
        it.fail(N2, Check::Tls);
        it.pg(N3).server = Server::Unusable {
            why: "/secret/data".to_owned(),
        };
        it.report(N1)
            .explain
            .push(DISK_HAS_ROOM.blocked("/secret/wal", "secret"));
        it.state.pause = Some(Pause {
            reason: "secret".to_owned(),
            since: WallTime(0),
            until: None,
        });
    });
    assert!(
        scene
            .assess()
            .problems
            .iter()
            .any(|it| it.cause == "/secret/path")
    );
    let reports = scene.reports.into_iter();
    let mut snapshot = standby_snapshot();
    snapshot.state = Arc::new(scene.state);
    snapshot.view = Arc::new(ClusterView {
        reports: reports
            .map(|(node, (_, report))| (node, (NOW.mono, report.into())))
            .collect(),
    });
    let [safety, metrics] = ["/safety", "/metrics"].map(|path| respond(path, "", &snapshot, NOW).body);
    assert!(
        !safety.contains("secret") && !metrics.contains("secret"),
        "{safety}"
    );
    assert!(safety.contains(Check::Tls.problem().summary), "{safety}");
    for series in ["verdict=\"degraded\"} 1", "lost=\"n1\"} 0", "check=\"tls\"} 1"] {
        assert!(metrics.contains(series), "{series} is missing:\n{metrics}");
    }
}
