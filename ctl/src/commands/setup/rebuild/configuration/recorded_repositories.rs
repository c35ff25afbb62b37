//! Gives a cluster that replaces a lost one the repositories that the lost cluster used.
//!
//! They are listed in the *cluster record*, the copy of a cluster's configuration that its agents store in each
//! repository. The *source* is the repository given with `--from-repository`. An *entry* is one element of
//! `[[archive.repositories]]` in `node.toml`.

use super::super::source::{Source, UNNAMED};
use super::Configuration;
use crate::commands::restore::recovered_copy::TargetArgs;
use crate::commands::setup::repositories::{self, KEY_FIELDS, LOCATION_FIELDS};
use crate::commands::setup::{absolute, private_file, shared};
use crate::failure::Failure;
use agent_core::cluster::{ClusterRecord, KnownRepository};
use agent_core::shared_config::SharedConfig;
use pg_formats::TimelineId;
use redact::has_placeholder;
use repository::{Repository, RepositoryConfig};
use toml::Value;

/// How much of the archive the restore replays.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum RestoreExtent {
    /// The operator expects every commit, so no other repository may have newer WAL.
    EndOfArchive,
    Target,
}

impl RestoreExtent {
    pub(super) fn of(target: &TargetArgs) -> RestoreExtent {
        match target.is_end() {
            true => RestoreExtent::EndOfArchive,
            false => RestoreExtent::Target,
        }
    }
}

impl Configuration {
    /// Configures the source repository under its former name, and the cluster's other repositories if they can be
    /// opened. An unusable one would stop all archiving.
    pub(super) async fn add_repositories(
        &mut self,
        source: &Source,
        extent: RestoreExtent,
    ) -> Result<(), Failure> {
        let record = source.record().cloned().unwrap_or_default();
        let mut others = recorded_entries(&record);
        let former = self
            .take_former_entry(source, &record, &mut others, extent)
            .await?;
        let own = self.source_entry(source, former)?;
        self.record_repository(&own, &source.opened.repository);

        let mut usable = vec![own];
        for entry in others {
            match self.open_other(source, &record, &entry).await {
                Ok(repository) => {
                    self.check_and_merge(source, &repository, extent).await?;
                    self.record_repository(&entry, &repository);
                    usable.push(entry);
                }
                Err(failure) => {
                    self.omit_unusable(source, &entry, failure.message(), extent)
                        .await?
                }
            }
        }
        self.file.set(repositories::KEY, usable.into());

        // The new agent takes the archive over from these clusters.
        let former_ids = source
            .owner
            .iter()
            .chain(source.record().map(|record| &record.cluster_id));
        self.selection.initial.former_cluster_ids = former_ids.cloned().collect();
        Ok(())
    }

    /// Removes and returns the one of `entries` whose place the source takes. Returns `None` if there are no entries.
    async fn take_former_entry(
        &mut self,
        source: &Source,
        record: &ClusterRecord,
        entries: &mut Vec<Value>,
        extent: RestoreExtent,
    ) -> Result<Option<Value>, Failure> {
        if entries.is_empty() {
            if source.entry.get("retention").is_none() {
                self.selection.omit(
                    "the repository's name and retention",
                    "they are not stored; no backup expires",
                );
            }
            return Ok(None);
        }
        let is_source = |entry: &Value| recorded_id(record, entry) == Some(source.opened.repository.id());
        if let Some(position) = entries.iter().position(is_source) {
            return Ok(Some(entries.remove(position)));
        }
        // A source that the cluster did not know is a copy, which takes the place of the first repository. The original
        // may still exist, and have more WAL.
        let former = entries.remove(0);
        if let Some(original) = open_directory(&former, source).await {
            self.check_and_merge(source, &original, extent).await?;
        }
        Ok(Some(former))
    }

    /// Lists the repository of `entry` as not restored. If it is a readable directory, it is still checked for newer
    /// WAL.
    async fn omit_unusable(
        &mut self,
        source: &Source,
        entry: &Value,
        mut reason: String,
        extent: RestoreExtent,
    ) -> Result<(), Failure> {
        match open_directory(entry, source).await {
            Some(repository) => self.check_and_merge(source, &repository, extent).await?,
            None => reason += "; it was not checked for newer WAL",
        }
        self.selection
            .omit(format!("repository \"{}\"", name_of(entry)), reason);
        Ok(())
    }

    /// Fails if a restore to the end of the archive would miss WAL that `other` has. Otherwise merges its highest
    /// timeline and its revoked credentials into the configuration, and notes if only it has the latest settings.
    async fn check_and_merge(
        &mut self,
        source: &Source,
        other: &Repository,
        extent: RestoreExtent,
    ) -> Result<(), Failure> {
        let (incarnation, name) = (&source.opened.incarnation_key, other.name());
        let read = tokio::try_join!(
            repository::inventory(other, incarnation),
            repository::latest_record(other, incarnation)
        );
        let (archived, record) = match read {
            Ok((archived, latest)) => (archived, latest.record.unwrap_or_default()),
            Err(error) => {
                self.selection.omit(
                    format!("any newer WAL in repository \"{name}\""),
                    error.to_string(),
                );
                return Ok(());
            }
        };
        let last_segment = archived.written_ms.keys().max().copied();
        if extent == RestoreExtent::EndOfArchive && last_segment > source.last_segment {
            return Err(Failure::Refused {
                id: "repository-ahead".to_owned(),
                message: format!("the cluster's repository \"{name}\" has newer WAL than the specified one"),
                hint: "Restore from that repository. To lose those commits, specify a recovery target."
                    .to_owned(),
            });
        }
        let timelines = archived.histories.keys().chain([&record.timeline]);
        self.highest_timeline = timelines.copied().fold(self.highest_timeline, TimelineId::max);
        self.selection
            .initial
            .state
            .credentials
            .merge(&record.state.credentials);
        // `sequence` numbers the versions of the cluster record.
        let is_outdated = |own: &ClusterRecord| {
            own.sequence < record.sequence && own.state.settings != record.state.settings
        };
        if source.record().is_some_and(is_outdated) {
            self.selection.omit(
                "the latest changes of the settings",
                format!("only repository \"{name}\" has them"),
            );
        }
        Ok(())
    }

    /// Installs the files that `entry` names, and opens its repository.
    async fn open_other(
        &mut self,
        source: &Source,
        record: &ClusterRecord,
        entry: &Value,
    ) -> Result<Repository, Failure> {
        // Only an encrypted record is authentic. In any other, placeholders also stand for the secrets.
        let is_usable = source.latest.is_authenticated && !has_placeholder(&entry.to_string());
        let mut only_entry = match record.config.get(repositories::KEY) {
            Some(stored) if is_usable => stored.clone(),
            _ => {
                return Err(Failure::local(
                    "its secrets or its authenticity require an encrypted repository",
                ));
            }
        };
        only_entry.value = serde_json::json!([entry]);
        let shared_keys = SharedConfig::from([(repositories::KEY.to_owned(), only_entry)]);
        // Applying the entry to a copy of the node's file writes the files that it names, and parses it.
        let mut trial = self.file.clone();
        let new_files = shared::apply(&mut trial, &shared_keys, &self.options)?;
        let config = trial
            .repositories()?
            .pop()
            .ok_or_else(|| Failure::local("its entry is invalid"))?;
        let repository = Repository::open(&config)
            .await
            .map_err(|error| Failure::local(error.to_string()))?;
        if !recorded_id(record, entry).is_some_and(|id| repository.is_or_replaces(id)) {
            return Err(Failure::local("its location holds another repository"));
        }
        self.new_files.extend(new_files);
        Ok(repository)
    }

    /// Combines the given location and key with the `former` name, compression and retention. The key file is copied
    /// next to `node.toml`, because the given one may be temporary.
    fn source_entry(&mut self, source: &Source, former: Option<Value>) -> Result<Value, Failure> {
        let mut entry = source.entry.as_table().cloned().unwrap_or_default();
        let mut former = former
            .as_ref()
            .and_then(Value::as_table)
            .cloned()
            .unwrap_or_default();
        former.retain(|field, _| !LOCATION_FIELDS.contains(&field) && !KEY_FIELDS.contains(&field));
        if name_of(&source.entry) == UNNAMED {
            entry.insert("name".to_owned(), "main".into());
        }
        entry.extend(former);
        let copy = absolute(&self.file.path().with_file_name("repository.key"))?;
        if let Some(given) = &source.opened.config.key_file
            && given.parent() != copy.parent()
        {
            let key = limits::read_to_string(given).map_err(|error| {
                Failure::local(format!("could not read file \"{}\": {error}", given.display()))
            })?;
            if limits::read_to_string(&copy).ok().as_ref() != Some(&key) {
                self.new_files.push(private_file(&copy, &key, 0o600)?);
            }
            entry.insert("key_file".to_owned(), copy.display().to_string().into());
        }
        Ok(entry.into())
    }

    fn record_repository(&mut self, entry: &Value, repository: &Repository) {
        let known = KnownRepository {
            stored_secret: None,
            id: repository.id().to_owned(),
            encrypted: repository.has_key(),
            latest_record: None,
        };
        self.selection
            .initial
            .state
            .repositories
            .insert(name_of(entry).to_owned(), known);
    }
}

fn recorded_entries(record: &ClusterRecord) -> Vec<Value> {
    let stored = record.config.get(repositories::KEY);
    let entries = stored.and_then(|it| it.value.as_array()).into_iter().flatten();
    entries.filter_map(|entry| Value::try_from(entry).ok()).collect()
}

/// Returns the ID of the repository that the cluster knew under the name of `entry`.
fn recorded_id<'a>(record: &'a ClusterRecord, entry: &Value) -> Option<&'a str> {
    Some(record.state.repositories.get(name_of(entry))?.id.as_str())
}

/// Opens the directory of `entry` for reading, with the source's key. It uses nothing else of the entry, which may be
/// forged.
async fn open_directory(entry: &Value, source: &Source) -> Option<Repository> {
    let config = RepositoryConfig {
        key_file: source.opened.config.key_file.clone(),
        ..RepositoryConfig::directory(name_of(entry), entry.get("path")?.as_str()?)
    };
    Repository::open(&config).await.ok()
}

fn name_of(entry: &Value) -> &str {
    entry.get("name").and_then(Value::as_str).unwrap_or_default()
}
