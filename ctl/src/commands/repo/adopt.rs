//! `pgctl repo adopt`: recreates a lost `repository.json`, or reinitializes a lost repository.
//!
//! `repository.json` holds the ID of a backup repository. Agents remember that ID and reject a repository that no
//! longer has it, so the command tries to keep the previous ID.

use crate::commands::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::inapplicable::Inapplicable;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, confirm};
use crate::ownership::LocalCluster;
use crate::repositories::{Repositories, RepositoryArgs, repository_failure};
use crate::session::Session;
use agent_core::cluster::MemberKind;
use proto::control::Cluster;
use repository::{RepositoryConfig, adopt, inspect, reinitialize};
use serde::Serialize;
use std::collections::BTreeSet;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Previous repository ID, from the agents' error message [default: a new ID]
    #[arg(long, value_name = "ID")]
    id: Option<String>,
    /// Reinitialize a repository whose contents are permanently lost; agents resume using it under the same name
    #[arg(long)]
    lost: bool,
    /// Do not prompt for confirmation
    #[arg(long, short = 'y', requires = "lost")]
    yes: bool,
    #[command(flatten)]
    which: RepositoryArgs,
}

#[derive(Serialize)]
struct Adopted {
    repository: String,
    id: String,
    /// Whether `repository.json` was written. False if the repository already had this ID.
    written: bool,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let which = args.which.select(globals).await?;
    let config = select_repository(args, &which)?;
    let adopted = if args.lost {
        let previous_ids = match &args.id {
            Some(id) => vec![id.clone()],
            None => known_ids(globals, &config.name).await,
        };
        confirm(&confirmation_prompt(&config), args.yes)?;
        reinitialize(&config, &previous_ids).await
    } else {
        if args.id.is_none() {
            check_new_id(&which, &config).await?;
        }
        adopt(&config, args.id.as_deref()).await
    };
    let (id, written) = adopted.map_err(repository_failure)?;
    let adopted = Adopted {
        repository: config.name,
        id,
        written,
    };
    if globals.output == Format::Json {
        return output::json(&adopted);
    }
    let (name, id) = (&adopted.repository, &adopted.id);
    if !written {
        return output::line(format!("repository {name} already has ID {id}: nothing to do"));
    }
    output::line(format!("repository {name} now has ID {id}"))?;
    if args.lost {
        output::line(format!(
            "The agents resume using the repository within a minute. Refill it with `pgctl repo copy \
             --from OTHER --to {name}`, or take a new backup with `pgctl backup create`."
        ))?;
    }
    Ok(())
}

/// Checks the options, and returns the first of the selected repositories.
fn select_repository(args: &Args, which: &Repositories) -> Result<RepositoryConfig, Failure> {
    let whole = Inapplicable("with this command, which changes a whole repository of the configuration file");
    whole.refuse("--cluster", which.selects_other_cluster()?)?;
    whole.refuse("--incarnation", args.which.incarnation.is_some() && args.lost)?;
    whole.warn("--incarnation", args.which.incarnation.is_some());
    let (mut configs, _) = which.read_each()?;
    if args.lost && configs.len() > 1 {
        return Err(Failure::usage(
            "multiple repositories are configured: specify the lost one with --repository NAME",
        ));
    }
    if configs.is_empty() {
        let message = format!(
            "file \"{}\" has no [[archive.repositories]]",
            args.which.config.display()
        );
        return Err(Failure::usage(message));
    }
    Ok(configs.swap_remove(0))
}

/// Fails if the repository contains only other clusters' data. Agents that know the previous ID would reject the
/// repository once it has a new one, so only a cluster that owns data in it may assign one.
async fn check_new_id(repositories: &Repositories, config: &RepositoryConfig) -> Result<(), Failure> {
    let Some(local) = LocalCluster::find(repositories)? else {
        return Ok(());
    };
    let summary = inspect(config).await.map_err(repository_failure)?;
    // `lines` has one entry per incarnation (the archive of one cluster name and system identifier).
    let owners: Vec<&str> = summary
        .lines
        .iter()
        .filter_map(|incarnation| incarnation.owner.as_deref())
        .collect();
    if summary.id.is_some() || owners.is_empty() || owners.iter().any(|id| local.has_id(id)) {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "not-owner".to_owned(),
        message: format!(
            "cannot assign a new ID to repository \"{}\": it contains only the data of other clusters ({})",
            config.name,
            owners.join(", ")
        ),
        hint: "Run the command on a node of an owner, or specify the ID with --id.".to_owned(),
    })
}

fn confirmation_prompt(config: &RepositoryConfig) -> String {
    let mount_warning = config.path.as_ref().map_or_else(String::new, |path| {
        format!(
            " An unmounted volume also looks empty: check the mounts for \"{}\".",
            path.display()
        )
    });
    format!(
        "All contents of repository \"{}\" will be treated as lost.{mount_warning} Reinitialize it?",
        config.name
    )
}

/// Asks the agents for the IDs that they have recorded for this repository.
async fn known_ids(globals: &Globals, name: &str) -> Vec<String> {
    let Some((session, cluster)) = reach_cluster(globals).await else {
        warn_id_unknown("any agent");
        return Vec::new();
    };
    let (mut ids, mut unreachable) = (BTreeSet::new(), Vec::new());
    for member in cluster
        .members
        .iter()
        .filter(|member| member.kind() == Some(MemberKind::Data))
    {
        match fetch_archive_status(&session, &member.peer).await {
            Ok(status) => {
                let matching = status
                    .repositories
                    .into_iter()
                    .filter(|repository| repository.name == name && !repository.id.is_empty());
                ids.extend(matching.map(|repository| repository.id));
            }
            Err(_) => unreachable.push(member.name.clone()),
        }
    }
    if !unreachable.is_empty() {
        warn_id_unknown(&format!("some agents ({})", unreachable.join(", ")));
    }
    ids.into_iter().collect()
}

async fn reach_cluster(globals: &Globals) -> Option<(Session, Cluster)> {
    let session = globals.session().ok()?;
    let cluster = session.cluster().await.ok()?;
    Some((session, cluster))
}

fn warn_id_unknown(agents: &str) {
    eprintln!(
        "could not get the previous repository ID from {agents}: if an agent rejects the repository \
         later, repeat this command with --id ID, using the ID in its error message"
    );
}
