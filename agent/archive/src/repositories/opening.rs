//! One attempt to open a repository for writing, with the checks that it is the right one and belongs to this cluster.
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier. A repository's
//! ID is recorded twice: by the cluster in its replicated state (`view.repositories`), and by each node that has used
//! it.

use super::{OpenContext, OpenRepository};
use crate::cluster_view::ArchiveView;
use agent_ports::wall_time::stamp;
use repository::{Error, IncarnationKey, Owner, Repository, RepositoryConfig};

/// Opens a repository for writing, checks its ID and encryption key, and claims the incarnation for this cluster.
pub(super) async fn try_open(
    config: &RepositoryConfig,
    context: &OpenContext,
    incarnation: &IncarnationKey,
) -> Result<OpenRepository, Error> {
    let name = &config.name;
    let view = (context.view)();
    // `remove` changes only a copy of the list.
    let recorded_id = context.ids.all()?.remove(name);
    // Archiving, fetching and the status must not wait for one repository. Jobs ask for longer retries.
    let plain = open_expected(config, &view, recorded_id.as_deref())
        .await?
        .with_brief_retries();
    if recorded_id.as_deref() != Some(plain.id()) {
        // This is the first use of the repository, or it replaces a lost one.
        context.ids.add(name, plain.id())?;
    }
    // Claim the incarnation (the area for this cluster name and system identifier) before writing anything. This
    // rejects a copy of this cluster that was bootstrapped under the same name.
    let owner = Owner {
        cluster_id: view.cluster_id,
        at_ms: i64::try_from(stamp().0).unwrap_or(i64::MAX),
    };
    plain.check_key(incarnation).await?;
    take_over_from_former_cluster(&plain, incarnation, &view.former_cluster_ids, &owner).await?;
    let plain = plain.owned_by(incarnation, &owner).await?;
    let wal = plain.with_wal_data_key(incarnation).await?;
    tracing::info!(repository = name, id = plain.id(), "opened repository");
    Ok(OpenRepository {
        wal,
        plain,
        incarnation: incarnation.clone(),
    })
}

/// A cluster that was rebuilt after a disaster has a new ID, but continues the archive of the cluster that it replaces.
/// Transfers the incarnation to `new_owner` if such a former cluster still owns it.
async fn take_over_from_former_cluster(
    plain: &Repository,
    incarnation: &IncarnationKey,
    former_cluster_ids: &[String],
    new_owner: &Owner,
) -> Result<(), Error> {
    if !former_cluster_ids.is_empty()
        && let Some((_, current)) = repository::owner(plain, incarnation).await?
        && former_cluster_ids.contains(&current.cluster_id)
    {
        repository::take_over(plain, incarnation, new_owner).await?;
    }
    Ok(())
}

/// Opens the repository that the cluster knows under the configured name. Only the primary initializes a new one, so
/// that a directory that is not shared cannot become a second repository.
///
/// A node that has used another repository before (`recorded_id`) keeps archiving into that one until the cluster's
/// appears in its place, and reports the difference. Refusing it would fill the node's disk.
async fn open_expected(
    config: &RepositoryConfig,
    view: &ArchiveView,
    recorded_id: Option<&str>,
) -> Result<Repository, Error> {
    let Some(known) = view.repositories.get(&config.name) else {
        // The cluster has not recorded this repository yet, and `open_to_write` would initialize a missing one.
        if view.defers_to_primary && recorded_id.is_none() {
            require_initialized(config).await?;
        }
        return Repository::open_to_write(config, recorded_id).await;
    };
    match Repository::open_to_write(config, Some(&known.id)).await {
        Err(error @ Error::WrongRepository { .. }) if recorded_id.is_some_and(|id| id != known.id) => {
            Repository::open_to_write(config, recorded_id)
                .await
                .map_err(|_| error)
        }
        opened => opened,
    }
}

/// Fails unless the repository exists. Opening it for reading creates nothing.
async fn require_initialized(config: &RepositoryConfig) -> Result<(), Error> {
    Repository::open(config).await.map(drop)
}
