//! Starts a base backup: decides which stored blocks it builds on, and asks the server for its archive.

use super::backups::{Job, now_ms};
use super::increments::{self, Extent};
use agent_ports::{ArchiveStream, SourceFacts};
use repository::{
    BackupFacts, BackupWriter, Catalogue, Error, Interrupted, Line, Repository, Reuse, manifest_of,
};
use std::sync::PoisonError;

/// The first version with `BASE_BACKUP INCREMENTAL`.
const SUMMARIES_VERSION: u32 = 170_000;

pub(super) struct Started {
    pub writer: BackupWriter,
    pub stream: Box<dyn ArchiveStream>,
    /// The first bytes of the archive.
    pub first: Option<Vec<u8>>,
}

impl Job {
    pub(super) async fn start(
        &self,
        repositories: &[Repository],
        line: &Line,
        mut source: SourceFacts,
        max_rate_kb: Option<u32>,
    ) -> Result<Started, String> {
        let config = &self.archive.config;
        let mut chain = self
            .chain(repositories, line)
            .await
            .map_err(|error| error.to_string())?;
        let interrupted = self.interrupted(repositories, line).await;
        let follows = |source: &SourceFacts, chain: &[Catalogue]| {
            let mut foreign = chain.iter().filter(|entry| entry.node != config.node);
            !source.standby || foreign.all(|entry| entry.stop <= source.min_recovery)
        };
        // A standby's backup starts at its last restartpoint. A recovery from before the creation of a tablespace would
        // create it again at its original location.
        if source.standby && (source.new_tablespaces || !follows(&source, &chain)) {
            self.checkpoint(true).await?;
            source = self.archive.source.facts().await?;
        }

        // A standby can summarize WAL that it never replays, so summaries are not used across a timeline change.
        let timeline = (self.archive.sight)().timeline;
        let summarized = chain.last().zip(repositories.first()).filter(|(parent, _)| {
            // pg_checksums rewrites every page without WAL.
            let had_checksums = parent.blocks.as_ref().and_then(|blocks| blocks.checksums) == Some(true);
            source.server_version >= SUMMARIES_VERSION
                && parent.timeline == timeline
                && interrupted.is_none()
                && (had_checksums || !source.checksums)
        });
        let mut by_server = None;
        if let Some((parent, repository)) = summarized {
            match self
                .request_changes(repository, parent, source.standby, max_rate_kb)
                .await
            {
                Ok(started) => by_server = Some(started),
                Err(why) => tracing::warn!(
                    backup = self.id,
                    why,
                    "could not use WAL summaries; comparing all pages"
                ),
            }
        }
        if by_server.is_none() && !chain.is_empty() && !(self.archive.sight)().packs_backups {
            self.is_full_because("not all agents are upgraded yet".to_owned());
            chain.clear();
        }
        if by_server.is_none() && chain.iter().any(|entry| entry.blocks.is_none()) {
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
            by_server: by_server.is_some(),
            chain,
            interrupted,
            ..full.clone()
        };
        let writer = match BackupWriter::reusing(repositories, facts.clone(), reuse).await {
            Err(error @ (Error::Damaged { .. } | Error::Missing { .. })) => {
                self.is_full_because(format!("could not read an earlier backup: {error}"));
                (facts.id, facts.parent, by_server) = (self.id.clone(), None, None);
                self.note_resumed(None);
                BackupWriter::reusing(repositories, facts, full).await
            }
            writer => writer,
        };
        let writer = writer.map_err(|error| error.to_string())?;
        let (stream, first) = match by_server {
            Some(started) => started,
            None => (
                self.archive.source.stream(max_rate_kb, None).await?,
                Some(Vec::new()),
            ),
        };
        Ok(Started {
            writer,
            stream,
            first,
        })
    }

    /// The parent with its ancestors, oldest first. Empty for a full backup.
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
        // Announced first, so that of two nodes at least one sees the other.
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

    /// Asks the server for the changes since `parent`. A standby needs a restartpoint after the parent for that, which an
    /// idle cluster does not produce.
    async fn request_changes(
        &self,
        repository: &Repository,
        parent: &Catalogue,
        standby: bool,
        max_rate_kb: Option<u32>,
    ) -> Result<(Box<dyn ArchiveStream>, Option<Vec<u8>>), String> {
        let mut tries = 0;
        loop {
            let manifest = manifest_of(repository, parent)
                .await
                .map_err(|error| error.to_string())?;
            let mut stream = self.archive.source.stream(max_rate_kb, Some(manifest)).await?;
            match stream.next().await {
                Ok(first) => return Ok((stream, first)),
                Err(why) if tries >= increments::TRIES => return Err(why),
                Err(why) => tracing::info!(backup = self.id, why, "could not start incremental backup"),
            }
            tries += 1;
            self.checkpoint(standby).await?;
        }
    }

    async fn checkpoint(&self, standby: bool) -> Result<(), String> {
        tracing::info!(backup = self.id, "requesting a checkpoint before the backup");
        if standby && let Err(error) = self.switch_wal(true).await {
            tracing::warn!(error, "could not run a checkpoint on the primary");
        }
        tokio::time::sleep(increments::REPLAY).await;
        self.archive.source.checkpoint().await
    }
}
