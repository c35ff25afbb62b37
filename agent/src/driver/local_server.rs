//! Implements the operator's requests that concern this node's PostgreSQL server, for the gRPC API: a reload, a
//! *reinitialization* (replacing a standby's data directory with a new copy), validating settings, and probing the
//! *source cluster* (`site`) from which a standby cluster replicates.
//!
//! A reinitialization is only checked and requested here. The node's main loop performs it. A *witness* is a node
//! without PostgreSQL, and `state.holder` is the primary.

use super::error::PerformError;
use super::node::Node;
use super::peers::{PeerError, Peers, call_with_timeout, envelope};
use super::reinit_check::check_reinit;
use super::state::ReinitRequest;
use agent_core::cluster::{ProcedureKind, Rejected, ServerSettings, SourceSite};
use agent_core::ids::{Epoch, NodeId};
use agent_core::site_handover::RemoteServer;
use agent_decide::node::Outcome;
use agent_ports::{EffectiveSetting, LocalServerControl, PortError, ReinitPlan};
use agent_postgres::{Instance, PgError};
use futures::future::{BoxFuture, join_all};
use proto::supervision::{ProbeSiteRequest, TrySettingsReply, TrySettingsRequest};
use std::sync::Arc;
use std::time::Duration;

/// How long a peer may take to validate settings. Validating `pg_hba.conf` entries runs `initdb`.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a node may take to probe the source cluster.
const PROBE_TIMEOUT: Duration = Duration::from_secs(6);
/// How long a reinitialization request waits for its check. The node loop repeats it without a time limit.
const REINIT_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// The reason why an operator's request for the local server failed.
#[derive(Debug, thiserror::Error)]
enum RequestError {
    #[error("a witness has no server")]
    Witness,
    #[error("the node is the primary; run \"pgctl switchover\" first")]
    IsPrimary,
    #[error(transparent)]
    NoCopy(#[from] PerformError),
    #[error("the configuration was reloaded, but {0}")]
    ReloadedWithDefect(String),
    #[error(transparent)]
    Blocked(#[from] Rejected),
    #[error("{0} is in progress; wait until \"pgctl list\" shows that it has finished")]
    JobInProgress(&'static str),
    #[error(transparent)]
    Postgres(#[from] PgError),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    /// No data node could validate the settings. Contains each node's name and error.
    #[error("{}", .0.iter().map(|(name, error)| format!("{name}: {error}")).collect::<Vec<_>>().join("; "))]
    NoValidator(Vec<(String, PeerError)>),
}

impl From<RequestError> for PortError {
    fn from(error: RequestError) -> PortError {
        match error {
            RequestError::Witness | RequestError::Json(_) | RequestError::ReloadedWithDefect(_) => {
                PortError::needs_operator(error)
            }
            RequestError::IsPrimary
            | RequestError::NoCopy(_)
            | RequestError::Blocked(_)
            | RequestError::JobInProgress(_)
            | RequestError::Postgres(_)
            | RequestError::Interrupted(_)
            | RequestError::NoValidator(_) => PortError::retry(error),
        }
    }
}

/// The driver's implementation of [`LocalServerControl`], for the API.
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
    fn check_reinit_allowed(&self) -> Result<(), RequestError> {
        let node = &self.node;
        let state = node.consensus.state();
        if state.holder == Some(node.id()) {
            return Err(RequestError::IsPrimary);
        }
        state.may_start(ProcedureKind::Reinit)?;
        match node.lock_state().work.job() {
            Some(job) => Err(RequestError::JobInProgress(job)),
            None => Ok(()),
        }
    }

    /// Has the agent of `node` validate `settings`. Returns the settings that its PostgreSQL rejects.
    async fn validate_on_peer(
        &self,
        node: NodeId,
        settings: &ServerSettings,
    ) -> Result<Vec<String>, PeerError> {
        let state = self.node.consensus.state();
        let mut client = self.peers.client(&state, node).ok_or(PeerError::UnknownAddress)?;
        let request = TrySettingsRequest {
            envelope: Some(envelope(&state, self.node.id(), node)),
            settings: serde_json::to_vec(settings)?,
        };
        let reply = call_with_timeout(VALIDATION_TIMEOUT, client.try_settings(request)).await?;
        match reply.error.is_empty() {
            true => Ok(reply.refused),
            false => Err(PeerError::Reported(reply.error)),
        }
    }
}

/// Validates the JSON-encoded `settings` with this node's PostgreSQL binaries, for another agent. `refused` in the
/// reply lists the settings that PostgreSQL rejects.
pub(super) async fn try_settings(instance: &Instance, settings: &[u8]) -> TrySettingsReply {
    let result = match serde_json::from_slice::<ServerSettings>(settings) {
        Ok(settings) => validate_locally(instance, settings).await,
        Err(error) => Err(error.into()),
    };
    match result {
        Ok(refused) => TrySettingsReply {
            refused,
            error: String::new(),
        },
        Err(error) => TrySettingsReply {
            refused: Vec::new(),
            error: error.to_string(),
        },
    }
}

async fn validate_locally(
    instance: &Instance,
    settings: ServerSettings,
) -> Result<Vec<String>, RequestError> {
    let instance = instance.clone();
    // Each validation can run initdb. The thread keeps the lock even if the client disconnects.
    static RUNNING: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    let permit = RUNNING.lock().await;
    let task = tokio::task::spawn_blocking(move || {
        let _permit = permit;
        instance.config_files().validate_settings(&settings)
    });
    Ok(task.await??)
}

impl LocalServerControl for DriverServer {
    fn suspension_time(&self) -> Duration {
        self.node.lease.suspension_time()
    }

    fn effective_setting(&self, name: String) -> BoxFuture<'_, Result<EffectiveSetting, PortError>> {
        Box::pin(async move {
            let server = self.node.server.as_ref().ok_or(RequestError::Witness)?;
            let found = server.instance.user_settings().effective(&name).await;
            Ok(found.map_err(RequestError::Postgres)?)
        })
    }

    fn probe_site(&self, site: SourceSite) -> BoxFuture<'_, Vec<RemoteServer>> {
        Box::pin(async move {
            // Probe from every data node, and combine the results of those that respond.
            let (state, site) = (&self.node.consensus.state(), &site);
            let probe_from = |node: NodeId| async move {
                if node == self.node.id() {
                    return Some(
                        self.node
                            .server
                            .as_ref()?
                            .instance
                            .remote_servers()
                            .probe_site(site)
                            .await,
                    );
                }
                let request = ProbeSiteRequest {
                    envelope: Some(envelope(state, self.node.id(), node)),
                    site: serde_json::to_vec(site).ok()?,
                };
                let reply =
                    call_with_timeout(PROBE_TIMEOUT, self.peers.client(state, node)?.probe_site(request))
                        .await;
                serde_json::from_slice(&reply.ok()?.servers).ok()
            };
            let probes: Vec<_> = state.data_members().map(|(node, _)| probe_from(node)).collect();
            join_all(probes).await.into_iter().flatten().flatten().collect()
        })
    }

    fn reload(&self) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move {
            let server = self.node.server.as_ref().ok_or(RequestError::Witness)?;
            self.node.readiness.recheck();
            // PostgreSQL only logs what it rejects in a reload, so the files are verified first.
            let reloader = server.instance.reloader();
            let defect = reloader.verify_files().await.map_err(RequestError::Postgres)?;
            let _operation_guard = server.operation_lock.lock().await;
            let result = reloader.reload_configuration().await;
            result.map_err(RequestError::Postgres)?;
            defect.map_or(Ok(()), |defect| {
                Err(RequestError::ReloadedWithDefect(defect).into())
            })
        })
    }

    /// Fails if this standby cannot be reinitialized now. It starts nothing.
    fn check_reinit(&self, delete_old_data: bool) -> BoxFuture<'_, Result<ReinitPlan, PortError>> {
        Box::pin(async move {
            let server = self.node.server.as_ref().ok_or(RequestError::Witness)?;
            self.check_reinit_allowed()?;
            let plan = Box::pin(check_reinit(&self.node, server, delete_old_data)).await;
            let plan = plan.map_err(RequestError::NoCopy)?;
            // Check again, because the state may have changed while the space was measured.
            self.check_reinit_allowed()?;
            Ok(plan)
        })
    }

    fn check_reinit_briefly(&self, delete_old_data: bool) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move {
            match tokio::time::timeout(REINIT_CHECK_TIMEOUT, self.check_reinit(delete_old_data)).await {
                Ok(result) => result.map(drop),
                Err(_) => Ok(self.check_reinit_allowed()?),
            }
        })
    }

    /// Requests a reinitialization without recording it in the replicated state. This is used while some agents are too
    /// old for such records.
    fn reinit_unrecorded(&self, epoch: Epoch, delete_old_data: bool) {
        tracing::info!("reinitializing the standby at an operator's request");
        let mut driver_state = self.node.lock_state();
        driver_state.reinit.request = Some(ReinitRequest {
            epoch,
            delete_old_data,
        });
        driver_state
            .memory
            .record(Outcome::ReinitRequested(true), self.node.clock.now());
        self.node.wake_loop.notify_one();
    }

    fn rejected_settings(&self, settings: ServerSettings) -> BoxFuture<'_, Result<Vec<String>, PortError>> {
        Box::pin(async move {
            if let Some(server) = &self.node.server {
                return Ok(validate_locally(&server.instance, settings).await?);
            }
            let state = self.node.consensus.state();
            // A witness cannot validate settings, so it asks the data nodes in turn.
            let mut failures = Vec::new();
            for (node, member) in state.data_members() {
                match self.validate_on_peer(node, &settings).await {
                    Ok(refused) => return Ok(refused),
                    Err(error) => failures.push((member.name.clone(), error)),
                }
            }
            Err(RequestError::NoValidator(failures).into())
        })
    }
}
