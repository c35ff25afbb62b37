//! The one check that a standby can be reinitialized, for `pgctl reinit`, its dry run and the agent's own decision. It
//! changes nothing, and runs before the server is stopped.
//!
//! To *reinitialize* a standby is to replace its data directory with a new copy. `CopySources` lists where that can
//! come from, in order of preference: a backup, another standby, and the *upstream*, from which the standby streams. In
//! a standby cluster, the upstream can be `outside`, in another cluster. Each server is paired with its description.

use super::copy::cached_backup;
use super::error::{PerformError, ReinitError};
use super::node::{ManagedServer, Node};
use super::node_loop::view;
use agent_core::cluster::ClusterState;
use agent_core::restorable_backup::RestorableBackup;
use agent_core::site_handover::has_only_standbys;
use agent_core::view::Upstream;
use agent_decide::node::{CopySources, copy_sources};
use agent_ports::ReinitPlan;
use agent_postgres::{InspectedSource, Instance, PgError};
use std::time::Duration;

/// A repository that takes longer counts as having no backup. The standby follows no new primary during the check.
const BACKUP_SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks every precondition of a new copy, and returns what it would replace.
pub(super) async fn check_reinit(
    node: &Node,
    server: &ManagedServer,
    delete_old_data: bool,
) -> Result<ReinitPlan, PerformError> {
    let instance = &server.instance;
    instance.data_directory().check_local_replacement().await?;
    let backup = newest_backup(node, instance).await;
    let mut sources = current_sources(node, server, backup)?;
    // Whatever the copy is made from, the standby must then stream from this server.
    let upstream = inspect_upstream(instance, &mut sources).await?;
    if sources.upstream.1.outside {
        reject_source_without_primary(node, instance).await?;
    }
    let reuses_data = !delete_old_data && instance.data_directory().is_worth_reusing().await;
    let source = choose_source(node, instance, &sources, &upstream, reuses_data).await?;
    let content = upstream.content().await?;
    let old = instance
        .data_directory()
        .check_room_for(content, delete_old_data)
        .await?;
    if delete_old_data && old.data_dir.is_some() {
        check_safe_to_delete(node, server, &sources.upstream.1).await?;
    }
    Ok(ReinitPlan { old, source })
}

/// Fails if the source cluster responds only with standbys, because the standby leader can copy only a primary.
async fn reject_source_without_primary(node: &Node, instance: &Instance) -> Result<(), PerformError> {
    let state = node.consensus.state();
    let Some(following) = &state.following else {
        return Ok(());
    };
    let probed = Box::pin(instance.remote_servers().probe_site(&following.site)).await;
    match has_only_standbys(&probed) {
        true => Err(PerformError::NoSourcePrimary),
        false => Ok(()),
    }
}

/// Inspects the first upstream that responds, and makes it that of `sources`. Otherwise returns the first error.
async fn inspect_upstream(
    instance: &Instance,
    sources: &mut CopySources,
) -> Result<InspectedSource, PgError> {
    let servers = instance.remote_servers();
    let first = servers.inspect_copy_source(&sources.upstream.1).await;
    if first.is_err() {
        for other in &sources.other_upstreams {
            if let Ok(inspected) = servers.inspect_copy_source(&other.1).await {
                sources.upstream = other.clone();
                return Ok(inspected);
            }
        }
    }
    first
}

/// Checks that a standby from the backup `id` could replay the WAL that follows it.
pub(super) async fn check_backup(node: &Node, server: &ManagedServer, id: &str) -> Result<(), PerformError> {
    let backup = newest_backup(node, &server.instance)
        .await
        .filter(|it| it.id == id);
    let oids = backup.map(|it| it.tablespaces).unwrap_or_default();
    let primary = current_upstream(node, server)?;
    check_tablespaces(node, &server.instance, id, oids, &primary).await
}

/// Checks the tablespaces whose creation a standby from the backup `id` would replay. The backup contains `oids`.
async fn check_tablespaces(
    node: &Node,
    instance: &Instance,
    id: &str,
    mut oids: Vec<u32>,
    primary: &Upstream,
) -> Result<(), PerformError> {
    let servers = instance.remote_servers();
    let archive = node.restores.get().zip(node.consensus.state().system_id);
    // Replay would undo the mapping even of a tablespace that the backup contains.
    if let Some((restores, system_id)) = archive.filter(|_| servers.maps_tablespaces()) {
        oids = restores
            .established_tablespaces(system_id, id.to_owned())
            .await
            .map_err(PerformError::Restore)?;
    }
    Ok(servers.check_tablespaces_of_backup(id, &oids, primary).await?)
}

/// Checks that a copy of the standby `from` could replay the tablespaces of the primary. A copy of the upstream itself
/// is not checked, because there is no other source to fall back on.
pub(super) async fn check_server(
    node: &Node,
    server: &ManagedServer,
    from: &Upstream,
) -> Result<(), PerformError> {
    if from.outside {
        return Ok(());
    }
    let primary = current_upstream(node, server)?;
    if (&primary.host, primary.port) == (&from.host, from.port) {
        return Ok(());
    }
    Ok(server
        .instance
        .remote_servers()
        .check_tablespaces_of_standby(from, &primary)
        .await?)
}

/// Returns the newest backup. A search that fails or times out counts as finding none.
async fn newest_backup(node: &Node, instance: &Instance) -> Option<RestorableBackup> {
    if let Some(cached) = cached_backup(node, node.clock.now()) {
        return cached;
    }
    let system_id = node.consensus.state().system_id?;
    let search = node
        .restores
        .get()?
        .newest(system_id, instance.version_num() / 10_000);
    tokio::time::timeout(BACKUP_SEARCH_TIMEOUT, search)
        .await
        .ok()?
        .ok()?
}

fn current_upstream(node: &Node, server: &ManagedServer) -> Result<Upstream, ReinitError> {
    let (_description, upstream) = current_sources(node, server, None)?.upstream;
    Ok(upstream)
}

/// Returns the sources that the agent would try now, given that `backup` is the newest backup.
fn current_sources(
    node: &Node,
    server: &ManagedServer,
    backup: Option<RestorableBackup>,
) -> Result<CopySources, ReinitError> {
    let pg = node.observed.borrow().as_ref().map(|(_, pg)| pg.as_ref().clone());
    let state = node.consensus.state();
    let conf = server
        .operation_lock
        .try_lock()
        .ok()
        .and_then(|applied| applied.conf.clone());
    let mut view = view(node, &state, pg.ok_or(ReinitError::NotObserved)?, conf);
    view.backup = Some(backup);
    copy_sources(&view).ok_or(ReinitError::NoPrimary)
}

/// Describes the first source that can serve the copy. The agent tries them in the same order.
async fn choose_source(
    node: &Node,
    instance: &Instance,
    sources: &CopySources,
    upstream: &InspectedSource,
    reuses_data: bool,
) -> Result<String, PgError> {
    // The differences from old data are fetched with SQL, which takes no WAL sender or slot.
    let require_capacity = |source: &InspectedSource| match reuses_data {
        true => Ok(()),
        false => source.require_capacity(),
    };
    let servers = instance.remote_servers();
    let (primary_description, primary) = &sources.upstream;
    if let Some(backup) = &sources.backup {
        let check = check_tablespaces(node, instance, &backup.id, backup.tablespaces.clone(), primary);
        match tokio::time::timeout(BACKUP_SEARCH_TIMEOUT, Box::pin(check)).await {
            Ok(Ok(())) => return Ok(format!("backup \"{}\"", backup.id)),
            Ok(Err(error)) => tracing::info!(%error, "cannot restore a backup"),
            Err(_) => tracing::info!("could not check the tablespaces of the backup in time"),
        }
    }
    if let Some((description, standby)) = &sources.standby {
        let check = async {
            require_capacity(&servers.inspect_copy_source(standby).await?)?;
            servers.check_tablespaces_of_standby(standby, primary).await
        };
        match check.await {
            Ok(()) => return Ok(description.clone()),
            Err(error) => tracing::info!(%error, "cannot copy {description}"),
        }
    }
    require_capacity(upstream)?;
    Ok(primary_description.clone())
}

/// Returns whether the data is known to have no WAL that the current primary lacks.
fn follows_current_primary(node: &Node, state: &ClusterState) -> bool {
    // `pg.diverged` marks data written by a primary that the cluster had not chosen.
    let is_unmarked = node
        .observed
        .borrow()
        .as_ref()
        .is_some_and(|(_, pg)| pg.diverged.is_none());
    // An epoch is the numbered period of one primary. `lineage` is the epoch whose primary the data is known to follow,
    // and `diverged` the one from whose primary it has diverged.
    let driver_state = node.lock_state();
    let memory = &driver_state.memory;
    is_unmarked && memory.lineage == Some(state.epoch) && memory.diverged != Some(state.epoch)
}

/// Checks that the primary has every commit of this node, and that another standby has them too if there is one.
pub(super) async fn check_safe_to_delete(
    node: &Node,
    server: &ManagedServer,
    source: &Upstream,
) -> Result<(), PerformError> {
    let state = node.consensus.state();
    // An interrupted rewind has saved the diverged WAL before it changed any file.
    let is_expendable = follows_current_primary(node, &state) || server.instance.rewinder().half_rewound();
    if !is_expendable {
        return Err(ReinitError::Diverged.into());
    }
    let other_standby_slots: Vec<String> = state
        .data_members()
        .filter(|(id, _)| *id != node.id() && Some(*id) != state.holder)
        .map(|(id, _)| state.slot_name(id))
        .collect();
    // A source in another cluster (`outside`) never counts as replicated.
    if source.outside
        || !server
            .instance
            .remote_servers()
            .source_is_replicated(source, state.timeline, &other_standby_slots)
            .await?
    {
        return Err(ReinitError::NotReplicated.into());
    }
    Ok(())
}
