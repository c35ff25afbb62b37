//! Opens the configured repositories lazily, and retries after failures. An unresponsive repository does not delay the
//! others.
//!
//! Each repository has a `RepositorySlot`, which caches its open handle or its last error. A caller either takes the
//! repositories that work (`usable`), or needs all of them (`open_all`).
//!
//! A repository is opened for an `incarnation`: the part of it that belongs to one cluster name and system identifier.

mod opening;
mod slot;

use crate::ArchiveConfig;
use crate::cluster_view::ArchiveView;
use crate::repository_ids::RepositoryIds;
use futures::future::join_all;
use repository::{Error, IncarnationKey, Repository, RepositoryConfig};
use slot::RepositorySlot;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long a caller that can use any repository waits for one to open. Opening continues in the background.
const OPEN_ANY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a caller that needs all repositories waits.
const OPEN_ALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The configured repositories of this node.
pub(super) struct RepositorySet {
    slots: Vec<Arc<RepositorySlot>>,
    context: Arc<OpenContext>,
}

/// The repository IDs that this node expects, and the view that provides the cluster's ID.
struct OpenContext {
    ids: RepositoryIds,
    view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
}

#[derive(Clone)]
pub(super) struct OpenRepository {
    /// A handle that encrypts with this agent's WAL data key, if the repository is encrypted.
    pub wal: Repository,
    /// A handle without the WAL data key, for everything except writing WAL.
    pub plain: Repository,
    /// The cluster name and system identifier for which the repository was opened.
    incarnation: IncarnationKey,
}

/// The status of one configured repository.
pub(super) struct RepositoryRow {
    pub name: String,
    /// Empty if it is not known yet.
    pub id: String,
    /// Empty if the repository is usable.
    pub error: String,
}

impl RepositorySet {
    pub(super) fn new(
        config: &ArchiveConfig,
        view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    ) -> RepositorySet {
        let slots = config.repositories.iter().map(RepositorySlot::new);
        RepositorySet {
            slots: slots.collect(),
            context: Arc::new(OpenContext {
                ids: RepositoryIds::new(&config.state_dir),
                view,
            }),
        }
    }

    /// Returns the number of configured repositories.
    pub(super) fn count(&self) -> usize {
        self.slots.len()
    }

    /// Returns the configuration of the repository `name`.
    pub(super) fn config(&self, name: &str) -> Option<&RepositoryConfig> {
        let mut configs = self.slots.iter().map(|slot| &slot.config);
        configs.find(|config| config.name == name)
    }

    /// Returns the usable repositories, and the error of an unusable one, if any.
    pub(super) async fn usable(&self, incarnation: &IncarnationKey) -> (Vec<OpenRepository>, Option<Error>) {
        self.usable_without(incarnation, &BTreeSet::new()).await
    }

    /// Like `usable`, but the `plain` handles retry for longer, so that a job survives throttling by the store.
    pub(super) async fn usable_for_job(
        &self,
        incarnation: &IncarnationKey,
    ) -> (Vec<OpenRepository>, Option<Error>) {
        let (mut usable, last_error) = self.usable(incarnation).await;
        for opened in &mut usable {
            opened.plain = opened.plain.with_default_retries();
        }
        (usable, last_error)
    }

    /// Like `usable`, but skips the repositories named in `excluded`.
    pub(super) async fn usable_without(
        &self,
        incarnation: &IncarnationKey,
        excluded: &BTreeSet<String>,
    ) -> (Vec<OpenRepository>, Option<Error>) {
        let wanted = self
            .slots
            .iter()
            .filter(|slot| !excluded.contains(&slot.config.name));
        let opening =
            join_all(wanted.map(|slot| slot.open(incarnation, &self.context, OPEN_ANY_TIMEOUT))).await;
        let (mut usable, mut last_error) = (Vec::new(), None);
        for opened in opening {
            match opened {
                Ok(opened) => usable.push(opened),
                Err(error) => last_error = Some(error),
            }
        }
        (usable, last_error)
    }

    /// Returns all repositories. Fails if any is unavailable.
    pub(super) async fn open_all(&self, incarnation: &IncarnationKey) -> Result<Vec<Repository>, Error> {
        let opening = self
            .slots
            .iter()
            .map(|slot| slot.open(incarnation, &self.context, OPEN_ALL_TIMEOUT));
        let opened = join_all(opening).await.into_iter();
        opened
            .map(|opened| Ok(opened?.plain.with_default_retries()))
            .collect()
    }

    /// Whether the current encryption key of a repository is missing on this node.
    pub(super) fn lacks_key(&self) -> bool {
        self.slots.iter().any(|slot| slot.lacks_key())
    }

    /// Returns the status of each repository.
    pub(super) fn rows(&self) -> Vec<RepositoryRow> {
        // An error reading the IDs is reported for each repository when it is opened.
        let ids = self.context.ids.all().unwrap_or_default();
        let view = (self.context.view)();
        let rows = self.slots.iter().map(|slot| {
            let name = &slot.config.name;
            let id = ids
                .get(name)
                .or(view.repositories.get(name).map(|known| &known.id));
            RepositoryRow {
                name: name.clone(),
                id: id.cloned().unwrap_or_default(),
                error: slot.error(&view).unwrap_or_default(),
            }
        });
        rows.collect()
    }

    /// Records whether the repository `name` is only a copy of the one that the primary writes to.
    pub(super) fn set_is_copy(&self, name: &str, is_copy: bool) {
        for slot in self.slots.iter().filter(|slot| slot.config.name == name) {
            slot.set_is_copy(is_copy);
        }
    }

    /// Fails if this node does not share a repository with the primary, so that no other node would see its backups.
    pub(super) fn check_shared(&self) -> Result<(), Error> {
        let view = (self.context.view)();
        self.slots
            .iter()
            .find_map(|slot| slot.not_shared(&view))
            .map_or(Ok(()), Err)
    }

    /// Describes each repository that cannot be opened, or that is not the cluster's.
    pub(super) fn errors(&self) -> Vec<String> {
        let view = (self.context.view)();
        self.slots.iter().filter_map(|slot| slot.error(&view)).collect()
    }
}
