//! Requests to other agents during a major upgrade.
//!
//! Each node runs two agents, one for the old cluster and one for the new. The new agent has the address of the old
//! one, with a port that is higher by the upgrade's `port_offset`.

use crate::Upgrades;
use crate::error::AgentError;
use crate::new_cluster::node_file::with_port_offset;
use agent_core::cluster::{ClusterState, MemberKind, Upgrade};
use futures::future::join_all;
use proto::control::control_client::ControlClient;
use proto::control::{Cluster, GetClusterRequest};
use std::time::Duration;
use tonic::transport::{Channel, Endpoint};

/// The timeout for connecting to an agent, and for its status reply.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Asks all agents of the new cluster for its status, and returns the most recent answer.
pub(super) async fn fetch_new_cluster(
    upgrades: &Upgrades,
    state: &ClusterState,
    upgrade: &Upgrade,
) -> Result<Cluster, AgentError> {
    let mut members: Vec<_> = state.members.values().collect();
    // Of equally recent answers the last one wins, and it should be that of a data node. So witnesses come first.
    members.sort_by_key(|member| member.kind != MemberKind::Witness);
    let mut requests = Vec::new();
    for member in members {
        requests.push(ask_new_agent(upgrades, &member.peer, upgrade.port_offset));
    }
    let answers: Vec<Result<Cluster, AgentError>> = join_all(requests).await;
    let best = answers
        .iter()
        .flatten()
        .max_by_key(|cluster| (cluster.epoch, cluster.applied_index));
    if let Some(cluster) = best {
        return Ok(cluster.clone());
    }
    let errors = answers.into_iter().filter_map(Result::err).collect();
    Err(AgentError::NoneResponded(errors))
}

/// Requests the new cluster's status from the agent that runs next to the one at the address `old_agent`.
async fn ask_new_agent(
    upgrades: &Upgrades,
    old_agent: &str,
    port_offset: u16,
) -> Result<Cluster, AgentError> {
    let agent = with_port_offset(old_agent, port_offset)?;
    let channel = connect(upgrades, &agent).await?;
    let mut client = ControlClient::new(channel);
    match tokio::time::timeout(CONNECT_TIMEOUT, client.get_cluster(GetClusterRequest {})).await {
        Ok(Ok(cluster)) => Ok(cluster.into_inner()),
        Ok(Err(status)) => Err(AgentError::Failed {
            agent,
            detail: status.message().to_owned(),
        }),
        Err(_) => Err(AgentError::Timeout { agent }),
    }
}

/// Opens a gRPC channel to the agent at `agent`, a `host:port`.
pub(super) async fn connect(upgrades: &Upgrades, agent: &str) -> Result<Channel, AgentError> {
    let endpoint = Endpoint::from_shared(format!("http://{agent}")).map_err(AgentError::InvalidAddress)?;
    let endpoint = endpoint.connect_timeout(CONNECT_TIMEOUT);
    let connecting = upgrades.connector.connect(&endpoint);
    let agent = agent.to_owned();
    match tokio::time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map_err(|error| AgentError::Failed {
            agent,
            detail: error.to_string(),
        }),
        Err(_) => Err(AgentError::ConnectTimeout { agent }),
    }
}
