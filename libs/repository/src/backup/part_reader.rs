//! Reads ranges of a backup part (one of the objects in which a backup is stored). A part is compressed in independent
//! frames, and only the frames that overlap the ranges are fetched and decompressed.
//!
//! The stored object is a header line followed by the payload: the content, compressed and then possibly encrypted.
//! Reading undoes that in three steps: `fetch` downloads ranges of the payload, `FetchedPart::open` decrypts them, and
//! `PartReader::read` decompresses the frames of one range.
//!
//! The content is not checked against the object's hash. The caller checks each block against the part's index.

use crate::backup::backup_metadata::Part;
use crate::error::{Damage, Error};
use crate::format::cipher::{self, Secret};
use crate::format::codec::{Codec, FRAME_BYTES};
use crate::format::envelope::{self, HEADER_MAX, Header};
use crate::repository::Repository;
use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use std::ops::Range;

/// The number of ranges of one part that are requested concurrently.
const CONCURRENCY: usize = 8;

/// The fetched bytes of a part, still compressed and encrypted.
pub(crate) struct FetchedPart {
    header: Header,
    header_line: Bytes,
    key: Option<Secret>,
    /// The fetched ranges of the payload.
    pieces: Vec<Piece>,
}

struct Piece {
    offset: u64,
    bytes: Bytes,
}

impl Piece {
    /// Returns the bytes at the offsets `range`, if this piece has all of them.
    fn get(&self, range: Range<u64>) -> Option<&[u8]> {
        let start = range.start.checked_sub(self.offset)?;
        self.bytes.get(start as usize..(range.end - self.offset) as usize)
    }
}

/// Fetches the frames that contain `ranges`, which are in ascending order. If more than half of the frames are needed,
/// fetches the whole part.
pub(crate) async fn fetch(
    repository: &Repository,
    key: &str,
    part: &Part,
    ranges: &[Range<u64>],
) -> Result<FetchedPart, Error> {
    let frames = merge_ranges(ranges.iter().map(frames_overlapping));
    let needed_frames: u64 = frames.iter().map(|frames| frames.end - frames.start).sum();
    let fetch_all = 2 * needed_frames > part.bytes.div_ceil(FRAME_BYTES as u64);
    // Read either the whole object, or just enough of its beginning to parse the header.
    let object = match fetch_all {
        true => repository.store.get(key).await?,
        false => (repository.store.read_head(key, HEADER_MAX as u64).await?).map(|(bytes, _)| bytes),
    };
    let Some(object) = object else {
        return Err(repository.missing_error(key).await);
    };
    let (header, payload_start) = envelope::header(&object).map_err(|why| repository.damaged(key, why))?;
    if header.hash != part.hash {
        return Err(repository.damaged(key, "part does not match the backup metadata"));
    }
    let pieces = if fetch_all {
        vec![Piece {
            offset: 0,
            bytes: object.slice(payload_start..),
        }]
    } else {
        let reads = stored_ranges(&header, &frames)
            .into_iter()
            .map(|range| async move {
                let in_object = payload_start as u64 + range.start..payload_start as u64 + range.end;
                match repository.store.range(key, in_object).await? {
                    Some(bytes) => Ok(Piece {
                        offset: range.start,
                        bytes,
                    }),
                    None => Err(repository.missing_error(key).await),
                }
            });
        let reads: Vec<_> = reads.collect();
        stream::iter(reads).buffered(CONCURRENCY).try_collect().await?
    };
    let data_key = repository.decryption_key(key, &header).await?;
    Ok(FetchedPart {
        header,
        header_line: object.slice(..payload_start),
        key: data_key,
        pieces,
    })
}

/// Returns the numbers of the frames that overlap a byte range of the uncompressed content.
fn frames_overlapping(range: &Range<u64>) -> Range<u64> {
    range.start / FRAME_BYTES as u64..range.end.div_ceil(FRAME_BYTES as u64)
}

/// Joins overlapping and adjacent ranges, which must be in ascending order.
fn merge_ranges(ranges: impl Iterator<Item = Range<u64>>) -> Vec<Range<u64>> {
    let mut all: Vec<Range<u64>> = Vec::new();
    for range in ranges {
        match all.last_mut() {
            Some(last) if range.start <= last.end => last.end = last.end.max(range.end),
            _ => all.push(range),
        }
    }
    all
}

/// Returns the offset of each frame in the compressed content, and the end of the last. Returns `None` if the content
/// has no frames.
fn frame_offsets(header: &Header) -> Option<Vec<u64>> {
    let frame_count = header.bytes.div_ceil(FRAME_BYTES as u64);
    match header.codec {
        Codec::None => Some(
            (0..=frame_count)
                .map(|frame| (frame * FRAME_BYTES as u64).min(header.bytes))
                .collect(),
        ),
        Codec::Zstd if header.frames.len() as u64 == frame_count => {
            let ends = header.frames.iter().scan(0, |end, length| {
                *end += u64::from(*length);
                Some(*end)
            });
            Some(std::iter::once(0).chain(ends).collect())
        }
        Codec::Zstd | Codec::Lz4 => None,
    }
}

/// Converts ranges of frame numbers to the byte ranges of the stored payload that hold those frames.
fn stored_ranges(header: &Header, frames: &[Range<u64>]) -> Vec<Range<u64>> {
    // Without frames, the whole payload is needed. `header.stored` is its length.
    let Some(offsets) = frame_offsets(header) else {
        return std::iter::once(0..header.stored).collect();
    };
    let offset_of = |frame: u64| offsets[(frame as usize).min(offsets.len() - 1)];
    let compressed = frames
        .iter()
        .map(|frames| offset_of(frames.start)..offset_of(frames.end));
    // For an encrypted part, convert each range to the encrypted bytes that cover it.
    merge_ranges(compressed.map(|range| match header.cipher {
        Some(_) => cipher::sealed_range(range, header.stored),
        None => range,
    }))
}

impl FetchedPart {
    /// Decrypts the fetched ranges.
    pub(crate) fn open(self) -> Result<PartReader, Damage> {
        let FetchedPart {
            header,
            header_line,
            key,
            mut pieces,
        } = self;
        if let (Some(cipher), Some(key)) = (&header.cipher, &key) {
            for piece in &mut pieces {
                let opened = cipher::open_range(
                    key,
                    &cipher.salt,
                    &header_line,
                    piece.offset,
                    &piece.bytes,
                    header.stored,
                );
                let (offset, plain) = opened.ok_or(Damage::Decrypt)?;
                *piece = Piece {
                    offset,
                    bytes: plain.into(),
                };
            }
        }
        let offsets = frame_offsets(&header);
        let mut content = Vec::new();
        // A part without frames was fetched as one piece, and is decompressed at once.
        if offsets.is_none()
            && let Some(payload) = pieces.first()
        {
            content = header
                .codec
                .decompress(&payload.bytes, header.bytes as usize)
                .map_err(Damage::Decompress)?;
        }
        Ok(PartReader {
            header,
            pieces,
            offsets,
            start: 0,
            content,
        })
    }
}

/// Decompresses the fetched frames on demand.
pub(crate) struct PartReader {
    header: Header,
    /// The decrypted ranges of the compressed content.
    pieces: Vec<Piece>,
    /// The offset of each frame in the compressed content, and the end of the last. `None` if there are no frames.
    offsets: Option<Vec<u64>>,
    /// The offset of `content` in the part's uncompressed content.
    start: u64,
    /// The decompressed bytes of consecutive frames, or of the whole part if it has no frames.
    content: Vec<u8>,
}

impl PartReader {
    /// Returns the content of `range`, which must be within a fetched range.
    pub(crate) fn read(&mut self, range: Range<u64>) -> Result<&[u8], Damage> {
        if self.offsets.is_some() {
            let frames = frames_overlapping(&range);
            self.move_start_to(frames.start * FRAME_BYTES as u64);
            let first_missing = frames.start as usize + self.content.len().div_ceil(FRAME_BYTES);
            for frame in first_missing..frames.end as usize {
                self.decompress_frame(frame)?;
            }
        }
        let within = (range.start - self.start) as usize..(range.end - self.start) as usize;
        self.content.get(within).ok_or(Damage::Truncated)
    }

    /// Discards the content before `start`, or all content when moving backward.
    fn move_start_to(&mut self, start: u64) {
        match start.checked_sub(self.start) {
            Some(distance) => {
                self.content.drain(..(distance as usize).min(self.content.len()));
            }
            None => self.content.clear(),
        }
        self.start = start;
    }

    /// Appends frame number `frame` to `content`.
    fn decompress_frame(&mut self, frame: usize) -> Result<(), Damage> {
        let range = self.compressed_range(frame).ok_or(Damage::Truncated)?;
        let compressed = self.pieces.iter().find_map(|piece| piece.get(range.clone()));
        // Only the last frame can be shorter than `FRAME_BYTES`.
        let frame_bytes = (self.header.bytes as usize - frame * FRAME_BYTES).min(FRAME_BYTES);
        let codec = self.header.codec;
        codec
            .append_frame(
                compressed.ok_or(Damage::Truncated)?,
                frame_bytes,
                &mut self.content,
            )
            .map_err(Damage::Decompress)
    }

    fn compressed_range(&self, frame: usize) -> Option<Range<u64>> {
        let offsets = self.offsets.as_ref()?;
        Some(*offsets.get(frame)?..*offsets.get(frame + 1)?)
    }
}
