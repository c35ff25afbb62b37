//! Named points at which a test can kill the agent. Release builds omit them.
//!
//! `PGCTL_FAILPOINTS` names a directory. A test arms a failpoint by creating a file of that name there. The first agent
//! to reach the point removes the file and dies by SIGKILL, so the missing file shows that the point was reached.

/// Kills this process if the failpoint `name` is armed.
#[cfg(debug_assertions)]
pub fn reach(name: &str) {
    if let Some(directory) = std::env::var_os("PGCTL_FAILPOINTS")
        && std::fs::remove_file(std::path::Path::new(&directory).join(name)).is_ok()
    {
        // SIGKILL is a valid signal, so the call neither fails nor returns.
        let _ = nix::sys::signal::raise(nix::sys::signal::Signal::SIGKILL);
    }
}

/// Does nothing in a release build.
#[cfg(not(debug_assertions))]
#[inline(always)]
pub fn reach(_name: &str) {}
