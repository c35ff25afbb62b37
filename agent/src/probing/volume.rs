//! The volumes that hold the server's data and WAL, and their free space.

use super::ballast;
use agent_core::units::Size;
use std::io::{Error, ErrorKind};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

/// A directory of the server, and the agent's files on the same volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Volume {
    /// The directory, with symbolic links resolved.
    pub folder: PathBuf,
    pub device: u64,
    /// The path prefix of the agent's files. They are next to the directory or, if it is a mount point, inside it.
    stem: PathBuf,
}

/// The free and total space of a volume, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Room {
    pub free: u64,
    pub total: u64,
}

impl Volume {
    pub(super) fn of(folder: &Path) -> Result<Volume, Error> {
        let folder = folder.canonicalize()?;
        let device = std::fs::metadata(&folder)?.dev();
        let beside = folder
            .parent()
            .filter(|parent| std::fs::metadata(parent).is_ok_and(|parent| parent.dev() == device));
        let stem = match (beside, folder.file_name()) {
            (Some(parent), Some(name)) => parent.join(name),
            // A base backup excludes files with this prefix.
            _ => folder.join("pgsql_tmp"),
        };
        Ok(Volume { folder, device, stem })
    }

    /// Returns the path of the file that the disk probe writes.
    pub(super) fn probe_file(&self) -> PathBuf {
        self.file(".pgctl-probe")
    }

    pub(super) fn ballast_file(&self) -> PathBuf {
        self.file(".pgctl-ballast")
    }

    fn file(&self, ending: &str) -> PathBuf {
        let mut name = self.stem.clone().into_os_string();
        name.push(ending);
        PathBuf::from(name)
    }

    /// Returns the total space, and the space available to unprivileged users.
    pub(super) fn room(&self) -> Result<Room, Error> {
        let found = nix::sys::statvfs::statvfs(&self.folder)?;
        let unit = found.fragment_size();
        Ok(Room {
            free: found.blocks_available() * unit,
            total: found.blocks() * unit,
        })
    }

    /// Creates, keeps or deletes the ballast file. Returns its resulting size in bytes.
    pub(super) fn trim_ballast(&self, setting: u64, room: Room) -> Result<u64, Error> {
        let path = self.ballast_file();
        let held = match std::fs::metadata(&path) {
            Ok(found) => found.blocks() * 512,
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
        let want = ballast::wanted(setting, room);
        match ballast::plan(room, held, want) {
            ballast::Plan::Keep => Ok(held),
            ballast::Plan::Release => {
                os_account::managed::remove_file(&path)?;
                let (path, bytes, free) = (path.display(), Size(held), Size(room.free));
                if ballast::is_full(room, want) {
                    tracing::warn!(%path, %bytes, %free, "the volume is full; deleted the ballast file");
                } else {
                    tracing::info!(%path, %bytes, %free, "deleted the ballast file: its target size changed");
                }
                Ok(0)
            }
            ballast::Plan::Make => {
                ballast::make(&path, want)?;
                tracing::info!(path = %path.display(), bytes = %Size(want), "created the ballast file");
                Ok(want)
            }
        }
    }
}
