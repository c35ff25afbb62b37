//! Chooses the tablespace locations for `pgctl restore`, and checks the free disk space.
//!
//! The released error IDs `no-place` and `no-room` mean "unusable location" and "not enough disk space".

use super::files::is_over_existing;
use super::planning::PreparedPlan;
use crate::failure::Failure;
use crate::output::bytes;
use crate::repositories::repository_failure;
use repository::{
    Destination, FileSystemSpace, RestoreEstimate, RestorePlan, TablespaceMapping, TablespaceRemap,
    check_places, required_space,
};
use serde::Serialize;
use std::path::Path;

/// The JSON output of `--dry-run`.
#[derive(Serialize)]
pub(super) struct Preview<'a> {
    #[serde(flatten)]
    pub plan: &'a RestorePlan,
    /// The commits that a restore without a target may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks: Option<&'a str>,
    pub forecast: &'a RestoreEstimate,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    pub tablespaces: &'a [TablespaceMapping],
    /// The required and free space on each file system. Empty without a destination directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rooms: Vec<FileSystemSpace>,
}

fn refused(id: &str, message: String, hint: &str) -> Failure {
    Failure::Refused {
        id: id.to_owned(),
        message,
        hint: hint.to_owned(),
    }
}

/// Maps each tablespace to its original location, or to the one given with `--tablespace-map`.
pub(super) fn map_locations(
    remaps: &[TablespaceRemap],
    planned: &PreparedPlan,
) -> Result<Vec<TablespaceMapping>, Failure> {
    repository::map_tablespaces(&planned.tablespaces, remaps).map_err(|reason| {
        refused(
            "no-place",
            reason.to_string(),
            "Run `pgctl restore --dry-run` to list the backup's tablespaces.",
        )
    })
}

/// Maps all tablespaces to subdirectories of `dir`.
pub(super) fn map_under(dir: &Path, planned: &PreparedPlan) -> Result<Vec<TablespaceMapping>, Failure> {
    let tablespaces = &planned.tablespaces;
    let remaps: Vec<TablespaceRemap> = tablespaces
        .iter()
        .map(|tablespace| TablespaceRemap::new(&tablespace.location, &dir.join(tablespace.oid.to_string())))
        .collect();
    repository::map_tablespaces(tablespaces, &remaps).map_err(|reason| {
        refused(
            "no-place",
            reason.to_string(),
            "Choose a shorter path for --scratch.",
        )
    })
}

/// Checks before anything is written that the data directory and the tablespace locations `places` are usable, and that
/// each file system has enough space.
pub(super) fn check(
    data_dir: &Path,
    delta: bool,
    remaps: &[TablespaceRemap],
    planned: &PreparedPlan,
    places: &[TablespaceMapping],
) -> Result<(), Failure> {
    let destination = Destination {
        data_dir,
        mappings: places,
        delta: is_over_existing(delta, data_dir),
        seed: None,
    };
    if destination.delta {
        reject_tablespaces_of_other_data_directories(remaps, data_dir, places)?;
        // The existing files count as free space.
        return destination
            .check(&planned.entry)
            .map(drop)
            .map_err(repository_failure);
    }
    check_places(data_dir, places).map_err(|reason| {
        refused(
            "no-place",
            reason.to_string(),
            "Check the locations with `pgctl restore --dry-run`, and change them with --tablespace-map.",
        )
    })?;
    destination.check(&planned.entry).map_err(repository_failure)?;
    for space in disk_space(Some(data_dir), planned, places)? {
        if space.free_bytes < space.needed_bytes {
            return Err(refused(
                "no-room",
                format!(
                    "not enough disk space for {}: {} free, at least {} required",
                    list_places(&space),
                    bytes(space.free_bytes),
                    bytes(space.needed_bytes)
                ),
                "Free disk space, or choose other directories with --into and --tablespace-map.",
            ));
        }
    }
    Ok(())
}

/// Fails if a delta restore could overwrite another data directory's tablespace. A data directory that was copied or
/// renamed still links to the tablespaces of the original.
fn reject_tablespaces_of_other_data_directories(
    remaps: &[TablespaceRemap],
    into: &Path,
    mappings: &[TablespaceMapping],
) -> Result<(), Failure> {
    if owns_its_tablespaces(into) {
        return Ok(());
    }
    let is_explicitly_mapped =
        |mapping: &TablespaceMapping| remaps.iter().any(|remap| remap.target() == mapping.to);
    let is_nonempty = |mapping: &TablespaceMapping| {
        std::fs::read_dir(&mapping.to).is_ok_and(|mut files| files.next().is_some())
    };
    match mappings
        .iter()
        .find(|mapping| !is_explicitly_mapped(mapping) && is_nonempty(mapping))
    {
        None => Ok(()),
        Some(mapping) => Err(refused(
            "no-place",
            format!(
                "tablespace {} at \"{}\" may belong to another data directory",
                mapping.oid,
                mapping.to.display()
            ),
            "Specify its location with --tablespace-map, either this one to overwrite it or another.",
        )),
    }
}

/// Returns whether the data directory is an interrupted restore, or has not been copied or renamed. The latter is so if
/// its `hba_file` setting still points into it.
fn owns_its_tablespaces(data_dir: &Path) -> bool {
    let own_file = data_dir.canonicalize().unwrap_or_default().join("pg_hba.conf");
    let names_own_file = |name: &str| {
        let lines = pg_conf_files::setting_lines(&data_dir.join(name));
        let last = lines.iter().rfind(|line| line.name == "hba_file");
        last.is_some_and(|line| Path::new(&line.value) == own_file)
    };
    repository::is_interrupted(data_dir)
        || ["pgctl.conf", "postgresql.auto.conf"]
            .into_iter()
            .any(names_own_file)
}

/// Returns the required and free space on each file system, or nothing if there is no destination.
pub(super) fn disk_space(
    into: Option<&Path>,
    planned: &PreparedPlan,
    mappings: &[TablespaceMapping],
) -> Result<Vec<FileSystemSpace>, Failure> {
    let Some(into) = into else {
        return Ok(Vec::new());
    };
    required_space(into, planned.data_dir_bytes, mappings).map_err(|error| Failure::local(error.to_string()))
}

/// Returns one line of output for each tablespace.
pub(super) fn describe(mappings: &[TablespaceMapping]) -> impl Iterator<Item = String> {
    mappings.iter().map(|mapping| {
        let to = match mapping.from == mapping.to {
            true => String::new(),
            false => format!(", relocated to {}", mapping.to.display()),
        };
        format!(
            "tablespace {} at {}, {}{to}",
            mapping.oid,
            mapping.from.display(),
            bytes(mapping.bytes)
        )
    })
}

pub(super) fn describe_disk_space(spaces: &[FileSystemSpace]) -> impl Iterator<Item = String> {
    spaces.iter().map(|space| {
        format!(
            "space     at least {} required, {} free: {}",
            bytes(space.needed_bytes),
            bytes(space.free_bytes),
            list_places(space)
        )
    })
}

/// Lists the directories that share a file system.
fn list_places(space: &FileSystemSpace) -> String {
    let places = space.places.iter().map(|path| path.display().to_string());
    places.collect::<Vec<_>>().join(", ")
}
