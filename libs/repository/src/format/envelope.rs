//! The object format: a one-line text header, followed by the compressed and optionally encrypted content.
//!
//! The header is `pgctl-object 1 CRC32C JSON` and a newline. So `head -1` describes an object, and `tail -n +2 | zstd
//! -d` extracts an unencrypted one.

use crate::error::{Damage, EncodeError};
use crate::format::cipher::{self, Secret};
use crate::format::codec::Codec;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

const MAGIC: &str = "pgctl-object 1 ";
/// The maximum header length. Reading this many bytes is enough to parse the header.
pub(crate) const HEADER_MAX: usize = 4096;
/// The maximum content size of one object. Larger content is split into parts.
pub(crate) const CONTENT_MAX: usize = 1 << 30;
/// The longest content whose frame lengths are certain to fit into the header.
const FRAMED_MAX: usize = 16 << 20;

/// The type of an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Kind {
    /// A WAL segment.
    Segment,
    /// The last, partial segment of a timeline.
    Partial,
    /// A timeline history file.
    History,
    /// A backup history file (`.backup`), as archived by the server.
    Label,
    /// A part of a base backup.
    Part,
    /// PostgreSQL's backup manifest. Also used for a backup's block indexes and file list.
    Manifest,
    /// The metadata of a base backup or dump.
    Backup,
    /// A wrapped data key.
    Key,
    /// A pin, which exempts a backup from retention.
    Pin,
    /// A marker, such as a record of a pending or completed deletion.
    Mark,
    /// The result of a restore drill.
    Evidence,
}

/// An object's header, which can be read without its content.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub kind: Kind,
    /// The name of the content, such as `000000010000000000000003`.
    pub name: String,
    /// The uncompressed size of the content.
    pub bytes: u64,
    /// BLAKE3 of the content, in hexadecimal.
    pub hash: String,
    /// The size of the payload that follows the header.
    pub stored: u64,
    pub codec: Codec,
    /// The compressed length of each frame, if the content has several.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub frames: Vec<u32>,
    /// `None` if the payload is not encrypted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cipher: Option<CipherHeader>,
    /// Informational fields, such as the writing node and the time.
    #[serde(default)]
    pub about: BTreeMap<String, String>,
}

/// How an object is encrypted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CipherHeader {
    /// The name of the data key.
    pub key: String,
    /// The salt from which the object key is derived, in hexadecimal.
    pub salt: String,
}

/// The compression and encryption settings for new objects.
#[derive(Debug, Clone)]
pub(crate) struct Encoding {
    pub codec: Codec,
    pub level: i32,
    /// The name of a data key, and the key.
    pub key: Option<(String, Secret)>,
}

impl Encoding {
    /// Returns settings without compression or encryption.
    pub(crate) fn plain() -> Encoding {
        Encoding {
            codec: Codec::None,
            level: 0,
            key: None,
        }
    }
}

/// Returns the BLAKE3 hash of `content`, in hexadecimal.
pub(crate) fn hash(content: &[u8]) -> String {
    blake3::hash(content).to_hex().to_string()
}

/// Encodes `content` as an object. `known_hash` is its hash, if the caller has already computed it.
pub(crate) fn seal(
    kind: Kind,
    name: &str,
    about: BTreeMap<String, String>,
    content: &[u8],
    known_hash: Option<String>,
    encoding: &Encoding,
) -> Result<Vec<u8>, EncodeError> {
    // A part is compressed in independent frames, so that a restore can fetch only the frames that it needs.
    let compressed = match kind == Kind::Part && content.len() <= FRAMED_MAX {
        true => encoding.codec.compress_frames(content, encoding.level),
        false => (encoding.codec.compress(content, encoding.level)).map(|payload| (payload, Vec::new())),
    };
    let (mut payload, frames) = compressed.map_err(EncodeError::Compress)?;
    let header = Header {
        kind,
        name: name.to_owned(),
        bytes: content.len() as u64,
        hash: known_hash.unwrap_or_else(|| hash(content)),
        stored: 0,
        codec: encoding.codec,
        frames,
        cipher: None,
        about,
    };
    let line = seal_payload(header, encoding, &mut payload, 0)?;
    Ok([line.as_bytes(), &payload].concat())
}

/// Encrypts the compressed content in `buffer[start..]` if `encoding` has a key, and returns the object's header line.
/// Sets `stored` and `cipher` of `header`.
pub(super) fn seal_payload(
    mut header: Header,
    encoding: &Encoding,
    buffer: &mut Vec<u8>,
    start: usize,
) -> Result<String, EncodeError> {
    let compressed_bytes = buffer.len() - start;
    header.stored = compressed_bytes as u64;
    if let Some((key, _)) = &encoding.key {
        let (key, salt) = (key.clone(), cipher::salt().ok_or(EncodeError::Random)?);
        header.cipher = Some(CipherHeader { key, salt });
        header.stored = cipher::sealed_length(compressed_bytes) as u64;
    }
    let json = serde_json::to_string(&header)?;
    let line = format!("{MAGIC}{:08x} {json}\n", crc32c::crc32c(json.as_bytes()));
    if line.len() > HEADER_MAX {
        return Err(EncodeError::HeaderTooLong(line.len() as u64));
    }
    if let (Some((_, key)), Some(cipher)) = (&encoding.key, &header.cipher) {
        cipher::seal_in_place(key, &cipher.salt, line.as_bytes(), buffer, start)
            .ok_or(EncodeError::Encrypt)?;
    }
    Ok(line)
}

/// Parses the header at the start of `object`. Returns it with the offset of the payload.
pub(crate) fn header(object: &[u8]) -> Result<(Header, usize), Damage> {
    let end = object
        .iter()
        .take(HEADER_MAX)
        .position(|byte| *byte == b'\n')
        .ok_or(Damage::NoHeader)?;
    let line = std::str::from_utf8(&object[..end]).map_err(|_| Damage::HeaderEncoding)?;
    let rest = line.strip_prefix(MAGIC).ok_or(Damage::UnknownFormat)?;
    let (checksum, json) = rest.split_once(' ').ok_or(Damage::HeaderTruncated)?;
    if u32::from_str_radix(checksum, 16) != Ok(crc32c::crc32c(json.as_bytes())) {
        return Err(Damage::HeaderChecksum);
    }
    let header: Header = serde_json::from_str(json).map_err(Damage::HeaderJson)?;
    Ok((header, end + 1))
}

/// Decodes `object` and verifies its content. `key` is required if the header names a data key.
pub(crate) fn open(object: &[u8], key: Option<&Secret>) -> Result<(Header, Vec<u8>), Damage> {
    let (header, start) = header(object)?;
    let payload = &object[start..];
    if payload.len() as u64 != header.stored {
        return Err(Damage::PayloadSize {
            found: payload.len(),
            expected: header.stored,
        });
    }
    let bytes = usize::try_from(header.bytes)
        .ok()
        .filter(|bytes| *bytes <= CONTENT_MAX)
        .ok_or(Damage::TooLarge)?;
    let decrypted = match &header.cipher {
        None => None,
        Some(cipher) => {
            let key = key.ok_or(Damage::NoDataKey)?;
            let decrypted = cipher::open(key, &cipher.salt, &object[..start], payload);
            Some(decrypted.ok_or(Damage::Decrypt)?)
        }
    };
    let payload = decrypted.as_deref().unwrap_or(payload);
    let content = header
        .codec
        .decompress(payload, bytes)
        .map_err(Damage::Decompress)?;
    if hash(&content) != header.hash {
        return Err(Damage::Hash);
    }
    Ok((header, content))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encodings() -> [Encoding; 4] {
        let plain = |codec| Encoding {
            codec,
            level: 1,
            key: None,
        };
        let key = Some(("k".to_owned(), Secret([9; 32])));
        [
            plain(Codec::None),
            plain(Codec::Zstd),
            plain(Codec::Lz4),
            Encoding {
                key,
                ..plain(Codec::Zstd)
            },
        ]
    }

    #[test]
    fn detects_every_corrupted_byte_and_truncation() {
        let content: Vec<u8> = (0..400_u32).flat_map(u32::to_le_bytes).collect();
        for encoding in encodings() {
            let key = encoding.key.as_ref().map(|(_, key)| key);
            let about = BTreeMap::from([("node".to_owned(), "n1".to_owned())]);
            let object =
                seal(Kind::Segment, "name", about, &content, None, &encoding).expect("encode the object");
            let (header, decoded) = open(&object, key).expect("decode the object");
            assert!(decoded == content && header.name == "name");
            for at in 0..object.len() {
                let mut bad = object.clone();
                bad[at] ^= 0x10;
                // Zstandard and LZ4 frames have unused bits, so decoding may succeed. The content must then be
                // unchanged.
                if let Ok((header, decoded)) = open(&bad, key) {
                    assert!(
                        decoded == content && header.name == "name",
                        "byte {at} {encoding:?}"
                    );
                }
                assert!(
                    open(&object[..at], key).is_err(),
                    "truncated to {at} {encoding:?}"
                );
            }
            let longer = [&object[..], b"x"].concat();
            assert!(
                open(&longer, key).is_err(),
                "a trailing byte must be rejected: {encoding:?}"
            );
        }
    }

    #[test]
    fn an_encrypted_object_needs_its_key() {
        let [.., encoding] = encodings();
        let object = seal(
            Kind::Segment,
            "n",
            BTreeMap::new(),
            b"secret rows",
            None,
            &encoding,
        )
        .expect("encode the object");
        assert!(!object.windows(6).any(|window| window == b"secret"));
        assert!(open(&object, None).is_err());
        assert!(open(&object, Some(&Secret([8; 32]))).is_err());
    }
}
