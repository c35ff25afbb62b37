//! Verifies one base backup as a whole, by reading its parts in order.
//!
//! A backup is stored in numbered objects, called *parts*. They form a tar archive, unless the backup is *packed*: its
//! parts then hold only changed blocks. A part may have a *block index*, a separate object with the hashes of its
//! blocks. `ContentCheck` checks the files and pages in the parts.

use super::content::{ContentCheck, ContentReport};
use super::object::classify_error;
use super::{CONCURRENCY, Verifier};
use crate::backup::backup_metadata::{BackupMetadata, Part};
use crate::backup::blocks::{check_part, read_index};
use crate::error::Error;
use crate::format::envelope::Header;
use crate::verify::DefectKind;
use futures::StreamExt;
use std::collections::BTreeMap;

impl<P: FnMut(u64, u64)> Verifier<'_, P> {
    /// Reads the parts of one backup in order, and checks their blocks, files and pages. `sizes` has the stored size of
    /// each part, for progress reporting.
    pub(super) async fn verify_archive(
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
                let index = async {
                    if backup.blocks.is_none() {
                        return Ok(Vec::new());
                    }
                    read_index(repository, incarnation, &backup.id, number, &parts[number]).await
                };
                let (read, index) = tokio::join!(repository.read_once(&key), index);
                (number, key, read, index)
            }
        });
        let mut reads = futures::stream::iter(reads).buffered(CONCURRENCY);
        let mut content_check = ContentCheck::new(backup);
        // After the loss of a part or a required index, only the hashes of the parts can be checked.
        let mut is_incomplete = false;
        while let Some((number, key, read, index)) = reads.next().await {
            let block_runs = match index {
                Ok(block_runs) => block_runs,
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

    async fn report_read_error(&mut self, key: &str, error: Error) -> Result<(), Error> {
        if let Some((defect, why)) = classify_error(self.repository, self.incarnation, key, error).await? {
            self.found.add(key, defect, why);
        }
        Ok(())
    }
}
