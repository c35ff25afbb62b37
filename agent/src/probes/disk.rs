//! Disk health probes: a synchronous write of one page, like that of a commit, once a second.
//!
//! The same threads measure the free space and maintain the ballast file, which reserves space that is freed when the
//! volume is full.

use super::DiskSpace;
use super::volume::Volume;
use super::{DiskProbeState, Shared, lock};
use agent_core::probe_results::Disk;
use agent_postgres::Instance;
use std::fs::{File, OpenOptions};
use std::io::Error;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// The size and alignment of a direct I/O write.
const PAGE_SIZE: usize = 4096;

#[derive(Clone, Copy, PartialEq, Eq)]
enum VolumeKind {
    Data,
    Wal,
}

/// Starts a thread for the data directory and one for `pg_wal`. The WAL thread is idle if both are on the same volume.
pub(super) fn start(shared: &Arc<Shared>, instance: &Instance) -> std::io::Result<()> {
    for (kind, name) in [(VolumeKind::Data, "probe-data"), (VolumeKind::Wal, "probe-wal")] {
        let shared = shared.clone();
        let data_dir = instance.data_dir().to_owned();
        std::thread::Builder::new()
            .name(name.to_owned())
            .spawn(move || run(&shared, kind, &data_dir))?;
    }
    Ok(())
}

fn run(shared: &Shared, kind: VolumeKind, data_dir: &Path) {
    let probe_state = match kind {
        VolumeKind::Data => &shared.data,
        VolumeKind::Wal => &shared.wal,
    };
    let mut last_error = String::new();
    if kind == VolumeKind::Data {
        // Publish an entry before the first probe, so that a disk that already hangs at startup is reported.
        *lock(&probe_state.last_result) = Some(Disk {
            data: true,
            path: data_dir.display().to_string(),
            ..Disk::default()
        });
    }
    while !shared.stopped() {
        // Start timing first, because even resolving the directory can hang.
        lock(&probe_state.stopwatch).start(super::now());
        match find_target(kind, data_dir) {
            Some(target) => {
                let write_result = write_through(&target.volume.probe_file());
                record_write(probe_state, &target, write_result, &mut last_error);
                // The space check and ballast allocation are not timed, because they may take longer.
                let disk = target.inspect(shared.ballast.load(Ordering::SeqCst));
                *lock(&probe_state.last_result) = Some(disk);
            }
            None => {
                lock(&probe_state.stopwatch).succeeded(super::now());
                *lock(&probe_state.last_result) = None;
            }
        }
        std::thread::sleep(PROBE_INTERVAL);
    }
}

/// A volume, and whether it holds the server's data, its WAL or both.
struct ProbeTarget {
    volume: Volume,
    wal: bool,
    data: bool,
}

/// Returns the volume to probe, or `None` if the directory is missing or the other thread probes its volume.
fn find_target(kind: VolumeKind, data_dir: &Path) -> Option<ProbeTarget> {
    let data = Volume::containing(data_dir).ok()?;
    let wal = Volume::containing(&data_dir.join("pg_wal")).ok();
    let same_volume = wal.as_ref().is_some_and(|wal| wal.device == data.device);
    let volume = match kind {
        VolumeKind::Data => data,
        VolumeKind::Wal if same_volume => return None,
        VolumeKind::Wal => wal?,
    };
    // An empty directory may remain below a mount point.
    if !volume.probe_file().exists() {
        mounts::require_mounted(&volume.dir).ok()?;
    }
    Some(ProbeTarget {
        volume,
        wal: kind == VolumeKind::Wal || same_volume,
        data: kind == VolumeKind::Data,
    })
}

impl ProbeTarget {
    /// Measures the free space and maintains the ballast file, whose configured size is `ballast` bytes.
    fn inspect(&self, ballast: u64) -> Disk {
        let space = self.volume.space();
        let allocated = space
            .as_ref()
            .map(|space| self.volume.maintain_ballast(ballast, *space));
        let dir = self.volume.dir.display();
        let ballast_bytes = match &allocated {
            Ok(Ok(bytes)) => *bytes,
            Ok(Err(error)) | &Err(error) => {
                tracing::debug!(folder = %dir, error = error.to_string(), "could not maintain the ballast file");
                0
            }
        };
        Disk {
            wal: self.wal,
            data: self.data,
            path: dir.to_string(),
            write_probe: Default::default(),
            free_bytes: space.as_ref().ok().map(|space| space.free),
            total_bytes: space.map_or(0, |DiskSpace { total, .. }| total),
            ballast_bytes,
        }
    }
}

/// Records the outcome of a probe write. An error is logged only if it differs from `last_error`.
fn record_write(
    probe_state: &DiskProbeState,
    target: &ProbeTarget,
    write_result: Result<(), Error>,
    last_error: &mut String,
) {
    let message = write_result
        .as_ref()
        .err()
        .map(ToString::to_string)
        .unwrap_or_default();
    if message != *last_error && !message.is_empty() {
        let dir = target.volume.dir.display();
        tracing::warn!(folder = %dir, error = message, "could not write the disk probe file");
    }
    last_error.clone_from(&message);
    // Only these errors indicate a faulty disk. A full volume has responded, and is reported through its free space.
    let broken = write_result
        .err()
        .and_then(|error| error.raw_os_error())
        .is_some_and(|code| code == libc::EIO || code == libc::EROFS);
    let mut stopwatch = lock(&probe_state.stopwatch);
    if broken {
        stopwatch.failed(message);
    } else {
        stopwatch.succeeded(super::now());
    }
}

/// Writes one page synchronously, with direct I/O if the file system supports it.
fn write_through(path: &Path) -> Result<(), Error> {
    let open = |flags: i32| -> Result<File, Error> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false).mode(0o600);
        os_account::managed::open(path, &options, libc::O_DSYNC | flags)
    };
    let buffer = vec![0_u8; 2 * PAGE_SIZE];
    let aligned = buffer.as_ptr().align_offset(PAGE_SIZE);
    let page = buffer.get(aligned..aligned + PAGE_SIZE).unwrap_or(&buffer);
    let is_unsupported = |error: &Error| error.raw_os_error() == Some(libc::EINVAL);
    let direct = open(libc::O_DIRECT).and_then(|file| file.write_all_at(page, 0));
    match direct {
        Err(error) if is_unsupported(&error) => open(0)?.write_all_at(page, 0),
        outcome => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::path::PathBuf;

    #[test]
    fn writes_a_page_on_any_file_system() {
        for folder in [std::env::temp_dir(), PathBuf::from("/dev/shm")] {
            let Ok(dir) = tempfile::tempdir_in(&folder) else {
                continue;
            };
            let path = dir.path().join("probe");
            for _ in 0..2 {
                write_through(&path).unwrap_or_else(|error| panic!("{}: {error}", folder.display()));
                assert_eq!(std::fs::metadata(&path).expect("written").len(), 4096);
            }
        }
    }

    #[test]
    fn shared_volume_is_probed_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let data = dir.path().join("data");
        assert!(find_target(VolumeKind::Data, &data).is_none());
        std::fs::create_dir_all(data.join("pg_wal")).expect("the directory is created");
        let both = find_target(VolumeKind::Data, &data).expect("a volume");
        assert!(both.wal && both.data);
        assert!(find_target(VolumeKind::Wal, &data).is_none());
        let ballast = dir
            .path()
            .canonicalize()
            .expect("the directory exists")
            .join("data.pgctl-ballast");
        assert_eq!(both.volume.ballast_file(), ballast);
        let disk = both.inspect(1 << 20);
        assert!(disk.free_bytes.is_some() && disk.total_bytes > 0, "{disk:?}");
        assert_eq!(
            disk.ballast_bytes,
            std::fs::metadata(&ballast)
                .expect("the ballast file exists")
                .len()
        );
        assert_eq!(both.inspect(0).ballast_bytes, 0);
        assert!(!ballast.exists());
    }
}
