//! The ballast file: reserved space that is freed when a volume is full. Without space for WAL, the server can neither
//! start nor clean up.

use super::DiskSpace;
use nix::fcntl::posix_fallocate;
use std::fs::File;
use std::io::Error;
use std::path::Path;

/// A volume is full when fewer bytes than this are free: one WAL segment.
const FULL_THRESHOLD: u64 = 16 << 20;
/// The ballast is at most the volume's size divided by this.
const MAX_VOLUME_DIVISOR: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum BallastAction {
    Keep,
    Release,
    Create,
}

/// Returns the ballast size in bytes: the setting, but at most 1% of the volume.
pub(super) fn target_size(setting: u64, space: DiskSpace) -> u64 {
    // Round down to whole pages, so that the allocated size matches the request.
    setting.min(space.total / MAX_VOLUME_DIVISOR) / 4096 * 4096
}

/// Whether the volume needs the space of a ballast file of `target` bytes.
pub(super) fn is_full(space: DiskSpace, target: u64) -> bool {
    space.free < FULL_THRESHOLD.min(target)
}

/// Decides what to do with a file of `allocated` bytes when the target size is `target`.
pub(super) fn plan(space: DiskSpace, allocated: u64, target: u64) -> BallastAction {
    // A file system may round what it allocates up by a little.
    let has_target_size = allocated >= target && allocated <= target + target / 8;
    // Require much more free space than the file takes, so that it is not released again immediately.
    let has_space = space.free >= target.saturating_mul(4);
    match allocated {
        0 if target > 0 && has_space => BallastAction::Create,
        0 => BallastAction::Keep,
        _ if is_full(space, target) || target == 0 || (!has_target_size && has_space) => {
            BallastAction::Release
        }
        _ => BallastAction::Keep,
    }
}

/// Allocates `bytes` at `path`.
pub(super) fn allocate(path: &Path, bytes: u64) -> Result<(), Error> {
    mounts::require_mounted(path)?;
    let file = os_account::managed::open(path, File::options().write(true).create(true).truncate(false), 0)?;
    let length = i64::try_from(bytes).map_err(Error::other)?;
    if let Err(error) = posix_fallocate(&file, 0, length) {
        // A partial file would be mistaken for one from a different setting.
        drop(file);
        os_account::managed::remove_file(path)?;
        return Err(error.into());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    /// Returns a volume of 10,000 MiB with `mib` MiB free.
    fn free(mib: u64) -> DiskSpace {
        DiskSpace {
            free: mib * MIB,
            total: 10_000 * MIB,
        }
    }

    #[test]
    fn releases_when_full_and_recreates_with_ample_space() {
        let target = target_size(64 * MIB, free(0));
        assert_eq!(target, 64 * MIB);
        assert_eq!(plan(free(5_000), 0, target), BallastAction::Create);
        assert_eq!(plan(free(5_000), target, target), BallastAction::Keep);
        assert_eq!(plan(free(16), target, target), BallastAction::Keep);
        assert_eq!(plan(free(15), target, target), BallastAction::Release);
        // The released space is free now, but that alone must not recreate the file.
        assert_eq!(plan(free(15 + 64), 0, target), BallastAction::Keep);
        assert_eq!(plan(free(255), 0, target), BallastAction::Keep);
        assert_eq!(plan(free(256), 0, target), BallastAction::Create);
    }

    #[test]
    fn changed_setting_releases_the_file() {
        assert_eq!(plan(free(5_000), 64 * MIB, 32 * MIB), BallastAction::Release);
        assert_eq!(plan(free(5_000), 64 * MIB, 0), BallastAction::Release);
        assert_eq!(plan(free(20), 64 * MIB, 80 * MIB), BallastAction::Keep);
        assert_eq!(plan(free(5_000), 0, 0), BallastAction::Keep);
    }

    #[test]
    fn caps_size_at_one_percent_of_the_volume() {
        let small = DiskSpace {
            free: 90 * MIB,
            total: 100 * MIB,
        };
        assert_eq!(target_size(64 * MIB, small), MIB);
        assert_eq!(target_size(0, small), 0);
    }
}
