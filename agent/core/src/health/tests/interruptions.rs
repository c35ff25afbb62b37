//! Health checks during a slow probe or a change of primary.

use super::rig::*;
use crate::health::*;
use crate::view::{PrimaryView, Server, StandbyView};

const READERS: &str = "/replica?replication_state=streaming&lag=1MB";

fn next(previous: &HealthSnapshot, server: Server, now: Instants) -> HealthSnapshot {
    HealthSnapshot {
        last_known: LastKnown::after(previous),
        probe: Some(Probe {
            at: now.mono,
            pg: observed(server),
        }),
        ..previous.clone()
    }
}

fn unresponsive() -> Server {
    Server::Unresponsive { why: String::new() }
}

fn disconnected() -> Server {
    Server::Standby(StandbyView {
        receiver: None,
        ..standby_view()
    })
}

#[test]
fn an_unresponsive_primary_passes_only_with_its_lease_and_open_gate() {
    let mut slow = next(&serving(), unresponsive(), NOW);
    status("/primary", &slow, 200);
    status("/readiness", &slow, 200);
    status("/health", &slow, 503);
    primary_refused(&slow, later(Duration::from_secs(2)), "lease-is-held");
    slow.gate_open = false;
    primary_refused(&slow, NOW, "client-gate-is-open");
    slow.fencing = true;
    primary_refused(&slow, NOW, "not-fencing");
}

#[test]
fn slow_probes_do_not_make_a_read_only_primary_pass() {
    let read_only = Server::Primary(PrimaryView {
        read_only: true,
        ..primary_view()
    });
    let mut node = next(&serving(), read_only, NOW);
    for _ in 0..2 {
        node = next(&node, unresponsive(), NOW);
        primary_refused(&node, NOW, "server-takes-writes");
    }
}

#[test]
fn a_standby_without_a_primary_takes_readers_for_a_bounded_time() {
    let mut node = following();
    node.view = Arc::default();
    for (seconds, expected) in [(1, 200), (30, 200), (31, 503)] {
        let now = later(Duration::from_secs(seconds));
        node = next(&node, disconnected(), now);
        assert_eq!(ask(READERS, &node, now).0, expected, "{seconds}");
        assert_eq!(ask("/replica?lag=1", &node, now).0, 503);
        assert_eq!(ask("/sync", &node, now).0, 503);
    }
}

#[test]
fn the_grace_period_ends_if_the_same_primary_keeps_serving() {
    let now = later(Duration::from_secs(4));
    let mut node = next(&following(), disconnected(), now);
    assert_eq!(ask(READERS, &node, now).0, 200);
    let mut reports = view();
    reports.reports.get_mut(&N1).expect("a report").0 = now.mono;
    node.view = Arc::new(reports);
    assert_eq!(ask(READERS, &node, now).0, 503);
}

#[test]
fn a_restarted_standby_has_no_grace_period() {
    let down = next(&following(), Server::Down, NOW);
    status(READERS, &next(&down, disconnected(), NOW), 503);
}

#[test]
fn a_slow_standby_takes_readers_for_a_bounded_time() {
    let mut node = following();
    for (seconds, expected) in [(1, 200), (30, 200), (31, 503)] {
        let now = later(Duration::from_secs(seconds));
        node = next(&node, unresponsive(), now);
        let mut reports = view();
        reports.reports.get_mut(&N1).expect("a report").0 = now.mono;
        node.view = Arc::new(reports);
        for path in ["/replica", "/replica?replication_state=streaming"] {
            assert_eq!(ask(path, &node, now).0, expected, "{path} {seconds}");
        }
        assert_eq!(ask(READERS, &node, now).0, 503);
        assert_eq!(ask("/sync", &node, now).0, 503);
    }
}

#[test]
fn neither_a_stopped_standby_nor_a_slow_primary_passes_as_a_replica() {
    let mut node = next(&following(), unresponsive(), NOW);
    let probe = node.probe.as_mut().expect("a probe");
    Arc::make_mut(&mut probe.pg).vitals.postmaster.silent_ms = 60_000;
    status("/replica", &node, 503);
    status("/replica", &next(&serving(), unresponsive(), NOW), 503);
}

#[test]
fn a_removed_node_passes_no_check_that_routes_clients() {
    use crate::cluster::Membership;
    let told = |membership| HealthSnapshot {
        membership,
        ..following()
    };
    let mut applied = following();
    let state = std::sync::Arc::make_mut(&mut applied.state);
    state.members.remove(&N2);
    state.next_node = 9;
    for path in ["/replica", "/read-only", "/sync", "/read-only-sync", "/readiness"] {
        status(path, &told(Membership::Member), 200);
        status(path, &told(Membership::Unchecked), 503);
        status(path, &told(Membership::Removed), 503);
        status(path, &applied, 503);
    }
    status("/health", &applied, 503);
    status("/async", &applied, 503);
    status("/liveness", &applied, 200);
    let restarted = HealthSnapshot {
        membership: Membership::Unchecked,
        ..serving()
    };
    status("/primary", &restarted, 200);
}
