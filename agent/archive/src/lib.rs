//! WAL and backups into the repositories of the configuration.
//!
//! The server runs `pgctl-wal` for each file; that asks this room over a Unix socket. Every node archives (`archive_mode =
//! always`): what a lost primary had received and not archived is in the `pg_wal` of a standby, and that archives it. As a
//! rule the primary was quicker, and a standby only compares hashes.
//!
//! | file | does |
//! |---|---|
//! | `command` | what the server is told to run |
//! | `socket` | answers `pgctl-wal` |
//! | `push` | one file into every repository, with those that come next looked at ahead |
//! | `rejected_wal` | a file whose content does not match its name |
//! | `fetch` | one file for this node's server, from peers or repositories |
//! | `fetch_policy` | when a standby is helped, and when it is sent back to stream |
//! | `peers`, `local` | WAL from agent to agent; WAL in this node's own `pg_wal` |
//! | `ready` | which files the server waits to have archived, and in which order |
//! | `sight`, `placement` | what of the replicated state counts here; whether WAL lies beyond a fork |
//! | `repositories`, `known_ids` | the repositories, opened when they can be; which ones they were |
//! | `counters`, `discarded_wal` | what was done and what failed; what was let go of because too much waited |
//! | `backups`, `increments` | base backups, one at a time; what an incremental one begins with |
//! | `awaited_wal` | whether the WAL that a finished backup needs can still come |
//! | `dumps`, `dump_folder` | logical dumps; those that several connections write |
//! | `scheduled_jobs` | scheduled work that the cluster has given to this node |
//! | `maintenance` | retention, and reading a share of the repositories |
//! | `drill`, `drill_choice` | a restore into scratch space; which backup, and how far |
//! | `scratch`, `scratch_server` | the server that is thrown away; what it is asked, and its WAL |
//! | `report` | what the cluster is told of all this |
//! | `restores` | a backup for a node that has no data |
//! | `in_place`, `recovering` | the whole cluster goes back in time: the plan and `pgctl`'s orders; WAL for the restored server |
//! | `schedule` | what is due, for `pgctl` |
//! | `service` | all of this for `pgctl` |
//!
//! *Invariant:* nothing here is waited for by the node's loop, the lease or a promotion; it has a runtime of its own.
//! *Invariant:* a standby's question is answered from memory, and never while its node has pledged or is to be promoted.
//! *Invariant:* "archived" is said only when every repository has the file, durably; or when an operator's limit was exceeded
//! and that is known for good; or when the file is invalid and no recovery needs it.

mod awaited_wal;
mod backup_start;
mod backups;
mod command;
mod counters;
mod damaged_pages;
mod discarded_wal;
mod drill;
mod drill_choice;
mod dump_folder;
mod dumps;
mod fetch;
mod fetch_policy;
mod in_place;
mod increments;
mod known_ids;
mod local;
mod maintenance;
mod peers;
mod placement;
mod push;
mod ready;
mod recovering;
mod rejected_wal;
mod report;
mod repositories;
mod restores;
mod schedule;
mod scheduled_jobs;
mod scratch;
mod scratch_server;
mod service;
mod sight;
mod socket;

pub use command::{socket_path, wal_commands};
pub use service::ArchiveService;
pub use sight::Sight;

use agent_core::view::ArchiveReport;
use agent_ports::links::Connector;
use agent_ports::{BackupSource, Consensus};
use fetch::Fetcher;
use push::Pusher;
use recovering::Recovering;
use repositories::Doors;
use repository::{Line, Repository, RepositoryConfig};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, watch};

/// Blocking threads for file I/O and compression.
const THREADS: usize = 6;
/// Extra threads for each directory repository, which a hung file system can block.
const THREADS_FOR_A_DIRECTORY: usize = 5;
/// The maximum number of files sent to other nodes concurrently.
const GIFTS: usize = 2;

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
}

/// The WAL archiving and backup subsystem of this node.
pub struct Archive {
    config: ArchiveConfig,
    source: Arc<dyn BackupSource>,
    pusher: Arc<Pusher>,
    fetcher: Arc<Fetcher>,
    /// Limits concurrent transfers to other nodes, because each file is held in memory.
    gifts: Arc<Semaphore>,
    doors: Arc<Doors>,
    sight: Arc<dyn Fn() -> Sight + Send + Sync>,
    backups: backups::Desk,
    /// Allows one parallel dump at a time.
    dumping: tokio::sync::Mutex<()>,
    /// Allows one restore drill at a time.
    drilling: Arc<tokio::sync::Mutex<()>>,
    recovering: Arc<Recovering>,
    reports: watch::Sender<ArchiveReport>,
    runtime: OwnRuntime,
}

/// A separate runtime, so that compression and slow stores cannot starve the rest of the agent.
struct OwnRuntime(Option<Runtime>);

impl OwnRuntime {
    fn handle(&self) -> Option<&Handle> {
        self.0.as_ref().map(Runtime::handle)
    }
}

impl Drop for OwnRuntime {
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
        sight: impl Fn() -> Sight + Send + Sync + 'static,
    ) -> std::io::Result<Arc<Archive>> {
        let directories = config.repositories.iter().filter(|it| it.path.is_some()).count();
        let runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .max_blocking_threads(THREADS + THREADS_FOR_A_DIRECTORY * directories)
            .thread_name("archive")
            .enable_all()
            .build()?;
        let sight: Arc<dyn Fn() -> Sight + Send + Sync> = Arc::new(sight);
        let drilling = Arc::new(tokio::sync::Mutex::new(()));
        let (left, turn) = (scratch::place(&config), Arc::clone(&drilling));
        let of_dump = dump_folder::place(&config);
        runtime.spawn_blocking(move || match os_account::managed::remove_dir_all(&of_dump) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                tracing::warn!(%error, folder = %of_dump.display(), "could not remove leftover temporary dump directory");
            }
            _ => {}
        });
        runtime.spawn_blocking(move || {
            let _turn = turn.blocking_lock();
            // Clean up after an agent that was killed during a drill.
            if let Err(error) = scratch::clear(&left) {
                tracing::warn!(
                    error,
                    "could not remove the temporary directory of an earlier restore drill"
                );
            }
        });
        let doors = Arc::new(Doors::new(&config, Arc::clone(&sight)));
        let pusher = Arc::new(Pusher::new(
            config.clone(),
            Arc::clone(&source),
            Arc::clone(&doors),
            Arc::clone(&sight),
        ));
        let fetcher = Arc::new(Fetcher::new(
            config.clone(),
            Arc::clone(&source),
            Arc::clone(&doors),
            Arc::clone(&sight),
        ));
        let recovering = Arc::new(Recovering::new(Arc::clone(&doors), config.data_dir.clone()));
        runtime.spawn(socket::serve(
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
            gifts: Arc::new(Semaphore::new(GIFTS)),
            doors,
            sight,
            backups: backups::Desk::default(),
            dumping: tokio::sync::Mutex::default(),
            drilling,
            recovering,
            reports: watch::channel(ArchiveReport::default()).0,
            runtime: OwnRuntime(Some(runtime)),
        }))
    }

    /// Returns the repository incarnation, from the data directory's system identifier.
    fn line(&self) -> Result<Line, String> {
        let identity = self.source.identity();
        let (system_id, _) = identity.ok_or("could not read the data directory")?;
        Ok(Line::new(&self.config.cluster, system_id))
    }

    /// Returns the incarnation and all repositories. Fails if any repository is unavailable.
    async fn all_repositories(&self) -> Result<(Line, Vec<Repository>), String> {
        let line = self.line()?;
        let repositories = self.doors.plain(&line).await;
        repositories
            .map(|repositories| (line, repositories))
            .map_err(|error| error.to_string())
    }

    /// The number of damage reports since the agent started.
    #[must_use]
    pub fn damage_found(&self) -> u64 {
        self.pusher.tally().damaged
    }

    /// Starts the tasks that run scheduled jobs and report on the archive. Call it once. `incarnation` is the number of
    /// this agent start.
    pub fn take_duties(
        self: &Arc<Self>,
        consensus: &Arc<dyn Consensus>,
        incarnation: u64,
        meters: &agent_runner::Meters,
    ) -> watch::Receiver<ArchiveReport> {
        if let Some(runtime) = self.runtime.handle() {
            runtime.spawn(report::run(Arc::downgrade(self)));
            runtime.spawn(discarded_wal::run(Arc::downgrade(self), Arc::clone(consensus)));
            runtime.spawn(counters::tell_of_mending(
                Arc::downgrade(self),
                Arc::clone(consensus),
            ));
            let at_its_end = recovering::tell_of_the_end(Arc::downgrade(self), Arc::clone(consensus));
            runtime.spawn(at_its_end);
            for kind in agent_core::cluster::DutyKind::ALL {
                let jobs = scheduled_jobs::Jobs {
                    kind,
                    archive: Arc::downgrade(self),
                    consensus: Arc::clone(consensus),
                    incarnation,
                    meters: meters.clone(),
                    last: Default::default(),
                };
                runtime.spawn(jobs.run());
            }
        }
        self.reports.subscribe()
    }
}
