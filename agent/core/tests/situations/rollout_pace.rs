//! Tests how a rollout yields to other sessions' locks, server load and replication lag.

use agent_core::cluster::{CancelOnly, RolloutLimits};
use agent_core::rollout::{
    Pressure, Trouble, conflicting, lock_timeout_ms, next_batch, pause_ms, too_much, trouble,
};

#[test]
fn locks_are_waited_for_briefly_and_others_errors_are_not_retried() {
    assert_eq!(trouble(Some("55P03")), Trouble::Locked);
    assert_eq!(trouble(Some("40P01")), Trouble::Locked);
    assert_eq!(trouble(None), Trouble::Lost);
    assert_eq!(trouble(Some("57P01")), Trouble::Lost);
    assert_eq!(trouble(Some("08006")), Trouble::Lost);
    assert_eq!(trouble(Some("42P01")), Trouble::Refused);
    assert_eq!(
        trouble(Some("57014")),
        Trouble::Refused,
        "somebody has cancelled it"
    );
    for number in 0..40 {
        assert!(
            (100..1000).contains(&lock_timeout_ms(number)),
            "below deadlock_timeout"
        );
        assert!(pause_ms(number, 999) <= 10_000);
        assert!(pause_ms(number, 0) >= 10);
    }
    assert_eq!(conflicting("AccessShareLock"), ["AccessExclusiveLock"]);
    assert_eq!(conflicting("AccessExclusiveLock").len(), 8);
    assert!(!conflicting("ShareLock").contains(&"ShareLock"));
    assert!(!conflicting("ShareUpdateExclusiveLock").contains(&"RowExclusiveLock"));
}

#[test]
fn who_may_be_cancelled_is_anybody_or_whoever_is_named() {
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    for (roles, applications, expected) in [
        (&[][..], &[][..], true),
        (&["reporting"], &[], true),
        (&["Reporting", "report"], &[], false),
        (&[], &["metabase"], true),
        (&["shop"], &["metabase"], true),
        (&["shop"], &["reporting"], false),
    ] {
        let only = CancelOnly {
            roles: names(roles),
            applications: names(applications),
        };
        assert_eq!(only.allows("reporting", "metabase"), expected, "{only:?}");
    }
}

#[test]
fn a_backfill_waits_for_whoever_suffers_and_finds_the_size_that_fits() {
    let limits = RolloutLimits::default();
    assert_eq!(too_much(&Pressure::default(), &limits), None);
    let behind = limits.lag_bytes + 1;
    for (pressure, word) in [
        (
            Pressure {
                lag_bytes: behind,
                ..Pressure::default()
            },
            "replay",
        ),
        (
            Pressure {
                lag_bytes: 1,
                lag_ms: 2000,
                ..Pressure::default()
            },
            "behind",
        ),
        (
            Pressure {
                slot_lag_bytes: behind * 4,
                ..Pressure::default()
            },
            "slot",
        ),
        (
            Pressure {
                lock_waiters: 1,
                ..Pressure::default()
            },
            "locks",
        ),
        (
            Pressure {
                commit_ms: 2000,
                ..Pressure::default()
            },
            "commit",
        ),
        (
            Pressure {
                archive_queue: 100,
                ..Pressure::default()
            },
            "archived",
        ),
        (
            Pressure {
                vacuum: true,
                ..Pressure::default()
            },
            "autovacuum",
        ),
        (
            Pressure {
                live_rows: 1_000_000,
                dead_rows: 400_001,
                ..Pressure::default()
            },
            "dead rows",
        ),
        (
            Pressure {
                free_bytes: Some(9 << 30),
                volume_bytes: 1 << 40,
                ..Pressure::default()
            },
            "disk space",
        ),
    ] {
        let why = too_much(&pressure, &limits).expect(word);
        assert!(why.contains(word), "{why}");
    }
    let idle = Pressure {
        lag_ms: 60_000,
        ..Pressure::default()
    };
    assert_eq!(too_much(&idle, &limits), None, "nothing was written for a minute");
    let small = Pressure {
        live_rows: 1_000,
        dead_rows: 90_000,
        free_bytes: Some(2 << 30),
        volume_bytes: 10 << 30,
        ..Pressure::default()
    };
    assert_eq!(
        too_much(&small, &limits),
        None,
        "a small table, and a fifth of a small volume"
    );
    assert_eq!(next_batch(1000, 500, 0, &limits), 1000);
    assert_eq!(next_batch(1000, 1, 0, &limits), 2000, "at most twice as many");
    assert_eq!(next_batch(1000, 60_000, 0, &limits), 250, "at least a quarter");
    assert_eq!(next_batch(10, 60_000, 0, &limits), 10);
    assert_eq!(
        next_batch(10, 900, 850, &limits),
        20,
        "a machine that is slow with one row is not slow for the number of rows"
    );
    assert_eq!(next_batch(1000, 600, 100, &limits), 1000);
    assert_eq!(
        next_batch(1000, 100, 600, &limits),
        2000,
        "the one row took longer"
    );
    for (update_ms, trip_ms, expected) in [(600, 550, 1000), (450, 400, 1111), (450, 0, 1111)] {
        assert_eq!(
            next_batch(1000, update_ms, trip_ms, &limits),
            expected,
            "a disk that delays both statements is no reason for twice as many rows: {update_ms} {trip_ms}"
        );
    }
}
