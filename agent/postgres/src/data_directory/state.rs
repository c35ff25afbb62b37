//! Gives jobs exclusive use of the data directory, and provides access to its control file. A *job* is an operation on
//! the files of a stopped server, such as `initdb`, a rewind or a restore.
//!
//! Invariant: a job can claim the data directory only while neither a server nor another job is using it.

use crate::data_directory::control_file::{self, ControlData};
use crate::data_directory::data_dir;
use crate::processes::proc_table::find_postmaster;
use crate::{DataDirectory, PgError};
use parking_lot::Mutex;
use pg_formats::ControlFile;
use std::sync::Arc;

#[derive(Default)]
pub(crate) struct DataDirState {
    /// The name of the job that has claimed the data directory.
    job: Mutex<Option<&'static str>>,
    /// The error of the most recent job, if it failed. It is included in the server's status.
    last_error: Mutex<Option<String>>,
}

impl DataDirectory<'_> {
    /// Reads the control file without asking the server. Returns `None` if there is no data directory.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::ControlFile`] if it is damaged or has an unknown layout.
    pub fn control_file(self) -> Result<Option<ControlFile>, PgError> {
        Ok(self.control_data()?.map(|control| control.file))
    }

    /// Returns the size of a WAL segment in bytes.
    ///
    /// # Errors
    ///
    /// Fails if the control file cannot be read.
    pub async fn segment_size(self) -> Result<u64, PgError> {
        let read = self
            .instance
            .run_blocking(|instance| instance.data_directory().existing_control());
        Ok(read.await?.segment_size)
    }

    pub(crate) fn control_data(self) -> Result<Option<ControlData>, PgError> {
        control_file::read(&self.config.data_dir)
    }

    /// Reads the control file, and fails if there is no data directory.
    pub(crate) fn existing_control(self) -> Result<ControlData, PgError> {
        self.control_data()?.ok_or_else(|| PgError::Unusable {
            path: self.config.data_dir.clone(),
            why: data_dir::NO_DATA.to_owned(),
        })
    }

    pub(crate) fn last_error(self) -> Option<String> {
        self.state.last_error.lock().clone()
    }

    /// Clears the error of the most recent operation, whose cause is gone.
    pub fn forget_error(self) {
        *self.state.last_error.lock() = None;
    }

    /// Stores the error of a data directory operation for later observations, or clears it on success. Returns
    /// `result`.
    pub(crate) fn record_result<T>(self, result: Result<T, PgError>) -> Result<T, PgError> {
        *self.state.last_error.lock() = result.as_ref().err().map(ToString::to_string);
        result
    }

    /// Returns the name of the job that is using the data directory.
    pub(crate) fn job(self) -> Option<&'static str> {
        *self.state.job.lock()
    }

    /// Claims the data directory for a job, until the claim is dropped. Fails if a server or another job is using it,
    /// or a volume is missing. `action` describes the operation in error messages, and `job` names it while it runs.
    pub(crate) fn claim(self, action: &'static str, job: &'static str) -> Result<DataDirClaim, PgError> {
        if let Some(pid) = self.instance.process().pid() {
            return Err(PgError::StillRunning { action, pid });
        }
        // Also look for a server on this directory that the agent does not track.
        let running = self.instance.target().refresh_dir_id().and_then(find_postmaster);
        if let Some(process) = running {
            return Err(PgError::StillRunning {
                action,
                pid: process.pid,
            });
        }
        self.instance.lifecycle().kill_leftover_processes()?;
        self.require_volumes()?;
        let mut current = self.state.job.lock();
        if let Some(other) = *current {
            return Err(PgError::Busy {
                action,
                job: other.to_owned(),
            });
        }
        *current = Some(job);
        Ok(DataDirClaim {
            state: Arc::clone(self.state),
        })
    }

    /// Clears the cached state after the data directory was replaced.
    pub(crate) fn data_dir_replaced(self) {
        self.instance.wal_files().forget_histories();
        self.instance.conf_state().set_confirmed(None);
        self.instance.target().forget_servers();
        self.instance.target().refresh_dir_id();
    }
}

/// A job's exclusive claim on the data directory. It is released on drop.
pub(crate) struct DataDirClaim {
    state: Arc<DataDirState>,
}

impl Drop for DataDirClaim {
    fn drop(&mut self) {
        *self.state.job.lock() = None;
    }
}
