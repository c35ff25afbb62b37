//! Defines `Instance`, the agent's handle on its local PostgreSQL server, and the state kept between operations.
//!
//! The operations themselves are grouped into small borrowed views, such as `Lifecycle` for starting and stopping. The
//! `components` submodule builds those views from this state.

mod components;

use crate::backup::base_backup::CopyAttempts;
use crate::configuration::certificates::Certificates;
use crate::configuration::conf_state::ConfState;
use crate::configuration::rejected_settings::RejectedSettings;
use crate::configuration::user_settings::StartAttempts;
use crate::data_directory::state::DataDirState;
use crate::processes::account::Account;
use crate::processes::binaries::Binaries;
use crate::processes::cgroup::Cgroup;
use crate::processes::kill_target::KillTarget;
use crate::processes::postmaster::ServerProcess;
use crate::replication::external_slots::ExternalSlots;
use crate::replication::logical_slots::LogicalSlotCopies;
use crate::replication::stream_monitor::StreamMonitor;
use crate::sql::control::ControlSessions;
use crate::sql::observe::ObservationCache;
use crate::sql::roles::Verifiers;
use crate::sql::session::LoginState;
use crate::wal::archive_filter::ArchiveFilter;
use crate::wal::timelines::Timelines;
use crate::{Credentials, InstanceConfig, PgError, TreeKiller};
use parking_lot::Mutex;
use std::fmt;
use std::sync::Arc;
use tokio::sync::watch;

/// One PostgreSQL instance. Cheap to clone; all clones share their state.
#[derive(Clone)]
pub struct Instance {
    inner: Arc<Inner>,
}

struct Inner {
    config: InstanceConfig,
    binaries: Binaries,
    /// The OS user that runs the server.
    account: Account,
    credentials: Mutex<Credentials>,
    /// The server's TLS certificate, if the cluster has a secret.
    certificates: Certificates,
    /// What is needed to find every process of this server in order to kill it.
    target: Arc<KillTarget>,
    /// Tracks the running postmaster, if any.
    process: Arc<ServerProcess>,
    /// The agent's persistent SQL connections to the server.
    control: ControlSessions,
    /// What the agent's SQL logins share: a limit on pending logins, and a fallback database.
    logins: LoginState,
    /// The server configuration that was written last, and the one that is confirmed to be in effect.
    conf_state: ConfState,
    /// Which job, such as a rewind, is using the data directory, and the error of the most recent one.
    data_dir_state: Arc<DataDirState>,
    /// The cached timeline histories, and the highest local timeline when the data diverged.
    timelines: Timelines,
    /// Values that are cached between observations of the server.
    memory: ObservationCache,
    /// The operator's settings that PostgreSQL has rejected.
    rejected: RejectedSettings,
    /// The state of this standby's copies of the primary's logical replication slots.
    slot_copies: LogicalSlotCopies,
    /// The outcomes of recent server starts, used to fall back on the last working settings.
    start_attempts: StartAttempts,
    /// The state of attempts to copy the data directory from another server.
    copy_attempts: CopyAttempts,
    external_slots: ExternalSlots,
    /// The password hashes of the agents' roles.
    verifiers: Verifiers,
    /// What is remembered between observations to find out why a standby is not streaming.
    stream_monitor: StreamMonitor,
    archive_filter: ArchiveFilter,
    /// The server that this one replaces, if this is the new server of a major upgrade.
    old_server: std::sync::OnceLock<crate::OldServer>,
}

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Instance")
            .field("data_dir", &self.inner.config.data_dir)
            .field("version_num", &self.inner.binaries.version_num())
            .finish_non_exhaustive()
    }
}

impl Instance {
    /// Finds the binaries and the server's OS user, and validates the configuration. Does not touch the server or its
    /// data.
    ///
    /// # Errors
    ///
    /// Fails if there are no binaries of a suitable version, if the user is unusable, or if a setting is invalid.
    pub fn open(config: InstanceConfig, credentials: Credentials) -> Result<Instance, PgError> {
        Instance::with_cgroup(config, credentials, |it| {
            Cgroup::prepare(&it.cluster_name, &it.node_name, &it.data_dir)
        })
    }

    /// Like [`Instance::open`], for a process that only runs checks.
    ///
    /// # Errors
    /// As for [`Instance::open`].
    pub fn inspect(config: InstanceConfig, credentials: Credentials) -> Result<Instance, PgError> {
        Instance::with_cgroup(config, credentials, |_| None)
    }

    fn with_cgroup(
        config: InstanceConfig,
        credentials: Credentials,
        cgroup: fn(&InstanceConfig) -> Option<Cgroup>,
    ) -> Result<Instance, PgError> {
        config.check()?;
        let account = Account::resolve(&config)?;
        // `Binaries::find` runs a program as the server's OS user, so the account must be resolved first.
        let binaries = Binaries::find(config.bin_dir.as_deref(), &config.data_dir)?;
        let target = Arc::new(KillTarget::new(
            &config.data_dir,
            cgroup(&config),
            &config.state_dir,
        ));
        Ok(Instance {
            inner: Arc::new(Inner {
                process: Arc::new(ServerProcess::new(Arc::clone(&target))),
                target,
                binaries,
                account,
                credentials: Mutex::new(credentials),
                certificates: Certificates::default(),
                control: ControlSessions::default(),
                logins: LoginState::default(),
                conf_state: ConfState::default(),
                data_dir_state: Arc::default(),
                timelines: Timelines::default(),
                memory: ObservationCache::default(),
                rejected: RejectedSettings::default(),
                slot_copies: LogicalSlotCopies::default(),
                start_attempts: StartAttempts::default(),
                copy_attempts: CopyAttempts::default(),
                external_slots: ExternalSlots::default(),
                verifiers: Verifiers::default(),
                stream_monitor: StreamMonitor::default(),
                archive_filter: ArchiveFilter::default(),
                old_server: std::sync::OnceLock::new(),
                config,
            }),
        })
    }

    /// Returns the binaries' `server_version_num`, such as 150018 or 180006.
    #[must_use]
    pub fn version_num(&self) -> u32 {
        self.inner.binaries.version_num()
    }

    pub(crate) fn verifiers(&self) -> &Verifiers {
        &self.inner.verifiers
    }

    /// Replaces the passwords. They take effect with the next operation that writes the files or the roles.
    pub fn set_credentials(&self, credentials: Credentials) {
        *self.inner.credentials.lock() = credentials;
        // The server's configuration no longer counts as confirmed, so the next reconfiguration reloads it.
        self.inner.conf_state.set_confirmed(None);
    }

    #[must_use]
    pub fn data_dir(&self) -> &std::path::Path {
        &self.inner.config.data_dir
    }

    #[must_use]
    pub fn state_dir(&self) -> &std::path::Path {
        &self.inner.config.state_dir
    }

    /// Returns the user ID and group ID of the server's account.
    #[must_use]
    pub fn server_account(&self) -> (u32, u32) {
        (self.inner.account.uid.as_raw(), self.inner.account.gid.as_raw())
    }

    /// The superuser that the agent connects as.
    #[must_use]
    pub fn superuser(&self) -> &str {
        &self.inner.config.superuser
    }

    /// Returns a receiver for the postmaster's process ID, which becomes `None` as soon as it exits.
    #[must_use]
    pub fn postmaster(&self) -> watch::Receiver<Option<i32>> {
        self.inner.process.subscribe()
    }

    /// Returns a handle that can kill every process of this instance.
    #[must_use]
    pub fn killer(&self) -> TreeKiller {
        TreeKiller::new(Arc::clone(&self.inner.target))
    }

    /// Makes this the new server of a major upgrade, which takes its configuration from `old`. Only the first call
    /// counts.
    pub fn set_old_server(&self, old: crate::OldServer) {
        self.inner.old_server.get_or_init(|| old);
    }

    pub(crate) fn old_server(&self) -> Option<&crate::OldServer> {
        self.inner.old_server.get()
    }

    pub(crate) fn config(&self) -> &InstanceConfig {
        &self.inner.config
    }

    pub(crate) fn binaries(&self) -> &Binaries {
        &self.inner.binaries
    }

    pub(crate) fn major(&self) -> u32 {
        self.inner.binaries.major()
    }

    pub(crate) fn account(&self) -> &Account {
        &self.inner.account
    }

    pub(crate) fn credentials(&self) -> Credentials {
        self.inner.credentials.lock().clone()
    }

    pub(crate) fn target(&self) -> &Arc<KillTarget> {
        &self.inner.target
    }

    pub(crate) fn process(&self) -> &Arc<ServerProcess> {
        &self.inner.process
    }

    /// Runs `work`, which may block on file I/O, on Tokio's blocking thread pool.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Instance) -> Result<T, PgError> + Send + 'static,
    ) -> Result<T, PgError> {
        let instance = self.clone();
        let task = tokio::task::spawn_blocking(move || work(&instance));
        task.await.map_err(|error| PgError::Process {
            action: "access the data directory".to_owned(),
            source: std::io::Error::other(error),
        })?
    }

    pub(crate) fn conf_state(&self) -> &ConfState {
        &self.inner.conf_state
    }

    pub(crate) fn control(&self) -> &ControlSessions {
        &self.inner.control
    }

    pub(crate) fn memory(&self) -> &ObservationCache {
        &self.inner.memory
    }

    pub(crate) fn slot_copies(&self) -> &LogicalSlotCopies {
        &self.inner.slot_copies
    }
}
