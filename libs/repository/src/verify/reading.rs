//! Reads objects for verification, and parses the archives of base backups.
//!
//! A backup is stored in numbered objects, called parts. They form a tar archive, unless the backup is packed: its
//! parts then hold only changed blocks. A part may have a block index, a separate object with the hashes of its blocks.
//!
//! `Verifier::run` first checks each object that can be checked alone, such as a WAL segment. It then reads the parts
//! of each selected backup in order, and checks the backup as a whole. The defect `Unsound` means that an object is
//! stored as written, but is not valid.

mod content;

use super::selection::Selection;
use super::{DefectKind, Findings, VerifyReport, file_name};
use crate::backup::backup_metadata::{BackupMetadata, Part};
use crate::backup::blocks::{check_part, read_index};
use crate::backup::chains::Chains;
use crate::error::Error;
use crate::format::envelope::Header;
use crate::format::layout::IncarnationKey;
use crate::repository::Repository;
use crate::wal::page_header::check_segment;
use crate::wal::wal_check::{OpenRecord, WalDamage, check_records};
use crate::wal::wal_name::Segment;
use content::{ContentCheck, ContentReport};
use futures::StreamExt;
use futures::future::OptionFuture;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use std::collections::BTreeMap;

/// The number of objects read concurrently.
const CONCURRENCY: usize = 3;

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
                CheckedObject::Segment(segment, content) => {
                    open_record = self.check_wal(&key, segment, &content, open_record)
                }
                CheckedObject::NothingToReport => {}
                CheckedObject::Defective(defect, why) => self.found.add(&key, defect, why),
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
        let segment_bytes = content.len() as u64;
        let continued_record = continued_record
            .filter(|(timeline, _)| *timeline == segment.timeline)
            .map(|(_, open)| open);
        match check_records(segment.start(segment_bytes), content, continued_record) {
            Ok(open) => Some((segment.timeline, open?)),
            // A timeline's last segment is expected to be invalid after the point where the timeline ended.
            Err(damage) if self.is_after_timeline_end(segment, segment_bytes, damage.at) => None,
            Err(damage) => {
                self.report_invalid_record(key, segment, segment_bytes, damage);
                None
            }
        }
    }

    fn is_after_timeline_end(&self, segment: Segment, segment_bytes: u64, at: Lsn) -> bool {
        let is_last_segment =
            self.last_segments.get(&segment.timeline) <= Some(&segment.number(segment_bytes));
        let mut switches = self.histories.iter().flat_map(|history| &history.switches);
        is_last_segment && switches.any(|switch| switch.timeline == segment.timeline && switch.end <= at)
    }

    fn report_invalid_record(&mut self, key: &str, segment: Segment, segment_bytes: u64, damage: WalDamage) {
        self.found.add(key, DefectKind::Unsound, damage.to_string());
        let spanned_keys: Vec<String> = (damage.at.0 / segment_bytes..=segment.number(segment_bytes))
            .map(|number| Segment::numbered(segment.timeline, number, segment_bytes))
            .map(|spanned| self.incarnation.segment(spanned))
            .collect();
        self.report
            .invalid_records
            .insert(key.to_owned(), (damage.at, spanned_keys));
    }

    async fn report_read_error(&mut self, key: &str, error: Error) -> Result<(), Error> {
        if let Some((defect, why)) = classify_error(self.repository, self.incarnation, key, error).await? {
            self.found.add(key, defect, why);
        }
        Ok(())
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
                return self
                    .report_read_error(&incarnation.backup(&backup.id), error)
                    .await;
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
        let mut content_check = ContentCheck::new(backup);
        // After the loss of a part or a required index, only the hashes of the parts can be checked.
        let mut is_incomplete = false;
        while let Some((number, key, read, index)) = reads.next().await {
            let block_runs = match index.transpose() {
                Ok(block_runs) => block_runs.unwrap_or_default(),
                Err(error) => {
                    self.report_read_error(&incarnation.index(&backup.id, number), error)
                        .await?;
                    // A packed backup cannot be checked without its indexes.
                    is_incomplete |= backup.is_packed();
                    Vec::new()
                }
            };
            let stored_bytes = sizes.get(key.as_str()).copied().unwrap_or(0);
            let Some(content) = self.accept_part(&key, &parts[number], stored_bytes, read).await? else {
                is_incomplete = true;
                continue;
            };
            if !is_incomplete && !content_check.has_failed() {
                let block_hashes = check_part(&block_runs, &content, |path, first_block, blocks| {
                    content_check.add_blocks(number, path, first_block, blocks);
                });
                content_check.add_part(&content, block_hashes);
            }
        }
        if !is_incomplete {
            self.report_backup(backup, content_check.finish(parts));
        }
        Ok(())
    }

    /// Returns the content that was `read` if it is that of `part`. Otherwise reports the defect.
    async fn accept_part(
        &mut self,
        key: &str,
        part: &Part,
        stored_bytes: u64,
        read: Result<(Header, Vec<u8>), Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let (defect, why) = match read {
            Ok((header, content)) if header.hash == part.hash => {
                self.report_progress(stored_bytes);
                return Ok(Some(content));
            }
            Ok(_) => (
                DefectKind::Misnamed,
                "part does not match the backup metadata".to_owned(),
            ),
            Err(error) => match classify_error(self.repository, self.incarnation, key, error).await? {
                Some(defect) => defect,
                // The part was already reported as missing, or retention has deleted it meanwhile.
                None => return Ok(None),
            },
        };
        self.report_progress(stored_bytes);
        self.found.add(key, defect, why);
        Ok(None)
    }

    fn report_backup(&mut self, backup: &BackupMetadata, content: ContentReport) {
        self.report.tablespaces += content.tablespaces;
        self.report.pages += content.valid_pages;
        let mut problems = content.problems;
        problems.extend(backup.damage.iter().cloned());
        if !problems.is_empty() {
            let key = self.incarnation.backup(&backup.id);
            self.found.add(&key, DefectKind::Unsound, problems.join("; "));
        } else if self.chains.of(&backup.id).is_some() {
            self.report.backups += 1;
        }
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

/// The result of checking one object alone.
enum CheckedObject {
    /// A WAL segment and its content. Its records are not checked yet.
    Segment(Segment, Vec<u8>),
    /// The object is intact, or has been deleted.
    NothingToReport,
    Defective(DefectKind, String),
}

async fn check_object(
    repository: &Repository,
    incarnation: &IncarnationKey,
    key: &str,
) -> Result<CheckedObject, Error> {
    Ok(match repository.read_once(key).await {
        Ok((header, content)) => check_content(incarnation, key, &header, content),
        Err(error) => match classify_error(repository, incarnation, key, error).await? {
            Some((defect, why)) => CheckedObject::Defective(defect, why),
            None => CheckedObject::NothingToReport,
        },
    })
}

fn check_content(
    incarnation: &IncarnationKey,
    key: &str,
    header: &Header,
    content: Vec<u8>,
) -> CheckedObject {
    let name = file_name(key);
    let is_wal = key.starts_with(&format!("{}/", incarnation.wal()));
    let must_match_name = is_wal || key.starts_with(&format!("{}/", incarnation.histories()));
    if must_match_name && header.name != name {
        let why = format!("object contains \"{}\" instead", header.name);
        return CheckedObject::Defective(DefectKind::Misnamed, why);
    }
    // A WAL segment's headers must match its name and the system identifier, which is the incarnation's name.
    if is_wal
        && let Some(segment) = Segment::parse(name)
        && let Ok(system_id) = incarnation.incarnation().parse::<u64>()
    {
        return match check_segment(segment, SystemId(system_id), &content) {
            Ok(_) => CheckedObject::Segment(segment, content),
            Err(error) => CheckedObject::Defective(DefectKind::Unsound, error.to_string()),
        };
    }
    CheckedObject::NothingToReport
}
