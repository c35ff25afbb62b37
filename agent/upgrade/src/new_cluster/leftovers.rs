//! Finds and removes the files that aborted upgrades have left on this node.

use super::error::NewAgentError;
use super::new_agent::OWNER_FILE;
use agent_postgres::external_wal_dir;
use std::io;
use std::path::Path;

/// Returns the major version and owning upgrade ID of each new state directory in `state_dir`.
pub(super) fn upgrade_state_dirs(state_dir: &Path) -> Vec<(u32, String)> {
    let entries = std::fs::read_dir(state_dir).into_iter().flatten().flatten();
    let read = |entry: std::fs::DirEntry| {
        let id = std::fs::read_to_string(entry.path().join(OWNER_FILE)).ok()?;
        Some((entry.file_name().to_str()?.parse().ok()?, id))
    };
    entries.filter_map(read).collect()
}

/// Removes the data directory and its siblings named `NAME.*`. Returns whether anything was removed.
pub(super) async fn remove_with_siblings(data_dir: &Path) -> Result<bool, NewAgentError> {
    let failed = |error| NewAgentError::file(data_dir, error);
    let name = format!("{}.", data_dir.file_name().unwrap_or_default().to_string_lossy());
    let mut siblings = match tokio::fs::read_dir(data_dir.parent().unwrap_or(data_dir)).await {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(false),
        siblings => siblings.map_err(failed)?,
    };
    let mut removed = false;
    while let Some(entry) = siblings.next_entry().await.map_err(failed)? {
        if entry.file_name().to_string_lossy().starts_with(&name) {
            removed |= remove_path(&entry.path()).await?;
        }
    }
    Ok(remove_path(data_dir).await? | removed)
}

/// Removes a file or directory, including a data directory's external `pg_wal`. Returns whether it existed.
async fn remove_path(path: &Path) -> Result<bool, NewAgentError> {
    if let Some(wal) = external_wal_dir(path) {
        Box::pin(remove_path(&wal)).await?;
    }
    let target = path.to_owned();
    let removing = tokio::task::spawn_blocking(move || match target.symlink_metadata() {
        Ok(found) if found.is_dir() => os_account::managed::remove_dir_all(&target),
        Ok(_) => os_account::managed::remove_file(&target),
        Err(error) => Err(error),
    });
    was_removed(path, removing.await?)
}

/// Converts the result of a removal into whether `path` existed. A missing path is not an error.
pub(super) fn was_removed(path: &Path, removed: io::Result<()>) -> Result<bool, NewAgentError> {
    match removed {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(NewAgentError::file(path, error)),
    }
}
