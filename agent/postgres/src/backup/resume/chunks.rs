//! Makes local files equal to those of the *source*, the running server that is being copied.
//!
//! Files are compared in *chunks* of a fixed size. The source sends a chunk only if it differs from the local one,
//! which comes from the unfinished copy or from this node's old data directory. Files can grow, shrink and vanish
//! meanwhile.

use super::source::{Chunk, Entry};
use super::{CHUNK, Transfer};
use crate::PgError;
use futures::{StreamExt, stream};
use pg_formats::page::{PAGE_SIZE, PageCheck, first_page};
use std::sync::atomic::Ordering;

/// How many chunk requests are in flight at once.
const IN_FLIGHT: usize = 8;
/// How often a chunk with a damaged page is read, because a read that overlaps a write can return a torn page.
const READ_ATTEMPTS: usize = 5;

/// Whether the source still had all the files that were to be copied.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Synced {
    All,
    SomeVanished,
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

impl Transfer {
    /// Makes the local files equal to the source's.
    pub(super) async fn sync_files(
        &self,
        files: &[Entry],
        progress: impl Fn(u64),
    ) -> Result<Synced, PgError> {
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
        let mut synced = Synced::All;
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
                synced = Synced::SomeVanished;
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
        Ok(synced)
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
        let mut pages = blocks.zip(content.as_chunks::<PAGE_SIZE>().0);
        let damaged = pages.find(|(block, page)| {
            !PageCheck::Checksum.passes(*page, first_block_of_file.wrapping_add(*block))
        });
        damaged.map(|(block, _)| block)
    }
}
