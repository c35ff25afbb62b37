//! Checks the content of one base backup as its parts are read: its files, data pages and tablespaces.

use crate::backup::backup_metadata::{BackupMetadata, Part, combined_hash};
use crate::backup::tar::{Entry, EntryKind, TarParser, Visitor};
use crate::error::{ArchiveError, Damage};
use crate::restore::tablespaces::TablespaceCollector;
use crate::verify::files::ManifestChecker;
use crate::verify::pages::{PageCheckResult, PageChecker};

/// The maximum number of differing files listed per backup.
const MAX_REPORTED_FILES: usize = 20;

/// The state of the check of one backup, whose parts must be added in order.
pub(super) struct ContentCheck<'a> {
    backup: &'a BackupMetadata,
    parser: TarParser,
    checker: ArchiveChecker,
    error: Option<String>,
}

#[derive(Default)]
pub(super) struct ContentReport {
    pub problems: Vec<String>,
    pub tablespaces: u64,
    pub valid_pages: u64,
}

impl<'a> ContentCheck<'a> {
    pub(super) fn new(backup: &'a BackupMetadata) -> ContentCheck<'a> {
        ContentCheck {
            backup,
            parser: TarParser::default(),
            checker: ArchiveChecker {
                files: ManifestChecker::default(),
                // Pages that changed after the backup's start may be torn, and WAL replay repairs them.
                pages: PageChecker::during(backup.start..backup.stop),
                tablespaces: TablespaceCollector::default(),
            },
            error: None,
        }
    }

    /// Returns whether a part was invalid. No more parts may be added then.
    pub(super) fn has_failed(&self) -> bool {
        self.error.is_some()
    }

    /// Checks consecutive blocks of the file `path` in a packed backup. The pages of a tar archive are checked while it
    /// is parsed instead.
    pub(super) fn add_blocks(&mut self, part_number: usize, path: &str, first_block: u32, blocks: &[u8]) {
        // The parts of an interrupted attempt can have torn pages, which later parts replace.
        let resumed_parts = self.backup.blocks.as_ref().map_or(0, |it| it.resumed_parts);
        if self.backup.is_packed() && part_number >= resumed_parts {
            self.checker.pages.blocks(path, first_block, blocks);
        }
    }

    /// Adds the next part. `block_hashes` is the result of comparing it with its block index.
    pub(super) fn add_part(&mut self, content: &[u8], block_hashes: Result<(), Damage>) {
        if !self.backup.is_packed()
            && let Err(error) = self.parser.feed(content, &mut self.checker)
        {
            self.error = Some(error.to_string());
        } else if let Err(damage) = block_hashes {
            self.error = Some(damage.to_string());
        }
    }

    /// Checks the backup as a whole, after all of `parts` were read.
    pub(super) fn finish(self, parts: &[Part]) -> ContentReport {
        if let Some(error) = self.first_error() {
            return ContentReport {
                problems: vec![error],
                ..ContentReport::default()
            };
        }
        let mut problems = Vec::new();
        if combined_hash(parts) != self.backup.hash {
            problems.push("part list does not match the hash of the backup".to_owned());
        }
        if !self.backup.is_packed() {
            problems.extend(self.archive_problems());
        }
        if self.checker.pages.has_torn_control_file() {
            problems.push("file \"global/pg_control\" has an incorrect checksum".to_owned());
        }
        let mut valid_pages = 0;
        match self.checker.pages.finish() {
            PageCheckResult::Valid(pages) => valid_pages = pages,
            PageCheckResult::NoChecksums => {}
            PageCheckResult::Invalid(descriptions, count) => {
                problems.push(format!(
                    "{count} pages have an incorrect checksum: {}",
                    descriptions.join(", ")
                ));
            }
        }
        ContentReport {
            problems,
            tablespaces: self.backup.tablespaces.len() as u64,
            valid_pages,
        }
    }

    /// Returns the error in a part, or else that of a truncated tar archive.
    fn first_error(&self) -> Option<String> {
        if self.has_failed() || self.backup.is_packed() {
            return self.error.clone();
        }
        self.parser.finish().err().map(|error| error.to_string())
    }

    /// Compares a tar archive with the backup's metadata and with its own manifest.
    fn archive_problems(&self) -> Vec<String> {
        let mut problems = Vec::new();
        if self.checker.files.manifest_hash() != self.backup.manifest_hash {
            problems.push("manifest does not match the backup metadata".to_owned());
        }
        if self.checker.tablespaces.all() != self.backup.tablespaces {
            problems.push("tablespaces do not match the backup metadata".to_owned());
        }
        problems.extend(
            self.checker
                .files
                .differences()
                .into_iter()
                .take(MAX_REPORTED_FILES),
        );
        problems
    }
}

/// Passes an archive's entries to the file, page and tablespace checks.
struct ArchiveChecker {
    files: ManifestChecker,
    pages: PageChecker,
    tablespaces: TablespaceCollector,
}

impl Visitor for ArchiveChecker {
    fn begin(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        self.files.begin();
        self.pages.begin(entry);
        match &entry.kind {
            EntryKind::Link(to) => return self.tablespaces.record_link(&entry.path, to),
            EntryKind::File | EntryKind::Directory => self.tablespaces.record_file(&entry.path, entry.bytes),
        }
        Ok(())
    }

    fn content(&mut self, entry: &Entry, piece: &[u8]) -> Result<(), ArchiveError> {
        self.files.content(entry, piece);
        self.pages.content(entry, piece);
        Ok(())
    }

    fn end(&mut self, entry: &Entry) -> Result<(), ArchiveError> {
        if entry.kind == EntryKind::File {
            self.files.end(entry);
        }
        Ok(())
    }
}
