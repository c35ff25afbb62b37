//! Divides the files, directories and links of a backup (its entries) into batches, each of which one worker copies.
//!
//! A backup is stored as numbered objects, called parts. In a full backup, a batch becomes one part of the tar archive.
//! Its position in the archive is fixed by its part number, so the workers need not wait for each other. A batch may
//! turn out smaller than planned. A packed backup stores only changed blocks, so its batches have no part number.

use super::CopyJob;
use super::source_file::SourceFile;
use super::tar_entry::archived_size;
use crate::backup::blocks::{BLOCK, PART_BYTES};
use crate::backup::tar::{Entry, EntryKind};
use crate::error::Error;
use crate::error::ignore_not_found;
use pg_formats::relation_file;
use std::ops::Range;
use std::sync::Arc;

/// The room that a batch leaves for files that grow before the worker opens them.
pub(super) const GROWTH_BYTES: u64 = 64 << 10;
/// A smaller file is never split over batches.
const MIN_SPLIT_BYTES: u64 = 1 << 20;

/// What a worker does for one entry.
pub(super) enum Work {
    /// A directory or a link.
    Header,
    /// A whole file, which the worker opens. `bytes` is its expected size.
    File { bytes: u64 },
    /// A range of a file that spans batches. The file is open, so it cannot vanish between them.
    Range(Arc<SourceFile>, Range<u64>),
}

impl Work {
    /// Returns the expected size of the content, without the tar header and padding.
    fn content_bytes(&self) -> u64 {
        match self {
            Work::Header => 0,
            Work::File { bytes } => *bytes,
            Work::Range(_, range) => range.end - range.start,
        }
    }
}

pub(super) struct Batch {
    /// The part number. `None` in a packed backup, whose workers fill their parts from many batches.
    pub number: Option<usize>,
    /// Each step has the position of its entry in the listing.
    pub steps: Vec<(usize, Work)>,
}

#[derive(Default)]
pub(super) struct Planner {
    /// The position of the first entry that is not planned completely.
    next: usize,
    /// Set if that entry is being split over batches.
    split: Option<SplitFile>,
}

/// A file that is too large for the rest of a batch.
struct SplitFile {
    file: Arc<SourceFile>,
    /// The start of the range that is not planned yet.
    offset: u64,
}

impl SplitFile {
    /// Returns the next range that fits into `room` bytes, and advances past it.
    fn take_range(&mut self, room: u64) -> Work {
        // Allow for both the header and the padding. Every range but the last ends at a block boundary.
        let max_bytes = (room - archived_size(1)) / BLOCK * BLOCK;
        let start = self.offset;
        self.offset = self.file.state.bytes.min(start + max_bytes);
        Work::Range(Arc::clone(&self.file), start..self.offset)
    }

    fn has_remainder(&self) -> bool {
        self.offset < self.file.state.bytes
    }
}

impl Planner {
    /// Returns `None` once every entry is planned.
    pub(super) fn next_batch(&mut self, job: &CopyJob) -> Result<Option<Batch>, Error> {
        let mut steps = Vec::new();
        let mut room = PART_BYTES as u64 - GROWTH_BYTES;
        while let Some(entry) = job.entries.get(self.next) {
            let work = if let Some(mut split) = self.split.take() {
                let range = split.take_range(room);
                if split.has_remainder() {
                    steps.push((self.next, range));
                    self.split = Some(split);
                    break;
                }
                range
            } else {
                match plan_entry(job, entry, room)? {
                    EntryPlan::Whole(work) => work,
                    EntryPlan::Split(split) => {
                        self.split = Some(split);
                        continue;
                    }
                    EntryPlan::Vanished => {
                        self.next += 1;
                        continue;
                    }
                    EntryPlan::NextBatch => break,
                }
            };
            room -= archived_size(work.content_bytes());
            steps.push((self.next, work));
            self.next += 1;
        }
        if steps.is_empty() {
            return Ok(None);
        }
        let number = (!job.context.is_packed()).then(|| job.context.take_number());
        Ok(Some(Batch { number, steps }))
    }
}

/// How an entry is added to the current batch.
enum EntryPlan {
    /// The entry fits.
    Whole(Work),
    /// The file begins in this batch, and may continue in the following ones.
    Split(SplitFile),
    /// The entry does not fit, and is not worth splitting.
    NextBatch,
    /// The file was removed after it was listed.
    Vanished,
}

/// Decides how to add `entry` to a batch that has `room` bytes left.
fn plan_entry(job: &CopyJob, entry: &Entry, room: u64) -> Result<EntryPlan, Error> {
    let Some(work) = work_for(job, entry)? else {
        return Ok(EntryPlan::Vanished);
    };
    let bytes = work.content_bytes();
    if archived_size(bytes) <= room {
        return Ok(EntryPlan::Whole(work));
    }
    if bytes < MIN_SPLIT_BYTES || room < MIN_SPLIT_BYTES {
        return Ok(EntryPlan::NextBatch);
    }
    Ok(match job.open(&entry.path)? {
        Some(file) => EntryPlan::Split(SplitFile {
            file: Arc::new(file),
            offset: 0,
        }),
        None => EntryPlan::Vanished,
    })
}

/// Returns the work of copying all of `entry`, or `None` if it has vanished.
fn work_for(job: &CopyJob, entry: &Entry) -> Result<Option<Work>, Error> {
    match entry.kind {
        EntryKind::Directory | EntryKind::Link(_) => Ok(Some(Work::Header)),
        // WAL replay extends a relation, so any size since the start of the backup is enough.
        EntryKind::File if relation_file::parse(&entry.path).is_some() => {
            Ok(Some(Work::File { bytes: entry.bytes }))
        }
        // Another file may have been replaced since it was listed, and must not be cut off.
        EntryKind::File => {
            let path = job.options.data_dir.join(&entry.path);
            let found = ignore_not_found(os_account::scope(|| std::fs::metadata(&path)));
            let metadata = found.map_err(Error::file("stat", &path))?;
            Ok(metadata.map(|metadata| Work::File {
                bytes: metadata.len(),
            }))
        }
    }
}
