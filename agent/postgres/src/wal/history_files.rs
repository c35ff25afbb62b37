//! Writes and cleans up *placeholder* history files: files in `pg_wal` that describe no timeline switch, and stand in
//! for the timeline IDs that promotions skip. IDs are skipped because the cluster reserves a new one for each promotion
//! attempt.
//!
//! PostgreSQL finds the latest timeline by asking for one history file after another until one is missing. So every ID
//! below the current timeline needs a file, and the highest file must describe a real timeline. For the same reason,
//! this module keeps standbys from fetching foreign history files from the archive.

use crate::{
    PgError, ServerConf, WalFiles, data_directory::control_file, data_directory::data_id,
    data_directory::durable_file, wal::wal_files,
};
use pg_formats::{TimelineHistory, TimelineId};
use std::path::{Path, PathBuf};

/// Whether the history file of `timeline` exists and is a placeholder.
pub(crate) fn is_placeholder(data_dir: &Path, timeline: TimelineId) -> bool {
    timeline.0 > 1 && wal_files::history(data_dir, timeline).is_ok_and(|history| history.switches.is_empty())
}

/// The archiver's status file for the history of `timeline`; `status` is `ready` or `done`.
pub(crate) fn status_path(data_dir: &Path, timeline: TimelineId, status: &str) -> PathBuf {
    wal_files::pg_wal_dir(data_dir).join(format!("archive_status/{:08X}.history.{status}", timeline.0))
}

/// Whether `timeline` is newer than this data directory and forked off before its position. A server that selects it
/// as the latest timeline refuses to start.
fn is_unreachable(data_dir: &Path, timeline: TimelineId) -> bool {
    let (Ok(Some(control)), Ok(history)) = (
        control_file::read(data_dir),
        wal_files::history(data_dir, timeline),
    ) else {
        return false;
    };
    let current = control.file.newest_timeline();
    let reached_lsn = control.file.checkpoint.max(control.file.min_recovery);
    // `end_of` is `None`, and thus compares as less, if `current` is not an ancestor at all. With a `backup_label`, the
    // control file does not tell where recovery starts.
    timeline > current
        && history.end_of(current) < Some(reached_lsn)
        && !data_dir.join("backup_label").exists()
}

/// Returns the timeline that a starting server considers the latest: the last one before a missing history file.
fn latest_by_search(data_dir: &Path, current: TimelineId) -> Option<TimelineId> {
    let later = (current.0.saturating_add(1)..u32::MAX).map(TimelineId);
    later
        .take_while(|timeline| wal_files::history_path(data_dir, *timeline).exists())
        .last()
}

/// Removes placeholders that no real timeline follows directly. An interrupted promotion or WAL receiver leaves them,
/// and a starting server would choose the last one as its recovery target and never become consistent.
///
/// Also renames trailing history files of unreachable timelines, which a server may have fetched from a shared archive.
pub(crate) fn remove_trailing_placeholders(data_dir: &Path, current: TimelineId) -> Result<(), PgError> {
    let is_useless = |last: &TimelineId| is_placeholder(data_dir, *last) || is_unreachable(data_dir, *last);
    // Check both the highest history file and the one that the server's search ends at. They differ after a gap.
    while let Some(last) = data_id::newest_timeline(data_dir)
        .filter(is_useless)
        .or_else(|| latest_by_search(data_dir, current).filter(is_useless))
    {
        let path = wal_files::history_path(data_dir, last);
        if !is_placeholder(data_dir, last) {
            os_account::rename(&path, path.with_extension("unreachable"))
                .map_err(PgError::file("rename", &path))?;
            tracing::warn!(
                timeline = last.0,
                "renamed the history file of a timeline that this server cannot follow"
            );
        }
        for status in ["ready", "done"] {
            durable_file::remove(&status_path(data_dir, last, status))?;
        }
        durable_file::remove(&path)?;
    }
    Ok(())
}

/// Follows the operator's `restore_command`. A shell reports a death by SIGKILL as status 137 (128 + 9).
pub(crate) const RESTORE_WRAPPER_END: &str = "status=$?; [ $status = 137 ] && exit 1; exit $status";

impl WalFiles<'_> {
    /// Returns the operator's `restore_command`, restricted to WAL segments. Any promoted copy of the cluster can add a
    /// timeline to a shared archive, and a standby would follow it. The WAL receiver fetches the upstream's history
    /// files instead.
    ///
    /// A standby cluster is exempt: while its source is unreachable, only the archive has the source's new timelines.
    /// On every standby, `archive_filter` rejects the segments that a failover has discarded.
    ///
    /// PostgreSQL shuts down if the command dies of a signal. The outer shell reports SIGKILL as a missing file
    /// instead, so that the agent can interrupt a slow command during a failover.
    pub(crate) fn standby_restore_command(self, conf: &ServerConf) -> Option<String> {
        let command = self
            .instance
            .config_files()
            .settings(conf)
            .remove("restore_command")?;
        // `outside` means that the upstream belongs to another cluster.
        let history_filter = match &conf.upstream {
            Some(upstream) if upstream.outside => "",
            _ => "case %f in *.history) exit 1;; esac; ",
        };
        (conf.recovery.is_none() && !command.trim().is_empty()).then(|| {
            let command = pg_quote::shell_word(&command);
            let segment_filter = super::archive_filter::filter_command();
            format!("{history_filter}{segment_filter}/bin/sh -c {command}; {RESTORE_WRAPPER_END}")
        })
    }

    /// Durably writes a placeholder for each of `timelines`.
    pub(crate) fn write_placeholders(
        self,
        timelines: impl Iterator<Item = TimelineId>,
    ) -> Result<(), PgError> {
        let content = match self.instance.user_settings().has_external_archive() {
            // Agents of earlier releases recognize only this form as a placeholder, and keep it out of their
            // repositories.
            false => TimelineHistory::PLACEHOLDER,
            true => TimelineHistory::PORTABLE_PLACEHOLDER,
        };
        let path = |timeline| wal_files::history_path(&self.config.data_dir, timeline);
        durable_file::replace_all(&timelines.map(path).collect::<Vec<_>>(), content, 0o600)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_above_the_last_real_timeline_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(wal_files::pg_wal_dir(dir.path())).unwrap();
        let path = |id| wal_files::history_path(dir.path(), TimelineId(id));
        let (old, new) = (
            TimelineHistory::PLACEHOLDER,
            TimelineHistory::PORTABLE_PLACEHOLDER,
        );
        // Only timeline 5 is real. The others have one of the two placeholder formats, or are empty.
        for (id, content) in [
            (3, old),
            (4, new),
            (5, "1\t0/10\tx\n"),
            (6, old),
            (7, new),
            (8, ""),
        ] {
            std::fs::write(path(id), content).unwrap();
        }
        let remaining = || {
            remove_trailing_placeholders(dir.path(), TimelineId(2)).unwrap();
            (1..10).filter(|id| path(*id).exists()).collect::<Vec<u32>>()
        };
        assert_eq!(remaining(), [3, 4, 5]);
        // A server fetches the newest history first, and can be stopped before it has all earlier ones.
        std::fs::remove_file(path(4)).unwrap();
        assert_eq!(remaining(), [5]);
    }
}
