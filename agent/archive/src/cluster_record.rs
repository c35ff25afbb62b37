//! Keeps the cluster and its repositories informed about each other.
//!
//! Every node opens its repositories even if there is nothing to archive, and reports those that it cannot use. The
//! primary's agent also records each repository's ID in the replicated state, and stores the cluster record in it. The
//! other nodes must find that record, which proves that they share the repository.
//!
//! The *cluster record* describes the cluster's configuration. To *announce* a repository means to write its ID, and
//! that of its latest record, to the replicated state. `view.defers_to_primary` is set on the nodes that only check.
//!
//! The record for an encrypted repository also contains secrets, unless `record_secrets` considers a repository's key
//! outdated. The *fingerprint* identifies the cluster secret without revealing it. An open repository has two handles:
//! `wal` encrypts with this agent's data key, and `plain` has no such key.

use super::Archive;
use super::record_secrets::{RepositoryKey, fingerprint, forbids_secret, secret_to_announce};
use super::repositories::OpenRepository;
use agent_core::cluster::{
    ClusterRecord, ClusterState, Command, KnownRepository, RECORD_LEVEL, RecordId, STORED_SECRET_LEVEL,
};
use agent_ports::Consensus;
use repository::{IncarnationKey, has_record, store_record};
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The interval between rounds while the replicated state is unchanged and nothing fails.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Combines a burst of changes into one round.
const MIN_INTERVAL: Duration = Duration::from_millis(200);
/// How often an unchanged record is looked up, in case it was deleted or the mount was changed.
const VERIFY_INTERVAL: Duration = Duration::from_secs(60);
const TIMEOUT: Duration = Duration::from_secs(20);

/// Builds the cluster record. It may read local files.
pub trait RecordSource: Send + Sync {
    /// Returns the record for a repository. Only that for an `encrypted` one may contain secrets.
    fn for_repository(&self, state: &ClusterState, encrypted: bool) -> ClusterRecord;
}

struct Recorder {
    consensus: Arc<dyn Consensus>,
    source: Arc<dyn RecordSource>,
    /// The record that this node has stored as the primary, by repository ID.
    stored: BTreeMap<String, (ClusterRecord, RecordId)>,
    /// The announced record that this node has last found, and when, by repository ID.
    found: BTreeMap<String, (RecordId, Instant)>,
}

/// The records of one round.
struct Records {
    without_secrets: ClusterRecord,
    with_secrets: ClusterRecord,
    /// The fingerprint of the cluster secret, if there is one.
    fingerprint: Option<String>,
    /// Whether even the encrypted repositories get the record without secrets.
    withholds_secrets: bool,
}

impl Records {
    fn for_repository(&self, opened: &OpenRepository) -> &ClusterRecord {
        if opened.wal.has_key() && !self.withholds_secrets {
            &self.with_secrets
        } else {
            &self.without_secrets
        }
    }
}

/// The result of searching a repository for the announced record.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Lookup {
    /// The record exists, or none is announced.
    Found,
    Missing,
    /// The store has not answered.
    Unknown,
}

#[derive(Debug, thiserror::Error)]
enum StoreError {
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error("timed out")]
    Timeout(#[from] tokio::time::error::Elapsed),
}

/// Runs until the archive is dropped.
pub(super) async fn run(
    archive: Weak<Archive>,
    consensus: Arc<dyn Consensus>,
    source: Arc<dyn RecordSource>,
) {
    let mut states = consensus.watch();
    let mut recorder = Recorder {
        consensus,
        source,
        stored: BTreeMap::new(),
        found: BTreeMap::new(),
    };
    while let Some(archive) = archive.upgrade() {
        states.mark_unchanged();
        let is_complete = recorder.run_round(&archive).await;
        drop(archive);
        let interval = if is_complete {
            IDLE_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        let _ = tokio::time::timeout(interval, states.changed()).await;
        tokio::time::sleep(MIN_INTERVAL).await;
    }
}

/// Each record has the keys of the other repositories too, so one outdated key withholds the secrets from all.
fn withholds_secrets(
    archive: &Archive,
    state: &ClusterState,
    usable: &[OpenRepository],
    fingerprint: &str,
) -> bool {
    archive.config.repositories.iter().any(|config| {
        let known = state.repositories.get(&config.name);
        let stored = known.and_then(|known| known.stored_secret.as_ref());
        let key = match usable.iter().find(|opened| opened.plain.name() == config.name) {
            Some(opened) => opened
                .wal
                .key_id()
                .map_or(RepositoryKey::Unencrypted, RepositoryKey::Id),
            None => RepositoryKey::Unknown,
        };
        stored.is_some_and(|stored| forbids_secret(stored, &key, fingerprint))
    })
}

impl Recorder {
    /// Returns whether every step has succeeded.
    async fn run_round(&mut self, archive: &Archive) -> bool {
        // A data directory with another system identifier is about to be replaced, and must not get its own area
        // (incarnation) in the repository.
        let view = (archive.view)();
        let local_system_id = archive.source.identity().map(|(system_id, _)| system_id);
        let Some(system_id) = local_system_id.filter(|local| view.system_id == Some(*local)) else {
            return false;
        };
        let incarnation = IncarnationKey::new(&archive.config.cluster, system_id);
        let (usable, open_error) = archive.repository_set.usable(&incarnation).await;
        let Some(records) = self.build_records(archive, &usable).await else {
            return false;
        };
        let mut record_error = None;
        for opened in &usable {
            let lookup = self.find_announced_record(opened, &incarnation).await;
            if view.defers_to_primary {
                self.check_sharing(archive, opened, lookup);
            } else if let Err(error) = self
                .update_as_primary(archive, opened, lookup, &incarnation, &records)
                .await
            {
                record_error = Some(format!("repository \"{}\": {error}", opened.plain.name()));
            }
        }
        let is_complete = open_error.is_none() && record_error.is_none();
        archive.reports.send_modify(|report| {
            report.record_error = record_error;
            report.withholds_secrets = records.withholds_secrets && !view.defers_to_primary;
        });
        is_complete
    }

    /// On a node other than the primary: a repository that lacks the announced record is only a copy of the cluster's.
    fn check_sharing(&mut self, archive: &Archive, opened: &OpenRepository, lookup: Lookup) {
        if lookup != Lookup::Unknown {
            let is_copy = lookup == Lookup::Missing;
            archive.repository_set.set_is_copy(opened.plain.name(), is_copy);
        }
        // If this node becomes the primary again, it must not rely on the record that it stored before.
        self.stored.remove(opened.plain.id());
    }

    /// Stores the record if it has changed or is missing, and announces the repository even if that fails.
    async fn update_as_primary(
        &mut self,
        archive: &Archive,
        opened: &OpenRepository,
        lookup: Lookup,
        incarnation: &IncarnationKey,
        records: &Records,
    ) -> Result<(), StoreError> {
        if lookup != Lookup::Unknown {
            // The primary's repository is the cluster's by definition.
            archive.repository_set.set_is_copy(opened.plain.name(), false);
        }
        if lookup == Lookup::Missing {
            self.stored.remove(opened.plain.id());
        }
        let record = records.for_repository(opened).clone();
        let stored = self.store(opened, incarnation, record).await;
        self.announce(opened, stored.as_ref().ok(), records.fingerprint.as_deref())
            .await;
        stored.map(drop)
    }

    /// Returns `None` if the task that builds them has failed.
    async fn build_records(&self, archive: &Archive, usable: &[OpenRepository]) -> Option<Records> {
        let (state, source) = (self.consensus.state(), self.source.clone());
        let building = tokio::task::spawn_blocking({
            let state = state.clone();
            move || {
                let without_secrets = source.for_repository(&state, false);
                let with_secrets = source.for_repository(&state, true);
                (without_secrets, with_secrets)
            }
        });
        let (without_secrets, with_secrets) = building.await.ok()?;
        let fingerprint = with_secrets
            .secret
            .as_ref()
            .map(|secret| fingerprint(secret.expose()));
        let withholds_secrets = fingerprint
            .as_deref()
            .is_some_and(|it| withholds_secrets(archive, &state, usable, it));
        Some(Records {
            without_secrets,
            with_secrets,
            fingerprint,
            withholds_secrets,
        })
    }

    /// Searches the repository for the record that the primary has announced.
    async fn find_announced_record(
        &mut self,
        opened: &OpenRepository,
        incarnation: &IncarnationKey,
    ) -> Lookup {
        let (state, id) = (self.consensus.state(), opened.plain.id());
        let known = state
            .repositories
            .get(opened.plain.name())
            .filter(|known| known.id == id);
        let Some(announced) = known.and_then(|known| known.latest_record.as_ref()) else {
            return Lookup::Found;
        };
        let was_found_recently = self
            .found
            .get(id)
            .is_some_and(|(found, at)| found == announced && at.elapsed() < VERIFY_INTERVAL);
        if was_found_recently {
            return Lookup::Found;
        }
        let search = has_record(&opened.plain, incarnation, announced);
        let Ok(Ok(is_found)) = tokio::time::timeout(TIMEOUT, search).await else {
            return Lookup::Unknown;
        };
        if !is_found {
            return Lookup::Missing;
        }
        self.found
            .insert(id.to_owned(), (announced.clone(), Instant::now()));
        Lookup::Found
    }

    /// Records the repository in the replicated state, unless the cluster knows another one under its name.
    /// `state.level` is the feature level, which shows what all agents can apply.
    async fn announce(
        &self,
        opened: &OpenRepository,
        latest_record: Option<&RecordId>,
        fingerprint: Option<&str>,
    ) {
        let (state, name) = (self.consensus.state(), opened.plain.name());
        let known = state.repositories.get(name);
        let key = opened.wal.key_id().filter(|_| state.level >= STORED_SECRET_LEVEL);
        let previous = known.and_then(|known| known.stored_secret.as_ref());
        let repository = KnownRepository {
            stored_secret: key.and_then(|key| secret_to_announce(previous, key, fingerprint)),
            id: opened.plain.id().to_owned(),
            encrypted: opened.plain.has_key(),
            latest_record: latest_record.cloned(),
        };
        if state.level < RECORD_LEVEL {
            return;
        }
        if let Some(known) = known {
            let is_unchanged = *known == repository;
            if is_unchanged || !opened.plain.is_or_replaces(&known.id) {
                return;
            }
        }
        let command = Command::RecordRepository {
            name: name.to_owned(),
            repository,
            previous_id: known.map(|known| known.id.clone()),
        };
        if let Err(error) = self.consensus.propose(command, RETRY_INTERVAL).await {
            tracing::debug!(%error, repository = name, "could not record the repository's ID; retrying");
        }
    }

    /// Writes `record` to the repository, unless this node has already stored the same content. Returns its ID.
    async fn store(
        &mut self,
        opened: &OpenRepository,
        incarnation: &IncarnationKey,
        record: ClusterRecord,
    ) -> Result<RecordId, StoreError> {
        // Remove the entry first, because a write can take effect although it reports a failure.
        let id = match self.stored.remove(opened.wal.id()) {
            Some((stored, id)) if stored.has_content_of(&record) => id,
            _ => tokio::time::timeout(TIMEOUT, store_record(&opened.wal, incarnation, &record)).await??,
        };
        self.stored
            .insert(opened.wal.id().to_owned(), (record, id.clone()));
        Ok(id)
    }
}
