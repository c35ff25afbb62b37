//! Keeps a directory repository usable for the agent after root has written to it, by giving new files the owner and
//! mode of the existing ones.

use crate::format::layout::MARKER;
use nix::fcntl::{OFlag, openat};
use nix::sys::stat::Mode;
use std::fs::{self, File, Permissions};
use std::io;
use std::os::unix::fs::{MetadataExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};

/// The owner and mode of the files that the agent writes.
#[derive(Debug, Clone)]
pub(crate) struct InheritedPermissions {
    root: PathBuf,
    uid: u32,
    gid: u32,
    mode: u32,
}

impl InheritedPermissions {
    /// Reads the owner and mode from the repository's marker file, or from its directory if there is no marker yet.
    pub(crate) fn from_repository(root: &Path) -> io::Result<InheritedPermissions> {
        let model = fs::symlink_metadata(root.join(MARKER)).or_else(|_| fs::metadata(root))?;
        Ok(InheritedPermissions {
            root: root.to_owned(),
            uid: model.uid(),
            gid: model.gid(),
            mode: model.mode() & 0o664,
        })
    }

    /// Counts the parent directories of the object `key` that exist.
    pub(crate) fn existing_parents(&self, key: &str) -> usize {
        key.match_indices('/')
            .take_while(|(end, _)| self.root.join(&key[..*end]).exists())
            .count()
    }

    /// Applies the owner and mode to the object `key` and its parent directories, except for the first `existing` ones.
    pub(crate) fn apply(&self, key: &str, existing: usize) -> io::Result<()> {
        let mut file = File::open(&self.root)?;
        for (depth, name) in key.split('/').enumerate() {
            // Another account may control these directories, so never follow a link.
            let flags = OFlag::O_RDONLY | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK | OFlag::O_CLOEXEC;
            file = openat(&file, name, flags, Mode::empty())?.into();
            let metadata = file.metadata()?;
            // Change only what root has just created.
            if depth < existing || metadata.uid() != 0 {
                continue;
            }
            // A directory also gets the execute bit for everyone who may read it.
            let search = if metadata.is_dir() {
                (self.mode & 0o444) >> 2
            } else {
                0
            };
            let mode = metadata.mode() | self.mode | search;
            if mode != metadata.mode() {
                file.set_permissions(Permissions::from_mode(mode))?;
            }
            if (metadata.uid(), metadata.gid()) != (self.uid, self.gid) {
                fchown(&file, Some(self.uid), Some(self.gid))?;
            }
        }
        Ok(())
    }
}
