//! Tests the checks that allow writes to move between two clusters (sites). They rely on probes of the other site's
//! servers. `at(timeline, lsn)` is a WAL position.

use crate::fixtures::{SYSTEM, at};
use agent_core::site_handover::{
    Obstacle, RemoteServer, RemoteState, has_received, has_unknown_wal, may_be_restarting, may_promote,
    stream_obstacle,
};
use agent_core::view::Server;
use pg_formats::SystemId;

fn server(address: &str, state: RemoteState) -> RemoteServer {
    RemoteServer {
        address: address.to_owned(),
        state,
    }
}

/// Returns a remote standby. `may_fail_over` means that its own cluster could still promote it.
fn standby(timeline: u32, lsn: u64, may_fail_over: bool) -> RemoteState {
    RemoteState::Standby {
        system_id: SYSTEM,
        position: at(timeline, lsn),
        may_fail_over,
    }
}

fn login_refused() -> RemoteState {
    RemoteState::Unknown {
        error: "password authentication failed".to_owned(),
    }
}

#[test]
fn one_server_that_may_write_or_has_more_wal_blocks_a_promotion() {
    let check = |state| {
        may_promote(
            SYSTEM,
            at(5, 300),
            &[server("a", standby(5, 300, false)), server("b", state)],
        )
    };
    assert!(matches!(
        check(RemoteState::Primary { system_id: SYSTEM }),
        Err(Obstacle::Primary(_))
    ));
    assert!(matches!(
        check(login_refused()),
        Err(Obstacle::UnknownRole { .. })
    ));
    assert!(matches!(
        check(standby(5, 300, true)),
        Err(Obstacle::ActiveCluster(_))
    ));
    for ahead in [standby(5, 301, false), standby(9, 200, false)] {
        assert!(matches!(check(ahead), Err(Obstacle::MissingWal { .. })));
    }
    let unrelated = RemoteState::Primary {
        system_id: SystemId(SYSTEM.0 + 1),
    };
    for harmless in [RemoteState::Unreachable, standby(5, 200, false), unrelated] {
        assert_eq!(check(harmless), Ok(()));
    }
}

#[test]
fn a_stream_from_a_demoted_server_is_not_reported_as_a_primary() {
    let check = |state| {
        let others = [server("a", state), server("b", standby(5, 300, false))];
        stream_obstacle("a".to_owned(), &others)
    };
    assert_eq!(check(standby(5, 300, false)), Obstacle::Fetching("a".to_owned()));
    for may_write in [RemoteState::Unreachable, login_refused(), standby(5, 300, true)] {
        assert_eq!(check(may_write), Obstacle::Primary("a".to_owned()));
    }
}

#[test]
fn a_login_from_any_node_identifies_a_server() {
    let probes = [server("a", login_refused()), server("a", standby(5, 300, false))];
    assert_eq!(may_promote(SYSTEM, at(5, 300), &probes), Ok(()));
}

#[test]
fn a_handover_needs_a_standby_with_all_wal() {
    let check = |state| has_received(SYSTEM, at(5, 300), &[server("a", state)]);
    assert_eq!(check(standby(5, 300, false)), Ok(()));
    assert_eq!(check(RemoteState::Unreachable), Err(Obstacle::NoSuccessor));
    assert!(matches!(
        check(login_refused()),
        Err(Obstacle::UnknownRole { .. })
    ));
    for behind in [standby(5, 299, false), standby(1, 400, false)] {
        assert!(matches!(check(behind), Err(Obstacle::SuccessorBehind { .. })));
    }
}

#[test]
fn a_stopped_server_may_have_wal_unless_it_has_no_data() {
    assert!(has_unknown_wal(&Server::Down));
    assert!(has_unknown_wal(&Server::STARTUP));
    assert!(!has_unknown_wal(&Server::NoData));
}

#[test]
fn a_site_may_be_restarting_if_only_its_machines_answer() {
    let restarting = |a, b| may_be_restarting(&[server("a", a), server("b", b)]);
    assert!(restarting(RemoteState::Stopped, RemoteState::Unreachable));
    assert!(!restarting(RemoteState::Unreachable, RemoteState::Unreachable));
    assert!(!restarting(RemoteState::Stopped, standby(5, 300, false)));
}
