//! Checks that a restored server may replay `CREATE TABLESPACE`.
//!
//! Replay uses the original location, whatever that contains. On the source's host, it would overwrite the source's
//! files.

use super::{PG_TBLSPC, is_set_aside};
use crate::error::TablespaceError;
use std::fs;
use std::path::{Path, PathBuf};

/// Checks that a server on the data directory `data` may replay the creation of a tablespace. Replay uses the location
/// regardless of its content. A temporary restore, such as a test restore, may create none outside its directory.
pub(crate) fn check_replayed_creation(
    data: &Path,
    oid: u32,
    location: &Path,
    is_temporary: bool,
) -> Result<(), TablespaceError> {
    let link = data.join(PG_TBLSPC).join(oid.to_string());
    check_creation(fs::read_link(link).ok(), oid, location, is_temporary)
}

/// Like `check_replayed_creation`, for a data directory that has the tablespace at `restored`, if at all.
pub(in crate::restore) fn check_creation(
    restored: Option<PathBuf>,
    oid: u32,
    location: &Path,
    is_temporary: bool,
) -> Result<(), TablespaceError> {
    let location = location.to_owned();
    match restored {
        // The creation was already replayed, or the tablespace was restored to that location.
        Some(to) if to == location => return Ok(()),
        Some(restored) => {
            return Err(TablespaceError::ReplayRemapped {
                oid,
                location,
                restored,
            });
        }
        None => {}
    }
    if is_temporary {
        return Err(TablespaceError::ReplayOutsideTemporary { oid, location });
    }
    match first_server_directory(&location) {
        Some(entry) => Err(TablespaceError::ReplayOverwrites { oid, location, entry }),
        None => Ok(()),
    }
}

/// Returns the name of a server's `PG_...` directory in `location`. An unreadable location has none.
fn first_server_directory(location: &Path) -> Option<String> {
    let entries = fs::read_dir(location).ok()?.flatten();
    let mut names = entries.map(|entry| entry.file_name().display().to_string());
    names.find(|name| name.starts_with("PG_") && !is_set_aside(name))
}
