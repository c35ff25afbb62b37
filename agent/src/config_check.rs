//! `pgctl-agent --check-config`: runs the checks of a real start, and changes nothing.

use crate::server_config::{credentials, server_config};
use crate::telemetry::print_error;
use agent_config::{NodeConfig, Postgres};
use agent_core::cluster::ClusterState;
use agent_postgres::{Instance, PgError};
use anyhow::Context;
use std::io::ErrorKind;

/// Returns whether the agent and its server would start, and prints any errors.
#[must_use]
pub fn is_valid(config: &NodeConfig) -> bool {
    check(config)
        .map_err(|error| print_error(format!("{error:#}")))
        .is_ok()
}

/// Opens the server without touching it.
pub(crate) fn inspect(config: &NodeConfig, postgres: &Postgres) -> Result<Instance, PgError> {
    Instance::inspect(
        server_config(config, postgres, None),
        credentials(&ClusterState::default()),
    )
}

fn check(config: &NodeConfig) -> anyhow::Result<()> {
    crate::credentials::trust(&config.security)?;
    agent_consensus::check_node_name(&config.node.state_dir, &config.node.name)?;
    if let Some([certificate, key]) = &config.http_tls {
        trust::OptionalTlsAcceptor::open(certificate, key).context("http.certificate")?;
    }
    for (key, address) in [
        ("peer.listen", config.peer.listen),
        ("http.listen", config.http.listen),
    ] {
        // A file may be checked on another machine than its own.
        if std::net::UdpSocket::bind((address.ip(), 0))
            .is_err_and(|it| it.kind() == ErrorKind::AddrNotAvailable)
        {
            let text = format!("{key}: this machine does not have the address {}", address.ip());
            anyhow::ensure!(
                !config
                    .node
                    .state_dir
                    .join(agent_consensus::IDENTITY_FILE)
                    .exists(),
                text
            );
        }
    }
    let Some(postgres) = &config.postgres else {
        return Ok(());
    };
    match inspect(config, postgres)?.config_files().validate_node_settings() {
        Ok(rejected) if rejected.is_empty() => {}
        Ok(rejected) => anyhow::bail!("PostgreSQL rejects these settings:\n  {}", rejected.join("\n  ")),
        Err(error) => print_error(format!(
            "warning: could not validate the PostgreSQL settings: {error}"
        )),
    }
    Ok(())
}
