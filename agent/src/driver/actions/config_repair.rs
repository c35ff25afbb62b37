//! Periodic repairs of the server's configuration files.
//!
//! Each is skipped while another operation on the server holds the *operation lock*. That lock also holds the
//! configuration known to be in effect, which a repair clears.

use super::proposals::record_event;
use crate::driver::error::TaskError;
use crate::driver::node::{Node, server_conf, server_of};
use agent_core::cluster::EventKind;
use agent_decide::node::Conf;
use std::sync::Arc;

/// Restores the agent's lines in a configuration file that something else has replaced.
pub(in crate::driver) async fn restore_agent_lines(node: Arc<Node>) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let Some(file) = server.instance.config_files().overwritten_file().await else {
        return Ok(());
    };
    let Ok(mut applied_conf) = server.operation_lock.try_lock() else {
        return Ok(());
    };
    applied_conf.conf = None;
    let conf = server_conf(&Conf::without_upstream(&node.consensus.state(), node.id()));
    server.instance.config_files().restore_agent_lines(conf).await?;
    tracing::warn!(
        file,
        "restored the agent's lines in a configuration file that was replaced"
    );
    record_event(
        &node,
        EventKind::ConfigurationRepaired,
        format!("restored the agent's lines in \"{file}\""),
    );
    Ok(())
}

/// Ends the recovery that `pgctl restore` has set up, on a primary or on a standby that streams.
pub(in crate::driver) async fn end_seeding(node: Arc<Node>, is_primary: bool) -> Result<(), TaskError> {
    let server = server_of(&node)?;
    let Some(step) = server.instance.config_files().next_seed_step(is_primary).await else {
        return Ok(());
    };
    let Ok(mut applied_conf) = server.operation_lock.try_lock() else {
        return Ok(());
    };
    if step == agent_postgres::SeedStep::ClearCommand {
        applied_conf.conf = None;
    }
    Ok(server.instance.config_files().run_seed_step(step).await?)
}
