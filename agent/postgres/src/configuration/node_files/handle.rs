//! Opens a file in the server's directories without following symbolic links.

use crate::PgError;
use std::io::ErrorKind;
use std::os::fd::AsRawFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

/// An open file or directory that is accessed by descriptor instead of by name. The agent may be root, and the server's
/// OS user could replace any name with a symbolic link.
pub(crate) struct Handle(fs::File);

impl Handle {
    /// Opens `name` below `root`. Returns `None` if it is missing, or if its path leads through a symbolic link.
    pub(crate) fn open(root: &Path, name: &Path) -> Result<Option<Handle>, PgError> {
        let open = || -> io::Result<Option<Handle>> {
            let path = root.canonicalize()?.join(name);
            let file = fs::OpenOptions::new()
                .read(true)
                .custom_flags(libc::O_PATH)
                .open(&path)?;
            // The kernel reports the real path of the descriptor. It differs from `path` if a link was followed.
            let handle = Handle(file);
            Ok((fs::read_link(handle.path())? == path).then_some(handle))
        };
        match open() {
            Ok(handle) => Ok(handle),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
            Err(error) => Err(PgError::file("open", &root.join(name))(error)),
        }
    }

    /// A path that refers to the same object until the handle is dropped.
    pub(crate) fn path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.0.as_raw_fd()))
    }
}
