//! Backs up and restores a directory for a test, with the calls that the agent makes. `tests/kills` includes this
//! file too.

use crate::{
    BackupIdentity, BackupMetadata, BackupWriter, BlockReuse, CopiedFiles, CopyOptions, Destination, Error,
    Repository, RestoreStats, TablespaceMapping, WalRange, backups, chain, restore,
};
use pg_formats::{Lsn, SystemId, TimelineId};
use std::fs;
use std::num::NonZeroUsize;
use std::ops::Range;
use std::path::Path;

/// The name of the server's directory in each tablespace.
pub(crate) const TABLESPACE_DIR: &str = "PG_17_202406281";
/// The content of `backup_label` in every backup.
pub(crate) const LABEL: &str = "START\n";

/// Returns a valid control file of PostgreSQL 13 to 16. `tag` distinguishes it from others.
pub(crate) fn control_file(system_id: SystemId, tag: &str) -> Vec<u8> {
    const CRC_AT: usize = 288;
    let mut content = [
        &system_id.0.to_le_bytes()[..],
        &1300_u32.to_le_bytes(),
        tag.as_bytes(),
    ]
    .concat();
    content.resize(CRC_AT, 0);
    content.extend(crc32c::crc32c(&content).to_le_bytes());
    content.resize(512, 0);
    content
}

/// Writes a file of a data directory, and creates its parent directories.
pub(crate) fn write_file(data_dir: &Path, path: &str, content: &[u8]) {
    let path = data_dir.join(path);
    fs::create_dir_all(path.parent().expect("the file should have a directory"))
        .expect("create the directory");
    fs::write(path, content).expect("write the file");
}

/// A backup whose files are copied. Dropping it interrupts the backup.
pub(crate) struct CopiedBackup {
    pub writer: BackupWriter,
    pub files: CopiedFiles,
}

/// Begins a backup and copies `data_dir`. Fills the chain of the backup's parent into `reuse`.
pub(crate) async fn copy_directory(
    repositories: &[Repository],
    identity: BackupIdentity,
    mut reuse: BlockReuse,
    data_dir: &Path,
) -> Result<CopiedBackup, Error> {
    if let Some(parent) = &identity.parent {
        let all = backups(&repositories[0], &identity.incarnation).await?;
        reuse.chain = chain(&all, parent).into_iter().flatten().cloned().collect();
    }
    reuse.temp_dir = data_dir.to_owned();
    let mut writer = BackupWriter::begin_with_reuse(repositories, identity, reuse).await?;
    let options = CopyOptions {
        data_dir: data_dir.to_owned(),
        tablespace_dir: TABLESPACE_DIR.to_owned(),
        page_check: pg_formats::page::PageCheck::None,
        workers: NonZeroUsize::new(2).expect("two is not zero"),
        bytes_per_second: None,
    };
    let files = writer.copy_files(options).await?;
    Ok(CopiedBackup { writer, files })
}

impl CopiedBackup {
    /// Finishes the backup, which needs the WAL positions `wal` of timeline 1.
    pub(crate) async fn finish(self, wal: Range<u64>, ended_ms: i64) -> Result<BackupMetadata, Error> {
        let wal = [WalRange {
            timeline: TimelineId(1),
            start: Lsn(wal.start),
            stop: Lsn(wal.end),
        }];
        self.writer.finish_copy(self.files, LABEL, &wal, ended_ms).await
    }
}

/// Calls [`restore`] with `delta`.
pub(crate) async fn restore_delta(
    repository: &Repository,
    backup: &BackupMetadata,
    data_dir: &Path,
    mappings: &[TablespaceMapping],
    progress: impl FnMut(u64),
    prepare_recovery: impl FnOnce(&Path) -> std::io::Result<()>,
) -> Result<RestoreStats, Error> {
    let (delta, seed) = (true, None);
    restore(
        repository,
        backup,
        Destination {
            data_dir,
            mappings,
            delta,
            seed,
        },
        progress,
        prepare_recovery,
    )
    .await
}
