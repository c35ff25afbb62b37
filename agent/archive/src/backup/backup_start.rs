//! Prepares a base backup: decides which already stored blocks it can reuse, and opens its writer.
//!
//! An incremental backup reuses blocks of its chain: its parent and the parent's ancestors. An `incarnation` is the
//! part of a repository that belongs to one cluster name and system identifier.
//!
//! `source` describes the server that is backed up. `view.packs_backups` is set once every agent can read the backup
//! format that reusing blocks requires.

use crate::backup::backup_runtime::BackupRuntime;
use crate::backup::backups::BackupJob;
use crate::backup::error::BackupError;
use crate::backup::incremental::{self, BackupScope};
use agent_ports::wall_time::now_ms;
use agent_ports::{PortError, SourceFacts};
use pg_formats::Lsn;
use proto::archive::SwitchWalRequest;
use repository::{
    BackupIdentity, BackupMetadata, BackupWriter, BlockReuse, Error, IncarnationKey, InterruptedBackup,
    Repository,
};
use std::time::{Duration, Instant};
use tokio::task::JoinHandle;
use units::Size;

/// How long a standby may take to replay what the primary has written. A recovery conflict stops replay for up to 30 s
/// by default.
const REPLAY_TIMEOUT: Duration = Duration::from_secs(35);
const REPLAY_POLL_INTERVAL: Duration = Duration::from_millis(200);

impl BackupJob {
    /// Waits until a standby has the commits from before this backup. Returns how much WAL it still lacks, if known.
    pub(super) async fn wait_for_replay(
        &self,
        source: &SourceFacts,
        warnings: &mut Vec<String>,
    ) -> Result<Option<u64>, BackupError> {
        if !source.standby {
            return Ok(None);
        }
        let request = SwitchWalRequest {
            checkpoint: false,
            position_only: true,
        };
        let target = match self.ask_primary(request).await {
            Ok(target) => target,
            Err(error) => {
                warnings.push(format!(
                    "could not determine how far the standby is behind the primary: {error}"
                ));
                return Ok(None);
            }
        };
        let replayed = self.poll_replay(source, target).await?;
        let behind = Size(target.bytes_since(replayed));
        if replayed < target {
            // A delayed standby lags on purpose.
            let is_stuck = replayed == source.position && !source.is_delayed;
            if is_stuck {
                return Err(BackupError::ReplayStuck { replayed, behind });
            }
            warnings.push(format!(
                "the standby was {behind} of WAL behind the primary when the backup began"
            ));
        }
        Ok(Some(behind.0))
    }

    /// Waits until the standby has replayed `target`, or the timeout has passed, and returns its position. Does not
    /// wait for a standby with an apply delay.
    async fn poll_replay(&self, source: &SourceFacts, target: Lsn) -> Result<Lsn, BackupError> {
        if source.is_delayed {
            return Ok(source.position);
        }
        let (begun, mut replayed) = (Instant::now(), source.position);
        while replayed < target && begun.elapsed() < REPLAY_TIMEOUT {
            tokio::time::sleep(REPLAY_POLL_INTERVAL).await;
            replayed = self.archive.source.facts().await?.position;
        }
        Ok(replayed)
    }

    /// Chooses the earlier backups whose blocks can be reused, and returns a writer that must be used on `runtime`.
    pub(super) async fn open_writer(
        &self,
        runtime: &BackupRuntime,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        mut source: SourceFacts,
    ) -> Result<BackupWriter, BackupError> {
        let config = &self.archive.config;
        let chain = self.parent_chain(repositories, incarnation).await?;
        let interrupted = self.find_resumable(repositories, incarnation).await;
        if self
            .needs_restartpoint(repositories, incarnation, &source, &chain)
            .await?
        {
            self.advance_restartpoint().await?;
            source = self.archive.source.facts().await?;
        }
        let chain = self.keep_if_reusable(chain);

        // A resumed backup keeps its ID.
        let identity = BackupIdentity {
            id: interrupted.as_ref().map_or(&self.id, |it| &it.id).clone(),
            incarnation: incarnation.clone(),
            system_id: source.system_id,
            node: config.node.clone(),
            from_standby: source.standby,
            server_version: source.server_version,
            segment_bytes: source.segment_bytes,
            begun_ms: now_ms(),
            parent: chain.last().map(|parent| parent.id.clone()),
        };
        let no_reuse = BlockReuse {
            checksums: Some(source.checksums),
            temp_dir: config.data_dir.clone(),
            ..BlockReuse::default()
        };
        let reuse = BlockReuse {
            follows_chain: self.has_replayed_chain(&source, &chain),
            chain,
            interrupted,
            ..no_reuse.clone()
        };
        self.begin_or_fall_back(runtime, repositories, identity, reuse, no_reuse)
            .await
    }

    /// Begins the backup with `reuse`. If an earlier backup cannot be read, begins a new full backup with `no_reuse`.
    async fn begin_or_fall_back(
        &self,
        runtime: &BackupRuntime,
        repositories: &[Repository],
        mut identity: BackupIdentity,
        reuse: BlockReuse,
        no_reuse: BlockReuse,
    ) -> Result<BackupWriter, BackupError> {
        match self
            .spawn_writer(runtime, repositories, identity.clone(), reuse)
            .await?
        {
            Err(error @ (Error::Damaged { .. } | Error::Missing { .. })) => {
                self.fall_back_to_full(format!("could not read an earlier backup: {error}"));
                identity.id.clone_from(&self.id);
                identity.parent = None;
                self.set_resumed_id(None);
                Ok(self
                    .spawn_writer(runtime, repositories, identity, no_reuse)
                    .await??)
            }
            writer => Ok(writer?),
        }
    }

    /// Begins the backup on `runtime`, with its own connections to the repositories.
    fn spawn_writer(
        &self,
        runtime: &BackupRuntime,
        repositories: &[Repository],
        identity: BackupIdentity,
        reuse: BlockReuse,
    ) -> JoinHandle<Result<BackupWriter, Error>> {
        let shared = repositories.to_vec();
        // `open_all` returns the repositories in the order of the configuration.
        let configs = self.archive.config.repositories.clone();
        let workers = runtime.workers.get();
        runtime.run(async move {
            let mut own = Vec::new();
            for (repository, config) in shared.iter().zip(&configs) {
                own.push(repository.with_own_connection(config, workers).await?);
            }
            BackupWriter::begin_with_reuse(&own, identity, reuse).await
        })
    }

    /// Returns `chain`, or an empty one if this backup must be full after all.
    fn keep_if_reusable(&self, chain: Vec<BackupMetadata>) -> Vec<BackupMetadata> {
        if !chain.is_empty() && !(self.archive.view)().packs_backups {
            self.fall_back_to_full("not all agents are upgraded yet".to_owned());
            return Vec::new();
        }
        if chain.iter().any(|entry| entry.blocks.is_none()) {
            self.fall_back_to_full("the newest backup has no block index".to_owned());
            return Vec::new();
        }
        chain
    }

    /// Returns whether this server has replayed past the end of each backup in `chain` that another node took.
    fn has_replayed_chain(&self, source: &SourceFacts, chain: &[BackupMetadata]) -> bool {
        let mut from_other_nodes = chain
            .iter()
            .filter(|entry| entry.node != self.archive.config.node);
        !source.standby || from_other_nodes.all(|entry| entry.stop <= source.min_recovery)
    }

    /// A standby's backup starts at its last restartpoint. That must not precede the chain, the archive, or the
    /// creation of a tablespace, which a recovery would create again at its original location.
    async fn needs_restartpoint(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        source: &SourceFacts,
        chain: &[BackupMetadata],
    ) -> Result<bool, BackupError> {
        if !source.standby {
            return Ok(false);
        }
        if source.new_tablespaces || !self.has_replayed_chain(source, chain) {
            return Ok(true);
        }
        self.may_start_before_archive(repositories, incarnation).await
    }

    /// Returns whether this standby's backup would need WAL from before archiving was enabled.
    async fn may_start_before_archive(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
    ) -> Result<bool, BackupError> {
        let name = self.archive.source.segment_before_start().await?;
        let Some(segment) = name.and_then(|name| repository::Segment::parse(&name)) else {
            return Ok(false);
        };
        for repository in repositories {
            if !repository.has_segment(incarnation, segment).await? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the parent with its ancestors, oldest first. Empty for a full backup.
    async fn parent_chain(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
    ) -> Result<Vec<BackupMetadata>, Error> {
        let full_reason = match self.extent {
            BackupScope::Full(None) => return Ok(Vec::new()),
            BackupScope::Full(Some(why)) => why.to_owned(),
            BackupScope::Incremental { chain_max } => {
                let timeline = (self.archive.view)().timeline;
                let history = self.archive.source.history_of(timeline);
                let found =
                    incremental::find_parent_chain(repositories, incarnation, timeline, history, chain_max);
                match found.await? {
                    Ok(chain) => return Ok(chain),
                    Err(no_parent) => no_parent.to_string(),
                }
            }
        };
        self.fall_back_to_full(full_reason);
        Ok(Vec::new())
    }

    /// Returns an interrupted backup that this job can resume, unless another node is still writing it.
    async fn find_resumable(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
    ) -> Option<InterruptedBackup> {
        if !self.resume || !(self.archive.view)().packs_backups {
            return None;
        }
        let found = match repository::find_interrupted(repositories, incarnation, now_ms()).await {
            Ok(found) => found?,
            Err(error) => {
                tracing::warn!(%error, "could not search for an interrupted backup");
                return None;
            }
        };
        // Announce the ID before asking the peers. If two nodes try to resume the same backup, at least one then sees
        // the other.
        self.set_resumed_id(Some(found.id.clone()));
        if self
            .archive
            .fetcher
            .peers
            .is_writing(&(self.archive.view)(), &found.id)
            .await
        {
            self.set_resumed_id(None);
            return None;
        }
        tracing::info!(
            backup = found.id,
            stored = found.stored_bytes,
            "resuming an interrupted backup"
        );
        Some(found)
    }

    /// Records which interrupted backup this node is resuming, for other nodes to see.
    fn set_resumed_id(&self, id: Option<String>) {
        *self.archive.backups.resumed.lock() = id;
    }

    /// Moves this standby's last restartpoint to the present, which needs a checkpoint on the primary first.
    async fn advance_restartpoint(&self) -> Result<(), PortError> {
        tracing::info!(backup = self.id, "requesting a checkpoint before the backup");
        let request = SwitchWalRequest {
            checkpoint: true,
            position_only: false,
        };
        if let Err(error) = self.ask_primary(request).await {
            tracing::warn!(%error, "could not run a checkpoint on the primary");
        }
        tokio::time::sleep(incremental::CHECKPOINT_REPLAY_DELAY).await;
        self.archive.source.checkpoint().await
    }
}
