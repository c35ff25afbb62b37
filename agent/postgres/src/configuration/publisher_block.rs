//! Maintains the [publisher block](pg_conf_files::publisher_block) of a cluster that has adopted a restored copy.

use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError, ServerConf};
use pg_conf_files::COPY_FILE;
use pg_conf_files::publisher_block::{DIRECTORY, FILE, is_required};

impl ConfigFiles<'_> {
    /// Writes the block's file, or removes it. A server loses its upstream before it is promoted. This needs no fsync,
    /// because it is repeated before each start.
    pub(super) fn write_publisher_block(self, conf: &ServerConf) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        let is_isolated = || {
            data_dir.join(COPY_FILE).exists()
                || is_required(&self.instance.user_settings().operator_settings(conf).parameters)
        };
        let directory = data_dir.join(DIRECTORY);
        // The new cluster of a major upgrade has only the upgrade's own subscriptions.
        if conf.upstream.is_none() && self.instance.old_server().is_none() && is_isolated() {
            os_account::create_dir_all(&directory).map_err(PgError::file("create", &directory))?;
            durable_file::replace_unsynced(&directory.join(FILE), "", super::conf::FILE_MODE)?;
        } else if directory.exists() {
            os_account::remove_dir_all(&directory).map_err(PgError::file("remove", &directory))?;
        }
        Ok(())
    }
}
