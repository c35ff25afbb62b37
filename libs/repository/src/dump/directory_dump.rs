//! Stores a dump in `pg_dump`'s directory format, which supports parallel dump and restore, as one tar archive.

use crate::backup::tar::{Entry, EntryKind, TarParser, Visitor};
use crate::dump::{Dump, DumpWriter, read_dump};
use crate::error::{ArchiveError, Error, FileError, Refusal};
use crate::repository::Repository;
use pg_formats::tar_header::{self, BLOCK_BYTES, TarHeader};
use std::fs::{self, File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The size of the read buffer.
const READ_BYTES: usize = 256 << 10;

/// Writes the files in `dir` to a dump. Calls `progress` with the number of bytes written so far.
///
/// # Errors
/// Fails if a file cannot be read or is not one that `pg_dump` creates, or if a part cannot be written.
pub async fn write_directory_dump(
    dir: &Path,
    writer: &mut DumpWriter,
    mut progress: impl FnMut(u64),
) -> Result<(), Error> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(dir).map_err(Error::file("read", dir))? {
        paths.push(entry.map_err(Error::file("read", dir))?.path());
    }
    paths.sort();
    let (mut buffer, mut done) = (vec![0; READ_BYTES], 0);
    for path in paths {
        let mut file = os_account::open(&path).map_err(Error::file("open", &path))?;
        let metadata = file.metadata().map_err(Error::file("read", &path))?;
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        let unexpected = || Error::refused(path.display(), Refusal::UnexpectedDumpFile);
        if !metadata.is_file() || name.is_empty() {
            return Err(unexpected());
        }
        let header = TarHeader::new(name, tar_header::FILE, metadata.len()).map_err(|_| unexpected())?;
        writer.write(&header.0).await?;
        let mut remaining = metadata.len();
        while remaining > 0 {
            let length = file.read(&mut buffer).map_err(Error::file("read", &path))?;
            if length == 0 || length as u64 > remaining {
                return Err(Error::refused(path.display(), Refusal::FileChanged));
            }
            writer.write(&buffer[..length]).await?;
            remaining -= length as u64;
            done += length as u64;
            progress(done);
        }
        let padding = metadata.len().next_multiple_of(BLOCK_BYTES as u64) - metadata.len();
        writer.write(&[0; BLOCK_BYTES][..padding as usize]).await?;
    }
    // Two zero blocks end a tar archive.
    writer.write(&[0; 2 * BLOCK_BYTES]).await
}

/// Extracts a directory-format dump into the empty directory `into`. Each part is verified before it is used.
///
/// # Errors
/// Fails if a part is missing or damaged, the content is not a valid tar archive, or a file cannot be written.
pub async fn extract_directory_dump(repository: &Repository, dump: &Dump, into: &Path) -> Result<(), Error> {
    let (mut parser, mut files) = (TarParser::default(), FileExtractor::new(into));
    read_dump(repository, dump, |bytes| {
        parser.feed(bytes, &mut files).map_err(std::io::Error::other)
    })
    .await?;
    parser
        .finish()
        .map_err(|why| Error::refused(format!("dump \"{}\"", dump.id), why))
}

/// Writes the archive's files into the directory `into`, and rejects any other kind of entry.
struct FileExtractor {
    into: PathBuf,
    file: Option<File>,
}

impl FileExtractor {
    fn new(into: &Path) -> FileExtractor {
        FileExtractor {
            into: into.to_owned(),
            file: None,
        }
    }
}

impl Visitor for FileExtractor {
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        if entry.kind != EntryKind::File || entry.path.contains('/') {
            return Err(ArchiveError::UnexpectedDumpEntry(entry.path.clone()));
        }
        let path = self.into.join(&entry.path);
        let file = os_account::scope(|| {
            OpenOptions::new()
                .write(true)
                .create_new(true)
                .mode(0o600)
                .open(&path)
        });
        self.file = Some(file.map_err(FileError::at(&path))?);
        Ok(())
    }

    fn content(&mut self, entry: &Entry, buffer: &[u8]) -> Result<(), ArchiveError> {
        let file = self.file.as_mut().ok_or(ArchiveError::DataOutsideEntry)?;
        Ok(file.write_all(buffer).map_err(FileError::at(&entry.path))?)
    }

    fn end(&mut self, _: &Entry) -> Result<(), ArchiveError> {
        self.file = None;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dump::Format;
    use crate::format::layout::IncarnationKey;
    use object_store::memory::InMemory;
    use pg_formats::SystemId;
    use std::sync::Arc;

    async fn store_directory(dir: &Path) -> (Repository, Result<Dump, Error>) {
        let repository = Repository::from_store(Arc::new(InMemory::new()))
            .await
            .expect("open the repository");
        let incarnation = IncarnationKey::new("demo", SystemId(77));
        let metadata = Dump {
            format: Format::Directory,
            ..Dump::new("d1", &incarnation)
        };
        let mut writer = DumpWriter::begin(std::slice::from_ref(&repository), &incarnation, metadata)
            .await
            .expect("begin the dump");
        let result = match write_directory_dump(dir, &mut writer, |_| ()).await {
            Ok(()) => writer.finish(1).await,
            Err(error) => Err(error),
        };
        (repository, result)
    }

    #[tokio::test]
    async fn directory_dump_round_trips() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let sizes = [
            ("toc.dat", 700),
            ("3001.dat", 0),
            ("3002.dat", 512),
            ("blob_1.dat", 1_000_000),
        ];
        for (name, size) in sizes {
            let content: Vec<u8> = (0..size).map(|at: u32| (at % 251) as u8).collect();
            fs::write(dir.path().join(name), content).expect("write the file");
        }
        let (repository, dump) = store_directory(dir.path()).await;
        let dump = dump.expect("store the dump");
        let out = tempfile::tempdir().expect("create a temporary directory");
        extract_directory_dump(&repository, &dump, out.path())
            .await
            .expect("extract the dump");
        for (name, size) in sizes {
            let read = |dir: &tempfile::TempDir| fs::read(dir.path().join(name)).expect("read the file");
            assert_eq!(read(&out).len(), size as usize, "{name}");
            assert_eq!(read(&out), read(&dir), "{name}");
        }
        assert_eq!(
            fs::read_dir(out.path())
                .expect("list the extracted files")
                .count(),
            sizes.len()
        );
        let again = extract_directory_dump(&repository, &dump, out.path()).await;
        assert!(again.is_err(), "existing files must not be overwritten");
    }

    #[tokio::test]
    async fn rejects_subdirectory_in_dump() {
        let dir = tempfile::tempdir().expect("create a directory");
        fs::create_dir(dir.path().join("inside")).expect("create a subdirectory");
        let (_, result) = store_directory(dir.path()).await;
        assert!(matches!(result, Err(Error::Refused { .. })), "{result:?}");
    }

    #[test]
    fn tar_header_encodes_large_file_sizes() {
        struct EntryRecorder(Vec<(String, u64)>);
        impl Visitor for EntryRecorder {
            fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
                self.0.push((entry.path.clone(), entry.bytes));
                Ok(())
            }
            fn content(&mut self, _: &Entry, _: &[u8]) -> Result<(), ArchiveError> {
                Ok(())
            }
            fn end(&mut self, _: &Entry) -> Result<(), ArchiveError> {
                Ok(())
            }
        }
        for bytes in [1, (8 << 30) - 1, 8 << 30, 1 << 45] {
            let header = TarHeader::new("3001.dat", tar_header::FILE, bytes).expect("the name should fit");
            let mut recorder = EntryRecorder(Vec::new());
            TarParser::default()
                .feed(&header.0, &mut recorder)
                .expect("parse the header");
            assert_eq!(recorder.0, [("3001.dat".to_owned(), bytes)]);
        }
    }
}
