//! The ustar header, as PostgreSQL writes it in base backups. Backups and directory-format dumps are stored in this
//! format, so every header that a release has written must remain readable.
//!
//! Names are neither normalized nor checked here. Code that extracts an archive must reject unsafe paths.

use std::ops::Range;

/// The size of a header. File contents are padded to a multiple of it.
pub const BLOCK_BYTES: usize = 512;
/// The longest name or link target that is written, which leaves room for a terminating zero byte.
pub const NAME_MAX: usize = 99;

/// The type flag of a regular file.
pub const FILE: u8 = b'0';
/// The type flag of a symbolic link.
pub const LINK: u8 = b'2';
/// The type flag of a directory.
pub const DIRECTORY: u8 = b'5';

const NAME: Range<usize> = 0..100;
const MODE: Range<usize> = 100..108;
const UID: Range<usize> = 108..116;
const GID: Range<usize> = 116..124;
const SIZE: Range<usize> = 124..136;
const MODIFIED: Range<usize> = 136..148;
const CHECKSUM: Range<usize> = 148..156;
const TYPE_FLAG: usize = 156;
const LINK_TARGET: Range<usize> = 157..257;
const MAGIC_AND_VERSION: Range<usize> = 257..265;
const PREFIX: Range<usize> = 345..500;

/// A name or link target is longer than [`NAME_MAX`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("name is longer than {NAME_MAX} bytes")]
pub struct NameTooLong;

/// One header block. The setters keep its checksum valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TarHeader(pub [u8; BLOCK_BYTES]);

impl TarHeader {
    /// Builds the header of an entry with mode 0600. The owner and the modification time are zero.
    ///
    /// # Errors
    /// Fails if `name` does not fit.
    pub fn new(name: &str, type_flag: u8, size: u64) -> Result<TarHeader, NameTooLong> {
        let mut header = TarHeader([0; BLOCK_BYTES]);
        for (field, number) in [(MODE, 0o600), (UID, 0), (GID, 0), (SIZE, size), (MODIFIED, 0)] {
            write_number(&mut header.0[field], number);
        }
        header.0[TYPE_FLAG] = type_flag;
        header.0[MAGIC_AND_VERSION].copy_from_slice(b"ustar\x0000");
        header.set_name(name)?;
        Ok(header)
    }

    /// Replaces the name.
    ///
    /// # Errors
    /// Fails if `name` does not fit.
    pub fn set_name(&mut self, name: &str) -> Result<(), NameTooLong> {
        self.set_text(NAME, name)
    }

    /// Replaces the target of a link.
    ///
    /// # Errors
    /// Fails if `target` does not fit.
    pub fn set_link_target(&mut self, target: &str) -> Result<(), NameTooLong> {
        self.set_text(LINK_TARGET, target)
    }

    /// Returns whether the block consists of zeros, which marks the end of an archive.
    #[must_use]
    pub fn is_end_marker(&self) -> bool {
        self.0 == [0; BLOCK_BYTES]
    }

    /// Returns whether the stored checksum matches the block.
    #[must_use]
    pub fn has_valid_checksum(&self) -> bool {
        parse_number(&self.0[CHECKSUM]) == Some(self.checksum())
    }

    /// Returns the name, without [`TarHeader::prefix`].
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.text(NAME)
    }

    /// Returns the directory that precedes the name. PostgreSQL leaves it empty.
    #[must_use]
    pub fn prefix(&self) -> &[u8] {
        self.text(PREFIX)
    }

    /// Returns the target of a link.
    #[must_use]
    pub fn link_target(&self) -> &[u8] {
        self.text(LINK_TARGET)
    }

    /// Returns the type of the entry, such as [`FILE`].
    #[must_use]
    pub fn type_flag(&self) -> u8 {
        self.0[TYPE_FLAG]
    }

    /// Returns the file mode, or `None` if the field is invalid.
    #[must_use]
    pub fn mode(&self) -> Option<u64> {
        parse_number(&self.0[MODE])
    }

    /// Returns the size of the content in bytes, or `None` if the field is invalid.
    #[must_use]
    pub fn size(&self) -> Option<u64> {
        parse_number(&self.0[SIZE])
    }

    fn text(&self, field: Range<usize>) -> &[u8] {
        self.0[field].split(|byte| *byte == 0).next().unwrap_or_default()
    }

    fn set_text(&mut self, field: Range<usize>, text: &str) -> Result<(), NameTooLong> {
        if text.len() > NAME_MAX {
            return Err(NameTooLong);
        }
        let field = &mut self.0[field];
        field.fill(0);
        field[..text.len()].copy_from_slice(text.as_bytes());
        let checksum = format!("{:06o}\0 ", self.checksum());
        self.0[CHECKSUM].copy_from_slice(checksum.as_bytes());
        Ok(())
    }

    /// Sums all bytes, counting those of the checksum field as spaces.
    fn checksum(&self) -> u64 {
        let bytes = self.0.iter().enumerate();
        bytes
            .map(|(at, byte)| if CHECKSUM.contains(&at) { b' ' } else { *byte })
            .map(u64::from)
            .sum()
    }
}

/// Writes octal digits if they fit. Otherwise, as for sizes from 8 GiB up, writes a binary number.
fn write_number(field: &mut [u8], number: u64) {
    let octal = format!("{number:0width$o}\0", width = field.len() - 1);
    if octal.len() == field.len() {
        field.copy_from_slice(octal.as_bytes());
    } else {
        let binary = u128::from(number).to_be_bytes();
        field.copy_from_slice(&binary[binary.len() - field.len()..]);
        field[0] |= 0x80;
    }
}

/// Parses a numeric field: octal digits or, if the highest bit is set, a big-endian binary number.
fn parse_number(field: &[u8]) -> Option<u64> {
    let (first, rest) = field.split_first()?;
    if first & 0x80 != 0 {
        return rest.iter().try_fold(u64::from(first & 0x7f), |number, byte| {
            Some(number.checked_mul(256)? + u64::from(*byte))
        });
    }
    match std::str::from_utf8(field).ok()?.trim_matches(['\0', ' ']) {
        "" => Some(0),
        digits => u64::from_str_radix(digits, 8).ok(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn writes_the_released_layout() {
        let mut expected = [0; BLOCK_BYTES];
        let fields: [(usize, &[u8]); 4] = [
            (0, b"toc.dat"),
            (
                100,
                b"0000600\x000000000\x000000000\x0000000001274\x0000000000000\x00",
            ),
            (148, b"007220\x00 0"),
            (257, b"ustar\x0000"),
        ];
        for (at, bytes) in fields {
            expected[at..at + bytes.len()].copy_from_slice(bytes);
        }
        assert_eq!(TarHeader::new("toc.dat", FILE, 700), Ok(TarHeader(expected)));
    }

    #[test]
    fn sizes_round_trip_in_both_encodings() {
        for size in [0, 1, (8 << 30) - 1, 8 << 30, 1 << 45, u64::MAX] {
            let header = TarHeader::new("a", FILE, size).expect("the name should fit");
            assert_eq!(header.size(), Some(size));
            assert!(header.has_valid_checksum());
        }
        let header = TarHeader::new("a", FILE, 8 << 30).expect("the name should fit");
        assert_eq!(header.0[SIZE], [0x80, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 0]);
    }

    #[test]
    fn setters_keep_the_checksum_valid_and_reject_long_names() {
        let mut header = TarHeader::new(&"x".repeat(NAME_MAX), LINK, 0).expect("the name should fit");
        assert_eq!(header.set_name("a"), Ok(()));
        assert_eq!(header.set_link_target("/srv"), Ok(()));
        assert_eq!(header.set_name(&"x".repeat(NAME_MAX + 1)), Err(NameTooLong));
        assert_eq!((header.name(), header.link_target()), (&b"a"[..], &b"/srv"[..]));
        assert!(header.has_valid_checksum());
        header.0[0] ^= 1;
        assert!(!header.has_valid_checksum());
    }
}
