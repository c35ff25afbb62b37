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
use pg_formats::{SystemId, TimelineHistory, TimelineId};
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

/// Why the archive may lack a history file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PendingReason {
    /// The timeline ID was skipped, so its file is a placeholder.
    Placeholder,
    /// The primary of that timeline may have failed before it had archived its history.
    Unconfirmed,
}

/// What `pg_wal` shows about the history file of one timeline. In the methods, `first` is the first timeline whose ID
/// pgctl chose.
struct LocalHistoryFile {
    timeline: TimelineId,
    exists: bool,
    was_queued: bool,
}

impl LocalHistoryFile {
    /// A node that was cloned lacks the older files, so a missing file counts as a skipped ID only if the timeline is
    /// also not an ancestor of the current one.
    fn is_skipped_id(&self, first: TimelineId, current_history: &TimelineHistory) -> bool {
        let is_ancestor = current_history.end_of(self.timeline).is_some();
        !self.exists && self.timeline > first && !is_ancestor
    }

    /// Whether the file exists here, but may never have reached the archive.
    fn is_unconfirmed(&self, first: TimelineId) -> bool {
        self.exists && (self.was_queued || self.timeline > first)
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
        let Some(failures_when_queued) = self.failures_when_queued else {
            return self.advance_unqueued(archiver, now);
        };
        // The archiver has removed the `.ready` file, so it succeeded.
        if !ready {
            return ArchiveStep::Archived;
        }
        let has_failed_since = archiver.failed != failures_when_queued;
        if has_failed_since && archiver.last_failed == Some(timeline) {
            self.record_rejection(archiver, now);
            return ArchiveStep::Withdraw;
        }
        ArchiveStep::Wait
    }

    /// For a file that is not queued: gives up after too many rejections, or else queues it if it is worth a try.
    fn advance_unqueued(&mut self, archiver: ArchiverStats, now: Instant) -> ArchiveStep {
        let archiver_works = self.archiver_works(archiver);
        if archiver_works && self.rejections >= MAX_REJECTIONS {
            return ArchiveStep::AssumeArchived;
        }
        if archiver_works || self.last_rejection.is_some_and(|(at, _)| now >= at + RETRY_IDLE) {
            self.failures_when_queued = Some(archiver.failed);
            return ArchiveStep::Queue;
        }
        ArchiveStep::Wait
    }

    /// A rejection counts against this file only if the archiver works. Otherwise it indicates an outage.
    fn record_rejection(&mut self, archiver: ArchiverStats, now: Instant) {
        if self.archiver_works(archiver) {
            self.rejections += 1;
        }
        self.failures_when_queued = None;
        self.last_rejection = Some((now, archiver.archived));
    }

    /// Whether the archiver has never rejected this file, or has archived another file since it last did.
    fn archiver_works(&self, archiver: ArchiverStats) -> bool {
        self.last_rejection
            .is_none_or(|(_, archived)| archived != archiver.archived)
    }
}

impl WalArchiver<'_> {
    /// On the primary of timeline `current`, removes the mark that an interrupted promotion may have left in the parent's
    /// history file. Then waits until the external archive, if there is one, has a history file for every lower ID.
    /// `first` is the first timeline whose ID pgctl chose.
    ///
    /// # Errors
    ///
    /// Fails if the server stops or does not respond, or if `pg_wal` cannot be written. The call can be repeated.
    pub async fn archive_history_files(self, first: TimelineId, current: TimelineId) -> Result<(), PgError> {
        self.instance
            .run_blocking(move |instance| remove_mark_from_parent(instance.data_dir(), current))
            .await?;
        self.complete_external_archive(first, current).await
    }

    /// Archives the history files below `current` and records the completion, unless no external archive is in use.
    async fn complete_external_archive(self, first: TimelineId, current: TimelineId) -> Result<(), PgError> {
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

    /// Writes the placeholders that the archive may lack, and returns the initial state of every file that it may lack.
    fn prepare_pending_files(
        self,
        first: TimelineId,
        recorded: Option<TimelineId>,
        current: TimelineId,
    ) -> Result<BTreeMap<TimelineId, HistoryFileState>, PgError> {
        let pending = self.withdraw_and_list_pending(first, recorded, current)?;
        let placeholders = pending
            .iter()
            .filter(|(_, reason)| **reason == PendingReason::Placeholder)
            .map(|(timeline, _)| *timeline);
        self.instance.wal_files().write_placeholders(placeholders)?;
        Ok(pending
            .into_keys()
            .map(|timeline| (timeline, HistoryFileState::default()))
            .collect())
    }

    /// Takes the history files below `current` out of the queue, and returns those that the archive may lack. The files
    /// up to timeline `recorded` are known to be archived.
    fn withdraw_and_list_pending(
        self,
        first: TimelineId,
        recorded: Option<TimelineId>,
        current: TimelineId,
    ) -> Result<BTreeMap<TimelineId, PendingReason>, PgError> {
        let data_dir = &self.config.data_dir;
        let history = wal_files::history(data_dir, current)?;
        let mut pending = BTreeMap::new();
        // Timeline 1 has no history file.
        for timeline in (2..current.0).map(TimelineId) {
            // An earlier run may have left a file in the queue that another primary has archived since.
            let was_queued = self.withdraw(timeline)?;
            if recorded.is_some_and(|recorded| timeline <= recorded) {
                continue;
            }
            let file = LocalHistoryFile {
                timeline,
                exists: wal_files::history_path(data_dir, timeline).exists(),
                was_queued,
            };
            if file.is_skipped_id(first, &history) || is_placeholder(data_dir, timeline) {
                pending.insert(timeline, PendingReason::Placeholder);
            } else if file.is_unconfirmed(first) {
                pending.insert(timeline, PendingReason::Unconfirmed);
            }
        }
        Ok(pending)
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
    pub(super) fn wake_archiver(self) {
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
