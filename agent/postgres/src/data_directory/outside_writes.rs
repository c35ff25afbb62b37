//! Detects *outside writes*: commits that a server may have acknowledged while it ran as a primary outside the agent's
//! control, for example after a manual `pg_ctl start`. The cluster may lack those commits.
//!
//! Each postmaster rewrites `postmaster.opts`. While the agent controls a server, it records the modification time of
//! that file as the *known start*, so a newer file shows a start by another program. The next start would erase this
//! evidence, so it is first converted into a marker file.

use super::control_file::ControlData;
use super::durable_file;
use crate::configuration::conf::settings_in;
use crate::{DataDirectory, PgError};
use pg_formats::ControlState;
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

/// The marker file, relative to the data directory. Base backups and `pg_rewind` omit a file with the prefix
/// `pgsql_tmp` below the top level.
const MARKER: &str = "base/pgsql_tmp.pgctl-outside-writes";
/// The file with the known start, in the agent's state directory. The agent removes it before it starts a server, and
/// writes it again once that server responds.
const KNOWN_START: &str = "known-start";

impl DataDirectory<'_> {
    fn options_file(self) -> PathBuf {
        self.config.data_dir.join("postmaster.opts")
    }

    /// Returns when the last postmaster started, in nanoseconds.
    fn last_start(self) -> Option<u128> {
        let modified = std::fs::metadata(self.options_file()).and_then(|it| it.modified());
        Some(modified.ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos())
    }

    fn was_started_by_another_program(self) -> bool {
        let Ok(options) = os_account::read_to_string(self.options_file()) else {
            return false;
        };
        // `-b` is the binary upgrade mode of `pg_upgrade`, which accepts no clients.
        if options.contains("\"-b\"") {
            return false;
        }
        let known = std::fs::read_to_string(self.config.state_dir.join(KNOWN_START));
        match known.ok().and_then(|text| text.parse::<u128>().ok()) {
            Some(known) => self.last_start() > Some(known),
            None => {
                // Without a known start, rely on the command line: the agent always passes this `config_file`.
                let main_file = self.config.data_dir.join("postgresql.conf");
                !options.contains(&format!("\"config_file={}\"", main_file.display()))
            }
        }
    }

    /// Returns whether the data directory may have outside writes. `stopped` is the control file if no server is
    /// running.
    pub(crate) fn has_outside_writes(self, stopped: Option<&ControlData>) -> bool {
        if self.config.data_dir.join(MARKER).exists() {
            return true;
        }
        let was_primary = stopped.is_some_and(|control| {
            matches!(
                control.file.state,
                ControlState::InProduction | ControlState::ShuttingDown | ControlState::ShutDown
            )
        });
        was_primary && (self.was_started_by_another_program() || self.has_cleared_standby_names())
    }

    /// Returns whether `ALTER SYSTEM` has emptied `synchronous_standby_names`. A standby that was promoted manually
    /// then acknowledges commits.
    fn has_cleared_standby_names(self) -> bool {
        let altered = settings_in(&self.config.data_dir.join("postgresql.auto.conf"));
        altered
            .get("synchronous_standby_names")
            .is_some_and(|names| names.trim().is_empty())
    }

    pub(crate) fn mark_outside_writes(self) -> Result<(), PgError> {
        durable_file::replace(&self.config.data_dir.join(MARKER), "", 0o600).map(drop)
    }

    /// Creates the marker for a server that was promoted although the cluster had not chosen it, if any of its
    /// configuration files may have let it acknowledge commits without a standby.
    pub(crate) fn mark_writes_of_manual_promotion(self) -> Result<(), PgError> {
        let acknowledges = |line: pg_conf_files::SettingLine| match line.name.as_str() {
            "synchronous_standby_names" => line.value.trim().is_empty(),
            "synchronous_commit" => !["on", "remote_apply"].contains(&line.value.as_str()),
            _ => false,
        };
        match pg_conf_files::server_lines(&self.config.data_dir)
            .into_iter()
            .any(acknowledges)
        {
            true => self.mark_outside_writes(),
            false => Ok(()),
        }
    }

    /// Creates the marker if the last start may have caused outside writes. Call this before starting the server.
    pub(crate) fn keep_evidence_of_outside_writes(self) -> Result<(), PgError> {
        match self.has_outside_writes(Some(&self.existing_control()?)) {
            true => self.mark_outside_writes(),
            false => Ok(()),
        }
    }

    /// Removes the known start, which the agent is about to supersede. This needs no fsync, because recording the new
    /// server's identity flushes the state directory.
    pub(crate) fn forget_known_start(self) -> Result<(), PgError> {
        let path = self.config.state_dir.join(KNOWN_START);
        match std::fs::remove_file(&path) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(PgError::file("remove", &path)(error))
            }
            _ => Ok(()),
        }
    }

    /// Records that the agent controls the running server, and that the cluster has all its commits.
    /// `had_outside_writes` is from the observation that showed this.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub async fn record_control(self, had_outside_writes: bool) -> Result<(), PgError> {
        let record = move |instance: &crate::Instance| {
            if let Some(start) = instance.data_directory().last_start() {
                let path = instance.state_dir().join(KNOWN_START);
                agent_ports::durable::replace(&path, start.to_string().as_bytes())
                    .map_err(PgError::file("write", &path))?;
            }
            remove_observed_marker(instance.data_dir(), had_outside_writes)
        };
        self.instance.run_blocking(record).await
    }
}

/// Removes the marker, unless it was created after the observation, for a manual promotion since then.
fn remove_observed_marker(data_dir: &Path, was_observed: bool) -> Result<(), PgError> {
    let marker = data_dir.join(MARKER);
    match was_observed && marker.exists() {
        true => durable_file::remove(&marker),
        false => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_marker_that_is_newer_than_the_observation_is_kept() {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let marker = dir.path().join(MARKER);
        std::fs::create_dir(dir.path().join("base")).expect("created");
        std::fs::write(&marker, "").expect("written");
        remove_observed_marker(dir.path(), false).expect("kept");
        assert!(marker.exists());
        remove_observed_marker(dir.path(), true).expect("removed");
        assert!(!marker.exists());
    }
}
