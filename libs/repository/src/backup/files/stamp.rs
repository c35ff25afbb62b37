//! Proves that a relation file has not changed since an earlier backup read it.
//!
//! Before a file is read, it gets a stamp: a hash of the kernel's boot ID, the clock's offset from the boot time, and
//! the file's device, inode, size, modification time and status change time (ctime). A later backup that computes the
//! same stamp does not read the file. That is correct for these reasons:
//!
//! 1. The same boot ID, device and inode mean the same file on the same machine. No crash has lost a timestamp, and no
//!    other system has had the disk. A new file that reuses the inode has a later ctime.
//! 2. The kernel sets the ctime to the current time at the start of each write or truncation. Unlike the modification
//!    time, no program can choose it. PostgreSQL does not map relation files into memory, which would defer the update.
//! 3. A file gets a stamp only if its ctime is `SETTLE_NS` in the past. That exceeds the granularity of timestamps, so
//!    a write that starts after the stamp was taken sets another ctime.
//! 4. A write that started earlier has ended before the file is read; see `wait_for_writes`.
//! 5. Setting the clock changes its offset from the boot time. A step of a second or more therefore changes every
//!    stamp, and a smaller one is covered by 3. Only a step that is undone before the next backup goes unseen, and a
//!    write in between would have to get the file's old ctime to the nanosecond.
//!
//! These rules hold only on the local file systems in `FILE_SYSTEMS`. A network file system takes its times from
//! another clock and caches them. If anything is unknown, the file has no stamp and is read.

use nix::errno::Errno;
use nix::sys::statfs::fstatfs;
use nix::time::{ClockId, clock_gettime};
use nix::unistd::{Whence, lseek};
use std::fs::{File, Metadata};
use std::os::unix::fs::MetadataExt;

const SECOND_NS: i128 = 1_000_000_000;
const SETTLE_NS: i128 = 2 * SECOND_NS;
/// The magic numbers of ext4, XFS, Btrfs, ZFS and tmpfs.
const FILE_SYSTEMS: [u32; 5] = [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0x0102_1994];

/// A reading of the clocks. It must be taken before the file's metadata.
#[derive(Debug, Clone, Copy)]
pub(super) struct Clocks {
    wall_ns: i128,
    since_boot_ns: i128,
}

impl Clocks {
    pub(super) fn read() -> Option<Clocks> {
        let read = |clock| {
            clock_gettime(clock)
                .ok()
                .map(|it| nanoseconds(it.tv_sec(), it.tv_nsec()))
        };
        Some(Clocks {
            wall_ns: read(ClockId::CLOCK_REALTIME)?,
            since_boot_ns: read(ClockId::CLOCK_BOOTTIME)?,
        })
    }
}

/// Everything that a stamp depends on.
#[derive(Debug, Clone, Copy)]
struct Evidence<'a> {
    boot_id: &'a str,
    clocks: Clocks,
    file_system: u32,
    device: u64,
    inode: u64,
    bytes: u64,
    modified_ns: i128,
    changed_ns: i128,
}

impl Evidence<'_> {
    fn stamp(&self) -> Option<String> {
        let Evidence {
            boot_id,
            clocks,
            file_system,
            device,
            inode,
            bytes,
            modified_ns,
            changed_ns,
        } = *self;
        // Whole seconds indicate a file system that stores no fractions.
        let is_precise = FILE_SYSTEMS.contains(&file_system) && changed_ns % SECOND_NS != 0;
        if !is_precise || changed_ns + SETTLE_NS > clocks.wall_ns {
            return None;
        }
        let offset = (clocks.wall_ns - clocks.since_boot_ns).div_euclid(SECOND_NS);
        let text = format!("{boot_id} {offset} {device} {inode} {bytes} {modified_ns} {changed_ns}");
        Some(blake3::hash(text.as_bytes()).to_hex()[..32].to_owned())
    }
}

fn nanoseconds(seconds: impl Into<i128>, fraction: impl Into<i128>) -> i128 {
    seconds.into() * SECOND_NS + fraction.into()
}

pub(super) fn boot_id() -> Option<String> {
    let id = limits::text_from(std::io::BufReader::new(
        File::open("/proc/sys/kernel/random/boot_id").ok()?,
    ));
    id.ok().filter(|id| !id.trim().is_empty())
}

/// Returns the stamp of a relation file that is about to be read, if a later change is certain to alter it.
pub(super) fn stamp(boot_id: &str, clocks: Clocks, file: &File, metadata: &Metadata) -> Option<String> {
    let evidence = Evidence {
        boot_id,
        clocks,
        file_system: fstatfs(file).ok()?.filesystem_type().0 as u32,
        device: metadata.dev(),
        inode: metadata.ino(),
        bytes: metadata.len(),
        modified_ns: nanoseconds(metadata.mtime(), metadata.mtime_nsec()),
        changed_ns: nanoseconds(metadata.ctime(), metadata.ctime_nsec()),
    };
    evidence.stamp().filter(|_| wait_for_writes(file))
}

/// Waits for the buffered writes to `file` that are in progress, and returns whether that worked. On ext4, Btrfs and
/// tmpfs, a search for data takes the inode lock that a write holds. On XFS and ZFS, the read itself waits.
pub(super) fn wait_for_writes(file: &File) -> bool {
    // `ENXIO` means that the file has no data.
    matches!(lseek(file, 0, Whence::SeekData), Ok(_) | Err(Errno::ENXIO))
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE: Evidence<'static> = Evidence {
        boot_id: "a",
        clocks: Clocks {
            wall_ns: 1000 * SECOND_NS,
            since_boot_ns: 100 * SECOND_NS + 500,
        },
        file_system: 0xEF53,
        device: 1,
        inode: 2,
        bytes: 8192,
        modified_ns: 990 * SECOND_NS + 7,
        changed_ns: 990 * SECOND_NS + 7,
    };

    fn stamp_after(change: fn(&mut Evidence<'static>)) -> Option<String> {
        let mut evidence = FILE;
        change(&mut evidence);
        evidence.stamp()
    }

    #[test]
    fn only_the_passing_of_time_keeps_a_stamp() {
        let before = FILE.stamp().expect("a settled file has a stamp");
        let later = stamp_after(|it| {
            it.clocks.wall_ns += 86_400 * SECOND_NS;
            it.clocks.since_boot_ns += 86_400 * SECOND_NS;
        });
        assert_eq!(later.as_ref(), Some(&before));
        let changes: [fn(&mut Evidence<'static>); 8] = [
            |it| it.boot_id = "b",
            |it| it.clocks.wall_ns -= SECOND_NS,
            |it| it.clocks.wall_ns += SECOND_NS,
            |it| it.device += 1,
            |it| it.inode += 1,
            |it| it.bytes += 1,
            |it| it.modified_ns += 1,
            |it| it.changed_ns += 1,
        ];
        for (number, change) in changes.into_iter().enumerate() {
            assert!(
                stamp_after(change).is_some_and(|stamp| stamp != before),
                "{number}"
            );
        }
    }

    #[test]
    fn a_doubtful_file_has_no_stamp() {
        assert_eq!(
            stamp_after(|it| it.changed_ns = 998 * SECOND_NS + 1),
            None,
            "recent"
        );
        assert_eq!(
            stamp_after(|it| it.changed_ns = 2000 * SECOND_NS + 1),
            None,
            "in the future"
        );
        assert_eq!(
            stamp_after(|it| it.changed_ns = 990 * SECOND_NS),
            None,
            "whole seconds"
        );
        assert_eq!(stamp_after(|it| it.file_system = 0x6969), None, "NFS");
    }
}
