//! Checks whether an untrusted user could modify or replace a file, for example a program that root is about to run.
//!
//! The trusted users are root and one given account. A path is *protected* if no other user can write to the file, to a
//! directory above it, or to anything that a symbolic link on the way leads through.

use std::fs::Metadata;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The maximum number of symbolic links to follow in one path.
pub(crate) const MAX_LINKS: u8 = 40;

const GROUP_WRITE: u32 = 0o020;
const OTHERS_WRITE: u32 = 0o002;
/// In a directory with this bit, such as `/tmp`, users cannot rename or remove the entries of other users.
const STICKY: u32 = 0o1000;

/// Returns whether only root or `account` (a user ID and a group ID) can modify `path` or a directory or link that
/// leads to it.
///
/// # Errors
/// A component of the path is missing or inaccessible.
pub fn is_protected(path: &Path, account: (u32, u32)) -> io::Result<bool> {
    let (uid, gid) = account;
    Trusted { uid, gid }.protects_path(&std::path::absolute(path)?, Place::Target, MAX_LINKS)
}

/// Returns whether root can use `path` without trusting another user. A missing file is not trusted.
#[must_use]
pub fn only_root_can_modify(path: &Path) -> bool {
    is_protected(path, (0, 0)).unwrap_or(false)
}

/// Where a file is in the path that is being checked.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Place {
    /// The file in question.
    Target,
    /// A directory on the way to it.
    Ancestor,
}

/// The owner, group and permission bits of a file.
#[derive(Clone, Copy)]
struct Access {
    uid: u32,
    gid: u32,
    mode: u32,
}

impl Access {
    fn of(metadata: &Metadata) -> Access {
        Access {
            uid: metadata.uid(),
            gid: metadata.gid(),
            mode: metadata.mode(),
        }
    }
}

/// The user and the group that are trusted in addition to root's.
#[derive(Clone, Copy)]
struct Trusted {
    uid: u32,
    gid: u32,
}

impl Trusted {
    fn includes_user(self, uid: u32) -> bool {
        uid == 0 || uid == self.uid
    }

    fn includes_group(self, gid: u32) -> bool {
        gid == 0 || gid == self.gid
    }

    /// Checks `path`, which is at `place`, and then each directory above it.
    fn protects_path(self, path: &Path, place: Place, links_left: u8) -> io::Result<bool> {
        // A trailing slash would hide a link.
        let path: PathBuf = path.components().collect();
        if !self.protects_entry(&path, place, links_left)? {
            return Ok(false);
        }
        for directory in path.ancestors().skip(1) {
            if !self.protects_entry(directory, Place::Ancestor, links_left)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Checks the last component of `path`. A symbolic link needs a trusted owner and a protected destination.
    fn protects_entry(self, path: &Path, place: Place, links_left: u8) -> io::Result<bool> {
        let metadata = path.symlink_metadata()?;
        if !metadata.is_symlink() {
            return Ok(self.are_only_writers(Access::of(&metadata), place));
        }
        let destination = path.with_file_name(path.read_link()?);
        if !self.includes_user(metadata.uid()) || links_left == 0 {
            return Ok(false);
        }
        self.protects_path(&destination, place, links_left - 1)
    }

    /// Returns whether only trusted users can change the file or, for an ancestor, replace its entries.
    fn are_only_writers(self, file: Access, place: Place) -> bool {
        if !self.includes_user(file.uid) {
            return false;
        }
        if place == Place::Ancestor && file.mode & STICKY != 0 {
            return true;
        }
        let untrusted_group_can_write = file.mode & GROUP_WRITE != 0 && !self.includes_group(file.gid);
        let anyone_can_write = file.mode & OTHERS_WRITE != 0;
        !untrusted_group_can_write && !anyone_can_write
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_other_users_can_modify_are_not_trusted() {
        let trusted = Trusted { uid: 26, gid: 26 };
        let is_safe = |uid, gid, mode, place| trusted.are_only_writers(Access { uid, gid, mode }, place);
        assert!(is_safe(0, 0, 0o755, Place::Target));
        assert!(is_safe(26, 26, 0o775, Place::Target));
        assert!(is_safe(0, 0, 0o1777, Place::Ancestor));
        assert!(!is_safe(0, 0, 0o1777, Place::Target));
        assert!(!is_safe(0, 100, 0o775, Place::Ancestor));
        assert!(!is_safe(1000, 0, 0o755, Place::Ancestor));
    }
}
