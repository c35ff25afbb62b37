//! Runs `archive_command` for WAL segments that the server will not archive itself, because it is stopped or because it
//! is a former primary with `archive_mode = on`.
//!
//! These segments are the *backlog*. The *fork* is the position at which the new primary's timeline branched off. WAL
//! after it is not part of the cluster's history, and must not reach the archive.

use crate::server::lifecycle::STANDBY_SIGNAL;
use crate::{PgError, WalArchiver, wal::wal_files};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use pg_conf_files::file_settings;
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

/// The timeout for archiving one segment. It is generous, because a killed command can leave a partial file in the
/// archive.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(120);
/// The number of failed segments after which a pass stops. It does not stop at the first, because many commands reject
/// a file that is already in the archive.
const MAX_FAILURES: usize = 3;
const REWIND_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Kills a command's process group when dropped, so that an abandoned command does not keep reading `pg_wal`. It holds
/// the group's ID, or `None` once the command has exited.
pub(super) struct KillOnDrop(pub(super) Option<u32>);

impl Drop for KillOnDrop {
    fn drop(&mut self) {
        if let Some(group) = self.0 {
            // The command may have just exited.
            let _ = killpg(Pid::from_raw(group.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// The value of `archive_mode`, if archiving is enabled.
#[derive(Clone, Copy, PartialEq, Eq)]
enum ArchiveMode {
    /// Only a running primary archives.
    On,
    /// Every running server archives every segment itself.
    Always,
}

/// How the server is configured to archive.
struct Archiving {
    mode: ArchiveMode,
    command: String,
    /// Whether the operator has set `pgctl.archive_command`, which runs in addition to pgctl's command.
    has_kept_command: bool,
}

impl Archiving {
    /// Returns `None` if the agent has nothing to run: archiving is off, has no command, or uses a library.
    fn from_settings(settings: &BTreeMap<String, String>) -> Option<Archiving> {
        let setting = |name: &str| settings.get(name).map_or("", |value| value.trim());
        let mode = match setting("archive_mode").to_ascii_lowercase().as_str() {
            "always" => ArchiveMode::Always,
            "on" | "true" | "yes" | "1" => ArchiveMode::On,
            _ => return None,
        };
        let command = setting("archive_command");
        if command.is_empty() || !setting("archive_library").is_empty() {
            return None;
        }
        Some(Archiving {
            mode,
            command: command.to_owned(),
            has_kept_command: !setting(agent_core::cluster::KEPT_ARCHIVE_COMMAND).is_empty(),
        })
    }

    /// Returns whether the agent must archive `segment`.
    fn is_agents_task(&self, backlog: &Backlog, segment: &Segment) -> bool {
        let includes = |mode| backlog.includes(segment.timeline, segment.end, mode);
        // Standbys do not run a kept command, so only this node can give it the segments that it wrote.
        includes(self.mode) || (self.has_kept_command && includes(ArchiveMode::On))
    }
}

/// Which segments the agent may archive.
#[derive(Debug, Clone)]
pub struct Backlog {
    /// The history of the running primary, if that is another node.
    pub history: Option<TimelineHistory>,
    /// The timelines on which this node was the primary.
    pub own_timelines: Vec<TimelineId>,
    /// Set if the volume is full. Segments before this position are retained only because they are not archived yet.
    pub removable_before: Option<Lsn>,
}

impl Backlog {
    /// Returns whether the agent may archive the segment of `timeline` that ends at `end`.
    fn includes(&self, timeline: TimelineId, end: Lsn, mode: ArchiveMode) -> bool {
        let frees_space = self.removable_before.is_some_and(|limit| end <= limit);
        let is_responsible = match mode {
            ArchiveMode::Always => frees_space,
            // Archive only segments that this node wrote: `pg_rewind` copies the new primary's status files, and
            // archiving one of its segments twice could block its archiver forever.
            ArchiveMode::On => self.own_timelines.contains(&timeline),
        };
        let precedes_fork = match &self.history {
            // A timeline outside the primary's history has no end, which excludes all of its segments.
            Some(history) => history.end_of(timeline).is_some_and(|fork| end <= fork),
            // Without a primary, the next fork is unknown. It cannot precede WAL that the running members have, so
            // segments that free space are still safe.
            None => frees_space,
        };
        is_responsible && precedes_fork
    }
}

/// A complete WAL segment.
pub(crate) struct Segment {
    pub name: String,
    pub timeline: TimelineId,
    pub end: Lsn,
}

impl Segment {
    pub(crate) fn status_path(&self, data_dir: &Path, suffix: &str) -> PathBuf {
        wal_files::pg_wal_dir(data_dir).join(format!("archive_status/{}{suffix}", self.name))
    }
}

/// The file names in `directory`, sorted.
pub(crate) fn file_names(directory: &Path) -> Result<Vec<String>, PgError> {
    let list = || -> io::Result<Vec<String>> {
        std::fs::read_dir(directory)?
            .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()))
            .collect()
    };
    let mut names = list().map_err(PgError::file("read directory", directory))?;
    names.sort();
    Ok(names)
}

/// The segments whose status file ends in `suffix`, oldest first.
pub(crate) fn segments(data_dir: &Path, suffix: &str, segment_size: u64) -> Result<Vec<Segment>, PgError> {
    let names = file_names(&wal_files::pg_wal_dir(data_dir).join("archive_status"))?;
    let found = names.iter().filter_map(|name| {
        let name = name.strip_suffix(suffix)?;
        let (timeline, start) = wal_files::parse_segment_name(name, segment_size)?;
        Some(Segment {
            name: name.to_owned(),
            timeline,
            end: Lsn(start.0.checked_add(segment_size)?),
        })
    });
    Ok(found.collect())
}

/// Whether a restartpoint could recycle a segment that the agent is archiving. Unless `archive_mode` is `always`, a
/// standby ignores `.ready` files, and its WAL receiver then overwrites the file that the command has open.
pub(crate) fn has_unprotected_backlog(data_dir: &Path) -> bool {
    // A segment's name has 24 characters, which distinguishes it from history and backup label files.
    let is_waiting = |name: &String| {
        name.strip_suffix(".ready")
            .is_some_and(|segment| segment.len() == 24)
    };
    let names = file_names(&wal_files::pg_wal_dir(data_dir).join("archive_status"));
    names.is_ok_and(|names| names.iter().any(is_waiting))
        && file_settings(data_dir)
            .get("archive_mode")
            .is_some_and(|mode| !mode.eq_ignore_ascii_case("always"))
}

/// Replaces the placeholders of an `archive_command`.
fn expand(command: &str, name: &str) -> String {
    let path = format!("pg_wal/{name}");
    let parts = command
        .split("%%")
        .map(|part| part.replace("%p", &path).replace("%f", name));
    parts.collect::<Vec<_>>().join("%")
}

impl WalArchiver<'_> {
    /// Archives the waiting segments that `backlog` includes, unless the server's archiver is responsible for them.
    ///
    /// # Errors
    /// Fails if `archive_command` fails, or if `pg_wal` is inaccessible. The call can be repeated.
    pub async fn archive_backlog(self, backlog: &Backlog) -> Result<(), PgError> {
        let waiting = self
            .instance
            .run_blocking(|instance| {
                segments(
                    instance.data_dir(),
                    ".ready",
                    instance.data_directory().existing_control()?.segment_size,
                )
            })
            .await?;
        if waiting.is_empty() {
            return Ok(());
        }
        let settings = self
            .instance
            .run_blocking(|instance| Ok(file_settings(instance.data_dir())))
            .await?;
        let Some(archiving) = Archiving::from_settings(&settings) else {
            return Ok(());
        };
        let mut failures = Vec::new();
        for segment in waiting {
            if !archiving.is_agents_task(backlog, &segment) {
                continue;
            }
            match self
                .archive_segment(&archiving.command, &segment, archiving.mode)
                .await
            {
                Ok(()) => {}
                Err(error @ PgError::Deadline { .. }) => return Err(error),
                Err(error) => failures.push(error),
            }
            if failures.len() >= MAX_FAILURES {
                break;
            }
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    }

    /// Archives one segment and renames its status file from `.ready` to `.done`, unless that is no longer needed or
    /// safe.
    async fn archive_segment(
        self,
        command: &str,
        segment: &Segment,
        mode: ArchiveMode,
    ) -> Result<(), PgError> {
        let [ready, done] =
            [".ready", ".done"].map(|suffix| segment.status_path(self.config.data_dir.as_path(), suffix));
        let required = [
            ready.clone(),
            wal_files::pg_wal_dir(self.config.data_dir.as_path()).join(&segment.name),
        ];
        // Check again that no archiver is running, that no job is changing the data directory, and that the segment
        // still waits.
        let may_archive = self.instance.run_blocking(move |instance| {
            // A running primary has an archiver. A running standby has one only with `archive_mode = always`.
            let has_archiver = instance.process().pid().is_some()
                && (mode == ArchiveMode::Always || !instance.data_dir().join(STANDBY_SIGNAL).exists());
            Ok(!has_archiver
                && instance.data_directory().job().is_none()
                && required.iter().all(|path| path.exists()))
        });
        if !may_archive.await? {
            return Ok(());
        }
        self.run_archive_command(command, &segment.name).await?;
        self.instance
            .run_blocking(move |_| match os_account::rename(&ready, &done) {
                Err(error) if !done.exists() => Err(PgError::file("rename", &ready)(error)),
                _ => crate::data_directory::durable_file::sync_parent(&done),
            })
            .await?;
        tracing::info!(
            file = segment.name,
            "archived a WAL segment on behalf of the server"
        );
        Ok(())
    }

    async fn run_archive_command(self, template: &str, name: &str) -> Result<(), PgError> {
        let failed = |source: io::Error| PgError::Process {
            action: format!("run archive_command for WAL segment \"{name}\""),
            source,
        };
        let mut command =
            tokio::process::Command::from(self.instance.account().command(Path::new("/bin/sh"), |_| {}));
        command
            .arg("-c")
            .arg(expand(template, name))
            .current_dir(self.config.data_dir.as_path())
            .envs(self.instance.account().environment.variables())
            .env("PGDATA", self.config.data_dir.as_path())
            .process_group(0)
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped());
        // Changing into the data directory blocks on a stalled disk.
        let child = self
            .instance
            .run_blocking(move |_| Ok(command.spawn()))
            .await?
            .map_err(failed)?;
        let mut kill_on_drop = KillOnDrop(child.id());
        // Abandon the command as soon as a rewind starts, because `pg_rewind` truncates and rewrites segments in place.
        let rewind_started = async {
            while self.instance.data_directory().job() != Some("rewind") {
                tokio::time::sleep(REWIND_POLL_INTERVAL).await;
            }
        };
        let finished = tokio::select! {
            finished = tokio::time::timeout(COMMAND_TIMEOUT, child.wait_with_output()) => finished,
            () = rewind_started => return Err(failed(io::Error::other("interrupted by a rewind"))),
        };
        let Ok(output) = finished else {
            return Err(PgError::Deadline {
                action: "run archive_command",
                after: COMMAND_TIMEOUT,
                why: format!("the command for WAL segment \"{name}\" was killed"),
            });
        };
        let output = output.map_err(failed)?;
        // The command has exited, so its process group must not be killed.
        kill_on_drop.0.take();
        if output.status.success() {
            return Ok(());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        let last_line = stderr.trim().lines().next_back().unwrap_or("no error output");
        Err(failed(io::Error::other(format!(
            "{last_line} ({})",
            output.status
        ))))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn placeholders_are_expanded_as_postgresql_does() {
        assert_eq!(expand("cp %p /%%f/%%%f", "A"), "cp pg_wal/A /%f/%A");
    }

    #[test]
    fn waiting_segments_need_protection_unless_the_standby_archives() {
        let dir = tempfile::tempdir().expect("a directory");
        std::fs::create_dir_all(dir.path().join("pg_wal/archive_status")).expect("directories");
        for (name, content, expected) in [
            ("postgresql.conf", "archive_mode = on\n", false),
            ("pg_wal/archive_status/00000002.history.ready", "", false),
            ("pg_wal/archive_status/000000020000000000000001.ready", "", true),
            ("postgresql.conf", "archive_mode = always\n", false),
        ] {
            std::fs::write(dir.path().join(name), content).expect("a file");
            assert_eq!(has_unprotected_backlog(dir.path()), expected, "{name}");
        }
    }

    #[test]
    fn only_own_segments_before_the_fork_are_archived() {
        // The new primary's timeline 9 forked from this node's timeline 5 at LSN 0/30.
        let (own, next) = (TimelineId(5), TimelineId(9));
        let mut backlog = Backlog {
            history: TimelineHistory::parse(next, "5\t0/30\tx\n"),
            own_timelines: vec![own],
            removable_before: None,
        };
        assert!(backlog.includes(own, Lsn(0x30), ArchiveMode::On));
        assert!(
            !backlog.includes(own, Lsn(0x40), ArchiveMode::On),
            "a segment after the fork must not be archived"
        );
        assert!(
            !backlog.includes(next, Lsn(0x40), ArchiveMode::On),
            "a segment of the new primary must not be archived"
        );
        backlog.history = None;
        assert!(
            !backlog.includes(own, Lsn(0x10), ArchiveMode::On),
            "no segment may be archived while the fork is unknown"
        );
        backlog.removable_before = Some(Lsn(0x10));
        for mode in [ArchiveMode::On, ArchiveMode::Always] {
            assert!(backlog.includes(own, Lsn(0x10), mode));
            assert!(!backlog.includes(own, Lsn(0x20), mode));
        }
    }
}
