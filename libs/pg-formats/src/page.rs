//! Verifies data pages as the server does when it reads them: their headers and their checksums.

use super::{Lsn, relation_file};

/// The default page size, in bytes. Pages of other sizes are not verified.
pub const PAGE_SIZE: usize = 8192;
/// The number of pages in one 1 GB segment file of a relation.
pub const PAGES_PER_FILE: u32 = 131_072;

/// Returns the block number of the first page in a relation file; `None` for any other file.
#[must_use]
pub fn first_page(path: &str) -> Option<u32> {
    relation_file::parse(path).map(|file| file.segment.wrapping_mul(PAGES_PER_FILE))
}

/// How much of a page can be verified, from the least to the most.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum PageCheck {
    /// The server's pages or files do not have the default size.
    None,
    Header,
    Checksum,
}

/// The fields of PostgreSQL's `PageHeaderData` that are verified.
struct PageHeader {
    checksum: u16,
    flags: u16,
    /// The offsets of the start and the end of the free space.
    lower: u16,
    upper: u16,
    /// The offset of the special space at the end of the page.
    special: u16,
}

impl PageHeader {
    #[inline(always)]
    fn read(page: &[u8]) -> PageHeader {
        let field = |at: usize| u16::from_le_bytes([page[at], page[at + 1]]);
        PageHeader {
            checksum: field(8),
            flags: field(10),
            lower: field(12),
            upper: field(14),
            special: field(16),
        }
    }

    /// PostgreSQL's `PageIsNew`: the page has never been initialized.
    #[inline(always)]
    fn is_new(&self) -> bool {
        self.upper == 0
    }

    #[inline(always)]
    fn is_valid(&self) -> bool {
        const VALID_FLAG_BITS: u16 = 0b111;
        const MAX_ALIGN: u16 = 8;
        let has_known_flags = self.flags & !VALID_FLAG_BITS == 0;
        let has_ordered_offsets =
            self.lower <= self.upper && self.upper <= self.special && usize::from(self.special) <= PAGE_SIZE;
        has_known_flags && has_ordered_offsets && self.special.is_multiple_of(MAX_ALIGN)
    }
}

impl PageCheck {
    /// Returns whether the server would accept page `number` of a relation. An unused page consists of zeros.
    #[inline(always)]
    #[must_use]
    pub fn passes(self, page: &[u8], number: u32) -> bool {
        let header = PageHeader::read(page);
        match self {
            PageCheck::None => true,
            _ if header.is_new() => page == [0; PAGE_SIZE],
            PageCheck::Header => header.is_valid(),
            PageCheck::Checksum => header.is_valid() && checksum(page, number) == header.checksum,
        }
    }
}

/// Returns the end of the WAL record that last changed a page.
#[must_use]
pub fn lsn(page: &[u8]) -> Lsn {
    let half = |at: usize| {
        u64::from(u32::from_le_bytes([
            page[at],
            page[at + 1],
            page[at + 2],
            page[at + 3],
        ]))
    };
    Lsn(half(0) << 32 | half(4))
}

/// The number of partial sums that PostgreSQL's checksum algorithm computes in parallel.
const SUMS: usize = 32;
/// The 32-bit FNV prime.
const PRIME: u32 = 16_777_619;
/// The initial values of the partial sums, from PostgreSQL's `checksum_impl.h`.
const OFFSETS: [u32; SUMS] = [
    0x5B1F_36E9,
    0xB852_5960,
    0x02AB_50AA,
    0x1DE6_6D2A,
    0x79FF_467A,
    0x9BB9_F8A3,
    0x217E_7CD2,
    0x83E1_3D2C,
    0xF8D4_474F,
    0xE39E_B970,
    0x42C6_AE16,
    0x9932_16FA,
    0x7B09_3B5D,
    0x98DA_FF3C,
    0xF718_902A,
    0x0B1C_9CDB,
    0xE58F_764B,
    0x1876_36BC,
    0x5D7B_3BB1,
    0xE73D_E7DE,
    0x92BE_C979,
    0xCCA6_C0B2,
    0x304A_0979,
    0x85AA_43D4,
    0x7831_25BB,
    0x6CA8_EAA2,
    0xE407_EAC6,
    0x4B5C_FC3E,
    0x9FBF_8C76,
    0x15CA_20BE,
    0xF2CA_9FD3,
    0x959B_D756,
];

/// Computes the checksum of page `number` of a relation, treating the checksum field as zero.
#[inline(always)]
#[must_use]
pub fn checksum(page: &[u8], number: u32) -> u16 {
    let mut sums = OFFSETS;
    let mix = |sum: u32, value: u32| {
        let mixed = sum ^ value;
        mixed.wrapping_mul(PRIME) ^ (mixed >> 17)
    };
    for (row, words) in page.as_chunks::<{ 4 * SUMS }>().0.iter().enumerate() {
        for (column, bytes) in words.as_chunks::<4>().0.iter().enumerate() {
            let mut word = u32::from_le_bytes(*bytes);
            if (row, column) == (0, 2) {
                // The checksum's own two bytes.
                word &= 0xFFFF_0000;
            }
            sums[column] = mix(sums[column], word);
        }
    }
    // As in PostgreSQL, two rounds of zeros complete the mixing.
    for _ in 0..2 {
        for sum in &mut sums {
            *sum = mix(*sum, 0);
        }
    }
    // Mix in the block number, which detects a page in the wrong place, and reduce the result to a nonzero 16-bit
    // value.
    let folded = sums.iter().fold(0, |folded, sum| folded ^ sum) ^ number;
    u16::try_from(folded % 65_535 + 1).unwrap_or(u16::MAX)
}
