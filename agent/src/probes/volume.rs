//! The volumes that hold the server's data and WAL, and their free space.
//!
//! The agent keeps two files on each volume: the one that the disk health probe writes, and the ballast file, which
//! reserves space that is freed when the volume is full.

use super::{DiskSpace, ballast};
use std::io::{Error, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use units::Size;

/// A directory of the server, and the agent's files on the same volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Volume {
    /// The directory, with symbolic links resolved.
    pub dir: PathBuf,
    pub device: u64,
    /// The path prefix of the agent's files. They are next to the directory or, if it is a mount point, inside it.
    stem: PathBuf,
}

impl Volume {
    pub(super) fn containing(dir: &Path) -> Result<Volume, Error> {
        // The server's account can point a link such as `pg_wal` anywhere, so root must not create files there.
        let is_link = dir.is_symlink() && dir.ends_with("pg_wal");
        let dir = dir.canonicalize()?;
        let device = std::fs::metadata(&dir)?.dev();
        let parent_on_volume = dir.parent().filter(|parent| {
            std::fs::metadata(parent)
                .is_ok_and(|parent| parent.dev() == device && (!is_link || parent.uid() == os_account::uid()))
        });
        if is_link && std::fs::metadata(&dir)?.uid() != os_account::uid() {
            return Err(ErrorKind::PermissionDenied.into());
        }
        let stem = match (parent_on_volume, dir.file_name()) {
            (Some(parent), Some(name)) => parent.join(name),
            // A base backup excludes files with this prefix.
            _ => dir.join("pgsql_tmp"),
        };
        Ok(Volume { dir, device, stem })
    }

    /// Returns the path of the file that the disk probe writes.
    pub(super) fn probe_file(&self) -> PathBuf {
        self.file(".pgctl-probe")
    }

    pub(super) fn ballast_file(&self) -> PathBuf {
        self.file(".pgctl-ballast")
    }

    fn file(&self, suffix: &str) -> PathBuf {
        let mut name = self.stem.clone().into_os_string();
        name.push(suffix);
        PathBuf::from(name)
    }

    /// Returns the total and the free space, both without the blocks that are reserved for root, as `df` counts them.
    pub(super) fn space(&self) -> Result<DiskSpace, Error> {
        let stats = nix::sys::statvfs::statvfs(&self.dir)?;
        let unit = stats.fragment_size();
        Ok(DiskSpace {
            free: stats.blocks_available() * unit,
            total: (stats.blocks().saturating_sub(stats.blocks_free()) + stats.blocks_available()) * unit,
        })
    }

    /// Creates, keeps or deletes the ballast file, whose configured size is `setting`. Returns its resulting size in
    /// bytes.
    pub(super) fn maintain_ballast(&self, setting: u64, space: DiskSpace) -> Result<u64, Error> {
        let path = self.ballast_file();
        let allocated = match std::fs::metadata(&path) {
            Ok(metadata) => metadata.blocks() * 512,
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
        let target = ballast::target_size(setting, space);
        match ballast::plan(space, allocated, target) {
            ballast::BallastAction::Keep => Ok(allocated),
            ballast::BallastAction::Release => {
                os_account::managed::remove_file(&path)?;
                let (path, bytes, free) = (path.display(), Size(allocated), Size(space.free));
                if ballast::is_full(space, target) {
                    tracing::warn!(%path, %bytes, %free, "the volume is full; deleted the ballast file");
                } else {
                    tracing::info!(%path, %bytes, %free, "deleted the ballast file: its target size changed");
                }
                Ok(0)
            }
            ballast::BallastAction::Create => {
                ballast::allocate(&path, target)?;
                tracing::info!(path = %path.display(), bytes = %Size(target), "created the ballast file");
                Ok(target)
            }
        }
    }
}
