//! The ballast file: reserved space that is freed when a volume is full. Without space for WAL, the server can neither
//! start nor clean up.

use super::volume::Room;
use nix::fcntl::posix_fallocate;
use std::fs::File;
use std::io::Error;
use std::path::Path;

/// A volume is full when fewer bytes than this are free: one WAL segment.
const FULL: u64 = 16 << 20;
/// The ballast is at most the volume's size divided by this.
const PART: u64 = 100;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Plan {
    Keep,
    Release,
    Make,
}

/// Returns the ballast size in bytes: the setting, but at most 1% of the volume.
pub(super) fn wanted(setting: u64, room: Room) -> u64 {
    // Round down to whole pages, so that the allocated size matches the request.
    setting.min(room.total / PART) / 4096 * 4096
}

/// Whether the volume needs the space of a ballast file of `want` bytes.
pub(super) fn is_full(room: Room, want: u64) -> bool {
    room.free < FULL.min(want)
}

/// Decides what to do with a file of `held` bytes when the target size is `want`.
pub(super) fn plan(room: Room, held: u64, want: u64) -> Plan {
    // A file system may round what it allocates up by a little.
    let fits = held >= want && held <= want + want / 8;
    // Require much more free space than the file takes, so that it is not released again immediately.
    let has_room = room.free >= want.saturating_mul(4);
    match held {
        0 if want > 0 && has_room => Plan::Make,
        0 => Plan::Keep,
        _ if is_full(room, want) || want == 0 || (!fits && has_room) => Plan::Release,
        _ => Plan::Keep,
    }
}

/// Allocates `bytes` at `path`.
pub(super) fn make(path: &Path, bytes: u64) -> Result<(), Error> {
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

    fn free(mib: u64) -> Room {
        Room {
            free: mib * MIB,
            total: 10_000 * MIB,
        }
    }

    #[test]
    fn it_is_given_up_when_full_and_made_again_only_with_plenty_of_room() {
        let want = wanted(64 * MIB, free(0));
        assert_eq!(want, 64 * MIB);
        assert_eq!(plan(free(5_000), 0, want), Plan::Make);
        assert_eq!(plan(free(5_000), want, want), Plan::Keep);
        assert_eq!(plan(free(16), want, want), Plan::Keep);
        assert_eq!(plan(free(15), want, want), Plan::Release);
        // The released space is free now, but that alone must not recreate the file.
        assert_eq!(plan(free(15 + 64), 0, want), Plan::Keep);
        assert_eq!(plan(free(255), 0, want), Plan::Keep);
        assert_eq!(plan(free(256), 0, want), Plan::Make);
    }

    #[test]
    fn another_setting_makes_it_anew_and_none_takes_it_away() {
        assert_eq!(plan(free(5_000), 64 * MIB, 32 * MIB), Plan::Release);
        assert_eq!(plan(free(5_000), 64 * MIB, 0), Plan::Release);
        assert_eq!(plan(free(20), 64 * MIB, 80 * MIB), Plan::Keep);
        assert_eq!(plan(free(5_000), 0, 0), Plan::Keep);
    }

    #[test]
    fn a_small_volume_gives_a_hundredth() {
        let small = Room {
            free: 90 * MIB,
            total: 100 * MIB,
        };
        assert_eq!(wanted(64 * MIB, small), MIB);
        assert_eq!(wanted(0, small), 0);
    }
}
