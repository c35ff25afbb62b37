//! Starts a base backup: decides which stored blocks it builds on, and asks the server for its archive.

use super::backups::{Job, now_ms};
use super::increments::{self, Extent};
use agent_ports::{ArchiveStream, SourceFacts};
use repository::{BackupFacts, BackupWriter, Catalogue, Error, Interrupted, Line, Repository, Reuse};
use std::sync::PoisonError;

pub(super) struct Started {
    pub writer: BackupWriter,
    pub stream: Box<dyn ArchiveStream>,
}

impl Job {
    /// `previous` has the parts of an earlier attempt of this job.
    pub(super) async fn start(
        &self,
        repositories: &[Repository],
        line: &Line,
        mut source: SourceFacts,
        max_rate_kb: Option<u32>,
        previous: Option<Interrupted>,
    ) -> Result<Started, String> {
        let config = &self.archive.config;
        let mut chain = self
            .chain(repositories, line)
            .await
            .map_err(|error| error.to_string())?;
        let interrupted = match previous {
            Some(previous) => Some(previous),
            None => self.interrupted(repositories, line).await,
        };
        let follows = |source: &SourceFacts, chain: &[Catalogue]| {
            let mut foreign = chain.iter().filter(|entry| entry.node != config.node);
            !source.standby || foreign.all(|entry| entry.stop <= source.min_recovery)
        };
        // A standby's backup starts at its last restartpoint. A recovery from before the creation of a tablespace would
        // create it again at its original location.
        if source.standby && (source.new_tablespaces || !follows(&source, &chain)) {
            self.restartpoint().await?;
            source = self.archive.source.facts().await?;
        }

        if !chain.is_empty() && !(self.archive.sight)().packs_backups {
            self.is_full_because("not all agents are upgraded yet".to_owned());
            chain.clear();
        }
        if chain.iter().any(|entry| entry.blocks.is_none()) {
            self.is_full_because("the newest backup has no block index".to_owned());
            chain.clear();
        }

        let mut facts = BackupFacts {
            id: interrupted.as_ref().map_or(&self.id, |it| &it.id).clone(),
            line: line.clone(),
            system_id: source.system_id,
            node: config.node.clone(),
            from_standby: source.standby,
            server_version: source.server_version,
            segment_bytes: source.segment_bytes,
            begun_ms: now_ms(),
            parent: chain.last().map(|parent| parent.id.clone()),
        };
        let full = Reuse {
            checksums: Some(source.checksums),
            scratch: config.data_dir.clone(),
            ..Reuse::default()
        };
        let reuse = Reuse {
            follows_chain: follows(&source, &chain),
            chain,
            interrupted,
            ..full.clone()
        };
        let writer = match BackupWriter::reusing(repositories, facts.clone(), reuse).await {
            Err(error @ (Error::Damaged { .. } | Error::Missing { .. })) => {
                self.is_full_because(format!("could not read an earlier backup: {error}"));
                (facts.id, facts.parent) = (self.id.clone(), None);
                self.note_resumed(None);
                BackupWriter::reusing(repositories, facts, full).await
            }
            writer => writer,
        };
        let writer = writer.map_err(|error| error.to_string())?;
        let stream = self.archive.source.stream(max_rate_kb).await?;
        Ok(Started { writer, stream })
    }

    /// Returns the parent with its ancestors, oldest first. Empty for a full backup.
    async fn chain(&self, repositories: &[Repository], line: &Line) -> Result<Vec<Catalogue>, Error> {
        let found = match self.extent {
            Extent::Full(None) => Ok(Vec::new()),
            Extent::Full(Some(why)) => Err(why.to_owned()),
            Extent::Changes { chain_max } => {
                let timeline = (self.archive.sight)().timeline;
                let history = self.archive.source.history_of(timeline);
                increments::base(repositories, line, timeline, history, chain_max).await?
            }
        };
        Ok(found.unwrap_or_else(|why| {
            self.is_full_because(why);
            Vec::new()
        }))
    }

    async fn interrupted(&self, repositories: &[Repository], line: &Line) -> Option<Interrupted> {
        if !self.resume || !(self.archive.sight)().packs_backups {
            return None;
        }
        let found = repository::interrupted(repositories, line, now_ms()).await;
        let found =
            found.inspect_err(|error| tracing::warn!(%error, "could not search for an interrupted backup"));
        let found = found.ok()??;
        // Announce the ID before asking the peers, so that of two nodes at least one sees the other.
        self.note_resumed(Some(found.id.clone()));
        if self
            .archive
            .fetcher
            .peers
            .is_writing(&(self.archive.sight)(), &found.id)
            .await
        {
            self.note_resumed(None);
            return None;
        }
        tracing::info!(
            backup = found.id,
            stored = found.stored_bytes,
            "resuming an interrupted backup"
        );
        Some(found)
    }

    fn note_resumed(&self, id: Option<String>) {
        *self
            .archive
            .backups
            .resumed
            .lock()
            .unwrap_or_else(PoisonError::into_inner) = id;
    }

    /// Moves this standby's last restartpoint to the present, which needs a checkpoint on the primary first.
    async fn restartpoint(&self) -> Result<(), String> {
        tracing::info!(backup = self.id, "requesting a checkpoint before the backup");
        if let Err(error) = self.switch_wal(true).await {
            tracing::warn!(error, "could not run a checkpoint on the primary");
        }
        tokio::time::sleep(increments::REPLAY).await;
        self.archive.source.checkpoint().await
    }
}
