//! The helper process of the backup benchmark: runs the agent's archiving and backup code on its own, against a server
//! that no agent manages.
//!
//! It prints `ready` once it has started. It then takes a backup for each line of standard input, and answers with
//! `done` or an error.

use agent_archive::{Archive, ArchiveConfig, ArchiveView};
use agent_ports::{BackupSession, BackupSource, PortError, SourceFacts};
use agent_postgres::{NO_TIMEOUT, ServerBackup, Session};
use anyhow::{Context, Result};
use futures::future::BoxFuture;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{
    BackupIdentity, BackupWriter, CopyOptions, IncarnationKey, Repository, RepositoryConfig, WalRange,
    inventory,
};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::process::Command;

/// The cluster name used in the repository.
pub const CLUSTER: &str = "bench";

#[derive(clap::Args)]
pub struct Args {
    #[arg(long)]
    data: PathBuf,
    /// Directory of the PostgreSQL binaries
    #[arg(long)]
    programs: PathBuf,
    /// Directory of the server's and the archiver's sockets
    #[arg(long)]
    sockets: PathBuf,
    #[arg(long)]
    port: u16,
    #[arg(long)]
    repository: PathBuf,
    #[arg(long)]
    state: PathBuf,
    /// Encrypt the repository with the key in this file
    #[arg(long)]
    key_file: Option<PathBuf>,
}

impl Args {
    fn repository(&self) -> RepositoryConfig {
        RepositoryConfig {
            key_file: self.key_file.clone(),
            ..RepositoryConfig::directory("bench", &self.repository)
        }
    }
}

/// Returns the path of the socket that `pgctl-wal` connects to.
pub fn socket(sockets: &Path) -> PathBuf {
    sockets.join("archiver")
}

pub fn run(args: &Args) -> Result<()> {
    agent_ports::hardening::release_large_allocations();
    let source = Arc::new(UnmanagedServer {
        data: args.data.clone(),
        programs: args.programs.clone(),
        sockets: args.sockets.clone(),
        port: args.port,
    });
    let config = ArchiveConfig {
        tablespace_map: std::collections::BTreeMap::new(),
        cluster: CLUSTER.to_owned(),
        node: "bench".to_owned(),
        data_dir: args.data.clone(),
        state_dir: args.state.clone(),
        socket: socket(&args.sockets),
        owner: (
            nix::unistd::Uid::effective().as_raw(),
            nix::unistd::Gid::effective().as_raw(),
        ),
        repositories: vec![args.repository()],
        connector: Default::default(),
        workers: None,
    };
    // The archive acts as on a primary (the lease holder).
    let primary_view = ArchiveView {
        is_holder: true,
        cluster_id: CLUSTER.to_owned(),
        ..ArchiveView::default()
    };
    let archive = Archive::start(config, Arc::clone(&source) as Arc<dyn BackupSource>, move || {
        primary_view.clone()
    });
    let _archive = archive.context("could not start the archiver")?;
    println!("ready");
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    // Each input line requests a backup with that ID.
    for line in std::io::stdin().lines() {
        let output = match runtime.block_on(back_up(&args.repository(), &source, line?)) {
            Ok(()) => "done".to_owned(),
            Err(error) => format!("{error:#}").replace('\n', " "),
        };
        println!("{output}");
    }
    Ok(())
}

/// Takes a backup as the agent does: copies the files into the repository, then waits until its WAL is archived.
async fn back_up(repository: &RepositoryConfig, source: &UnmanagedServer, id: String) -> Result<()> {
    let facts = source.facts().await?;
    // An incarnation is the part of a repository that belongs to one cluster name and system identifier.
    let incarnation = IncarnationKey::new(CLUSTER, facts.system_id);
    let repository = Repository::open(repository).await?;
    let facts = BackupIdentity {
        id,
        incarnation: incarnation.clone(),
        system_id: facts.system_id,
        node: CLUSTER.to_owned(),
        from_standby: facts.standby,
        server_version: facts.server_version,
        segment_bytes: facts.segment_bytes,
        begun_ms: 0,
        parent: None,
    };
    let mut writer = BackupWriter::begin(std::slice::from_ref(&repository), facts).await?;
    let session = source.start_backup().await?;
    let started = session.started();
    let options = CopyOptions {
        data_dir: source.data.clone(),
        tablespace_dir: started.tablespace_dir.clone(),
        page_check: started.page_check,
        workers: agent_archive::default_workers(),
        bytes_per_second: None,
    };
    let copied = writer.copy_files(options).await?;
    let stopped = session.stop().await?;
    let wal = stopped.wal.into_iter().map(|(timeline, range)| WalRange {
        timeline,
        start: range.start,
        stop: range.end,
    });
    let wal: Vec<WalRange> = wal.collect();
    // The last argument is the end time in milliseconds. Like `begun_ms`, it is only a placeholder.
    let entry = writer.finish_copy(copied, &stopped.label, &wal, 1).await?;
    source.switch_wal().await?;
    while !entry
        .missing_wal(&inventory(&repository, &incarnation).await?)
        .is_empty()
    {
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    Ok(())
}

/// The running server, as a [`BackupSource`].
struct UnmanagedServer {
    data: PathBuf,
    programs: PathBuf,
    sockets: PathBuf,
    port: u16,
}

impl UnmanagedServer {
    /// Reads the system identifier from the first bytes of `pg_control`.
    fn system_id(&self) -> Option<SystemId> {
        let control = std::fs::read(self.data.join("global/pg_control")).ok()?;
        let first: [u8; 8] = control.get(..8)?.try_into().ok()?;
        Some(SystemId(u64::from_le_bytes(first)))
    }

    async fn query(&self, sql: &str) -> Result<String, PortError> {
        let output = Command::new(self.programs.join("psql"))
            .args(["-X", "-A", "-t", "-d", "postgres", "-c", sql])
            .arg("-h")
            .arg(&self.sockets)
            .args(["-p", &self.port.to_string()])
            .output()
            .await
            .map_err(PortError::retry)?;
        let stdout = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        if output.status.success() {
            Ok(stdout)
        } else {
            Err(PortError::retry(
                String::from_utf8_lossy(&output.stderr).into_owned(),
            ))
        }
    }
}

impl BackupSource for UnmanagedServer {
    fn facts(&self) -> BoxFuture<'_, Result<SourceFacts, PortError>> {
        Box::pin(async move {
            let version = self.query("SHOW server_version_num").await?;
            Ok(SourceFacts {
                new_tablespaces: false,
                system_id: self
                    .system_id()
                    .ok_or_else(|| PortError::retry("the server has no control file"))?,
                segment_bytes: 16 << 20,
                server_version: version
                    .parse()
                    .map_err(|_| PortError::retry(format!("invalid server version {version:?}")))?,
                standby: false,
                checksums: true,
                min_recovery: Lsn(0),
                position: Lsn(0),
                is_delayed: false,
            })
        })
    }

    fn low_priority_command(&self, program: &str) -> std::process::Command {
        let mut command = std::process::Command::new("nice");
        command.args(["-n", "19"]).arg(self.programs.join(program));
        command
    }

    fn segment_bytes(&self) -> Option<u64> {
        Some(16 << 20)
    }

    fn start_backup(&self) -> BoxFuture<'_, Result<Box<dyn BackupSession>, PortError>> {
        Box::pin(async move {
            let target =
                pg_client::Target::socket(&self.sockets, self.port, "postgres").with("dbname", "postgres");
            let session = Session::open(&target, self.sockets.display().to_string(), NO_TIMEOUT).await;
            let backup = ServerBackup::start(session.map_err(PortError::retry)?).await;
            Ok(Box::new(backup.map_err(PortError::retry)?) as Box<dyn BackupSession>)
        })
    }

    fn database_oids(&self) -> BoxFuture<'_, Result<Vec<u32>, PortError>> {
        Box::pin(async move {
            let oids = self.query("SELECT oid FROM pg_database").await?;
            oids.lines()
                .map(|oid| oid.parse().map_err(PortError::retry))
                .collect()
        })
    }

    fn switch_wal(&self) -> BoxFuture<'_, Result<Lsn, PortError>> {
        Box::pin(async move {
            let lsn = self.query("SELECT pg_switch_wal()").await?;
            lsn.parse()
                .map_err(|_| PortError::retry(format!("invalid LSN {lsn:?}")))
        })
    }

    fn checkpoint(&self) -> BoxFuture<'_, Result<(), PortError>> {
        Box::pin(async move { self.query("CHECKPOINT").await.map(drop) })
    }

    fn history_of(&self, _: TimelineId) -> Option<TimelineHistory> {
        None
    }

    /// Returns the system identifier, and `false` because the server is not shutting down.
    fn identity(&self) -> Option<(SystemId, bool)> {
        Some((self.system_id()?, false))
    }
}
