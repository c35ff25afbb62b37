//! Keeps the operator's `restore_command` from giving a standby WAL that a failover has discarded.
//!
//! The archive can have the old primary's segment that contains the fork, and later ones. PostgreSQL requests them
//! while it lacks the new timeline's history, and whenever the command fails for the new timeline's file.
//!
//! The filter is a shell script. Its fixed part, which works without an agent, covers the second case. For the first,
//! the agent adds the segments of the primary's history. It is a file, because `restore_command` is limited in length,
//! and changing it needs a restart on version 13.

use super::wal_files::segment_name;
use crate::data_directory::durable_file;
use crate::{PgError, ServerConf, WalFiles};
use parking_lot::Mutex;
use pg_formats::TimelineHistory;
use std::path::Path;

pub(crate) const FILTER_FILE: &str = "pgsql_tmp.pgctl-wal-filter";
/// Where the script records the latest request for a segment.
pub(crate) const REQUEST_FILE: &str = "pgsql_tmp.pgctl-wal-request";
/// The length of the timeline ID at the start of a segment's name.
const TIMELINE_DIGITS: usize = 8;

/// Returns the start of a `restore_command` that reports a rejected segment as missing. A base backup has no filter.
pub(super) fn filter_command() -> String {
    format!("[ ! -e {FILTER_FILE} ] || /bin/sh {FILTER_FILE} %f || exit 1; ")
}

/// Shows the filter that the server is starting, and has not chosen its target timeline yet.
pub(crate) fn forget_requests(data_dir: &Path) -> Result<(), PgError> {
    durable_file::remove(&data_dir.join(REQUEST_FILE)).map(drop)
}

/// The segments that a server may restore.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Allowed {
    Nothing,
    History(TimelineHistory),
    /// While the source of a standby cluster is unreachable, only the archive has its WAL and its history.
    Everything,
}

impl Allowed {
    fn new(conf: &ServerConf, live_history: Option<&TimelineHistory>) -> Allowed {
        match (&conf.upstream, live_history) {
            _ if conf.standby_cluster => Allowed::Everything,
            (Some(upstream), _) if upstream.outside => Allowed::Everything,
            (Some(_), Some(history)) => Allowed::History(history.clone()),
            // Version 13 keeps the command while it has no upstream.
            _ => Allowed::Nothing,
        }
    }

    /// Returns a script that exits with 0 for these segments. Without a `segment_size`, it allows no ended timeline.
    fn script(&self, segment_size: Option<u64>) -> String {
        let mut cases = Vec::new();
        match self {
            Allowed::Nothing => {}
            Allowed::Everything => cases.push("*) exit 0".to_owned()),
            Allowed::History(history) => {
                cases.push(format!("{:08X}*) exit 0", history.timeline.0));
                cases.extend(history.switches.iter().filter_map(|switch| {
                    let at_fork = segment_name(switch.timeline, switch.end, segment_size?);
                    let (timeline, number) = at_fork.split_at(TIMELINE_DIGITS);
                    Some(format!(
                        "{timeline}*) exit $((0x${{1#{timeline}}} >= 0x{number}))"
                    ))
                }));
            }
        }
        cases.push("*) exit 1".to_owned());
        let fixed_part = include_str!("archive_filter.sh");
        format!("{fixed_part}case $1 in\n{} ;;\nesac\n", cases.join(" ;;\n"))
    }
}

/// What the filter is made from.
#[derive(Default)]
pub(crate) struct ArchiveFilter {
    live_history: Mutex<Option<TimelineHistory>>,
    /// Locked while the file is written. `None` while no filter is in use.
    written: Mutex<Option<Written>>,
}

struct Written {
    conf: ServerConf,
    allowed: Allowed,
}

impl WalFiles<'_> {
    /// Sets the history of the running primary, or `None` if none is known to run. Returns whether
    /// [`Self::update_archive_filter`] is due. Does not block.
    #[must_use]
    pub fn set_live_history(self, history: Option<&TimelineHistory>) -> bool {
        *self.archive_filter.live_history.lock() = history.cloned();
        // A stopped server's directory may be in use by a job, and its start writes the filter.
        let is_running = self.instance.postmaster().borrow().is_some();
        let written = self.archive_filter.written.try_lock();
        let written = written.as_ref().and_then(|it| it.as_ref());
        is_running && written.is_some_and(|it| it.allowed != Allowed::new(&it.conf, history))
    }

    /// Rewrites the filter for the latest history.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub async fn update_archive_filter(self) -> Result<(), PgError> {
        let update = |instance: &crate::Instance| {
            let files = instance.wal_files();
            if let Some(written) = files.archive_filter.written.lock().as_mut() {
                written.allowed = files.write_script(&written.conf)?;
            }
            Ok(())
        };
        self.instance.run_blocking(update).await
    }

    /// Writes the filter if the operator has a `restore_command`. Call this before the server can see `conf`.
    pub(crate) fn write_archive_filter(self, conf: &ServerConf) -> Result<(), PgError> {
        let is_needed = self.standby_restore_command(conf).is_some();
        let mut written = self.archive_filter.written.lock();
        *written = match is_needed {
            true => Some(Written {
                conf: conf.clone(),
                allowed: self.write_script(conf)?,
            }),
            false => None,
        };
        Ok(())
    }

    fn write_script(self, conf: &ServerConf) -> Result<Allowed, PgError> {
        let allowed = Allowed::new(conf, self.archive_filter.live_history.lock().as_ref());
        let control = self.instance.data_directory().control_data().ok().flatten();
        let script = allowed.script(control.map(|it| it.segment_size));
        durable_file::replace_unsynced(&self.config.data_dir.join(FILTER_FILE), &script, 0o600)?;
        Ok(allowed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use agent_core::view::Upstream;
    use pg_formats::{Lsn, TimelineId};
    use std::process::Command;

    const SIZE: u64 = 16 << 20;

    fn history(timeline: u32, text: &str) -> TimelineHistory {
        TimelineHistory::parse(TimelineId(timeline), text).unwrap()
    }

    fn allows(script: Option<&str>, file: &str) -> bool {
        let data_dir = tempfile::tempdir().unwrap();
        if let Some(script) = script {
            std::fs::write(data_dir.path().join(FILTER_FILE), script).unwrap();
        }
        allows_in(data_dir.path(), file)
    }

    fn allows_in(data_dir: &Path, file: &str) -> bool {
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
        let of = |timeline, text| Allowed::History(history(timeline, text));
        // Each case lists the allowed `timeline/segment` pairs.
        for (allowed, expected) in [
            (Allowed::Nothing, ""),
            (Allowed::Everything, "1/0 1/1 1/2 2/0 2/1 2/2 3/0 3/1 3/2"),
            (
                Allowed::History(TimelineHistory::new(TimelineId(1), vec![])),
                "1/0 1/1 1/2",
            ),
            // The fork is inside a segment, or at its end.
            (of(2, "1\t0/1800000\tx\n"), "1/0 2/0 2/1 2/2"),
            (of(2, "1\t0/2000000\tx\n"), "1/0 1/1 2/0 2/1 2/2"),
            // Timeline 2 is an ancestor, was abandoned, or was left before its start.
            (
                of(3, "1\t0/1800000\tx\n2\t0/2800000\tx\n"),
                "1/0 2/0 2/1 3/0 3/1 3/2",
            ),
            (of(3, "1\t0/2800000\tx\n"), "1/0 1/1 3/0 3/1 3/2"),
            (of(3, "1\t0/2800000\tx\n2\t0/1800000\tx\n"), "1/0 2/0 3/0 3/1 3/2"),
        ] {
            let script = allowed.script(Some(SIZE));
            let all = (1..=3).flat_map(|timeline| (0..3).map(move |number| (timeline, number)));
            let found: Vec<String> = all
                .filter(|(id, number)| {
                    allows(
                        Some(&script),
                        &segment_name(TimelineId(*id), Lsn(number * SIZE), SIZE),
                    )
                })
                .map(|(id, number)| format!("{id}/{number}"))
                .collect();
            assert_eq!(found.join(" "), expected, "{allowed:?}");
        }
    }

    #[test]
    fn an_ancestors_segment_never_replaces_a_missing_one() {
        let data_dir = tempfile::tempdir().unwrap();
        let dir = data_dir.path();
        std::fs::write(dir.join(FILTER_FILE), Allowed::Everything.script(None)).unwrap();
        // The requests of a server, in their order.
        for (timeline, number, expected) in [
            (1, 3, true),
            (1, 3, true),
            (27, 4, true),
            (26, 4, false),
            (1, 4, false),
            (27, 4, true),
            // After a restart, it goes back to its restartpoint.
            (1, 3, true),
            (1, 4, true),
        ] {
            let file = segment_name(TimelineId(timeline), Lsn(number * SIZE), SIZE);
            assert_eq!(allows_in(dir, &file), expected, "{file}");
            assert_eq!(
                std::fs::read_to_string(dir.join(REQUEST_FILE)).unwrap().trim(),
                file
            );
        }
        std::fs::create_dir(dir.join("pg_wal")).unwrap();
        std::fs::write(dir.join("pg_wal/00000002.unreachable"), "").unwrap();
        assert!(allows_in(dir, "00000002.history"));
        forget_requests(dir).unwrap();
        assert!(!allows_in(dir, "00000002.history") && allows_in(dir, "00000003.history"));
    }

    #[test]
    fn names_are_hexadecimal() {
        let allowed = Allowed::History(history(27, "26\t1AB/FF000028\tx\n"));
        let script = allowed.script(Some(SIZE));
        assert!(allows(Some(&script), "0000001A000001AB000000FE"));
        assert!(!allows(Some(&script), "0000001A000001AB000000FF"));
        assert!(!allows(Some(&script), "0000001A000001AC00000000"));
        assert!(allows(Some(&script), "0000001B000001AC00000000"));
        assert!(allows(Some(&script), "0000001C.history"));
        assert!(!allows(Some(&allowed.script(None)), "0000001A000001AB000000FE"));
        assert!(allows(None, "0000001A000001AC00000000"));
    }

    #[test]
    fn only_a_standby_cluster_restores_without_a_running_primary() {
        let conf = |outside: Option<bool>, standby_cluster| ServerConf {
            upstream: outside.map(|outside| Upstream {
                host: "n1".to_owned(),
                port: 5432,
                application_name: "n2_e1".to_owned(),
                certified: false,
                outside,
            }),
            standby_cluster,
            ..ServerConf::standalone()
        };
        let live = history(2, "1\t0/1800000\tx\n");
        for (conf, history, expected) in [
            (
                conf(Some(false), false),
                Some(&live),
                Allowed::History(live.clone()),
            ),
            (conf(Some(false), false), None, Allowed::Nothing),
            (conf(None, false), Some(&live), Allowed::Nothing),
            (conf(Some(true), false), None, Allowed::Everything),
            (conf(Some(false), true), None, Allowed::Everything),
        ] {
            assert_eq!(Allowed::new(&conf, history), expected);
        }
    }
}
