//! Stops a server that still runs with the port or the socket directory of an earlier `node.toml`.
//!
//! The agent cannot reach such a server, the other nodes are given an address at which it does not listen, and the
//! kernel lease filters the wrong port. The node loop starts it again with the new settings.

use crate::configuration::conf::INCLUDE_FILE;
use crate::{Lifecycle, PgError};
use nix::sys::signal::Signal;
use pg_conf_files::setting_lines;
use pg_formats::lock_file::{LOCK_FILE, LockFile};

impl Lifecycle<'_> {
    /// Begins a fast shutdown if the running server has the socket that an agent gave it, and `node.toml` names another.
    /// A server that was started with other settings than the agent's is left alone. Returns whether it stops.
    pub fn stop_if_socket_has_moved(self) -> Result<bool, PgError> {
        let data_dir = &self.config.data_dir;
        let (Some(postmaster), Ok(content)) = (
            self.instance.process().current(),
            os_account::managed::read_to_string(data_dir.join(LOCK_FILE)),
        ) else {
            return Ok(false);
        };
        let Some((port, directory)) =
            LockFile::parse(&content).and_then(|file| file.port.zip(file.socket_dir))
        else {
            return Ok(false);
        };
        let settings = setting_lines(&data_dir.join(INCLUDE_FILE));
        let was_set =
            |name: &str, value: &str| settings.iter().any(|it| it.name == name && it.value == value);
        let socket = self
            .config
            .socket_dir
            .join(format!(".s.PGSQL.{}", self.config.port));
        // The new directory can be another name of the old one.
        let is_reachable =
            port == self.config.port && (directory == self.config.socket_dir || socket.exists());
        let is_from_agent = was_set("port", &port.to_string())
            && was_set("unix_socket_directories", &directory.to_string_lossy());
        if is_reachable || !is_from_agent {
            return Ok(false);
        }
        tracing::warn!(
            old_port = port,
            old_socket_dir = %directory.display(),
            "restarting PostgreSQL because node.toml has a new port or socket directory"
        );
        postmaster.set_stopping();
        postmaster.signal(Signal::SIGINT).map(|()| true)
    }
}
