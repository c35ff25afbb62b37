//! The format of the Raft log and snapshot files: a header, followed by frames. Integers are little-endian, and
//! checksums are CRC-32C.
//!
//! * The file header has an 8-byte magic number, a 1-byte format version, 3 zero bytes, and the checksum of those 12
//!   bytes.
//! * A frame has the 4-byte length of its contents, the checksum of the contents, the checksum of those 8 bytes, and
//!   the contents.

/// The length of the file header, which identifies the file type and format version.
pub const HEADER_LEN: usize = 16;
/// The format that this agent writes, and the newest that it reads.
pub const FORMAT: u8 = 1;

const FRAME_HEADER_LEN: usize = 12;
/// The maximum frame length, far more than the whole replicated state. A greater length means damage.
const MAX_FRAME_LEN: usize = 256 << 20;
/// The unit that a disk writes atomically.
const SECTOR_LEN: usize = 512;

/// Builds the header for the file type `magic`.
pub fn header(magic: [u8; 8]) -> [u8; HEADER_LEN] {
    let mut header = [0; HEADER_LEN];
    header[..8].copy_from_slice(&magic);
    header[8] = FORMAT;
    let crc = crc32c::crc32c(&header[..12]);
    header[12..].copy_from_slice(&crc.to_le_bytes());
    header
}

/// The reason why a file header is not accepted.
#[derive(Debug, PartialEq, Eq)]
pub enum BadHeader {
    Damaged(&'static str),
    Newer { found: u8 },
}

/// Checks that `bytes` begin with a header for `magic` in a format that this agent reads.
pub fn check_header(bytes: &[u8], magic: [u8; 8]) -> Result<(), BadHeader> {
    let Some(header) = bytes.get(..HEADER_LEN) else {
        return Err(BadHeader::Damaged("the file is shorter than its header"));
    };
    if header[..8] != magic {
        return Err(BadHeader::Damaged("invalid magic number in the file header"));
    }
    if crc32c::crc32c(&header[..12]).to_le_bytes() != header[12..] {
        return Err(BadHeader::Damaged("header checksum mismatch"));
    }
    match header[8] {
        1..=FORMAT => Ok(()),
        found => Err(BadHeader::Newer { found }),
    }
}

/// Encodes `contents` as a frame. Returns `None` if they are empty or too long.
pub fn frame(contents: &[u8]) -> Option<Vec<u8>> {
    if contents.is_empty() || contents.len() > MAX_FRAME_LEN {
        return None;
    }
    let length = u32::try_from(contents.len()).ok()?;
    let mut frame = Vec::with_capacity(FRAME_HEADER_LEN + contents.len());
    frame.extend_from_slice(&length.to_le_bytes());
    frame.extend_from_slice(&crc32c::crc32c(contents).to_le_bytes());
    let head_crc = crc32c::crc32c(&frame);
    frame.extend_from_slice(&head_crc.to_le_bytes());
    frame.extend_from_slice(contents);
    Some(frame)
}

/// The result of reading a frame at one offset.
#[derive(Debug, PartialEq, Eq)]
pub enum FrameRead<'a> {
    /// A valid frame. The following one begins at `next`.
    Frame { contents: &'a [u8], next: usize },
    /// The end of the file.
    End,
    /// The last write before a crash, which reached the disk only in part.
    Torn,
    /// A frame that was once complete, and has been damaged since.
    Damaged(&'static str),
}

/// Reads the frame at `offset` of the file content `bytes`.
pub fn read_frame(bytes: &[u8], offset: usize) -> FrameRead<'_> {
    let rest = &bytes[offset.min(bytes.len())..];
    if rest.is_empty() {
        return FrameRead::End;
    }
    match parse_frame(rest) {
        Ok(contents) => FrameRead::Frame {
            contents,
            next: offset + FRAME_HEADER_LEN + contents.len(),
        },
        Err(error) => {
            // Only the last frame can be torn. A valid frame after a bad one was written later, so the bad one had been
            // durable.
            if (1..rest.len()).any(|ahead| parse_frame(&rest[ahead..]).is_ok()) {
                return FrameRead::Damaged("invalid record is followed by valid records");
            }
            match error {
                FrameError::Truncated => FrameRead::Torn,
                _ if has_unwritten_sector(rest, offset) => FrameRead::Torn,
                FrameError::BadHeaderChecksum => FrameRead::Damaged("record header checksum mismatch"),
                FrameError::BadContentChecksum => FrameRead::Damaged("record checksum mismatch"),
            }
        }
    }
}

enum FrameError {
    /// The file ends inside the frame.
    Truncated,
    BadHeaderChecksum,
    BadContentChecksum,
}

fn parse_frame(bytes: &[u8]) -> Result<&[u8], FrameError> {
    let Some(head) = bytes.get(..FRAME_HEADER_LEN) else {
        return Err(FrameError::Truncated);
    };
    let u32_at = |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
    let length = u32_at(0) as usize;
    if length == 0 || length > MAX_FRAME_LEN || crc32c::crc32c(&head[..8]) != u32_at(8) {
        return Err(FrameError::BadHeaderChecksum);
    }
    match bytes.get(FRAME_HEADER_LEN..FRAME_HEADER_LEN + length) {
        None => Err(FrameError::Truncated),
        Some(contents) if crc32c::crc32c(contents) == u32_at(4) => Ok(contents),
        Some(_) => Err(FrameError::BadContentChecksum),
    }
}

/// Returns whether the part of `rest` within any one disk sector is all zeros. The file had then grown before that
/// sector was written.
fn has_unwritten_sector(rest: &[u8], offset: usize) -> bool {
    let first = (SECTOR_LEN - offset % SECTOR_LEN).min(rest.len());
    let (head, tail) = rest.split_at(first);
    std::iter::once(head)
        .chain(tail.chunks(SECTOR_LEN))
        .any(|part| part.iter().all(|byte| *byte == 0))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MAGIC: [u8; 8] = *b"pgctltst";

    /// Returns a file with one frame per element of `contents`, and the offset of each frame.
    fn file(contents: &[&[u8]]) -> (Vec<u8>, Vec<usize>) {
        let mut bytes = header(MAGIC).to_vec();
        let mut starts = Vec::new();
        for one in contents {
            starts.push(bytes.len());
            bytes.extend(frame(one).expect("fits"));
        }
        (bytes, starts)
    }

    fn count_frames(bytes: &[u8]) -> (usize, FrameRead<'_>) {
        let (mut offset, mut frames) = (HEADER_LEN, 0);
        loop {
            match read_frame(bytes, offset) {
                FrameRead::Frame { next, .. } => (offset, frames) = (next, frames + 1),
                end => return (frames, end),
            }
        }
    }

    #[test]
    fn frames_are_read_back_in_order() {
        let (bytes, starts) = file(&[b"one", &[7; 3000], b"three"]);
        assert_eq!(
            read_frame(&bytes, starts[0]),
            FrameRead::Frame {
                contents: b"one",
                next: starts[1]
            }
        );
        assert_eq!(count_frames(&bytes), (3, FrameRead::End));
    }

    #[test]
    fn truncated_last_frame_is_torn() {
        let (bytes, starts) = file(&[b"one", b"two", &[9; 700]]);
        for len in starts[2] + 1..bytes.len() {
            assert_eq!(count_frames(&bytes[..len]), (2, FrameRead::Torn), "cut at {len}");
        }
    }

    #[test]
    fn unwritten_sectors_are_a_torn_frame() {
        let (bytes, starts) = file(&[b"one", &[9; 3000]]);
        for from in [starts[1], 512, 1024] {
            for to in [1024, 2048, bytes.len()] {
                if from >= to {
                    continue;
                }
                let mut torn = bytes.clone();
                torn[from..to].fill(0);
                assert_eq!(
                    count_frames(&torn),
                    (1, FrameRead::Torn),
                    "zeros from {from} to {to}"
                );
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_damage_and_never_torn() {
        let (bytes, starts) = file(&[b"one", b"a record in the middle", b"the last one"]);
        for at in starts[0]..bytes.len() {
            for bit in 0..8 {
                let mut flipped = bytes.clone();
                flipped[at] ^= 1 << bit;
                assert!(
                    matches!(count_frames(&flipped).1, FrameRead::Damaged(_)),
                    "bit {bit} of byte {at}"
                );
            }
        }
    }

    #[test]
    fn detects_damaged_header_and_newer_format() {
        let good = header(MAGIC);
        assert_eq!(check_header(&good, MAGIC), Ok(()));
        for at in 0..HEADER_LEN {
            let mut bad = good;
            bad[at] ^= 0x10;
            assert!(
                matches!(check_header(&bad, MAGIC), Err(BadHeader::Damaged(_))),
                "byte {at}"
            );
            assert!(check_header(&good[..at], MAGIC).is_err());
        }
        let mut newer = good;
        newer[8] = FORMAT + 1;
        let crc = crc32c::crc32c(&newer[..12]);
        newer[12..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(
            check_header(&newer, MAGIC),
            Err(BadHeader::Newer { found: FORMAT + 1 })
        );
    }

    #[test]
    fn rejects_empty_frame() {
        assert_eq!(frame(b""), None);
        let mut head = 0_u32.to_le_bytes().to_vec();
        head.extend([0; 8]);
        assert!(parse_frame(&head).is_err());
    }
}
