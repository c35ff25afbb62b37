//! Tests of the status codes of the health endpoints.
//!
//! In the fixtures, n1 is the primary of epoch 5 (a numbered period with at most one primary), with two seconds left on
//! its lease (its permission to be primary). n2 is a synchronous standby whose replay is 256 bytes behind, n3 is an
//! asynchronous standby, and w4 is a witness, which runs no PostgreSQL.
//!
//! Strings such as `lease-is-held` are the IDs of checks in the public API. Each states the condition that should have
//! held. The client gate is open once the synchronous standbys have confirmed a write of the primary.

mod abandoned_history;
mod alerts;
mod assessment;
mod bodies;
mod fixture;
mod interruptions;
mod limits;
mod problems;
mod standby_names;

use crate::*;
use agent_core::cluster::Pause;
use agent_core::time::WallTime;
use agent_core::view::{PrimaryView, Receiver, Server, StandbyView};
use fixture::*;
use pg_formats::Lsn;
use std::time::Duration;

#[test]
fn status_codes_of_primary() {
    for path in [
        "/",
        "/primary",
        "/read-write",
        "/master",
        "/primary/",
        "/leader",
        "/read-only",
        "/read-only-sync",
    ] {
        assert_status(path, &primary_snapshot(), 200);
    }
    for path in [
        "/read-only-quorum",
        "/health",
        "/liveness",
        "/readiness",
        "/patroni",
    ] {
        assert_status(path, &primary_snapshot(), 200);
    }
    for path in ["/replica", "/sync", "/async", "/quorum", "/standby-leader"] {
        assert_status(path, &primary_snapshot(), 503);
    }
}

#[test]
fn status_codes_of_synchronous_standby() {
    for path in [
        "/replica",
        "/sync",
        "/synchronous",
        "/quorum",
        "/read-only",
        "/read-only-sync",
        "/health",
        "/readiness",
    ] {
        assert_status(path, &standby_snapshot(), 200);
    }
    for path in [
        "/",
        "/primary",
        "/read-write",
        "/leader",
        "/async",
        "/asynchronous",
    ] {
        assert_status(path, &standby_snapshot(), 503);
    }
}

#[test]
fn status_codes_of_asynchronous_standby() {
    let async_standby = snapshot(N3, Server::Standby(standby_view()));
    for (path, expected) in [
        ("/async", 200),
        ("/replica", 200),
        ("/sync", 503),
        ("/read-only-sync", 503),
    ] {
        assert_status(path, &async_standby, expected);
    }
}

#[test]
fn primary_fails_from_last_tenth_of_lease() {
    let lease = Duration::from_secs(2);
    assert_eq!(
        http_get("/primary", &primary_snapshot(), later(lease * 8 / 10)).0,
        200
    );
    assert_primary_fails(&primary_snapshot(), later(lease * 9 / 10), "lease-is-held");
    assert_primary_fails(&primary_snapshot(), later(lease * 100), "lease-is-held");
}

#[test]
fn primary_fails_when_either_clock_expires() {
    // The lease is timed on two system clocks. Advance each one alone by the two seconds that remain.
    for reading in [
        ClockReading {
            boot_ns: NOW.reading.boot_ns + 2_000_000_000,
            ..NOW.reading
        },
        ClockReading {
            raw_ns: NOW.reading.raw_ns + 2_000_000_000,
            ..NOW.reading
        },
    ] {
        assert_primary_fails(
            &primary_snapshot(),
            RequestTime { reading, ..NOW },
            "lease-is-held",
        );
    }
}

#[test]
fn primary_reports_each_failed_check() {
    let good = primary_snapshot();
    assert_primary_fails(
        &HealthSnapshot {
            lease: None,
            ..good.clone()
        },
        NOW,
        "lease-is-held",
    );
    assert_primary_fails(
        &HealthSnapshot {
            client_gate_open: false,
            ..good.clone()
        },
        NOW,
        "client-gate-is-open",
    );
    assert_primary_fails(
        &HealthSnapshot {
            fencing: true,
            ..good.clone()
        },
        NOW,
        "not-fencing",
    );
    assert_primary_fails(
        &HealthSnapshot {
            probe: None,
            ..good.clone()
        },
        NOW,
        "probe-is-fresh",
    );
    let read_only = Server::Primary(PrimaryView {
        read_only: true,
        ..primary_view()
    });
    let with_server = |server| HealthSnapshot {
        probe: Some(Probe {
            at: NOW.mono,
            pg: observed(server),
        }),
        ..good.clone()
    };
    assert_primary_fails(&with_server(read_only), NOW, "server-takes-writes");
    assert_primary_fails(
        &with_server(Server::Standby(standby_view())),
        NOW,
        "server-is-primary",
    );
    assert_primary_fails(&with_server(Server::Down), NOW, "server-is-primary");
}

#[test]
fn ignores_lease_of_other_epoch_or_holder() {
    let good = primary_snapshot();
    let newer = ClusterState {
        epoch: Epoch(6),
        ..state()
    };
    assert_primary_fails(
        &HealthSnapshot {
            state: Arc::new(newer),
            ..good.clone()
        },
        NOW,
        "lease-is-held",
    );
    let other = ClusterState {
        holder: Some(N2),
        ..state()
    };
    assert_primary_fails(
        &HealthSnapshot {
            state: Arc::new(other),
            ..good
        },
        NOW,
        "lease-is-held",
    );
}

#[test]
fn checks_fail_when_probe_is_stale() {
    // A probe is stale once it is more than three seconds old.
    let still_fresh = later(Duration::from_secs(3));
    let stale = later(Duration::from_millis(3_001));
    // The lease is still being renewed; only the agent's main loop and the server are hung.
    let renewed = HealthSnapshot {
        lease: Some(HeldLease {
            epoch: Epoch(5),
            deadline: stale.reading.plus(Duration::from_secs(2)),
        }),
        ..primary_snapshot()
    };
    assert_eq!(http_get("/primary", &renewed, still_fresh).0, 200);
    assert_primary_fails(&renewed, stale, "probe-is-fresh");
    for path in [
        "/replica",
        "/sync",
        "/read-only",
        "/health",
        "/liveness",
        "/readiness",
    ] {
        assert_eq!(http_get(path, &standby_snapshot(), still_fresh).0, 200, "{path}");
        assert_eq!(http_get(path, &standby_snapshot(), stale).0, 503, "{path}");
    }
}

#[test]
fn liveness_passes_while_paused() {
    let paused = ClusterState {
        pause: Some(Pause {
            reason: "work on the racks".to_owned(),
            since: WallTime(0),
            until: None,
        }),
        ..state()
    };
    let snapshot = HealthSnapshot {
        state: Arc::new(paused),
        ..standby_snapshot()
    };
    assert_eq!(
        http_get("/liveness", &snapshot, later(Duration::from_secs(3600))).0,
        200
    );
}

#[test]
fn rejects_standby_beyond_requested_lag() {
    for (request, expected) in [
        ("/replica?lag=256", 200),
        ("/replica?lag=255", 503),
        ("/replica?lag=1MB", 200),
        ("/read-only?lag=255", 503),
        ("/async?lag=0", 503),
        ("/readiness?lag=255", 503),
        ("/readiness?lag=255&mode=write", 200),
    ] {
        assert_status(request, &standby_snapshot(), expected);
    }
    assert_status("/read-only?lag=0", &primary_snapshot(), 200);
}

#[test]
fn lag_is_measured_from_highest_known_lsn() {
    let mut behind = standby_view();
    behind.receiver = Some(Receiver {
        connected: true,
        streaming: true,
        latest_end: Lsn(0x9000),
    });
    assert_status("/replica?lag=1000", &snapshot(N2, Server::Standby(behind)), 503);
}

#[test]
fn unknown_lag_exceeds_every_limit() {
    let disconnected = StandbyView {
        receiver: None,
        ..standby_view()
    };
    let snapshot = HealthSnapshot {
        view: Arc::new(ClusterView::default()),
        ..snapshot(N2, Server::Standby(disconnected))
    };
    assert_status("/replica?lag=1TB", &snapshot, 503);
    assert_status("/replica", &snapshot, 200);
    assert_status("/replica?replication_state=streaming", &snapshot, 503);
    assert_status("/sync", &snapshot, 503);
    assert_status("/readiness", &snapshot, 503);
}

#[test]
fn tags_filter_standbys() {
    assert_status("/replica?tag_zone=a", &standby_snapshot(), 200);
    assert_status("/replica?tag_zone=b", &standby_snapshot(), 503);
    assert_status("/primary?tag_zone=a", &primary_snapshot(), 200);
    assert_status("/primary?tag_rack=1", &primary_snapshot(), 200);
    let mut excluded = state();
    excluded
        .members
        .get_mut(&N2)
        .expect("a member")
        .tags
        .insert("noloadbalance".to_owned(), "true".to_owned());
    let snapshot = HealthSnapshot {
        state: Arc::new(excluded),
        ..standby_snapshot()
    };
    assert_status("/replica", &snapshot, 503);
    assert_status("/health", &snapshot, 200);
}

#[test]
fn witness_passes_only_liveness_and_readiness() {
    let witness = HealthSnapshot {
        node: W4,
        probe: None,
        name: "w4".to_owned(),
        ..standby_snapshot()
    };
    for (path, expected) in [
        ("/primary", 503),
        ("/replica", 503),
        ("/health", 503),
        ("/liveness", 200),
        ("/readiness", 200),
    ] {
        assert_status(path, &witness, expected);
    }
    assert_eq!(http_get("/patroni", &witness, NOW).1["role"], "witness");
}

#[test]
fn log_write_percentile_uses_nearest_rank() {
    let ms = Duration::from_millis;
    assert_eq!(LogWriteLatency::from_samples([]), None);
    let few = LogWriteLatency::from_samples([ms(9), ms(4)]).expect("there are two samples");
    assert_eq!((few.last, few.p99), (ms(4), ms(9)));
    let many = LogWriteLatency::from_samples((1..=200).map(ms)).expect("there are 200 samples");
    assert_eq!((many.last, many.p99), (ms(200), ms(198)));
}
