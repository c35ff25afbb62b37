//! Tests how a rollout (a schema change) yields to other sessions' locks, server load and replication lag.
//!
//! `next_batch_size` takes the current number of rows, the duration of that batch, and the duration of a one-row
//! statement, both in milliseconds.

use agent_core::cluster::{CancelFilter, RolloutLimits};
use agent_core::rollout::{
    ServerLoad, SqlErrorClass, classify_sqlstate, conflicting_modes, lock_timeout_ms, needs_vacuum,
    next_batch_size, retry_delay_ms, throttle_reason,
};

#[test]
fn classifies_errors_and_bounds_lock_waits() {
    // The SQLSTATEs are, in order: lock_not_available, deadlock_detected, none, admin_shutdown, connection_failure,
    // undefined_table and query_canceled.
    assert_eq!(classify_sqlstate(Some("55P03")), SqlErrorClass::LockUnavailable);
    assert_eq!(classify_sqlstate(Some("40P01")), SqlErrorClass::LockUnavailable);
    assert_eq!(classify_sqlstate(None), SqlErrorClass::ConnectionLost);
    assert_eq!(classify_sqlstate(Some("57P01")), SqlErrorClass::ConnectionLost);
    assert_eq!(classify_sqlstate(Some("08006")), SqlErrorClass::ConnectionLost);
    assert_eq!(classify_sqlstate(Some("42P01")), SqlErrorClass::Permanent);
    assert_eq!(
        classify_sqlstate(Some("57014")),
        SqlErrorClass::Permanent,
        "a canceled statement is not retried"
    );
    for attempt in 0..40 {
        assert!(
            (100..1000).contains(&lock_timeout_ms(attempt)),
            "below deadlock_timeout"
        );
        // The second argument is the random jitter, from 0 to 999.
        assert!(retry_delay_ms(attempt, 999) <= 10_000);
        assert!(retry_delay_ms(attempt, 0) >= 10);
    }
    assert_eq!(conflicting_modes("AccessShareLock"), ["AccessExclusiveLock"]);
    assert_eq!(conflicting_modes("AccessExclusiveLock").len(), 8);
    assert!(!conflicting_modes("ShareLock").contains(&"ShareLock"));
    assert!(!conflicting_modes("ShareUpdateExclusiveLock").contains(&"RowExclusiveLock"));
}

#[test]
fn cancel_filter_matches_roles_or_applications() {
    let names = |names: &[&str]| names.iter().map(|&name| name.to_owned()).collect();
    // Each case is a filter, and whether it allows canceling a session of the role "reporting" with the application
    // name "metabase". An empty filter allows all.
    for (roles, applications, expected) in [
        (&[][..], &[][..], true),
        (&["reporting"], &[], true),
        (&["Reporting", "report"], &[], false),
        (&[], &["metabase"], true),
        (&["shop"], &["metabase"], true),
        (&["shop"], &["reporting"], false),
    ] {
        let filter_for_case = CancelFilter {
            roles: names(roles),
            applications: names(applications),
        };
        assert_eq!(
            filter_for_case.allows("reporting", "metabase"),
            expected,
            "{filter_for_case:?}"
        );
    }
}

#[test]
fn backfill_throttles_on_load_and_adapts_batch_size() {
    let limits = RolloutLimits::default();
    assert_eq!(throttle_reason(&ServerLoad::default(), &limits), None);
    let behind = limits.lag_bytes + 1;
    // Each load exceeds one limit, and the reason for throttling must contain the given text.
    for (load, word) in [
        (
            ServerLoad {
                lag_bytes: behind,
                ..ServerLoad::default()
            },
            "replay",
        ),
        (
            ServerLoad {
                lag_bytes: 1,
                lag_ms: 2000,
                ..ServerLoad::default()
            },
            "behind",
        ),
        (
            ServerLoad {
                slot_lag_bytes: behind * 4,
                ..ServerLoad::default()
            },
            "slot",
        ),
        (
            ServerLoad {
                lock_waiters: 1,
                ..ServerLoad::default()
            },
            "locks",
        ),
        (
            ServerLoad {
                commit_ms: 2000,
                ..ServerLoad::default()
            },
            "commit",
        ),
        (
            ServerLoad {
                archive_queue: 100,
                ..ServerLoad::default()
            },
            "archived",
        ),
        (
            ServerLoad {
                free_bytes: Some(9 << 30),
                volume_bytes: 1 << 40,
                ..ServerLoad::default()
            },
            "disk space",
        ),
    ] {
        let why = throttle_reason(&load, &limits).expect(word);
        assert!(why.contains(word), "{why}");
    }
    let idle = ServerLoad {
        lag_ms: 60_000,
        ..ServerLoad::default()
    };
    assert_eq!(
        throttle_reason(&idle, &limits),
        None,
        "an idle primary must not count as replication lag"
    );
    let small = ServerLoad {
        live_rows: 1_000,
        dead_rows: 90_000,
        free_bytes: Some(2 << 30),
        volume_bytes: 10 << 30,
        ..ServerLoad::default()
    };
    assert_eq!(
        throttle_reason(&small, &limits),
        None,
        "a small table, or a small volume that is 20% free, must not throttle"
    );
    assert!(!needs_vacuum(&small));
    assert!(needs_vacuum(&ServerLoad {
        live_rows: 1_000_000,
        dead_rows: 400_001,
        ..ServerLoad::default()
    }));
    let limits = RolloutLimits {
        batch_ms: 500,
        ..limits
    };
    assert_eq!(next_batch_size(1000, 500, 0, &limits), 1000);
    assert_eq!(
        next_batch_size(1000, 1, 0, &limits),
        2000,
        "at most twice as many"
    );
    assert_eq!(
        next_batch_size(1000, 60_000, 0, &limits),
        250,
        "at least a quarter"
    );
    // The size never falls below the minimum of 10 rows.
    assert_eq!(next_batch_size(10, 60_000, 0, &limits), 10);
    assert_eq!(
        next_batch_size(10, 900, 850, &limits),
        20,
        "a fixed cost per statement must not limit the batch size"
    );
    assert_eq!(next_batch_size(1000, 600, 100, &limits), 1000);
    assert_eq!(
        next_batch_size(1000, 100, 600, &limits),
        2000,
        "a one-row statement that is slower than the batch must not limit the batch size"
    );
    for (update_ms, overhead_ms, expected) in [(600, 550, 1000), (450, 400, 1111), (450, 0, 1111)] {
        assert_eq!(
            next_batch_size(1000, update_ms, overhead_ms, &limits),
            expected,
            "a disk that delays both statements must not double the batch size: {update_ms} {overhead_ms}"
        );
    }
}
