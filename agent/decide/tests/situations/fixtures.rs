//! Fixtures for the tests of the core's decisions: a cluster of three data nodes, and observations of it.
//!
//! An *epoch* is one term of a primary. A *grant* is the command that starts it and names the *lease holder*, which may
//! be primary while a majority of the voters keeps renewing its lease. The *coordinator* is the part of the Raft leader
//! that proposes grants. `docs/glossary.md` defines the other protocol terms.

use agent_core::cluster::{
    Candidates, Cause, CheckedTarget, ClusterState, Command, EpochChange, Member, MemberKind, Rejected,
    Release, Secrets, Settings, Switchover, SwitchoverPhase, SwitchoverPolicy, SyncMode, SyncRule,
    TargetError,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{
    ClusterView, HolderReport, NodeReport, PgObservation, PrimaryView, Receiver, Server, StandbyConnection,
    StandbyView, VoterReport,
};
use agent_decide::cluster::{CoordinatorMemory, CoordinatorView, ReleaseRound};
use agent_decide::node::{Conf, LeaseView, NodeMemory, NodeView};
use pg_formats::{ControlFile, ControlState, Lsn, Position, SystemId, TimelineHistory, TimelineId};
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

pub const N1: NodeId = NodeId(1);
pub const N2: NodeId = NodeId(2);
pub const N3: NodeId = NodeId(3);
pub const SYSTEM: SystemId = SystemId(42);
/// The time of every observation.
pub const NOW: MonoTime = MonoTime(100_000);

pub fn nodes(ids: &[NodeId]) -> BTreeSet<NodeId> {
    ids.iter().copied().collect()
}

/// Returns the WAL position at `lsn` on `timeline`.
pub fn at(timeline: u32, lsn: u64) -> Position {
    Position {
        timeline: TimelineId(timeline),
        lsn: Lsn(lsn),
    }
}

pub fn member(name: &str, kind: MemberKind) -> Member {
    Member {
        name: name.to_owned(),
        kind,
        peer: format!("{name}:7000"),
        http: format!("{name}:8000"),
        postgres: format!("{name}:5432"),
        tags: BTreeMap::new(),
        nofailover: false,
    }
}

pub fn request(id: &str) -> RequestId {
    RequestId(id.to_owned())
}

/// Returns the ID of the conflict for which a request was rejected.
#[track_caller]
pub fn conflict_id<T: std::fmt::Debug>(outcome: Result<T, Rejected>) -> String {
    match outcome {
        Err(Rejected::Conflict { id, .. }) => id,
        other => panic!("expected a conflict, got {other:?}"),
    }
}

/// Returns a bootstrapped cluster with three voters and no epoch.
pub fn bootstrapped(mode: SyncMode) -> ClusterState {
    let mut state = ClusterState::default();
    let members = [(N1, "n1"), (N2, "n2"), (N3, "n3")];
    let command = Command::Bootstrap {
        cluster_id: "c".to_owned(),
        name: "test".to_owned(),
        members: members
            .into_iter()
            .map(|(id, name)| (id, member(name, MemberKind::Data)))
            .collect(),
        settings: Box::new(Settings {
            sync_mode: mode,
            ..Settings::default()
        }),
        secrets: Secrets::default(),
        auto_standbys: false,
        refuses_clients: false,
        awaits_data: false,
        follows: None,
    };
    state.apply(&command).expect("bootstrap the cluster");
    state.apply_voters(1, &[nodes(&[N1, N2, N3])]);
    state
}

/// Returns the synchronous rule under which the commits of `primary` in `epoch` wait for `k` of `members`.
pub fn rule(epoch: u64, primary: NodeId, k: u32, members: &[NodeId]) -> SyncRule {
    SyncRule {
        epoch: Epoch(epoch),
        primary,
        k,
        members: nodes(members),
        data: BTreeMap::new(),
    }
}

/// Returns a cluster in which n1 is the primary of epoch 1 on timeline 2, and commits wait for either n2 or n3.
pub fn serving(mode: SyncMode) -> ClusterState {
    let mut state = bootstrapped(mode);
    // n1 is chosen to create the database, and the cluster records its system identifier.
    let choose = Command::ChooseCreator {
        node: N1,
        at: WallTime(0),
    };
    let adopt = Command::AdoptSystem {
        node: N1,
        system_id: SYSTEM,
        at: WallTime(0),
    };
    let grant = Command::ChangeEpoch(Box::new(EpochChange {
        from: Epoch(0),
        to: N1,
        cause: Cause::Creation,
        why: "it has the database".to_owned(),
        // The WAL positions that the nodes reported before the grant.
        released: BTreeMap::from([(N1, pledged_at(1, 100))]),
        receipt: None,
        sync: rule(1, N1, 1, &[N2, N3]),
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    }));
    // Records that the primary has started to accept writes.
    let open = Command::OpenClientGate {
        epoch: Epoch(1),
        timeline: TimelineId(2),
        lsn: Lsn(200),
        at: WallTime(0),
    };
    for command in [choose, adopt, grant, open] {
        state.apply(&command).expect("the first epoch is granted");
    }
    state
}

/// Returns the reply of a node that has given up the old epoch before a failover, and whose WAL ends at this position.
pub fn pledged_at(timeline: u32, lsn: u64) -> Release {
    Release::at(Some(at(timeline, lsn)))
}

/// Returns an observation of `server`, whose control file has the state `control` and `timeline`.
pub fn observed(server: Server, control: ControlState, timeline: u32) -> PgObservation {
    let has_data = !matches!(server, Server::NoData);
    PgObservation {
        control: has_data.then_some(ControlFile {
            system_id: SYSTEM,
            state: control,
            checkpoint: Lsn(100),
            redo: Lsn(100),
            timeline: TimelineId(timeline),
            min_recovery: Lsn(0),
            min_recovery_timeline: TimelineId(0),
            checksums: true,
        }),
        ..PgObservation::new(server, 150_018)
    }
}

/// Returns a standby that has received and replayed the WAL up to `position`.
pub fn standby(position: Position, streaming: bool) -> PgObservation {
    let view = StandbyView {
        position,
        replay: position.lsn,
        replay_age_ms: None,
        upstream: None,
        receiver: streaming.then_some(Receiver {
            connected: true,
            streaming: true,
            latest_end: position.lsn,
        }),
        replay_paused: false,
    };
    observed(
        Server::Standby(view),
        ControlState::InArchiveRecovery,
        position.timeline.0,
    )
}

/// Returns a primary at `position`, whose timeline forked from the previous one at the LSN `fork`. `standbys` lists
/// each standby with its flush LSN. They stream with the application names of `epoch`.
pub fn primary(position: Position, fork: u64, epoch: u64, standbys: &[(NodeId, u64)]) -> PgObservation {
    let parent = position.timeline.0 - 1;
    let view = PrimaryView {
        position,
        history: TimelineHistory {
            timeline: position.timeline,
            switches: vec![pg_formats::TimelineSwitch {
                timeline: TimelineId(parent),
                end: Lsn(fork),
            }],
        },
        synchronous_standby_names: String::new(),
        standbys: standbys
            .iter()
            .map(|(node, flush)| StandbyConnection {
                application_name: format!("n{node}_e{epoch}"),
                streaming: true,
                sync_state: "quorum".to_owned(),
                flush: Lsn(*flush),
                replay: Lsn(*flush),
            })
            .collect(),
        read_only: false,
    };
    observed(
        Server::Primary(view),
        ControlState::InProduction,
        position.timeline.0,
    )
}

/// Returns a primary on timeline 2 that has crashed.
pub fn down() -> PgObservation {
    observed(Server::Down, ControlState::InProduction, 2)
}

/// Sets the configuration that the agent has written for the server, and marks it as loaded.
pub fn configured(view: &mut NodeView<'_>, conf: Conf) {
    if let Server::Primary(primary) = &mut view.pg.server {
        primary
            .synchronous_standby_names
            .clone_from(&conf.synchronous_standby_names);
    }
    view.conf = Some(conf);
}

/// Returns the view of node `me`. It has a valid lease if and only if it holds the latest epoch.
pub fn node_view(me: NodeId, state: &ClusterState, mut pg: PgObservation) -> NodeView<'_> {
    // A stopped server that was never primary must have the control file of a standby.
    let was_primary = state.history.iter().any(|record| record.holder == me);
    if let Some(control) = pg
        .control
        .as_mut()
        .filter(|_| pg.server == Server::Down && !was_primary)
    {
        control.state = ControlState::InArchiveRecovery;
    }
    NodeView {
        me,
        state: Cow::Borrowed(state),
        now: NOW,
        pledge: state.epoch,
        lease: LeaseView {
            suspended: false,
            just_resumed: false,
            inherited: false,
            has_packet_filter: true,
            epoch: if state.holder == Some(me) {
                state.epoch
            } else {
                Epoch(0)
            },
            valid: state.holder == Some(me),
            // `Epoch(0)` means that the agent has not stopped the server of any epoch.
            fenced: Epoch(0),
            unguarded: None,
        },
        pg,
        conf: None,
        holder: None,
        peers: Vec::new(),
        memory: NodeMemory::default(),
        watchdog: None,
        // The repositories have been searched, and hold no backup.
        backup: Some(None),
    }
}

/// Returns the status report of a node that holds no lease, and whose voter supports epoch 1 for another second.
pub fn report(node: NodeId, pg: PgObservation) -> NodeReport {
    NodeReport {
        node,
        incarnation: 1,
        pg: Some(pg),
        voter: VoterReport {
            epoch: Epoch(1),
            bound_for: Duration::from_secs(1),
            quarantine: Duration::ZERO,
            silent_for: None,
        },
        holder: None,
        pledge: Epoch(0),
        applied: 1,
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
        readiness: Some(agent_core::readiness::Readiness::default()),
        profile: None,
        config: None,
        progress: None,
        work: Vec::new(),
        stranded: Default::default(),
        service: None,
    }
}

/// Returns the report of a healthy lease holder.
pub fn healthy_holder(node: NodeId, epoch: u64, pg: PgObservation) -> NodeReport {
    NodeReport {
        holder: Some(HolderReport {
            epoch: Epoch(epoch),
            // The lease expires in one second, and the primary accepts writes.
            left: Duration::from_secs(1),
            client_gate_open: true,
            first_commit_is_late: false,
            fenced: None,
        }),
        ..report(node, pg)
    }
}

/// Returns the view of the coordinator on `me`, long after the epoch began.
pub fn coordinator_view<'a>(
    me: NodeId,
    state: &'a ClusterState,
    reports: Vec<NodeReport>,
) -> CoordinatorView<'a> {
    CoordinatorView {
        me,
        state: Cow::Borrowed(state),
        reports: ClusterView {
            reports: reports
                .into_iter()
                .map(|report| (report.node, (NOW, report.into())))
                .collect(),
        },
        now: NOW,
        wall: WallTime(0),
        memory: CoordinatorMemory {
            epoch_since: Some(MonoTime(0)),
            ..CoordinatorMemory::default()
        },
    }
}

/// Returns the coordinator's collection of replies before it starts `epoch`. It began a second ago and has received
/// `released`, with no reply pending.
pub fn round(epoch: u64, released: &[(NodeId, Release)]) -> ReleaseRound {
    ReleaseRound {
        epoch: Epoch(epoch),
        started: MonoTime(NOW.0 - 1_000),
        asked: MonoTime(NOW.0 - 10),
        released: released.iter().copied().collect(),
        pending: BTreeSet::new(),
    }
}

/// Returns the target of a planned switchover, as if every report were recent.
pub fn planned_target(
    state: &ClusterState,
    reports: &ClusterView,
    named: Option<NodeId>,
) -> Result<NodeId, TargetError> {
    let candidates = Candidates::in_view(state, reports, |_| true);
    candidates
        .switchover_target(named, SwitchoverPolicy::Planned)
        .map(CheckedTarget::node)
}

/// Returns a planned switchover that n1 is preparing.
pub fn switchover_to(to: NodeId) -> Switchover {
    Switchover {
        request: request("switchover"),
        from: N1,
        to,
        epoch: Epoch(1),
        phase: SwitchoverPhase::Preparing,
        since: WallTime(0),
        keeps_slots: true,
    }
}
