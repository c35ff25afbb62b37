//! Copies the data directory of a running server, and transfers only the chunks that are missing from an interrupted
//! copy or from this node's old data directory.
//!
//! The result is a new base backup that begins at the source's latest checkpoint. No local file is trusted: a chunk is
//! kept only if the source has the same bytes now. Full-page writes since that checkpoint repair pages that change
//! during the copy. Recovery becomes consistent at the source's WAL position after the last read.
//!
//! The source is read through the SQL functions that `pg_rewind` also uses. All reads share one session, so a restart
//! of the source fails the attempt.
//!
//! `resume_copy` runs the steps: `directories` mirrors the tree, `chunks` copies the files, and `wal` copies the WAL.

mod chunks;
mod directories;
mod local;
mod retention;
mod source;
mod wal;

use crate::data_directory::copy_space::Usage;
use crate::data_directory::initdb::STAGING_SUFFIX;
use crate::data_directory::tablespaces::{StagedFiles, list_tablespaces, set_aside_version_dir};
use crate::{DataCopy, PgError};
use agent_core::view::Upstream;
use local::{LocalCopy, OldData};
use pg_formats::Lsn;
use retention::WalRetention;
use source::Source;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

const ACTION: &str = "resume the copy";
/// The unit of comparison, in bytes.
const CHUNK: u64 = 1 << 20;
/// An interrupted copy is resumed only if it has at least this size. Below it, starting over is as fast.
const MIN_RESUME_BYTES: u64 = 8 << 20;
/// An old data directory is reused only if it has at least this size. The threshold is higher than `MIN_RESUME_BYTES`,
/// because every chunk must still be written.
const MIN_REUSE_BYTES: u64 = 64 << 20;

/// Returns whether the directories of an old copy's databases have enough data.
pub(crate) fn is_worth_reusing(directories: &[PathBuf]) -> bool {
    allocated_bytes(directories) >= MIN_REUSE_BYTES
}

/// Adds up the sizes of those `directories` that can be measured.
fn allocated_bytes(directories: &[PathBuf]) -> u64 {
    directories
        .iter()
        .filter_map(|path| Usage::of(path).ok())
        .map(|usage| usage.allocated)
        .sum()
}

impl DataCopy<'_> {
    /// Returns the directory of an interrupted copy, if it has enough data to resume. `tablespaces` are the source's
    /// locations.
    pub(super) async fn interrupted_copy(self, tablespaces: Vec<String>) -> Option<PathBuf> {
        let measured = self.instance.run_blocking(move |instance| {
            let dir = instance.config().sibling_path(STAGING_SUFFIX);
            // A symbolic link means that the finished copy was already being moved into place.
            if !dir.is_dir() || dir.is_symlink() || dir.join("pg_wal").is_symlink() {
                return Ok(None);
            }
            let mut directories = vec![dir.join("base")];
            for location in &tablespaces {
                directories.push(
                    instance
                        .tablespaces()
                        .stage_tablespace(Path::new(location), StagedFiles::Keep)?,
                );
            }
            Ok((allocated_bytes(&directories) >= MIN_RESUME_BYTES).then_some(dir))
        });
        // Errors are ignored here, because the full copy reports any problem with a tablespace.
        measured.await.ok().flatten()
    }

    /// Returns the old data directory that was most recently set aside (renamed instead of deleted), unless it is too
    /// small to be worth reusing.
    pub(super) async fn reusable_data(self) -> Option<OldData> {
        let measured = self.instance.run_blocking(|instance| {
            // `root` is the renamed data directory. Its tablespace directories were renamed with the same `suffix`.
            let Some((root, suffix)) = instance.data_directory().newest_aside() else {
                return Ok(None);
            };
            let mut directories = vec![root.join("base")];
            for tablespace in list_tablespaces(&root)? {
                directories.extend(set_aside_version_dir(
                    &tablespace.location,
                    instance.major(),
                    &suffix,
                )?);
            }
            Ok(is_worth_reusing(&directories).then_some(OldData { root, suffix }))
        });
        measured.await.ok().flatten()
    }

    /// Turns `dir` into a durable base backup of `from`, including its WAL. Matching chunks may be taken from `old`, an
    /// old data directory. `progress` receives the bytes done and the total.
    pub(super) async fn resume_copy(
        self,
        from: &Upstream,
        dir: &Path,
        old: Option<OldData>,
        progress: &(impl Fn(u64, Option<u64>) + Sync),
    ) -> Result<(), PgError> {
        let source = Source::open(self.instance.remote_servers().open_source(from).await?).await?;
        // Keep the source from removing WAL that the copy needs. This must precede the checkpoint at which the copy
        // begins.
        let mut retention = Box::pin(WalRetention::begin(self.instance, from)).await?;
        source.request_checkpoint().await?;
        let start = source.checkpoint().await?;
        let transfer = Transfer {
            source,
            local: LocalCopy::new(dir, old),
            // Skip verification if the previous copy found a damaged page. Even if this source is damaged too, a
            // damaged standby is better than none.
            verifies_checksums: start.has_checksums && !self.copy_found_damage(),
            fetched: AtomicU64::new(0),
        };
        transfer.prepare_top_level().await?;
        // Copy the data files, and concurrently the WAL from the segment that contains the checkpoint's redo position.
        let mut next_segment = Lsn(start.redo.0 - start.redo.0 % start.segment_size);
        let files = async {
            let files = transfer.mirror_directories(self.instance, dir).await?;
            let total = files.iter().map(|file| file.size).sum();
            transfer
                .sync_files(&files, |done| progress(done, Some(total)))
                .await?;
            Ok::<u64, PgError>(total)
        };
        let total = tokio::select! {
            total = files => total?,
            Err(error) = transfer.follow_wal(&start, &mut next_segment, &mut retention) => return Err(error),
        };
        let fetched_bytes = transfer.fetched.load(Ordering::Relaxed);
        transfer.complete(&start, next_segment, dir).await?;
        tracing::info!(
            fetched_bytes,
            total_bytes = total,
            "copied the differences from the source server"
        );
        Ok(())
    }
}

/// One attempt to bring the local copy up to date with the source.
struct Transfer {
    /// The SQL session on the server that is being copied.
    source: Source,
    /// The directory that is being written, and the old data directory, if any, from which chunks may be taken.
    local: LocalCopy,
    /// Whether the pages of relation files must have valid checksums.
    verifies_checksums: bool,
    /// The number of bytes that were transferred because they differed, including WAL.
    fetched: AtomicU64,
}
