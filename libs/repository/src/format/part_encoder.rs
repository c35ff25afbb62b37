//! Encodes a backup part frame by frame, so that its content is compressed while it is in the CPU cache and is never
//! held in memory as a whole. The result has the same format as that of `envelope::seal`.
//!
//! A part is one of the objects in which a backup is stored: a header line, followed by the compressed content. The
//! header is known only at the end, so the buffer starts with room for it. A frame is compressed independently of the
//! others.

use super::codec::{Codec, append_zstd_frame};
use super::envelope::{Encoding, HEADER_MAX, Header, Kind, seal_payload};
use crate::error::EncodeError;
use bytes::Bytes;
use lz4_flex::frame::FrameEncoder;
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io::{self, Write};
use std::sync::Arc;

/// The memory of unused buffers that is kept.
const SPARE_BYTES: usize = 32 << 20;

/// The buffers of uploaded parts. Reusing them avoids a page fault for every 4 KiB that is stored.
#[derive(Debug, Clone, Default)]
pub(crate) struct SpareBuffers(Arc<Mutex<Vec<Vec<u8>>>>);

/// An encoded object. Its buffer becomes a spare when it is dropped.
struct EncodedBuffer {
    buffer: Vec<u8>,
    /// The offset of the header. The bytes before it are unused.
    start: usize,
    spares: SpareBuffers,
}

impl AsRef<[u8]> for EncodedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.buffer[self.start..]
    }
}

impl Drop for EncodedBuffer {
    fn drop(&mut self) {
        let mut spares = self.spares.0.lock();
        let spare_bytes: usize = spares.iter().map(Vec::capacity).sum();
        if spare_bytes + self.buffer.capacity() <= SPARE_BYTES {
            spares.push(std::mem::take(&mut self.buffer));
        }
    }
}

/// Each variant has a buffer that starts with `HEADER_MAX` bytes of room for the header.
enum Output {
    None(Vec<u8>),
    /// Also has the length of each frame.
    Zstd(Vec<u8>, Vec<u32>),
    Lz4(Box<FrameEncoder<Vec<u8>>>),
}

pub(crate) struct PartEncoder {
    encoding: Encoding,
    output: Output,
    spares: SpareBuffers,
}

impl PartEncoder {
    pub(crate) fn new(encoding: Encoding, spares: &SpareBuffers) -> PartEncoder {
        let spare = spares.0.lock().pop();
        let mut buffer = spare.unwrap_or_default();
        buffer.resize(HEADER_MAX, 0);
        let output = match encoding.codec {
            Codec::None => Output::None(buffer),
            Codec::Zstd => Output::Zstd(buffer, Vec::new()),
            Codec::Lz4 => Output::Lz4(Box::new(FrameEncoder::new(buffer))),
        };
        PartEncoder {
            encoding,
            output,
            spares: spares.clone(),
        }
    }

    /// Adds the next `FRAME_BYTES` of content. Only the last frame may be shorter.
    pub(crate) fn push(&mut self, frame: &[u8]) -> io::Result<()> {
        match &mut self.output {
            Output::None(buffer) => buffer.extend_from_slice(frame),
            Output::Zstd(buffer, lengths) => {
                lengths.push(append_zstd_frame(frame, self.encoding.level, buffer)?)
            }
            Output::Lz4(encoder) => encoder.write_all(frame)?,
        }
        Ok(())
    }

    /// Returns the object. `bytes` and `hash` describe its content.
    pub(crate) fn finish(self, name: &str, bytes: u64, hash: &str) -> Result<Bytes, EncodeError> {
        let (mut buffer, frames) = match self.output {
            Output::None(buffer) => (buffer, Vec::new()),
            Output::Zstd(mut buffer, lengths) => {
                // Even empty content needs one frame to be valid Zstandard data.
                if lengths.is_empty() {
                    append_zstd_frame(&[], self.encoding.level, &mut buffer)
                        .map_err(EncodeError::Compress)?;
                }
                (buffer, lengths)
            }
            Output::Lz4(encoder) => {
                let buffer = encoder
                    .finish()
                    .map_err(|error| EncodeError::Compress(error.into()))?;
                (buffer, Vec::new())
            }
        };
        let header = Header {
            kind: Kind::Part,
            name: name.to_owned(),
            bytes,
            hash: hash.to_owned(),
            stored: 0,
            codec: self.encoding.codec,
            frames,
            cipher: None,
            about: BTreeMap::new(),
        };
        // This encrypts the content if there is a key, and fills in `stored` and `cipher`.
        let line = seal_payload(header, &self.encoding, &mut buffer, HEADER_MAX)?;
        let start = HEADER_MAX - line.len();
        buffer[start..HEADER_MAX].copy_from_slice(line.as_bytes());
        // The limit on uploads counts lengths, so the rest of a buffer that held a larger part must not stay resident.
        buffer.shrink_to_fit();
        Ok(Bytes::from_owner(EncodedBuffer {
            buffer,
            start,
            spares: self.spares,
        }))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::format::cipher::Secret;
    use crate::format::codec::FRAME_BYTES;
    use crate::format::envelope::{hash, header, open, seal};

    #[test]
    fn a_part_decodes_like_one_that_was_sealed_at_once() {
        let content: Vec<u8> = (0..100_000_u32).flat_map(|n| (n / 3).to_le_bytes()).collect();
        let (spares, secret) = (SpareBuffers::default(), Secret([9; 32]));
        for codec in [Codec::None, Codec::Zstd, Codec::Lz4] {
            for key in [None, Some(("k".to_owned(), secret.clone()))] {
                // The shorter parts reuse the buffer of the longer ones.
                for content in [&content[..], &content[..FRAME_BYTES], &content[..1], &[]] {
                    let encoding = Encoding {
                        codec,
                        level: 3,
                        key: key.clone(),
                    };
                    let mut encoder = PartEncoder::new(encoding.clone(), &spares);
                    for frame in content.chunks(FRAME_BYTES) {
                        encoder.push(frame).expect("compress a frame");
                    }
                    let object = encoder.finish("p", content.len() as u64, &hash(content));
                    let (found, decoded) = open(&object.expect("encode"), Some(&secret)).expect("decode");
                    assert!(decoded == content, "{codec:?} {}", content.len());
                    let at_once =
                        seal(Kind::Part, "p", BTreeMap::new(), content, None, &encoding).expect("seal");
                    assert_eq!(found.frames, header(&at_once).expect("a header").0.frames);
                }
            }
        }
        assert_eq!(spares.0.lock().len(), 1);
    }
}
