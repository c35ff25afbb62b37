//! Reads and writes the marks that identify the grant of a timeline. See [`TimelineMark`].
//!
//! A mark is appended to the parent's history file only for the duration of a promotion. It needs no fsync: PostgreSQL
//! flushes the new history file, and a server start removes any mark that is left.

use crate::data_directory::durable_file;
use crate::{PgError, wal::wal_files::history_path};
use agent_core::timeline_mark::{TimelineMark, TimelineMarks};
use pg_formats::{TimelineHistory, TimelineId};
use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Returns the content of a history file, or `None` if it does not exist.
fn content(data_dir: &Path, timeline: TimelineId) -> Result<Option<String>, PgError> {
    let path = history_path(data_dir, timeline);
    match os_account::read_to_string(&path) {
        Ok(content) => Ok(Some(content)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(PgError::file("read", &path)(error)),
    }
}

/// Returns the history files that a server whose last checkpoint is on `from` may be using: that timeline's, and the
/// later ones up to the first missing file beyond `reached`.
fn files(
    data_dir: &Path,
    from: TimelineId,
    reached: TimelineId,
) -> Result<Vec<(TimelineId, String)>, PgError> {
    let mut found = Vec::new();
    for timeline in (from.0..u32::MAX).map(TimelineId) {
        match content(data_dir, timeline)? {
            Some(content) => found.push((timeline, content)),
            None if timeline > reached => break,
            None => {}
        }
    }
    Ok(found)
}

fn is_placeholder(timeline: TimelineId, content: &str) -> bool {
    TimelineHistory::parse(timeline, content).is_some_and(|history| history.switches.is_empty())
}

/// Reads the marks of the timelines from `from` on. The data is known to have reached `reached`.
pub(crate) fn read(data_dir: &Path, from: TimelineId, reached: TimelineId) -> Result<TimelineMarks, PgError> {
    let files = files(data_dir, from.max(TimelineId(2)), reached)?.into_iter();
    Ok(files
        .filter(|(timeline, content)| !is_placeholder(*timeline, content))
        .map(|(timeline, content)| (timeline, TimelineMark::find(timeline, &content)))
        .collect())
}

fn open(path: &Path) -> io::Result<File> {
    os_account::scope(|| {
        OpenOptions::new()
            .append(true)
            .create(true)
            .mode(0o600)
            .open(path)
    })
}

/// Appends the mark of `reserved` to each file that PostgreSQL may take for its parent. That is the recovery target
/// timeline, which can be later than `current`.
pub(crate) fn append(
    data_dir: &Path,
    current: TimelineId,
    reserved: TimelineId,
    mark: TimelineMark,
) -> Result<(), PgError> {
    remove_appended(data_dir, current)?;
    let later = files(data_dir, current, reserved)?.into_iter();
    let later =
        later.filter(|(timeline, content)| *timeline > current && !is_placeholder(*timeline, content));
    for parent in later.map(|(timeline, _)| timeline).chain([current]) {
        let path = history_path(data_dir, parent);
        open(&path)
            .and_then(|mut file| file.write_all(mark.line(reserved).as_bytes()))
            .map_err(PgError::file("write", &path))?;
    }
    Ok(())
}

/// Undoes [`append`] for the timelines from `from` on, so that every node has identical history files.
pub(crate) fn remove_appended(data_dir: &Path, from: TimelineId) -> Result<(), PgError> {
    for (timeline, content) in files(data_dir, from, from)? {
        let (path, original) = (
            history_path(data_dir, timeline),
            TimelineMark::strip_appended(&content),
        );
        if original.len() == content.len() {
            continue;
        }
        if original.is_empty() {
            durable_file::remove(&path)?;
        } else {
            open(&path)
                .and_then(|file| file.set_len(original.len() as u64))
                .map_err(PgError::file("truncate", &path))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::{ids::Epoch, time::WallTime};

    #[test]
    fn marks_every_possible_parent_and_restores_it() {
        let dir = tempfile::tempdir().unwrap();
        let dir = dir.path();
        std::fs::create_dir(dir.join("pg_wal")).unwrap();
        // The server is on timeline 1, and has fetched the history of timeline 3.
        let originals = [(2, TimelineHistory::PLACEHOLDER), (3, "1\t0/10\tx\n")];
        for (id, text) in originals {
            std::fs::write(history_path(dir, TimelineId(id)), text).unwrap();
        }
        let mark = TimelineMark {
            epoch: Epoch(4),
            at: WallTime(5),
        };
        let before = files(dir, TimelineId(1), TimelineId(1)).unwrap();
        for _ in 0..2 {
            append(dir, TimelineId(1), TimelineId(4), mark).unwrap();
        }
        let line = mark.line(TimelineId(4));
        let marked = files(dir, TimelineId(1), TimelineId(1)).unwrap();
        let counts: Vec<usize> = marked.iter().map(|(_, it)| it.matches(&line).count()).collect();
        assert_eq!(counts, [1, 0, 1]);
        assert_eq!(
            read(dir, TimelineId(1), TimelineId(1)).unwrap(),
            [(TimelineId(3), None)].into()
        );
        remove_appended(dir, TimelineId(1)).unwrap();
        assert_eq!(files(dir, TimelineId(1), TimelineId(1)).unwrap(), before);
    }
}
