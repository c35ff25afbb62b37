//! Starts and stops a base backup with PostgreSQL's low-level functions. The backup belongs to one session, so the
//! server aborts it when that session ends, and a restart of the server cannot go unnoticed.

use crate::{NO_TIMEOUT, PgError, Session};
use agent_ports::{BackupSession, BackupStarted, BackupStopped, PortError};
use futures::future::BoxFuture;
use pg_client::{Row, RowError};
use pg_formats::page::PageCheck;
use pg_formats::{Lsn, TimelineHistory, TimelineId};
use std::ops::Range;
use std::time::Duration;

const START: &str = "start the base backup";
const STOP: &str = "stop the base backup";
/// The first major version with `pg_backup_start` and `pg_backup_stop`.
const RENAMED_IN: u32 = 15;
/// How often the server is checked while the files are copied.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The alias identifies the backup's session in `pg_stat_activity`.
const CHECK: &str = "SELECT pg_is_in_recovery() AS during_backup";
/// Whether pages and files have the sizes that pgctl's verification assumes, and whether pages have checksums.
const PAGES: &str = "current_setting('block_size') = '8192' AND current_setting('segment_size') = '1GB' \
    AS has_default_sizes, current_setting('data_checksums') = 'on' AS has_checksums";

#[derive(Debug, thiserror::Error)]
#[error("the standby was promoted during the backup")]
struct Promoted;

/// A base backup in progress on the server. No statement has a timeout, because a checkpoint or a stalled disk can
/// delay each of them.
pub struct ServerBackup {
    session: Session,
    major: u32,
    is_standby: bool,
    started: BackupStarted,
}

/// Reads the columns of [`PAGES`].
fn page_check(row: &Row) -> Result<PageCheck, RowError> {
    let has_default_sizes: bool = row.get("has_default_sizes")?;
    let has_checksums: bool = row.get("has_checksums")?;
    Ok(match (has_default_sizes, has_checksums) {
        (false, _) => PageCheck::None,
        (true, false) => PageCheck::Header,
        (true, true) => PageCheck::Checksum,
    })
}

impl ServerBackup {
    /// Starts a backup in a superuser's `session`, with an immediate checkpoint.
    ///
    /// # Errors
    /// Fails if the server refuses the backup or closes the connection.
    pub async fn start(session: Session) -> Result<ServerBackup, PgError> {
        let sql = format!(
            "SELECT current_setting('server_version_num')::int / 10000 AS major, catalog_version_no, \
             pg_is_in_recovery() AS is_standby, {PAGES} FROM pg_control_system()"
        );
        let server = session.rows(START, &sql, NO_TIMEOUT).await?.one()?;
        let major: u32 = server.get("major")?;
        let catalog_version: u32 = server.get("catalog_version_no")?;
        let is_standby: bool = server.get("is_standby")?;
        if is_standby {
            // A function call holds a snapshot, which can delay replay. `CHECKPOINT` holds none, so let it do the work.
            session.execute(START, "CHECKPOINT", NO_TIMEOUT).await?;
        }
        let sql = match major >= RENAMED_IN {
            true => "SELECT pg_backup_start('pgctl', true)",
            // The last argument selects a non-exclusive backup.
            false => "SELECT pg_start_backup('pgctl', true, false)",
        };
        let started = BackupStarted {
            lsn: session.value(START, sql, NO_TIMEOUT).await?,
            tablespace_dir: format!("PG_{major}_{catalog_version}"),
            page_check: page_check(&server)?,
        };
        Ok(ServerBackup {
            session,
            major,
            is_standby,
            started,
        })
    }

    async fn stop_backup(&self) -> Result<BackupStopped, PgError> {
        // The last argument turns off the wait for the archiver.
        let function = match self.major >= RENAMED_IN {
            true => "pg_backup_stop(false)",
            false => "pg_stop_backup(false, false)",
        };
        let sql = format!("SELECT lsn, labelfile, {PAGES} FROM {function}");
        let stopped = self.session.rows(STOP, &sql, NO_TIMEOUT).await?.one()?;
        let wal = self.started.lsn..stopped.get::<Lsn>("lsn")?;
        let label: String = stopped.get("labelfile")?;
        let first = label
            .lines()
            .find_map(|line| line.strip_prefix("START TIMELINE: ")?.parse().ok());
        let first =
            TimelineId(first.ok_or_else(|| PgError::unexpected(STOP, "the label names no timeline"))?);
        // A primary keeps its timeline, but a standby may have followed a promotion.
        let mut history = TimelineHistory::new(first, Vec::new());
        if self.is_standby {
            let sql = "SELECT min_recovery_end_timeline FROM pg_control_recovery()";
            match self.session.value::<TimelineId>(STOP, sql, NO_TIMEOUT).await? {
                last if last == first => {}
                // The end of recovery clears the field.
                TimelineId(0) => return Err(PgError::unexpected(STOP, Promoted)),
                last => history = self.history(last).await?,
            }
        }
        let unrelated = || {
            PgError::unexpected(
                STOP,
                format!("the server's history does not contain timeline {first}"),
            )
        };
        Ok(BackupStopped {
            wal: split_by_timeline(first, wal, &history).ok_or_else(unrelated)?,
            label,
            page_check: page_check(&stopped)?,
        })
    }

    async fn history(&self, timeline: TimelineId) -> Result<TimelineHistory, PgError> {
        let path = format!("pg_wal/{:08X}.history", timeline.0);
        let sql = format!("SELECT pg_read_file('{path}')");
        let content: String = self.session.value(STOP, &sql, NO_TIMEOUT).await?;
        TimelineHistory::parse(timeline, &content)
            .ok_or_else(|| PgError::unexpected(STOP, format!("invalid file \"{path}\"")))
    }
}

/// Divides `wal`, which starts on timeline `first`, among the timelines of `history`. Returns `None` if it does not
/// start in that history.
fn split_by_timeline(
    first: TimelineId,
    wal: Range<Lsn>,
    history: &TimelineHistory,
) -> Option<Vec<(TimelineId, Range<Lsn>)>> {
    let ends = history
        .switches
        .iter()
        .map(|switch| (switch.timeline, switch.end));
    let ends = ends
        .chain([(history.timeline, wal.end)])
        .skip_while(|(timeline, _)| *timeline != first);
    let (mut ranges, mut start) = (Vec::new(), wal.start);
    for (timeline, end) in ends {
        if end < start {
            return None;
        }
        ranges.push((timeline, start..end.min(wal.end)));
        if wal.end <= end {
            return Some(ranges);
        }
        start = end;
    }
    None
}

impl BackupSession for ServerBackup {
    fn started(&self) -> &BackupStarted {
        &self.started
    }

    fn failure(&self) -> BoxFuture<'_, PortError> {
        Box::pin(async move {
            loop {
                tokio::time::sleep(CHECK_INTERVAL).await;
                let action = "check the server during the base backup";
                match self.session.value::<bool>(action, CHECK, NO_TIMEOUT).await {
                    Ok(false) if self.is_standby => {
                        return PortError::retry(Promoted);
                    }
                    Err(error) if self.session.is_closed() => return PortError::retry(error),
                    // A canceled statement does not end the backup.
                    Ok(_) | Err(_) => {}
                }
            }
        })
    }

    fn stop(&self) -> BoxFuture<'_, Result<BackupStopped, PortError>> {
        Box::pin(async move { self.stop_backup().await.map_err(PortError::retry) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backup_ends_on_the_timeline_that_contains_its_last_record() {
        // Timeline 1 ends at 0x100, and timeline 3 at 0x200.
        let history =
            TimelineHistory::parse(TimelineId(5), "1\t0/100\tx\n3\t0/200\tx\n").expect("a valid history");
        let split = |first, start, stop| {
            let ranges = split_by_timeline(TimelineId(first), Lsn(start)..Lsn(stop), &history)?;
            Some(Vec::from_iter(
                ranges
                    .into_iter()
                    .map(|(timeline, wal)| (timeline.0, wal.start.0, wal.end.0)),
            ))
        };
        assert_eq!(split(5, 0x210, 0x300), Some(vec![(5, 0x210, 0x300)]));
        assert_eq!(split(1, 0x10, 0x100), Some(vec![(1, 0x10, 0x100)]));
        assert_eq!(
            split(3, 0x110, 0x208),
            Some(vec![(3, 0x110, 0x200), (5, 0x200, 0x208)])
        );
        assert_eq!(
            split(1, 0x10, 0x180),
            Some(vec![(1, 0x10, 0x100), (3, 0x100, 0x180)])
        );
        assert_eq!(split(2, 0x110, 0x300), None, "another timeline");
        assert_eq!(split(1, 0x110, 0x300), None, "a start after the fork");
    }
}
