//! Divides the listed entries into batches, each of which one worker copies.
//!
//! In a full backup, a batch becomes one part of the tar archive. Its position in the archive is fixed by its part
//! number, so the workers need not wait for each other. A batch may turn out smaller than planned.

use super::CopyJob;
use super::source_file::SourceFile;
use super::tar_entry::archived_size;
use crate::backup::blocks::{BLOCK, PART_BYTES};
use crate::backup::tar::EntryKind;
use crate::error::Error;
use crate::error::ignore_not_found;
use pg_formats::relation_file;
use std::ops::Range;
use std::sync::Arc;

/// The room that a batch leaves for files that grow before the worker opens them.
pub(super) const GROWTH_BYTES: u64 = 64 << 10;
/// A smaller file is never split over batches.
const MIN_SPLIT_BYTES: u64 = 1 << 20;

pub(super) enum Work {
    /// A directory or a link.
    Header,
    /// A whole file, which the worker opens. `bytes` is its expected size.
    File { bytes: u64 },
    /// A range of a file that spans batches. The file is open, so it cannot vanish between them.
    Range(Arc<SourceFile>, Range<u64>),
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
    /// That entry's file and the offset to continue at, if it is being split.
    split: Option<(Arc<SourceFile>, u64)>,
}

impl Planner {
    /// Returns `None` once every entry is planned.
    pub(super) fn next_batch(&mut self, job: &CopyJob) -> Result<Option<Batch>, Error> {
        let mut steps = Vec::new();
        let mut room = PART_BYTES as u64 - GROWTH_BYTES;
        while let Some(entry) = job.entries.get(self.next) {
            if let Some((file, offset)) = self.split.take() {
                // Allow for both the header and the padding. Every range but the last ends at a block boundary.
                let max_bytes = (room - archived_size(1)) / BLOCK * BLOCK;
                let end = file.state.bytes.min(offset + max_bytes);
                steps.push((self.next, Work::Range(Arc::clone(&file), offset..end)));
                if end < file.state.bytes {
                    self.split = Some((file, end));
                    break;
                }
                room -= archived_size(end - offset);
                self.next += 1;
                continue;
            }
            let (work, bytes) = match entry.kind {
                EntryKind::Directory | EntryKind::Link(_) => (Work::Header, 0),
                // WAL replay extends a relation, so any size since the start of the backup is enough.
                EntryKind::File if relation_file::parse(&entry.path).is_some() => {
                    (Work::File { bytes: entry.bytes }, entry.bytes)
                }
                // Another file may have been replaced since it was listed, and must not be cut off.
                EntryKind::File => {
                    let path = job.options.data_dir.join(&entry.path);
                    let found = ignore_not_found(os_account::scope(|| std::fs::metadata(&path)));
                    let Some(metadata) = found.map_err(Error::file("stat", &path))? else {
                        self.next += 1;
                        continue;
                    };
                    (
                        Work::File {
                            bytes: metadata.len(),
                        },
                        metadata.len(),
                    )
                }
            };
            if archived_size(bytes) <= room {
                room -= archived_size(bytes);
                steps.push((self.next, work));
                self.next += 1;
            } else if bytes < MIN_SPLIT_BYTES || room < MIN_SPLIT_BYTES {
                break;
            } else {
                match job.open(&entry.path)? {
                    Some(file) => self.split = Some((Arc::new(file), 0)),
                    None => self.next += 1,
                }
            }
        }
        if steps.is_empty() {
            return Ok(None);
        }
        let number = (!job.context.is_packed()).then(|| job.context.take_number());
        Ok(Some(Batch { number, steps }))
    }
}
