//! Provides the accessors through which all operations on the local PostgreSQL server are reached, as in
//! `instance.lifecycle().start(..)`.
//!
//! Each returns a *component*: a `Copy` view that borrows the parts of the `Instance` that it needs, so creating one
//! takes no lock and does no I/O. A component that calls other components also borrows the instance. Component methods
//! take `self` by value, so that their futures borrow only the instance.

use super::Instance;
use crate::{
    Backups, CertificateFiles, Checkpoints, Clients, ConfigFiles, ControlQueries, DataCopy, DataDirectory,
    HealthProbes, Lifecycle, LogicalSlots, Observer, PgUpgrade, Programs, Promotion, Reloader, RemoteServers,
    Rewinder, Roles, ServerLogs, Sessions, Slots, Standby, StreamInspector, Tablespaces, UserSettings,
    WalArchiver, WalFiles,
};

impl Instance {
    /// Starts, adopts and stops the server.
    #[must_use]
    pub fn lifecycle(&self) -> Lifecycle<'_> {
        Lifecycle {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Controls how a standby receives and replays WAL.
    #[must_use]
    pub fn standby(&self) -> Standby<'_> {
        Standby {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Promotes a standby and makes the first commit on the new primary.
    #[must_use]
    pub fn promotion(&self) -> Promotion<'_> {
        Promotion {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Lists and terminates client sessions, and reports whether clients are accepted.
    #[must_use]
    pub fn clients(&self) -> Clients<'_> {
        Clients {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Runs checkpoints and reports the flushed WAL position.
    #[must_use]
    pub fn checkpoints(&self) -> Checkpoints<'_> {
        Checkpoints { instance: self }
    }

    /// Runs PostgreSQL's utility programs as the server's user.
    #[must_use]
    pub fn programs(&self) -> Programs<'_> {
        Programs {
            config: &self.inner.config,
            binaries: &self.inner.binaries,
            account: &self.inner.account,
        }
    }

    /// Finds and reads the server's log files.
    pub(crate) fn server_logs(&self) -> ServerLogs<'_> {
        ServerLogs {
            config: &self.inner.config,
            memory: &self.inner.memory,
        }
    }

    /// Writes, imports and repairs the server's configuration files.
    #[must_use]
    pub fn config_files(&self) -> ConfigFiles<'_> {
        ConfigFiles {
            instance: self,
            config: &self.inner.config,
            rejected: &self.inner.rejected,
        }
    }

    /// Chooses which of the operator's settings apply, and disables those that PostgreSQL rejects.
    #[must_use]
    pub fn user_settings(&self) -> UserSettings<'_> {
        UserSettings {
            instance: self,
            config: &self.inner.config,
            rejected: &self.inner.rejected,
            start_attempts: &self.inner.start_attempts,
        }
    }

    /// Applies a configuration to the running server and confirms that it is in effect.
    #[must_use]
    pub fn reloader(&self) -> Reloader<'_> {
        Reloader {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Stores the server's certificate and the CAs that verify other servers.
    #[must_use]
    pub fn certificate_files(&self) -> CertificateFiles<'_> {
        CertificateFiles {
            config: &self.inner.config,
            certificates: &self.inner.certificates,
            conf_state: &self.inner.conf_state,
        }
    }

    /// Creates, restores and sets aside the data directory, and lets one job at a time use it.
    #[must_use]
    pub fn data_directory(&self) -> DataDirectory<'_> {
        DataDirectory {
            instance: self,
            config: &self.inner.config,
            state: &self.inner.data_dir_state,
        }
    }

    /// Rewinds a diverged data directory with `pg_rewind`.
    #[must_use]
    pub fn rewinder(&self) -> Rewinder<'_> {
        Rewinder {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Stages, installs and sets aside external tablespaces together with their data directory.
    #[must_use]
    pub fn tablespaces(&self) -> Tablespaces<'_> {
        Tablespaces {
            config: &self.inner.config,
            binaries: &self.inner.binaries,
            account: &self.inner.account,
        }
    }

    /// Creates the data directory as a copy of a running server, and resumes an interrupted copy.
    #[must_use]
    pub fn data_copy(&self) -> DataCopy<'_> {
        DataCopy {
            instance: self,
            attempts: &self.inner.copy_attempts,
        }
    }

    /// Reads base backups of this server for a repository.
    pub(crate) fn backups(&self) -> Backups<'_> {
        Backups {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Reads and writes the WAL and the timeline history files in `pg_wal`.
    #[must_use]
    pub fn wal_files(&self) -> WalFiles<'_> {
        WalFiles {
            archive_filter: &self.inner.archive_filter,
            instance: self,
            config: &self.inner.config,
            timelines: &self.inner.timelines,
        }
    }

    /// Archives WAL and history files that the server has not archived, and removes archived WAL.
    #[must_use]
    pub fn wal_archiver(&self) -> WalArchiver<'_> {
        WalArchiver {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Maintains the physical replication slots.
    #[must_use]
    pub fn slots(&self) -> Slots<'_> {
        Slots {
            instance: self,
            config: &self.inner.config,
            external: &self.inner.external_slots,
        }
    }

    /// Maintains a standby's copies of the primary's logical replication slots.
    #[must_use]
    pub fn logical_slots(&self) -> LogicalSlots<'_> {
        LogicalSlots {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Connects to and inspects the servers that this one copies or streams from.
    #[must_use]
    pub fn remote_servers(&self) -> RemoteServers<'_> {
        RemoteServers {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Finds out why a standby is not streaming.
    pub(crate) fn stream_inspector(&self) -> StreamInspector<'_> {
        StreamInspector {
            instance: self,
            config: &self.inner.config,
            monitor: &self.inner.stream_monitor,
        }
    }

    /// Opens SQL sessions with the local server.
    #[must_use]
    pub fn sessions(&self) -> Sessions<'_> {
        Sessions {
            config: &self.inner.config,
            binaries: &self.inner.binaries,
            logins: &self.inner.logins,
        }
    }

    /// Runs statements on the agent's persistent control sessions.
    pub(crate) fn control_queries(&self) -> ControlQueries<'_> {
        ControlQueries { instance: self }
    }

    /// Observes the server and its data directory.
    #[must_use]
    pub fn observer(&self) -> Observer<'_> {
        Observer {
            instance: self,
            config: &self.inner.config,
            memory: &self.inner.memory,
        }
    }

    /// Checks whether the server accepts connections and responds.
    #[must_use]
    pub fn health_probes(&self) -> HealthProbes<'_> {
        HealthProbes { instance: self }
    }

    /// Creates the agents' roles and sets their passwords.
    #[must_use]
    pub fn roles(&self) -> Roles<'_> {
        Roles {
            instance: self,
            config: &self.inner.config,
        }
    }

    /// Rehearses and runs the conversion of the data directory to another major version.
    #[must_use]
    pub fn pg_upgrade(&self) -> PgUpgrade<'_> {
        PgUpgrade {
            instance: self,
            config: &self.inner.config,
        }
    }
}
