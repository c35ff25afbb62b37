//! Test fixture: a control service with fake consensus, node reports, fence devices and server.
//!
//! An epoch is a numbered period with at most one primary, the `holder` of the lease. The service under test runs on
//! n3, and n2 is the Raft leader.

use crate::RequestState;
use crate::control::ControlService;
use crate::errors;
use crate::switchover_progress::ProgressStream;
use agent_core::cluster::{
    Applied, Cause, ClusterState, Command, EpochRecord, Member, MemberKind, Promotion, ServerSettings,
    SyncRule,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::reason::Reason;
use agent_core::time::{MonoTime, WallTime};
use agent_core::view::{
    ClusterView, HolderReport, NodeReport, PgObservation, PrimaryView, Receiver, Server, StandbyView,
    VoterReport,
};
use agent_ports::{
    Consensus, DeviceTest, FenceDevices, LocalServerControl, Overview, PortError, ProposeError,
};
use futures::future::BoxFuture;
use pg_formats::{Lsn, Position, TimelineHistory, TimelineId};
use proto::control as wire;
use proto::control::control_server::Control;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;
use tokio_stream::StreamExt;
use tonic::{Code, Request, Status};

pub(super) const N1: NodeId = NodeId(1);
pub(super) const N2: NodeId = NodeId(2);
pub(super) const N3: NodeId = NodeId(3);
pub(super) const W4: NodeId = NodeId(4);

/// A single-node consensus that applies commands immediately, or returns the injected `failure`.
pub(super) struct FakeConsensus {
    pub(super) state: watch::Sender<Arc<ClusterState>>,
    pub(super) failure: Mutex<Option<ProposeError>>,
    pub(super) proposed: Mutex<Vec<Command>>,
}

impl FakeConsensus {
    pub(super) fn apply(&self, command: &Command) -> Result<Applied, ProposeError> {
        let mut state = ClusterState::clone(&self.state.borrow());
        let outcome = state.apply(command);
        self.state.send_replace(Arc::new(state));
        Ok(outcome?)
    }

    /// Modifies the state directly, without a command.
    pub(super) fn change(&self, change: impl FnOnce(&mut ClusterState)) {
        let mut state = ClusterState::clone(&self.state.borrow());
        change(&mut state);
        self.state.send_replace(Arc::new(state));
    }

    pub(super) fn proposals(&self) -> usize {
        self.proposed.lock().expect("no panic").len()
    }
}

impl Consensus for FakeConsensus {
    fn failed(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }

    fn state(&self) -> Arc<ClusterState> {
        Arc::clone(&self.state.borrow())
    }
    fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }
    fn node_id(&self) -> NodeId {
        N3
    }
    fn raft_leader(&self) -> Option<NodeId> {
        Some(N2)
    }
    fn leads(&self) -> bool {
        false
    }
    fn applied_index(&self) -> u64 {
        42
    }
    fn propose(&self, command: Command, _: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        self.proposed.lock().expect("no panic").push(command.clone());
        Box::pin(async move {
            match self.failure.lock().expect("no panic").clone() {
                Some(failure) => Err(failure),
                None => self.apply(&command),
            }
        })
    }
    fn add_member(&self, request: RequestId, member: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        Box::pin(async move {
            match self.apply(&Command::AddMember {
                request,
                member,
                at: WallTime(1),
            })? {
                Applied::Member { node } => Ok(node),
                other => panic!("{other:?}"),
            }
        })
    }
    fn remove_member(&self, request: RequestId, node: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        Box::pin(async move {
            self.apply(&Command::RemoveMember {
                request,
                node,
                at: WallTime(1),
            })
            .map(|_| ())
        })
    }
}

/// Each node's last report and its age.
pub(super) struct FakeOverview {
    pub(super) reports: Mutex<BTreeMap<NodeId, (Duration, NodeReport)>>,
}

/// Fence devices that only n2's agent can reach.
struct FakeDevices;

impl FakeDevices {
    /// Returns the result of agent `by`: the power state if it can reach the device, and otherwise an error.
    fn answer(tester: NodeId, power: &str) -> DeviceTest {
        let reached = tester == N2;
        DeviceTest {
            by: tester,
            power: if reached { power } else { "" }.to_owned(),
            device: "a device".to_owned(),
            output: String::new(),
            error: if reached { "" } else { "no route" }.to_owned(),
            elapsed: Duration::from_millis(7),
        }
    }
}

/// A local PostgreSQL server that refuses to be reinitialized and rejects only the misspelled parameter `wrok_mem`.
struct FakeServer;

impl LocalServerControl for FakeServer {
    /// Finds no servers in the other cluster, from which a standby cluster would replicate.
    fn probe_site(
        &self,
        _: agent_core::cluster::SourceSite,
    ) -> BoxFuture<'_, Vec<agent_core::site_handover::RemoteServer>> {
        let server = agent_core::site_handover::RemoteServer {
            address: "source:5432".to_owned(),
            state: agent_core::site_handover::RemoteState::Unreachable,
        };
        Box::pin(async { vec![server] })
    }
    fn effective_setting(
        &self,
        _: String,
    ) -> BoxFuture<'_, Result<agent_ports::EffectiveSetting, PortError>> {
        Box::pin(async { Ok(Default::default()) })
    }
    fn reload(&self) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async { Ok(()) })
    }
    fn reinit_unrecorded(&self, _: Epoch, _: bool) {
        panic!("a reinitialization started although its check failed");
    }
    fn check_reinit(
        &self,
        _delete_old_data: bool,
    ) -> BoxFuture<'_, Result<agent_ports::ReinitPlan, PortError>> {
        Box::pin(async { Err(PortError::needs_operator("it is the primary")) })
    }
    fn rejected_settings(&self, settings: ServerSettings) -> BoxFuture<'_, Result<Vec<String>, PortError>> {
        let unknown = settings.parameters.into_keys().filter(|name| name == "wrok_mem");
        let errors = unknown.map(|name| format!("{name}: unrecognized configuration parameter"));
        let errors: Vec<String> = errors.collect();
        Box::pin(async { Ok(errors) })
    }
}

impl FenceDevices for FakeDevices {
    fn test(&self, target: NodeId) -> BoxFuture<'_, Vec<DeviceTest>> {
        let others = [N1, N2, N3].into_iter().filter(|by| *by != target);
        let answers: Vec<DeviceTest> = others.map(|by| FakeDevices::answer(by, "on")).collect();
        Box::pin(async move { answers })
    }
    fn turn_off(&self, _: NodeId, by: NodeId) -> BoxFuture<'_, DeviceTest> {
        Box::pin(async move { FakeDevices::answer(by, "off") })
    }
}

impl Overview for FakeOverview {
    fn view(&self) -> ClusterView {
        let reports = self.reports.lock().expect("no panic");
        let reports = reports
            .iter()
            .map(|(node, (_, report))| (*node, (MonoTime(0), report.clone().into())));
        ClusterView {
            reports: reports.collect(),
        }
    }
    fn report_age(&self, node: NodeId) -> Option<Duration> {
        self.reports
            .lock()
            .expect("no panic")
            .get(&node)
            .map(|(age, _)| *age)
    }
    /// Returns the checks behind the cluster-wide decision. Each has an ID and an observation, and a failed one also
    /// has a hint.
    fn explain(&self) -> BoxFuture<'_, Result<Vec<Reason>, ProposeError>> {
        Box::pin(async {
            Ok(vec![
                agent_core::catalog::check::LEASE_OVER.blocked("n1 renews", "nothing"),
            ])
        })
    }
    /// Returns the checks behind the local node's decision.
    fn explain_node(&self) -> Vec<Reason> {
        vec![agent_core::catalog::check::STANDBY_STREAMS.passed("streams from n1")]
    }
}

pub(super) struct ControlFixture {
    pub(super) service: ControlService,
    pub(super) consensus: Arc<FakeConsensus>,
    pub(super) overview: Arc<FakeOverview>,
}

pub(super) fn member(name: &str, kind: MemberKind) -> Member {
    Member {
        name: name.to_owned(),
        kind,
        peer: format!("{name}:7432"),
        http: format!("{name}:8008"),
        postgres: format!("{name}:5432"),
        tags: BTreeMap::new(),
        nofailover: false,
    }
}

/// Returns a minimal report of a node that runs PostgreSQL 15. The node has pledged to epoch 5, which means that it
/// supports no earlier epoch.
pub(super) fn report(node: NodeId, server: Server) -> NodeReport {
    NodeReport {
        node,
        incarnation: 1,
        pg: Some(PgObservation::new(server, 150_000)),
        voter: VoterReport::default(),
        holder: None,
        pledge: Epoch(5),
        applied: 40,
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

/// Returns the position `lsn` on timeline 3.
pub(super) fn at(lsn: u64) -> Position {
    Position {
        timeline: TimelineId(3),
        lsn: Lsn(lsn),
    }
}

/// Returns the report of n1 as a primary that holds the lease and accepts writes.
pub(super) fn primary(lsn: u64) -> NodeReport {
    let history = TimelineHistory {
        timeline: TimelineId(3),
        switches: Vec::new(),
    };
    let view = PrimaryView {
        position: at(lsn),
        history,
        synchronous_standby_names: String::new(),
        standbys: Vec::new(),
        read_only: false,
    };
    let holder = HolderReport {
        epoch: Epoch(5),
        // The lease has two seconds left, and the primary accepts writes.
        left: Duration::from_secs(2),
        client_gate_open: true,
        first_commit_is_late: false,
        fenced: None,
    };
    NodeReport {
        holder: Some(holder),
        ..report(N1, Server::Primary(view))
    }
}

pub(super) fn standby(node: NodeId, lsn: u64) -> NodeReport {
    let view = StandbyView {
        position: at(lsn),
        replay: Lsn(lsn),
        replay_age_ms: Some(1_500),
        upstream: None,
        receiver: Some(Receiver {
            connected: true,
            streaming: true,
            latest_end: Lsn(lsn),
        }),
        replay_paused: false,
    };
    report(node, Server::Standby(view))
}

/// Builds a cluster of three data nodes and a witness. n1 holds epoch 5, commits wait for either n2 or n3, and every
/// data node has a fresh report.
pub(super) fn control_fixture() -> ControlFixture {
    let mut state = ClusterState {
        name: "demo".to_owned(),
        members: BTreeMap::from([
            (N1, member("n1", MemberKind::Data)),
            (N2, member("n2", MemberKind::Data)),
            (N3, member("n3", MemberKind::Data)),
            (W4, member("w4", MemberKind::Witness)),
        ]),
        next_node: 5,
        epoch: Epoch(5),
        holder: Some(N1),
        timeline: TimelineId(3),
        sync: vec![SyncRule {
            epoch: Epoch(5),
            primary: N1,
            // A commit waits for `k` of the `members`.
            k: 1,
            members: BTreeSet::from([N2, N3]),
            data: BTreeMap::new(),
        }],
        ..ClusterState::default()
    };
    state.voters.install(1, &[BTreeSet::from([N1, N2, N3])], false);
    let (state, _) = watch::channel(Arc::new(state));
    let consensus = Arc::new(FakeConsensus {
        state,
        failure: Mutex::new(None),
        proposed: Mutex::default(),
    });
    let fresh = |report: NodeReport| (report.node, (Duration::from_millis(200), report));
    let reports = BTreeMap::from([
        fresh(primary(0x3000)),
        fresh(standby(N2, 0x2F00)),
        fresh(standby(N3, 0x3000)),
    ]);
    let overview = Arc::new(FakeOverview {
        reports: Mutex::new(reports),
    });
    let service = ControlService::new(
        consensus.clone(),
        overview.clone(),
        Arc::new(FakeDevices),
        Arc::new(FakeServer),
        Arc::new(RequestState::new(&std::env::temp_dir(), None)),
    );
    ControlFixture {
        service,
        consensus,
        overview,
    }
}

impl ControlFixture {
    pub(super) fn make_report_stale(&self, node: NodeId) {
        let mut reports = self.overview.reports.lock().expect("no panic");
        reports.get_mut(&node).expect("a report").0 = Duration::from_secs(60);
    }

    /// Simulates a grant of the lease: starts a new epoch with `to` as its primary, and ends any manual failover or
    /// switchover. The new primary accepts no writes until `open_gate` is called.
    pub(super) fn grant(&self, to: NodeId, cause: Cause) {
        self.consensus.change(|state| {
            state.epoch = state.epoch.next();
            state.holder = Some(to);
            state.history.push_back(EpochRecord {
                mark: None,
                epoch: state.epoch,
                holder: to,
                holder_name: state.name_of(to),
                cause,
                why: "test".to_owned(),
                proof: Vec::new(),
                timeline: state.timeline,
                position: None,
                previous_end: None,
                granted_at: WallTime(1),
                opened_at: None,
                steps: Vec::new(),
                may_have_lost_bytes: None,
                stonith: Vec::new(),
                stop_reason: None,
            });
            state.manual_failover = None;
            if let Some(running) = state.switchover.take() {
                state.last_switchover = Some(agent_core::cluster::SwitchoverOutcome {
                    request: running.request,
                    from: running.from,
                    to: running.to,
                    succeeded: running.to == to,
                    message: "test".to_owned(),
                });
            }
        });
    }

    /// Records that the new primary accepts writes. A `promotion` in the state means that the promotion is complete.
    pub(super) fn open_gate(&self) {
        self.consensus.change(|state| {
            state.promotion = Some(Promotion {
                epoch: state.epoch,
                timeline: state.timeline,
                lsn: Lsn(1),
            });
        });
    }

    pub(super) async fn switchover(&self, request: &str, to: &str) -> Result<ProgressStream, Status> {
        let request = wire::SwitchoverRequest {
            lose_slots: false,
            request: request.to_owned(),
            to: to.to_owned(),
        };
        self.service
            .switchover(Request::new(request))
            .await
            .map(tonic::Response::into_inner)
    }

    pub(super) async fn failover(&self, to: &str, accept_data_loss: bool) -> Result<ProgressStream, Status> {
        let request = wire::FailoverRequest {
            request: "f1".to_owned(),
            to: to.to_owned(),
            accept_data_loss,
            lose_slots: false,
        };
        self.service
            .failover(Request::new(request))
            .await
            .map(tonic::Response::into_inner)
    }
}

/// Returns the next progress message of a switchover or failover.
pub(super) async fn next(stream: &mut ProgressStream) -> wire::Progress {
    let item = tokio::time::timeout(Duration::from_secs(20), stream.next()).await;
    item.expect("in time").expect("a message").expect("no error")
}

/// Asserts that a request failed with this gRPC code and error ID.
#[track_caller]
pub(super) fn assert_rejected<T>(result: Result<T, Status>, code: Code, id: &str) {
    let Err(status) = result else {
        panic!("the request was accepted")
    };
    let found = status
        .metadata()
        .get(errors::ID)
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    assert_eq!((status.code(), found), (code, id), "{}", status.message());
}

pub(super) fn assignment(key: &str, value: &str) -> wire::Assignment {
    wire::Assignment {
        key: key.to_owned(),
        value: value.to_owned(),
        unset: false,
    }
}
