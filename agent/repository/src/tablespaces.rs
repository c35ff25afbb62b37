//! Tablespaces outside the data directory: records their locations in a backup, and maps, checks and links them in a
//! restore.

use crate::catalogue::Catalogue;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::str::FromStr;

/// The directory with the links to the tablespaces.
pub(crate) const FOLDER: &str = "pg_tblspc";
/// The longest link target that a tar header can hold. A restored server with a longer tablespace path could not be
/// backed up.
const PATH_MAX: usize = 99;
/// These mark the directories that an agent has set aside. Like `lost+found`, they may exist in an otherwise empty
/// tablespace location.
const SET_ASIDE: [&str; 2] = [".before-restore-", ".diverged-"];
pub(crate) const LOST_AND_FOUND: &str = "lost+found";

/// An external tablespace of a backup.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tablespace {
    pub oid: u32,
    /// The location on the source server.
    pub location: PathBuf,
    /// The total size of its files in the backup's archive.
    pub bytes: u64,
}

/// A `--tablespace-map` argument: `OLD=NEW`, where OLD is the original location or the OID. A `=` in a path is written
/// `\=`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Remap {
    old: String,
    new: PathBuf,
}

impl FromStr for Remap {
    type Err = String;

    fn from_str(text: &str) -> Result<Remap, String> {
        let mut sides = vec![String::new()];
        let mut letters = text.chars().peekable();
        while let Some(letter) = letters.next() {
            match (letter, sides.last_mut()) {
                ('\\', Some(side)) if letters.next_if_eq(&'=').is_some() => side.push('='),
                ('=', _) => sides.push(String::new()),
                (other, Some(side)) => side.push(other),
                (_, None) => {}
            }
        }
        let [old, new] = sides.as_slice() else {
            return Err(r"expected OLD=NEW; write \= for an equals sign in a path".to_owned());
        };
        if old.is_empty() || new.is_empty() {
            return Err(
                "expected OLD=NEW, where OLD is the tablespace's location or OID and NEW is its new location"
                    .to_owned(),
            );
        }
        Ok(Remap {
            old: old.clone(),
            new: PathBuf::from(new),
        })
    }
}

impl Remap {
    /// Maps the tablespace at `old` to `new`.
    #[must_use]
    pub fn of(old: &Path, new: &Path) -> Remap {
        Remap {
            old: old.display().to_string(),
            new: new.to_owned(),
        }
    }

    #[must_use]
    pub fn target(&self) -> &Path {
        &self.new
    }

    fn means(&self, space: &Tablespace) -> bool {
        self.old.parse() == Ok(space.oid) || trimmed(Path::new(&self.old)) == trimmed(&space.location)
    }
}

/// Removes any trailing slash.
fn trimmed(path: &Path) -> PathBuf {
    path.components().collect()
}

/// Estimates the size of the data directory and of each tablespace after restoring the last backup of `chain`. An
/// incremental backup records only its changes, so each estimate is the maximum over the chain.
#[must_use]
pub fn sizes(chain: &[&Catalogue]) -> (u64, Vec<Tablespace>) {
    let of_data = |entry: &&Catalogue| {
        let outside = entry.tablespaces.iter().map(|space| space.bytes).sum();
        entry.source_bytes().saturating_sub(outside)
    };
    let largest = |space: &Tablespace| Tablespace {
        bytes: chain
            .iter()
            .flat_map(|entry| &entry.tablespaces)
            .filter(|other| other.oid == space.oid)
            .map(|other| other.bytes)
            .max()
            .unwrap_or(space.bytes),
        ..space.clone()
    };
    let spaces = chain
        .last()
        .map(|entry| entry.tablespaces.iter().map(largest).collect());
    let data = chain.iter().map(of_data).max();
    (data.unwrap_or_default(), spaces.unwrap_or_default())
}

/// The original and the restored location of one tablespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Placed {
    pub oid: u32,
    pub from: PathBuf,
    pub to: PathBuf,
    pub bytes: u64,
}

/// Determines where each tablespace is restored: at its original location, unless `remaps` moves it.
///
/// # Errors
/// Fails if a remap matches no tablespace, two match the same one, or a target path is invalid.
pub fn place(spaces: &[Tablespace], remaps: &[Remap]) -> Result<Vec<Placed>, String> {
    for remap in remaps {
        if !spaces.iter().any(|space| remap.means(space)) {
            let known: Vec<String> = spaces
                .iter()
                .map(|space| format!("{} at {}", space.oid, space.location.display()))
                .collect();
            let known = match known.is_empty() {
                true => "none outside of the data directory".to_owned(),
                false => known.join(", "),
            };
            return Err(format!(
                "the backup has no tablespace {}; it has {known}",
                remap.old
            ));
        }
    }
    let placed = spaces.iter().map(|space| {
        let mut wanted = remaps.iter().filter(|remap| remap.means(space));
        let to = wanted.next().map_or(&space.location, |remap| &remap.new);
        if wanted.next().is_some() {
            return Err(format!(
                "tablespace {} at \"{}\" is mapped twice",
                space.oid,
                space.location.display()
            ));
        }
        Ok(Placed {
            oid: space.oid,
            from: space.location.clone(),
            to: sound(to)?,
            bytes: space.bytes,
        })
    });
    placed.collect()
}

fn sound(path: &Path) -> Result<PathBuf, String> {
    let shown = path.display();
    if !path.is_absolute() {
        return Err(format!("tablespace path \"{shown}\" is not absolute"));
    }
    if path.components().any(|part| part == Component::ParentDir) {
        return Err(format!("specify tablespace path \"{shown}\" without `..`"));
    }
    let path = trimmed(path);
    let odd = path.to_str().is_none_or(|text| text.contains(['\n', '\r', '\'']));
    if odd || path.file_name().is_none() {
        return Err(format!("invalid tablespace path \"{shown}\""));
    }
    if path.as_os_str().len() > PATH_MAX {
        return Err(format!(
            "tablespace path \"{shown}\" is longer than {PATH_MAX} bytes, which prevents base backups"
        ));
    }
    Ok(path)
}

/// Checks, before anything is written, that the data directory `into` and the tablespace locations do not overlap, and
/// that each location is empty or absent.
///
/// # Errors
/// Names the offending tablespace and the reason.
pub fn check(into: &Path, places: &[Placed]) -> Result<(), String> {
    let mut taken = vec![("the data directory".to_owned(), real(into))];
    for place in places {
        let (to, real) = (place.to.display(), real(&place.to));
        for (what, other) in &taken {
            if real.starts_with(other) || other.starts_with(&real) {
                return Err(format!(
                    "tablespace {} at \"{to}\" overlaps {what} (\"{}\"); choose another location with \
                     --tablespace-map {}=DIR",
                    place.oid,
                    other.display(),
                    place.oid
                ));
            }
        }
        if let Some(name) = occupied(&place.to)? {
            return Err(format!(
                "directory \"{to}\" for tablespace {} is not empty (it contains \"{name}\") and may be in \
                 use; choose another location with --tablespace-map {}=DIR",
                place.oid, place.oid
            ));
        }
        taken.push((format!("tablespace {}", place.oid), real));
    }
    Ok(())
}

/// Makes `path` absolute, and resolves symbolic links in the part of it that exists.
fn real(path: &Path) -> PathBuf {
    let path = &std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    for there in path.ancestors() {
        if let (Ok(found), Ok(rest)) = (there.canonicalize(), path.strip_prefix(there)) {
            return match rest.as_os_str().is_empty() {
                true => found,
                false => found.join(rest),
            };
        }
    }
    path.clone()
}

/// Returns the name of an entry that makes the directory unusable for a tablespace.
fn occupied(path: &Path) -> Result<Option<String>, String> {
    let failed = |error: std::io::Error| format!("{}: {error}", path.display());
    let entries = match fs::read_dir(path) {
        Ok(entries) => entries,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(failed(error)),
    };
    for entry in entries {
        let name = entry.map_err(failed)?.file_name().display().to_string();
        if name != LOST_AND_FOUND && !SET_ASIDE.iter().any(|mark| name.contains(mark)) {
            return Ok(Some(name));
        }
    }
    Ok(None)
}

/// Checks that a server on the data directory `data` may replay the creation of a tablespace. Replay uses the location
/// regardless of its content.
pub(crate) fn may_be_made(data: &Path, oid: u32, location: &Path, throw_away: bool) -> Result<(), String> {
    let link = data.join(FOLDER).join(oid.to_string());
    let shown = location.display();
    match fs::read_link(link) {
        // The creation was already replayed, or the tablespace was restored to that location.
        Ok(to) if to == location => return Ok(()),
        Ok(to) => {
            return Err(format!(
                "WAL replay would create tablespace {oid} at \"{shown}\", but it was restored to \"{}\"; \
                 use a backup started after its creation (\"pgctl backup create\")",
                to.display()
            ));
        }
        Err(_) => {}
    }
    if throw_away {
        return Err(format!(
            "WAL replay would create tablespace {oid} at \"{shown}\", outside the temporary directory; use \
             a later backup (\"pgctl backup create\") or an earlier target"
        ));
    }
    let entries = fs::read_dir(location).into_iter().flatten().flatten();
    let mut names = entries.map(|entry| entry.file_name().display().to_string());
    let servers =
        |name: &String| name.starts_with("PG_") && !SET_ASIDE.iter().any(|mark| name.contains(mark));
    match names.find(servers) {
        Some(name) => Err(format!(
            "WAL replay would create tablespace {oid} at \"{shown}\" and overwrite \"{name}\" of another \
             server; use a later backup and remap the tablespace, choose an earlier target, or restore on \
             another machine"
        )),
        None => Ok(()),
    }
}

/// The needed and free space on one file system of a restore.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Room {
    /// The data directory and tablespace locations on this file system.
    pub places: Vec<PathBuf>,
    pub needed_bytes: u64,
    pub free_bytes: u64,
}

/// Returns the space that a restore needs and has on each file system. `data_bytes` excludes the tablespaces.
///
/// # Errors
/// Fails if a file system cannot be queried.
pub fn room(into: &Path, data_bytes: u64, places: &[Placed]) -> Result<Vec<Room>, String> {
    let mut found: BTreeMap<u64, Room> = BTreeMap::new();
    let spaces = places.iter().map(|place| (place.to.as_path(), place.bytes));
    for (path, bytes) in std::iter::once((into, data_bytes)).chain(spaces) {
        let failed = |error: std::io::Error| format!("{}: {error}", path.display());
        let whole = real(path);
        let there = whole.ancestors().find(|folder| folder.exists());
        let there = there.unwrap_or(Path::new("/"));
        let device = fs::metadata(there).map_err(failed)?.dev();
        let volume = nix::sys::statvfs::statvfs(there).map_err(|error| failed(error.into()))?;
        #[expect(clippy::useless_conversion, reason = "its width differs between systems")]
        let free = u64::from(volume.blocks_available()).saturating_mul(u64::from(volume.fragment_size()));
        let room = found.entry(device).or_insert_with(|| Room {
            places: Vec::new(),
            needed_bytes: 0,
            free_bytes: free,
        });
        room.places.push(path.to_owned());
        room.needed_bytes = room.needed_bytes.saturating_add(bytes);
    }
    Ok(found.into_values().collect())
}

/// Splits a path such as `pg_tblspc/16384/PG_15_202209061/5/16385` into the tablespace OID and the rest.
pub(crate) fn inside(path: &str) -> Option<(u32, &str)> {
    let rest = path.strip_prefix(FOLDER)?.strip_prefix('/')?;
    let (oid, rest) = rest.split_once('/').unwrap_or((rest, ""));
    Some((oid.parse().ok()?, rest))
}

/// Collects the tablespaces of a tar archive, in which each link precedes the tablespace's files.
#[derive(Debug, Default)]
pub(crate) struct Seen(BTreeMap<u32, Tablespace>);

impl Seen {
    /// Registers a tablespace link. Rejects any other link.
    pub(crate) fn link(&mut self, path: &str, to: &str) -> Result<(), String> {
        let Some((oid, "")) = inside(path) else {
            return Err(format!(
                "cannot back up the target of symbolic link \"{path}\": \"{to}\" is not a tablespace"
            ));
        };
        let location = PathBuf::from(to);
        let space = Tablespace {
            oid,
            location,
            bytes: 0,
        };
        if self.0.insert(oid, space).is_some() {
            return Err(format!("tar archive contains tablespace {oid} twice"));
        }
        Ok(())
    }

    /// Adds a file's size to its tablespace, if it is in one.
    pub(crate) fn file(&mut self, path: &str, bytes: u64) {
        if let Some(space) = inside(path).and_then(|(oid, _)| self.0.get_mut(&oid)) {
            space.bytes += bytes;
        }
    }

    pub(crate) fn all(&self) -> Vec<Tablespace> {
        self.0.values().cloned().collect()
    }
}

/// The tablespace links of a data directory that is being restored.
#[derive(Debug, Default)]
pub(crate) struct Links {
    placed: BTreeSet<u32>,
    /// The tablespaces that an earlier backup of the chain has, but that were dropped since.
    dropped: BTreeSet<u32>,
}

impl Links {
    /// Creates the tablespace directories and the links to them.
    pub(crate) fn make(into: &Path, places: &[Placed]) -> Result<Links, String> {
        let failed =
            |path: &Path, error: std::io::Error| format!("could not create \"{}\": {error}", path.display());
        let mut folders = fs::DirBuilder::new();
        folders.recursive(true).mode(0o700);
        for place in places {
            os_account::scope(|| folders.create(&place.to)).map_err(|error| failed(&place.to, error))?;
            if crate::over::is_linked(into, place) {
                continue;
            }
            let link = into.join(FOLDER).join(place.oid.to_string());
            os_account::scope(|| folders.create(into.join(FOLDER)))
                .and_then(|()| os_account::symlink(&place.to, &link))
                .map_err(|error| failed(&link, error))?;
        }
        Ok(Links {
            placed: places.iter().map(|place| place.oid).collect(),
            dropped: BTreeSet::new(),
        })
    }

    /// Handles a link in an archive. A tablespace without a mapping was dropped later in the chain.
    pub(crate) fn take(&mut self, path: &str, to: &str) -> Result<(), String> {
        match inside(path) {
            Some((oid, "")) if self.placed.contains(&oid) => Ok(()),
            Some((oid, "")) => {
                self.dropped.insert(oid);
                Ok(())
            }
            _ => Err(format!("link \"{path}\" to \"{to}\" is not a tablespace link")),
        }
    }

    /// Returns whether `path` is in a dropped tablespace.
    pub(crate) fn leaves_out(&self, path: &str) -> bool {
        inside(path).is_some_and(|(oid, _)| self.dropped.contains(&oid))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn space(oid: u32, location: &str) -> Tablespace {
        Tablespace {
            oid,
            location: PathBuf::from(location),
            bytes: 10,
        }
    }

    fn remaps(texts: &[&str]) -> Vec<Remap> {
        texts.iter().map(|text| text.parse().expect("a remap")).collect()
    }

    #[test]
    fn tablespaces_go_where_they_were_or_where_the_operator_wants_them() {
        let spaces = [space(16_384, "/srv/fast"), space(16_385, "/srv/a=b")];
        let placed = |texts: &[&str]| {
            let all = place(&spaces, &remaps(texts)).expect("placed");
            all.into_iter()
                .map(|place| place.to.display().to_string())
                .collect::<Vec<_>>()
        };
        assert_eq!(placed(&[]), ["/srv/fast", "/srv/a=b"]);
        assert_eq!(placed(&["/srv/fast/=/new/"]), ["/new", "/srv/a=b"], "by its path");
        assert_eq!(placed(&["16385=/new"]), ["/srv/fast", "/new"], "by its OID");
        assert_eq!(placed(&[r"/srv/a\=b=/c\=d"]), ["/srv/fast", "/c=d"]);
        for text in ["", "=", "/a", "/a=", "=/a", "/a=/b=/c"] {
            assert!(text.parse::<Remap>().is_err(), "{text:?}");
        }
        for (texts, says) in [
            (vec!["/srv/slow=/new"], "16384 at /srv/fast"),
            (vec!["16384=new"], "not absolute"),
            (vec!["16384=/a/../b"], "without `..`"),
            (vec!["16384=/"], "invalid tablespace path"),
            (vec!["16384=/a", "/srv/fast=/b"], "mapped twice"),
        ] {
            let why = place(&spaces, &remaps(&texts)).expect_err(says);
            assert!(why.contains(says), "{why}");
        }
        let long = format!("16384=/{}", "x".repeat(PATH_MAX));
        assert!(
            place(&spaces, &remaps(&[&long])).is_err(),
            "too long for an archive"
        );
        assert!(
            place(&[], &remaps(&["1=/a"]))
                .expect_err("none")
                .contains("has none")
        );
    }

    #[test]
    fn nothing_is_put_where_something_is() {
        let home = tempfile::tempdir().expect("a folder");
        let at = |name: &str| home.path().join(name);
        for name in [
            "data",
            "free",
            "used/PG_15_202209061",
            "aside/PG_15_1.diverged-x",
            "aside/lost+found",
        ] {
            fs::create_dir_all(at(name)).expect("a folder");
        }
        std::os::unix::fs::symlink(at("data"), at("link")).expect("a link");
        let says = |places: &[&str]| {
            let places: Vec<Placed> = places
                .iter()
                .zip(16_384..)
                .map(|(name, oid)| Placed {
                    oid,
                    from: PathBuf::from("/x"),
                    to: at(name),
                    bytes: 1,
                })
                .collect();
            check(&at("data"), &places)
        };
        assert_eq!(says(&["free", "new/deep", "aside"]), Ok(()));
        for (places, why) in [
            (vec!["used"], "not empty"),
            (vec!["data/x"], "the data directory"),
            (vec!["link/x"], "the data directory"),
            (vec![""], "the data directory"),
            (vec!["free", "free"], "overlaps tablespace 16384"),
            (vec!["free/x", "free"], "overlaps tablespace 16384"),
            (vec!["free", "free/x"], "overlaps tablespace 16384"),
        ] {
            let said = says(&places).expect_err(why);
            assert!(
                said.contains(why) && said.contains("--tablespace-map"),
                "{places:?}: {said}"
            );
        }
        fs::write(at("file"), "x").expect("written");
        assert!(says(&["file"]).is_err(), "not a directory");
    }

    #[test]
    fn a_restore_is_as_large_as_the_largest_of_its_chain() {
        let backup = |bytes, spaces: &[Tablespace]| Catalogue {
            bytes,
            tablespaces: spaces.to_vec(),
            ..crate::catalogue::tests::entry("b", 1, 1, 2, 0)
        };
        let large = |oid, bytes| Tablespace {
            bytes,
            ..space(oid, "/a")
        };
        let full = backup(1000, &[large(1, 300), large(2, 200)]);
        let increment = backup(90, &[large(1, 20), large(3, 30)]);
        let (data, spaces) = sizes(&[&full, &increment]);
        assert_eq!((data, spaces), (500, vec![large(1, 300), large(3, 30)]));
        assert_eq!(sizes(&[]), (0, Vec::new()));
    }

    #[test]
    fn a_recovery_makes_no_tablespace_where_anothers_is() {
        let home = tempfile::tempdir().expect("a folder");
        let at = |name: &str| home.path().join(name);
        let (data, place) = (at("data"), at("fast"));
        fs::create_dir_all(data.join(FOLDER)).expect("folders");
        let may = |throw_away| may_be_made(&data, 16_384, &place, throw_away);
        assert_eq!(
            may(false),
            Ok(()),
            "a missing directory is left for the server to report"
        );
        fs::create_dir_all(place.join("PG_15_1.before-restore-x")).expect("folders");
        assert_eq!(may(false), Ok(()));
        assert!(may(true).expect_err("outside").contains("temporary"));
        fs::create_dir(place.join("PG_15_1")).expect("a folder");
        assert!(may(false).expect_err("in use").contains("another server"));
        let link = data.join(FOLDER).join("16384");
        std::os::unix::fs::symlink(&place, &link).expect("a link");
        assert_eq!((may(false), may(true)), (Ok(()), Ok(())), "its own");
        fs::remove_file(&link).expect("removed");
        std::os::unix::fs::symlink(at("elsewhere"), &link).expect("a link");
        assert!(may(false).expect_err("mapped").contains("restored to"));
    }

    #[test]
    fn room_is_counted_on_each_file_system_once() {
        let home = tempfile::tempdir().expect("a folder");
        let placed = |to: PathBuf| Placed {
            oid: 1,
            from: PathBuf::from("/x"),
            to,
            bytes: 5,
        };
        let rooms = room(&home.path().join("data"), 7, &[placed(home.path().join("a/b"))]).expect("queries free space");
        assert_eq!(rooms.len(), 1, "one file system");
        assert_eq!((rooms[0].needed_bytes, rooms[0].places.len()), (12, 2));
        assert!(rooms[0].free_bytes > 0);
        let other = [placed(PathBuf::from("/proc/x"))];
        assert_eq!(room(home.path(), 7, &other).expect("queries free space").len(), 2);
    }

    #[test]
    fn only_links_to_tablespaces_are_followed() {
        let mut seen = Seen::default();
        seen.link("pg_tblspc/16384", "/srv/fast").expect("a tablespace");
        seen.file("pg_tblspc/16384/PG_15_1/5/1", 7);
        seen.file("base/5/1", 7);
        assert_eq!(
            seen.all(),
            [Tablespace {
                bytes: 7,
                ..space(16_384, "/srv/fast")
            }]
        );
        for path in [
            "pg_tblspc/16384",
            "pg_wal",
            "base/5",
            "pg_tblspc/x",
            "pg_tblspc/1/PG_15_1",
        ] {
            assert!(seen.link(path, "/etc").is_err(), "{path}");
        }
    }
}
