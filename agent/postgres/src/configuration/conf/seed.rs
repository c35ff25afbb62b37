//! Handles the settings that `pgctl restore --into` leaves in a data directory which then seeds a standby.
//!
//! Its `restore_command` reads the WAL that follows the backup, as listed in the recovery plan. A standby cluster needs
//! it, because its own repositories lack the source's WAL. It must end once the server streams: the source's repository
//! may be lost together with the source, and a hung command would then delay the promotion.
//!
//! `recovery.signal` marks the directory whose recovery is under way. It can be removed only from a stopped server or a
//! primary, because a promotion fails if it cannot remove a signal file that the server has seen. Next to
//! `standby.signal`, most versions ignore the file and leave it behind, and it would break a later start as a primary.
//!
//! The restore also isolates the directory: it turns off subscriptions, jobs and archiving. A standby may replace its
//! source, so the isolation must end before its first start, unless the source is itself an isolated copy.

use super::{FILE_MODE, INCLUDE_FILE, filter_lines, settings_in};
use crate::configuration::conf_text::parse_setting;
use crate::configuration::owned_settings::RESTORE_COMMAND_RELOAD_VERSION;
use crate::data_directory::durable_file;
use crate::{ConfigFiles, Instance, PgError};
use pg_conf_files::COPY_FILE;

pub(crate) const RECOVERY_SIGNAL: &str = "recovery.signal";
const PLAN_FILE: &str = "pgctl.recovery.json";
/// Has the WAL, if the server's account cannot read the repository.
pub(super) const HANDOVER_DIR: &str = "pgctl-recovery";
/// Precedes the lines that a restore appends to `postgresql.auto.conf`.
const RESTORE_HEADING: &[u8] = b"# Written by pgctl restore.\n";

/// A step that ends the restore's recovery on a running server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SeedStep {
    /// The caller must then reconfigure the server.
    ClearCommand,
    RemoveFiles,
    RemoveSignal,
}

/// Returns whether `pgctl restore` has written this `restore_command`.
pub(crate) fn is_seed_command(command: &str) -> bool {
    command.contains(PLAN_FILE)
}

/// Returns `postgresql.auto.conf` without the lines with which the latest restore has isolated the server, so that the
/// earlier values apply again. `ALTER SYSTEM` may have removed the heading.
fn without_isolation(auto_conf: &[u8]) -> Vec<u8> {
    let isolates = |name: &str, value: &str| match name {
        "archive_mode" => value == "off",
        "archive_command"
        | "pgctl.archive_command"
        | "archive_cleanup_command"
        | "shared_preload_libraries"
        | "session_preload_libraries" => value.is_empty(),
        "recovery_end_command" => value.contains(HANDOVER_DIR),
        "log_directory" => value == "log",
        _ => false,
    };
    let heading = auto_conf
        .windows(RESTORE_HEADING.len())
        .rposition(|it| it == RESTORE_HEADING);
    let (earlier, appended) = auto_conf.split_at(heading.unwrap_or(0));
    let kept = filter_lines(appended, |line| {
        parse_setting(line).is_none_or(|(name, value)| !isolates(&name, &value))
    });
    [earlier, kept.as_slice()].concat()
}

impl ConfigFiles<'_> {
    /// Returns whether the data directory is isolated, and has not streamed or been a primary since its restore.
    pub async fn is_isolated_seed(self) -> bool {
        let find = |instance: &Instance| {
            let has_file = |name: &str| instance.data_dir().join(name).exists();
            Ok(has_file(COPY_FILE) && has_file(PLAN_FILE))
        };
        self.instance.run_blocking(find).await.unwrap_or(false)
    }

    /// Turns on subscriptions, jobs and archiving for the next start of a stopped server.
    ///
    /// # Errors
    /// Fails if a file cannot be read, written or removed.
    pub async fn end_isolation(self) -> Result<(), PgError> {
        let remove = |instance: &Instance| instance.config_files().remove_isolation();
        self.instance.run_blocking(remove).await
    }

    /// Removes [`COPY_FILE`] last, so that the work is repeated after a crash.
    pub(crate) fn remove_isolation(self) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        if !data_dir.join(COPY_FILE).exists() {
            return Ok(());
        }
        let auto_conf = data_dir.join("postgresql.auto.conf");
        if auto_conf.exists() {
            let text = os_account::read(&auto_conf).map_err(PgError::file("read", &auto_conf))?;
            durable_file::replace(&auto_conf, without_isolation(&text), FILE_MODE)?;
        }
        self.remove_files(&[COPY_FILE])
    }

    /// Returns the `restore_command` of `postgresql.conf`, if it is that of a restore.
    fn seed_command(self) -> Option<String> {
        settings_in(&self.config.data_dir.join("postgresql.conf"))
            .remove("restore_command")
            .filter(|command| is_seed_command(command))
    }

    /// Clears the command, unless this directory's recovery is under way. The files that it needs are gone, or belong to
    /// another node, so it would stop every standby.
    pub(super) fn clear_spent_restore_command(self) -> Result<(), PgError> {
        let Some(command) = self.seed_command() else {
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
        match is_own && data_dir.join(RECOVERY_SIGNAL).exists() {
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

    /// Removes the files of a recovery that has ended from a stopped server's data directory.
    pub(crate) fn remove_spent_seed(self) -> Result<(), PgError> {
        match self.seed_command() {
            Some(_) => Ok(()),
            None => self.remove_files(&[RECOVERY_SIGNAL, HANDOVER_DIR, PLAN_FILE]),
        }
    }

    /// Returns what remains to be done for a primary, or for a standby that streams.
    pub async fn next_seed_step(self, is_primary: bool) -> Option<SeedStep> {
        let find = move |instance: &Instance| Ok(instance.config_files().find_seed_step(is_primary));
        self.instance.run_blocking(find).await.ok().flatten()
    }

    fn find_seed_step(self, is_primary: bool) -> Option<SeedStep> {
        let data_dir = &self.config.data_dir;
        if is_primary && data_dir.join(RECOVERY_SIGNAL).exists() {
            return Some(SeedStep::RemoveSignal);
        }
        if !data_dir.join(PLAN_FILE).exists() {
            return None;
        }
        if self.seed_command().is_some() {
            return Some(SeedStep::ClearCommand);
        }
        // An older server keeps its command until it restarts.
        let can_reload = self.instance.major() >= RESTORE_COMMAND_RELOAD_VERSION;
        let written = os_account::read_to_string(data_dir.join(INCLUDE_FILE)).ok()?;
        (can_reload && !is_seed_command(&written)).then_some(SeedStep::RemoveFiles)
    }

    /// # Errors
    /// Fails if a file cannot be written or removed.
    pub async fn run_seed_step(self, step: SeedStep) -> Result<(), PgError> {
        let run = self.instance.run_blocking(move |instance| {
            let files = instance.config_files();
            match step {
                SeedStep::ClearCommand => files.clear_restore_command(),
                SeedStep::RemoveFiles => files.remove_files(&[HANDOVER_DIR, PLAN_FILE]),
                SeedStep::RemoveSignal => files.remove_files(&[RECOVERY_SIGNAL]),
            }
        });
        run.await
    }

    fn remove_files(self, names: &[&str]) -> Result<(), PgError> {
        for path in names.iter().map(|name| self.config.data_dir.join(name)) {
            if path.is_dir() {
                os_account::remove_dir_all(&path).map_err(PgError::file("remove", &path))?;
            } else if path.exists() {
                durable_file::remove(&path)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_isolation_of_the_latest_restore_is_removed() {
        let earlier = "archive_command = 'cp %p /wal'\n# Written by pgctl restore.\nlog_directory = 'log'\n";
        let kept = format!("{earlier}# Written by pgctl restore.\nport = '5499'\n");
        let restored =
            format!("{kept}archive_command = ''\npgctl.archive_command = ''\nlog_directory = 'log'\n");
        assert_eq!(without_isolation(restored.as_bytes()), kept.as_bytes());
        assert_eq!(without_isolation(kept.as_bytes()), kept.as_bytes());

        let rewritten = b"archive_mode = 'off'\nshared_preload_libraries = 'mine'\n";
        assert_eq!(
            without_isolation(rewritten),
            b"shared_preload_libraries = 'mine'\n"
        );
    }
}
