//! Placeholder history files for the timeline IDs that promotions skip.
//!
//! PostgreSQL finds the latest timeline by asking for one history file after another until one is missing. So every ID
//! below the current timeline needs a file, and the highest file must describe a real timeline.

use super::{Instance, PgError, data_mark, durable_file, wal_files};
use agent_core::pg::{TimelineHistory, TimelineId};
use std::path::{Path, PathBuf};

/// Whether the history file of `timeline` exists and is a placeholder.
pub(super) fn is_placeholder(data_dir: &Path, timeline: TimelineId) -> bool {
    timeline.0 > 1 && wal_files::history(data_dir, timeline).is_ok_and(|history| history.switches.is_empty())
}

/// The archiver's status file for the history of `timeline`; `status` is `ready` or `done`.
pub(super) fn status_path(data_dir: &Path, timeline: TimelineId, status: &str) -> PathBuf {
    wal_files::folder(data_dir).join(format!("archive_status/{:08X}.history.{status}", timeline.0))
}

/// Removes placeholders that no real timeline follows. An interrupted promotion or WAL receiver leaves them, and a
/// starting server would choose the last one as its recovery target and never become consistent.
pub(super) fn remove_trailing_placeholders(data_dir: &Path) -> Result<(), PgError> {
    while let Some(last) = data_mark::newest_timeline(data_dir).filter(|last| is_placeholder(data_dir, *last))
    {
        for status in ["ready", "done"] {
            durable_file::remove(&status_path(data_dir, last, status))?;
        }
        durable_file::remove(&wal_files::history_path(data_dir, last))?;
    }
    Ok(())
}

impl Instance {
    /// Durably writes a placeholder for each of `timelines`.
    pub(super) fn write_placeholders(
        &self,
        timelines: impl Iterator<Item = TimelineId>,
    ) -> Result<(), PgError> {
        let content = match self.config().wal_commands {
            // Released agents keep only this form out of their repositories.
            Some(_) => TimelineHistory::OF_NOBODY,
            None => TimelineHistory::PORTABLE_PLACEHOLDER,
        };
        let path = |timeline| wal_files::history_path(&self.config().data_dir, timeline);
        durable_file::replace_all(
            &timelines.map(path).collect::<Vec<_>>(),
            content,
            self.account(),
            0o600,
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_placeholders_above_the_last_real_timeline_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(wal_files::folder(dir.path())).unwrap();
        let path = |id| wal_files::history_path(dir.path(), TimelineId(id));
        let (old, new) = (TimelineHistory::OF_NOBODY, TimelineHistory::PORTABLE_PLACEHOLDER);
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
        remove_trailing_placeholders(dir.path()).unwrap();
        let left: Vec<u32> = (1..10).filter(|id| path(*id).exists()).collect();
        assert_eq!(left, [3, 4, 5]);
    }
}
