//! Builds the cluster record for the repositories and for `pgctl join`, and imports the state of a rebuilt cluster.

use agent_archive::RecordSource;
use agent_config::{Loaded, NodeConfig};
use agent_core::cluster::{ClusterRecord, ClusterState, Command, InitialState};
use agent_ports::connections::ClientIdentity;
use agent_ports::{Consensus, ProposeError, wall_time};
use anyhow::Context;
use proto::supervision::configuration_server::Configuration;
use proto::supervision::{GetRecordReply, GetRecordRequest};
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Request, Response, Status};

const PROPOSE_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// Builds the records that the archive stores.
pub struct RepositoryRecords(pub Arc<NodeConfig>);

impl RecordSource for RepositoryRecords {
    fn for_repository(&self, state: &ClusterState, encrypted: bool) -> ClusterRecord {
        let config = &self.0;
        if encrypted && !config.omits_secrets {
            let secret_file = config.security.secret_file.as_ref();
            let secret = secret_file.and_then(|path| limits::read_to_string(path).ok());
            return state.record(config.shared_with_secrets(), secret.map(Into::into));
        }
        let mut record = state.record(config.shared_without_secrets(), None);
        record.redact_settings();
        record
    }
}

/// Sends the record to `pgctl join`.
pub struct ConfigurationService {
    pub config: Arc<NodeConfig>,
    pub consensus: Arc<dyn Consensus>,
}

#[tonic::async_trait]
impl Configuration for ConfigurationService {
    async fn get_record(
        &self,
        request: Request<GetRecordRequest>,
    ) -> Result<Response<GetRecordReply>, Status> {
        // Only an agent's certificate has no user name. An unauthenticated client also has the agents' role.
        let client = request.extensions().get::<ClientIdentity>();
        let Some(client) = client.filter(|client| client.caller.name.is_none()) else {
            return Err(Status::permission_denied(
                "reading the shared configuration requires the cluster secret",
            ));
        };
        tracing::info!(to = %client.from, "sending the shared configuration to a joining node");
        let (config, state) = (self.config.clone(), self.consensus.state());
        let record = tokio::task::spawn_blocking(move || state.record(config.shared_with_secrets(), None));
        let record = record
            .await
            .map_err(|error| Status::internal(error.to_string()))?;
        let record = serde_json::to_vec(&record).map_err(|error| Status::internal(error.to_string()))?;
        Ok(Response::new(GetRecordReply { record }))
    }
}

/// Commits the state that `pgctl init` has left in the state directory, if any. This must precede the first start of
/// the server and the first API request, so that neither runs without the earlier settings and revocations.
pub async fn import_initial_state(
    state_dir: &Path,
    source: &crate::node_file::Source,
    consensus: &dyn Consensus,
) -> anyhow::Result<()> {
    let path = state_dir.join(InitialState::FILE);
    let context = || format!("could not import file \"{}\"", path.display());
    let json = match limits::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        read => read.with_context(context)?,
    };
    let mut initial: Box<InitialState> = serde_json::from_slice(&json).with_context(context)?;
    if initial.is_new {
        omit_bootstrap_settings(&mut initial, &source.load()?);
    }
    let command = Command::Import {
        initial,
        at: wall_time::stamp(),
    };
    consensus
        .watch()
        .wait_for(|state| !state.cluster_id.is_empty())
        .await?;
    loop {
        match consensus.propose(command.clone(), PROPOSE_TIMEOUT).await {
            Ok(_) => return std::fs::remove_file(&path).with_context(context),
            Err(error @ ProposeError::Rejected(_)) => return Err(error).with_context(context),
            Err(error) => tracing::warn!(%error, "could not import the initial state; retrying"),
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Removes the settings that `[bootstrap]` has. It takes precedence even with a default value, which the cluster state
/// cannot tell from none.
fn omit_bootstrap_settings(initial: &mut InitialState, loaded: &Loaded) {
    let settings = &mut initial.state.settings;
    settings.retain(|key, _| !loaded.is_set(&format!("bootstrap.{key}")));
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE_FILE: &str = r#"
[node]
name = "n1"
state_dir = "/var/lib/pgctl"
[cluster]
name = "demo"
members = [
  { name = "n1", peer = "10.0.0.1:7432" },
  { name = "n2", peer = "10.0.0.2:7432" },
  { name = "w1", peer = "10.0.0.3:7432", witness = true },
]
[postgres]
data_dir = "/var/lib/postgresql/demo"
advertise = "10.0.0.1:5432"
hba = ["host all all 10.0.0.0/8 scram-sha-256"]
[bootstrap]
backup_schedule = ""
"#;

    #[test]
    fn a_default_value_in_bootstrap_overrides_the_schedule_of_init() {
        let loaded = agent_config::parse("node.toml", NODE_FILE, []).expect("a valid file");
        assert_eq!(loaded.config.bootstrap, agent_core::cluster::Settings::default());
        let mut initial = InitialState::default();
        for key in ["backup_schedule", "verify_schedule"] {
            initial
                .state
                .settings
                .insert(key.to_owned(), "0 2 * * *".to_owned());
        }
        omit_bootstrap_settings(&mut initial, &loaded);
        assert_eq!(
            Vec::from_iter(initial.state.settings.into_keys()),
            ["verify_schedule"]
        );
    }
}
