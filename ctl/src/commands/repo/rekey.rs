//! `pgctl repo rekey`: rotates a repository's encryption key. Only the data keys, which encrypt the objects, are
//! re-encrypted.

use crate::failure::Failure;
use crate::output::{self, Format, Meter};
use crate::ownership::LocalCluster;
use crate::repositories::{RepositoryArgs, repository_failure};
use repository::{
    IncarnationKey, Rekeyed, Repository, RepositoryConfig, Secret, predecessors, rekey, rekey_only,
};
use serde::Serialize;
use std::collections::BTreeSet;
use std::path::Path;

#[derive(Serialize)]
struct RekeyResult {
    repository: String,
    #[serde(flatten)]
    rekeyed: Rekeyed,
}

pub async fn run(
    format: Format,
    repository_args: &RepositoryArgs,
    old_key_file: &Path,
) -> Result<(), Failure> {
    let key_path = old_key_file.display();
    let text = limits::read_to_string(old_key_file)
        .map_err(|error| Failure::usage(format!("could not read key file \"{key_path}\": {error}")))?;
    // Do not include the file's contents in the error, because they may be most of a key.
    let old = Secret::parse(&text).ok_or_else(|| {
        Failure::usage(format!(
            "invalid key in file \"{key_path}\": expected 64 hexadecimal digits"
        ))
    })?;
    let (configs, cluster) = repository_args.read_each()?;
    let local = LocalCluster::find(repository_args)?;
    let mut selected = Vec::new();
    for config in configs.into_iter().filter(RepositoryConfig::encrypts) {
        let lines = select(repository_args, &config, cluster.as_deref(), local.as_ref()).await?;
        selected.push((config, lines));
    }
    let mut all = Vec::new();
    for (config, lines) in selected {
        let mut meter = Meter::new(&config.name);
        let progress = |done: Rekeyed| meter.update(format!("{} data keys", done.changed + done.already));
        let rekeyed = match &lines {
            Some(lines) => rekey_only(&config, lines, &old, progress).await,
            None => rekey(&config, &old, progress).await,
        };
        let rekeyed = rekeyed.map_err(repository_failure)?;
        drop(meter);
        all.push(RekeyResult {
            repository: config.name,
            rekeyed,
        });
    }
    if all.is_empty() {
        return Err(Failure::usage("no selected repository has an encryption key"));
    }
    match format {
        Format::Json => output::json(&all),
        Format::Table => all.iter().try_for_each(|done| {
            output::line(format!(
                "repository {}: {} data keys re-encrypted, {} already used the new key",
                done.repository, done.rekeyed.changed, done.rekeyed.already
            ))
        }),
    }
}

/// Selects the incarnations (archives of one cluster name and system identifier) to rekey, or returns `None` for the
/// whole repository. Other clusters' incarnations are skipped, because those clusters would lose access to their
/// backups.
async fn select(
    repository_args: &RepositoryArgs,
    config: &RepositoryConfig,
    cluster: Option<&str>,
    local: Option<&LocalCluster>,
) -> Result<Option<Vec<IncarnationKey>>, Failure> {
    if cluster.is_none() && local.is_none() && repository_args.incarnation.is_none() {
        return Ok(None);
    }
    let repository = Repository::open(config).await.map_err(repository_failure)?;
    let all = repository.all_lines().await.map_err(repository_failure)?;
    let named = all.iter().filter(|line| {
        cluster.is_none_or(|name| line.cluster() == name)
            && repository_args
                .incarnation
                .as_deref()
                .is_none_or(|id| line.incarnation() == id)
    });
    let (mut selected, mut objection) = (BTreeSet::new(), None);
    for line in named {
        if let Some(local) = local
            && let Some(failure) = local.objection(&repository, line).await?
        {
            objection = Some(failure);
            continue;
        }
        selected.insert(line.clone());
        if repository_args.incarnation.is_none() {
            selected.extend(
                predecessors(&repository, line)
                    .await
                    .map_err(repository_failure)?,
            );
        }
    }
    if selected.is_empty() && !all.is_empty() {
        return Err(objection.unwrap_or_else(|| {
            let message = format!(
                "repository \"{}\" has no data for the specified cluster",
                config.name
            );
            Failure::refused("nothing-archived", message)
        }));
    }
    for line in all.iter().filter(|line| !selected.contains(*line)) {
        eprintln!(
            "skipping incarnation \"{line}\" in repository \"{}\": its key stays the same, so keep that key for as \
             long as you need its backups",
            config.name
        );
    }
    Ok(Some(selected.into_iter().collect()))
}
