//! Encodes the tar headers and padding of a backup.

use crate::backup::tar::{Entry, EntryKind};
use crate::error::SourceError;
use pg_formats::tar_header::{self, BLOCK_BYTES, NameTooLong, TarHeader};

/// The offsets of the ustar fields `mode` and `mtime`, which have 7 and 11 octal digits.
const MODE_AT: usize = 100;
const MODIFIED_AT: usize = 136;

/// Returns the header of `entry`. `modified` is in Unix seconds.
pub(super) fn header(entry: &Entry, modified: i64) -> Result<[u8; BLOCK_BYTES], SourceError> {
    let too_long = |NameTooLong| SourceError::PathTooLong(entry.path.clone());
    let (type_flag, target) = match &entry.kind {
        EntryKind::File => (tar_header::FILE, ""),
        EntryKind::Directory => (tar_header::DIRECTORY, ""),
        EntryKind::Link(target) => (tar_header::LINK, target.as_str()),
    };
    let mut header = TarHeader::new(&entry.path, type_flag, entry.bytes).map_err(too_long)?;
    header.0[MODE_AT..][..7].copy_from_slice(format!("{:07o}", entry.mode & 0o777).as_bytes());
    header.0[MODIFIED_AT..][..11]
        .copy_from_slice(format!("{:011o}", modified.clamp(0, (1 << 33) - 1)).as_bytes());
    // This setter also updates the checksum.
    header.set_link_target(target).map_err(too_long)?;
    Ok(header.0)
}

/// Returns the zeros that follow a file of `bytes`.
pub(super) fn padding(bytes: u64) -> &'static [u8] {
    static ZEROS: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];
    &ZEROS[..(bytes.next_multiple_of(BLOCK_BYTES as u64) - bytes) as usize]
}

/// Returns the size of an entry with `bytes` of content, including its header and padding.
pub(super) fn archived_size(bytes: u64) -> u64 {
    BLOCK_BYTES as u64 + bytes.next_multiple_of(BLOCK_BYTES as u64)
}
