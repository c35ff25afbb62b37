//! The folder of the server's Unix sockets.

use crate::{Instance, PgError};
use agent_ports::service_manager;
use std::os::unix::fs::{MetadataExt, lchown};
use std::path::Path;

/// How the names of the server's sockets, and of their lock files, begin.
const SERVERS_OWN: &str = ".s.PGSQL.";

impl Instance {
    /// Sees to it that the server can make its sockets.
    pub(crate) fn prepare_socket_dir(&self) -> Result<(), PgError> {
        let dir = &self.config().socket_dir;
        crate::data_directory::durable_file::ensure_dir(dir, 0o755)?;
        let metadata = std::fs::metadata(dir).map_err(PgError::file("read", dir))?;
        if self.account().may_enter(&metadata, true) {
            return Ok(());
        }
        if service_manager::runtime_folders().contains(dir) {
            return self
                .take_over(dir)
                .map_err(PgError::file("change the owner of", dir));
        }
        Err(PgError::Setting {
            name: "socket_dir".to_owned(),
            why: format!(
                "the server's user \"{name}\" may not create files in {shown}; run: chown {name}: {shown}",
                name = self.account().name,
                shown = dir.display()
            ),
        })
    }

    /// systemd makes the folder of the agent's unit for root, and at each start of the agent gives root what is in there, too. Where
    /// the node's file names it as the place of the sockets, it has to be the server's.
    fn take_over(&self, dir: &Path) -> std::io::Result<()> {
        let (uid, gid) = self.server_account();
        for entry in std::fs::read_dir(dir)? {
            let entry = entry?;
            let ours = entry.file_name().to_string_lossy().starts_with(SERVERS_OWN);
            // One with a second name may be anything.
            if ours && entry.metadata()?.nlink() == 1 {
                lchown(entry.path(), Some(uid), Some(gid))?;
            }
        }
        lchown(dir, Some(uid), Some(gid))
    }
}
