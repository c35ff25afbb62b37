//! Decides whose backups a command uses. A context can have another name than its cluster, and clusters can share a
//! name, so a value of `--cluster` that could mean two clusters is refused.

use super::{Repositories, RepositoryArgs};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::selected_cluster::SelectedCluster;
use repository::{IncarnationKey, Repository};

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
        let (own_name, own_id) = chosen.own_cluster().unwrap_or_default();
        if let Some(own_name) = &own_name
            && selected.given_name.as_ref().is_none_or(|given| given == own_name)
        {
            let own_id = own_id.as_deref().filter(|_| self.incarnation.is_none());
            let file = format!("file \"{}\"", self.config.display());
            selected.check(&file, own_name, own_id)?;
        }
        if let Some(system_id) = &selected.system_id {
            check_archives(&chosen, &selected, system_id).await?;
            // Commands that cover all incarnations of a name must not include this node's.
            if own_name.as_ref() == Some(&selected.name) && own_id.is_some_and(|id| id != *system_id) {
                chosen.incarnation.get_or_insert_with(|| system_id.clone());
            }
        }
        chosen.cluster = Some(selected.name);
        chosen.system_id = selected.system_id;
        Ok(chosen)
    }

    /// Like [`RepositoryArgs::select`], for a command that deletes or replaces objects.
    ///
    /// # Errors
    /// Also fails if no option selects a cluster, and the default agents and the default file belong to different ones.
    pub async fn select_to_change(&self, globals: &Globals) -> Result<Repositories, Failure> {
        let chosen = self.select(globals).await?;
        let is_implied =
            globals.cluster().is_none() && !globals.is_typed("config") && !globals.is_typed("endpoint");
        if is_implied
            && let Ok((Some(name), system_id)) = chosen.own_cluster()
            && let Ok(session) = globals.session()
            && let Ok(cluster) = session.identify().await
            && !SelectedCluster::of_agents(None, &cluster).matches(&name, system_id.as_deref())
        {
            return Err(Failure::usage(format!(
                "cannot tell which cluster is meant: file \"{}\" belongs to cluster \"{name}\", but the agents at {} \
                 belong to another, \"{}\"; select one with --cluster or --config",
                self.config.display(),
                session.endpoints().join(","),
                cluster.name
            )));
        }
        Ok(chosen)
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

/// Fails if the repositories have a cluster with the name of the context, but the context stands for another. Also
/// fails if they have only other clusters of the selected one's name.
async fn check_archives(
    chosen: &Repositories,
    selected: &SelectedCluster,
    system_id: &str,
) -> Result<(), Failure> {
    let mut archives: Vec<IncarnationKey> = Vec::new();
    // The command reports a repository that it needs and cannot open.
    for config in chosen.read_each().map(|(configs, _)| configs).unwrap_or_default() {
        if let Ok(repository) = Repository::open(&config).await {
            archives.extend(repository.all_incarnations().await.unwrap_or_default());
        }
    }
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
    archives.retain(|it| it.cluster() == selected.name);
    let has_selected = archives.iter().any(|it| it.incarnation() == system_id);
    if !archives.is_empty() && !has_selected && chosen.incarnation.is_none() {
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
