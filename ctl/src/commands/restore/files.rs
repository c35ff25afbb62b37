//! Restores the files of a planned backup into a directory, and configures their recovery.

use super::account::{Account, ChosenBy};
use super::planning::PreparedPlan;
use super::recovery_config::{self, Purpose};
use crate::failure::Failure;
use crate::progress::Progress;
use crate::repositories::repository_failure;
use repository::{Destination, RecoverySetup, RestoreStats, TablespaceMapping};
use std::path::{Path, PathBuf};
use std::time::Instant;

/// A restore that has passed its checks.
pub(super) struct FileRestore<'a> {
    /// The file that lists the repository, for a server that runs as the caller.
    pub config: &'a Path,
    pub planned: &'a PreparedPlan,
    pub mappings: &'a [TablespaceMapping],
    /// The account that owns the files if root restores them.
    pub account: Option<&'a Account>,
    pub purpose: Purpose<'a>,
    pub delta: bool,
}

/// Returns whether `into` already contains files to compare with the backup: with `--delta`, or after an interrupted
/// restore.
pub(super) fn is_over_existing(delta: bool, into: &Path) -> bool {
    delta || repository::is_interrupted(into) || RecoverySetup::is_interrupted(into)
}

impl FileRestore<'_> {
    /// Returns the canonical path of the data directory, and what was restored.
    pub(super) async fn run(&self, into: &Path) -> Result<(PathBuf, RestoreStats), Failure> {
        let FileRestore {
            planned,
            mappings,
            account,
            ..
        } = *self;
        let opened = &planned.opened;
        if let Some(account) = account {
            self.provide_directories(into, account)?;
        }
        let into = create_destination(into)?;
        let total_bytes = mappings
            .iter()
            .fold(planned.data_dir_bytes, |sum, mapping| sum + mapping.bytes);
        let (mut display, started, mut restored_bytes) = (Progress::new("restoring"), Instant::now(), 0);
        let progress = move |added_bytes| {
            restored_bytes += added_bytes;
            display.update(restored_bytes, Some(total_bytes), started.elapsed());
        };
        let setup = RecoverySetup {
            data: &into,
            config: &opened.config,
            repository: &opened.repository,
            incarnation: &opened.incarnation_key,
            inventory: &planned.wal_inventory,
            plan: &planned.plan,
            backup: &planned.entry,
            is_temporary: matches!(self.purpose, Purpose::Temporary { .. }),
        };
        let configure_recovery = |data: &Path| {
            let config = account.is_none().then_some(self.config);
            recovery_config::configure(&RecoverySetup { data, ..setup }, self.purpose, config)
                .map_err(|error| std::io::Error::other(format!("could not configure recovery: {error}")))
        };
        let destination = Destination {
            data_dir: &into,
            mappings,
            delta: is_over_existing(self.delta, &into),
            seed: None,
        };
        let restore = repository::restore(
            &opened.repository,
            &planned.entry,
            destination,
            progress,
            configure_recovery,
        );
        let stats = restore.await.map_err(repository_failure)?;
        if let Some(account) = account {
            recovery_config::hand_over(&setup, account).await?;
        }
        Ok((into, stats))
    }

    fn provide_directories(&self, into: &Path, account: &Account) -> Result<(), Failure> {
        for mapping in self.mappings {
            let is_remapped = mapping.to != mapping.from;
            let chosen_by = if is_remapped {
                ChosenBy::User
            } else {
                ChosenBy::Backup
            };
            account.provide_dir(&mapping.to, chosen_by)?;
        }
        account.provide_dir(into, ChosenBy::User)?;
        // Take over the existing files for a delta restore. Older pgctl releases may have left them owned by root.
        let has_data = ["global/pg_control", "pgctl.restoring"].map(|name| into.join(name).exists());
        if self.delta && has_data.contains(&true) {
            os_account::managed::transfer_tree(into).map_err(|error| {
                Failure::local(format!(
                    "could not change the owner of directory \"{}\": {error}",
                    into.display()
                ))
            })?;
        }
        Ok(())
    }
}

/// Creates the directory if necessary and returns its canonical path, which the server's settings refer to.
fn create_destination(into: &Path) -> Result<PathBuf, Failure> {
    let failed = |error: std::io::Error| {
        Failure::local(format!(
            "could not create directory \"{}\": {error}",
            into.display()
        ))
    };
    std::path::absolute(into)
        .and_then(os_account::create_dir_all)
        .map_err(failed)?;
    into.canonicalize().map_err(failed)
}
