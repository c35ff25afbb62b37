//! Verifies the data page checksums in a base backup.
//!
//! The pages arrive either from a tar archive, in pieces of any size (`begin` and `content`), or as whole blocks from
//! an incremental backup (`blocks`). Every page is checked as if the server had data checksums, because the control
//! file, which shows whether it has, may come last. `finish` discards the failures if it has none.

use crate::backup::control_file::ControlCheck;
use crate::backup::tar::Entry;
use pg_formats::Lsn;
use pg_formats::layout::ControlLayout;
use pg_formats::page::{PAGE_SIZE, PAGES_PER_FILE, PageCheck, first_page, lsn};
use std::ops::Range;

/// The maximum number of bad pages listed per backup.
const MAX_REPORTED_PAGES: usize = 20;

/// The position of `pd_checksum` in a page.
const CHECKSUM_FIELD: Range<usize> = 8..10;

/// Checks the pages of an archive as it is parsed.
#[derive(Debug, Default)]
pub(super) struct PageChecker {
    /// The WAL of the backup. Releases up to 0.4.0 stored the pages that changed in it even if they were torn.
    wal: Range<Lsn>,
    /// The bytes of a page that has not arrived completely yet.
    page: Vec<u8>,
    /// The number of the next page within its relation, on which its checksum depends.
    next_block: u32,
    /// The content of `pg_control`. It may come last in the archive, so `finish` decides whether checksums are enabled.
    control: Vec<u8>,
    /// The number of valid pages that have a checksum.
    checked_pages: u64,
    /// Descriptions of the first pages with an incorrect checksum.
    bad: Vec<String>,
    bad_count: u64,
}

/// The result of checking a backup's pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PageCheckResult {
    /// All checked pages are valid. Holds their number.
    Valid(u64),
    /// The server has no data checksums.
    NoChecksums,
    /// The first pages with an incorrect checksum, and the total number.
    Invalid(Vec<String>, u64),
}

impl PageChecker {
    pub(super) fn during(wal: Range<Lsn>) -> PageChecker {
        PageChecker {
            wal,
            ..PageChecker::default()
        }
    }

    /// Starts a file. A large relation spans several files, and `first_page` is the block number at which one starts.
    pub(super) fn begin(&mut self, entry: &Entry) {
        self.page.clear();
        self.next_block = first_page(&entry.path).unwrap_or(0);
    }

    /// Checks the next piece of the current file. Pieces need not be aligned to pages.
    pub(super) fn content(&mut self, entry: &Entry, mut piece: &[u8]) {
        if entry.path == "global/pg_control" {
            self.control.extend_from_slice(piece);
        }
        // Only relation files have pages.
        if first_page(&entry.path).is_none() {
            return;
        }
        while !piece.is_empty() {
            // Check a whole page in place. Otherwise, collect its bytes until it is complete.
            if self.page.is_empty() && piece.len() >= PAGE_SIZE {
                let (page, rest) = piece.split_at(PAGE_SIZE);
                self.check_page(&entry.path, page);
                piece = rest;
                continue;
            }
            let (chunk, rest) = piece.split_at(piece.len().min(PAGE_SIZE - self.page.len()));
            self.page.extend_from_slice(chunk);
            piece = rest;
            if self.page.len() == PAGE_SIZE {
                // Take the buffer out to borrow `self`, and put it back to keep its capacity.
                let page = std::mem::take(&mut self.page);
                self.check_page(&entry.path, &page);
                self.page = page;
                self.page.clear();
            }
        }
    }

    /// Like [`PageChecker::content`], for complete blocks of the file `path`, starting with block `first`.
    pub(super) fn blocks(&mut self, path: &str, first: u32, blocks: &[u8]) {
        if path == "global/pg_control" {
            self.control = blocks.to_vec();
        }
        if let Some(base) = first_page(path) {
            self.next_block = base.wrapping_add(first);
            for page in blocks.as_chunks::<PAGE_SIZE>().0 {
                self.check_page(path, page);
            }
        }
    }

    fn check_page(&mut self, path: &str, page: &[u8]) {
        let block_number = self.next_block;
        self.next_block = self.next_block.wrapping_add(1);
        if PageCheck::Checksum.passes(page, block_number) {
            // An unused page consists of zeros, and passes without a checksum.
            let has_checksum = page[CHECKSUM_FIELD] != [0, 0];
            self.checked_pages += u64::from(has_checksum);
        } else if !self.may_be_torn(page, block_number) {
            self.bad_count += 1;
            if self.bad.len() < MAX_REPORTED_PAGES {
                self.bad
                    .push(format!("page {} of {path}", block_number % PAGES_PER_FILE));
            }
        }
    }

    /// Returns whether the page changed during the backup, so that WAL replay overwrites it.
    fn may_be_torn(&self, page: &[u8], block_number: u32) -> bool {
        self.wal.contains(&lsn(page)) && PageCheck::Header.passes(page, block_number)
    }

    pub(super) fn has_torn_control_file(&self) -> bool {
        ControlCheck::of(&self.control) == ControlCheck::Torn
    }

    /// Returns whether the control file shows data checksums and the default page size.
    fn server_has_checksums(&self) -> bool {
        let u32_at = |at: usize| {
            let bytes = self.control.get(at..at + 4)?;
            Some(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
        };
        let Some(layout) = u32_at(ControlLayout::VERSION).and_then(ControlLayout::of) else {
            return false;
        };
        let has_default_page_size = u32_at(layout.data_page_size) == Some(PAGE_SIZE as u32);
        has_default_page_size && u32_at(layout.checksum_version).is_some_and(|version| version != 0)
    }

    pub(super) fn finish(self) -> PageCheckResult {
        match (self.server_has_checksums(), self.bad_count) {
            (false, _) => PageCheckResult::NoChecksums,
            (true, 0) => PageCheckResult::Valid(self.checked_pages),
            (true, count) => PageCheckResult::Invalid(self.bad, count),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backup::tar::EntryKind;
    use pg_formats::page::checksum;

    fn entry(path: &str) -> Entry {
        Entry {
            path: path.to_owned(),
            kind: EntryKind::File,
            mode: 0o600,
            bytes: 0,
        }
    }

    /// Returns a control file with this data checksum version. 0 means that checksums are disabled.
    fn control(checksums: u32) -> Vec<u8> {
        let mut control = vec![0; 8192];
        let [.., (version, layout)] = ControlLayout::ALL;
        for (at, value) in [
            (ControlLayout::VERSION, version),
            (layout.data_page_size, 8192),
            (layout.checksum_version, checksums),
        ] {
            control[at..][..4].copy_from_slice(&value.to_le_bytes());
        }
        control
    }

    /// Returns a page with the given LSN and a valid checksum.
    fn page(number: u32, lsn: u32) -> Vec<u8> {
        let mut page: Vec<u8> = (0..PAGE_SIZE).map(|at| (at % 251) as u8).collect();
        // The page header starts with the high and the low half of the LSN, followed by the checksum.
        page[0..4].fill(0);
        page[4..8].copy_from_slice(&lsn.to_le_bytes());
        page[10..18].copy_from_slice(&[0, 0, 24, 0, 32, 0, 0, 32]);
        let sum = checksum(&page, number);
        page[8..10].copy_from_slice(&sum.to_le_bytes());
        page
    }

    /// Checks `files`, in pieces of `piece_bytes`, as a backup from LSN 1000 to 2000.
    fn check_files(files: &[(&str, Vec<u8>)], piece_bytes: usize) -> PageCheckResult {
        let mut pages = PageChecker::during(Lsn(1000)..Lsn(2000));
        for (path, content) in files {
            pages.begin(&entry(path));
            for piece in content.chunks(piece_bytes) {
                pages.content(&entry(path), piece);
            }
        }
        pages.finish()
    }

    #[test]
    fn recognizes_relation_files_by_name() {
        for (path, first) in [
            ("base/5/1259", Some(0)),
            ("base/5/1259.2", Some(2 * PAGES_PER_FILE)),
            ("base/5/1259_fsm", Some(0)),
            ("base/5/1259_vm.1", Some(PAGES_PER_FILE)),
            ("global/1260", Some(0)),
            ("pg_tblspc/16400/PG_15_202209061/5/1259", Some(0)),
            ("base/5/pg_filenode.map", None),
            ("base/5/PG_VERSION", None),
            ("base/5/INCREMENTAL.1259", None),
            ("global/pg_control", None),
            ("pg_wal/000000010000000000000001", None),
            ("base/pgsql_tmp/1", None),
        ] {
            assert_eq!(first_page(path), first, "{path}");
        }
    }

    #[test]
    fn finds_bad_page_with_any_chunk_size() {
        // The all-zero page is new, and is not counted. `torn` was changed at the backup's start.
        let good = [page(0, 10), page(1, 999), vec![0; PAGE_SIZE]].concat();
        let mut bad = good.clone();
        bad[PAGE_SIZE + 5000] ^= 1;
        let mut torn = page(0, 1000);
        torn[5000] ^= 1;
        let swapped = [page(1, 10), page(0, 10)].concat();
        for step in [1, 1000, PAGE_SIZE, 20_000] {
            let check_table = |content: &[u8], checksums| {
                check_files(
                    &[
                        ("base/5/1259", content.to_vec()),
                        ("global/pg_control", control(checksums)),
                    ],
                    step,
                )
            };
            assert_eq!(
                check_table(&good, 1),
                PageCheckResult::Valid(2),
                "in steps of {step}"
            );
            let invalid = PageCheckResult::Invalid(vec!["page 1 of base/5/1259".to_owned()], 1);
            assert_eq!(check_table(&bad, 1), invalid);
            assert_eq!(check_table(&bad, 0), PageCheckResult::NoChecksums);
            assert_eq!(
                check_table(&torn, 1),
                PageCheckResult::Valid(0),
                "WAL replay repairs a torn page"
            );
            for first_sector in [0, b'x'] {
                let mut overwritten = good.clone();
                overwritten[PAGE_SIZE..][..512].fill(first_sector);
                assert_eq!(
                    check_table(&overwritten, 1),
                    invalid,
                    "a header cannot excuse its page"
                );
            }
            assert!(matches!(check_table(&swapped, 1), PageCheckResult::Invalid(_, 2)));
        }
    }
}
