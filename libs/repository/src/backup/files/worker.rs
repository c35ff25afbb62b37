//! A backup worker: a thread that takes batches of files from the planner, and reads, verifies, hashes and compresses
//! them into parts (the objects in which a backup is stored). It handles one *window* of `WINDOW_BYTES` at a time.
//!
//! A large file can be split over several workers, each of which reports its range as a `Piece`. An incremental backup
//! is *packed*: it stores only changed blocks. It does not read a file whose *stamp* (a hash of its inode, size and
//! timestamps) is the same as in the parent backup.

use super::planner::{GROWTH_BYTES, Work};
use super::source_file::{FileState, SourceFile, is_damaged, read_padded};
use super::stamp::wait_for_writes;
use super::{CopyJob, DamagedPage, MAX_DAMAGED_PAGES, tar_entry};
use crate::backup::blocks::{BlockSource, PartBuilder};
use crate::backup::tar::Entry;
use crate::backup::uploads::EncodedPart;
use crate::error::{Error, Refusal, SourceError};
use pg_formats::page::{self, PAGE_SIZE, PageCheck, first_page};
use pg_formats::{Lsn, relation_file};
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tokio::sync::mpsc;

/// The size of one read. It is small enough to stay in a core's cache through all steps.
const WINDOW_BYTES: usize = 128 << 10;

/// A range of a file that a worker has copied.
#[derive(Debug)]
pub(super) struct Piece {
    /// The position of the file in the listing.
    pub entry: usize,
    pub range: Range<u64>,
    pub crc32c: u32,
    /// Some pages are taken from an earlier backup although their hint bits differ, so the restored file will not match
    /// `crc32c`.
    pub combined: bool,
    /// Set in the file's first piece.
    pub state: Option<FileState>,
}

#[derive(Debug, Default)]
pub(super) struct WorkerReport {
    pub pieces: Vec<Piece>,
    pub damaged_pages: Vec<DamagedPage>,
    /// The valid page with the highest LSN.
    pub newest_page: Option<(Lsn, DamagedPage)>,
}

impl WorkerReport {
    fn is_newest(&self, lsn: Lsn) -> bool {
        self.newest_page.as_ref().is_none_or(|(newest, _)| lsn > *newest)
    }

    pub(super) fn merge(&mut self, other: WorkerReport) {
        self.pieces.extend(other.pieces);
        self.damaged_pages.extend(other.damaged_pages);
        self.newest_page = self.newest_page.take().max(other.newest_page);
    }
}

pub(super) struct Worker {
    job: Arc<CopyJob>,
    builder: PartBuilder,
    parts: mpsc::Sender<EncodedPart>,
    report: WorkerReport,
}

impl Worker {
    pub(super) fn new(job: Arc<CopyJob>, parts: mpsc::Sender<EncodedPart>) -> Worker {
        Worker {
            builder: PartBuilder::new(Arc::clone(&job.context)),
            job,
            parts,
            report: WorkerReport::default(),
        }
    }

    /// Copies batches until none is left. Blocks the calling thread.
    pub(super) fn run(mut self) -> Result<WorkerReport, Error> {
        let job = Arc::clone(&self.job);
        let mut window = vec![0; WINDOW_BYTES];
        let next_batch = || job.planner.lock().next_batch(&job);
        while let Some(batch) = next_batch()? {
            let mut spare_bytes = GROWTH_BYTES;
            for (position, work) in batch.steps {
                job.check_not_canceled()?;
                let entry = &job.entries[position];
                match work {
                    Work::Header => self.add_header(entry, job.begun_seconds)?,
                    Work::File { bytes } => {
                        let Some(mut source) = job.open(&entry.path)? else {
                            continue;
                        };
                        limit_size(&mut source.state, &entry.path, bytes, &mut spare_bytes);
                        self.copy(position, &source, 0..source.state.bytes, &mut window)?;
                    }
                    Work::Range(source, range) => self.copy(position, &source, range, &mut window)?,
                }
            }
            if let Some(number) = batch.number {
                self.send_part(number)?;
            }
        }
        if !self.builder.is_empty() {
            self.send_part(job.context.take_number())?;
        }
        Ok(self.report)
    }

    /// Copies `range` of a file, unless the file has not changed since the parent.
    fn copy(
        &mut self,
        position: usize,
        source: &SourceFile,
        range: Range<u64>,
        window: &mut [u8],
    ) -> Result<(), Error> {
        let job = Arc::clone(&self.job);
        let (entry, state) = (&job.entries[position], &source.state);
        let is_first_piece = range.start == 0;
        if self.reuse_if_unchanged(position, state, &range) {
            return Ok(());
        }
        let mut piece = Piece {
            entry: position,
            range: range.clone(),
            crc32c: 0,
            combined: false,
            state: is_first_piece.then(|| state.clone()),
        };
        let reopened = if is_first_piece {
            let opened_entry = Entry {
                mode: state.mode,
                bytes: state.bytes,
                ..entry.clone()
            };
            self.add_header(&opened_entry, state.modified)?;
            None
        } else {
            source.reopen(&job.options.data_dir, &entry.path)
        };
        let file = reopened.as_ref().unwrap_or(&source.file);
        self.copy_content(file, &entry.path, state.bytes, &mut piece, window)?;
        if range.end == state.bytes {
            self.builder.add_framing(tar_entry::padding(state.bytes));
        }
        self.report.pieces.push(piece);
        Ok(())
    }

    /// Returns whether the file has the same stamp as in the parent backup, so that `range` need not be read. The
    /// worker with the first range then reports the whole file as one piece.
    fn reuse_if_unchanged(&mut self, position: usize, state: &FileState, range: &Range<u64>) -> bool {
        let job = &self.job;
        let (Some(stored), Some(stamp)) = (&job.context.stored, &state.stamp) else {
            return false;
        };
        let Some(in_parent) = stored.unchanged(&job.entries[position].path, stamp) else {
            return false;
        };
        job.meter.lock().unchanged_bytes += range.end - range.start;
        if range.start == 0 {
            self.report.pieces.push(Piece {
                entry: position,
                range: 0..state.bytes,
                crc32c: in_parent.source.crc32c,
                combined: in_parent.combined,
                state: Some(state.clone()),
            });
        }
        true
    }

    /// Reads, verifies and stores the range of `piece`, and updates its `crc32c` and `combined`.
    fn copy_content(
        &mut self,
        file: &File,
        path: &str,
        file_bytes: u64,
        piece: &mut Piece,
        window: &mut [u8],
    ) -> Result<(), Error> {
        let job = Arc::clone(&self.job);
        let read_error = |error: io::Error| Error::file("read", &job.options.data_dir.join(path))(error);
        let blocks = BlockSource::new(path, file_bytes);
        let first_page = first_page(path);
        for offset in piece.range.clone().step_by(WINDOW_BYTES) {
            let content = &mut window[..(piece.range.end - offset).min(WINDOW_BYTES as u64) as usize];
            job.pace(content.len() as u64)?;
            read_padded(file, offset, content).map_err(read_error)?;
            if let Some(first_page) = first_page {
                self.verify_pages(file, path, first_page, offset, content)
                    .map_err(read_error)?;
            }
            piece.crc32c = crc32c::crc32c_append(piece.crc32c, content);
            if job.context.is_packed() && self.builder.room() < content.len() {
                self.send_part(job.context.take_number())?;
            }
            let added = self.builder.add_blocks(blocks, offset, content);
            piece.combined |= added.map_err(|why| self.refused(why))?;
            job.meter.lock().read_bytes += content.len() as u64;
        }
        Ok(())
    }

    /// Verifies the pages in `content`, which is at `offset` of a relation file, and replaces torn ones.
    fn verify_pages(
        &mut self,
        file: &File,
        path: &str,
        first_page: u32,
        offset: u64,
        content: &mut [u8],
    ) -> io::Result<()> {
        let check = self.job.options.page_check;
        if check == PageCheck::None {
            return Ok(());
        }
        let end = offset + content.len() as u64;
        let first_block = (offset / PAGE_SIZE as u64) as u32;
        for (block, page) in (first_block..).zip(content.chunks_mut(PAGE_SIZE)) {
            // Each damaged page costs a pause, and further ones would change nothing.
            if self.report.damaged_pages.len() >= MAX_DAMAGED_PAGES {
                break;
            }
            let reread = |page: &mut [u8]| {
                wait_for_writes(file);
                read_padded(file, u64::from(block) * PAGE_SIZE as u64, page)
            };
            let here = || DamagedPage {
                path: path.to_owned(),
                block,
            };
            if page.len() < PAGE_SIZE {
                if is_damaged_partial_page(file, page, end)? {
                    self.report.damaged_pages.push(here());
                }
            } else if is_damaged(page, first_page.wrapping_add(block), check, reread)? {
                self.report.damaged_pages.push(here());
            } else if self.report.is_newest(page::lsn(page)) {
                self.report.newest_page = Some((page::lsn(page), here()));
            }
        }
        Ok(())
    }

    fn add_header(&mut self, entry: &Entry, modified: i64) -> Result<(), Error> {
        let header = tar_entry::header(entry, modified).map_err(|why| self.refused(why))?;
        self.builder.add_framing(&header);
        Ok(())
    }

    /// Hands the current part over for upload. Waits while the uploads are behind.
    fn send_part(&mut self, number: usize) -> Result<(), Error> {
        let part = self.builder.finish(number).map_err(|why| self.refused(why))?;
        self.parts
            .blocking_send(part)
            .map_err(|_| self.refused(SourceError::Canceled))
    }

    fn refused(&self, why: impl Into<Refusal>) -> Error {
        self.job.context.targets.refused(why)
    }
}

/// Returns whether an incomplete `page`, which ends at offset `end` of a relation file, is damage. It is not if it has
/// only zeros, as after a full disk, or if the server was extending the file.
fn is_damaged_partial_page(file: &File, page: &[u8], end: u64) -> io::Result<bool> {
    wait_for_writes(file);
    Ok(page.iter().any(|byte| *byte != 0) && file.metadata()?.len() == end)
}

/// Keeps a file that has grown since it was planned within its batch. A file that WAL replay does not extend is copied
/// completely while the batch has `spare_bytes`.
fn limit_size(state: &mut FileState, path: &str, planned_bytes: u64, spare_bytes: &mut u64) {
    if state.bytes <= planned_bytes {
        return;
    }
    let growth = tar_entry::archived_size(state.bytes) - tar_entry::archived_size(planned_bytes);
    if growth <= *spare_bytes && relation_file::parse(path).is_none() {
        *spare_bytes -= growth;
    } else {
        // The stamp describes the whole file, which this backup does not have.
        (state.bytes, state.stamp) = (planned_bytes, None);
    }
}
