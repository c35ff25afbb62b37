//! Gets every timeline history file into an archive that the operator's `archive_command` manages.
//!
//! Some of pgctl's promotions skip timeline IDs, and fill the gaps with placeholder history files. PostgreSQL archives only the
//! history file that it wrote itself, and a restore stops at the first missing ID. Each primary therefore queues the
//! lower IDs for its archiver. It does so after its own history file is archived, so that the highest file in the
//! archive is never a placeholder.
//!
//! The archive cannot be inspected, and many commands fail on a file that already exists, which would block archiving
//! forever. Therefore the highest completed timeline is recorded in the database, where the next primary finds it. A
//! rejected file is removed from the queue and retried later.
//!
//! A file is *queued* by creating its `.ready` status file, which the archiver renames to `.done` on success.

use crate::configuration::conf_text::{quote_name, sql_literal};
use crate::sql::session::Session;
use crate::wal::history_files::{is_placeholder, status_path};
use crate::{PgError, WalArchiver, data_directory::durable_file, wal::timeline_marks, wal::wal_files};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use pg_client::{Row, RowError};
use pg_formats::{SystemId, TimelineId};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

const ACTION: &str = "archive the timeline history files";
const SQL_TIMEOUT: Duration = Duration::from_secs(5);
const FIRST_POLL: Duration = Duration::from_millis(20);
const LONGEST_POLL: Duration = Duration::from_secs(1);
/// The setting of the replication role that records the highest completed timeline, as `SYSTEM_ID/TIMELINE`. Unlike a
/// table, a role setting appears in no publication.
const RECORD_PARAMETER: &str = "pgctl.history_archived";
/// A file is assumed to be in the archive after this many rejections, with other files accepted between them.
const MAX_REJECTIONS: u32 = 3;
/// How long until a rejected file is queued again, even if the archiver has accepted no other file since.
const RETRY_IDLE: Duration = Duration::from_secs(60);

/// A reading of `pg_stat_archiver`.
#[derive(Debug, Clone, Copy, Default)]
struct ArchiverStats {
    archived: u64,
    failed: u64,
    /// The timeline whose history file failed last, if the last failure was of a history file.
    last_failed: Option<TimelineId>,
}

impl ArchiverStats {
    fn from_row(row: &Row) -> Result<ArchiverStats, RowError> {
        let last_failed: Option<String> = row.get("last_failed_wal")?;
        let history = last_failed
            .as_deref()
            .and_then(|name| name.strip_suffix(".history"));
        Ok(ArchiverStats {
            archived: row.get("archived_count")?,
            failed: row.get("failed_count")?,
            last_failed: history.and_then(crate::sql::status_query::timeline_of_walfile),
        })
    }
}

/// The progress of one history file.
#[derive(Debug, Default)]
struct HistoryFileState {
    /// While the file is queued: the archiver's failure count when it was queued.
    failures_when_queued: Option<u64>,
    /// The time of the last rejection, and the archiver's success count then.
    last_rejection: Option<(Instant, u64)>,
    rejections: u32,
}

/// The next step for one history file.
#[derive(Debug, PartialEq, Eq)]
enum ArchiveStep {
    Wait,
    Queue,
    /// Remove the rejected file from the archiver's queue.
    Withdraw,
    Archived,
    /// Stop trying: the archiver accepts other files, so the archive probably has this one already.
    AssumeArchived,
}

impl HistoryFileState {
    /// Updates the state and returns the next step. `ready` is whether the file's `.ready` status file exists.
    fn advance(
        &mut self,
        timeline: TimelineId,
        ready: bool,
        archiver: ArchiverStats,
        now: Instant,
    ) -> ArchiveStep {
        // The archiver is known to work if it has archived another file since it last rejected this one. Only then does
        // a rejection count against this file, rather than indicate an outage.
        let archiver_works = self
            .last_rejection
            .is_none_or(|(_, archived)| archived != archiver.archived);
        match self.failures_when_queued {
            // The archiver has removed the `.ready` file, so it succeeded.
            Some(_) if !ready => ArchiveStep::Archived,
            // The archiver has failed since the file was queued, and on this very file.
            Some(failed) if failed != archiver.failed && archiver.last_failed == Some(timeline) => {
                self.failures_when_queued = None;
                self.rejections += u32::from(archiver_works);
                self.last_rejection = Some((now, archiver.archived));
                ArchiveStep::Withdraw
            }
            // The file is not queued. Give up after too many rejections, or else queue it if it is worth a try.
            None if archiver_works && self.rejections >= MAX_REJECTIONS => ArchiveStep::AssumeArchived,
            None if archiver_works || self.last_rejection.is_some_and(|(at, _)| now >= at + RETRY_IDLE) => {
                self.failures_when_queued = Some(archiver.failed);
                ArchiveStep::Queue
            }
            // The file is queued and has no result yet, or its retry is not due.
            _ => ArchiveStep::Wait,
        }
    }
}

impl WalArchiver<'_> {
    /// On the primary of timeline `current`, waits until the external archive has a history file for every lower ID.
    /// `first` is the first timeline whose ID pgctl chose.
    ///
    /// # Errors
    ///
    /// Fails if the server stops or does not respond, or if `pg_wal` cannot be written. The call can be repeated.
    pub async fn archive_history_files(self, first: TimelineId, current: TimelineId) -> Result<(), PgError> {
        self.instance
            .run_blocking(move |instance| remove_mark_from_parent(instance.data_dir(), current))
            .await?;
        if !self.instance.user_settings().has_external_archive() {
            return Ok(());
        }
        let session = self
            .instance
            .sessions()
            .session(&["synchronous_commit=local"], SQL_TIMEOUT)
            .await?;
        let archive_mode: String = session.value(ACTION, "SHOW archive_mode", SQL_TIMEOUT).await?;
        if archive_mode == "off" {
            return Ok(());
        }
        let system_id = self
            .instance
            .run_blocking(|instance| instance.data_directory().existing_control())
            .await?
            .file
            .system_id;
        let role = self.instance.credentials().replication_user;
        let recorded = read_record(&session, &role, system_id).await?;
        self.queue_and_wait(&session, first, recorded, current).await?;
        // Record the completion for later primaries.
        let sql = format!(
            "ALTER ROLE {} SET {RECORD_PARAMETER} = '{system_id}/{current}'",
            quote_name(&role)
        );
        session.execute(ACTION, &sql, SQL_TIMEOUT).await
    }

    /// Queues the files that the archive may lack, and polls until each one is done.
    async fn queue_and_wait(
        self,
        session: &Session,
        first: TimelineId,
        recorded: Option<TimelineId>,
        current: TimelineId,
    ) -> Result<(), PgError> {
        let mut pending_files = self
            .instance
            .run_blocking(move |this| {
                this.wal_archiver()
                    .prepare_pending_files(first, recorded, current)
            })
            .await?;
        let mut pause = FIRST_POLL;
        while !pending_files.is_empty() {
            tokio::time::sleep(pause).await;
            pause = (pause + FIRST_POLL).min(LONGEST_POLL);
            let archiver = read_archiver(session).await?;
            pending_files = self
                .instance
                .run_blocking(move |this| {
                    this.wal_archiver()
                        .advance_pending_files(pending_files, current, archiver)
                })
                .await?;
        }
        Ok(())
    }

    /// Lists the history files that the archive may lack, and writes the placeholders among them. The files up to
    /// timeline `recorded` are known to be archived, and timeline 1 has no history file.
    fn prepare_pending_files(
        self,
        first: TimelineId,
        recorded: Option<TimelineId>,
        current: TimelineId,
    ) -> Result<BTreeMap<TimelineId, HistoryFileState>, PgError> {
        let data_dir = &self.config.data_dir;
        let history = wal_files::history(data_dir, current)?;
        let (mut pending_files, mut placeholders) = (BTreeMap::new(), Vec::new());
        for timeline in (2..current.0).map(TimelineId) {
            // An earlier run may have left a file in the queue that another primary has archived since.
            let was_queued = self.withdraw(timeline)?;
            if recorded.is_some_and(|recorded| timeline <= recorded) {
                continue;
            }
            let exists = wal_files::history_path(data_dir, timeline).exists();
            // A node that was cloned lacks the older files, so a missing file counts as a skipped ID only if the
            // timeline is also not an ancestor of the current one (`end_of` returns `None`).
            let is_skipped_id = !exists && timeline > first && history.end_of(timeline).is_none();
            if is_skipped_id || is_placeholder(data_dir, timeline) {
                placeholders.push(timeline);
                pending_files.insert(timeline, HistoryFileState::default());
            } else if exists && (was_queued || timeline > first) {
                // The primary of that timeline may have failed before it had archived its history.
                pending_files.insert(timeline, HistoryFileState::default());
            }
        }
        self.instance
            .wal_files()
            .write_placeholders(placeholders.into_iter())?;
        Ok(pending_files)
    }

    /// Takes the next step for each file, and returns those that are not archived yet.
    fn advance_pending_files(
        self,
        pending_files: BTreeMap<TimelineId, HistoryFileState>,
        current: TimelineId,
        archiver: ArchiverStats,
    ) -> Result<BTreeMap<TimelineId, HistoryFileState>, PgError> {
        let status = |timeline, status| status_path(&self.config.data_dir, timeline, status);
        // Wait until the primary's own history file is archived.
        if status(current, "ready").exists() {
            return Ok(pending_files);
        }
        let (mut still_pending, mut queue_changed) = (BTreeMap::new(), false);
        for (timeline, mut file_state) in pending_files {
            let ready = status(timeline, "ready");
            match file_state.advance(timeline, ready.exists(), archiver, Instant::now()) {
                ArchiveStep::Archived => continue,
                ArchiveStep::AssumeArchived => {
                    tracing::warn!(
                        "archive_command accepts other files but rejects \"{:08X}.history\"; check that the archive already has this file",
                        timeline.0
                    );
                    continue;
                }
                ArchiveStep::Queue => {
                    durable_file::remove(&status(timeline, "done"))?;
                    queue_changed |= durable_file::replace_unsynced(&ready, "", 0o600)?;
                }
                ArchiveStep::Withdraw => queue_changed |= self.withdraw(timeline)?,
                ArchiveStep::Wait => {}
            }
            still_pending.insert(timeline, file_state);
        }
        if queue_changed {
            self.wake_archiver();
        }
        Ok(still_pending)
    }

    /// Takes a history file out of the archiver's queue; true if it was queued.
    fn withdraw(self, timeline: TimelineId) -> Result<bool, PgError> {
        let [ready, done] =
            ["ready", "done"].map(|status| status_path(&self.config.data_dir, timeline, status));
        match os_account::rename(&ready, done) {
            Ok(()) => Ok(true),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(false),
            Err(error) => Err(PgError::file("rename", &ready)(error)),
        }
    }

    /// Without a signal, the archiver scans its queue once a minute.
    fn wake_archiver(self) {
        for process in self.instance.target().processes().unwrap_or_default() {
            if process.is_auxiliary() && process.title().contains(": archiver") {
                // An archiver that has just exited is restarted and scans the queue anyway.
                let _ = kill(Pid::from_raw(process.pid), Signal::SIGUSR1);
            }
        }
    }
}

/// A promotion temporarily appends a *mark*, a comment that identifies it, to the history file of the parent of
/// `current`. Removes the mark that an agent has left there if it died meanwhile.
fn remove_mark_from_parent(data_dir: &Path, current: TimelineId) -> Result<(), PgError> {
    let history = wal_files::history(data_dir, current);
    match history.ok().and_then(|it| it.switches.last().copied()) {
        Some(parent) => timeline_marks::remove_appended(data_dir, parent.timeline),
        None => Ok(()),
    }
}

/// Reads the highest timeline that an earlier primary has recorded as completed in the settings of `role`. A record
/// that an operator has spoiled counts as none, and is replaced on completion.
async fn read_record(
    session: &Session,
    role: &str,
    system_id: SystemId,
) -> Result<Option<TimelineId>, PgError> {
    let sql = format!(
        "SELECT split_part(setting, '/', 2) FROM pg_roles, unnest(rolconfig) setting \
         WHERE rolname = {} AND starts_with(setting, '{RECORD_PARAMETER}={system_id}/') \
         AND split_part(setting, '/', 2) ~ '^[0-9]{{1,9}}$'",
        sql_literal(role)
    );
    session.optional_value(ACTION, &sql, SQL_TIMEOUT).await
}

async fn read_archiver(session: &Session) -> Result<ArchiverStats, PgError> {
    let sql = "SELECT archived_count, failed_count, last_failed_wal FROM pg_stat_archiver";
    let row = session.rows(ACTION, sql, SQL_TIMEOUT).await?.one()?;
    Ok(ArchiverStats::from_row(&row)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIX: TimelineId = TimelineId(6);

    /// Takes the history file of timeline 6 through one rejection. The boolean is whether its `.ready` file exists.
    fn reject(file_state: &mut HistoryFileState, archiver: &mut ArchiverStats, now: Instant) {
        assert_eq!(file_state.advance(SIX, false, *archiver, now), ArchiveStep::Queue);
        assert_eq!(file_state.advance(SIX, true, *archiver, now), ArchiveStep::Wait);
        archiver.failed += 1;
        archiver.last_failed = Some(SIX);
        assert_eq!(
            file_state.advance(SIX, true, *archiver, now),
            ArchiveStep::Withdraw
        );
        assert_eq!(file_state.advance(SIX, false, *archiver, now), ArchiveStep::Wait);
    }

    #[test]
    fn archive_outage_is_not_mistaken_for_a_duplicate() {
        let (mut file_state, mut archiver, mut now) = (
            HistoryFileState::default(),
            ArchiverStats::default(),
            Instant::now(),
        );
        for _ in 0..100 {
            reject(&mut file_state, &mut archiver, now);
            now += RETRY_IDLE;
        }
        archiver.archived += 1;
        assert_eq!(file_state.advance(SIX, false, archiver, now), ArchiveStep::Queue);
        assert_eq!(
            file_state.advance(SIX, false, archiver, now),
            ArchiveStep::Archived
        );
    }

    #[test]
    fn repeatedly_rejected_file_is_assumed_archived() {
        let (mut file_state, mut archiver, now) = (
            HistoryFileState::default(),
            ArchiverStats::default(),
            Instant::now(),
        );
        for _ in 0..MAX_REJECTIONS {
            reject(&mut file_state, &mut archiver, now);
            archiver.archived += 1;
        }
        assert_eq!(
            file_state.advance(SIX, false, archiver, now),
            ArchiveStep::AssumeArchived
        );
    }
}
