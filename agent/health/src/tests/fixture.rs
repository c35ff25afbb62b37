//! Test fixtures for the health endpoints: a four-node cluster, snapshots of its nodes in each role, and request
//! helpers.
//!
//! The lease is the time-limited permission to be primary, and an epoch is a numbered period with at most one primary.
//! A witness is a member that votes but runs no PostgreSQL.

use crate::*;
use agent_core::cluster::{Member, MemberKind, Promotion, SyncRule};
use agent_core::view::{
    HolderReport, NodeReport, PrimaryView, Receiver, Server, StandbyConnection, StandbyView, VoterReport,
};
use pg_formats::{Lsn, Position, TimelineHistory, TimelineId};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub(super) const N1: NodeId = NodeId(1);
pub(super) const N2: NodeId = NodeId(2);
pub(super) const N3: NodeId = NodeId(3);
pub(super) const W4: NodeId = NodeId(4);

pub(super) fn member(name: &str, kind: MemberKind) -> Member {
    Member {
        name: name.to_owned(),
        kind,
        peer: format!("{name}:7432"),
        http: format!("{name}:8008"),
        postgres: if kind == MemberKind::Data {
            format!("{name}:5432")
        } else {
            String::new()
        },
        tags: BTreeMap::from([("zone".to_owned(), "a".to_owned())]),
        nofailover: false,
    }
}

/// Three data nodes and a witness in epoch 5. n1 holds the lease, and commits wait for n2.
pub(super) fn state() -> ClusterState {
    ClusterState {
        name: "demo".to_owned(),
        members: BTreeMap::from([
            (N1, member("n1", MemberKind::Data)),
            (N2, member("n2", MemberKind::Data)),
            (N3, member("n3", MemberKind::Data)),
            (W4, member("w4", MemberKind::Witness)),
        ]),
        epoch: Epoch(5),
        holder: Some(N1),
        timeline: TimelineId(3),
        promotion: Some(Promotion {
            epoch: Epoch(5),
            timeline: TimelineId(3),
            lsn: Lsn(0x500),
        }),
        sync: vec![SyncRule {
            epoch: Epoch(5),
            primary: N1,
            // Each commit waits for `k` of the standbys in `members`.
            k: 1,
            members: BTreeSet::from([N2]),
            data: BTreeMap::new(),
        }],
        ..ClusterState::default()
    }
}

/// Returns the WAL position `lsn` on the cluster's current timeline.
pub(super) fn at(lsn: u64) -> Position {
    Position {
        timeline: TimelineId(3),
        lsn: Lsn(lsn),
    }
}

/// Returns the result of a probe that found a PostgreSQL 15.18 server in the state `server`.
pub(super) fn observed(server: Server) -> Arc<PgObservation> {
    Arc::new(PgObservation {
        postmaster_pid: Some(4242),
        ..PgObservation::new(server, 150_018)
    })
}

pub(super) fn primary_view() -> PrimaryView {
    PrimaryView {
        position: at(0x2000),
        history: TimelineHistory {
            timeline: TimelineId(3),
            switches: Vec::new(),
        },
        synchronous_standby_names: "ANY 1 (\"n2_e5\")".to_owned(),
        standbys: vec![StandbyConnection {
            application_name: "n2_e5".to_owned(),
            streaming: true,
            sync_state: "quorum".to_owned(),
            flush: Lsn(0x2000),
            replay: Lsn(0x1F00),
        }],
        read_only: false,
    }
}

pub(super) fn standby_view() -> StandbyView {
    StandbyView {
        position: at(0x2000),
        replay: Lsn(0x1F00),
        replay_age_ms: Some(12),
        upstream: None,
        receiver: Some(Receiver {
            connected: true,
            streaming: true,
            latest_end: Lsn(0x2000),
        }),
        replay_paused: false,
    }
}

/// Returns the status report that `node` sends to its peers. That of n1 includes a lease with two seconds remaining.
pub(super) fn report(node: NodeId, server: Server) -> NodeReport {
    NodeReport {
        node,
        incarnation: 1,
        pg: Some(observed(server).as_ref().clone()),
        voter: VoterReport::default(),
        // The state of the lease: `left` is the time until it expires, and an open gate admits clients that write.
        holder: (node == N1).then(|| HolderReport {
            epoch: Epoch(5),
            left: Duration::from_secs(2),
            client_gate_open: true,
            first_commit_is_late: false,
            fenced: None,
        }),
        // The node supports no epoch below this one.
        pledge: Epoch(5),
        // The last applied Raft log index. The fields below it describe a node with nothing special to report.
        applied: 10,
        prepared_for: None,
        preparation: None,
        restarted: None,
        explain: Vec::new(),
        agent_version: "0.1.0".to_owned(),
        uptime_s: None,
        observation_age_ms: None,
        watchdog: None,
        fencing: None,
        archive: None,
        level: 0,
        open_port: None,
        silences_ms: Vec::new(),
        readiness: Some(agent_core::readiness::Readiness::default()),
        profile: None,
        config: None,
        progress: None,
        work: Vec::new(),
        stranded: Default::default(),
        service: None,
    }
}

/// An arbitrary time, at which all fixtures were observed.
pub(super) const NOW: RequestTime = RequestTime {
    reading: ClockReading {
        boot_ns: 50_000_000_000,
        raw_ns: 40_000_000_000,
    },
    mono: MonoTime(100_000),
};

/// Returns the time `by` after `NOW`.
pub(super) fn later(by: Duration) -> RequestTime {
    RequestTime {
        reading: NOW.reading.plus(by),
        mono: NOW.mono.plus(by),
    }
}

/// Returns the latest reports of the members. Only n1 and n2 have reported.
pub(super) fn view() -> ClusterView {
    ClusterView {
        reports: BTreeMap::from([
            (N1, (NOW.mono, report(N1, Server::Primary(primary_view())).into())),
            (N2, (NOW.mono, report(N2, Server::Standby(standby_view())).into())),
        ]),
    }
}

/// Returns a snapshot of `node` without a lease, just after a probe found its server in the state `server`.
pub(super) fn snapshot(node: NodeId, server: Server) -> HealthSnapshot {
    HealthSnapshot {
        membership: Default::default(),
        patroni_compatible: false,
        taken: Default::default(),
        server_started: None,
        node,
        name: state().name_of(node),
        state: Arc::new(state()),
        probe: Some(Probe {
            at: NOW.mono,
            pg: observed(server),
        }),
        last_known: LastKnown::default(),
        lease: None,
        client_gate_open: false,
        fencing: false,
        awaits_admission: false,
        heartbeat: NOW.mono,
        view: Arc::new(view()),
        raft_leader: Some(N1),
        log_writes: LogWriteLatency::from_samples([Duration::from_millis(9), Duration::from_millis(4)]),
        agent_version: "0.1.0".to_owned(),
    }
}

/// A snapshot of n1, which serves clients and has just renewed its lease.
pub(super) fn primary_snapshot() -> HealthSnapshot {
    HealthSnapshot {
        lease: Some(HeldLease {
            epoch: Epoch(5),
            deadline: NOW.reading.plus(Duration::from_secs(2)),
        }),
        client_gate_open: true,
        ..snapshot(N1, Server::Primary(primary_view()))
    }
}

/// A snapshot of n2, a streaming standby in the synchronous set.
pub(super) fn standby_snapshot() -> HealthSnapshot {
    snapshot(N2, Server::Standby(standby_view()))
}

pub(super) fn http_get(
    request: &str,
    snapshot: &HealthSnapshot,
    now: RequestTime,
) -> (u16, serde_json::Value) {
    let (path, query) = request.split_once('?').unwrap_or((request, ""));
    let answer = respond(path, query, snapshot, now);
    (
        answer.status,
        serde_json::from_str(&answer.body).expect("the response body is JSON"),
    )
}

#[track_caller]
pub(super) fn assert_status(request: &str, snapshot: &HealthSnapshot, expected: u16) {
    let (found, body) = http_get(request, snapshot, NOW);
    assert_eq!(found, expected, "{request}: {body}");
}

/// Asserts that `/primary` returns 503, and that `reason` is the ID of the failed check.
#[track_caller]
pub(super) fn assert_primary_fails(snapshot: &HealthSnapshot, now: RequestTime, reason: &str) {
    let (status, body) = http_get("/primary", snapshot, now);
    assert_eq!(
        (status, body["reason"]["id"].as_str()),
        (503, Some(reason)),
        "{body}"
    );
}
