//! Opens the local PostgreSQL server, and starts the archive that stores its WAL and backups in the repositories.
//!
//! To *fence* the server is to kill it, so that it accepts no more writes. The *kernel lease* is a packet filter that
//! blocks its traffic once the node may no longer be the primary.

use super::Agent;
use crate::guard_command::kill_callback;
use crate::lease::Lease;
use crate::server_config::{credentials, server_config, server_names};
use agent_archive::{self as archive, Archive, ArchiveConfig, ArchiveView};
use agent_config::Postgres;
use agent_core::cluster::ClusterState;
use agent_core::sabotage::Rule;
use agent_fencing::kernel_lease::KernelLease;
use agent_fencing::{Fencer, ServerControl};
use agent_ports::{Consensus, WalCommands};
use agent_postgres::Instance;
use anyhow::Context;
use std::sync::Arc;

impl Agent<'_> {
    /// Creates the handle on the local PostgreSQL server, and starts the thread that kills it when it must be fenced.
    pub(super) fn open_server(
        &self,
        postgres: &Postgres,
        kernel: Option<KernelLease>,
    ) -> anyhow::Result<(Instance, Fencer)> {
        let config = server_config(self.config, postgres, self.wal_commands(postgres)?);
        let instance = Instance::open(config, credentials(&ClusterState::default()))?;
        // In the new cluster of a major upgrade, tell the instance about the old cluster's server.
        if let Some(old) = self
            .file
            .predecessor
            .as_ref()
            .and_then(|predecessor| predecessor.old_server.clone())
        {
            instance.set_old_server(old);
        }
        if let Some(secret) = &self.connector.trust.credentials {
            instance
                .certificate_files()
                .set_certificate(secret.server_certificate(&server_names(self.config, postgres))?)?;
        }
        let (killer, kill) = (instance.killer(), kill_callback(instance.killer(), Rule::Fence));
        let fencer = Fencer::start(ServerControl {
            kill: Box::new(move |within| {
                kernel.iter().for_each(KernelLease::reset_connections);
                kill(within)
            }),
            is_only_finishing: Box::new(move || killer.is_only_finishing()),
        })
        .context("could not start the fencing thread (check the thread limit)")?;
        Ok((instance, fencer))
    }

    /// Returns the archive and restore commands through which PostgreSQL reaches the agent's archive. `None` without a
    /// repository.
    fn wal_commands(&self, postgres: &Postgres) -> anyhow::Result<Option<WalCommands>> {
        if self.config.repositories.is_empty() {
            return Ok(None);
        }
        let socket = archive::socket_path(&postgres.socket_dir, postgres.listen.port());
        archive::wal_commands(&socket)
            .map(Some)
            .map_err(anyhow::Error::msg)
    }

    /// Starts the archive, or returns `None` if the node has no server or no repository.
    pub(super) fn start_archive(
        &self,
        instance: Option<&Instance>,
        consensus: &Arc<dyn Consensus>,
        lease: &Lease,
    ) -> anyhow::Result<Option<Arc<Archive>>> {
        let (Some(instance), Some(postgres)) = (instance, &self.config.postgres) else {
            return Ok(None);
        };
        if self.config.repositories.is_empty() {
            return Ok(None);
        }
        let config = ArchiveConfig {
            cluster: self.config.cluster.name.clone(),
            node: self.config.node.name.clone(),
            data_dir: postgres.data_dir.clone(),
            tablespace_map: postgres.tablespace_map.clone(),
            state_dir: self.config.node.state_dir.clone(),
            socket: archive::socket_path(&postgres.socket_dir, postgres.listen.port()),
            owner: instance.server_account(),
            repositories: self.config.repositories.clone(),
            connector: self.connector.clone(),
            workers: self.config.backup_workers,
        };
        let (consensus, lease) = (Arc::clone(consensus), lease.clone());
        let read_archive_view = move || {
            // Read the pledge (the earliest epoch that this node still supports) first, so that the cluster state is at
            // least as new.
            let pledge = lease.status().pledge;
            ArchiveView::from_state(&consensus.state(), consensus.node_id(), pledge)
        };
        Archive::start(config, Arc::new(instance.clone()), read_archive_view)
            .map(Some)
            .context("could not start the archive threads (check the thread limit)")
    }
}
