//! Runs `pg_rewind`, so that a server with diverged WAL, typically a former primary, can follow the new primary.
//!
//! The *fork* is the last WAL position that both servers share. WAL after it is saved for the operator first. An
//! interrupted `pg_rewind` leaves the data directory inconsistent, so a marker file exists while it runs. If the marker
//! is left behind, the directory is set aside (renamed) and replaced.

mod diverged_wal;
mod pg_wal;
mod prepare;

use crate::configuration::conf::INCLUDE_FILE;
use crate::configuration::conf_text::quote_setting;
use crate::data_directory::durable_file;
use crate::data_directory::fork_point::fork_point;
use crate::processes::program::Program;
use crate::server::lifecycle::STANDBY_SIGNAL;
use crate::{PgError, RewindReport, Rewinder};
use agent_core::view::Upstream;
use pg_formats::Position;
use pg_wal::{Correction, Histories};
use std::path::Path;

/// Describes the operation in error messages.
const ACTION: &str = "rewind the data directory";
/// A marker in the agent's state directory: a rewind may have begun to change files.
const MARKER_FILE: &str = "rewind.unfinished";
/// The message that `pg_rewind` prints just before it changes the first file.
const FIRST_CHANGE_MESSAGE: &str = "need to copy";

impl Rewinder<'_> {
    /// Makes this stopped data directory able to follow the server at `from`. Saves the WAL after the fork in
    /// `<data_dir>.diverged/<UTC time>/`, and runs `pg_rewind`. Changes nothing if the histories have not diverged.
    ///
    /// A server that was not shut down cleanly is first recovered as a standby without an upstream. The source's
    /// control file must be on its new timeline, because `pg_rewind` finds nothing to do until the source's first
    /// checkpoint. Success is proved only when the standby streams afterward.
    ///
    /// # Errors
    ///
    /// Fails if the source is unreachable or belongs to another cluster, or if `pg_rewind` fails. If it had begun to
    /// change files, the data directory is unusable and must be set aside.
    pub async fn rewind(self, from: &Upstream) -> Result<RewindReport, PgError> {
        let result = self.rewind_if_diverged(from).await;
        self.instance.data_directory().record_result(result)
    }

    /// Returns whether an interrupted rewind has left the data directory inconsistent. It is then not started until it
    /// has been replaced.
    #[must_use]
    pub fn half_rewound(self) -> bool {
        interrupted_rewind(&self.config.state_dir).is_some()
    }

    async fn rewind_if_diverged(self, from: &Upstream) -> Result<RewindReport, PgError> {
        self.ensure_cleanly_stopped().await?;
        // Keep servers and other jobs away from the data directory until this function returns.
        let _claim = self.instance.data_directory().claim(ACTION, "rewind")?;
        let control = self.instance.data_directory().existing_control()?;
        let source = self
            .instance
            .remote_servers()
            .inspect_rewind_source(from, control.file.system_id)
            .await?;
        let local_history = self
            .instance
            .wal_files()
            .history(control.file.newest_timeline())?;
        let wal_end = self.end_of_wal(&control)?;
        let fork = fork_point(&local_history, &source.history).ok_or_else(|| PgError::Unrelated {
            path: self.config.data_dir.clone(),
        })?;
        // Without WAL after the fork, the histories have not diverged. Otherwise that WAL is saved, and then rewound.
        if wal_end <= fork.lsn {
            return self.report_unchanged(fork);
        }
        if source.has_checksums != control.file.checksums {
            return Err(PgError::ChecksumsDiffer);
        }
        let histories = Histories {
            local: local_history.clone(),
            source: source.history,
            fork,
        };
        let instance = self.instance.clone();
        let diverged_wal = in_background("copy the diverged WAL", move || {
            instance
                .rewinder()
                .save_diverged_wal(&local_history, fork, wal_end, control.segment_size)
        })
        .await?;
        self.checkpoint_on_own_timeline(&control).await?;
        let has_own_archive = self.config.wal_commands.is_some();
        let correction = Correction::prepare(
            &self.config.data_dir,
            control.segment_size,
            histories,
            has_own_archive,
        )?;
        self.run_pg_rewind(from, correction).await?;
        Ok(RewindReport {
            rewound: true,
            fork,
            diverged_wal: Some(diverged_wal),
        })
    }

    /// Returns the result for a data directory without WAL after `fork`.
    fn report_unchanged(self, fork: Position) -> Result<RewindReport, PgError> {
        // The data is marked as diverged if the server ran as a primary without the cluster's permission. It may have
        // written other WAL at the same positions, which no rewind would undo.
        if let Some(why) = super::data_id::try_read(&self.config.data_dir)?.diverged {
            return Err(PgError::NotRewindable { why });
        }
        Ok(RewindReport {
            rewound: false,
            fork,
            diverged_wal: None,
        })
    }

    /// Runs `pg_rewind` while the marker file exists. The node's own configuration files and certificates (its "node
    /// files") are saved before and put back afterward.
    async fn run_pg_rewind(self, from: &Upstream, correction: Correction) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        self.instance.data_directory().save_node_files(data_dir)?;
        let credentials = self.instance.credentials();
        // This writes files and can fail, so it precedes the marker.
        let source = self.instance.remote_servers().source_conninfo(
            from,
            &credentials.rewind_user,
            Some(&self.instance.sessions().database()),
        )?;
        let marker = self.config.state_dir.join(MARKER_FILE);
        let marker_content = format!("{}\n", data_dir.display());
        durable_file::write_private(&marker, &marker_content)?;
        let program = self.pg_rewind_program(&source, credentials.rewind_password.expose())?;
        // Watch the output for the point from which files are changed. The closure returns whether a line is a progress
        // report, which has the form "DONE/TOTAL kB (PERCENT%) copied".
        let mut began_changing_files = false;
        let result = self
            .instance
            .programs()
            .run(program, |line| {
                began_changing_files |= line.contains(FIRST_CHANGE_MESSAGE);
                line.contains(" kB (")
            })
            .await;
        if let Err(error) = result {
            // After the first change the marker must stay. Before it, the directory is intact and the marker can go.
            if began_changing_files {
                return Err(error);
            }
            durable_file::remove_private(&marker)?;
            self.instance.data_directory().discard_saved_node_files()?;
            return Err(self.blame_source_if_unreachable(from, error).await);
        }
        in_background("correct pg_wal after the rewind", move || correction.apply()).await?;
        // `pg_rewind` has copied the source's configuration files and certificates. Put this node's own back.
        self.instance.data_directory().restore_node_files(data_dir)?;
        durable_file::replace(&data_dir.join(STANDBY_SIGNAL), "", 0o600)?;
        durable_file::remove_private(&marker)?;
        // Clear what the agent has cached about the old contents, such as timeline histories.
        self.instance.data_directory().data_dir_replaced();
        self.instance.data_directory().discard_saved_node_files()
    }

    /// Returns the command that rewinds from the connection string `source`, and configures its `restore_command`.
    fn pg_rewind_program(self, source: &str, password: &str) -> Result<Program, PgError> {
        let mut program = Program::new("pg_rewind")
            .arg("--target-pgdata")
            .arg(&self.config.data_dir)
            .arg(format!("--source-server={source}"))
            .arg("--progress")
            .env("PGPASSWORD", password.to_owned());
        if self.configure_wal_fetching()? {
            program = program.arg("--restore-target-wal");
        }
        Ok(program)
    }

    /// Returns the error of a login to the source if that fails, and otherwise `error`. The message of `pg_rewind` is
    /// in the source's locale, so it cannot be parsed to find out whether the source caused the failure.
    async fn blame_source_if_unreachable(self, from: &Upstream, error: PgError) -> PgError {
        match self.instance.remote_servers().open_source(from).await {
            Ok(_) => error,
            Err(unreachable) => unreachable,
        }
    }

    /// Adds a `restore_command`, if there is one, so that `pg_rewind` can fetch WAL that this server has recycled.
    /// Returns whether it did. `pg_rewind` reads it from the stopped server's configuration, which the next start
    /// rewrites.
    fn configure_wal_fetching(self) -> Result<bool, PgError> {
        let operator_command = self
            .instance
            .user_settings()
            .last_operator_settings()
            .parameters
            .remove("restore_command");
        // Prefer pgctl's own command, in the variant that fails if a file is missing (`exact`), to the operator's.
        let command = match (&self.config.wal_commands, &operator_command) {
            (Some(commands), _) => &commands.exact,
            (None, Some(command)) if !command.trim().is_empty() => command,
            (None, _) => return Ok(false),
        };
        let path = self.config.data_dir.join(INCLUDE_FILE);
        let mut text = os_account::read_to_string(&path).map_err(PgError::file("read", &path))?;
        text.push_str(&format!(
            "# for a rewind\nrestore_command = {}\n",
            quote_setting(command)
        ));
        durable_file::replace(&path, &text, 0o600)?;
        Ok(true)
    }
}

/// Runs file operations that can take long on another thread. `action` describes them in an error message.
async fn in_background<T: Send + 'static>(
    action: &str,
    work: impl FnOnce() -> Result<T, PgError> + Send + 'static,
) -> Result<T, PgError> {
    let result = tokio::task::spawn_blocking(work).await;
    result.map_err(|error| PgError::Process {
        action: action.to_owned(),
        source: std::io::Error::other(error),
    })?
}

/// Returns why the data directory is unusable, if a rewind was interrupted after its first change.
pub(crate) fn interrupted_rewind(state_dir: &Path) -> Option<String> {
    let data_dir = std::fs::read_to_string(state_dir.join(MARKER_FILE)).ok()?;
    Some(format!(
        "a rewind of {} was interrupted and left the data directory inconsistent; it will be set aside \
         and the node reinitialized",
        data_dir.trim()
    ))
}

/// Removes the marker. Call this once the affected data directory has been moved or replaced.
pub(crate) fn clear_rewind_marker(state_dir: &Path) -> Result<(), PgError> {
    durable_file::remove_private(&state_dir.join(MARKER_FILE))
}
