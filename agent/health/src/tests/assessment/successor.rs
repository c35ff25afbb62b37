//! Tests the prediction of whether a standby could replace the primary.

use super::*;

#[test]
fn a_failover_needs_a_proven_successor() {
    // n3 is never promoted, so everything depends on n2.
    let cases: [(&str, Change, Outcome); 15] = [
        ("catches up from n3", |_| {}, Outcome::Survives),
        (
            "no standby has the WAL with which the primary began",
            |it| {
                let mut granted = it.standby(N2).position;
                granted.lsn.0 += 1;
                it.state
                    .history
                    .push_back(crate::tests::abandoned_history::grant(granted, None));
            },
            Outcome::Stops,
        ),
        (
            "n3 rejects the clients that try it first",
            |it| it.fail(N3, Check::Clients),
            Outcome::AtRisk,
        ),
        (
            "older agents cannot catch up",
            |it| it.state.level = 3,
            Outcome::Stops,
        ),
        ("unreadable key", |it| it.fail(N2, Check::Tls), Outcome::AtRisk),
        (
            "n3 is not promoted anyway",
            |it| it.fail(N3, Check::Hooks),
            Outcome::Survives,
        ),
        (
            "older agent",
            |it| it.report(N2).readiness = None,
            Outcome::Unknown,
        ),
        (
            "slow observation",
            |it| it.pg(N2).server = unresponsive(),
            Outcome::Unknown,
        ),
        (
            "paused replay",
            |it| it.standby(N2).replay_paused = true,
            Outcome::AtRisk,
        ),
        (
            "old timeline",
            |it| it.standby(N2).position.timeline = TimelineId(2),
            Outcome::AtRisk,
        ),
        (
            "diverged",
            |it| it.pg(N2).diverged = Some(String::new()),
            Outcome::Stops,
        ),
        (
            "maintenance",
            |it| it.state.maintenance.extend([N2]),
            Outcome::Stops,
        ),
        (
            "commits wait for no standby",
            |it| it.state.sync[0].k = 0,
            Outcome::Stops,
        ),
        (
            "another data directory",
            |it| {
                it.state.sync[0].data = [N1, N2, N3].map(|node| (node, DataId(7))).into();
                it.pg(N2).data = Some(DataId(8));
                it.pg(N3).data = Some(DataId(7));
            },
            Outcome::Stops,
        ),
        (
            "STONITH is required but unusable",
            |it| {
                it.state.settings.stonith = StonithMode::Required;
                it.fail(N3, Check::Fencing);
            },
            Outcome::AtRisk,
        ),
    ];
    for (name, change, expected) in cases {
        let mut scene = Scene::after(change);
        scene.tag(N3, "nofailover", "true");
        let assessment = scene.assess();
        assert_eq!(assessment.losses[0].outcome, expected, "{name}: {assessment:?}");
        assert!(
            expected == Outcome::Survives || assessment.verdict != Verdict::Safe,
            "{name}"
        );
    }
}

#[test]
fn an_asynchronous_successor_must_be_within_the_lag_limit() {
    let outcome = |lsn: u64| {
        let scene = Scene::after(|it| {
            it.state.settings.sync_mode = SyncMode::Async;
            it.state.settings.max_lag_bytes = 0x100;
            it.state.sync[0].k = 0;
            it.tag(N2, "nofailover", "true");
            it.standby(N3).position.lsn = Lsn(lsn);
        });
        scene.outcomes()[0]
    };
    assert_eq!(
        [outcome(0x1F00), outcome(0x1000)],
        [Outcome::Survives, Outcome::Stops]
    );
}

#[test]
fn a_standby_that_cannot_pledge_puts_the_failover_at_risk() {
    let outcome = |check| Scene::after(|it| it.fail(N3, check)).outcomes()[0];
    assert_eq!(outcome(Check::Configuration), Outcome::AtRisk);
    assert_eq!(outcome(Check::Tls), Outcome::AtRisk);
    assert_eq!(outcome(Check::Hooks), Outcome::Survives);
}
