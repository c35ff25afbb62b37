//! Atomic, durable replacement of the agent's small state files. After a crash, a file has either its old or its new
//! content.

use crate::reserve::{self, Purpose};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Replaces the content of `path` with `bytes`, with mode 0600. On return, the content and the directory entry are on
/// disk. On a full volume, this uses the [`reserve`] next to the file.
///
/// # Errors
///
/// Fails if the file cannot be written. It then has either its old or its new content.
pub fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().unwrap_or(Path::new("/"));
    reserve::write_with(directory, Purpose::of_file(bytes.len()), bytes.len(), || {
        write_and_rename(path, bytes)
    })?;
    File::open(directory)?.sync_all()
}

fn write_and_rename(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let mut name = path.file_name().unwrap_or_default().to_owned();
    name.push(".new");
    let temporary = path.with_file_name(name);
    let mut file = OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(&temporary)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    fs::rename(&temporary, path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_new_content_replaces_all_of_the_old() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().join("file");
        replace(&path, b"a long content").expect("writable");
        replace(&path, b"short").expect("writable");
        assert_eq!(fs::read(&path).expect("readable"), b"short");
        assert_eq!(fs::read_dir(dir.path()).expect("readable").count(), 1);
    }
}
