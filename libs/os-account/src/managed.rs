//! Access to the directories and files that pgctl itself manages, where the rights of PostgreSQL's operating system
//! account (the account) may not suffice.
//!
//! The parent of a data directory may belong to root, and earlier releases left files owned by root. Each function
//! first acts as the account. If permission is denied, root repeats the operation relative to an open parent directory,
//! which either belongs to the account or is reached without following a symbolic link of any user but root.
//!
//! `scope` runs a closure with only the account's rights, and `crate::uid` returns the account's user ID.
//! `account_to_switch_to` returns `None` if no account is registered or the thread already acts as it, so that there is
//! no fallback to root. To *transfer* a file means to make the account its owner.
//!
//! The last component of each path must be chosen by pgctl or by an administrator, never by the account. No
//! directory is created below a volume that is not mounted: the error then contains a [`mounts::MountError`].

use crate::protected::MAX_LINKS;
use crate::{account_to_switch_to, open_ordinary, scope};
use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd;
use std::os::unix::fs::{DirBuilderExt, FileTypeExt, MetadataExt, OpenOptionsExt, PermissionsExt, chown};
use std::path::{Path, PathBuf};

const LOST_AND_FOUND: &str = "lost+found";

/// Refers to one inode, even if its name is replaced.
struct Handle(File);

impl Handle {
    /// Does not follow a link in the last component.
    fn open(path: &Path) -> io::Result<Handle> {
        File::options()
            .read(true)
            .custom_flags(libc::O_PATH | libc::O_NOFOLLOW)
            .open(path)
            .map(Handle)
    }

    /// Opens `path`, following only symbolic links that root owns.
    fn resolve(path: &Path) -> io::Result<Handle> {
        let mut links_left = MAX_LINKS;
        Handle::open(Path::new("/"))?.walk(&std::path::absolute(path)?, &mut links_left)
    }

    /// Opens `path` relative to this directory, one component at a time. Each link that is followed uses up one of
    /// `links_left`.
    fn walk(mut self, path: &Path, links_left: &mut u8) -> io::Result<Handle> {
        for component in path.components() {
            let next = Handle::open(&self.path().join(component))?;
            let metadata = next.0.metadata()?;
            self = if !metadata.is_symlink() {
                next
            } else if metadata.uid() != 0 {
                let name = component.as_os_str().display();
                return Err(denied(&format!("symbolic link \"{name}\" is not owned by root")));
            } else if *links_left == 0 {
                return Err(io::Error::from_raw_os_error(libc::ELOOP));
            } else {
                *links_left -= 1;
                self.walk(Path::new(&nix::fcntl::readlinkat(&next.0, "")?), links_left)?
            };
        }
        Ok(self)
    }

    /// Returns a path that leads to this inode through its file descriptor, whatever its name is by now.
    fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }

    /// Makes the account the owner.
    fn transfer(&self) -> io::Result<()> {
        account_to_switch_to().map_or(Ok(()), |account| {
            chown(
                self.path(),
                Some(account.uid.as_raw()),
                Some(account.gid.as_raw()),
            )
        })
    }

    /// Makes the account the owner of this directory, unless it contains anything but `lost+found`.
    fn transfer_if_empty(&self) -> io::Result<()> {
        for entry in fs::read_dir(self.path())? {
            if entry?.file_name() != LOST_AND_FOUND {
                return Ok(());
            }
        }
        self.transfer()
    }

    /// Makes the account the owner of root's directories and singly linked files, from this inode downward.
    fn transfer_tree(&self) -> io::Result<()> {
        let metadata = self.0.metadata()?;
        if metadata.is_dir() {
            for entry in fs::read_dir(self.path())? {
                let entry = entry?;
                if entry.file_name() != LOST_AND_FOUND {
                    match Handle::open(&entry.path()) {
                        Err(error) if error.kind() == ErrorKind::NotFound => {}
                        handle => handle?.transfer_tree()?,
                    }
                }
            }
        }
        if metadata.uid() == 0 && (metadata.is_dir() || (metadata.is_file() && metadata.nlink() == 1)) {
            self.transfer()?;
        }
        Ok(())
    }
}

fn denied(reason: &str) -> io::Error {
    io::Error::new(
        ErrorKind::PermissionDenied,
        format!("permission denied: {reason}"),
    )
}

/// Fails unless `path` itself, rather than the target of a link, belongs to root or to the account.
fn reject_other_owner(path: &Path) -> io::Result<()> {
    if ![0, crate::uid()].contains(&path.symlink_metadata()?.uid()) {
        return Err(denied("the owner is another user"));
    }
    Ok(())
}

/// Passes `work` a name for `path` whose parent cannot be replaced. `work` must not follow the last component.
fn in_parent<T>(path: &Path, work: impl FnOnce(&Path) -> io::Result<T>) -> io::Result<T> {
    let path = std::path::absolute(path)?;
    let (Some(parent), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(ErrorKind::InvalidInput.into());
    };
    // The final "." makes the kernel follow every link.
    let parent = match scope(|| Handle::open(&parent.join("."))) {
        Ok(handle) if handle.0.metadata()?.uid() == crate::uid() => handle,
        _ => Handle::resolve(parent)?,
    };
    work(&parent.path().join(name))
}

/// Runs `as_account`. If permission is denied and this process can act as root, runs `as_root` relative to the open
/// parent directory.
fn as_account_or_root<T>(
    path: &Path,
    as_account: impl FnOnce(&Path) -> io::Result<T>,
    as_root: impl FnOnce(&Path) -> io::Result<T>,
) -> io::Result<T> {
    match scope(|| as_account(path)) {
        Err(error) if error.kind() == ErrorKind::PermissionDenied && account_to_switch_to().is_some() => {
            in_parent(path, as_root)
        }
        result => result,
    }
}

/// Creates a directory that the account owns. Fails if the name exists.
pub fn create_dir(path: &Path, mode: u32) -> io::Result<()> {
    if !path.exists() {
        mounts::require_mounted(path)?;
    }
    let create = |path: &Path| DirBuilder::new().mode(mode).create(path);
    as_account_or_root(path, create, |path| {
        create(path)?;
        Handle::open(path)?.transfer_if_empty()
    })
}

/// Creates the missing ancestors of `path` with mode 0755, regardless of the umask.
pub fn create_parents(path: &Path) -> io::Result<()> {
    let Some(parent) = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty() && !parent.exists())
    else {
        return Ok(());
    };
    mounts::require_mounted(path)?;
    create_parents(parent)?;
    let create = |path: &Path| -> io::Result<()> {
        fs::create_dir(path)?;
        let flags = libc::O_DIRECTORY | libc::O_NOFOLLOW;
        let directory = File::options().read(true).custom_flags(flags).open(path)?;
        directory.set_permissions(Permissions::from_mode(0o755))
    };
    match as_account_or_root(parent, create, create) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        result => result,
    }
}

/// Creates a private directory for the account, with its parents. An existing directory is transferred to the account
/// only if it is empty.
pub fn provide_dir(path: &Path) -> io::Result<()> {
    mounts::require_mounted(path)?;
    create_parents(path)?;
    match create_dir(path, 0o700) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_dir() => {}
        result => return result,
    }
    if account_to_switch_to().is_none() || fs::metadata(path)?.uid() == crate::uid() {
        return Ok(());
    }
    Handle::resolve(path)?.transfer_if_empty()
}

/// Runs `work`, which creates directories at a `location` that the server chose, such as a tablespace's. `work` gets
/// only the account's rights. If they do not suffice, the error has the command for the administrator.
pub fn at_untrusted_location(location: &Path, work: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
    scope(work).map_err(|error| {
        if error.kind() != ErrorKind::PermissionDenied {
            return error;
        }
        let (uid, location) = (crate::uid(), pg_quote::shell_word(&location.to_string_lossy()));
        denied(&format!(
            "if the server should use this location, run: sudo install -d -m 700 -o {uid} {location}"
        ))
    })
}

/// Transfers root's files in a data directory to the account. Skips symbolic links and files with several hard links.
pub fn transfer_tree(path: &Path) -> io::Result<()> {
    if account_to_switch_to().is_none() {
        return Ok(());
    }
    match Handle::resolve(path) {
        // The path leads through a link that root does not own, so transfer nothing. The account's own rights must
        // suffice there.
        Err(error) if error.kind() == ErrorKind::PermissionDenied => Ok(()),
        handle => handle?.transfer_tree(),
    }
}

/// Makes a socket that this process has just bound private to `owner`, a user ID and a group ID.
pub fn transfer_socket(path: &Path, owner: (u32, u32)) -> io::Result<()> {
    let socket = Handle::open(path)?;
    let metadata = socket.0.metadata()?;
    if !metadata.file_type().is_socket() || metadata.nlink() != 1 {
        return Err(denied("the socket was replaced"));
    }
    fs::set_permissions(socket.path(), Permissions::from_mode(0o600))?;
    if nix::unistd::Uid::effective().is_root() {
        chown(socket.path(), Some(owner.0), Some(owner.1))?;
    }
    Ok(())
}

/// Renames a file or directory.
pub fn rename(from: impl AsRef<Path>, to: impl AsRef<Path>) -> io::Result<()> {
    let to = to.as_ref();
    as_account_or_root(
        from.as_ref(),
        |from| fs::rename(from, to),
        |from| {
            reject_other_owner(from)?;
            in_parent(to, |to| fs::rename(from, to))
        },
    )
}

/// Removes a file.
pub fn remove_file(path: impl AsRef<Path>) -> io::Result<()> {
    let remove = |path: &Path| fs::remove_file(path);
    as_account_or_root(path.as_ref(), remove, remove)
}

/// Removes a directory tree that belongs to the account or to root.
pub fn remove_dir_all(path: impl AsRef<Path>) -> io::Result<()> {
    // The standard library does not follow links here, even if they appear concurrently.
    let remove = |path: &Path| fs::remove_dir_all(path);
    as_account_or_root(path.as_ref(), remove, |path| {
        reject_other_owner(path)?;
        remove(path)
    })
}

/// Opens a file with additional `open(2)` flags. `options` must not truncate, because the file is checked afterward.
pub fn open(path: &Path, options: &OpenOptions, flags: i32) -> io::Result<File> {
    let open = |path: &Path, flags: i32| open_ordinary(path, options, flags);
    as_account_or_root(
        path,
        |path| open(path, flags),
        |path| {
            let file = open(path, flags | libc::O_NOFOLLOW)?;
            let metadata = file.metadata()?;
            if !metadata.is_file() || metadata.nlink() != 1 {
                return Err(denied("not a regular file with one link"));
            }
            Ok(file)
        },
    )
}

/// Reads one of the server's standard files, regardless of its owner. The caller must not report the raw contents.
pub fn read(path: impl AsRef<Path>) -> io::Result<Vec<u8>> {
    let file = open(path.as_ref(), File::options().read(true), 0)?;
    // Without a buffer, reads would start at 32 bytes.
    limits::read_from(io::BufReader::new(file))
}

/// Like [`read`], for text.
pub fn read_to_string(path: impl AsRef<Path>) -> io::Result<String> {
    String::from_utf8(read(path)?).map_err(|error| io::Error::new(ErrorKind::InvalidData, error))
}
