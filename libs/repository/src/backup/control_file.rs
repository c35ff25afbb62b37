//! Checks the CRC of `pg_control` in a base backup.
//!
//! A read that overlaps a checkpoint's write can return torn content. The manifest would then have the checksum of that
//! content, and the restored server would not start.

use pg_formats::layout::ControlLayout;

/// The result of checking a control file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ControlCheck {
    Valid,
    /// The CRC is incorrect.
    Torn,
    /// The file is missing, or is not a control file of a supported version.
    Unrecognized,
}

impl ControlCheck {
    pub(crate) fn of(content: &[u8]) -> ControlCheck {
        let word = |at: usize| Some(u32::from_le_bytes(*content.get(at..)?.first_chunk()?));
        let Some(ControlLayout { crc: crc_at, .. }) =
            word(ControlLayout::VERSION).and_then(ControlLayout::of)
        else {
            return ControlCheck::Unrecognized;
        };
        match word(crc_at) {
            Some(crc) if crc == crc32c::crc32c(&content[..crc_at]) => ControlCheck::Valid,
            _ => ControlCheck::Torn,
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
