//! Sends the old cluster's replicated state, such as its settings, to the new cluster during a major upgrade, and
//! copies the new cluster's changes back for a rollback.
//!
//! The message is a `Predecessor`, which describes the old cluster. An `Inheritance` is the part of the state that the
//! new cluster takes over.

use crate::Upgrades;
use crate::agents::connect;
use crate::error::{AgentError, UpgradeError};
use crate::executor::UpgradeExecutor;
use crate::new_cluster::node_file::with_port_offset;
use crate::primary::Primary;
use agent_core::cluster::{
    ClusterState, Inheritance, Predecessor, UPGRADE_OPTIONS_LEVEL, UpgradePhase, UpgradeUpdate,
};
use agent_core::ids::RequestId;
use proto::upgrade::InheritRequest;
use proto::upgrade::clients_client::ClientsClient;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const INHERIT_TIMEOUT: Duration = Duration::from_secs(8);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

/// The old cluster's state, addressed to the new cluster's agent on this node.
struct Message {
    upgrade: RequestId,
    agent: String,
    predecessor: Predecessor,
}

impl Message {
    /// Compares without the sequence number, so that only a change of the contents is sent.
    fn has_contents_of(&self, other: &Message) -> bool {
        let renumbered = Predecessor {
            sequence: other.predecessor.sequence,
            ..self.predecessor.clone()
        };
        self.upgrade == other.upgrade && renumbered == other.predecessor
    }
}

/// Two versions of the new cluster's state. They differ if operators have changed the new cluster directly.
pub(crate) struct NewClusterState {
    inherited: Inheritance,
    current: Inheritance,
}

impl Upgrades {
    /// Sends state changes to the new agent on this node. Every agent does this, so that they arrive in every phase,
    /// even without a primary.
    pub async fn forward_state(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        let mut states = self.consensus.watch();
        let mut last_sent: Option<Message> = None;
        loop {
            let state = states.borrow_and_update().clone();
            let mut send_failed = false;
            if let Some(message) = self.message_for(&state)
                && !last_sent
                    .as_ref()
                    .is_some_and(|last| message.has_contents_of(last))
            {
                let result = tokio::select! {
                    result = self.send_state(&message.agent, &message.predecessor) => result,
                    _ = stop.wait_for(|stop| *stop) => return,
                };
                send_failed = result.is_err();
                // After a failure, forget what was sent, so that the next iteration sends again.
                last_sent = if send_failed { None } else { Some(message) };
            }
            tokio::select! {
                changed = states.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(RETRY_INTERVAL), if send_failed => {}
                _ = stop.wait_for(|stop| *stop) => return,
            }
        }
    }

    /// Returns `None` if there is nothing to send, for example without an upgrade in progress.
    fn message_for(&self, state: &ClusterState) -> Option<Message> {
        let upgrade = state.upgrade.as_ref();
        let upgrade = upgrade.filter(|it| it.phase != UpgradePhase::Aborting)?;
        // The new cluster's agent on this node has this agent's address, with the port shifted by the upgrade's offset.
        let own_address = self.file.config.peer.advertise.to_string();
        Some(Message {
            upgrade: upgrade.id.clone(),
            agent: with_port_offset(&own_address, upgrade.port_offset).ok()?,
            predecessor: state.as_predecessor()?,
        })
    }

    /// Sends `state` to the new cluster's agent at the address `agent`. Returns the new cluster's state.
    async fn send_state(&self, agent: &str, state: &Predecessor) -> Result<NewClusterState, UpgradeError> {
        let request = InheritRequest {
            predecessor: serde_json::to_string(state)?,
        };
        let mut client = ClientsClient::new(connect(self, agent).await?);
        let failed = |detail: &str| AgentError::InheritanceFailed {
            agent: agent.to_owned(),
            detail: detail.to_owned(),
        };
        let reply = tokio::time::timeout(INHERIT_TIMEOUT, client.inherit(request)).await;
        let reply = reply.map_err(|_| failed("timed out"))?;
        let reply = reply.map_err(|status| failed(status.message()))?.into_inner();
        let parse = |json: &str| serde_json::from_str(json).map_err(|_| failed("invalid reply"));
        Ok(NewClusterState {
            inherited: parse(&reply.inherited)?,
            current: parse(&reply.current)?,
        })
    }
}

impl UpgradeExecutor<'_> {
    /// Sends this cluster's newest state to the new cluster's `agent`, and waits until the new cluster has committed
    /// it. Returns the result of `send_state`, or `None` if nothing is sent because there is no upgrade or some agents
    /// are too old.
    pub(crate) async fn confirm_inheritance(
        &self,
        agent: &str,
    ) -> Result<Option<NewClusterState>, UpgradeError> {
        match self.upgrades.consensus.state().as_predecessor() {
            Some(state) => self.upgrades.send_state(agent, &state).await.map(Some),
            None => Ok(None),
        }
    }

    /// Adopts the changes that operators have made directly on the new cluster.
    pub(crate) async fn adopt_changes(&self, new: &Primary) -> Result<(), UpgradeError> {
        match self.confirm_inheritance(&new.agent).await? {
            Some(NewClusterState { inherited, current }) if inherited != current => {
                self.update(UpgradeUpdate::Adopt(Box::new(inherited), Box::new(current)))
                    .await
            }
            _ => Ok(()),
        }
    }

    /// Records `update` in this cluster's replicated state of the upgrade. Does nothing while the cluster's feature
    /// level shows that some agents are too old to apply it.
    pub(crate) async fn update(&self, update: UpgradeUpdate) -> Result<(), UpgradeError> {
        if self.state.level < UPGRADE_OPTIONS_LEVEL {
            return Ok(());
        }
        Ok(self.upgrades.update(&self.upgrade.id, update).await?)
    }
}
