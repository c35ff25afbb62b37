//! Creates output files safely: an existing file is never overwritten, and an incomplete file is removed.

use crate::failure::Failure;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;

/// A file that is being written. It is removed on drop unless it is finished, so that it does not block the next
/// attempt.
pub struct NewFile {
    file: File,
    path: PathBuf,
    finished: bool,
}

impl NewFile {
    /// Creates the file with the given permissions.
    ///
    /// # Errors
    /// Fails if the file already exists or cannot be created.
    pub fn create(path: &Path, mode: u32) -> Result<NewFile, Failure> {
        let made = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(path);
        match made {
            Ok(file) => Ok(NewFile {
                file,
                path: path.to_owned(),
                finished: false,
            }),
            Err(error) if error.kind() == std::io::ErrorKind::AlreadyExists => Err(Failure::local(format!(
                "file \"{}\" already exists; choose another name or remove the file",
                path.display()
            ))),
            Err(error) => Err(failed(path, &error)),
        }
    }

    /// Appends to the file.
    pub fn write(&mut self, piece: &[u8]) -> std::io::Result<()> {
        self.file.write_all(piece)
    }

    /// Returns a handle to use as a child process's standard output.
    pub fn output(&self) -> Result<Stdio, Failure> {
        let copy = self.file.try_clone();
        copy.map(Stdio::from).map_err(|error| failed(&self.path, &error))
    }

    /// Flushes the file to disk and keeps it.
    pub fn finish(mut self) -> Result<(), Failure> {
        self.file.sync_all().map_err(|error| failed(&self.path, &error))?;
        self.finished = true;
        Ok(())
    }
}

impl Drop for NewFile {
    fn drop(&mut self) {
        if !self.finished
            && let Err(error) = std::fs::remove_file(&self.path)
        {
            eprintln!(
                "could not remove incomplete file \"{}\": {error}; remove it manually",
                self.path.display()
            );
        }
    }
}

fn failed(path: &Path, error: &std::io::Error) -> Failure {
    Failure::local(format!("could not write file \"{}\": {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_stays_only_when_it_is_whole_and_nothing_is_written_over() {
        let folder = tempfile::tempdir().expect("a directory");
        let path = folder.path().join("orders.dump");
        let mut broken = NewFile::create(&path, 0o600).expect("it is new");
        broken.write(b"half").expect("the write succeeds");
        drop(broken);
        assert!(!path.exists());
        let mut whole = NewFile::create(&path, 0o600).expect("the incomplete file was removed");
        whole.write(b"whole").expect("there is room");
        whole.finish().expect("it is written");
        assert!(NewFile::create(&path, 0o600).is_err());
        assert_eq!(std::fs::read(&path).expect("it stays"), b"whole");
    }
}
