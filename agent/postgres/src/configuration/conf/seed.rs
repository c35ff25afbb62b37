//! Handles the `restore_command` that `pgctl restore --into` leaves in a data directory which then seeds a standby.
//!
//! That command reads the WAL that follows the backup, as listed in the recovery plan. A standby cluster needs it,
//! because its own repositories lack the source's WAL. It must end once the server streams: the source's repository may
//! be lost together with the source, and a hung command would then delay the promotion.

use super::{FILE_MODE, INCLUDE_FILE, settings_in};
use crate::configuration::owned_settings::RESTORE_COMMAND_RELOAD_VERSION;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, PgError};

const PLAN_FILE: &str = "pgctl.recovery.json";
/// Has the WAL, if the server's account cannot read the repository.
const HANDOVER_DIR: &str = "pgctl-recovery";

/// Returns whether `pgctl restore` has written this `restore_command`.
pub(crate) fn is_seed_command(command: &str) -> bool {
    command.contains(PLAN_FILE)
}

impl ConfigFiles<'_> {
    /// Returns the `restore_command` in a file of the data directory, if it is that of a restore.
    fn seed_command_in(self, file: &str) -> Option<String> {
        settings_in(&self.config.data_dir.join(file))
            .remove("restore_command")
            .filter(|command| is_seed_command(command))
    }

    /// Clears the command, unless this directory's recovery is under way. The files that it needs are gone, or belong to
    /// another node, so it would stop every standby.
    pub(super) fn clear_spent_restore_command(self) -> Result<(), PgError> {
        let Some(command) = self.seed_command_in("postgresql.conf") else {
            return Ok(());
        };
        let data_dir = &self.config.data_dir;
        let is_own = [mounts::resolve_links(data_dir), data_dir.clone()]
            .iter()
            .any(|dir| {
                command.contains(&pg_quote::wal_command_word(
                    &dir.join(PLAN_FILE).to_string_lossy(),
                ))
            });
        match is_own && data_dir.join("recovery.signal").exists() {
            true => Ok(()),
            false => self.clear_restore_command(),
        }
    }

    fn clear_restore_command(self) -> Result<(), PgError> {
        let main = self.config.data_dir.join("postgresql.conf");
        let mut text = os_account::read(&main).map_err(PgError::file("read", &main))?;
        text.extend_from_slice(b"\nrestore_command = '' # the recovery of pgctl restore has ended\n");
        durable_file::replace(&main, text, FILE_MODE).map(drop)
    }

    /// Returns whether [`Self::end_seeding`] has work left. Older servers keep their command until they restart.
    pub async fn is_seeded(self) -> bool {
        let has_plan = |instance: &crate::Instance| Ok(instance.data_dir().join(PLAN_FILE).exists());
        self.instance.major() >= RESTORE_COMMAND_RELOAD_VERSION
            && self.instance.run_blocking(has_plan).await.unwrap_or(false)
    }

    /// Takes the next step for a seeded server that streams. The first clears the command, after which the caller must
    /// reconfigure the server. The second removes the command's files.
    ///
    /// # Errors
    /// Fails if a file cannot be written or removed.
    pub async fn end_seeding(self) -> Result<(), PgError> {
        let step = self.instance.run_blocking(|instance| {
            let files = instance.config_files();
            if files.seed_command_in("postgresql.conf").is_some() {
                files.clear_restore_command()
            } else if files.seed_command_in(INCLUDE_FILE).is_none() {
                files.remove_seed_files()
            } else {
                Ok(())
            }
        });
        step.await
    }

    /// `recovery.signal` stays, because a promotion fails if it cannot remove a signal file that the server has seen.
    fn remove_seed_files(self) -> Result<(), PgError> {
        let handover = self.config.data_dir.join(HANDOVER_DIR);
        if handover.exists() {
            os_account::remove_dir_all(&handover).map_err(PgError::file("remove", &handover))?;
        }
        let plan = self.config.data_dir.join(PLAN_FILE);
        os_account::remove_file(&plan).map_err(PgError::file("remove", &plan))
    }
}
