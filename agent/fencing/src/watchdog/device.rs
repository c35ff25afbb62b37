//! The kernel's watchdog device (Documentation/watchdog/watchdog-api.rst).

use super::Device;
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

/// The ioctl requests from `linux/watchdog.h` that are used here. Each takes one int.
const KEEPALIVE: libc::Ioctl = libc::_IOR::<libc::c_int>(b'W' as u32, 5);
const SETTIMEOUT: libc::Ioctl = libc::_IOWR::<libc::c_int>(b'W' as u32, 6);
const GETTIMEOUT: libc::Ioctl = libc::_IOR::<libc::c_int>(b'W' as u32, 7);

/// A device such as `/dev/watchdog`. Dropping it while it is armed leaves it armed.
pub struct KernelWatchdog {
    path: PathBuf,
    open: Option<File>,
}

impl KernelWatchdog {
    /// Refers to the device at `path` without opening it, which would arm it.
    #[must_use]
    pub fn new(path: &Path) -> KernelWatchdog {
        KernelWatchdog {
            path: path.to_owned(),
            open: None,
        }
    }

    fn file(&mut self) -> io::Result<&mut File> {
        self.open
            .as_mut()
            .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "the watchdog is not open"))
    }
}

impl Device for KernelWatchdog {
    fn check_available(&self) -> io::Result<()> {
        let kind = std::fs::metadata(&self.path)?.file_type();
        if !kind.is_char_device() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "not a character device",
            ));
        }
        nix::unistd::access(&self.path, nix::unistd::AccessFlags::W_OK)?;
        Ok(())
    }

    fn arm(&mut self, timeout_s: u64) -> io::Result<u64> {
        self.check_available()?;
        let file = OpenOptions::new().write(true).open(&self.path)?;
        let file = self.open.insert(file);
        let seconds = libc::c_int::try_from(timeout_s).unwrap_or(libc::c_int::MAX);
        // A device with a fixed timeout may still report it.
        let result = match ioctl_int(file, SETTIMEOUT, seconds) {
            Err(error) if error.raw_os_error() != Some(libc::EOPNOTSUPP) => Err(error),
            Err(_) | Ok(_) => ioctl_int(file, GETTIMEOUT, 0),
        };
        match result {
            Ok(effective_s) => {
                self.keepalive()?;
                Ok(u64::try_from(effective_s).unwrap_or(u64::MAX))
            }
            Err(error) => {
                // Opening has armed the device with an unchecked timeout, so disarm it.
                self.close()?;
                Err(error)
            }
        }
    }

    fn keepalive(&mut self) -> io::Result<()> {
        ioctl_int(self.file()?, KEEPALIVE, 0).map(drop)
    }

    fn close(&mut self) -> io::Result<()> {
        let file = self.file()?;
        // Writing `V` before closing (the "magic close") tells the driver to disarm the device.
        file.write_all(b"V")?;
        file.flush()?;
        self.open = None;
        Ok(())
    }

    fn name(&self) -> String {
        self.path.display().to_string()
    }
}

/// Makes an ioctl request with one int, and returns the value that the driver leaves in it.
#[allow(unsafe_code)]
fn ioctl_int(file: &File, request: libc::Ioctl, number: libc::c_int) -> io::Result<libc::c_int> {
    let mut number = number;
    // SAFETY: The descriptor is open while `file` is borrowed. The three requests used here read or write one int,
    // which outlives the call.
    let outcome = unsafe { libc::ioctl(file.as_raw_fd(), request, &mut number) };
    if outcome < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(number)
}
