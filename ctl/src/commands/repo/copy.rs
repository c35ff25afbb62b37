//! `pgctl repo copy`: copies missing objects from one repository to another, one incarnation (a cluster name and system
//! identifier) at a time.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, Meter, bytes};
use crate::ownership::check_owner;
use crate::repositories::{Repositories, RepositoryArgs, repository_failure};
use repository::{CopyReport, IncarnationKey, Repository, copy};
use serde::Serialize;
use std::path::PathBuf;

/// The maximum number of skipped objects listed in text output.
const MAX_LISTED_SKIPPED: usize = 20;

#[derive(Debug, clap::Args)]
pub struct Args {
    /// Source repository
    #[arg(long, value_name = "NAME")]
    from: String,
    /// Destination repository
    #[arg(long, value_name = "NAME")]
    to: String,
    /// Node configuration file, or any file with [[archive.repositories]] entries
    #[arg(
        long,
        value_name = "FILE",
        env = "PGCTL_NODE_CONFIG",
        default_value = crate::local_node::DEFAULT_CONFIG
    )]
    config: PathBuf,
    /// Copy only this incarnation, if several clusters have used the same name
    #[arg(long, value_name = "ID")]
    incarnation: Option<String>,
}

#[derive(Serialize)]
struct CopyResult {
    from: String,
    to: String,
    cluster: String,
    incarnation: String,
    #[serde(flatten)]
    copied: CopyReport,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let source = RepositoryArgs {
        config: args.config.clone(),
        repository: Some(args.from.clone()),
        incarnation: args.incarnation.clone(),
    };
    let source = source.select(globals).await?;
    let destination = source.with_repository(Some(&args.to));
    let (from, cluster) = open(&source).await?;
    let (to, _) = open(&destination).await?;
    let incarnations = select_incarnations(args, &source, &from, cluster).await?;
    let targets: Vec<_> = incarnations.iter().map(|key| (&to, key)).collect();
    check_owner(&destination, &targets).await?;
    let mut results = Vec::new();
    for key in incarnations {
        results.push(copy_incarnation(args, &from, &to, &key).await?);
    }
    match globals.output {
        Format::Json => output::json(&results)?,
        Format::Table => results.iter().try_for_each(print)?,
    }
    reject_if_incomplete(args, &results)
}

/// Returns the incarnations of `cluster` that the source repository has and the options select. Fails if there is none.
async fn select_incarnations(
    args: &Args,
    source: &Repositories,
    from: &Repository,
    cluster: Option<String>,
) -> Result<Vec<IncarnationKey>, Failure> {
    let cluster = cluster.ok_or_else(|| {
        Failure::usage(format!(
            "file \"{}\" has no cluster name: specify one with --cluster",
            args.config.display()
        ))
    })?;
    let mut incarnations = from.incarnations(&cluster).await.map_err(repository_failure)?;
    incarnations.retain(|key| {
        source
            .incarnation
            .as_deref()
            .is_none_or(|id| key.incarnation() == id)
    });
    if incarnations.is_empty() {
        let message = format!(
            "repository \"{}\" has no data for cluster \"{cluster}\"",
            args.from
        );
        return Err(Failure::refused("nothing-archived", message));
    }
    Ok(incarnations)
}

async fn copy_incarnation(
    args: &Args,
    from: &Repository,
    to: &Repository,
    key: &IncarnationKey,
) -> Result<CopyResult, Failure> {
    let mut meter = Meter::new(&format!("{} to {}", args.from, args.to));
    let progress = |copied, all| meter.update(format!("{} of {}", bytes(copied), bytes(all)));
    let copied = copy(from, to, key, progress)
        .await
        .map_err(|error| Failure::Refused {
            id: "repository".to_owned(),
            message: error.to_string(),
            hint: "Run the command again to resume the copy.".to_owned(),
        })?;
    drop(meter);
    Ok(CopyResult {
        from: args.from.clone(),
        to: args.to.clone(),
        cluster: key.cluster().to_owned(),
        incarnation: key.incarnation().to_owned(),
        copied,
    })
}

/// Fails if an object was skipped.
fn reject_if_incomplete(args: &Args, results: &[CopyResult]) -> Result<(), Failure> {
    let skipped: usize = results.iter().map(|one| one.copied.left_out.len()).sum();
    if skipped == 0 {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "left-out".to_owned(),
        message: format!(
            "could not copy {skipped} objects: they are damaged or incomplete in repository \"{}\"",
            args.from
        ),
        hint: "Copy them from another repository, or take a new backup with `pgctl backup create`."
            .to_owned(),
    })
}

/// Opens the selected repository. Also returns the name of the selected cluster, if there is one.
async fn open(repositories: &Repositories) -> Result<(Repository, Option<String>), Failure> {
    let (config, cluster) = repositories.read()?;
    let repository = Repository::open(&config).await.map_err(repository_failure)?;
    Ok((repository, cluster))
}

fn print(result: &CopyResult) -> Result<(), Failure> {
    let copied = &result.copied;
    output::line(format!(
        "{} (incarnation {}): {} objects, {}; {} backups, {} dumps",
        result.cluster,
        result.incarnation,
        copied.objects,
        bytes(copied.stored_bytes),
        copied.backups.len(),
        copied.dumps.len()
    ))?;
    for skipped in copied.left_out.iter().take(MAX_LISTED_SKIPPED) {
        output::line(format!("  skipped: {}: {}", skipped.key, skipped.why))?;
    }
    if copied.left_out.len() > MAX_LISTED_SKIPPED {
        let more = copied.left_out.len() - MAX_LISTED_SKIPPED;
        output::line(format!("  and {more} more: use -o json to list all"))?;
    }
    Ok(())
}
