//! Copies the data directory of a running server, and transfers only the chunks that are missing from an interrupted
//! copy or from this node's old data directory.
//!
//! The result is a new base backup that begins at the source's latest checkpoint. No local file is trusted: a chunk is
//! kept only if the source has the same bytes now. Full-page writes since that checkpoint repair pages that change
//! during the copy. Recovery becomes consistent at the source's WAL position after the last read.
//!
//! The source is read through the SQL functions that `pg_rewind` also uses. All reads share one session, so a restart
//! of the source fails the attempt.

mod local;
mod retention;
mod source;

use crate::data_directory::control_file;
use crate::data_directory::copy_space::Usage;
use crate::data_directory::durable_file;
use crate::data_directory::initdb::STAGING_SUFFIX;
use crate::data_directory::tablespaces::{StagedFiles, list_tablespaces, set_aside_version_dir};
use crate::wal::wal_files::{parse_segment_name, segment_name};
use crate::{DataCopy, Instance, PgError};
use agent_core::view::Upstream;
use futures::{StreamExt, stream};
use local::{LocalCopy, OldData};
use pg_formats::backup_exclusions::{is_emptied, is_omitted};
use pg_formats::page::{PAGE_SIZE, PageCheck, first_page};
use pg_formats::{Lsn, TimelineId};
use retention::WalRetention;
use source::{Checkpoint, Chunk, Entry, Source};
use std::collections::HashSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

const ACTION: &str = "resume the copy";
/// The unit of comparison, in bytes.
const CHUNK: u64 = 1 << 20;
/// How many chunk requests are in flight at once.
const IN_FLIGHT: usize = 8;
/// An interrupted copy is resumed only if it has at least this size. Below it, starting over is as fast.
const MIN_RESUME_BYTES: u64 = 8 << 20;
/// An old data directory is reused only if it has at least this size. The threshold is higher than `MIN_RESUME_BYTES`,
/// because every chunk must still be written.
const MIN_REUSE_BYTES: u64 = 64 << 20;
/// How often a chunk with a damaged page is read, because a read that overlaps a write can return a torn page.
const READ_ATTEMPTS: usize = 5;
/// How often the source is checked for completed WAL segments.
const WAL_POLL: Duration = Duration::from_millis(500);

/// The control file, which is copied last.
const CONTROL_FILE: &str = "global/pg_control";
/// The prefix of a Unix-domain socket and its lock file. A listing through SQL does not show that a file is a socket.
const SOCKET_PREFIX: &str = ".s.PGSQL.";

/// Returns whether the directories of an old copy's databases have enough data.
pub(crate) fn is_worth_reusing(directories: &[PathBuf]) -> bool {
    allocated_bytes(directories) >= MIN_REUSE_BYTES
}

/// Adds up the sizes of those `directories` that can be measured.
fn allocated_bytes(directories: &[PathBuf]) -> u64 {
    directories
        .iter()
        .filter_map(|path| Usage::of(path).ok())
        .map(|usage| usage.allocated)
        .sum()
}

impl DataCopy<'_> {
    /// Returns the directory of an interrupted copy, if it has enough data to resume. `tablespaces` are the source's
    /// locations.
    pub(super) async fn interrupted_copy(self, tablespaces: Vec<String>) -> Option<PathBuf> {
        let measured = self.instance.run_blocking(move |instance| {
            let dir = instance.config().sibling_path(STAGING_SUFFIX);
            // A symbolic link means that the finished copy was already being moved into place.
            if !dir.is_dir() || dir.is_symlink() || dir.join("pg_wal").is_symlink() {
                return Ok(None);
            }
            let mut directories = vec![dir.join("base")];
            for location in &tablespaces {
                directories.push(
                    instance
                        .tablespaces()
                        .stage_tablespace(Path::new(location), StagedFiles::Keep)?,
                );
            }
            Ok((allocated_bytes(&directories) >= MIN_RESUME_BYTES).then_some(dir))
        });
        // Errors are ignored here, because the full copy reports any problem with a tablespace.
        measured.await.ok().flatten()
    }

    /// Returns the old data directory that was most recently set aside (renamed instead of deleted), unless it is too
    /// small to be worth reusing.
    pub(super) async fn reusable_data(self) -> Option<OldData> {
        let measured = self.instance.run_blocking(|instance| {
            // `root` is the renamed data directory. Its tablespace directories were renamed with the same `suffix`.
            let Some((root, suffix)) = instance.data_directory().newest_aside() else {
                return Ok(None);
            };
            let mut directories = vec![root.join("base")];
            for tablespace in list_tablespaces(&root)? {
                directories.extend(set_aside_version_dir(
                    &tablespace.location,
                    instance.major(),
                    &suffix,
                )?);
            }
            Ok(is_worth_reusing(&directories).then_some(OldData { root, suffix }))
        });
        measured.await.ok().flatten()
    }

    /// Turns `dir` into a durable base backup of `from`, including its WAL. Matching chunks may be taken from `old`, an
    /// old data directory. `progress` receives the bytes done and the total.
    pub(super) async fn resume_copy(
        self,
        from: &Upstream,
        dir: &Path,
        old: Option<OldData>,
        progress: &(impl Fn(u64, Option<u64>) + Sync),
    ) -> Result<(), PgError> {
        let source = Source::open(self.instance.remote_servers().open_source(from).await?).await?;
        // Keep the source from removing WAL that the copy needs. This must precede the checkpoint at which the copy
        // begins.
        let mut retention = Box::pin(WalRetention::begin(self.instance, from)).await?;
        source.request_checkpoint().await?;
        let start = source.checkpoint().await?;
        let transfer = Transfer {
            source,
            local: LocalCopy::new(dir, old),
            // Skip verification if the previous copy found a damaged page. Even if this source is damaged too, a
            // damaged standby is better than none.
            verifies_checksums: start.has_checksums && !self.copy_found_damage(),
            fetched: AtomicU64::new(0),
        };
        transfer.prepare_top_level().await?;
        // Copy the data files, and concurrently the WAL from the segment that contains the checkpoint's redo position.
        let mut next_segment = Lsn(start.redo.0 - start.redo.0 % start.segment_size);
        let files = async {
            let files = transfer.mirror_directories(self.instance, dir).await?;
            let total = files.iter().map(|file| file.size).sum();
            transfer
                .sync_files(&files, |done| progress(done, Some(total)))
                .await?;
            Ok::<u64, PgError>(total)
        };
        let total = tokio::select! {
            total = files => total?,
            Err(error) = transfer.follow_wal(&start, &mut next_segment, &mut retention) => return Err(error),
        };
        let fetched_bytes = transfer.fetched.load(Ordering::Relaxed);
        transfer.complete(&start, next_segment, dir).await?;
        tracing::info!(
            fetched_bytes,
            total_bytes = total,
            "copied the differences from the source server"
        );
        Ok(())
    }
}

/// One chunk to compare with the source.
#[derive(Clone, Copy)]
struct ChunkRequest {
    /// The position of the chunk's file in the list of files.
    file_index: usize,
    offset: u64,
    is_last_of_file: bool,
}

/// Returns a request for each chunk of a file that was listed with `size` bytes.
///
/// A file whose listed size is a multiple of `CHUNK` gets an extra, empty chunk. The last request thus always reaches
/// past the listed size, and finds the real end of a file that was replaced meanwhile.
fn chunk_requests(file_index: usize, size: u64) -> impl Iterator<Item = ChunkRequest> {
    let last = size / CHUNK;
    (0..=last).map(move |number| ChunkRequest {
        file_index,
        offset: number * CHUNK,
        is_last_of_file: number == last,
    })
}

/// One attempt to bring the local copy up to date with the source.
struct Transfer {
    /// The SQL session on the server that is being copied.
    source: Source,
    /// The directory that is being written, and the old data directory, if any, from which chunks may be taken.
    local: LocalCopy,
    /// Whether the pages of relation files must have valid checksums.
    verifies_checksums: bool,
    /// The number of bytes that were transferred because they differed, including WAL.
    fetched: AtomicU64,
}

impl Transfer {
    /// The entries of a directory that belong in a base backup.
    async fn list(&self, directory: &str) -> Result<Vec<Entry>, PgError> {
        if is_emptied(directory) {
            return Ok(Vec::new());
        }
        let mut entries = self.source.list(directory).await?;
        let names: HashSet<String> = entries.iter().map(|entry| entry.name().to_owned()).collect();
        entries.retain(|entry| {
            entry.path != CONTROL_FILE
                && !entry.name().starts_with(SOCKET_PREFIX)
                && !is_omitted(&entry.path, |name| names.contains(name))
        });
        Ok(entries)
    }

    /// Gives the copy the source's top-level directories, removes its other top-level entries, and empties its
    /// `pg_wal`.
    async fn prepare_top_level(&self) -> Result<(), PgError> {
        // `mirror` removes from a local directory whatever is not in the given list, and creates the listed
        // subdirectories. The empty path is the data directory itself.
        self.local.mirror(String::new(), self.list("").await?).await?;
        self.local.mirror("pg_wal".to_owned(), Vec::new()).await
    }

    /// Links the tablespaces, creates the source's directories, removes what the source does not have, and returns the
    /// source's files.
    async fn mirror_directories(&self, instance: &Instance, dir: &Path) -> Result<Vec<Entry>, PgError> {
        let tablespaces = self.source.tablespaces().await?;
        let links: Vec<String> = tablespaces
            .iter()
            .map(|tablespace| format!("pg_tblspc/{}", tablespace.oid))
            .collect();
        let (dir, linked) = (dir.to_owned(), tablespaces.clone());
        instance
            .run_blocking(move |instance| instance.tablespaces().link_tablespaces(&dir, &linked))
            .await?;
        // Walk the source's tree, starting at the top-level directory.
        let (mut files, mut directories) = (Vec::new(), vec![String::new()]);
        while let Some(directory) = directories.pop() {
            let mut entries = self.list(&directory).await?;
            if links.contains(&directory) {
                // A tablespace's location can also hold other servers' data, and data that was set aside.
                let version_prefix = format!("PG_{}_", instance.major());
                let is_version = |rest: &str| rest.bytes().all(|byte| byte.is_ascii_digit());
                entries.retain(|entry| entry.name().strip_prefix(&version_prefix).is_some_and(is_version));
            }
            // Skip `pg_wal`, because segments are being copied into it concurrently.
            if directory != "pg_wal" {
                self.local.mirror(directory, entries.clone()).await?;
            }
            for entry in entries {
                match entry.is_directory {
                    true => directories.push(entry.path),
                    false => files.push(entry),
                }
            }
        }
        if self.source.tablespaces().await? != tablespaces {
            return Err(PgError::unexpected(
                ACTION,
                "a tablespace was created or dropped meanwhile",
            ));
        }
        Ok(files)
    }

    /// Compares one chunk with the source, and verifies its pages. The result has content only if it must be written to
    /// the copy. Returns `None` if the source's file no longer exists.
    async fn compare_chunk(&self, path: &str, offset: u64) -> Result<Option<Chunk>, PgError> {
        let local = self.local.read(path, offset).await?;
        let digest = local.as_ref().map(|local| local.digest.clone());
        let mut damaged_block_number = 0;
        for _ in 0..READ_ATTEMPTS {
            // The source sends the content only if it differs from `digest`. Whichever content will be kept is
            // verified.
            let Some(mut chunk) = self.source.read(path, offset, digest.clone()).await? else {
                return Ok(None);
            };
            let fetched_content = chunk.content.as_ref();
            self.fetched
                .fetch_add(fetched_content.map_or(0, |_| chunk.length), Ordering::Relaxed);
            let content = fetched_content.or(local.as_ref().map(|local| &local.content));
            if let Some(damaged) = content.and_then(|content| self.damaged_block(path, offset, content)) {
                damaged_block_number = damaged;
                continue;
            }
            // Matching content from the old data directory is not in the copy yet, so it must be written too.
            chunk.content = chunk
                .content
                .or(local.filter(|local| local.is_old).map(|local| local.content));
            return Ok(Some(chunk));
        }
        let path = path.to_owned();
        Err(PgError::DamagedPage {
            path,
            block: damaged_block_number,
        })
    }

    /// Returns the number of the first block in the chunk with an invalid checksum. Only relation files are verified.
    fn damaged_block(&self, path: &str, offset: u64, content: &[u8]) -> Option<u32> {
        if !self.verifies_checksums {
            return None;
        }
        // Block numbers are relative to this file. A checksum depends on the block's number within the whole relation,
        // so the number of the file's first page is added.
        let first_block_of_file = first_page(path)?;
        let blocks = u32::try_from(offset / PAGE_SIZE as u64).ok()?..;
        let mut pages = blocks.zip(content.chunks_exact(PAGE_SIZE));
        let damaged = pages.find(|(block, page)| {
            !PageCheck::Checksum.passes(page, first_block_of_file.wrapping_add(*block))
        });
        damaged.map(|(block, _)| block)
    }

    /// Makes the local files equal to the source's. Returns false if one of them has vanished.
    async fn sync_files(&self, files: &[Entry], progress: impl Fn(u64)) -> Result<bool, PgError> {
        let requests = (0..files.len()).flat_map(|index| chunk_requests(index, files[index].size));
        let compare = |request: ChunkRequest| async move {
            let chunk = self
                .compare_chunk(&files[request.file_index].path, request.offset)
                .await?;
            Ok::<_, PgError>((request, chunk))
        };
        let mut answers = stream::iter(requests).map(compare).buffered(IN_FLIGHT);
        // The index of the file whose end has been found, so that its remaining chunks are skipped.
        let mut ended_file = None;
        let mut all_exist = true;
        let mut bytes_done = 0;
        while let Some(answer) = answers.next().await {
            let (request, chunk) = answer?;
            if ended_file == Some(request.file_index) {
                continue;
            }
            let path = files[request.file_index].path.clone();
            // Without a chunk, the file has vanished from the source, so it is removed here too.
            let Some(Chunk { length, content }) = chunk else {
                ended_file = Some(request.file_index);
                all_exist = false;
                self.local.remove(path).await?;
                continue;
            };
            let ends_file = request.is_last_of_file || length < CHUNK;
            ended_file = ends_file.then_some(request.file_index);
            let file_length = ends_file.then_some(request.offset + length);
            self.local
                .update(path, request.offset, content, file_length)
                .await?;
            bytes_done += length;
            progress(bytes_done);
        }
        Ok(all_exist)
    }

    /// Copies each WAL segment as soon as it is complete, and returns only on an error. `next_segment` is advanced to
    /// the start of the first segment that is still missing.
    async fn follow_wal(
        &self,
        start: &Checkpoint,
        next_segment: &mut Lsn,
        retention: &mut WalRetention,
    ) -> Result<Infallible, PgError> {
        loop {
            let position = self.source.position().await?;
            while next_segment.0 + start.segment_size <= position.lsn.0 {
                self.copy_segment(start, *next_segment, position.lsn).await?;
                next_segment.0 += start.segment_size;
                retention.release_before(*next_segment).await;
            }
            tokio::time::sleep(WAL_POLL).await;
        }
    }

    /// Copies the segment that begins at `lsn`, on every timeline from the checkpoint's onward that has it. If
    /// the source's WAL, which ends at `wal_end`, covers the whole segment, it is marked as archived.
    async fn copy_segment(&self, start: &Checkpoint, lsn: Lsn, wal_end: Lsn) -> Result<(), PgError> {
        let name = segment_name(start.timeline, lsn, start.segment_size);
        let mut files = self.source.segments_like(&name).await?;
        files.retain(|file| {
            parse_segment_name(file.name(), start.segment_size)
                .is_some_and(|(timeline, _)| timeline >= start.timeline)
        });
        if files.is_empty() || !self.sync_files(&files, |_| {}).await? {
            return Err(PgError::unexpected(
                ACTION,
                format!("the source has already removed WAL segment {name}"),
            ));
        }
        let is_complete = lsn.0 + start.segment_size <= wal_end.0;
        if is_complete {
            for file in &files {
                self.local.mark_archived(file.name().to_owned()).await?;
            }
        }
        Ok(())
    }

    /// Adds the control file, the backup label and the remaining WAL, from the segment that begins at `next_segment`.
    async fn complete(&self, start: &Checkpoint, mut next_segment: Lsn, dir: &Path) -> Result<(), PgError> {
        // `end` is the WAL position at which the copy becomes consistent. `control` is patched to say so.
        let (control, end) = self.source.control_file().await?;
        // This fails if full-page writes were turned off meanwhile.
        self.source.checkpoint().await?;
        while next_segment < end.lsn {
            self.copy_segment(start, next_segment, end.lsn).await?;
            next_segment.0 += start.segment_size;
        }
        // Every timeline except the first has a history file.
        if end.timeline > TimelineId(1) {
            let name = format!("{:08X}.history", end.timeline.0);
            self.sync_files(&[Entry::file(format!("pg_wal/{name}"))], |_| {})
                .await?;
            self.local.mark_archived(name).await?;
        }
        // The label of a backup from a standby, whose end is the control file's minimum recovery point.
        let label = format!(
            "START WAL LOCATION: {} (file {})\nCHECKPOINT LOCATION: {}\nBACKUP METHOD: streamed\n\
             BACKUP FROM: standby\n",
            start.redo,
            segment_name(start.timeline, start.redo, start.segment_size),
            start.location
        );
        self.local.flush().await?;
        durable_file::replace(&dir.join("backup_label"), label, local::FILE_MODE)?;
        durable_file::replace(&control_file::path_in(dir), control, local::FILE_MODE).map(drop)
    }
}
