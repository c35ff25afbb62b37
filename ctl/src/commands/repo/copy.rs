//! `pgctl repo copy`: copies missing objects from one repository to another.

use crate::failure::Failure;
use crate::output::{self, Format, Meter, bytes};
use crate::ownership::check_owner;
use crate::repositories::{Which, refused};
use repository::{Copied, Repository, copy};
use serde::Serialize;
use std::path::PathBuf;

/// The maximum number of skipped objects listed in text output.
const NAMED: usize = 20;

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
        default_value = "/etc/pgctl/node.toml"
    )]
    config: PathBuf,
    /// Cluster name [default: from the configuration file]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    /// Copy only this incarnation, if several clusters have used the same name
    #[arg(long, value_name = "ID")]
    incarnation: Option<String>,
}

#[derive(Serialize)]
struct Done {
    from: String,
    to: String,
    cluster: String,
    incarnation: String,
    #[serde(flatten)]
    copied: Copied,
}

pub async fn run(format: Format, args: &Args) -> Result<(), Failure> {
    let (from, cluster) = open(args, &args.from).await?;
    let (to, _) = open(args, &args.to).await?;
    let cluster = cluster.ok_or_else(|| {
        Failure::usage(format!(
            "file \"{}\" has no cluster name: specify one with --cluster",
            args.config.display()
        ))
    })?;
    let mut lines = from.lines(&cluster).await.map_err(refused)?;
    lines.retain(|line| {
        args.incarnation
            .as_deref()
            .is_none_or(|id| line.incarnation() == id)
    });
    if lines.is_empty() {
        let message = format!(
            "repository \"{}\" has no data for cluster \"{cluster}\"",
            args.from
        );
        return Err(Failure::refused("nothing-archived", message));
    }
    let targets: Vec<_> = lines.iter().map(|line| (&to, line)).collect();
    check_owner(&which(args, &args.to), &targets).await?;
    let mut done = Vec::new();
    for line in lines {
        let mut meter = Meter::of(&format!("{} to {}", args.from, args.to));
        let progress = |copied, all| meter.tell(format!("{} of {}", bytes(copied), bytes(all)));
        let copied = copy(&from, &to, &line, progress)
            .await
            .map_err(|error| Failure::Refused {
                id: "repository".to_owned(),
                message: error.to_string(),
                next: "Run the command again to resume the copy.".to_owned(),
            })?;
        drop(meter);
        done.push(Done {
            from: args.from.clone(),
            to: args.to.clone(),
            cluster: line.cluster().to_owned(),
            incarnation: line.incarnation().to_owned(),
            copied,
        });
    }
    match format {
        Format::Json => output::json(&done)?,
        Format::Table => done.iter().try_for_each(print)?,
    }
    let left: usize = done.iter().map(|one| one.copied.left_out.len()).sum();
    if left == 0 {
        return Ok(());
    }
    Err(Failure::Refused {
        id: "left-out".to_owned(),
        message: format!(
            "could not copy {left} objects: they are damaged or incomplete in repository \"{}\"",
            args.from
        ),
        next: "Copy them from another repository, or take a new backup with `pgctl backup create`."
            .to_owned(),
    })
}

fn which(args: &Args, name: &str) -> Which {
    Which {
        config: args.config.clone(),
        repository: Some(name.to_owned()),
        cluster: args.cluster.clone(),
        incarnation: args.incarnation.clone(),
    }
}

async fn open(args: &Args, name: &str) -> Result<(Repository, Option<String>), Failure> {
    let (config, cluster) = which(args, name).read()?;
    let repository = Repository::open(&config).await.map_err(refused)?;
    Ok((repository, cluster))
}

fn print(done: &Done) -> Result<(), Failure> {
    let copied = &done.copied;
    output::line(format!(
        "{} (incarnation {}): {} objects, {}; {} backups, {} dumps",
        done.cluster,
        done.incarnation,
        copied.objects,
        bytes(copied.stored_bytes),
        copied.backups.len(),
        copied.dumps.len()
    ))?;
    for left in copied.left_out.iter().take(NAMED) {
        output::line(format!("  skipped: {}: {}", left.key, left.why))?;
    }
    if copied.left_out.len() > NAMED {
        let more = copied.left_out.len() - NAMED;
        output::line(format!("  and {more} more: use -o json to list all"))?;
    }
    Ok(())
}
