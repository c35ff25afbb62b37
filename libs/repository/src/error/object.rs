//! Errors in encoding and decoding the objects of a repository.

use std::io;
use units::Size;

/// The reason why an object could not be encoded.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    #[error("could not compress object: {0}")]
    Compress(#[source] io::Error),
    #[error("could not generate random bytes")]
    Random,
    #[error("could not encrypt object")]
    Encrypt,
    #[error("could not encrypt the data key")]
    WrapKey,
    #[error("object header is too long ({})", Size(*.0))]
    HeaderTooLong(u64),
    #[error(transparent)]
    Json(#[from] serde_json::Error),
}

/// The way in which a stored object is damaged.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Damage {
    #[error("object header is missing")]
    NoHeader,
    #[error("object header is not valid UTF-8")]
    HeaderEncoding,
    #[error("unrecognized object format, possibly from a newer pgctl version")]
    UnknownFormat,
    #[error("object header is truncated")]
    HeaderTruncated,
    #[error("incorrect checksum in object header")]
    HeaderChecksum,
    #[error("invalid object header: {0}")]
    HeaderJson(#[source] serde_json::Error),
    #[error("payload size is {found} bytes, expected {expected}")]
    PayloadSize { found: usize, expected: u64 },
    #[error("size in object header exceeds the maximum")]
    TooLarge,
    #[error("object is truncated")]
    Truncated,
    #[error("data key is missing")]
    NoDataKey,
    #[error("could not decrypt object")]
    Decrypt,
    #[error("could not decompress object: {0}")]
    Decompress(#[source] io::Error),
    #[error("content does not match its hash")]
    Hash,
    #[error("block {block} of \"{path}\" does not match its hash")]
    BlockHash { path: String, block: u64 },
    #[error("block index points beyond its part")]
    IndexOutOfRange,
}
