//! [`Instance`], the handle to one PostgreSQL server, and the state that it keeps between operations.

use crate::configuration::certificates::Certificates;
use crate::configuration::rejected_settings::RejectedSettings;
use crate::configuration::user_settings::StartAttempts;
use crate::data_directory::control_file::{self, ControlData};
use crate::processes::account::Account;
use crate::processes::binaries::Binaries;
use crate::processes::cgroup::Cgroup;
use crate::processes::kill_target::KillTarget;
use crate::processes::postmaster::ServerProcess;
use crate::processes::proc_table::{Process, find_postmaster};
use crate::replication::logical_slots::LogicalSlotCopies;
use crate::sql::control::ControlSessions;
use crate::sql::observe::ObservationCache;
use crate::{Credentials, InstanceConfig, PgError, ServerConf, TreeKiller, data_directory::data_dir};
use agent_core::pg::{ControlFile, TimelineHistory, TimelineId};
use nix::sys::signal::Signal;
use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tokio::sync::watch;

/// One PostgreSQL instance. Cheap to clone; all clones share their state.
#[derive(Clone)]
pub struct Instance {
    inner: Arc<Inner>,
}

struct Inner {
    config: InstanceConfig,
    binaries: Binaries,
    account: Account,
    credentials: Mutex<Credentials>,
    certificates: Certificates,
    target: Arc<KillTarget>,
    process: Arc<ServerProcess>,
    control: ControlSessions,
    /// The configuration that was written last.
    last_conf: Mutex<Option<ServerConf>>,
    confirmed: Mutex<Option<ConfirmedConf>>,
    /// The name of the job that has claimed the data directory.
    job: Mutex<Option<&'static str>>,
    last_error: Mutex<Option<String>>,
    histories: Mutex<BTreeMap<TimelineId, TimelineHistory>>,
    /// The highest local timeline when the data diverged. A rewind removes its history file, but another standby may
    /// have followed it.
    diverged_timeline: AtomicU32,
    /// Values that are cached between observations of the server.
    memory: ObservationCache,
    /// The operator's settings that PostgreSQL has rejected.
    rejected: RejectedSettings,
    slot_copies: LogicalSlotCopies,
    start_attempts: StartAttempts,
    last_copy_was_damaged: AtomicBool,
    refused_resumes: AtomicU32,
    old_server: std::sync::OnceLock<crate::OldServer>,
}

/// The configuration that a running server was confirmed to have in effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfirmedConf {
    pub postmaster: i32,
    pub conf: ServerConf,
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
        config.check()?;
        let account = Account::resolve(&config)?;
        // `Binaries::find` runs a program as the server's OS user, so the account must be resolved first.
        let binaries = Binaries::find(config.bin_dir.as_deref(), &config.data_dir)?;
        let cgroup = Cgroup::prepare(&config.cluster_name, &config.node_name, &config.data_dir);
        let target = Arc::new(KillTarget::new(&config.data_dir, cgroup, &config.state_dir));
        Ok(Instance {
            inner: Arc::new(Inner {
                process: Arc::new(ServerProcess::new(Arc::clone(&target))),
                target,
                binaries,
                account,
                credentials: Mutex::new(credentials),
                certificates: Certificates::default(),
                control: ControlSessions::default(),
                last_conf: Mutex::default(),
                confirmed: Mutex::default(),
                job: Mutex::default(),
                last_error: Mutex::default(),
                histories: Mutex::default(),
                diverged_timeline: AtomicU32::default(),
                memory: ObservationCache::default(),
                rejected: RejectedSettings::default(),
                slot_copies: LogicalSlotCopies::default(),
                start_attempts: StartAttempts::default(),
                last_copy_was_damaged: AtomicBool::default(),
                refused_resumes: AtomicU32::default(),
                old_server: std::sync::OnceLock::new(),
                config,
            }),
        })
    }

    /// Records the highest timeline of diverged data. Until this agent exits, it reports that number during a failover,
    /// so that a later promotion gets a higher timeline. See "Reserved timelines" in `docs/safety.md`.
    pub(crate) fn record_diverged_timeline(&self, newest: Option<TimelineId>) {
        let number = newest.map_or(0, |timeline| timeline.0);
        self.inner.diverged_timeline.fetch_max(number, Ordering::Relaxed);
    }

    pub(crate) fn diverged_timeline(&self) -> Option<TimelineId> {
        let number = self.inner.diverged_timeline.load(Ordering::Relaxed);
        (number > 0).then_some(TimelineId(number))
    }

    /// Returns the binaries' `server_version_num`, such as 150018 or 180006.
    #[must_use]
    pub fn version_num(&self) -> u32 {
        self.inner.binaries.version_num()
    }

    /// Replaces the passwords. They take effect with the next operation that writes the files or the roles.
    pub fn set_credentials(&self, credentials: Credentials) {
        *lock(&self.inner.credentials) = credentials;
        *lock(&self.inner.confirmed) = None;
    }

    /// Reads the control file without asking the server. Returns `None` if there is no data directory.
    ///
    /// # Errors
    ///
    /// Returns [`PgError::ControlFile`] if it is damaged or has an unknown layout.
    pub fn control_file(&self) -> Result<Option<ControlFile>, PgError> {
        Ok(self.control_data()?.map(|control| control.file))
    }

    #[must_use]
    pub fn data_dir(&self) -> &std::path::Path {
        &self.inner.config.data_dir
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

    /// Returns a command that runs `path` as the server's user.
    #[must_use]
    pub fn program_command(&self, path: &std::path::Path) -> std::process::Command {
        self.inner.account.command(path, |_| {})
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

    /// Makes this the new server of a major upgrade, which takes its configuration from `old`. Only the first call counts.
    pub fn set_old_server(&self, old: crate::OldServer) {
        self.inner.old_server.get_or_init(|| old);
    }

    pub(crate) fn last_copy_was_damaged(&self) -> &AtomicBool {
        &self.inner.last_copy_was_damaged
    }

    /// How many attempts in a row to copy from a source have failed with an error that is likely to recur.
    pub(crate) fn refused_resumes(&self) -> &AtomicU32 {
        &self.inner.refused_resumes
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
        lock(&self.inner.credentials).clone()
    }

    pub(crate) fn target(&self) -> &Arc<KillTarget> {
        &self.inner.target
    }

    pub(crate) fn process(&self) -> &Arc<ServerProcess> {
        &self.inner.process
    }

    pub(crate) fn postmaster_process(&self) -> Option<Process> {
        self.process().pid().and_then(Process::read)
    }

    /// The process IDs of the backends whose clients connected over TCP.
    #[must_use]
    pub fn tcp_backends(&self) -> std::collections::BTreeSet<i32> {
        let postmaster = self.postmaster_process();
        let children = postmaster.iter().flat_map(Process::children);
        // The title of such a backend contains "host(port)".
        let over_tcp = |child: &Process| child.title().contains('(') && !child.is_one_of(&["walsender"]);
        children.filter(over_tcp).map(|child| child.pid).collect()
    }

    /// The postmaster's children.
    pub(crate) fn children(&self) -> Vec<Process> {
        self.postmaster_process()
            .map(|process| process.children())
            .unwrap_or_default()
    }

    /// Signals those of `pids` that are children of the postmaster.
    pub(crate) fn signal_children(&self, pids: &[String], signal: Signal) {
        let processes = pids.iter().filter_map(|pid| Process::read(pid.parse().ok()?));
        for child in processes.filter(|process| Some(process.parent) == self.process().pid()) {
            child.signal(signal);
        }
    }

    pub(crate) fn control(&self) -> &ControlSessions {
        &self.inner.control
    }

    pub(crate) fn memory(&self) -> &ObservationCache {
        &self.inner.memory
    }

    pub(crate) fn rejected(&self) -> &RejectedSettings {
        &self.inner.rejected
    }

    pub(crate) fn certificates(&self) -> &Certificates {
        &self.inner.certificates
    }

    pub(crate) fn slot_copies(&self) -> &LogicalSlotCopies {
        &self.inner.slot_copies
    }

    pub(crate) fn start_attempts(&self) -> &StartAttempts {
        &self.inner.start_attempts
    }

    pub(crate) fn control_data(&self) -> Result<Option<ControlData>, PgError> {
        control_file::read(&self.inner.config.data_dir)
    }

    /// Reads the control file, and fails if there is no data directory.
    pub(crate) fn existing_control(&self) -> Result<ControlData, PgError> {
        self.control_data()?.ok_or_else(|| PgError::Unusable {
            path: self.inner.config.data_dir.clone(),
            why: data_dir::NO_DATA.to_owned(),
        })
    }

    pub(crate) fn last_conf(&self) -> Option<ServerConf> {
        lock(&self.inner.last_conf).clone()
    }

    pub(crate) fn remember_conf(&self, conf: &ServerConf) {
        *lock(&self.inner.last_conf) = Some(conf.clone());
    }

    pub(crate) fn confirmed(&self) -> Option<ConfirmedConf> {
        lock(&self.inner.confirmed).clone()
    }

    pub(crate) fn set_confirmed(&self, confirmed: Option<ConfirmedConf>) {
        *lock(&self.inner.confirmed) = confirmed;
    }

    pub(crate) fn last_error(&self) -> Option<String> {
        lock(&self.inner.last_error).clone()
    }

    /// Stores the error of a data directory operation for later observations, or clears it on success. Returns
    /// `result`.
    pub(crate) fn record_result<T>(&self, result: Result<T, PgError>) -> Result<T, PgError> {
        *lock(&self.inner.last_error) = result.as_ref().err().map(ToString::to_string);
        result
    }

    /// Returns the history of a timeline. It is cached, because a history file never changes.
    pub(crate) fn history(&self, timeline: TimelineId) -> Result<TimelineHistory, PgError> {
        if let Some(cached) = lock(&self.inner.histories).get(&timeline) {
            return Ok(cached.clone());
        }
        let history = crate::wal::wal_files::history(&self.inner.config.data_dir, timeline)?;
        lock(&self.inner.histories).insert(timeline, history.clone());
        Ok(history)
    }

    /// Returns the name of the job that is using the data directory.
    pub(crate) fn job(&self) -> Option<&'static str> {
        *lock(&self.inner.job)
    }

    /// Claims the data directory for a job, until the claim is dropped. Fails if a server or another job is using it.
    /// `action` describes the operation in error messages, and `job` names it while it runs.
    pub(crate) fn claim(&self, action: &'static str, job: &'static str) -> Result<DataDirClaim, PgError> {
        if let Some(pid) = self.process().pid() {
            return Err(PgError::StillRunning { action, pid });
        }
        let running = self.target().refresh_dir_id().and_then(find_postmaster);
        if let Some(process) = running {
            return Err(PgError::StillRunning {
                action,
                pid: process.pid,
            });
        }
        self.kill_leftover_processes()?;
        let mut current = lock(&self.inner.job);
        if let Some(other) = *current {
            return Err(PgError::Busy {
                action,
                job: other.to_owned(),
            });
        }
        *current = Some(job);
        Ok(DataDirClaim {
            instance: self.clone(),
        })
    }

    /// Clears the cached state after the data directory was replaced.
    pub(crate) fn data_dir_replaced(&self) {
        lock(&self.inner.histories).clear();
        self.set_confirmed(None);
        self.target().forget_servers();
        self.target().refresh_dir_id();
    }
}

/// A job's exclusive claim on the data directory. It is released on drop.
pub(crate) struct DataDirClaim {
    instance: Instance,
}

impl Drop for DataDirClaim {
    fn drop(&mut self) {
        *lock(&self.instance.inner.job) = None;
    }
}

/// Locks `mutex`, ignoring poisoning. A panic cannot leave these values inconsistent, because each is replaced in one
/// step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
