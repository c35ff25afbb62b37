//! Frees disk space by removing the archived WAL that a checkpoint would remove. A server on a full volume cannot
//! complete a checkpoint, so the agent does this from the files alone.
//!
//! The *horizon* is the oldest WAL position that anything still needs. Only segments before it are removed.

use crate::configuration::owned_settings::{RESTORE_COMMAND_RELOAD_VERSION, same_value};
use crate::replication::logical_slots::restart_lsn;
use crate::wal::wal_backlog::{file_names, segments};
use crate::{
    PgError, WalArchiver, data_directory::control_file, data_directory::durable_file, wal::wal_files,
};
use pg_conf_files::file_settings;
use pg_formats::{ControlFile, Lsn};
use std::collections::BTreeMap;

/// Returns the end position in the name of a WAL summary file. It follows 24 hexadecimal digits: 8 for the timeline and
/// 16 for the start position.
fn summary_end(name: &str) -> Option<Lsn> {
    u64::from_str_radix(name.strip_suffix(".summary")?.get(24..)?, 16)
        .ok()
        .map(Lsn)
}

impl WalArchiver<'_> {
    /// Returns whether standbys that are configured like this node can restore the segments that it has marked as
    /// archived. Unless `archive_mode` is `always`, a standby marks segments without archiving them.
    ///
    /// # Errors
    /// Fails if the data directory is inaccessible.
    pub async fn archive_serves_standbys(self, was_primary: bool) -> Result<bool, PgError> {
        self.instance
            .run_blocking(move |instance| {
                // pgctl supplies the archive and restore commands.
                if instance.config().wal_commands.is_some() {
                    return Ok(instance.major() >= RESTORE_COMMAND_RELOAD_VERSION);
                }
                // The commands are the operator's, so both archiving and a `restore_command` must be configured.
                let archives = file_settings(instance.data_dir())
                    .get("archive_mode")
                    .is_some_and(|mode| {
                        mode.eq_ignore_ascii_case("always") || (was_primary && same_value("on", mode))
                    });
                let restore_command = match instance.conf_state().last_conf() {
                    Some(conf) => instance.config_files().settings(&conf).remove("restore_command"),
                    None => instance
                        .user_settings()
                        .last_operator_settings()
                        .parameters
                        .remove("restore_command"),
                };
                Ok(archives && restore_command.is_some_and(|command| !command.trim().is_empty()))
            })
            .await
    }

    /// Returns the position before which neither recovery, `wal_keep_size`, a replication slot nor the WAL summarizer
    /// needs WAL, or `None` if that is unknown.
    ///
    /// `members` has the other members' control files by slot name, because a stopped server's slots do not advance.
    /// The slots in `ignored_slots` retain nothing.
    pub async fn wal_horizon(
        self,
        members: BTreeMap<String, ControlFile>,
        ignored_slots: Vec<String>,
    ) -> Result<Option<Lsn>, PgError> {
        self.instance
            .run_blocking(move |instance| instance.wal_archiver().read_wal_horizon(&members, &ignored_slots))
            .await
    }

    fn read_wal_horizon(
        self,
        members: &BTreeMap<String, ControlFile>,
        ignored_slots: &[String],
    ) -> Result<Option<Lsn>, PgError> {
        let data_dir = self.config.data_dir.as_path();
        // With a backup label, recovery starts at the label's checkpoint, not at the control file's.
        let label = data_dir.join("backup_label");
        if label.try_exists().map_err(PgError::file("access", &label))? {
            return Ok(None);
        }
        let control = self.instance.data_directory().existing_control()?;
        // A power failure must not bring back an earlier redo position.
        let path = control_file::path_in(data_dir);
        os_account::open(&path)
            .and_then(|file| file.sync_all())
            .map_err(PgError::file("flush", &path))?;

        // `wal_keep_size` counts back from the end of the WAL. Estimate that end from the checkpoint and the complete
        // segments, which have an archive status file.
        let settings = file_settings(data_dir);
        let mut wal_end = control.file.checkpoint;
        for suffix in [".ready", ".done"] {
            let complete = segments(data_dir, suffix, control.segment_size)?;
            wal_end = complete
                .iter()
                .fold(wal_end, |wal_end, segment| wal_end.max(segment.end));
        }
        let keep_mib = settings
            .get("wal_keep_size")
            .and_then(|size| size.strip_suffix("MB")?.parse::<u64>().ok());
        // Start with what `wal_keep_size` and crash recovery need. Each further requirement lowers the horizon with
        // `min`. An unknown requirement is `None`, which is less than any `Some`, so it retains all WAL.
        let mut horizon = keep_mib
            .map(|mib| Lsn(wal_end.0.saturating_sub(mib.saturating_mul(1 << 20))))
            .min(Some(control.file.redo));

        // The WAL summarizer of PostgreSQL 17 and later needs the WAL after its newest summary.
        if self.instance.major() >= 17
            && settings
                .get("summarize_wal")
                .is_some_and(|value| !same_value("off", value))
        {
            let names = file_names(&wal_files::pg_wal_dir(data_dir).join("summaries"))?;
            horizon = horizon.min(names.iter().rev().find_map(|name| summary_end(name)));
        }

        // Each replication slot needs the WAL from its `restart_lsn` onward.
        let history = wal_files::history(data_dir, control.file.newest_timeline()).ok();
        let slots_dir = data_dir.join("pg_replslot");
        for name in file_names(&slots_dir)? {
            // The server discards a slot whose creation or removal was interrupted.
            if name.ends_with(".tmp") || ignored_slots.contains(&name) {
                continue;
            }
            let path = slots_dir.join(&name).join("state");
            let slot_restart = restart_lsn(&os_account::read(&path).map_err(PgError::file("read", &path))?);
            // A member whose checkpoint is on this server's history needs no WAL before that checkpoint's redo
            // position, even if its slot is older.
            let member = members.get(&name).filter(|member| {
                let leaves_history_at = history
                    .as_ref()
                    .and_then(|history| history.end_of(member.timeline));
                member.system_id == control.file.system_id && Some(member.checkpoint) < leaves_history_at
            });
            // Zero means that the slot reserves no WAL.
            if slot_restart != Some(Lsn(0)) {
                horizon = horizon.min(slot_restart.max(member.map(|member| member.redo)));
            }
        }
        Ok(horizon)
    }

    /// Removes the archived segments before `WalArchiver::wal_horizon`, and returns their number. The server may be
    /// running.
    ///
    /// # Errors
    /// Fails if the data directory is inaccessible.
    pub async fn remove_archived_wal(
        self,
        members: BTreeMap<String, ControlFile>,
        ignored_slots: Vec<String>,
    ) -> Result<usize, PgError> {
        self.instance
            .run_blocking(move |instance| {
                let data_dir = instance.data_dir();
                let horizon = instance
                    .wal_archiver()
                    .read_wal_horizon(&members, &ignored_slots)?;
                let mut removed = 0;
                for segment in segments(
                    data_dir,
                    ".done",
                    instance.data_directory().existing_control()?.segment_size,
                )? {
                    // Stop if another operation has claimed the data directory.
                    if instance.data_directory().job().is_some() {
                        break;
                    }
                    // Strictly before: a reader that starts at a segment boundary may open the preceding segment.
                    if Some(segment.end) < horizon {
                        durable_file::remove(&wal_files::pg_wal_dir(data_dir).join(&segment.name))?;
                        durable_file::remove(&segment.status_path(data_dir, ".done"))?;
                        removed += 1;
                    }
                }
                Ok(removed)
            })
            .await
    }
}
