//! `pgctl-agent check-repositories`: opens each repository as the agent would. `pgctl init` and `pgctl join` run it with
//! the environment of the systemd service.

use anyhow::Context;
use repository::{IncarnationKey, Repository};
use std::path::PathBuf;

#[derive(Debug, clap::Args)]
pub struct RepositoryCheck {
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// System identifier of the cluster's database, if it exists
    #[arg(long, value_name = "ID", default_value = "new")]
    system_id: String,
    /// ID that a repository must have (repeatable)
    #[arg(long, value_name = "NAME=ID")]
    expect: Vec<String>,
    /// Initialize an empty location that has no expected ID
    #[arg(long)]
    initialize: bool,
}

impl RepositoryCheck {
    /// Checks the ID, the write permission and the encryption key of every repository.
    pub fn run(&self) -> anyhow::Result<()> {
        let node = agent_config::load(&self.config, agent_config::process_environment())?.config;
        let incarnation = IncarnationKey::from_parts(&node.cluster.name, &self.system_id);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
        runtime.context("could not start the runtime")?.block_on(async {
            for config in &node.repositories {
                let mut expected = self.expect.iter().filter_map(|pair| pair.split_once('='));
                let id = expected.find(|(name, _)| *name == config.name).map(|(_, id)| id);
                if id.is_none() && !self.initialize {
                    Repository::open(config).await?;
                }
                Repository::open_to_write(config, id)
                    .await?
                    .check_key(&incarnation)
                    .await?;
            }
            Ok(())
        })
    }
}
