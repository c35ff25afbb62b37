//! Frees disk space by removing the archived WAL that a checkpoint would remove. A server on a full volume cannot
//! complete a checkpoint, so the agent does this from the files alone.
//!
//! The *horizon* is the oldest WAL position that anything still needs. Only segments before it are removed.

use crate::configuration::owned_settings::{RESTORE_COMMAND_RELOAD_VERSION, same_value};
use crate::data_directory::control_file::ControlData;
use crate::replication::logical_slots::restart_lsn;
use crate::wal::wal_backlog::{file_names, segments};
use crate::{
    PgError, WalArchiver, data_directory::control_file, data_directory::durable_file, wal::wal_files,
};
use pg_conf_files::file_settings;
use pg_formats::{ControlFile, Lsn};
use std::collections::BTreeMap;

/// The WAL that recovery, a setting or a replication slot needs.
#[derive(Clone, Copy)]
enum Need {
    Nothing,
    From(Lsn),
    /// An unknown requirement retains all WAL.
    Unknown,
}

impl Need {
    fn from_known(start: Option<Lsn>) -> Need {
        start.map_or(Need::Unknown, Need::From)
    }
}

/// Returns the oldest position that crash recovery from `redo` or one of `needs` requires, or `None` if it is unknown.
fn oldest_needed(redo: Lsn, needs: &[Need]) -> Option<Lsn> {
    let mut horizon = redo;
    for need in needs {
        match need {
            Need::Nothing => {}
            Need::From(start) => horizon = horizon.min(*start),
            Need::Unknown => return None,
        }
    }
    Some(horizon)
}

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

        let settings = file_settings(data_dir);
        let mut needs = vec![
            self.need_of_keep_size(&settings, &control)?,
            self.need_of_summarizer(&settings)?,
        ];
        needs.extend(self.needs_of_slots(&control, members, ignored_slots)?);
        Ok(oldest_needed(control.file.redo, &needs))
    }

    /// `wal_keep_size` counts back from the end of the WAL. That end is estimated from the checkpoint and the complete
    /// segments, which have an archive status file.
    fn need_of_keep_size(
        self,
        settings: &BTreeMap<String, String>,
        control: &ControlData,
    ) -> Result<Need, PgError> {
        let mut wal_end = control.file.checkpoint;
        for suffix in [".ready", ".done"] {
            for segment in segments(&self.config.data_dir, suffix, control.segment_size)? {
                wal_end = wal_end.max(segment.end);
            }
        }
        let keep_mib = settings
            .get("wal_keep_size")
            .and_then(|size| size.strip_suffix("MB")?.parse::<u64>().ok());
        let start = keep_mib.map(|mib| Lsn(wal_end.0.saturating_sub(mib.saturating_mul(1 << 20))));
        Ok(Need::from_known(start))
    }

    /// The WAL summarizer of PostgreSQL 17 and later needs the WAL after its newest summary.
    fn need_of_summarizer(self, settings: &BTreeMap<String, String>) -> Result<Need, PgError> {
        let is_enabled = settings
            .get("summarize_wal")
            .is_some_and(|value| !same_value("off", value));
        if self.instance.major() < 17 || !is_enabled {
            return Ok(Need::Nothing);
        }
        let names = file_names(&wal_files::pg_wal_dir(&self.config.data_dir).join("summaries"))?;
        let newest_end = names.iter().rev().find_map(|name| summary_end(name));
        Ok(Need::from_known(newest_end))
    }

    /// Each replication slot needs the WAL from its `restart_lsn` onward.
    fn needs_of_slots(
        self,
        control: &ControlData,
        members: &BTreeMap<String, ControlFile>,
        ignored_slots: &[String],
    ) -> Result<Vec<Need>, PgError> {
        let data_dir = self.config.data_dir.as_path();
        let history = wal_files::history(data_dir, control.file.newest_timeline()).ok();
        let is_on_own_history = |member: &&ControlFile| {
            let timeline_end = history
                .as_ref()
                .and_then(|history| history.end_of(member.timeline));
            member.system_id == control.file.system_id
                && timeline_end.is_some_and(|end| member.checkpoint < end)
        };
        let slots_dir = data_dir.join("pg_replslot");
        let mut needs = Vec::new();
        for name in file_names(&slots_dir)? {
            // The server discards a slot whose creation or removal was interrupted.
            if name.ends_with(".tmp") || ignored_slots.contains(&name) {
                continue;
            }
            let path = slots_dir.join(&name).join("state");
            let slot_restart = restart_lsn(&os_account::read(&path).map_err(PgError::file("read", &path))?);
            // A member whose checkpoint is on this server's history needs no WAL before that checkpoint's redo
            // position, even if its slot is older.
            let member_redo = members
                .get(&name)
                .filter(is_on_own_history)
                .map(|member| member.redo);
            needs.push(match slot_restart {
                // The slot reserves no WAL.
                Some(Lsn(0)) => Need::Nothing,
                _ => Need::from_known(slot_restart.max(member_redo)),
            });
        }
        Ok(needs)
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
                let segment_size = instance.data_directory().existing_control()?.segment_size;
                let mut removed = 0;
                for segment in segments(data_dir, ".done", segment_size)? {
                    // Stop if another operation has claimed the data directory.
                    if instance.data_directory().job().is_some() {
                        break;
                    }
                    // Strictly before: a reader that starts at a segment boundary may open the preceding segment.
                    if horizon.is_some_and(|horizon| segment.end < horizon) {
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
