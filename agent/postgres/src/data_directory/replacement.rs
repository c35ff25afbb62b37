//! Checks, before a node is reinitialized, that it can replace its data directory with a new copy of the *source*,
//! another server. The checks cover permissions, binaries, tablespace locations and free disk space, and change nothing.

use crate::backup::resume::is_worth_reusing;
use crate::data_directory::copy_space::{SpaceBudget, Usage, nearest_existing};
use crate::data_directory::data_dir::inaccessible_ancestor;
use crate::data_directory::directories::external_wal_dir;
use crate::data_directory::tablespaces::{LocalLocation, list_tablespaces, occupied_error, version_dir};
use crate::replication::copy_source::SourceContent;
use crate::wal::wal_location::require_wal_location;
use crate::{DataDirectory, PgError};
use agent_ports::OldDirectories;
use mounts::resolve_links;
use nix::fcntl::{AT_FDCWD, AtFlags};
use nix::unistd::{AccessFlags, faccessat};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

/// The directories besides `base` that grow with the database. Retained WAL and this node's logs are not copied.
const STATUS_SUBDIRS: [&str; 4] = ["global", "pg_xact", "pg_multixact", "pg_commit_ts"];
/// The space to allow for the WAL that a new copy needs in order to start.
const WAL_BYTES: u64 = 32 << 20;

/// This node's current external tablespaces, which the copy replaces.
#[derive(Default)]
struct OldTablespaces {
    /// The size of each, by its location with symbolic links resolved.
    usage: BTreeMap<PathBuf, Usage>,
    /// Their version directories, such as `LOCATION/PG_15_202209061`.
    dirs: Vec<PathBuf>,
}

/// Whose privileges may be used to create a directory.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Creator {
    ServerOnly,
    /// The administrator has configured the path, so the agent's own privileges suffice.
    ServerOrAgent,
}

impl DataDirectory<'_> {
    /// Checks the preconditions that do not depend on the source.
    ///
    /// # Errors
    /// Returns the first that fails.
    pub async fn check_local_replacement(self) -> Result<(), PgError> {
        let check = |instance: &crate::Instance| instance.data_directory().check_directories_and_programs();
        self.instance.run_blocking(check).await
    }

    /// Checks that the tablespace locations and volumes can take the source's `content`, which is assumed to resemble
    /// this node's if it is unknown. Measures every file. Returns the directories that the copy replaces.
    ///
    /// # Errors
    /// [`PgError::TablespaceLocation`], [`PgError::Volume`], [`PgError::NoSpaceForCopy`], or a file error.
    pub async fn check_room_for(
        self,
        content: Option<SourceContent>,
        deletes_old_data: bool,
    ) -> Result<OldDirectories, PgError> {
        self.instance
            .run_blocking(move |instance| instance.data_directory().check_room(content, deletes_old_data))
            .await
    }

    /// Returns whether a new copy would reuse this data once it is set aside, and so would not run `pg_basebackup`.
    pub async fn is_worth_reusing(self) -> bool {
        let measure = |instance: &crate::Instance| {
            let data_dir = instance.data_dir();
            let mut directories = vec![data_dir.join("base")];
            for tablespace in list_tablespaces(data_dir)? {
                directories.extend(version_dir(&tablespace.location, instance.major())?);
            }
            Ok(is_worth_reusing(&directories))
        };
        self.instance.run_blocking(measure).await.unwrap_or(false)
    }

    fn check_directories_and_programs(self) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        self.require_volumes()?;
        self.check_replaceable()?;
        self.check_movable()?;
        if let Some(why) = inaccessible_ancestor(data_dir, self.instance.account()) {
            let path = data_dir.clone();
            return Err(PgError::Unusable { path, why });
        }
        for dir in [data_dir.parent().unwrap_or(data_dir), &self.config.state_dir] {
            require_writable(dir, Creator::ServerOrAgent).map_err(PgError::file("write to", dir))?;
        }
        if let Some(dir) = self.instance.wal_files().location_for_new_data() {
            require_wal_location(&dir)?;
            let creator = match self.config.wal_dir {
                Some(_) => Creator::ServerOrAgent,
                None => Creator::ServerOnly,
            };
            require_writable(&dir, creator).map_err(PgError::file("write to", &dir))?;
        }
        self.instance
            .binaries()
            .require_intact(&["postgres", "pg_basebackup"])
    }

    fn check_room(
        self,
        content: Option<SourceContent>,
        deletes_old_data: bool,
    ) -> Result<OldDirectories, PgError> {
        let data_dir = self.config.data_dir.as_path();
        let mut budget = SpaceBudget::default();
        self.budget_data_dir(&mut budget, content.as_ref())?;
        let wal_dir = self.budget_external_wal(&mut budget)?;
        let mut old = self.budget_old_tablespaces(&mut budget)?;
        self.budget_new_tablespaces(&mut budget, content, &old)?;
        budget.require(deletes_old_data)?;
        old.dirs.sort();
        Ok(OldDirectories {
            data_dir: self.has_data().then(|| data_dir.to_owned()),
            tablespace_dirs: old.dirs,
            wal_dir,
        })
    }

    /// Adds the old and the new data directory to `budget`.
    fn budget_data_dir(
        self,
        budget: &mut SpaceBudget,
        content: Option<&SourceContent>,
    ) -> Result<(), PgError> {
        let data_dir = self.config.data_dir.as_path();
        let parent = data_dir.parent().unwrap_or(data_dir);
        let base = usage(&data_dir.join("base"))?;
        let base_length = content.and_then(|content| content.base_bytes);
        budget.add(parent, base.replaced_by(base_length), base.allocated)?;
        for name in STATUS_SUBDIRS {
            let bytes = usage(&data_dir.join(name))?.allocated;
            budget.add(parent, bytes, bytes)?;
        }
        // The WAL of a copy arrives next to the data directory, and is then moved.
        budget.add(parent, WAL_BYTES, usage(&data_dir.join("pg_wal"))?.allocated)
    }

    /// Adds the old and the new external WAL directory to `budget`, and returns the old one.
    fn budget_external_wal(self, budget: &mut SpaceBudget) -> Result<Option<PathBuf>, PgError> {
        if let Some(location) = self.instance.wal_files().location_for_new_data() {
            budget.add(&location, WAL_BYTES, 0)?;
        }
        let old_dir = external_wal_dir(&self.config.data_dir);
        if let Some(dir) = &old_dir {
            budget.add(dir, 0, usage(dir)?.allocated)?;
        }
        Ok(old_dir)
    }

    /// Measures this node's tablespaces, and adds them to `budget` as old data.
    fn budget_old_tablespaces(self, budget: &mut SpaceBudget) -> Result<OldTablespaces, PgError> {
        let mut old = OldTablespaces::default();
        for tablespace in list_tablespaces(&self.config.data_dir)? {
            if let Some(dir) = version_dir(&tablespace.location, self.instance.major())? {
                let used = usage(&dir)?;
                budget.add(&dir, 0, used.allocated)?;
                old.usage.insert(resolve_links(&tablespace.location), used);
                old.dirs.push(dir);
            }
        }
        Ok(old)
    }

    /// Checks the location of each tablespace that the copy will have, and adds its size to `budget`.
    fn budget_new_tablespaces(
        self,
        budget: &mut SpaceBudget,
        content: Option<SourceContent>,
        old: &OldTablespaces,
    ) -> Result<(), PgError> {
        let wanted = match content {
            Some(content) => content.tablespaces,
            None => list_tablespaces(&self.config.data_dir)?
                .into_iter()
                .map(|own| (own.location, None))
                .collect(),
        };
        let mut taken = Vec::new();
        for (location, length) in wanted {
            let dir = self.check_tablespace_location(&location, &old.usage, &mut taken)?;
            let replaced = old.usage.get(&resolve_links(&dir)).copied().unwrap_or_default();
            budget.add(&dir, replaced.replaced_by(length), 0)?;
        }
        Ok(())
    }

    /// Returns where the tablespace that the source has at `location` would be copied, and adds that to `taken`. The
    /// locations in `old` are vacated first.
    fn check_tablespace_location(
        self,
        location: &Path,
        old: &BTreeMap<PathBuf, Usage>,
        taken: &mut Vec<PathBuf>,
    ) -> Result<PathBuf, PgError> {
        let LocalLocation { dir, is_mapped } = self.instance.tablespaces().local_location(location)?;
        let resolved = resolve_links(&dir);
        let unusable = |why: String| PgError::TablespaceLocation {
            location: dir.clone(),
            why,
        };
        if taken.contains(&resolved) {
            return Err(unusable(
                "another tablespace is copied there; move one of them".to_owned(),
            ));
        }
        if !old.contains_key(&resolved)
            && let Some(occupied) = version_dir(&dir, self.instance.major())?
        {
            return Err(occupied_error(&occupied));
        }
        let creator = match is_mapped {
            true => Creator::ServerOrAgent,
            false => Creator::ServerOnly,
        };
        require_writable(&dir, creator).map_err(|error| {
            let (uid, dir) = (os_account::uid(), dir.to_string_lossy());
            let command = format!("sudo install -d -m 700 -o {uid} {}", pg_quote::shell_word(&dir));
            unusable(match error.kind() {
                io::ErrorKind::PermissionDenied => format!("{error}; run \"{command}\""),
                _ => format!("{error}; provide a writable directory there"),
            })
        })?;
        taken.push(resolved);
        Ok(dir)
    }
}

fn usage(path: &Path) -> Result<Usage, PgError> {
    Usage::of(path).map_err(PgError::file("determine the size of", path))
}

/// Fails unless `creator` can create entries in `dir`, or can create `dir`.
fn require_writable(dir: &Path, creator: Creator) -> io::Result<()> {
    // The final "." requires a directory.
    let dir = nearest_existing(dir).join(".");
    let access = AccessFlags::W_OK | AccessFlags::X_OK;
    let check = || Ok(faccessat(AT_FDCWD, &dir, access, AtFlags::AT_EACCESS)?);
    match os_account::scope(check) {
        Err(_) if creator == Creator::ServerOrAgent => check(),
        result => result,
    }
}
