//! Builds the `[[archive.repositories]]` entries of a new node, and checks that its agent can use them.

use super::node_file::NodeFile;
use super::{NodeOptions, absolute, service, setup_error};
use crate::failure::Failure;
use crate::repositories::repository_failure;
use agent_core::cluster::KnownRepository;
use repository::{IncarnationKey, Repository, Secret};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use toml::{Table, Value, toml};

pub(super) const KEY: &str = "archive.repositories";
/// The keys of an S3 repository's configuration, and the environment variables that supply them.
const S3_VARIABLES: [(&str, &str); 4] = [
    ("region", "AWS_REGION"),
    ("endpoint", "AWS_ENDPOINT_URL"),
    ("access_key_id", "AWS_ACCESS_KEY_ID"),
    ("secret_access_key", "AWS_SECRET_ACCESS_KEY"),
];

/// The fields of an entry that locate the repository, and those that supply its encryption key.
pub(super) const LOCATION_FIELDS: [&str; 4] = ["path", "s3", "gcs", "azure"];
pub(super) const KEY_FIELDS: [&str; 3] = ["key_file", "key_variable", "key_command"];

/// What a node's repositories must match.
pub(super) struct Expected<'a> {
    /// The repositories that the cluster knows, by name.
    pub known: &'a BTreeMap<String, KnownRepository>,
    /// The system identifier of the database, if it exists.
    pub system_id: Option<String>,
    /// Whether an empty location may become a new repository, which is so only on the first node.
    pub may_initialize: bool,
}

/// Opens each repository for writing, with the agent's program and the environment of its service.
pub(super) fn check(file: &NodeFile, options: &NodeOptions, expected: &Expected<'_>) -> Result<(), Failure> {
    let repositories = file.repositories()?;
    if repositories.is_empty() || file.is_witness() {
        return Ok(());
    }
    service::check_archive_command()?;
    for directory in repositories.iter().filter_map(|it| it.path.as_deref()) {
        service::check_writable_by_service(options, directory)?;
    }
    if options.no_repository_check {
        return Ok(());
    }
    let known = expected.known.iter();
    let mut arguments: Vec<String> = known
        .map(|(name, it)| format!("--expect={name}={}", it.id))
        .collect();
    arguments.extend(expected.system_id.iter().map(|id| format!("--system-id={id}")));
    arguments.extend(expected.may_initialize.then(|| "--initialize".to_owned()));
    let (draft, _removed_on_return) = file.write_draft()?;
    service::check_repositories(file.path(), &draft, &arguments)
}

/// Describes the first repository in which another cluster owns the archive that a new cluster with this name and system
/// identifier would use. The new cluster could not archive there.
pub(super) async fn find_owned_archive(
    file: &NodeFile,
    options: &NodeOptions,
    system_id: &str,
) -> Result<Option<String>, Failure> {
    if options.no_repository_check {
        return Ok(None);
    }
    let incarnation = IncarnationKey::from_parts(file.required("cluster", "name")?, system_id);
    for config in file.repositories()? {
        let repository = Repository::open(&config).await.map_err(repository_failure)?;
        let owner = repository::owner(&repository, &incarnation).await;
        if let Some((_, owner)) = owner.map_err(repository_failure)? {
            return Ok(Some(format!(
                "archive {incarnation} in repository \"{}\" belongs to cluster {}",
                config.name, owner.cluster_id
            )));
        }
    }
    Ok(None)
}

/// Applies `--repository` and `--repository-key-file` to the entry with that location, or else to the first one. The
/// entry keeps its name, compression and retention.
pub(super) fn apply_options(entries: &mut Vec<Value>, options: &NodeOptions) -> Result<(), Failure> {
    apply(
        entries,
        options.repository.as_deref(),
        options.repository_key_file.as_deref(),
    )
}

/// Like [`apply_options`], with the values of the two options.
pub(super) fn apply(
    entries: &mut Vec<Value>,
    location: Option<&str>,
    key: Option<&Path>,
) -> Result<(), Failure> {
    let location = location.map(|location| location.trim_end_matches('/'));
    if entries.is_empty() && location.is_some() {
        entries.push(toml! { name = "main" }.into());
    }
    let matching = location.and_then(|location| {
        entries
            .iter()
            .position(|entry| location_of(entry).as_deref() == Some(location))
    });
    let Some(Value::Table(entry)) = entries.get_mut(matching.unwrap_or(0)) else {
        return Ok(());
    };
    // The cluster's credentials for a bucket stay, unless the caller has its own.
    let has_credentials = std::env::var_os("AWS_ACCESS_KEY_ID").is_some();
    let keeps_location = matching.is_some() && !has_credentials;
    if !keeps_location && let Some(location) = location {
        entry.retain(|field, _| !LOCATION_FIELDS.contains(&field));
        entry.extend(parse_location(location)?);
    }
    if let Some(path) = key {
        entry.retain(|field, _| !KEY_FIELDS.contains(&field));
        entry.insert(
            "key_file".to_owned(),
            key_file(path)?.display().to_string().into(),
        );
    }
    Ok(())
}

/// Returns the location of an entry in the form of `--repository`.
pub(super) fn location_of(entry: &Value) -> Option<String> {
    let in_bucket = |key: &str| entry.get("s3")?.get(key)?.as_str();
    let bucket = in_bucket("bucket")
        .map(|bucket| format!("s3://{bucket}/{}", in_bucket("prefix").unwrap_or_default()));
    let location = bucket.or_else(|| entry.get("path")?.as_str().map(str::to_owned))?;
    Some(location.trim_end_matches('/').to_owned())
}

/// The absolute path of a file that contains a valid key.
fn key_file(path: &Path) -> Result<PathBuf, Failure> {
    let why = match limits::read_to_string(path) {
        Ok(text) if Secret::parse(&text).is_some() => return absolute(path),
        Ok(_) => "expected 64 hexadecimal digits".to_owned(),
        Err(error) => error.to_string(),
    };
    Err(setup_error(
        format!(
            "could not read the repository key from \"{}\": {why}",
            path.display()
        ),
        "Copy the file from a node that has it. Only for a new repository, create it with \"openssl rand -hex 32\".",
    ))
}

/// Converts the value of `--repository` into the field of an entry.
fn parse_location(location: &str) -> Result<Table, Failure> {
    match location.strip_prefix("s3://") {
        Some(bucket_and_prefix) => s3_location(bucket_and_prefix),
        None => directory_location(location),
    }
}

fn directory_location(location: &str) -> Result<Table, Failure> {
    if !Path::new(location).is_absolute() || !Path::new(location).is_dir() {
        let message =
            format!("repository \"{location}\" is neither an existing directory nor an s3:// location");
        return Err(setup_error(
            message,
            "Mount the shared directory on every node, and specify its absolute path.",
        ));
    }
    Ok(toml! { path = location })
}

/// Takes the region, the endpoint and the credentials from the environment.
fn s3_location(bucket_and_prefix: &str) -> Result<Table, Failure> {
    let (bucket, prefix) = bucket_and_prefix
        .split_once('/')
        .unwrap_or((bucket_and_prefix, ""));
    let mut s3 = toml! { bucket = bucket prefix = prefix };
    if std::env::var_os("AWS_REGION").is_none() {
        return Err(setup_error(
            "an s3:// repository needs the environment variable AWS_REGION".to_owned(),
            "Set the AWS_* variables, and pass them on with \"sudo --preserve-env\".",
        ));
    }
    // `sudo` may have dropped the session token, but AWS also marks a temporary key ID with this prefix.
    let variable = |name| std::env::var(name).unwrap_or_default();
    if !variable("AWS_SESSION_TOKEN").is_empty() || variable("AWS_ACCESS_KEY_ID").starts_with("ASIA") {
        return Err(setup_error(
            "cannot store temporary AWS credentials in node.toml, because archiving would stop when they expire"
                .to_owned(),
            "Use a permanent access key, or unset AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and AWS_SESSION_TOKEN to \
             use the machine's role.",
        ));
    }
    for (key, variable) in S3_VARIABLES {
        s3.extend(std::env::var(variable).map(|value| (key.to_owned(), value.into())));
    }
    Ok(toml! { s3 = s3 })
}
