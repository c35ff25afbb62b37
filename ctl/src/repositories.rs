//! Opens backup repositories directly, because a restore must work when no agent is running.
//!
//! A repository stores one or more incarnations. An incarnation is the backups and WAL of one cluster name and system
//! identifier.

mod selection;

use crate::failure::Failure;
use crate::local_node::{self, DEFAULT_CONFIG};
use crate::output::escape_control;
use crate::pg_tools::PostgresSection;
use repository::{
    BackupMetadata, IncarnationKey, Repository, RepositoryConfig, aborted_upgrades, predecessors,
    readable_backups,
};
use std::path::{Path, PathBuf};

/// The options that select a repository. They take effect through [`RepositoryArgs::select`].
#[derive(Debug, Clone, clap::Args)]
pub struct RepositoryArgs {
    /// Node configuration file, or any file with [[archive.repositories]] entries
    #[arg(long, value_name = "FILE", env = "PGCTL_NODE_CONFIG", default_value = DEFAULT_CONFIG)]
    pub config: PathBuf,
    /// Repository name, if several are configured
    #[arg(long, value_name = "NAME")]
    pub repository: Option<String>,
    /// Incarnation to use if several clusters have had the same name; `pgctl repo inspect` lists them
    #[arg(long, value_name = "ID")]
    pub incarnation: Option<String>,
}

/// The selected repositories, and the cluster whose backups are used.
#[derive(Debug, Clone)]
pub struct Repositories {
    pub config: PathBuf,
    pub repository: Option<String>,
    pub incarnation: Option<String>,
    /// The cluster's name, unless it is the one in `config`.
    cluster: Option<String>,
    /// The cluster's system identifier, if its agents have reported it.
    system_id: Option<String>,
}

/// An open repository and the selected incarnation in it.
#[derive(Clone)]
pub struct OpenedRepository {
    pub repository: Repository,
    pub incarnation_key: IncarnationKey,
    pub config: RepositoryConfig,
}

impl OpenedRepository {
    /// Opens the incarnations that aborted major upgrades of this one have left.
    pub async fn aborted_upgrades(&self) -> Result<Vec<OpenedRepository>, Failure> {
        let found = aborted_upgrades(&self.repository, &self.incarnation_key).await;
        let open = |incarnation_key| OpenedRepository {
            repository: self.repository.clone(),
            incarnation_key,
            config: self.config.clone(),
        };
        Ok(found.map_err(repository_failure)?.into_iter().map(open).collect())
    }

    /// Returns the readable backups, oldest first. Backups with damaged metadata are skipped with a warning.
    ///
    /// # Errors
    /// Fails if the store cannot be listed or a key is missing.
    pub async fn backups(&self) -> Result<Vec<BackupMetadata>, Failure> {
        let (found, damaged) = readable_backups(&self.repository, &self.incarnation_key)
            .await
            .map_err(repository_failure)?;
        for error in damaged {
            eprintln!(
                "pgctl: skipping unreadable backup: {}",
                escape_control(&error.to_string())
            );
        }
        Ok(found)
    }
}

impl Repositories {
    /// Selects all repositories of a configuration file, and its own cluster.
    pub fn in_file(config: &Path) -> Repositories {
        Repositories {
            config: config.to_owned(),
            repository: None,
            incarnation: None,
            cluster: None,
            system_id: None,
        }
    }

    /// Returns the same selection in the repository `name`, or in all repositories.
    pub fn with_repository(&self, name: Option<&str>) -> Repositories {
        Repositories {
            repository: name.map(str::to_owned),
            ..self.clone()
        }
    }

    /// Returns the name and the system identifier of the file's own cluster, as far as they are known.
    pub fn own_cluster(&self) -> Result<(Option<String>, Option<String>), Failure> {
        let name = local_node::read(&self.config)?.typed::<String>("cluster.name");
        let name = name.map_err(|error| local_node::unparsable(&self.config, &error))?;
        Ok((name, self.postgres()?.system_id().map(|id| id.to_string())))
    }

    /// Returns whether the command line selects another cluster than the file's own.
    pub fn selects_other_cluster(&self) -> Result<bool, Failure> {
        let (own, _) = self.own_cluster()?;
        Ok(own.is_some() && self.cluster.is_some() && own != self.cluster)
    }

    /// Returns the file's `[postgres]` section, or the defaults if there is none.
    pub fn postgres(&self) -> Result<PostgresSection, Failure> {
        let section = PostgresSection::of(&local_node::read(&self.config)?);
        section.map_err(|error| local_node::unparsable(&self.config, &error))
    }

    /// Returns the selected or first repository's configuration, and the cluster name if it is known.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no matching repository.
    pub fn read(&self) -> Result<(RepositoryConfig, Option<String>), Failure> {
        let (chosen, cluster) = self.read_each()?;
        let first = chosen.into_iter().next().ok_or_else(|| self.no_repositories())?;
        Ok((first, cluster))
    }

    /// Returns all configured repositories, or only the one named by `--repository`, and the cluster name.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no repository of that name.
    pub fn read_each(&self) -> Result<(Vec<RepositoryConfig>, Option<String>), Failure> {
        let config_path = self.config.display();
        let file = local_node::read(&self.config)?;
        let unparsable = |error: toml::de::Error| local_node::unparsable(&self.config, &error);
        let repositories = file.typed::<Vec<RepositoryConfig>>("archive.repositories");
        let mut repositories = repositories.map_err(unparsable)?.unwrap_or_default();
        let own_cluster = file.typed::<String>("cluster.name").map_err(unparsable)?;
        if let Some(name) = &self.repository {
            let names: Vec<&str> = repositories.iter().map(|it| it.name.as_str()).collect();
            let listed = names.join(", ");
            repositories.retain(|it| it.name == *name);
            if repositories.is_empty() {
                let message = format!(
                    "repository \"{name}\" is not configured in \"{config_path}\"; available: {listed}"
                );
                return Err(Failure::usage(message));
            }
        }
        // Under root, new files take their permissions from the repository, so that the server's user can still use
        // them.
        for repository in &mut repositories {
            repository.inherit_permissions = nix::unistd::Uid::effective().is_root();
        }
        let cluster = self.cluster.clone().or(own_cluster);
        Ok((repositories, cluster))
    }

    /// Opens the selected repository.
    ///
    /// # Errors
    /// Fails if it cannot be read, or if the cluster or incarnation is ambiguous.
    pub async fn open(&self) -> Result<OpenedRepository, Failure> {
        let (config, cluster) = self.read()?;
        self.open_one(config, cluster).await
    }

    /// Opens all configured repositories, or only the one named by `--repository`.
    ///
    /// # Errors
    /// Fails like [`Repositories::open`] for the first repository that cannot be opened.
    pub async fn open_each(&self) -> Result<Vec<OpenedRepository>, Failure> {
        let (configs, cluster) = self.read_each()?;
        let mut opened = Vec::new();
        for config in configs {
            opened.push(self.open_one(config, cluster.clone()).await?);
        }
        if opened.is_empty() {
            return Err(self.no_repositories());
        }
        Ok(opened)
    }

    fn no_repositories(&self) -> Failure {
        Failure::usage(format!(
            "file \"{}\" has no [[archive.repositories]]",
            self.config.display()
        ))
    }

    async fn open_one(
        &self,
        config: RepositoryConfig,
        cluster: Option<String>,
    ) -> Result<OpenedRepository, Failure> {
        let repository = Repository::open(&config).await.map_err(repository_failure)?;
        let cluster = cluster.ok_or_else(|| {
            Failure::usage(format!(
                "file \"{}\" has no cluster name: specify one with --cluster",
                self.config.display()
            ))
        })?;
        let incarnation_key = self.choose_incarnation(&repository, &cluster).await?;
        let incarnation_key = incarnation_key.ok_or_else(|| {
            Failure::refused(
                "nothing-archived",
                format!(
                    "repository \"{}\" has no data for cluster \"{cluster}\"",
                    config.name
                ),
            )
        })?;
        Ok(OpenedRepository {
            repository,
            incarnation_key,
            config,
        })
    }

    /// Selects one incarnation of `cluster`: the one given with `--incarnation`, or else the one with this node's
    /// system identifier, or else the only one that no other has replaced.
    async fn choose_incarnation(
        &self,
        repository: &Repository,
        cluster: &str,
    ) -> Result<Option<IncarnationKey>, Failure> {
        let mut incarnations = repository
            .incarnations(cluster)
            .await
            .map_err(repository_failure)?;
        let (_, id_of_data_dir) = self.own_cluster()?;
        if let Some(id) = &self.incarnation {
            return Ok(find_incarnation(&incarnations, id));
        }
        // After a major upgrade, the cluster has one incarnation per version. Default to this node's.
        let own_id = self.system_id.clone().or(id_of_data_dir);
        let own = own_id.and_then(|id| find_incarnation(&incarnations, &id));
        if incarnations.len() > 1 {
            for candidate in incarnations.clone() {
                // If the records are unreadable, all candidates remain, and the operator has to choose.
                let replaced = predecessors(repository, &candidate).await.unwrap_or_default();
                incarnations.retain(|it| !replaced.contains(it));
            }
        }
        if let Some(own) = own {
            warn_about_newer(own.incarnation(), &incarnations);
            return Ok(Some(own));
        }
        if incarnations.len() > 1 {
            let ids: Vec<&str> = incarnations.iter().map(IncarnationKey::incarnation).collect();
            return Err(Failure::usage(format!(
                "cluster \"{cluster}\" has several incarnations in this repository; choose one with --incarnation: {}",
                ids.join(", ")
            )));
        }
        Ok(incarnations.pop())
    }
}

fn find_incarnation(incarnations: &[IncarnationKey], id: &str) -> Option<IncarnationKey> {
    incarnations.iter().find(|it| it.incarnation() == id).cloned()
}

/// Warns if a newer incarnation exists. Between the cutover and the finish of an upgrade, the node's data directory is
/// still the old version's.
fn warn_about_newer(own_id: &str, incarnations: &[IncarnationKey]) {
    // A system identifier begins with the time of its creation.
    let creation_order = |id: &str| id.parse::<u64>().ok();
    for newer in incarnations
        .iter()
        .map(IncarnationKey::incarnation)
        .filter(|id| creation_order(id) > creation_order(own_id))
    {
        eprintln!(
            "pgctl: using this node's incarnation {own_id}; the repository also has a newer one, from a major upgrade or \
             another cluster of this name: --incarnation {newer}"
        );
    }
}

/// Converts a repository error into a command failure.
pub fn repository_failure(error: repository::Error) -> Failure {
    Failure::refused("repository", error.to_string())
}
