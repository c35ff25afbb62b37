//! The gRPC service behind `pgctl leave`, and the task that takes this node out once its cluster is leaving.
//!
//! To *leave* is to hand the servers back as plain PostgreSQL. A `Departure` in the Raft log assigns each server the
//! role that it keeps. Each agent then writes a `Record` of its remaining work, and restarts as an agent that has left.
//!
//! The primary goes first. It needs the others' votes for its lease (its time-limited permission to accept writes)
//! until it has ended its guard, the process that kills the server when the lease expires.

use super::{Record, Work};
use crate::driver::INITDB_MARKER;
use crate::driver::node::{Node, run_blocking, server_conf};
use crate::driver::peers::{Peers, call_with_timeout};
use agent_config::NodeConfig;
use agent_core::cluster::{ClusterState, Command, Departure, Membership};
use agent_core::ids::NodeId;
use agent_core::view::REPORT_MAX_AGE;
use agent_decide::node::Conf;
use agent_ports::ProposeError;
use agent_ports::grpc_error::refuse;
use agent_upgrade::NodeFile;
use proto::control::departure_client::DepartureClient;
use proto::control::{DepartureStatus, GetDepartureRequest, LeaveRequest, departure_server};
use std::sync::Arc;
use std::time::{Duration, Instant};
use tonic::{Code, Request, Response, Status};

const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
const PRIMARY_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How often an agent without a Raft leader asks whether the others have left.
const INQUIRY_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub struct DepartureService {
    node: Arc<Node>,
    file: Arc<NodeFile>,
    peers: Arc<Peers>,
}

impl DepartureService {
    #[must_use]
    pub fn new(node: Arc<Node>, file: &NodeFile) -> DepartureService {
        let peers = Arc::new(Peers::new(&node.connector));
        DepartureService {
            node,
            file: Arc::new(file.clone()),
            peers,
        }
    }

    /// Waits until the cluster leaves, and restarts the agent as one that has left.
    pub async fn follow(self) {
        let departure = self.wait_for_departure().await;
        if departure.primary != self.node.id() {
            self.wait_until_primary_has_left(departure.primary).await;
        }
        while let Err(error) = self.hand_over(Some(&departure)).await {
            tracing::error!(%error, "could not record that this node leaves; retrying");
            tokio::time::sleep(INQUIRY_INTERVAL).await;
        }
    }

    /// Waits for at most `PRIMARY_TIMEOUT`.
    async fn wait_until_primary_has_left(&self, primary: NodeId) {
        let (state, started) = (self.node.consensus.state(), Instant::now());
        while started.elapsed() < PRIMARY_TIMEOUT {
            if self.ask(&state, primary).await.is_some_and(|it| it.has_left) {
                return;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the cluster's departure, once the Raft log or another member has one.
    async fn wait_for_departure(&self) -> Departure {
        let mut states = self.node.consensus.watch();
        loop {
            // Raft only stops together with the agent.
            let _ = tokio::time::timeout(INQUIRY_INTERVAL, async {
                if states.wait_for(|state| state.departure.is_some()).await.is_err() {
                    std::future::pending::<()>().await;
                }
            })
            .await;
            let state = self.node.consensus.state();
            if let Some(departure) = &state.departure {
                return departure.clone();
            }
            if let Some(departure) = self.learn_departure_from_others(&state).await {
                return departure;
            }
        }
    }

    /// Asks the other members for the departure while there is no Raft leader. An agent that has missed the log entry
    /// can no longer get it from Raft.
    async fn learn_departure_from_others(&self, state: &ClusterState) -> Option<Departure> {
        if self.node.consensus.is_in_contact() {
            return None;
        }
        let me = self.node.id();
        let others: Vec<NodeId> = state.members.keys().copied().filter(|id| *id != me).collect();
        for other in others {
            if let Some(status) = self.ask(state, other).await
                && let Ok(departure) = serde_json::from_str::<Departure>(&status.roles)
                && self.is_covered_by(&departure)
            {
                return Some(departure);
            }
        }
        None
    }

    /// Returns whether `departure` assigns this node's server a role. A node without a server needs none.
    fn is_covered_by(&self, departure: &Departure) -> bool {
        let me = self.node.id();
        self.node.server.is_none() || departure.primary == me || departure.upstreams.contains_key(&me)
    }

    /// Returns the status of `member`, if it responds and belongs to this cluster.
    async fn ask(&self, state: &ClusterState, member: NodeId) -> Option<DepartureStatus> {
        let mut client = DepartureClient::new(self.peers.channel(state, member)?);
        let status = call_with_timeout(REQUEST_TIMEOUT, client.get_departure(GetDepartureRequest {})).await;
        status.ok().filter(|it| it.cluster_id == state.cluster_id)
    }

    /// Writes the record and restarts the agent. Without a `departure`, only this node leaves.
    async fn hand_over(&self, departure: Option<&Departure>) -> std::io::Result<()> {
        let (state, me) = (self.node.consensus.state(), self.node.id());
        let mut record = Record {
            status: DepartureStatus {
                has_begun: true,
                has_left: true,
                ..self.describe(&state, departure)
            },
            work: Work::SetAside,
            data_dir: None,
        };
        // The operation lock is held until the record is written.
        let mut operation = None;
        if let Some(server) = &self.node.server
            && let Some(departure) = departure
            && !departure.sets_data_aside
        {
            operation = Some(server.operation_lock.lock().await);
            let conf = final_conf(&state, departure, me);
            server
                .instance
                .set_credentials(crate::server_config::credentials(&state));
            let (instance, slots) = (server.instance.clone(), departure.slots_on(&state, me));
            let plain =
                run_blocking(move || Ok(instance.config_files().plain_server(&server_conf(&conf), slots)))
                    .await?;
            record.work = Work::Convert {
                plain,
                since: departure.since,
            };
            record.data_dir = Some(server.instance.data_dir().to_owned());
        }
        let state_dir = self.file.config.node.state_dir.clone();
        run_blocking(move || record.write(&state_dir)).await?;
        drop(operation);
        crate::shutdown::request_restart();
        Ok(())
    }

    /// Builds the reply to `pgctl leave`. Its field `roles` has the whole departure as JSON, for other agents.
    fn describe(&self, state: &ClusterState, departure: Option<&Departure>) -> DepartureStatus {
        let kept = departure.filter(|it| !it.sets_data_aside);
        DepartureStatus {
            node: self.file.config.node.name.clone(),
            cluster: state.name.clone(),
            cluster_id: state.cluster_id.clone(),
            primary: kept.map(|it| state.name_of(it.primary)).unwrap_or_default(),
            members: state
                .members
                .values()
                .map(|it| (it.name.clone(), it.peer.clone()))
                .collect(),
            has_begun: state.departure.is_some(),
            notes: kept
                .map(|it| notes(state, it, &self.file.config))
                .unwrap_or_default(),
            roles: departure
                .and_then(|it| serde_json::to_string(it).ok())
                .unwrap_or_default(),
            ..DepartureStatus::default()
        }
    }

    /// Commits the cluster's `departure`, on which each agent then acts. Without one, only this node leaves.
    async fn begin_leaving(&self, departure: Option<Departure>) -> Result<(), Status> {
        let Some(departure) = departure else {
            return self
                .hand_over(None)
                .await
                .map_err(|error| Status::internal(error.to_string()));
        };
        let command = Command::Leave {
            departure: Box::new(departure),
        };
        let proposed = self.node.consensus.propose(command, PROPOSAL_TIMEOUT).await;
        proposed.map(drop).map_err(agent_api::from_propose_error)
    }

    /// Checks that the cluster can leave, and assigns the roles. `only_this_node` is `pgctl leave --node`.
    async fn plan(&self, state: &ClusterState, only_this_node: bool) -> Result<Departure, Status> {
        let refusal = |id, text: &str, hint| Err(refuse(Code::FailedPrecondition, id, text, hint));
        if self.file.predecessor.is_some() {
            return refusal(
                "upgrade-under-way",
                "a major upgrade is in progress",
                "Finish or roll back the upgrade first.",
            );
        }
        if only_this_node && state.members.len() > 1 {
            return refusal(
                "still-a-member",
                "this node is still a member",
                "Run \"pgctl member remove\" first.",
            );
        }
        let (view, now) = (self.node.reports.view(), self.node.clock.now());
        let report = |node| view.fresh(node, now, REPORT_MAX_AGE).map(|it| &**it);
        let planned = state.plan_departure(report, agent_ports::wall_time::stamp());
        let mut departure =
            planned.map_err(|it| agent_api::from_propose_error(ProposeError::Rejected(it)))?;
        // A database that this agent has created is set aside if it was never used.
        let has_created_database =
            only_this_node && self.file.config.node.state_dir.join(INITDB_MARKER).exists();
        if has_created_database && let Some(server) = &self.node.server {
            let is_unused = server.instance.lifecycle().is_unused().await;
            departure.sets_data_aside = is_unused.map_err(|error| Status::unavailable(error.to_string()))?;
        }
        Ok(departure)
    }
}

#[tonic::async_trait]
impl departure_server::Departure for DepartureService {
    async fn leave(&self, request: Request<LeaveRequest>) -> Result<Response<DepartureStatus>, Status> {
        let LeaveRequest {
            dry_run,
            only_this_node,
        } = request.into_inner();
        let state = self.node.consensus.state();
        let is_removed =
            self.node.consensus.membership() == Membership::Removed || state.was_removed(self.node.id());
        // A node that was removed leaves alone, without a departure of its cluster.
        let departure = match &state.departure {
            _ if only_this_node && is_removed => None,
            Some(departure) => Some(departure.clone()),
            None => Some(self.plan(&state, only_this_node).await?),
        };
        if !dry_run {
            self.begin_leaving(departure.clone()).await?;
        }
        let has_begun = !dry_run || state.departure.is_some();
        Ok(Response::new(DepartureStatus {
            has_begun,
            ..self.describe(&state, departure.as_ref())
        }))
    }

    async fn get_departure(
        &self,
        _: Request<GetDepartureRequest>,
    ) -> Result<Response<DepartureStatus>, Status> {
        let state = self.node.consensus.state();
        Ok(Response::new(self.describe(&state, state.departure.as_ref())))
    }
}

/// Returns the configuration that the server of node `me` keeps after `departure`.
fn final_conf(state: &ClusterState, departure: &Departure, me: NodeId) -> Conf {
    let upstream = departure.upstreams.get(&me).cloned();
    Conf {
        slot: upstream.as_ref().map(|_| state.slot_name(me)),
        synchronous_standby_names: match upstream {
            Some(_) => String::new(),
            None => departure.synchronous_standby_names(state),
        },
        upstream,
        ..Conf::without_upstream(state, me)
    }
}

/// Lists what ends when the cluster leaves.
fn notes(state: &ClusterState, departure: &Departure, config: &NodeConfig) -> Vec<String> {
    let primary = state
        .members
        .get(&departure.primary)
        .map_or("", |it| &it.postgres);
    let mut notes = vec![
        "automatic failover and fencing: nothing replaces a failed primary".to_owned(),
        format!(
            "health checks on the HTTP ports: HAProxy will find no server, so point clients at {primary}"
        ),
    ];
    if !departure.upstreams.is_empty() {
        let names = departure.synchronous_standby_names(state);
        notes.push(match names.is_empty() {
            true => "synchronous replication: a promoted standby may lack the latest commits".to_owned(),
            false => format!("changes of the synchronous set: commits keep waiting for {names}"),
        });
    }
    if !state.repositories.is_empty() || !config.repositories.is_empty() {
        notes.push(archiving_note(state, config).to_owned());
    }
    if config.addresses.is_some() {
        notes.push("the virtual IP".to_owned());
    }
    if !config.poolers.is_empty() || !config.hooks.is_empty() {
        notes.push("hooks and the control of PgBouncer".to_owned());
    }
    if !config.cluster.forward_port_offsets.is_empty() {
        notes.push("the forwarding of the ports from before the major upgrade".to_owned());
    }
    if !state.logical_slots.is_empty() {
        notes.push("the standbys' copies of logical slots, unless PostgreSQL synchronizes them".to_owned());
    }
    if config.security.secret_file.is_some() {
        notes.push("the renewal of the server certificates that pgctl has issued".to_owned());
    }
    notes
}

fn archiving_note(state: &ClusterState, config: &NodeConfig) -> &'static str {
    let own = config.postgres.iter().map(|it| &it.parameters);
    let mut parameters = own.chain([&state.settings.postgres.parameters]);
    let keeps_command = parameters.any(|it| it.contains_key(agent_core::cluster::KEPT_ARCHIVE_COMMAND));
    match keeps_command {
        true => "backups and WAL archiving to pgctl's repositories; your archive command continues",
        false => "backups and WAL archiving; only pgctl can restore the existing backups",
    }
}
