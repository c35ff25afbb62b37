//! Reads objects for verification, and parses the archives of base backups.
//!
//! A backup is stored in numbered objects, called parts. They form a tar archive, unless the backup is packed: its
//! parts then hold only changed blocks. A part may have a block index, a separate object with the hashes of its blocks.
//!
//! `Verifier::run` first checks each object that can be checked alone, such as a WAL segment. It then reads the parts
//! of each selected backup in order, and checks the backup as a whole. The defect `Unsound` means that an object is
//! stored as written, but is not valid.

use super::files::ManifestChecker;
use super::pages::{PageCheckResult, PageChecker};
use super::selection::Selection;
use super::{DefectKind, Findings, VerifyReport, file_name};
use crate::backup::backup_metadata::{BackupMetadata, combined_hash};
use crate::backup::blocks::{check_part, read_index};
use crate::backup::chains::Chains;
use crate::backup::tar::{Entry, EntryKind, TarParser, Visitor};
use crate::error::{ArchiveError, Error};
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::restore::tablespaces::TablespaceCollector;
use crate::wal::page_header::check_segment;
use crate::wal::wal_check::{OpenRecord, check_records};
use crate::wal::wal_name::Segment;
use futures::StreamExt;
use futures::future::OptionFuture;
use pg_formats::{SystemId, TimelineHistory, TimelineId};
use std::collections::BTreeMap;

/// The number of objects read concurrently.
const CONCURRENCY: usize = 3;
/// The maximum number of differing files listed per backup.
const MAX_REPORTED_FILES: usize = 20;

/// The state of one verification run.
pub(super) struct Verifier<'a, P> {
    pub repository: &'a Repository,
    pub incarnation: &'a IncarnationKey,
    /// The total number of stored bytes to read.
    pub total_bytes: u64,
    /// Called after each object with the stored bytes read so far and `total_bytes`.
    pub progress: P,
    pub report: VerifyReport,
    /// The defects found so far, which become part of `report` at the end.
    pub found: Findings,
    /// Used to recognize the last segment of a timeline, which is incomplete.
    pub histories: Vec<TimelineHistory>,
    /// The number of each timeline's last archived segment.
    pub last_segments: BTreeMap<TimelineId, u64>,
    pub chains: Chains<'a>,
}

impl<P: FnMut(u64, u64)> Verifier<'_, P> {
    /// Verifies `chosen_objects`. Those that are parts of `backups` are verified together with the rest of their
    /// backup.
    pub(super) async fn run(
        mut self,
        chosen_objects: &Selection,
        backups: &[&BackupMetadata],
    ) -> Result<VerifyReport, Error> {
        // Separate the parts of those backups from the objects that are checked alone.
        let (repository, incarnation) = (self.repository, self.incarnation);
        let parts_of = |id: &str| format!("{}/parts", incarnation.backup_dir(id));
        let standalone = chosen_objects.objects_outside(backups.iter().map(|it| parts_of(&it.id)).collect());
        // The keys are owned, so that the caller can run this future in a spawned task.
        let reads = standalone.map(|(key, bytes)| async move {
            let result = check_object(repository, incarnation, &key).await;
            (key, bytes, result)
        });
        // Process the results in order, because a WAL record can continue in the next segment.
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENCY);
        let mut open_record = None;
        while let Some((key, bytes, result)) = reads.next().await {
            self.report_progress(bytes);
            match result? {
                Ok(Some((segment, content))) => {
                    open_record = self.check_wal(&key, segment, &content, open_record)
                }
                Ok(None) => {}
                Err((defect, why)) => self.found.add(&key, defect, why),
            }
        }
        for backup in backups {
            let sizes = chosen_objects.objects_in(&parts_of(&backup.id));
            self.verify_archive(backup, &sizes).await?;
        }
        self.report.findings = self.found.found.into_values().collect();
        Ok(self.report)
    }

    /// Checks the records of a segment. `continued_record` is the record that continues from the previous segment.
    /// Returns the record that continues in the next segment, if any.
    fn check_wal(
        &mut self,
        key: &str,
        segment: Segment,
        content: &[u8],
        continued_record: Option<(TimelineId, OpenRecord)>,
    ) -> Option<(TimelineId, OpenRecord)> {
        let continued_record = continued_record.filter(|(timeline, _)| *timeline == segment.timeline);
        match check_records(
            segment.start(content.len() as u64),
            content,
            continued_record.map(|(_, open)| open),
        ) {
            Ok(open) => Some((segment.timeline, open?)),
            Err(damage) => {
                // A timeline's last segment is expected to be invalid after the point where the timeline ended.
                let mut timeline_switches = self.histories.iter().flat_map(|history| &history.switches);
                let is_last_segment =
                    self.last_segments.get(&segment.timeline) <= Some(&segment.number(content.len() as u64));
                if !(is_last_segment
                    && timeline_switches
                        .any(|switch| switch.timeline == segment.timeline && switch.end <= damage.at))
                {
                    self.found.add(key, DefectKind::Unsound, damage.to_string());
                    let bytes = content.len() as u64;
                    let spanned = (damage.at.0 / bytes..=segment.number(bytes)).map(|number| {
                        self.incarnation
                            .segment(Segment::numbered(segment.timeline, number, bytes))
                    });
                    self.report
                        .invalid_records
                        .insert(key.to_owned(), (damage.at, spanned.collect()));
                }
                None
            }
        }
    }

    /// Counts one object of `bytes` stored bytes as read, and calls the `progress` callback.
    fn report_progress(&mut self, bytes: u64) {
        self.report.objects += 1;
        self.report.stored_bytes += bytes;
        (self.progress)(self.report.stored_bytes, self.total_bytes);
    }

    /// Reads the parts of one backup in order, and checks their blocks, files and pages. `sizes` has the stored size of
    /// each part, for progress reporting.
    async fn verify_archive(
        &mut self,
        backup: &BackupMetadata,
        sizes: &BTreeMap<String, u64>,
    ) -> Result<(), Error> {
        let (repository, incarnation) = (self.repository, self.incarnation);
        let parts = &match backup.load_parts(repository).await {
            Ok(parts) => parts,
            Err(error) => {
                let key = incarnation.backup(&backup.id);
                if let Some((defect, why)) = classify_error(repository, incarnation, &key, error).await? {
                    self.found.add(&key, defect, why);
                }
                return Ok(());
            }
        };
        // Read each part together with its block index, if the backup has indexes.
        let part_numbers: Vec<usize> = (0..parts.len())
            .filter(|number| parts[*number].exists())
            .collect();
        let reads = part_numbers.into_iter().map(|number| {
            let key = incarnation.part(&backup.id, number);
            async move {
                let part = &parts[number];
                let index = backup
                    .blocks
                    .as_ref()
                    .map(|_| read_index(repository, incarnation, &backup.id, number, part));
                let (read, index) = tokio::join!(repository.read_once(&key), OptionFuture::from(index));
                (number, key, read, index)
            }
        });
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENCY);
        let mut parser = TarParser::default();
        let mut checker = ArchiveChecker {
            files: ManifestChecker::default(),
            // Pages that changed after the backup's start may be torn, and WAL replay repairs them.
            pages: PageChecker::during(backup.start..backup.stop),
            tablespaces: TablespaceCollector::default(),
        };
        // The first error in the content, after which no more content is checked.
        let mut parse_error = None;
        // Whether a part or a required index was lost, so that the backup cannot be checked as a whole.
        let mut is_incomplete = false;
        // The number of leading parts that were written by interrupted attempts at this backup.
        let resumed_parts = backup.blocks.as_ref().map_or(0, |blocks| blocks.resumed_parts);
        // Check each part against the metadata and its block index. After a lost part, only hashes are checked.
        while let Some((number, key, read, index)) = reads.next().await {
            let stored_bytes = sizes.get(key.as_str()).copied();
            // The index lists the part's runs of consecutive blocks. A packed backup cannot be checked without it.
            let block_runs = match index.transpose() {
                Ok(block_runs) => block_runs.unwrap_or_default(),
                Err(error) => {
                    let key = incarnation.index(&backup.id, number);
                    if let Some((defect, why)) = classify_error(repository, incarnation, &key, error).await? {
                        self.found.add(&key, defect, why);
                    }
                    is_incomplete |= backup.is_packed();
                    Vec::new()
                }
            };
            // Check that the object is the part that the metadata describes.
            let read = match read {
                Ok((header, part_content)) if header.hash == parts[number].hash => Ok(part_content),
                Ok(_) => Err((
                    DefectKind::Misnamed,
                    "part does not match the backup metadata".to_owned(),
                )),
                Err(error) => match classify_error(repository, incarnation, &key, error).await? {
                    Some(defect) => Err(defect),
                    // The part was already reported as missing, or retention has deleted it meanwhile.
                    None => {
                        is_incomplete = true;
                        continue;
                    }
                },
            };
            self.report_progress(stored_bytes.unwrap_or(0));
            match read {
                Ok(part_content) if !is_incomplete && parse_error.is_none() => {
                    // An interrupted attempt can have torn pages, which later parts replace.
                    let should_check_pages = backup.is_packed() && number >= resumed_parts;
                    // Check each block against its hash in the index. The callback gets a file's path, a first block
                    // number, and the content of consecutive blocks.
                    let checked = check_part(&block_runs, &part_content, |path, first, blocks| {
                        if should_check_pages {
                            checker.pages.blocks(path, first, blocks);
                        }
                    });
                    // The pages of a tar archive are checked by `checker` during parsing instead.
                    let parsed = match backup.is_packed() {
                        true => Ok(()),
                        false => parser.feed(&part_content, &mut checker),
                    };
                    parse_error = parsed
                        .err()
                        .map(|error| error.to_string())
                        .or(checked.err().map(|damage| damage.to_string()));
                }
                // The part is intact, but an earlier problem has ended the checks of the content.
                Ok(_) => {}
                Err((defect, why)) => {
                    is_incomplete = true;
                    self.found.add(&key, defect, why);
                }
            }
        }
        if is_incomplete {
            return Ok(());
        }
        // All parts were read, so check the backup as a whole.
        let mut problems = Vec::new();
        let is_tar_archive = !backup.is_packed();
        let truncation_error = parser.finish().err().filter(|_| is_tar_archive);
        problems.extend(parse_error.or(truncation_error.map(|error| error.to_string())));
        if problems.is_empty() {
            if combined_hash(parts) != backup.hash {
                problems.push("part list does not match the hash of the backup".to_owned());
            }
            self.report.tablespaces += backup.tablespaces.len() as u64;
            if is_tar_archive {
                if checker.files.manifest_hash() != backup.manifest_hash {
                    problems.push("manifest does not match the backup metadata".to_owned());
                }
                if checker.tablespaces.all() != backup.tablespaces {
                    problems.push("tablespaces do not match the backup metadata".to_owned());
                }
                problems.extend(checker.files.differences().into_iter().take(MAX_REPORTED_FILES));
            }
            if checker.pages.has_torn_control_file() {
                problems.push("file \"global/pg_control\" has an incorrect checksum".to_owned());
            }
            match checker.pages.finish() {
                PageCheckResult::Valid(pages) => self.report.pages += pages,
                PageCheckResult::NoChecksums => {}
                PageCheckResult::Invalid(descriptions, count) => {
                    problems.push(format!(
                        "{count} pages have an incorrect checksum: {}",
                        descriptions.join(", ")
                    ));
                }
            }
        }
        problems.extend(backup.damage.iter().cloned());
        self.report.backups += u64::from(problems.is_empty() && self.chains.of(&backup.id).is_some());
        if !problems.is_empty() {
            let key = incarnation.backup(&backup.id);
            self.found.add(&key, DefectKind::Unsound, problems.join("; "));
        }
        Ok(())
    }
}

/// A kind of defect, and its description.
type Defect = (DefectKind, String);

/// Converts a read error into a defect. Returns `None` if the object was deleted meanwhile, or is a leftover of a
/// deletion. Fails if the store is unavailable.
pub(super) async fn classify_error(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
    error: Error,
) -> Result<Option<Defect>, Error> {
    Ok(match error {
        error if repository.fails_alone(key, &error).await => Some((DefectKind::Damaged, error.to_string())),
        error if repository.store.is_unavailable(&error) => return Err(error),
        Error::Missing { .. } => None,
        Error::Damaged {
            key: damaged, why, ..
        } if damaged == key => Some((DefectKind::Damaged, why)),
        // A deletion may remove a data key before the objects that it encrypts, and crash in between.
        Error::Key { .. } if is_orphaned(repository, incarnation, key).await => None,
        error => Some((DefectKind::Unreadable, error.to_string())),
    })
}

/// Returns whether the backup or dump that an object belongs to has no metadata.
async fn is_orphaned(repository: &Repository, incarnation: &IncarnationKey, key: &str) -> bool {
    let id_under = |dir: &str| key.strip_prefix(dir)?.strip_prefix('/')?.split('/').next();
    let backup_key = id_under(&incarnation.backups()).map(|id_under| incarnation.backup(id_under));
    let metadata_key =
        backup_key.or_else(|| id_under(&incarnation.dumps()).map(|id_under| incarnation.dump(id_under)));
    match metadata_key {
        Some(metadata_key) => matches!(repository.exists(&metadata_key).await, Ok(false)),
        None => false,
    }
}

/// Reads and checks one object. Returns its content if it is a WAL segment.
async fn check_object(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
) -> Result<Result<Option<(Segment, Vec<u8>)>, Defect>, Error> {
    Ok(match repository.read_once(key).await {
        Ok((header, content)) => check_content(incarnation, key, &header, content),
        Err(error) => classify_error(repository, incarnation, key, error)
            .await?
            .map_or(Ok(None), Err),
    })
}

fn check_content(
    incarnation: &IncarnationKey,
    key: &str,
    header: &crate::format::envelope::Header,
    content: Vec<u8>,
) -> Result<Option<(Segment, Vec<u8>)>, Defect> {
    let name = file_name(key);
    let is_wal = key.starts_with(&format!("{}/", incarnation.wal()));
    let must_match_name = is_wal || key.starts_with(&format!("{}/", incarnation.histories()));
    if must_match_name && header.name != name {
        return Err((
            DefectKind::Misnamed,
            format!("object contains \"{}\" instead", header.name),
        ));
    }
    // A WAL segment's headers must match its name and the system identifier, which is the incarnation's name.
    if let (true, Some(segment), Ok(system_id)) = (
        is_wal,
        Segment::parse(name),
        incarnation.incarnation().parse::<u64>(),
    ) {
        check_segment(segment, SystemId(system_id), &content)
            .map_err(|error| (DefectKind::Unsound, error.to_string()))?;
        return Ok(Some((segment, content)));
    }
    Ok(None)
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
