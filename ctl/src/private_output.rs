//! Restricts the permissions of the file to which the shell redirects a printed secret or credential.

use std::fs::{File, Permissions};
use std::os::fd::AsFd;
use std::os::unix::fs::PermissionsExt;

/// Sets mode 0600 if standard output is a file that all users can access. A file with only group access, as from `umask
/// 027`, is left unchanged.
pub fn restrict() {
    if let Err(error) = restrict_stdout() {
        eprintln!("warning: could not make the output file private: {error}; restrict it with chmod 600");
    }
}

fn restrict_stdout() -> std::io::Result<()> {
    let file = File::from(std::io::stdout().as_fd().try_clone_to_owned()?);
    let metadata = file.metadata()?;
    if metadata.is_file() && metadata.permissions().mode() & 0o007 != 0 {
        file.set_permissions(Permissions::from_mode(0o600))?;
    }
    Ok(())
}
