//! A file system that loses its unflushed writes, as at a power loss. Killing processes alone leaves the page cache
//! intact, and so cannot show a missing `fsync`.

use nix::libc;
use nix::sched::{CloneFlags, unshare};
use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

const LOOP_DEVICE_MAJOR: u32 = 7;
/// `EXT4_IOC_SHUTDOWN`, and its flag that discards both the data and the journal that are still in memory.
const SHUTDOWN: libc::Ioctl = libc::_IOR::<u32>(b'X' as u32, 125);
const WITHOUT_FLUSH: u32 = 2;

/// An ext4 image on a loop device. It stays mounted while this value exists, even after its namespace has ended.
#[derive(Debug)]
pub struct VolatileDisk(File);

impl VolatileDisk {
    /// With these, ext4 neither flushes a file that replaces another, nor commits its journal by itself.
    pub const MOUNT_OPTIONS: &str = "loop,noauto_da_alloc,commit=3600";

    /// Opens the file system that is mounted at `mount_point`.
    ///
    /// # Errors
    ///
    /// Fails unless a loop device is mounted exactly there, so that no file system of the machine can be shut down.
    pub fn open(mount_point: &Path) -> io::Result<VolatileDisk> {
        let root = File::open(mount_point)?;
        let device = root.metadata()?.dev();
        let parent_device = mount_point.join("..").metadata()?.dev();
        if libc::major(device) != LOOP_DEVICE_MAJOR || device == parent_device {
            let path = mount_point.display();
            return Err(io::Error::other(format!("no image is mounted at \"{path}\"")));
        }
        Ok(VolatileDisk(root))
    }

    /// Discards what has not been flushed. The image must then be mounted again.
    ///
    /// # Errors
    ///
    /// Fails without root.
    #[allow(unsafe_code)]
    pub fn lose_power(self) -> io::Result<()> {
        let flags = WITHOUT_FLUSH;
        // SAFETY: The descriptor is open, and the request reads one `u32`, which outlives the call.
        let outcome = unsafe { libc::ioctl(self.0.as_raw_fd(), SHUTDOWN, &raw const flags) };
        nix::errno::Errno::result(outcome)?;
        Ok(())
    }
}

/// Calls `before` with the root of an empty disk, cuts the power, and calls `after` with what is left. Reports a skip
/// instead if no image can be mounted.
///
/// # Panics
///
/// Panics if a closure does, or if the disk cannot be mounted again.
pub fn across_power_loss(before: impl FnOnce(&Path) + Send, after: impl FnOnce(&Path) + Send) {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (image, root) = (dir.path().join("image"), dir.path().join("root"));
    let mount = || {
        let options = ["-o", VolatileDisk::MOUNT_OPTIONS];
        run(Command::new("mount").args(options).arg(&image).arg(&root))
    };
    // The mounts are private to this thread, and disappear with it.
    let on_own_thread = || -> io::Result<()> {
        unshare(CloneFlags::CLONE_NEWNS)?;
        run(Command::new("mount").args(["--make-rprivate", "/"]))?;
        std::fs::create_dir(&root)?;
        File::create(&image)?.set_len(32 << 20)?;
        run(Command::new("mkfs.ext4").args(["-q", "-F"]).arg(&image))?;
        mount()?;

        before(&root);
        let lost = VolatileDisk::open(&root).and_then(VolatileDisk::lose_power);
        lost.and_then(|()| run(Command::new("umount").arg(&root)))
            .and_then(|()| mount())
            .expect("the disk loses power and returns");
        after(&root);
        Ok(())
    };
    match std::thread::scope(|scope| scope.spawn(on_own_thread).join()) {
        Ok(Ok(())) => {}
        Ok(Err(why)) => crate::skip("loop-device", why),
        Err(panic) => std::panic::resume_unwind(panic),
    }
}

fn run(command: &mut Command) -> io::Result<()> {
    let output = command.output()?;
    if output.status.success() {
        return Ok(());
    }
    let message = String::from_utf8_lossy(&output.stderr);
    Err(io::Error::other(format!("{command:?}: {}", message.trim())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn only_flushed_writes_survive() {
        across_power_loss(
            |root| {
                fs::write(root.join("flushed"), "kept").unwrap();
                fs::write(root.join("unflushed"), "lost").unwrap();
                for flushed in [&root.join("flushed"), root] {
                    File::open(flushed).unwrap().sync_all().unwrap();
                }
                fs::rename(root.join("flushed"), root.join("renamed")).unwrap();
            },
            |root| {
                assert_eq!(fs::read_to_string(root.join("flushed")).unwrap(), "kept");
                assert_eq!(fs::read_to_string(root.join("unflushed")).unwrap(), "");
            },
        );
    }

    #[test]
    fn an_ordinary_directory_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        for path in [dir.path(), Path::new("/")] {
            assert!(VolatileDisk::open(path).is_err(), "{}", path.display());
        }
    }
}
