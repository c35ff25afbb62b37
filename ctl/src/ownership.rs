//! Prevents commands on one cluster's node from changing another cluster's backups, for example a staging clone from
//! expiring the backups of production.
//!
//! Each incarnation in a repository (the backups and WAL of one cluster name and system identifier) records the ID of
//! the cluster that owns it.

use crate::failure::Failure;
use crate::local_node::{self, DEFAULT_CONFIG};
use crate::repositories::{OpenedRepository, Repositories, repository_failure};
use repository::{IncarnationKey, Repository, foreign_owner};
use serde::Deserialize;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// The cluster to which this machine's node belongs.
pub struct LocalCluster {
    /// The cluster's IDs, newest last. Each major upgrade adds one. Empty if the node has data but has not joined a
    /// cluster.
    ids: Vec<String>,
}

/// The relevant part of the agent's `identity.json`.
#[derive(Deserialize)]
struct Identity {
    cluster_id: String,
}

impl LocalCluster {
    /// Reads the cluster IDs from the state directory that the `--config` file specifies, or else from that of this
    /// machine's node. Needs no agent. Returns `None` on a host without a cluster.
    ///
    /// # Errors
    /// Fails if a state directory exists but cannot be read.
    pub fn find(repositories: &Repositories) -> Result<Option<LocalCluster>, Failure> {
        let mut ids = Vec::new();
        if let Some(directory) = local_node::read(&repositories.config)?.state_dir() {
            read_ids(&directory, &mut ids)?;
            // A node with a data directory but no cluster ID owns nothing.
            if ids.is_empty() && repositories.postgres()?.system_id().is_some() {
                return Ok(Some(LocalCluster { ids }));
            }
        }
        if ids.is_empty()
            && let Some(directory) = default_state_dir()
        {
            read_ids(&directory, &mut ids)?;
        }
        Ok((!ids.is_empty()).then_some(LocalCluster { ids }))
    }

    pub fn has_id(&self, id: &str) -> bool {
        self.ids.iter().any(|own| own == id)
    }

    /// Returns the failure to report if the incarnation `key` belongs to another cluster, or `None` if this cluster may
    /// change it.
    ///
    /// # Errors
    /// Fails if the owner cannot be read.
    pub async fn objection(
        &self,
        repository: &Repository,
        key: &IncarnationKey,
    ) -> Result<Option<Failure>, Failure> {
        let owner = foreign_owner(repository, key, &self.ids)
            .await
            .map_err(repository_failure)?;
        Ok(owner.map(|owner| self.not_owner(repository, key, &owner)))
    }

    fn not_owner(
        &self,
        repository: &Repository,
        key: &IncarnationKey,
        owner: &dyn std::fmt::Display,
    ) -> Failure {
        let (name, cluster, incarnation) = (repository.name(), key.cluster(), key.incarnation());
        let (membership, remedy) = match self.ids.last() {
            Some(id) => (
                format!("belongs to cluster {id}"),
                format!(
                    "If that cluster is permanently gone, first run: pgctl repo take-over --repository \
                     {name} --cluster {cluster} --incarnation {incarnation} --by {id}"
                ),
            ),
            None => (
                "has not joined a cluster".to_owned(),
                "If this node belongs to that cluster, first start its agent.".to_owned(),
            ),
        };
        Failure::Refused {
            id: "not-owner".to_owned(),
            message: format!(
                "cannot change incarnation \"{key}\" in repository \"{name}\": its owner is cluster \
                 {owner}, but this node {membership}"
            ),
            hint: format!("Nothing was changed. Run the command on a node of the owner. {remedy}"),
        }
    }
}

/// Checks that this host's cluster, if it has one, may change all `targets`.
///
/// # Errors
/// Fails if another cluster owns a target, or if the owner or the local cluster cannot be determined.
pub async fn check_owner(
    repositories: &Repositories,
    targets: &[(&Repository, &IncarnationKey)],
) -> Result<(), Failure> {
    let Some(local) = LocalCluster::find(repositories)? else {
        return Ok(());
    };
    for (repository, key) in targets {
        if let Some(objection) = local.objection(repository, key).await? {
            return Err(objection);
        }
    }
    Ok(())
}

impl Repositories {
    /// [`Repositories::open_each`] for a command that changes the repositories.
    ///
    /// # Errors
    /// As [`Repositories::open_each`] and [`check_owner`].
    pub async fn open_each_to_change(&self) -> Result<Vec<OpenedRepository>, Failure> {
        let opened = self.open_each().await?;
        let targets: Vec<_> = opened
            .iter()
            .map(|it| (&it.repository, &it.incarnation_key))
            .collect();
        check_owner(self, &targets).await?;
        Ok(opened)
    }
}

/// Returns the state directory of this machine's node.
fn default_state_dir() -> Option<PathBuf> {
    let path = std::env::var_os("PGCTL_NODE_CONFIG").map(PathBuf::from);
    let paths = path.into_iter().chain([DEFAULT_CONFIG.into()]);
    // Skip unreadable files: a user who cannot read `node.toml` is not acting for that node.
    let mut files = paths.filter_map(|path| local_node::read(&path).ok());
    files.find_map(|file| file.state_dir())
}

/// Appends the cluster ID in `directory` to `ids`. Also searches the subdirectories that are named after a major
/// version, where the new cluster of an upgrade keeps its state.
fn read_ids(directory: &Path, ids: &mut Vec<String>) -> Result<(), Failure> {
    let failed = |path: &Path, why: &dyn std::fmt::Display| Failure::Refused {
        id: "not-owner".to_owned(),
        message: format!(
            "could not read this node's cluster ID from \"{}\": {why}",
            path.display()
        ),
        hint: "Run the command with sudo, or on another node of the cluster.".to_owned(),
    };
    let entries = match std::fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        entries => entries.map_err(|error| failed(directory, &error))?,
    };
    let path = directory.join("identity.json");
    match limits::read_to_string(&path) {
        Ok(text) => {
            // The agent writes a line before the JSON, and a checksum after it.
            let json = text.strip_prefix("sealed\n").and_then(|rest| rest.lines().next());
            let identity: Identity =
                serde_json::from_str(json.unwrap_or(&text)).map_err(|error| failed(&path, &error))?;
            ids.push(identity.cluster_id);
        }
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(failed(&path, &error)),
    }
    for entry in entries {
        let entry = entry.map_err(|error| failed(directory, &error))?;
        let is_version = entry.file_name().to_string_lossy().parse::<u32>().is_ok();
        if is_version && entry.path().is_dir() {
            read_ids(&entry.path(), ids)?;
        }
    }
    Ok(())
}
