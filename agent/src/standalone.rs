//! Starts the last primary without its agent, for `pgctl standalone`, and ends that when an agent returns.

use crate::departure::{end_fencing, open_server};
use crate::node_file::Source;
use agent_config::NodeConfig;
use agent_core::cluster::LastPrimary;
use anyhow::Context;
use nix::fcntl::{Flock, FlockArg};
use std::path::Path;

/// The file in the state directory that shows that the server may be running without its agent.
const MARKER: &str = "standalone";

fn block_on<T>(work: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?
        .block_on(work)
}

/// Starts the server of the node with the configuration file `path`.
///
/// # Errors
/// Fails if an agent is running, if the node is not the last known primary, or if the server does not commit.
pub fn begin(path: &Path) -> anyhow::Result<()> {
    let config = Source::choose(path)?.1.config;
    let (state_dir, postgres) = (
        &config.node.state_dir,
        config.postgres.as_ref().context("a witness has no server")?,
    );
    let lock =
        std::fs::File::open(state_dir.join("agent.lock")).context("could not open the state directory")?;
    let _lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock)
        .map_err(|_| anyhow::anyhow!("the agent of this node is running; stop it first"))?;
    let last: LastPrimary = serde_json::from_slice(&limits::read(state_dir.join(LastPrimary::FILE))?)?;
    anyhow::ensure!(
        last.name == config.node.name && last.obstacle.is_none(),
        "this node is not the last primary"
    );
    agent_ports::durable::replace(&state_dir.join(MARKER), b"")
        .context("could not write to the state directory")?;
    end_fencing(&config, postgres)?;
    block_on(async {
        Ok(Box::pin(
            open_server(&config, postgres)?
                .lifecycle()
                .start_standalone(last.timeline),
        )
        .await?)
    })
}

/// Stops a server that [`begin`] has started. The shutdown is clean, so the standbys receive all its WAL.
///
/// # Errors
/// Fails if the server does not stop.
pub fn end(config: &NodeConfig) -> anyhow::Result<()> {
    let marker = config.node.state_dir.join(MARKER);
    let Some(postgres) = config.postgres.as_ref().filter(|_| marker.exists()) else {
        return Ok(());
    };
    tracing::info!("stopping the server that has run without its agent");
    block_on(async { Ok(Box::pin(open_server(config, postgres)?.lifecycle().stop_completely()).await?) })?;
    Ok(std::fs::remove_file(marker)?)
}
