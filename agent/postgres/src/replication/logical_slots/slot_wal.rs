//! Gives a standby the WAL that its copy of a logical slot needs.
//!
//! Decoding starts at the slot's `restart_lsn`. If the consumer is behind, a standby has already removed that WAL, or was
//! created after it. The segments are then downloaded from the primary. They wait in a subdirectory of `pg_wal`, where no
//! restartpoint removes them, and are moved into place together with the slot.

use super::{ACTION, READ_TIMEOUT};
use crate::PgError;
use crate::data_directory::durable_file;
use crate::sql::session::Session;
use crate::wal::wal_files::{parse_segment_name, pg_wal_dir};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::OpenOptions;
use std::io::{self, ErrorKind, Write};
use std::ops::Range;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Instant;

const DOWNLOAD_DIR: &str = "pgctl_slot_wal";
/// The size of one read, which is also the smallest segment size.
const CHUNK_BYTES: u64 = 1 << 20;

/// The WAL segments of a standby's data directory, including the downloaded ones.
pub(super) struct SlotWal {
    pg_wal: PathBuf,
    segment_size: u64,
}

/// Whether the segments in `pg_wal` can be relied on until the slot is installed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Standby {
    /// Any restartpoint can remove them, including the one at shutdown.
    Running,
    Stopped,
}

impl SlotWal {
    pub fn new(data_dir: &Path, segment_size: u64) -> SlotWal {
        SlotWal {
            pg_wal: pg_wal_dir(data_dir),
            segment_size,
        }
    }

    /// Downloads the segments that a slot needs from `range.start` up to, but not including, the segment of `range.end`.
    /// Returns whether they are complete. A running standby pauses at `deadline`, and the next call continues.
    pub async fn download(
        &self,
        primary: &Session,
        range: Range<Lsn>,
        standby: Standby,
        deadline: Instant,
    ) -> Result<bool, PgError> {
        let range = whole_segments(range, self.segment_size);
        if range.is_empty() {
            return Ok(true);
        }
        let dir = self.pg_wal.join(DOWNLOAD_DIR);
        let mut present = file_names(&dir)?;
        if standby == Standby::Stopped {
            present.extend(file_names(&self.pg_wal)?);
        }
        let rows = primary
            .rows(ACTION, "SELECT pg_ls_dir('pg_wal', false, false)", READ_TIMEOUT)
            .await?;
        let offered: BTreeSet<String> = rows.into_iter().flatten().flatten().collect();
        let mut needed = select_segments(&offered, &range, self.segment_size);
        needed.retain(|_, name| !present.contains(*name));
        self.require_space(needed.len() as u64 * self.segment_size)?;
        for name in needed.into_values() {
            if standby == Standby::Running && Instant::now() > deadline {
                return Ok(false);
            }
            durable_file::ensure_dir(&dir, 0o700)?;
            self.download_segment(primary, name, &dir).await?;
        }
        self.is_complete(&range)
    }

    /// Moves the downloaded segments of `range` into the `pg_wal` of a stopped server. Returns `false`, and moves nothing,
    /// if the range would still have a gap.
    pub fn install(&self, range: Range<Lsn>) -> Result<bool, PgError> {
        let range = whole_segments(range, self.segment_size);
        if !self.is_complete(&range)? {
            return Ok(false);
        }
        let dir = self.pg_wal.join(DOWNLOAD_DIR);
        let (downloaded, present) = (file_names(&dir)?, file_names(&self.pg_wal)?);
        let mut names = select_segments(&downloaded, &range, self.segment_size);
        names.retain(|_, name| !present.contains(*name));
        // Like streamed WAL, these segments are the primary's to archive.
        let status = |name| self.pg_wal.join(format!("archive_status/{name}.done"));
        let statuses: Vec<PathBuf> = names.values().map(status).collect();
        for batch in statuses.chunks(64) {
            durable_file::replace_all(batch, "", 0o600)?;
        }
        for name in names.values() {
            let path = self.pg_wal.join(name);
            os_account::rename(dir.join(name), &path).map_err(PgError::file("install", &path))?;
        }
        if !names.is_empty() {
            durable_file::sync_parent(&dir)?;
        }
        Ok(true)
    }

    fn is_complete(&self, range: &Range<Lsn>) -> Result<bool, PgError> {
        let mut names = file_names(&self.pg_wal)?;
        names.extend(file_names(&self.pg_wal.join(DOWNLOAD_DIR))?);
        let found = select_segments(&names, range, self.segment_size).len() as u64;
        Ok(found == range.end.bytes_since(range.start) / self.segment_size)
    }

    /// Refuses a download that would take more than half of the free space.
    fn require_space(&self, bytes: u64) -> Result<(), PgError> {
        let volume = nix::sys::statvfs::statvfs(&self.pg_wal)
            .map_err(io::Error::from)
            .map_err(PgError::file("determine the free space of", &self.pg_wal))?;
        let free = volume.blocks_available() * volume.fragment_size();
        if bytes <= free / 2 {
            return Ok(());
        }
        Err(PgError::unexpected(
            ACTION,
            format!(
                "a slot needs {} MB of WAL, more than half of the {} MB that are free in \"{}\"; let its consumer \
                 catch up, or add space",
                bytes >> 20,
                free >> 20,
                self.pg_wal.display()
            ),
        ))
    }

    /// Downloads one segment into `dir`. The file gets its name only once it is complete and flushed.
    async fn download_segment(&self, primary: &Session, name: &str, dir: &Path) -> Result<(), PgError> {
        let sql = "SELECT pg_read_binary_file('pg_wal/' || $1, $2, $3, false)";
        let read = primary.prepare(ACTION, sql, READ_TIMEOUT).await?;
        // The download before a start can overlap with one that began while the server ran.
        let temp_path = dir.join(format!("{name}.{:08x}", rand::random::<u32>()));
        let mut options = OpenOptions::new();
        options.write(true).create_new(true).mode(0o600);
        let mut file =
            os_account::scope(|| options.open(&temp_path)).map_err(PgError::file("create", &temp_path))?;
        let _cleanup = RemoveOnDrop(&temp_path);
        for chunk in 1..=self.segment_size / CHUNK_BYTES {
            let (offset, length) = (
                ((chunk - 1) * CHUNK_BYTES).cast_signed(),
                CHUNK_BYTES.cast_signed(),
            );
            let row = primary
                .query_one(ACTION, &read, &[&name, &offset, &length], READ_TIMEOUT)
                .await?;
            let bytes = row.try_get::<_, Vec<u8>>(0).ok();
            let bytes = bytes
                .filter(|bytes| bytes.len() as u64 == CHUNK_BYTES)
                .ok_or_else(|| {
                    PgError::unexpected(ACTION, format!("segment {name} is truncated on the primary"))
                })?;
            let is_last = chunk * CHUNK_BYTES == self.segment_size;
            let writing = tokio::task::spawn_blocking(move || {
                file.write_all(&bytes)?;
                if is_last {
                    file.sync_all()?;
                }
                Ok(file)
            });
            let written = writing.await.unwrap_or_else(|error| Err(io::Error::other(error)));
            file = written.map_err(PgError::file("write", &temp_path))?;
        }
        os_account::rename(&temp_path, dir.join(name)).map_err(PgError::file("rename", &temp_path))
    }
}

struct RemoveOnDrop<'a>(&'a Path);

impl Drop for RemoveOnDrop<'_> {
    fn drop(&mut self) {
        // The file is gone if the download succeeded. Otherwise `discard_downloads` is the fallback.
        let _ = os_account::remove_file(self.0);
    }
}

/// Returns whether a data directory has downloaded segments.
pub(super) fn has_downloads(data_dir: &Path) -> bool {
    pg_wal_dir(data_dir).join(DOWNLOAD_DIR).exists()
}

/// Removes the downloaded segments that were not installed.
pub(super) fn discard_downloads(data_dir: &Path) -> Result<(), PgError> {
    let dir = pg_wal_dir(data_dir).join(DOWNLOAD_DIR);
    match os_account::remove_dir_all(&dir) {
        Err(error) if error.kind() != ErrorKind::NotFound => Err(PgError::file("remove", &dir)(error)),
        _ => Ok(()),
    }
}

/// Lists a directory. A missing one is empty.
fn file_names(dir: &Path) -> Result<BTreeSet<String>, PgError> {
    let list = || -> io::Result<BTreeSet<String>> {
        std::fs::read_dir(dir)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    match list() {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(BTreeSet::new()),
        names => names.map_err(PgError::file("read", dir)),
    }
}

/// Rounds both ends of `range` down to the start of their segments.
fn whole_segments(range: Range<Lsn>, segment_size: u64) -> Range<Lsn> {
    let start_of = |lsn: Lsn| Lsn(lsn.0 - lsn.0 % segment_size);
    start_of(range.start)..start_of(range.end)
}

/// Returns the segments among `names` that start within `range`, by position. Where a timeline switch left two files,
/// this takes the newer timeline's, as the server does.
fn select_segments<'a>(
    names: &'a BTreeSet<String>,
    range: &Range<Lsn>,
    segment_size: u64,
) -> BTreeMap<Lsn, &'a str> {
    // The names are sorted by timeline, so later entries replace earlier ones.
    let mut selected = BTreeMap::new();
    for name in names {
        if let Some((_, start)) =
            parse_segment_name(name, segment_size).filter(|(_, start)| range.contains(start))
        {
            selected.insert(start, name.as_str());
        }
    }
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEGMENT: u64 = 16 << 20;

    fn name(timeline: u32, number: u64) -> String {
        format!("{timeline:08X}00000000{number:08X}")
    }

    #[test]
    fn a_timeline_switch_selects_the_newer_file() {
        let partial = format!("{}.partial", name(1, 5));
        let names = BTreeSet::from([
            name(1, 1),
            name(1, 2),
            name(1, 3),
            name(2, 3),
            name(2, 4),
            partial,
        ]);
        let range = whole_segments(Lsn(2 * SEGMENT + 9)..Lsn(4 * SEGMENT + 9), SEGMENT);
        let selected: Vec<&str> = select_segments(&names, &range, SEGMENT).into_values().collect();
        assert_eq!(selected, [name(1, 2), name(2, 3)]);
    }

    #[test]
    fn wal_with_a_gap_is_not_installed() {
        let data_dir = tempfile::tempdir().unwrap();
        let pg_wal = pg_wal_dir(data_dir.path());
        let downloads = pg_wal.join(DOWNLOAD_DIR);
        std::fs::create_dir_all(&downloads).unwrap();
        std::fs::create_dir(pg_wal.join("archive_status")).unwrap();
        std::fs::write(downloads.join(name(1, 1)), "downloaded").unwrap();
        std::fs::write(pg_wal.join(name(1, 3)), "local").unwrap();
        let install = || SlotWal::new(data_dir.path(), SEGMENT).install(Lsn(SEGMENT)..Lsn(4 * SEGMENT));
        assert!(!install().unwrap());
        assert!(!pg_wal.join(name(1, 1)).exists());

        for number in 2..=4 {
            std::fs::write(downloads.join(name(1, number)), "downloaded").unwrap();
        }
        assert!(install().unwrap());
        let read = |number| std::fs::read_to_string(pg_wal.join(name(1, number))).ok();
        let expected = [Some("downloaded"), Some("downloaded"), Some("local"), None];
        assert_eq!(
            [1, 2, 3, 4].map(read),
            expected.map(|text| text.map(str::to_owned))
        );
        assert!(
            pg_wal
                .join(format!("archive_status/{}.done", name(1, 1)))
                .exists()
        );
    }
}
