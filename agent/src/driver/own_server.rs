//! Handles operator requests for the local server: reload, reinitialization, settings validation and source cluster
//! probes. The node loop performs the resulting copies and starts.

use super::node::Node;
use super::peers::{Peers, envelope, within};
use super::reinit::{Request, check_volumes};
use agent_core::cluster::{OtherSite, ProcedureKind, ServerSettings};
use agent_core::handover::RemoteServer;
use agent_core::ids::{Epoch, NodeId};
use agent_ports::ServerHere;
use agent_postgres::Instance;
use futures::future::{BoxFuture, join_all};
use proto::supervision::{ProbeSiteRequest, TrySettingsReply, TrySettingsRequest};
use std::sync::Arc;
use std::time::Duration;

/// How long a peer may take to validate settings. Validating `pg_hba.conf` entries runs `initdb`.
const TRIAL: Duration = Duration::from_secs(20);
/// How long a node may take to probe the source cluster.
const PROBE: Duration = Duration::from_secs(6);
/// How long a reinitialization request waits for the space check. The node loop repeats it without a time limit.
const SPACE_CHECK: Duration = Duration::from_secs(5);

/// The driver's implementation of [`ServerHere`], for the API.
pub struct DriverServer {
    node: Arc<Node>,
    peers: Peers,
}

impl DriverServer {
    #[must_use]
    pub fn new(node: Arc<Node>) -> DriverServer {
        DriverServer {
            peers: Peers::new(&node.connector),
            node,
        }
    }

    /// Fails if this node is the primary, or if a procedure or job blocks its reinitialization.
    fn standby_in_hand(&self) -> Result<(), String> {
        let node = &self.node;
        let state = node.consensus.state();
        if state.holder == Some(node.id()) {
            return Err("the node is the primary; run \"pgctl switchover\" first".to_owned());
        }
        state
            .may_start(ProcedureKind::Reinit)
            .map_err(|refusal| refusal.to_string())?;
        match &node.desk().job {
            Some(job) => Err(format!(
                "{job} is in progress; wait until \"pgctl list\" shows that it has finished"
            )),
            None => Ok(()),
        }
    }

    async fn ask(&self, node: NodeId, settings: &ServerSettings) -> Result<Vec<String>, String> {
        let state = self.node.consensus.state();
        let mut client = self
            .peers
            .client(&state, node)
            .ok_or("the node's address is unknown")?;
        let request = TrySettingsRequest {
            envelope: Some(envelope(&state, self.node.id(), node)),
            settings: serde_json::to_vec(settings).map_err(|error| error.to_string())?,
        };
        let reply = within(TRIAL, client.try_settings(request)).await?;
        match reply.error.is_empty() {
            true => Ok(reply.refused),
            false => Err(reply.error),
        }
    }
}

/// Validates the JSON-encoded `settings` with this node's PostgreSQL binaries.
pub(super) async fn try_settings(instance: &Instance, settings: &[u8]) -> TrySettingsReply {
    let tried = match serde_json::from_slice::<ServerSettings>(settings) {
        Ok(settings) => here(instance, settings).await,
        Err(error) => Err(error.to_string()),
    };
    match tried {
        Ok(refused) => TrySettingsReply {
            refused,
            error: String::new(),
        },
        Err(error) => TrySettingsReply {
            refused: Vec::new(),
            error,
        },
    }
}

async fn here(instance: &Instance, settings: ServerSettings) -> Result<Vec<String>, String> {
    let instance = instance.clone();
    // Each validation can run initdb. The thread keeps the lock even if the client disconnects.
    static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let turn = RUNNING.lock().await;
    let asked = tokio::task::spawn_blocking(move || {
        let _turn = turn;
        instance.refuses(&settings)
    });
    let told = asked.await.map_err(|error| error.to_string())?;
    told.map_err(|error| error.to_string())
}

impl ServerHere for DriverServer {
    fn probe_site(&self, site: OtherSite) -> BoxFuture<'_, Vec<RemoteServer>> {
        Box::pin(async move {
            let (state, site) = (&self.node.consensus.state(), &site);
            let probe_from = |node: NodeId| async move {
                if node == self.node.id() {
                    return Some(self.node.server.as_ref()?.instance.probe_site(site).await);
                }
                let request = ProbeSiteRequest {
                    envelope: Some(envelope(state, self.node.id(), node)),
                    site: serde_json::to_vec(site).ok()?,
                };
                let reply = within(PROBE, self.peers.client(state, node)?.probe_site(request)).await;
                serde_json::from_slice(&reply.ok()?.servers).ok()
            };
            let probes: Vec<_> = state.data_members().map(|(node, _)| probe_from(node)).collect();
            join_all(probes).await.into_iter().flatten().flatten().collect()
        })
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let server = self.node.server.as_ref().ok_or("a witness has no server")?;
            let _hands = server.hands.lock().await;
            let read = server.instance.read_configuration().await;
            read.map_err(|error| error.to_string())
        })
    }

    fn check_reinit(&self, delete_old_data: bool) -> BoxFuture<'_, Result<(), String>> {
        Box::pin(async move {
            let server = self.node.server.as_ref().ok_or("a witness has no server")?;
            self.standby_in_hand()?;
            let state = self.node.consensus.state();
            if state.holder.is_none() && !state.follows_another_site() {
                return Err("there is no primary to copy from yet".to_owned());
            }
            let check = check_volumes(&server.instance, delete_old_data);
            if let Ok(Err(error)) = tokio::time::timeout(SPACE_CHECK, check).await {
                return Err(error.to_string());
            }
            self.standby_in_hand()
        })
    }

    fn reinit_unrecorded(&self, epoch: Epoch, delete_old_data: bool) {
        tracing::info!("reinitializing the standby at an operator's request");
        let mut desk = self.node.desk();
        desk.reinit.request = Some(Request {
            epoch,
            delete_old_data,
        });
        desk.memory.copy_ordered = true;
        self.node.look_now.notify_one();
    }

    fn refuses(&self, settings: ServerSettings) -> BoxFuture<'_, Result<Vec<String>, String>> {
        Box::pin(async move {
            if let Some(server) = &self.node.server {
                return here(&server.instance, settings).await;
            }
            let state = self.node.consensus.state();
            let mut failures = Vec::new();
            for (node, member) in state.data_members() {
                match self.ask(node, &settings).await {
                    Ok(refused) => return Ok(refused),
                    Err(why) => failures.push(format!("{}: {why}", member.name)),
                }
            }
            Err(failures.join("; "))
        })
    }
}
