//! Archives WAL and takes backups into the configured repositories.
//!
//! The server runs `pgctl-wal` for each file, which calls this crate over a Unix socket. Every node archives
//! (`archive_mode = always`), so a standby archives any WAL that a lost primary had not archived yet. Usually the
//! primary is faster, and a standby only compares hashes.
//!
//! | Module | Contents |
//! |---|---|
//! | `wal` | Archiving WAL, and fetching it from repositories and other nodes |
//! | `backup`, `dump` | Base backups and logical dumps |
//! | `restore` | Restoring a standby, or the whole cluster in place |
//! | `drill` | Restore drills (test restores) on a temporary server |
//! | `compare` | Comparing a restored backup or a standby with the primary |
//! | `repositories`, `repository_ids` | Opening the repositories; the IDs of those used before |
//! | `cluster_record` | Recording the repositories' IDs in the cluster, and its configuration in them |
//! | `record_secrets` | When that record may contain the cluster secret |
//! | `scheduled_jobs`, `schedule`, `maintenance` | Scheduled jobs, including retention and verification |
//! | `cluster_view`, `report` | The relevant part of the replicated state; this node's report to the cluster |
//! | `repository_health` | The gaps, damage and recoverable period in that report |
//! | `service`, `backup_list` | The gRPC service for `pgctl` |
//!
//! Invariants:
//!
//! * The archive has its own runtime. The node loop, the lease and promotions never wait for it.
//! * A base backup has another runtime, at low priority, and its own connections to the repositories. WAL archiving
//!   never waits for it.
//! * A standby's request for WAL is answered from memory. It gets no WAL while its node is about to be promoted or has
//!   pledged, that is, durably committed to stop supporting the current primary.
//! * A file is reported as archived only if every repository has stored it durably, if the operator's queue limit was
//!   exceeded and that is recorded durably, or if the file is invalid and no recovery needs it.

mod backup;
mod backup_list;
mod cluster_record;
mod cluster_view;
mod compare;
mod differences;
mod disk_space;
mod drill;
mod dump;
mod error;
mod local_server;
mod maintenance;
mod program;
mod record_secrets;
mod report;
mod repositories;
mod repository_health;
mod repository_ids;
mod restore;
mod schedule;
mod scheduled_jobs;
mod service;
mod wal;

pub use backup::backup_runtime::default_workers;
pub use cluster_record::RecordSource;
pub use cluster_view::ArchiveView;
pub use service::ArchiveService;
pub use wal::command::{ProgramError, socket_path, wal_commands};

use agent_core::view::ArchiveReport;
use agent_ports::connections::Connector;
use agent_ports::{BackupSource, Consensus};
use error::OpenError;
use repositories::RepositorySet;
use repository::{IncarnationKey, Repository, RepositoryConfig};
use restore::recovery_wal::RecoveryWalSource;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, watch};
use wal::fetch::Fetcher;
use wal::push::Pusher;

/// Blocking threads for file I/O and compression.
const BLOCKING_THREADS: usize = 6;
/// Extra threads for each directory repository, which a hung file system can block.
const THREADS_PER_DIRECTORY: usize = 5;
/// The maximum number of files sent to other nodes concurrently.
const MAX_PEER_TRANSFERS: usize = 2;

/// The static configuration of the archive.
#[derive(Debug, Clone)]
pub struct ArchiveConfig {
    pub cluster: String,
    /// This node's name.
    pub node: String,
    pub data_dir: PathBuf,
    /// Maps tablespace locations on other nodes to their locations on this node.
    pub tablespace_map: BTreeMap<PathBuf, PathBuf>,
    /// The agent's state directory.
    pub state_dir: PathBuf,
    /// The Unix socket that `pgctl-wal` connects to.
    pub socket: PathBuf,
    /// The user and group IDs of the server.
    pub owner: (u32, u32),
    pub repositories: Vec<RepositoryConfig>,
    /// Opens connections to the other agents.
    pub connector: Connector,
    /// The number of threads that copy a base backup. `None` follows the number of cores.
    pub workers: Option<std::num::NonZeroUsize>,
}

/// The WAL archiving and backup subsystem of this node.
pub struct Archive {
    config: ArchiveConfig,
    /// The local PostgreSQL server.
    source: Arc<dyn BackupSource>,
    /// Stores the server's WAL files in the repositories.
    pusher: Arc<Pusher>,
    /// Fetches WAL files for this node's standby.
    fetcher: Arc<Fetcher>,
    /// Limits concurrent transfers to other nodes, because each file is held in memory.
    peer_transfers: Arc<Semaphore>,
    repository_set: Arc<RepositorySet>,
    /// Returns the current view of the replicated state.
    view: Arc<dyn Fn() -> ArchiveView + Send + Sync>,
    /// The running or most recent base backup of this node.
    backups: backup::backups::BackupTracker,
    /// Allows one parallel dump at a time.
    parallel_dump_lock: tokio::sync::Mutex<()>,
    /// Allows one restore drill at a time.
    drill_lock: Arc<tokio::sync::Mutex<()>>,
    /// Serves WAL to the server during an in-place restore.
    recovering: Arc<RecoveryWalSource>,
    replay_check: restore::replay_check::ReplayCheck,
    /// Publishes the archive's status, which becomes part of this node's report to the cluster.
    reports: watch::Sender<ArchiveReport>,
    searches: report::Searches,
    runtime: ArchiveRuntime,
    /// Runs the searches and the scheduled jobs, whose computation grows with the repository. WAL never waits for them.
    jobs: ArchiveRuntime,
}

/// A separate runtime, so that compression and slow stores cannot starve the rest of the agent.
struct ArchiveRuntime(Option<Runtime>);

impl ArchiveRuntime {
    fn handle(&self) -> Option<&Handle> {
        self.0.as_ref().map(Runtime::handle)
    }
}

impl Drop for ArchiveRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            // A hung store must not prevent the agent from exiting.
            runtime.shutdown_background();
        }
    }
}

impl Archive {
    /// Starts the archive's runtime and serves `pgctl-wal`.
    ///
    /// # Errors
    /// Fails if the runtime cannot be created.
    pub fn start(
        config: ArchiveConfig,
        source: Arc<dyn BackupSource>,
        view: impl Fn() -> ArchiveView + Send + Sync + 'static,
    ) -> std::io::Result<Arc<Archive>> {
        let directories = config.repositories.iter().filter(|it| it.path.is_some()).count();
        let build_runtime = |name| {
            Builder::new_multi_thread()
                .worker_threads(1)
                .max_blocking_threads(BLOCKING_THREADS + THREADS_PER_DIRECTORY * directories)
                .thread_name(name)
                .enable_all()
                .build()
        };
        let (runtime, jobs) = (
            build_runtime("archive")?,
            ArchiveRuntime(Some(build_runtime("archive-jobs")?)),
        );
        let view: Arc<dyn Fn() -> ArchiveView + Send + Sync> = Arc::new(view);
        let drill_lock = Arc::new(tokio::sync::Mutex::new(()));
        remove_leftovers(&runtime, &config, Arc::clone(&drill_lock));
        // Create the components that store and fetch WAL, and serve them on the socket for `pgctl-wal`.
        let repository_set = Arc::new(RepositorySet::new(&config, Arc::clone(&view)));
        let pusher = Arc::new(Pusher::new(
            config.clone(),
            Arc::clone(&source),
            Arc::clone(&repository_set),
            Arc::clone(&view),
        ));
        let fetcher = Arc::new(Fetcher::new(
            config.clone(),
            Arc::clone(&source),
            Arc::clone(&repository_set),
            Arc::clone(&view),
        ));
        let recovering = Arc::new(RecoveryWalSource::new(
            Arc::clone(&repository_set),
            config.data_dir.clone(),
        ));
        runtime.spawn(wal::socket::serve(
            config.socket.clone(),
            config.owner,
            Arc::clone(&pusher),
            Arc::clone(&fetcher),
            Arc::clone(&recovering),
        ));
        Ok(Arc::new(Archive {
            config,
            source,
            pusher,
            fetcher,
            peer_transfers: Arc::new(Semaphore::new(MAX_PEER_TRANSFERS)),
            repository_set,
            view,
            backups: backup::backups::BackupTracker::default(),
            parallel_dump_lock: tokio::sync::Mutex::default(),
            drill_lock,
            replay_check: restore::replay_check::ReplayCheck::default(),
            recovering,
            reports: watch::channel(ArchiveReport::default()).0,
            searches: report::Searches::default(),
            runtime: ArchiveRuntime(Some(runtime)),
            jobs,
        }))
    }

    /// Returns the key under which the repositories store this cluster's backups and WAL: the cluster name and the data
    /// directory's system identifier.
    fn incarnation_key(&self) -> Result<IncarnationKey, OpenError> {
        let identity = self.source.identity();
        let (system_id, _) = identity.ok_or(OpenError::NoIdentity)?;
        Ok(IncarnationKey::new(&self.config.cluster, system_id))
    }

    /// Returns the incarnation and all repositories. Fails if any repository is unavailable.
    async fn all_repositories(&self) -> Result<(IncarnationKey, Vec<Repository>), OpenError> {
        let incarnation = self.incarnation_key()?;
        let repositories = self.repository_set.open_all(&incarnation).await?;
        Ok((incarnation, repositories))
    }

    /// The number of damage reports since the agent started.
    #[must_use]
    pub fn damage_found(&self) -> u64 {
        self.pusher.counters().damaged
    }

    /// Starts the tasks that run scheduled jobs and report on the archive. Call it once. `incarnation` is the sequence
    /// number of the agent's current start, and is unrelated to `IncarnationKey`.
    pub fn start_background_tasks(
        self: &Arc<Self>,
        consensus: &Arc<dyn Consensus>,
        incarnation: u64,
        meters: &agent_runner::Meters,
        records: Arc<dyn RecordSource>,
    ) -> watch::Receiver<ArchiveReport> {
        if let Some((runtime, job_runtime)) = self.runtime.handle().zip(self.jobs.handle()) {
            runtime.spawn(report::report_backlog(Arc::downgrade(self)));
            job_runtime.spawn(report::report_gaps(Arc::downgrade(self)));
            runtime.spawn(cluster_record::run(
                Arc::downgrade(self),
                Arc::clone(consensus),
                records,
            ));
            runtime.spawn(wal::discarded_wal::run(
                Arc::downgrade(self),
                Arc::clone(consensus),
            ));
            runtime.spawn(wal::counters::publish_events(
                Arc::downgrade(self),
                Arc::clone(consensus),
            ));
            let end_reporter =
                restore::recovery_wal::report_unreached_target(Arc::downgrade(self), Arc::clone(consensus));
            runtime.spawn(end_reporter);
            for kind in agent_core::cluster::JobKind::ALL {
                let jobs = scheduled_jobs::JobExecutor {
                    kind,
                    archive: Arc::downgrade(self),
                    consensus: Arc::clone(consensus),
                    incarnation,
                    meters: meters.clone(),
                    last: Default::default(),
                };
                job_runtime.spawn(jobs.run());
            }
        }
        self.reports.subscribe()
    }
}

/// Removes in the background what an agent that was killed during a dump or a drill has left behind.
fn remove_leftovers(runtime: &Runtime, config: &ArchiveConfig, drill_lock: Arc<tokio::sync::Mutex<()>>) {
    let dump_dir = dump::directory_dump::temp_dir_path(config);
    runtime.spawn_blocking(move || match os_account::managed::remove_dir_all(&dump_dir) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            tracing::warn!(%error, folder = %dump_dir.display(), "could not remove leftover temporary dump directory");
        }
        _ => {}
    });
    let drill_dir = drill::temp_server::temp_dir_path(config);
    runtime.spawn_blocking(move || {
        let _guard = drill_lock.blocking_lock();
        if let Err(error) = pg_temp_server::stop_and_remove(&drill_dir) {
            tracing::warn!(
                %error,
                "could not remove the temporary directory of an earlier restore drill"
            );
        }
    });
}
