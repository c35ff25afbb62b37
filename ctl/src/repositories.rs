//! Opens backup repositories directly, because a restore must work when no agent is running.

use crate::failure::Failure;
use crate::local_node;
use crate::output::plain;
use crate::pg_tools::PostgresSection;
use repository::{Catalogue, Line, Repository, RepositoryConfig, readable_backups};
use serde::Deserialize;
use std::path::PathBuf;

/// Which repository, and whose backups.
#[derive(Debug, Clone, clap::Args)]
pub struct Which {
    /// Node configuration file, or any file with [[archive.repositories]] entries
    #[arg(
        long,
        value_name = "FILE",
        env = "PGCTL_NODE_CONFIG",
        default_value = "/etc/pgctl/node.toml"
    )]
    pub config: PathBuf,
    /// Repository name, if several are configured
    #[arg(long, value_name = "NAME")]
    pub repository: Option<String>,
    /// Cluster name [default: from the configuration file]
    #[arg(long, value_name = "NAME")]
    pub cluster: Option<String>,
    /// Incarnation to use if several clusters have had the same name; `pgctl repo inspect` lists them
    #[arg(long, value_name = "ID")]
    pub incarnation: Option<String>,
}

/// The parts of `node.toml` that repository commands need.
#[derive(Deserialize)]
struct NodeFile {
    node: Option<NodeSection>,
    archive: Option<ArchiveSection>,
    cluster: Option<ClusterSection>,
    #[serde(default)]
    postgres: PostgresSection,
}

#[derive(Deserialize)]
struct NodeSection {
    state_dir: Option<PathBuf>,
}

#[derive(Deserialize)]
struct ArchiveSection {
    #[serde(default)]
    repositories: Vec<RepositoryConfig>,
}

#[derive(Deserialize)]
struct ClusterSection {
    name: String,
}

/// An open repository and the selected incarnation in it.
pub struct Opened {
    pub repository: Repository,
    pub line: Line,
    pub config: RepositoryConfig,
}

impl Opened {
    /// Returns the readable backups, oldest first. Backups with damaged metadata are skipped with a warning.
    ///
    /// # Errors
    /// Fails if the store cannot be listed or a key is missing.
    pub async fn backups(&self) -> Result<Vec<Catalogue>, Failure> {
        let (found, damaged) = readable_backups(&self.repository, &self.line)
            .await
            .map_err(refused)?;
        for error in damaged {
            eprintln!("pgctl: skipping unreadable backup: {}", plain(&error.to_string()));
        }
        Ok(found)
    }
}

impl Which {
    fn parse(&self) -> Result<NodeFile, Failure> {
        let file = local_node::read(&self.config)?;
        file.try_into()
            .map_err(|error| local_node::unparsable(&self.config, &error))
    }

    /// Returns the file's `[postgres]` section, or the defaults if there is none.
    pub fn postgres(&self) -> Result<PostgresSection, Failure> {
        let NodeFile {
            node, mut postgres, ..
        } = self.parse()?;
        if let Some(state_dir) = node.and_then(|node| node.state_dir) {
            postgres.follow_upgrades(&state_dir);
        }
        Ok(postgres)
    }

    /// Returns the selected or first repository's configuration, and the cluster name if it is known.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no matching repository.
    pub fn read(&self) -> Result<(RepositoryConfig, Option<String>), Failure> {
        let (chosen, cluster) = self.read_each()?;
        let first = chosen.into_iter().next();
        let first = first.ok_or_else(|| {
            Failure::usage(format!(
                "file \"{}\" has no [[archive.repositories]]",
                self.config.display()
            ))
        })?;
        Ok((first, cluster))
    }

    /// Returns all configured repositories, or only the one named by `--repository`, and the cluster name.
    ///
    /// # Errors
    /// Fails if the file cannot be read or has no repository of that name.
    pub fn read_each(&self) -> Result<(Vec<RepositoryConfig>, Option<String>), Failure> {
        let shown = self.config.display();
        let file = self.parse()?;
        let mut repositories = file
            .archive
            .map(|archive| archive.repositories)
            .unwrap_or_default();
        if let Some(name) = &self.repository {
            let names: Vec<&str> = repositories.iter().map(|it| it.name.as_str()).collect();
            let listed = names.join(", ");
            repositories.retain(|it| it.name == *name);
            if repositories.is_empty() {
                let message =
                    format!("repository \"{name}\" is not configured in \"{shown}\"; available: {listed}");
                return Err(Failure::usage(message));
            }
        }
        for repository in &mut repositories {
            repository.inherit_permissions = nix::unistd::Uid::effective().is_root();
        }
        let cluster = self.cluster.clone().or(file.cluster.map(|cluster| cluster.name));
        Ok((repositories, cluster))
    }

    /// Opens the selected repository.
    ///
    /// # Errors
    /// Fails if it cannot be read, or if the cluster or incarnation is ambiguous.
    pub async fn open(&self) -> Result<Opened, Failure> {
        let (config, cluster) = self.read()?;
        self.open_one(config, cluster).await
    }

    /// Opens all configured repositories, or only the one named by `--repository`.
    ///
    /// # Errors
    /// Fails like [`Which::open`] for the first repository that cannot be opened.
    pub async fn open_each(&self) -> Result<Vec<Opened>, Failure> {
        let (configs, cluster) = self.read_each()?;
        let mut opened = Vec::new();
        for config in configs {
            opened.push(self.open_one(config, cluster.clone()).await?);
        }
        if opened.is_empty() {
            let message = format!(
                "file \"{}\" has no [[archive.repositories]]",
                self.config.display()
            );
            return Err(Failure::usage(message));
        }
        Ok(opened)
    }

    async fn open_one(&self, config: RepositoryConfig, cluster: Option<String>) -> Result<Opened, Failure> {
        let repository = Repository::open(&config).await.map_err(refused)?;
        let cluster = cluster.ok_or_else(|| {
            Failure::usage(format!(
                "file \"{}\" has no cluster name: specify one with --cluster",
                self.config.display()
            ))
        })?;
        let lines = repository.lines(&cluster).await.map_err(refused)?;
        // After a major upgrade, the cluster has one incarnation per version. Default to this node's.
        let own = self.postgres()?.system_id().map(|id| id.to_string());
        let own = own.filter(|id| lines.iter().any(|line| line.incarnation() == id));
        if let (None, Some(own)) = (&self.incarnation, &own) {
            warn_about_newer(own, &lines);
        }
        let line = match (self.incarnation.as_ref().or(own.as_ref()), lines.as_slice()) {
            (Some(id), lines) => lines.iter().find(|line| line.incarnation() == id).cloned(),
            (None, [only]) => Some(only.clone()),
            (None, []) => None,
            (None, several) => {
                let ids: Vec<&str> = several.iter().map(Line::incarnation).collect();
                return Err(Failure::usage(format!(
                    "cluster \"{cluster}\" has several incarnations in this repository; choose one with \
                     --incarnation: {}",
                    ids.join(", ")
                )));
            }
        };
        let line = line.ok_or_else(|| {
            Failure::refused(
                "nothing-archived",
                format!(
                    "repository \"{}\" has no data for cluster \"{cluster}\"",
                    config.name
                ),
            )
        })?;
        Ok(Opened {
            repository,
            line,
            config,
        })
    }
}

/// Warns if a newer incarnation exists. Between the cutover and the finish of an upgrade, the node's data directory is
/// still the old version's.
fn warn_about_newer(own: &str, lines: &[Line]) {
    // A system identifier begins with the time of its creation.
    let age = |id: &str| id.parse::<u64>().ok();
    for newer in lines
        .iter()
        .map(Line::incarnation)
        .filter(|id| age(id) > age(own))
    {
        eprintln!(
            "pgctl: using this node's incarnation {own}; after the cutover of a major upgrade, the latest data is in \
             --incarnation {newer}"
        );
    }
}

/// Converts a repository error into a command failure.
pub fn refused(error: repository::Error) -> Failure {
    Failure::refused("repository", error.to_string())
}
