//! Keeps the operator's `restore_command` from giving a standby WAL that a failover has discarded.
//!
//! The archive can have the old primary's segment that contains the fork, and later ones. PostgreSQL requests them
//! while it lacks the new timeline's history, and whenever the command fails for the new timeline's file.
//!
//! The check is a shell script that reads the history files at each call, because the WAL receiver adds them at any
//! time. It is a file, because `restore_command` is limited in length, and changing it needs a restart on version 13.

use crate::data_directory::durable_file;
use crate::{PgError, ServerConf, WalFiles};
use pg_formats::TimelineId;

pub(crate) const FILTER_FILE: &str = "pgsql_tmp.pgctl-wal-filter";
/// A size above the real one only rejects more segments.
const MAX_SEGMENT_SIZE: u64 = 1 << 30;

/// Returns the start of a `restore_command` that reports a rejected segment as missing. A base backup has no filter.
pub(super) fn filter_command() -> String {
    format!("[ ! -e {FILTER_FILE} ] || /bin/sh {FILTER_FILE} %f || exit 1; ")
}

fn script(timeline: Option<TimelineId>, segment_size: u64) -> String {
    let timeline = timeline.map_or(1, |it| it.0);
    let body = include_str!("archive_filter.sh");
    format!("timeline={timeline}\nsegment_size={segment_size}\n{body}")
}

impl WalFiles<'_> {
    /// Writes the filter if the operator has a `restore_command`. Call this before the server can see `conf`.
    pub(crate) fn write_archive_filter(self, conf: &ServerConf) -> Result<(), PgError> {
        if self.standby_restore_command(conf).is_none() {
            return Ok(());
        }
        let control = self.instance.data_directory().control_data().ok().flatten();
        let segment_size = control.map_or(MAX_SEGMENT_SIZE, |it| it.segment_size);
        let path = self.config.data_dir.join(FILTER_FILE);
        durable_file::replace_unsynced(&path, &script(conf.timeline, segment_size), 0o600).map(drop)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::wal_files::{history_path, pg_wal_dir, segment_name};
    use pg_formats::{Lsn, TimelineHistory};
    use std::path::Path;
    use std::process::Command;

    const SIZE: u64 = 16 << 20;

    fn data_dir(granted: Option<u32>, histories: &[(u32, &str)]) -> tempfile::TempDir {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir(pg_wal_dir(dir.path())).unwrap();
        for (id, text) in histories {
            std::fs::write(history_path(dir.path(), TimelineId(*id)), text).unwrap();
        }
        std::fs::write(
            dir.path().join(FILTER_FILE),
            script(granted.map(TimelineId), SIZE),
        )
        .unwrap();
        dir
    }

    fn allows(data_dir: &Path, file: &str) -> bool {
        let command = filter_command().replace("%f", file);
        let mut shell = Command::new("/bin/sh");
        let output = shell
            .args(["-c", &command])
            .current_dir(data_dir)
            .output()
            .unwrap();
        assert_eq!(String::from_utf8_lossy(&output.stderr), "");
        output.status.success()
    }

    #[test]
    fn an_ended_timeline_is_restored_only_up_to_its_fork() {
        let placeholder = TimelineHistory::PORTABLE_PLACEHOLDER;
        let first = (2, "1\t0/1800000\tno recovery target specified\n");
        // Each case has the granted timeline, the history files, and the allowed `timeline/segment` pairs.
        for (granted, histories, expected) in [
            (None, vec![], "1/0 1/1 1/2 2/0 2/1 2/2 3/0 3/1 3/2"),
            // The WAL receiver has not fetched the history yet, or only the placeholder before it.
            (Some(2), vec![], "2/0 2/1 2/2 3/0 3/1 3/2"),
            (Some(3), vec![first], "3/0 3/1 3/2"),
            (Some(3), vec![(2, placeholder)], "3/0 3/1 3/2"),
            // The fork is inside a segment, or at its end.
            (Some(2), vec![first], "1/0 2/0 2/1 2/2 3/0 3/1 3/2"),
            (
                None,
                vec![(2, "1\t0/2000000\tx")],
                "1/0 1/1 2/0 2/1 2/2 3/0 3/1 3/2",
            ),
            // Timeline 2 is an ancestor, was abandoned, or was left before its start.
            (
                Some(3),
                vec![first, (3, "1\t0/1800000\tx\n\n2\t0/2800000\tx\n")],
                "1/0 2/0 2/1 3/0 3/1 3/2",
            ),
            (
                Some(3),
                vec![first, (3, "# a comment\n1\t0/2800000\tx\n")],
                "1/0 1/1 3/0 3/1 3/2",
            ),
            (
                Some(3),
                vec![first, (3, "1\t0/2800000\tx\n2\t0/1800000\tx\n")],
                "1/0 2/0 3/0 3/1 3/2",
            ),
        ] {
            let dir = data_dir(granted, &histories);
            let all = (1..=3).flat_map(|timeline| (0..3).map(move |number| (timeline, number)));
            let allowed: Vec<String> = all
                .filter(|(id, number)| {
                    allows(
                        dir.path(),
                        &segment_name(TimelineId(*id), Lsn(number * SIZE), SIZE),
                    )
                })
                .map(|(id, number)| format!("{id}/{number}"))
                .collect();
            assert_eq!(allowed.join(" "), expected, "{granted:?} {histories:?}");
        }
    }

    #[test]
    fn names_are_hexadecimal_and_ancestors_decimal() {
        let dir = data_dir(Some(27), &[(9, "8\t0/1\tx"), (27, "26\t1AB/FF000028\tx\n")]);
        assert!(allows(dir.path(), "0000001A000001AB000000FE"));
        assert!(!allows(dir.path(), "0000001A000001AB000000FF"));
        assert!(!allows(dir.path(), "0000001A000001AC00000000"));
        assert!(allows(dir.path(), "0000001C.history"));
        std::fs::remove_file(dir.path().join(FILTER_FILE)).unwrap();
        assert!(allows(dir.path(), "0000001A000001AC00000000"));
    }
}
