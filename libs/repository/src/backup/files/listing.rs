//! Lists the directories, tablespace links and files of a running server. Entries may vanish meanwhile; WAL replay
//! removes them too.

use crate::backup::tar::{Entry, EntryKind};
use crate::backup::uploads::UploadTargets;
use crate::error::{Error, SourceError, ignore_not_found};
use crate::restore::delta_restore::CONTROL_FILE;
use crate::restore::tablespaces::{PG_TBLSPC, split_path};
use crate::wal::wal_name::WalName;
use pg_formats::backup_exclusions::{is_emptied, is_omitted};
use pg_formats::tar_header::NAME_MAX;
use std::collections::BTreeMap;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

/// The first `server_version_num` with the directory `pg_wal/summaries`.
const SUMMARIES_SINCE: u32 = 170_000;
/// The directories without which a restored server fails or loses data.
const REQUIRED_DIRECTORIES: [&str; 8] = [
    "base",
    "global",
    "pg_commit_ts",
    "pg_logical",
    "pg_multixact",
    "pg_tblspc",
    "pg_twophase",
    "pg_xact",
];

/// The contents of a backup, without the control file.
#[derive(Debug, Default)]
pub(super) struct Listing {
    /// In archive order: the tablespace links come first, and a directory precedes its contents.
    pub entries: Vec<Entry>,
    /// The symbolic links and special files that are left out.
    pub skipped: Vec<String>,
}

pub(super) struct Lister<'a> {
    pub data_dir: &'a Path,
    /// The name of this server's directory in each tablespace.
    pub tablespace_dir: &'a str,
    pub server_version: u32,
    pub targets: &'a UploadTargets,
}

/// Returns whether a backup without `path` could be unusable.
fn is_required(path: &str) -> bool {
    let top = path.split_once('/').map_or(path, |(top, _)| top);
    REQUIRED_DIRECTORIES.contains(&top) || path == "PG_VERSION"
}

impl Lister<'_> {
    pub(super) fn list(&self) -> Result<Listing, Error> {
        let mut listing = Listing::default();
        // The device and inode of each tablespace location. One may be inside the data directory, and must not be
        // copied twice.
        let mut locations = Vec::new();
        let mut version_dirs = Vec::new();
        for (name, metadata) in self.read_directory(PG_TBLSPC)?.unwrap_or_default() {
            let path = format!("{PG_TBLSPC}/{name}");
            if split_path(&path).is_none() {
                continue;
            }
            let Some(target) = self.tablespace_target(&path, &metadata)? else {
                continue;
            };
            let location = self.access("stat", &path, |link| fs::metadata(link))?;
            locations.extend(location.map(|it| (it.dev(), it.ino())));
            version_dirs.push(format!("{path}/{}", self.tablespace_dir));
            self.add(&mut listing, path, EntryKind::Link(target), 0)?;
        }
        for directory in version_dirs {
            self.walk(&mut listing, &directory, &[])?;
        }
        self.walk(&mut listing, "", &locations)?;
        Ok(listing)
    }

    /// Validates the tablespace link at `path`, and returns its target. Returns `None` if the link has vanished.
    fn tablespace_target(&self, path: &str, metadata: &Metadata) -> Result<Option<String>, Error> {
        let in_place_error = || {
            self.targets
                .refused(SourceError::InPlaceTablespace(path.to_owned()))
        };
        if !metadata.is_symlink() {
            return Err(in_place_error());
        }
        let Some(target) = self.access("read link", path, |link| fs::read_link(link))? else {
            return Ok(None);
        };
        if target.is_relative() {
            return Err(in_place_error());
        }
        let target = self.text(target.as_os_str())?;
        if target.len() > NAME_MAX {
            return Err(self.targets.refused(SourceError::PathTooLong(target)));
        }
        Ok(Some(target))
    }

    /// Adds `directory` and its contents. Does not enter the directories in `locations`.
    fn walk(&self, listing: &mut Listing, directory: &str, locations: &[(u64, u64)]) -> Result<(), Error> {
        let Some(children) = self.read_directory(directory)? else {
            return Ok(());
        };
        if !directory.is_empty() {
            self.add(listing, directory.to_owned(), EntryKind::Directory, 0)?;
        }
        for (name, metadata) in &children {
            let path = match directory {
                "" => name.clone(),
                _ => format!("{directory}/{name}"),
            };
            // `list` has added the tablespaces, and the control file is copied last.
            let is_tablespace = directory == PG_TBLSPC && split_path(&path).is_some();
            let is_added_elsewhere = is_tablespace || path == CONTROL_FILE;
            // `is_omitted` and `is_emptied` are PostgreSQL's rules for files and directory contents that backups
            // exclude.
            if is_added_elsewhere || is_omitted(&path, |name| children.contains_key(name)) {
                continue;
            }
            let is_tablespace_location = locations.contains(&(metadata.dev(), metadata.ino()));
            if is_emptied(&path) || is_tablespace_location {
                self.add(listing, path.clone(), EntryKind::Directory, 0)?;
                if path == "pg_wal" {
                    self.add_wal_contents(listing, &path)?;
                }
            } else if metadata.is_dir() {
                self.walk(listing, &path, locations)?;
            } else if metadata.is_file() {
                self.add(listing, path, EntryKind::File, metadata.len())?;
            } else if is_required(&path) {
                return Err(self.targets.refused(SourceError::RequiredLink(path)));
            } else {
                listing.skipped.push(path);
            }
        }
        Ok(())
    }

    fn add_wal_contents(&self, listing: &mut Listing, wal_dir: &str) -> Result<(), Error> {
        self.add(
            listing,
            format!("{wal_dir}/archive_status"),
            EntryKind::Directory,
            0,
        )?;
        self.add_timeline_history(listing)?;
        if self.server_version >= SUMMARIES_SINCE {
            self.add(listing, format!("{wal_dir}/summaries"), EntryKind::Directory, 0)?;
        }
        Ok(())
    }

    /// Adds the history file of the server's timeline. Recovery needs it, and the timeline may predate the archive.
    fn add_timeline_history(&self, listing: &mut Listing) -> Result<(), Error> {
        let files = self.read_directory("pg_wal")?.unwrap_or_default();
        let timelines = files.keys().filter_map(|name| match WalName::parse(name)? {
            WalName::Segment(segment) => Some(segment.timeline),
            _ => None,
        });
        let name = timelines
            .max()
            .map(|timeline| WalName::History(timeline).to_string());
        match name.and_then(|name| files.get_key_value(&name)) {
            Some((name, metadata)) => {
                self.add(listing, format!("pg_wal/{name}"), EntryKind::File, metadata.len())
            }
            None => Ok(()),
        }
    }

    fn add(&self, listing: &mut Listing, path: String, kind: EntryKind, bytes: u64) -> Result<(), Error> {
        if path.len() > NAME_MAX {
            return Err(self.targets.refused(SourceError::PathTooLong(path)));
        }
        // A file's mode is taken when it is opened.
        listing.entries.push(Entry {
            path,
            kind,
            mode: 0o700,
            bytes,
        });
        Ok(())
    }

    /// Returns the entries of `directory` by name, without following links.
    fn read_directory(&self, directory: &str) -> Result<Option<BTreeMap<String, Metadata>>, Error> {
        let children = self.access("list", directory, |path| {
            let mut children = Vec::new();
            for child in fs::read_dir(path)? {
                let child = child?;
                children.extend(ignore_not_found(child.metadata())?.map(|it| (child.file_name(), it)));
            }
            Ok(children)
        })?;
        let named = |(name, metadata): (std::ffi::OsString, Metadata)| Ok((self.text(&name)?, metadata));
        children
            .map(|children| children.into_iter().map(named).collect())
            .transpose()
    }

    /// Runs `work` on `path` with the rights of the server's account. Returns `None` if the path has vanished.
    fn access<T>(
        &self,
        action: &'static str,
        path: &str,
        work: impl FnOnce(&Path) -> io::Result<T>,
    ) -> Result<Option<T>, Error> {
        let path = self.data_dir.join(path);
        ignore_not_found(os_account::scope(|| work(&path))).map_err(Error::file(action, &path))
    }

    fn text(&self, name: &std::ffi::OsStr) -> Result<String, Error> {
        let invalid = || {
            self.targets
                .refused(SourceError::NameEncoding(name.display().to_string()))
        };
        name.to_str().map(str::to_owned).ok_or_else(invalid)
    }
}
