//! Implements [`BackupSource`] for the local server. Through that trait, the code that writes backups to a repository
//! reads the server's state, starts a base backup, and has WAL archived. Every failure is reported as one that can be
//! retried.

use crate::backup::backup_session::ServerBackup;
use crate::configuration::conf_text::sql_literal;
use crate::processes::postmaster::set_oom_score;
use crate::sql::session::Session;
use crate::{Backups, Instance, PgError};
use agent_ports::{BackupSession, BackupSource, PortError, RequiredFiles, SourceFacts};
use futures::future::BoxFuture;
use pg_client::FromText;
use pg_formats::{ControlState, Lsn, SystemId, TimelineHistory, TimelineId};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::time::{Duration, Instant};

const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the same file may be the oldest one that waits to be archived.
const ARCHIVE_STALL_TIMEOUT: Duration = Duration::from_secs(20);
/// Used to run programs at idle I/O priority.
const IONICE: &str = "/usr/bin/ionice";

impl Backups<'_> {
    async fn source_facts(self) -> Result<SourceFacts, PgError> {
        let control = self.instance.data_directory().existing_control()?;
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let action = "read the server's WAL position";
        let sql = "SELECT pg_is_in_recovery() AS is_standby, \
                   current_setting('recovery_min_apply_delay') <> '0' AS is_delayed, \
                   CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_flush_lsn() \
                   END AS wal_end";
        let row = session.rows(action, sql, SQL_TIMEOUT).await?.one()?;
        // Detect a tablespace that was created since the last checkpoint. `pg_tblspc` is modified whenever a link is
        // added. The two timestamps may come from different clocks, hence the margin of one minute.
        let new_tablespaces = "SELECT EXISTS (SELECT FROM pg_tablespace WHERE pg_tablespace_location(oid) <> '') \
                     AND (pg_stat_file('pg_tblspc')).modification > checkpoint_time - interval '1 minute' \
                     FROM pg_control_checkpoint()";
        let new_tablespaces = session
            .value("check for new tablespaces", new_tablespaces, SQL_TIMEOUT)
            .await?;
        Ok(SourceFacts {
            new_tablespaces,
            system_id: control.file.system_id,
            segment_bytes: control.segment_size,
            checksums: control.file.checksums,
            min_recovery: control.file.min_recovery,
            server_version: self.instance.version_num(),
            standby: row.get("is_standby")?,
            position: row.get("wal_end")?,
            is_delayed: row.get("is_delayed")?,
        })
    }

    /// Returns the single value of `sql`, from a new session.
    async fn query<T: FromText>(self, action: &'static str, sql: &str) -> Result<T, PgError> {
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        session.value(action, sql, SQL_TIMEOUT).await
    }

    /// Returns whether the server archives WAL with pgctl's command. This checks the values in effect, which differ
    /// from the agent's until a restart, or after `ALTER SYSTEM`.
    async fn archives_wal(self) -> Result<bool, PgError> {
        let Some(commands) = &self.config.wal_commands else {
            return Ok(false);
        };
        // `push` is the `archive_command`, which runs the helper `pgctl-wal`. Ignore its directory: after an upgrade
        // that moved the programs, the server runs the previous copy until the next reload, and that copy reaches this
        // agent through the same socket.
        let push = commands.push.as_str();
        let push = push.find("/pgctl-wal").map_or(push, |at| &push[at..]);
        let sql = format!(
            "SELECT current_setting('archive_mode') IN ('always', CASE WHEN pg_is_in_recovery() THEN '' ELSE 'on' END) \
             AND strpos(current_setting('archive_command'), {}) > 0 \
             AND coalesce(current_setting('archive_library', true), '') = ''",
            sql_literal(push)
        );
        self.query("check whether WAL is archived", &sql).await
    }

    /// Names the relation and database of a data file such as `base/5/16384.1`, for a message about damaged pages.
    async fn relation_of_file(self, file: &str) -> Option<String> {
        let parts: Vec<&str> = file.split('/').collect();
        let number = |text: &str| text.split(['.', '_']).next()?.parse::<u32>().ok();
        let (tablespace, database, filenode) = match parts.as_slice() {
            ["base", database, filenode] => (0, number(database)?, number(filenode)?),
            ["pg_tblspc", tablespace, _, database, filenode] => {
                (number(tablespace)?, number(database)?, number(filenode)?)
            }
            _ => return None,
        };
        let action = "identify a damaged relation";
        let name = format!("SELECT datname FROM pg_database WHERE oid = {database}");
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await.ok()?;
        let database = session
            .optional_value::<String>(action, &name, SQL_TIMEOUT)
            .await
            .ok()??;
        let relation = format!("SELECT pg_filenode_relation({tablespace}, {filenode})");
        let session = self
            .instance
            .sessions()
            .session_in(&database, SQL_TIMEOUT)
            .await
            .ok()?;
        let relation = session
            .optional_value::<String>(action, &relation, SQL_TIMEOUT)
            .await
            .ok()??;
        Some(format!("relation \"{relation}\" in database \"{database}\""))
    }

    /// Switches to a new WAL segment, and waits until the earlier ones are archived. With `commit`, first commits an
    /// empty transaction.
    async fn archive_current_wal(self, commit: bool) -> Result<(), PgError> {
        // Recovery to a time ends at the first later commit, which an idle database would not have.
        const COMMIT: &str =
            "BEGIN READ WRITE; SET LOCAL synchronous_commit = local; SELECT pg_current_xact_id(); COMMIT";
        let action = "archive the current WAL";
        if !self.archives_wal().await? {
            return Err(PgError::unexpected(action, "the server does not archive WAL"));
        }
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        if commit {
            session.execute(action, COMMIT, SQL_TIMEOUT).await?;
        }
        // If another session has switched first, this is the start of a segment, so step back one byte.
        let end = Lsn(self.switch_segment().await?.0.saturating_sub(1));
        wait_until_archived(&session, action, end).await
    }

    async fn switch_segment(self) -> Result<Lsn, PgError> {
        // `pg_switch_wal` does nothing in an empty segment. Write a record if the archiver has failed, so that a new
        // segment makes it try again now instead of in a minute.
        const WAKE_ARCHIVER: &str = "SELECT (SELECT pg_create_restore_point('pgctl_archive_retry') FROM pg_stat_archiver \
                                     WHERE last_failed_time > coalesce(last_archived_time, '-infinity'))";
        let action = "switch to a new WAL segment";
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        session.execute(action, WAKE_ARCHIVER, SQL_TIMEOUT).await?;
        session.value(action, "SELECT pg_switch_wal()", SQL_TIMEOUT).await
    }
}

/// Waits until the segment that contains `end`, and every earlier file, is archived.
async fn wait_until_archived(session: &Session, action: &'static str, end: Lsn) -> Result<(), PgError> {
    let waiting = format!(
        "SELECT min(name) FROM pg_ls_archive_statusdir() WHERE name <= pg_walfile_name('{end}') || '.ready' \
         COLLATE \"C\" AND name LIKE '%.ready'"
    );
    // A backlog may take any time, as long as its oldest file keeps changing.
    let (mut oldest, mut since) = (String::new(), Instant::now());
    while let Some(name) = session
        .optional_value::<String>(action, &waiting, SQL_TIMEOUT)
        .await?
    {
        if name != oldest {
            (oldest, since) = (name, Instant::now());
        } else if since.elapsed() > ARCHIVE_STALL_TIMEOUT {
            let file = name.trim_end_matches(".ready");
            return Err(PgError::Deadline {
                action,
                after: ARCHIVE_STALL_TIMEOUT,
                why: format!("file \"{file}\" is still waiting; see \"pgctl wal status\""),
            });
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

impl BackupSource for Instance {
    fn superuser(&self) -> &str {
        &self.config().superuser
    }

    fn facts(&self) -> BoxFuture<'_, Result<SourceFacts, PortError>> {
        Box::pin(async move { self.backups().source_facts().await.map_err(PortError::retry) })
    }

    fn is_archiving(&self) -> BoxFuture<'_, Result<bool, PortError>> {
        Box::pin(async move { self.backups().archives_wal().await.map_err(PortError::retry) })
    }

    /// Returns the segment with the redo position of a standby's last restartpoint, if that is older than the server's
    /// start.
    fn segment_before_start(&self) -> BoxFuture<'_, Result<Option<String>, PortError>> {
        const SQL: &str = "SELECT CASE WHEN pg_is_in_recovery() AND checkpoint_time <= pg_postmaster_start_time() \
                           THEN redo_wal_file END FROM pg_control_checkpoint()";
        Box::pin(async move {
            let segment = self
                .backups()
                .query::<Option<String>>("find the last restartpoint", SQL)
                .await;
            segment.map_err(PortError::retry)
        })
    }

    fn start_backup(&self) -> BoxFuture<'_, Result<Box<dyn BackupSession>, PortError>> {
        Box::pin(async move {
            let session = self
                .sessions()
                .session(&[], SQL_TIMEOUT)
                .await
                .map_err(PortError::retry)?;
            let backup = ServerBackup::start(session).await.map_err(PortError::retry)?;
            Ok(Box::new(backup) as Box<dyn BackupSession>)
        })
    }

    fn database_oids(&self) -> BoxFuture<'_, Result<Vec<u32>, PortError>> {
        Box::pin(async move { self.backups().database_oids().await.map_err(PortError::retry) })
    }

    fn required_files(&self) -> BoxFuture<'_, Result<RequiredFiles, PortError>> {
        Box::pin(async move { self.backups().required_files().await.map_err(PortError::retry) })
    }

    fn archive_current_wal(&self, commit: bool) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move {
            self.backups()
                .archive_current_wal(commit)
                .await
                .map_err(PortError::retry)
        })
    }

    fn switch_wal(&self) -> BoxFuture<'_, Result<Lsn, PortError>> {
        Box::pin(async move { self.backups().switch_segment().await.map_err(PortError::retry) })
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move { self.checkpoints().checkpoint().await.map_err(PortError::retry) })
    }

    fn history_of(&self, timeline: TimelineId) -> Option<TimelineHistory> {
        self.wal_files().history(timeline).ok()
    }

    /// Returns the system identifier, and whether the server is stopped or stopping.
    fn identity(&self) -> Option<(SystemId, bool)> {
        let control = self.data_directory().control_data().ok().flatten()?;
        let stopping = matches!(
            control.file.state,
            ControlState::ShutDown | ControlState::ShutDownInRecovery | ControlState::ShuttingDown
        );
        Some((control.file.system_id, stopping))
    }

    #[allow(unsafe_code)]
    fn low_priority_command(&self, program: &str) -> std::process::Command {
        let path = self.binaries().program(program);
        let mut command = self.programs().launch(Path::new("nice"), &path, |command| {
            // SAFETY: between fork and exec this makes system calls on constants, and allocates nothing.
            unsafe {
                command.pre_exec(|| {
                    // Make the OOM killer choose a restore drill (a test restore) or a dump before the production
                    // server.
                    set_oom_score(c"1000");
                    Ok(())
                });
            }
        });
        command.args(["-n", "19"]);
        if Path::new(IONICE).exists() {
            command.args([IONICE, "-c", "3"]);
        }
        command.arg(path);
        command
    }

    fn relation_of<'a>(&'a self, file: &'a str) -> BoxFuture<'a, Option<String>> {
        Box::pin(self.backups().relation_of_file(file))
    }

    fn segment_bytes(&self) -> Option<u64> {
        Some(self.data_directory().control_data().ok().flatten()?.segment_size)
    }
}
