//! Verifies the data page checksums in a base backup.

use crate::control_file::ControlCheck;
use crate::tar::Entry;
use agent_core::pg::Lsn;
use agent_core::pg::page::{PAGE, PAGES_OF_FILE, first_page, is_intact};

/// The offsets of the page size and the checksum version in the control file. They are the same in PostgreSQL 13 to 18.
const CONTROL_PAGE_SIZE: usize = 224;
const CONTROL_CHECKSUMS: usize = 252;
/// The maximum number of bad pages listed per backup.
const NAMED: usize = 20;

/// Checks the pages of an archive as it is parsed.
#[derive(Debug, Default)]
pub(super) struct Pages {
    /// Pages changed after this LSN may be torn, and are restored from full-page images in WAL.
    begun: Lsn,
    page: Vec<u8>,
    next: u32,
    control: Vec<u8>,
    seen: u64,
    bad: Vec<String>,
    all_bad: u64,
}

/// The result of checking a backup's pages.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PagesSay {
    /// All checked pages are valid. Holds their number.
    Right(u64),
    /// The server has no data checksums.
    NoChecksums,
    /// The first pages with an incorrect checksum, and the total number.
    Wrong(Vec<String>, u64),
}

impl Pages {
    pub(super) fn since(begun: Lsn) -> Pages {
        Pages {
            begun,
            ..Pages::default()
        }
    }

    pub(super) fn begin(&mut self, entry: &Entry) {
        self.page.clear();
        self.next = first_page(&entry.path).unwrap_or(0);
    }

    pub(super) fn content(&mut self, entry: &Entry, mut piece: &[u8]) {
        if entry.path == "global/pg_control" {
            self.control.extend_from_slice(piece);
        }
        if first_page(&entry.path).is_none() {
            return;
        }
        while !piece.is_empty() {
            if self.page.is_empty() && piece.len() >= PAGE {
                let (page, rest) = piece.split_at(PAGE);
                self.look(&entry.path, page);
                piece = rest;
                continue;
            }
            let (now, rest) = piece.split_at(piece.len().min(PAGE - self.page.len()));
            self.page.extend_from_slice(now);
            piece = rest;
            if self.page.len() == PAGE {
                let page = std::mem::take(&mut self.page);
                self.look(&entry.path, &page);
                self.page = page;
                self.page.clear();
            }
        }
    }

    /// Like [`Pages::content`], for complete blocks of the file `path`, starting with block `first`.
    pub(super) fn blocks(&mut self, path: &str, first: u32, blocks: &[u8]) {
        if path == "global/pg_control" {
            self.control = blocks.to_vec();
        }
        if let Some(base) = first_page(path) {
            self.next = base.wrapping_add(first);
            blocks.chunks_exact(PAGE).for_each(|page| self.look(path, page));
        }
    }

    fn look(&mut self, path: &str, page: &[u8]) {
        let number = self.next;
        self.next = self.next.wrapping_add(1);
        let Some(is_intact) = is_intact(page, number, self.begun) else {
            return;
        };
        self.seen += 1;
        if !is_intact {
            self.all_bad += 1;
            if self.bad.len() < NAMED {
                self.bad
                    .push(format!("page {} of {path}", number % PAGES_OF_FILE));
            }
        }
    }

    pub(super) fn has_torn_control_file(&self) -> bool {
        ControlCheck::of(&self.control) == ControlCheck::Torn
    }

    pub(super) fn say(self) -> PagesSay {
        let four = |at: usize| {
            let bytes = self.control.get(at..at + 4)?;
            Some(u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
        };
        let checked =
            four(CONTROL_PAGE_SIZE) == Some(8192) && four(CONTROL_CHECKSUMS).is_some_and(|it| it != 0);
        match (checked, self.all_bad) {
            (false, _) => PagesSay::NoChecksums,
            (true, 0) => PagesSay::Right(self.seen),
            (true, all) => PagesSay::Wrong(self.bad, all),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tar::EntryKind;
    use agent_core::pg::page::checksum;

    fn entry(path: &str) -> Entry {
        Entry {
            path: path.to_owned(),
            kind: EntryKind::File,
            mode: 0o600,
            bytes: 0,
        }
    }

    fn control(checksums: u32) -> Vec<u8> {
        let mut control = vec![0; 8192];
        control[CONTROL_PAGE_SIZE..CONTROL_PAGE_SIZE + 4].copy_from_slice(&8192_u32.to_le_bytes());
        control[CONTROL_CHECKSUMS..CONTROL_CHECKSUMS + 4].copy_from_slice(&checksums.to_le_bytes());
        control
    }

    /// Returns a page with the given LSN and a valid checksum.
    fn page(number: u32, lsn: u32) -> Vec<u8> {
        let mut page: Vec<u8> = (0..PAGE).map(|at| (at % 251) as u8).collect();
        page[0..4].fill(0);
        page[4..8].copy_from_slice(&lsn.to_le_bytes());
        let sum = checksum(&page, number);
        page[8..10].copy_from_slice(&sum.to_le_bytes());
        page
    }

    fn said(files: &[(&str, Vec<u8>)], step: usize) -> PagesSay {
        let mut pages = Pages::since(Lsn(1000));
        for (path, content) in files {
            pages.begin(&entry(path));
            for piece in content.chunks(step) {
                pages.content(&entry(path), piece);
            }
        }
        pages.say()
    }

    #[test]
    fn files_of_relations_are_known_by_name() {
        for (path, first) in [
            ("base/5/1259", Some(0)),
            ("base/5/1259.2", Some(2 * PAGES_OF_FILE)),
            ("base/5/1259_fsm", Some(0)),
            ("base/5/1259_vm.1", Some(PAGES_OF_FILE)),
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
    fn a_bad_page_is_found_however_the_archive_is_cut() {
        let good = [page(0, 10), page(1, 999), vec![0; PAGE]].concat();
        let mut bad = good.clone();
        bad[PAGE + 5000] ^= 1;
        let mut torn = page(0, 1000);
        torn[5000] ^= 1;
        let exchanged = [page(1, 10), page(0, 10)].concat();
        for step in [1, 1000, PAGE, 20_000] {
            let of = |content: &[u8], checksums| {
                said(
                    &[
                        ("base/5/1259", content.to_vec()),
                        ("global/pg_control", control(checksums)),
                    ],
                    step,
                )
            };
            assert_eq!(of(&good, 1), PagesSay::Right(2), "in steps of {step}");
            let wrong = PagesSay::Wrong(vec!["page 1 of base/5/1259".to_owned()], 1);
            assert_eq!(of(&bad, 1), wrong);
            assert_eq!(of(&bad, 0), PagesSay::NoChecksums);
            assert_eq!(of(&torn, 1), PagesSay::Right(0), "WAL replay repairs a torn page");
            assert!(matches!(of(&exchanged, 1), PagesSay::Wrong(_, 2)));
        }
    }
}
