//! Prepares the directory for the server's Unix sockets.

use crate::{Lifecycle, PgError};
use agent_ports::service_manager;
use nix::unistd::{AccessFlags, access};
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// The name prefix of the server's sockets and their lock files.
const SOCKET_PREFIX: &str = ".s.PGSQL.";

impl Lifecycle<'_> {
    /// Ensures that the server's user can create files in the socket directory.
    pub(crate) fn prepare_socket_dir(self) -> Result<(), PgError> {
        let dir = &self.config.socket_dir;
        crate::data_directory::durable_file::ensure_dir(dir, 0o755)?;
        let denied = self.check_socket_dir_access();
        if denied.is_err() && service_manager::runtime_dirs().contains(dir) {
            return self
                .chown_to_server(dir)
                .map_err(PgError::file("change the owner of", dir));
        }
        denied
    }

    /// Checks that a start could prepare the socket directory, and changes nothing.
    ///
    /// # Errors
    /// Fails if it can be neither created nor used.
    pub fn check_socket_dir(self) -> Result<(), PgError> {
        let dir = &self.config.socket_dir;
        match dir.parent().filter(|_| !dir.exists()) {
            _ if service_manager::runtime_dirs().contains(dir) => Ok(()),
            Some(parent) => {
                access(parent, AccessFlags::W_OK).map_err(|error| PgError::file("create", dir)(error.into()))
            }
            None => self.check_socket_dir_access(),
        }
    }

    fn check_socket_dir_access(self) -> Result<(), PgError> {
        let dir = &self.config.socket_dir;
        let metadata = std::fs::metadata(dir).map_err(PgError::file("read", dir))?;
        if self.instance.account().may_enter(&metadata, true) {
            return Ok(());
        }
        Err(PgError::Setting {
            name: "socket_dir".to_owned(),
            why: format!(
                "the server's user \"{name}\" may not create files in {shown}; run: chown {name}: {shown}",
                name = self.instance.account().name,
                shown = dir.display()
            ),
        })
    }

    /// Gives the directory and its socket files to the server's user.
    ///
    /// systemd creates the unit's runtime directory for root, and resets the owner of its contents at each agent start.
    fn chown_to_server(self, dir: &Path) -> std::io::Result<()> {
        let (uid, gid) = self.instance.server_account();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let is_socket_file = entry.file_name().to_string_lossy().starts_with(SOCKET_PREFIX);
            // Skip a file with several hard links, because it could be any file on the system.
            if is_socket_file && entry.metadata()?.nlink() == 1 {
                lchown(entry.path(), Some(uid), Some(gid))?;
            }
        }
        lchown(dir, Some(uid), Some(gid))
    }
}
