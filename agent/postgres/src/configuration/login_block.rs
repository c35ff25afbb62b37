//! Writes the [login block](pg_client::login_block) of a server whose cluster has no clients during a major upgrade.

use crate::configuration::conf_text::quote_setting;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};
use agent_core::cluster::OtherCluster;
use pg_client::login_block;

/// The included file with the block. pgctl's backups, `pg_basebackup` and other backup tools omit files with this prefix,
/// so no restored copy has it.
pub const LOGIN_BLOCK_FILE: &str = "pgsql_tmp.pgctl-login-block.conf";

/// Returns libpq's `options` for a connection that must pass the block.
pub(crate) fn bypass_options() -> String {
    format!("-c {}", login_block::BYPASS)
}

impl ServerConf {
    /// Returns the other cluster if this server must block logins. A server loses its upstream before it is promoted.
    pub(crate) fn active_login_block(&self) -> Option<OtherCluster> {
        self.login_block.filter(|_| self.upstream.is_none())
    }
}

impl ConfigFiles<'_> {
    /// Writes the block's file, or removes it. Returns whether its content is new.
    pub(super) fn write_login_block(self, conf: &ServerConf) -> Result<bool, PgError> {
        let path = self.config.data_dir.join(LOGIN_BLOCK_FILE);
        let port = match conf.active_login_block() {
            Some(OtherCluster::New { port_offset }) => self.config.port.checked_add(port_offset),
            Some(OtherCluster::Old) => self.instance.old_server().and_then(|old| old.port),
            // This needs no fsync, because a file that reappears is not included.
            None => {
                return match os_account::remove_file(&path) {
                    Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                        Err(PgError::file("remove", &path)(error))
                    }
                    _ => Ok(false),
                };
            }
        };
        let value = quote_setting(&login_block::value(port));
        let text = format!("{} = {value}\n", login_block::PARAMETER);
        durable_file::replace_unsynced(&path, &text, super::conf::FILE_MODE)
    }
}
