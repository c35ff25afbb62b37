//! Decides which cluster's backups a command uses.
//!
//! Three things can select a cluster: `--cluster`, the agents at `--endpoint`, and the node configuration file of
//! `--config`. `--cluster` can name a *context* (saved agent addresses) whose cluster has another name, and clusters
//! can share a name. A selection that could mean two clusters is refused.
//!
//! An *incarnation* is the part of a repository that belongs to one cluster name and system identifier.

use super::{Repositories, RepositoryArgs};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::selected_cluster::SelectedCluster;
use repository::{IncarnationKey, Repository};

/// The cluster of the node configuration file, as far as it is known.
struct FileCluster {
    name: Option<String>,
    system_id: Option<String>,
}

impl FileCluster {
    /// Returns whether this is known to be another cluster with the same name.
    fn is_namesake_of(&self, name: &str, system_id: &str) -> bool {
        self.name.as_deref() == Some(name) && self.system_id.as_deref().is_some_and(|own| own != system_id)
    }
}

impl RepositoryArgs {
    /// Applies these options, and the global ones that select a cluster.
    ///
    /// # Errors
    /// Fails if the options could mean two clusters, or select one that these repositories do not have.
    pub async fn select(&self, globals: &Globals) -> Result<Repositories, Failure> {
        let mut chosen = self.for_any_cluster();
        // With a file of the user's choice, the agents serve only to find running work.
        if globals.cluster().is_none() && globals.is_typed("config") {
            return Ok(chosen);
        }
        let Some(selected) = globals.selected_cluster().await? else {
            return Ok(chosen);
        };
        // An unreadable file is reported when it is needed.
        let (name, system_id) = chosen.own_cluster().unwrap_or_default();
        let own = FileCluster { name, system_id };
        self.check_file(&own, &selected)?;
        if let Some(system_id) = &selected.system_id {
            let archives = list_incarnations(&chosen).await;
            check_name_is_unambiguous(&archives, &selected)?;
            check_has_incarnation(&archives, &chosen, &selected, system_id)?;
            // Commands that cover all incarnations of a name must not include this node's.
            if own.is_namesake_of(&selected.name, system_id) {
                chosen.incarnation.get_or_insert_with(|| system_id.clone());
            }
        }
        chosen.cluster = Some(selected.name);
        chosen.system_id = selected.system_id;
        Ok(chosen)
    }

    /// Fails if the file belongs to another cluster than `selected`, unless `--cluster` gives another name than the
    /// file's.
    fn check_file(&self, own: &FileCluster, selected: &SelectedCluster) -> Result<(), Failure> {
        let Some(own_name) = &own.name else { return Ok(()) };
        if selected
            .given_name
            .as_ref()
            .is_some_and(|given| given != own_name)
        {
            return Ok(());
        }
        // `--incarnation` overrides the file's system identifier.
        let own_id = own.system_id.as_deref().filter(|_| self.incarnation.is_none());
        let file = format!("file \"{}\"", self.config.display());
        selected.check(&file, own_name, own_id)
    }

    /// Like [`RepositoryArgs::select`], for a command that deletes or replaces objects.
    ///
    /// # Errors
    /// Also fails if no option selects a cluster, and the default agents and the default file belong to different ones.
    pub async fn select_to_change(&self, globals: &Globals) -> Result<Repositories, Failure> {
        let chosen = self.select(globals).await?;
        let is_implied =
            globals.cluster().is_none() && !globals.is_typed("config") && !globals.is_typed("endpoint");
        if is_implied {
            self.check_defaults_agree(&chosen, globals).await?;
        }
        Ok(chosen)
    }

    /// Fails if the default file and the default agents are known to belong to different clusters.
    async fn check_defaults_agree(&self, chosen: &Repositories, globals: &Globals) -> Result<(), Failure> {
        let Ok((Some(name), system_id)) = chosen.own_cluster() else {
            return Ok(());
        };
        let Ok(session) = globals.session() else {
            return Ok(());
        };
        let Ok(cluster) = session.identify().await else {
            return Ok(());
        };
        if SelectedCluster::of_agents(None, &cluster).matches(&name, system_id.as_deref()) {
            return Ok(());
        }
        Err(Failure::usage(format!(
            "cannot tell which cluster is meant: file \"{}\" belongs to cluster \"{name}\", but the agents at {} \
             belong to another, \"{}\"; select one with --cluster or --config",
            self.config.display(),
            session.endpoints().join(","),
            cluster.name
        )))
    }

    /// Applies only these options, for a command that does not depend on a cluster's name.
    pub fn for_any_cluster(&self) -> Repositories {
        let RepositoryArgs {
            config,
            repository,
            incarnation,
        } = self.clone();
        Repositories {
            repository,
            incarnation,
            ..Repositories::in_file(&config)
        }
    }
}

/// Lists the incarnations of all clusters in the repositories that can be read.
async fn list_incarnations(chosen: &Repositories) -> Vec<IncarnationKey> {
    let mut archives: Vec<IncarnationKey> = Vec::new();
    // The command reports a repository that it needs and cannot open.
    for config in chosen.read_each().map(|(configs, _)| configs).unwrap_or_default() {
        if let Ok(repository) = Repository::open(&config).await {
            archives.extend(repository.all_incarnations().await.unwrap_or_default());
        }
    }
    archives
}

/// Fails if `--cluster` names the context of one cluster, and the repositories have another cluster of that name.
fn check_name_is_unambiguous(archives: &[IncarnationKey], selected: &SelectedCluster) -> Result<(), Failure> {
    let other_name = selected
        .given_name
        .as_ref()
        .filter(|given| **given != selected.name);
    if let Some(given) = other_name.filter(|given| archives.iter().any(|it| it.cluster() == *given)) {
        return Err(Failure::usage(format!(
            "cannot tell which cluster is meant: \"{given}\" is saved as the name of cluster \"{}\", but the \
             repository also has a cluster \"{given}\"; save the context under another name",
            selected.name
        )));
    }
    Ok(())
}

/// Fails if the repositories have only other clusters of the selected one's name, unless `--incarnation` chooses one.
fn check_has_incarnation(
    archives: &[IncarnationKey],
    chosen: &Repositories,
    selected: &SelectedCluster,
    system_id: &str,
) -> Result<(), Failure> {
    let same_name = Vec::from_iter(archives.iter().filter(|it| it.cluster() == selected.name));
    let has_selected = same_name.iter().any(|it| it.incarnation() == system_id);
    if !same_name.is_empty() && !has_selected && chosen.incarnation.is_none() {
        return Err(Failure::Refused {
            id: "nothing-archived".to_owned(),
            message: format!(
                "{} selects the cluster with system identifier {system_id}, but the repositories in \"{}\" have only \
                 other clusters named \"{}\"",
                selected.option(),
                chosen.config.display(),
                selected.name
            ),
            hint: "Name that cluster's repositories with --config, or an earlier cluster with --incarnation."
                .to_owned(),
        });
    }
    Ok(())
}
