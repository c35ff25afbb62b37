//! The store's file operations, behind traits so that tests can make each of them fail.

use super::OpenError;
use agent_ports::durable;
use agent_ports::reserve::{self, Purpose};
use nix::fcntl::{Flock, FlockArg};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

/// A directory of small files.
pub trait Directory: Send + 'static {
    /// Reads a whole file. Returns `None` if it does not exist.
    fn read(&mut self, name: &str) -> io::Result<Option<Vec<u8>>>;

    /// Atomically creates or replaces a file. A crash leaves the old content until this returns, and the new content
    /// afterward.
    ///
    /// # Errors
    /// After an error, the file has either the old or the new content.
    fn replace(&mut self, name: &str, contents: &[u8]) -> io::Result<()>;

    /// Opens an existing file for appending.
    fn open_to_append(&mut self, name: &str) -> io::Result<Box<dyn AppendFile>>;

    /// Returns the file's path for use in messages.
    fn display_path(&self, name: &str) -> String;
}

/// An append-only file.
pub trait AppendFile: Send {
    /// Durably truncates the file to `len` bytes.
    ///
    /// # Errors
    /// After an error, the file may or may not be truncated.
    fn truncate(&mut self, len: u64) -> io::Result<()>;
    /// Appends `bytes`, which are not durable before [`AppendFile::sync`].
    ///
    /// # Errors
    /// After an error, some of the bytes may have been written.
    fn append(&mut self, bytes: &[u8]) -> io::Result<()>;
    /// Makes the appended bytes durable.
    ///
    /// # Errors
    /// After an error, the bytes since the last success may be lost, and a successful retry proves nothing.
    fn sync(&mut self) -> io::Result<()>;
}

/// The agent's state directory, locked against a second agent until this value is dropped.
#[derive(Debug)]
pub struct StateDir {
    path: PathBuf,
    _lock: Flock<File>,
}

const LOCK_FILE: &str = "agent.lock";

impl StateDir {
    /// Creates the directory if needed, and locks it. The kernel releases the lock when the process exits, so a
    /// leftover lock file is harmless.
    ///
    /// # Errors
    /// Fails if another agent holds the lock, or the directory cannot be created or written.
    pub fn open(path: &Path) -> Result<StateDir, OpenError> {
        let failed = |what, source| OpenError::Io {
            what,
            path: path.display().to_string(),
            source,
        };
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(path)
            .map_err(|error| failed("could not create state directory", error))?;
        let lock = OpenOptions::new()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(path.join(LOCK_FILE))
            .map_err(|error| failed("could not create the lock file in", error))?;
        let mut lock = Flock::lock(lock, FlockArg::LockExclusiveNonblock).map_err(|(mut file, errno)| {
            if errno != nix::errno::Errno::EWOULDBLOCK {
                return failed("could not lock state directory", errno.into());
            }
            let mut holder = String::new();
            // The process ID is only for the message. The lock holder may not have written it yet.
            let holder = match file.read_to_string(&mut holder) {
                Ok(_) if !holder.trim().is_empty() => format!("process {}", holder.trim()),
                _ => "unknown process ID".to_owned(),
            };
            OpenError::InUse {
                path: path.to_owned(),
                holder,
            }
        })?;
        // Overwrite in place, which needs no free space. The process ID serves only the message above.
        if let Err(error) = lock.write_all(format!("{:<10}", std::process::id()).as_bytes()) {
            tracing::warn!(%error, "could not write the process ID to file \"{LOCK_FILE}\"");
        }
        Ok(StateDir {
            path: path.to_owned(),
            _lock: lock,
        })
    }
}

impl Directory for StateDir {
    fn read(&mut self, name: &str) -> io::Result<Option<Vec<u8>>> {
        read(&self.path, name)
    }

    fn replace(&mut self, name: &str, contents: &[u8]) -> io::Result<()> {
        durable::replace(&self.path.join(name), contents)
    }

    fn open_to_append(&mut self, name: &str) -> io::Result<Box<dyn AppendFile>> {
        let file = OpenOptions::new().append(true).open(self.path.join(name))?;
        Ok(Box::new(RealFile {
            file,
            directory: self.path.clone(),
        }))
    }

    fn display_path(&self, name: &str) -> String {
        self.path.join(name).display().to_string()
    }
}

/// Reads a whole file. Returns `None` if it does not exist.
pub fn read(directory: &Path, name: &str) -> io::Result<Option<Vec<u8>>> {
    match fs::read(directory.join(name)) {
        Ok(bytes) => Ok(Some(bytes)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

struct RealFile {
    file: File,
    directory: PathBuf,
}

impl AppendFile for RealFile {
    fn truncate(&mut self, len: u64) -> io::Result<()> {
        self.file.set_len(len)?;
        self.file.sync_all()
    }

    fn append(&mut self, bytes: &[u8]) -> io::Result<()> {
        // A repeated attempt continues after the bytes that the previous one has written.
        let mut rest = bytes;
        reserve::write_with(&self.directory, Purpose::Bulk, bytes.len(), || {
            while !rest.is_empty() {
                match self.file.write(rest)? {
                    0 => return Err(io::ErrorKind::WriteZero.into()),
                    written => rest = &rest[written..],
                }
            }
            Ok(())
        })
    }

    fn sync(&mut self) -> io::Result<()> {
        self.file.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn second_agent_is_rejected_with_holder_pid() {
        let dir = tempfile::tempdir().expect("temp dir");
        let first = StateDir::open(dir.path()).expect("the first agent gets the lock");
        let error = StateDir::open(dir.path()).expect_err("locked");
        let pid = std::process::id().to_string();
        assert!(
            matches!(&error, OpenError::InUse { holder, .. } if holder.contains(&pid)),
            "{error}"
        );
        drop(first);
        StateDir::open(dir.path()).expect("the lock was released");
    }

    #[test]
    fn replace_leaves_no_temporary_file() {
        let dir = tempfile::tempdir().expect("temp dir");
        let mut state = StateDir::open(dir.path()).expect("open");
        assert_eq!(state.read("f").expect("read"), None);
        state.replace("f", b"one").expect("create");
        state.replace("f", b"two!").expect("replace");
        assert_eq!(state.read("f").expect("read").as_deref(), Some(&b"two!"[..]));
        let names: Vec<_> = fs::read_dir(dir.path())
            .expect("list")
            .map(|entry| entry.expect("entry").file_name())
            .collect();
        assert_eq!(names.len(), 2, "{names:?}");
    }
}
