//! `pgctl repo rekey`: rotates a repository's encryption key. Only the data keys, which encrypt the objects, are
//! re-encrypted.

use crate::failure::Failure;
use crate::output::{self, Format, Meter};
use crate::ownership::LocalCluster;
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{Repositories, repository_failure};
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

/// The part of a repository to rekey. An incarnation is the archive of one cluster name and system identifier.
enum Scope {
    WholeRepository,
    Incarnations(Vec<IncarnationKey>),
}

/// The key rotation in one repository.
struct Rotation {
    config: RepositoryConfig,
    scope: Scope,
}

impl Rotation {
    fn describe(&self) -> String {
        let owners = match &self.scope {
            Scope::WholeRepository => "all clusters".to_owned(),
            Scope::Incarnations(keys) => {
                Vec::from_iter(keys.iter().map(IncarnationKey::to_string)).join(", ")
            }
        };
        format!("the data keys of {owners}, in repository {}", self.config.name)
    }

    async fn run(&self, old_key: &Secret) -> Result<RekeyResult, Failure> {
        let config = &self.config;
        let mut meter = Meter::new(&config.name);
        let progress = |done: Rekeyed| meter.update(format!("{} data keys", done.changed + done.already));
        let rekeyed = match &self.scope {
            Scope::Incarnations(keys) => rekey_only(config, keys, old_key, progress).await,
            Scope::WholeRepository => rekey(config, old_key, progress).await,
        };
        Ok(RekeyResult {
            repository: config.name.clone(),
            rekeyed: rekeyed.map_err(repository_failure)?,
        })
    }
}

fn read_key(path: &Path) -> Result<Secret, Failure> {
    let key_path = path.display();
    let text = limits::read_to_string(path)
        .map_err(|error| Failure::usage(format!("could not read key file \"{key_path}\": {error}")))?;
    // Do not include the file's contents in the error, because they may be most of a key.
    Secret::parse(&text).ok_or_else(|| {
        Failure::usage(format!(
            "invalid key in file \"{key_path}\": expected 64 hexadecimal digits"
        ))
    })
}

pub async fn run(
    format: Format,
    repositories: &Repositories,
    old_key_file: &Path,
    consent: Consent,
) -> Result<(), Failure> {
    let old_key = read_key(old_key_file)?;
    let (configs, cluster) = repositories.read_each()?;
    let local = LocalCluster::find(repositories)?;
    // Select in every repository first, so that a refusal comes before any key is changed.
    let mut selected = Vec::new();
    for config in configs.into_iter().filter(RepositoryConfig::encrypts) {
        let scope = select(repositories, &config, cluster.as_deref(), local.as_ref()).await?;
        selected.push(Rotation { config, scope });
    }
    if selected.is_empty() {
        return Err(Failure::usage("no selected repository has an encryption key"));
    }
    Preflight::of(cluster.as_deref().unwrap_or("any"))
        .changes("replace", selected.iter().map(Rotation::describe))
        .pass(
            format,
            consent,
            "Encrypt these keys with the new key?",
            Unattended::Proceed,
        )?;
    let mut results = Vec::new();
    for rotation in &selected {
        results.push(rotation.run(&old_key).await?);
    }
    match format {
        Format::Json => output::json(&results),
        Format::Table => results.iter().try_for_each(|done| {
            output::line(format!(
                "repository {}: {} data keys re-encrypted, {} already used the new key",
                done.repository, done.rekeyed.changed, done.rekeyed.already
            ))
        }),
    }
}

/// Selects what to rekey in one repository. Other clusters' incarnations are skipped, because those clusters would lose
/// access to their backups.
async fn select(
    repositories: &Repositories,
    config: &RepositoryConfig,
    cluster: Option<&str>,
    local: Option<&LocalCluster>,
) -> Result<Scope, Failure> {
    if cluster.is_none() && local.is_none() && repositories.incarnation.is_none() {
        return Ok(Scope::WholeRepository);
    }
    let repository = Repository::open(config).await.map_err(repository_failure)?;
    let all_incarnations = repository.all_incarnations().await.map_err(repository_failure)?;
    let named = all_incarnations.iter().filter(|archive| {
        cluster.is_none_or(|name| archive.cluster() == name)
            && repositories
                .incarnation
                .as_deref()
                .is_none_or(|id| archive.incarnation() == id)
    });
    // `objection` is the error for an incarnation that the local cluster does not own.
    let (mut selected, mut objection) = (BTreeSet::new(), None);
    for archive in named {
        if let Some(local) = local
            && let Some(failure) = local.objection(&repository, archive).await?
        {
            objection = Some(failure);
            continue;
        }
        selected.insert(archive.clone());
        // Include the archives of the cluster's earlier major versions.
        if repositories.incarnation.is_none() {
            selected.extend(
                predecessors(&repository, archive)
                    .await
                    .map_err(repository_failure)?,
            );
        }
    }
    if selected.is_empty() && !all_incarnations.is_empty() {
        return Err(objection.unwrap_or_else(|| {
            let message = format!(
                "repository \"{}\" has no data for the specified cluster",
                config.name
            );
            Failure::refused("nothing-archived", message)
        }));
    }
    report_skipped(config, &all_incarnations, &selected);
    Ok(Scope::Incarnations(selected.into_iter().collect()))
}

fn report_skipped(
    config: &RepositoryConfig,
    all_incarnations: &[IncarnationKey],
    selected: &BTreeSet<IncarnationKey>,
) {
    for archive in all_incarnations
        .iter()
        .filter(|archive| !selected.contains(*archive))
    {
        eprintln!(
            "skipping incarnation \"{archive}\" in repository \"{}\": its key stays the same, so keep that key for as \
             long as you need its backups",
            config.name
        );
    }
}
