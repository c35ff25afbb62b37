//! Chooses the tablespace locations for a restore, and checks the free disk space.

use super::{Args, Planned};
use crate::failure::Failure;
use crate::output::bytes;
use repository::{Forecast, Placed, Plan, Remap, Room, check_places, room};
use serde::Serialize;
use std::path::Path;

/// The JSON output of `--preview`.
#[derive(Serialize)]
pub(super) struct Preview {
    #[serde(flatten)]
    pub plan: Plan,
    pub forecast: Forecast,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub tablespaces: Vec<Placed>,
    /// The required and free space on each file system. Empty without a destination directory.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub rooms: Vec<Room>,
}

fn refused(id: &str, message: String, next: &str) -> Failure {
    Failure::Refused {
        id: id.to_owned(),
        message,
        next: next.to_owned(),
    }
}

/// Maps each tablespace to its original location, or to the one given with `--tablespace-map`.
pub(super) fn place(args: &Args, planned: &Planned) -> Result<Vec<Placed>, Failure> {
    repository::place(&planned.sizes.1, &args.tablespace_map).map_err(|why| {
        refused(
            "no-place",
            why,
            "Run `pgctl restore --preview` to list the backup's tablespaces.",
        )
    })
}

/// Maps all tablespaces to subdirectories of `folder`.
pub(super) fn below(folder: &Path, planned: &Planned) -> Result<Vec<Placed>, Failure> {
    let spaces = &planned.sizes.1;
    let remaps: Vec<Remap> = spaces
        .iter()
        .map(|space| Remap::of(&space.location, &folder.join(space.oid.to_string())))
        .collect();
    repository::place(spaces, &remaps)
        .map_err(|why| refused("no-place", why, "Choose a shorter path for --scratch."))
}

/// Checks before anything is written that the target locations are usable and that each file system has enough space.
pub(super) fn check(args: &Args, into: &Path, planned: &Planned, places: &[Placed]) -> Result<(), Failure> {
    if super::is_over_existing(args, into) {
        reject_foreign(args, into, places)?;
        // The existing files count as free space. The restore itself checks the tablespace locations.
        return Ok(());
    }
    check_places(into, places).map_err(|why| {
        refused(
            "no-place",
            why,
            "Check the locations with `pgctl restore --preview`, and change them with --tablespace-map.",
        )
    })?;
    for room in rooms(Some(into), planned, places)? {
        if room.free_bytes < room.needed_bytes {
            let places: Vec<String> = room
                .places
                .iter()
                .map(|path| path.display().to_string())
                .collect();
            return Err(refused(
                "no-room",
                format!(
                    "not enough disk space for {}: {} free, at least {} required",
                    places.join(", "),
                    bytes(room.free_bytes),
                    bytes(room.needed_bytes)
                ),
                "Free disk space, or choose other directories with --into and --tablespace-map.",
            ));
        }
    }
    Ok(())
}

/// A data directory that was copied or renamed still links to the tablespaces of the original.
fn reject_foreign(args: &Args, into: &Path, places: &[Placed]) -> Result<(), Failure> {
    let own_file = into.canonicalize().unwrap_or_default().join("pg_hba.conf");
    let setting = format!(
        "hba_file = {}",
        pg_quote::setting(&own_file.display().to_string())
    );
    let has_setting =
        |name| limits::read_to_string(into.join(name)).is_ok_and(|text| text.contains(&setting));
    let is_original = repository::is_interrupted(into)
        || ["pgctl.conf", "postgresql.auto.conf"]
            .into_iter()
            .any(has_setting);
    let is_mapped = |place: &Placed| args.tablespace_map.iter().any(|remap| remap.target() == place.to);
    let is_used = |place: &Placed| std::fs::read_dir(&place.to).is_ok_and(|mut files| files.next().is_some());
    match places
        .iter()
        .find(|place| !is_original && !is_mapped(place) && is_used(place))
    {
        None => Ok(()),
        Some(place) => Err(refused(
            "no-place",
            format!(
                "tablespace {} at \"{}\" may belong to another data directory",
                place.oid,
                place.to.display()
            ),
            "Specify its location with --tablespace-map, either this one to overwrite it or another.",
        )),
    }
}

/// Returns the required and free space on each file system, or nothing if there is no destination.
pub(super) fn rooms(into: Option<&Path>, planned: &Planned, places: &[Placed]) -> Result<Vec<Room>, Failure> {
    let Some(into) = into else {
        return Ok(Vec::new());
    };
    room(into, planned.sizes.0, places).map_err(Failure::local)
}

pub(super) fn describe(places: &[Placed]) -> impl Iterator<Item = String> {
    places.iter().map(|place| {
        let to = match place.from == place.to {
            true => String::new(),
            false => format!(", relocated to {}", place.to.display()),
        };
        format!(
            "tablespace {} at {}, {}{to}",
            place.oid,
            place.from.display(),
            bytes(place.bytes)
        )
    })
}

pub(super) fn describe_rooms(rooms: &[Room]) -> impl Iterator<Item = String> {
    rooms.iter().map(|room| {
        let places: Vec<String> = room
            .places
            .iter()
            .map(|path| path.display().to_string())
            .collect();
        format!(
            "space     at least {} required, {} free: {}",
            bytes(room.needed_bytes),
            bytes(room.free_bytes),
            places.join(", ")
        )
    })
}
