//! Stores a dump in `pg_dump`'s directory format, which supports parallel dump and restore, as one tar archive.

use crate::dump::{Dump, DumpWriter, read_dump};
use crate::error::Error;
use crate::repository::Repository;
use crate::tar::{Entry, EntryKind, Visitor, Walker};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The size of the read buffer.
const PIECE: usize = 256 << 10;
const BLOCK: u64 = 512;

/// Writes the files in `folder` to a dump. Calls `tell` with the number of bytes written so far.
///
/// # Errors
/// Fails if a file cannot be read or is not one that `pg_dump` creates, or if a part cannot be written.
pub async fn write_folder(
    folder: &Path,
    writer: &mut DumpWriter,
    mut tell: impl FnMut(u64),
) -> Result<(), Error> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(folder).map_err(Error::file("read", folder))? {
        paths.push(entry.map_err(Error::file("read", folder))?.path());
    }
    paths.sort();
    let (mut piece, mut done) = (vec![0; PIECE], 0);
    for path in paths {
        let mut file = os_account::open(&path).map_err(Error::file("open", &path))?;
        let facts = file.metadata().map_err(Error::file("read", &path))?;
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if !facts.is_file() || name.is_empty() || name.len() >= 100 {
            return Err(Error::Refused {
                name: path.display().to_string(),
                why: "unexpected file in a directory-format dump".to_owned(),
            });
        }
        writer.write(&header(name, facts.len())).await?;
        let mut left = facts.len();
        while left > 0 {
            let length = file.read(&mut piece).map_err(Error::file("read", &path))?;
            if length == 0 || length as u64 > left {
                return Err(Error::Refused {
                    name: path.display().to_string(),
                    why: "file changed while being read".to_owned(),
                });
            }
            writer.write(&piece[..length]).await?;
            left -= length as u64;
            done += length as u64;
            tell(done);
        }
        let padding = facts.len().next_multiple_of(BLOCK) - facts.len();
        writer.write(&[0; BLOCK as usize][..padding as usize]).await?;
    }
    writer.write(&[0; 2 * BLOCK as usize]).await
}

/// Extracts a directory-format dump into the empty directory `into`. Each part is verified before it is used.
///
/// # Errors
/// Fails if a part is missing or damaged, the content is not a valid tar archive, or a file cannot be written.
pub async fn read_folder(repository: &Repository, dump: &Dump, into: &Path) -> Result<(), Error> {
    let (mut walker, mut files) = (Walker::default(), Files::new(into));
    read_dump(repository, dump, |bytes| {
        walker.feed(bytes, &mut files).map_err(std::io::Error::other)
    })
    .await?;
    walker.finish().map_err(|why| Error::Refused {
        name: format!("dump \"{}\"", dump.id),
        why,
    })
}

struct Files {
    into: PathBuf,
    file: Option<File>,
}

impl Files {
    fn new(into: &Path) -> Files {
        Files {
            into: into.to_owned(),
            file: None,
        }
    }
}

impl Visitor for Files {
    fn begin(&mut self, entry: &Entry) -> Result<(), String> {
        if entry.kind != EntryKind::File || entry.path.contains('/') {
            return Err(format!("unexpected entry \"{}\" in dump", entry.path));
        }
        let path = self.into.join(&entry.path);
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&path);
        self.file = Some(file.map_err(|error| format!("{}: {error}", path.display()))?);
        Ok(())
    }

    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), String> {
        match &mut self.file {
            Some(file) => file
                .write_all(piece)
                .map_err(|error| format!("{}: {error}", entry.path)),
            None => Err(format!("file \"{}\" is not open", entry.path)),
        }
    }

    fn end(&mut self, _: &Entry) -> Result<(), String> {
        self.file = None;
        Ok(())
    }
}

/// Builds the tar header of a regular file.
fn header(name: &str, bytes: u64) -> [u8; BLOCK as usize] {
    let mut header = [0; BLOCK as usize];
    let mut put = |at: usize, text: &[u8]| header[at..at + text.len()].copy_from_slice(text);
    put(0, name.as_bytes());
    put(100, b"0000600\0");
    put(108, b"0000000\0");
    put(116, b"0000000\0");
    let octal = format!("{bytes:011o}\0");
    if octal.len() == 12 {
        put(124, octal.as_bytes());
    } else {
        // Sizes from 8 GiB up use the binary encoding, which the highest bit marks.
        put(124, &[0x80, 0, 0, 0]);
        put(128, &bytes.to_be_bytes());
    }
    put(136, b"00000000000\0");
    put(148, b"        ");
    put(156, b"0");
    put(257, b"ustar\x0000");
    let sum: u32 = header.iter().map(|byte| u32::from(*byte)).sum();
    header[148..156].copy_from_slice(format!("{sum:06o}\0 ").as_bytes());
    header
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dump::Format;
    use crate::layout::Line;
    use agent_core::pg::SystemId;
    use object_store::memory::InMemory;
    use std::sync::Arc;

    async fn kept(folder: &Path) -> (Repository, Result<Dump, Error>) {
        let repository = Repository::over(Arc::new(InMemory::new())).await.expect("opens");
        let line = Line::new("demo", SystemId(77));
        let of = Dump {
            format: Format::Directory,
            ..Dump::begun("d1", &line)
        };
        let mut writer = DumpWriter::begin(std::slice::from_ref(&repository), &line, of)
            .await
            .expect("begins");
        let kept = match write_folder(folder, &mut writer, |_| ()).await {
            Ok(()) => writer.finish(1).await,
            Err(error) => Err(error),
        };
        (repository, kept)
    }

    #[tokio::test]
    async fn the_files_of_a_dump_come_out_as_they_went_in() {
        let folder = tempfile::tempdir().expect("a folder");
        let sizes = [
            ("toc.dat", 700),
            ("3001.dat", 0),
            ("3002.dat", 512),
            ("blob_1.dat", 1_000_000),
        ];
        for (name, size) in sizes {
            let content: Vec<u8> = (0..size).map(|at: u32| (at % 251) as u8).collect();
            fs::write(folder.path().join(name), content).expect("written");
        }
        let (repository, dump) = kept(folder.path()).await;
        let dump = dump.expect("is kept");
        let out = tempfile::tempdir().expect("a folder");
        read_folder(&repository, &dump, out.path())
            .await
            .expect("comes out");
        for (name, size) in sizes {
            let read = |folder: &tempfile::TempDir| fs::read(folder.path().join(name)).expect("there");
            assert_eq!(read(&out).len(), size as usize, "{name}");
            assert_eq!(read(&out), read(&folder), "{name}");
        }
        assert_eq!(fs::read_dir(out.path()).expect("lists").count(), sizes.len());
        let again = read_folder(&repository, &dump, out.path()).await;
        assert!(again.is_err(), "existing files must not be overwritten");
    }

    #[tokio::test]
    async fn what_is_no_dump_is_refused() {
        let folder = tempfile::tempdir().expect("a folder");
        fs::create_dir(folder.path().join("inside")).expect("a folder");
        let (_, kept) = kept(folder.path()).await;
        assert!(matches!(kept, Err(Error::Refused { .. })), "{kept:?}");
    }

    #[test]
    fn a_large_files_length_is_told_as_tar_tells_it() {
        struct Seen(Vec<(String, u64)>);
        impl Visitor for Seen {
            fn begin(&mut self, entry: &Entry) -> Result<(), String> {
                self.0.push((entry.path.clone(), entry.bytes));
                Ok(())
            }
            fn content(&mut self, _: &Entry, _: &[u8]) -> Result<(), String> {
                Ok(())
            }
            fn end(&mut self, _: &Entry) -> Result<(), String> {
                Ok(())
            }
        }
        for bytes in [1, (8 << 30) - 1, 8 << 30, 1 << 45] {
            let mut seen = Seen(Vec::new());
            Walker::default()
                .feed(&header("3001.dat", bytes), &mut seen)
                .expect("is read");
            assert_eq!(seen.0, [("3001.dat".to_owned(), bytes)]);
        }
    }
}
