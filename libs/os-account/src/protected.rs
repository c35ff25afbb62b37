//! Checks which users can modify or replace a file.

use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// The maximum number of symbolic links to follow in one path.
pub(crate) const MAX_LINKS: u8 = 40;

/// Returns whether only root or `account` (a user ID and a group ID) can modify `path` or a directory or link that
/// leads to it.
///
/// # Errors
/// A component of the path is missing or inaccessible.
pub fn is_protected(path: &Path, account: (u32, u32)) -> io::Result<bool> {
    walk(&std::path::absolute(path)?, account, false, MAX_LINKS)
}

/// Returns whether root can use `path` without trusting another user. A missing file is not trusted.
#[must_use]
pub fn only_root_can_modify(path: &Path) -> bool {
    is_protected(path, (0, 0)).unwrap_or(false)
}

/// Checks `path`, its ancestors and the targets of any links among them. `is_ancestor` means that `path` itself is only
/// a directory on the way to the file in question.
fn walk(path: &Path, account: (u32, u32), is_ancestor: bool, links_left: u8) -> io::Result<bool> {
    // A trailing slash would hide a link.
    let path: PathBuf = path.components().collect();
    for (depth, part) in path.ancestors().enumerate() {
        let is_ancestor = is_ancestor || depth > 0;
        let metadata = part.symlink_metadata()?;
        let protected = if metadata.is_symlink() {
            let target = part.with_file_name(part.read_link()?);
            [0, account.0].contains(&metadata.uid())
                && links_left > 0
                && walk(&target, account, is_ancestor, links_left - 1)?
        } else {
            mode_protects(
                (metadata.uid(), metadata.gid()),
                metadata.mode(),
                is_ancestor,
                account,
            )
        };
        if !protected {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether only root or `account` can write to a file with this `owner` and `mode`. Both pairs are a user ID
/// and a group ID. For an ancestor directory, the sticky bit is enough to protect its entries.
fn mode_protects(owner: (u32, u32), mode: u32, is_ancestor: bool, account: (u32, u32)) -> bool {
    // The write bits that must be clear. Group write permission is allowed only for the group of root or of the
    // account.
    let others_write = if [0, account.1].contains(&owner.1) {
        0o002
    } else {
        0o022
    };
    let sticky = is_ancestor && mode & 0o1000 != 0;
    [0, account.0].contains(&owner.0) && (sticky || mode & others_write == 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_that_other_users_can_modify_are_not_trusted() {
        // Each pair is a user ID and a group ID. The Boolean is whether the file is an ancestor directory.
        let account = (26, 26);
        assert!(mode_protects((0, 0), 0o755, false, account));
        assert!(mode_protects(account, 0o775, false, account));
        assert!(mode_protects((0, 0), 0o1777, true, account));
        assert!(!mode_protects((0, 0), 0o1777, false, account));
        assert!(!mode_protects((0, 100), 0o775, true, account));
        assert!(!mode_protects((1000, 0), 0o755, true, account));
    }
}
