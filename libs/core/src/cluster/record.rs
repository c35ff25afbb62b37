//! The *cluster record*: everything besides the database that is needed to rebuild a cluster or to add a node to it.
//!
//! The primary's agent keeps the record current in every repository, and sends it to `pgctl join`. Its field names are a
//! stored format.
//!
//! A *repository* stores backups and archived WAL. The *feature level* is the protocol version that all agents
//! understand.

use super::outcome::{Outcome, conflict};
use super::{Applied, ClusterState, CredentialRegistry, JobKind, Member};
use crate::service::SERVICE_LEVEL;
use crate::shared_config::{SharedConfig, is_server_key};
use crate::time::WallTime;
use pg_formats::TimelineId;
use redact::Secret;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The feature level from which the cluster knows its repositories, and can import another cluster's state.
pub const RECORD_LEVEL: u64 = 4;

/// The feature level from which the cluster knows which secret each repository key can read.
pub const STORED_SECRET_LEVEL: u64 = 5;

/// A cluster's configuration at one moment.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ClusterRecord {
    pub cluster_id: String,
    /// The number of the cluster's next event. It orders the records of one cluster ID.
    pub sequence: u64,
    /// The highest reserved timeline.
    pub timeline: TimelineId,
    /// The ID of the latest backup. Each backup thus causes a record, which tests that the repository is shared.
    pub last_backup: Option<String>,
    /// The members, starting with the primary.
    pub members: Vec<Member>,
    pub state: PortableState,
    /// The shared keys of `node.toml`.
    pub config: SharedConfig,
    /// The content of the cluster secret file. It is never stored unencrypted.
    pub secret: Option<Secret>,
}

/// The replicated state that operators have set and that outlives the nodes.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PortableState {
    /// The cluster settings, including schedules, in the form of `pgctl config set`.
    pub settings: BTreeMap<String, String>,
    /// The tags that were set with `pgctl member tag`, by node name.
    pub tags: BTreeMap<String, BTreeMap<String, String>>,
    pub credentials: CredentialRegistry,
    pub repositories: BTreeMap<String, KnownRepository>,
}

/// Omits the contents, because settings can contain passwords.
impl std::fmt::Debug for PortableState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PortableState(..)")
    }
}

/// The repository that all nodes must use under one configured name.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KnownRepository {
    pub id: String,
    pub encrypted: bool,
    /// The record that the primary has stored last. A node that cannot find it uses a file-level copy of the repository,
    /// which has the same ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub latest_record: Option<RecordId>,
    /// The only cluster secret that may be stored under the repository's key.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stored_secret: Option<StoredSecret>,
}

/// A cluster secret gives access to the repository key, and that key to the records. So whoever had a replaced secret
/// could read its successor, unless the key is replaced too.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredSecret {
    /// The ID of the repository key.
    pub key: String,
    /// A hash of the secrets.
    pub fingerprint: String,
}

/// Identifies a stored cluster record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordId {
    pub number: u64,
    pub hash: String,
}

/// The state with which a cluster starts: that of an earlier cluster, or the options of `pgctl init`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct InitialState {
    pub state: PortableState,
    /// The clusters whose archives this one takes over.
    pub former_cluster_ids: Vec<String>,
    /// Whether to take a full backup as soon as possible.
    pub needs_backup: bool,
    /// The settings come from no earlier cluster, so they are part of version 0.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_new: bool,
}

impl InitialState {
    /// The file in the state directory through which `pgctl init` passes the state to the first agent.
    pub const FILE: &str = "initial-state.json";
}

impl ClusterRecord {
    /// Returns whether `other` differs at most in its sequence number.
    #[must_use]
    pub fn has_content_of(&self, other: &ClusterRecord) -> bool {
        let renumbered = ClusterRecord {
            sequence: self.sequence,
            ..other.clone()
        };
        *self == renumbered
    }

    /// Replaces the secrets in the cluster settings with placeholders.
    pub fn redact_settings(&mut self) {
        for (key, value) in &mut self.state.settings {
            *value = redact::setting(key, value);
        }
    }

    /// Removes all secrets and file contents, and hides every shared value that does not configure PostgreSQL itself.
    pub fn redact_to_server_configuration(&mut self) {
        self.secret = None;
        self.redact_settings();
        for (key, shared) in &mut self.config {
            shared.files.values_mut().for_each(|file| *file = None);
            match is_server_key(key) {
                true => redact::json(&mut shared.value),
                false => shared.value = redact::MASK.into(),
            }
        }
    }
}

impl ClusterState {
    /// Builds the record from this state, and from the parts that only an agent's files have.
    #[must_use]
    pub fn record(&self, config: SharedConfig, secret: Option<Secret>) -> ClusterRecord {
        let mut members: Vec<_> = self.members.iter().collect();
        // The primary (`holder`) comes first.
        members.sort_by_key(|(node, _)| self.holder != Some(**node));
        let mut tags = self.pending_tags.clone();
        tags.extend(
            self.tags
                .iter()
                .map(|(node, it)| (self.name_of(*node), it.clone())),
        );
        let mut repositories = self.repositories.clone();
        repositories.values_mut().for_each(|it| it.latest_record = None);
        ClusterRecord {
            last_backup: self
                .jobs
                .last_done
                .get(&JobKind::Backup)
                .map(|job| job.result_id().to_owned()),
            cluster_id: self.cluster_id.clone(),
            sequence: self.next_event,
            timeline: self.timeline,
            members: members.into_iter().map(|(_, member)| member.clone()).collect(),
            state: PortableState {
                settings: self.settings.to_map_for_level(self.level),
                tags,
                credentials: self.credentials.clone(),
                repositories,
            },
            config,
            secret,
        }
    }

    /// Applies a newer state. A setting whose secret is redacted keeps its current value. The tags of a node that is
    /// not a member take effect when a node of that name is added.
    ///
    /// # Errors
    /// A setting is invalid. Nothing is changed then.
    pub fn merge_portable(&mut self, newer: &PortableState, at: WallTime) -> Outcome {
        let invalid = |error: super::AssignError| conflict("bad-settings", error.to_string());
        let mut settings = self.settings.clone();
        for (key, _) in self.settings.postgres.named() {
            if !newer.settings.contains_key(&key) {
                settings.unassign(&key).map_err(invalid)?;
            }
        }
        for (key, value) in &newer.settings {
            if !redact::has_placeholder(value) {
                settings.assign(key, value).map_err(invalid)?;
            }
        }
        if settings != self.settings {
            self.change_settings(&settings, "recovery", at)?;
        }
        self.pending_tags.clone_from(&newer.tags);
        self.tags.clear();
        self.apply_pending_tags();
        self.credentials.merge(&newer.credentials);
        self.repositories.extend(newer.repositories.clone());
        Ok(Applied::Done)
    }

    /// Moves the tags that were kept by node name to the members that now have those names.
    pub(super) fn apply_pending_tags(&mut self) {
        for (node, member) in &self.members {
            if let Some(tags) = self.pending_tags.remove(&member.name) {
                self.tags.insert(*node, tags);
            }
        }
    }

    /// Applies `Command::Import`, which has an effect only before a cluster of one node has chosen its data directory.
    pub(super) fn import(&mut self, initial: &InitialState, at: WallTime) -> Outcome {
        if self.creator.is_some() {
            return Ok(Applied::Unchanged);
        }
        if self.members.len() != 1 {
            return Err(conflict(
                "bad-settings",
                "only a cluster of one node can import settings; to start with several members, delete this file, and \
                 list the clients in \"postgres.hba\" of node.toml",
            ));
        }
        // Work on a copy, so that an error changes nothing.
        let mut imported = self.clone();
        // The only member has proposed this command, so it supports the level.
        let needs_service_level =
            initial.is_new || !super::Settings::are_known_to_level_4(&initial.state.settings);
        let level = if needs_service_level {
            SERVICE_LEVEL
        } else {
            RECORD_LEVEL
        };
        imported.raise_level(level, self.auto_standbys, at)?;
        if initial.is_new {
            imported.assign_unless_configured(&initial.state.settings, &self.settings)?;
            imported.reschedule(&self.settings, at);
        } else {
            imported.merge_portable(&initial.state, at)?;
        }
        imported
            .former_cluster_ids
            .clone_from(&initial.former_cluster_ids);
        if initial.needs_backup {
            let why = "the cluster was restored, and the new timeline needs a base backup";
            imported.request_job(JobKind::Backup, why, at);
        }
        *self = imported;
        Ok(Applied::Done)
    }

    /// Assigns those of `values` that still have their defaults in `configured`, so that a value from `[bootstrap]` in
    /// `node.toml` takes precedence.
    fn assign_unless_configured(
        &mut self,
        values: &BTreeMap<String, String>,
        configured: &super::Settings,
    ) -> Result<(), super::Rejected> {
        let (current, defaults) = (configured.to_map(), super::Settings::default().to_map());
        for (key, value) in values {
            if current.get(key) == defaults.get(key) {
                let assigned = self.settings.assign(key, value);
                assigned.map_err(|error| conflict("bad-settings", error.to_string()))?;
            }
        }
        Ok(())
    }

    /// Applies `Command::RecordRepository`, unless the ID has changed since the proposer read it as `previous_id`.
    pub(super) fn record_repository(
        &mut self,
        name: &str,
        repository: &KnownRepository,
        previous_id: Option<&String>,
    ) -> Applied {
        let known = self.repositories.get(name);
        if known == Some(repository) || known.map(|known| &known.id) != previous_id {
            return Applied::Unchanged;
        }
        self.repositories.insert(name.to_owned(), repository.clone());
        Applied::Done
    }
}
