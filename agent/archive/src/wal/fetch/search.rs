//! Searches for one WAL file that this node lacks: first on the other nodes (peers), then in the repositories.
//!
//! A segment is never fetched if it is past a *fork*, the point where the cluster left its timeline. An `incarnation`
//! is this cluster's part of a repository. A repository that turns out to lack an intact copy is repaired from another.

use super::{FetchError, Fetcher};
use crate::cluster_view::ArchiveView;
use crate::wal::local_wal;
use crate::wal::timeline_check::{TimelineStatus, classify_segment};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{Error, IncarnationKey, Repository, Segment, WalFileContent, WalName, repair_segment};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// How long to wait for one repository before also trying the next.
const HEDGE_DELAY: Duration = Duration::from_secs(3);

/// What the repositories that could not supply a file have answered.
struct Failures {
    /// The last error other than a missing file.
    last_error: Option<Error>,
    /// The repositories whose copy is missing or damaged.
    needing_repair: Vec<Repository>,
}

impl Failures {
    fn record(&mut self, repository: &Repository, name: WalName, error: Error) {
        if error.is_missing() {
            self.needing_repair.push(repository.clone());
            return;
        }
        tracing::warn!(file = %name, %error, "could not read WAL file; trying the next repository");
        if matches!(error, Error::Damaged { .. }) {
            self.needing_repair.push(repository.clone());
        }
        self.last_error = Some(error);
    }
}

impl Fetcher {
    /// Fetches a file from a peer, or else from a repository. Returns `None` only if it is past a fork or no repository
    /// has it.
    pub(super) async fn fetch(&self, name: WalName) -> Result<Option<Arc<Vec<u8>>>, FetchError> {
        let (system_id, _) = self.source.identity().ok_or(FetchError::NoIdentity)?;
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let view = (self.view)();
        if let WalName::Segment(segment) = name
            && self.is_past_fork(segment, &view, &incarnation).await?
        {
            return Ok(None);
        }

        if let Some(content) = self.peers.fetch(&view, name, system_id).await {
            self.counters.lock().from_peers += 1;
            return Ok(Some(Arc::new(content)));
        }

        let (usable, open_error) = self.repository_set.usable(&incarnation).await;
        // The `plain` handle lacks this agent's data key, which is needed only for writing WAL.
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.plain).collect();
        let found = self
            .fetch_from_repositories(&repositories, &incarnation, name, system_id, open_error)
            .await?;
        if found.is_some() {
            self.counters.lock().from_repositories += 1;
        }
        Ok(found.map(Arc::new))
    }

    /// Decides from the histories of the later timelines. Fails while one of them may still start.
    async fn is_past_fork(
        &self,
        segment: Segment,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
    ) -> Result<bool, FetchError> {
        let bytes = self.source.segment_bytes().ok_or(FetchError::NoIdentity)?;
        let end = Lsn(segment.start(bytes).0 + bytes);
        let histories = self.later_histories(segment, view, incarnation).await;
        match classify_segment(segment.timeline, end, view, |of| histories.get(&of).cloned()) {
            TimelineStatus::InHistory => Ok(false),
            TimelineStatus::Diverged => Ok(true),
            TimelineStatus::Pending => Err(FetchError::TimelinePending),
        }
    }

    /// Fetches a file from the first repository that has it intact. If one is slow, the next is tried concurrently.
    ///
    /// The file counts as nonexistent only if every repository lacks it. `open_error` is the error of a repository that
    /// could not be opened, and so might have it.
    async fn fetch_from_repositories(
        &self,
        repositories: &[Repository],
        incarnation: &IncarnationKey,
        name: WalName,
        system_id: SystemId,
        open_error: Option<Error>,
    ) -> Result<Option<Vec<u8>>, Error> {
        let mut untried = repositories.iter();
        let mut requests = FuturesUnordered::new();
        let mut failures = Failures {
            last_error: open_error,
            needing_repair: Vec::new(),
        };
        loop {
            if requests.is_empty() {
                let Some(repository) = untried.next() else {
                    return failures.last_error.map_or(Ok(None), Err);
                };
                requests.push(read_verified_wal(repository, incarnation, name, system_id));
            }
            let answer = tokio::select! {
                            answer = requests.next() => answer,
                            () = tokio::time::sleep(HEDGE_DELAY), if untried.len() > 0 => None,
            };
            match answer {
                Some((repository, Ok(content))) => {
                    self.spawn_repairs(&failures.needing_repair, repository, incarnation, name);
                    return Ok(Some(content));
                }
                Some((repository, Err(error))) => failures.record(repository, name, error),
                // `HEDGE_DELAY` has passed without an answer, so ask the next repository as well.
                None => {
                    if let Some(repository) = untried.next() {
                        requests.push(read_verified_wal(repository, incarnation, name, system_id));
                    }
                }
            }
        }
    }

    /// Repairs the segment in the background in the repositories where it is missing or damaged.
    fn spawn_repairs(
        &self,
        needing_repair: &[Repository],
        source: &Repository,
        incarnation: &IncarnationKey,
        name: WalName,
    ) {
        let WalName::Segment(segment) = name else { return };
        for repository in needing_repair {
            let (repository, source, incarnation) = (repository.clone(), source.clone(), incarnation.clone());
            tokio::spawn(async move {
                match repair_segment(&repository, &incarnation, std::slice::from_ref(&source), segment).await
                {
                    Ok(true) => tracing::warn!(
                        %segment,
                        repository = repository.name(),
                        from = source.name(),
                        "repaired a damaged or missing WAL segment; see quarantine/verify"
                    ),
                    Ok(false) => {}
                    Err(error) => tracing::warn!(%segment, %error, "could not repair WAL segment"),
                }
            });
        }
    }

    /// Collects the histories of the timelines reserved after that of `segment`, from this node, its peers or a
    /// repository.
    async fn later_histories(
        &self,
        segment: Segment,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
    ) -> BTreeMap<TimelineId, TimelineHistory> {
        let mut histories = BTreeMap::new();
        let Some((system_id, _)) = self.source.identity() else {
            return histories;
        };
        // The cluster reserves a timeline in `grants` when it chooses a primary. That timeline starts only if the
        // promotion happens, so its history may not exist.
        let later = view
            .grants
            .iter()
            .filter(|(timeline, _)| *timeline > segment.timeline);
        for (timeline, _) in later {
            let content = self
                .find_history_file(*timeline, view, incarnation, system_id)
                .await;
            let history = content
                .and_then(|content| TimelineHistory::parse(*timeline, &String::from_utf8_lossy(&content)));
            histories.extend(history.map(|history| (*timeline, history)));
        }
        histories
    }

    async fn find_history_file(
        &self,
        timeline: TimelineId,
        view: &ArchiveView,
        incarnation: &IncarnationKey,
        system_id: SystemId,
    ) -> Option<Vec<u8>> {
        if let Some((_, content)) = local_wal::history(&self.config.data_dir, timeline) {
            return Some(content);
        }
        let name = WalName::History(timeline);
        if let Some(content) = self.peers.fetch(view, name, system_id).await {
            return Some(content);
        }
        let (usable, _) = self.repository_set.usable(incarnation).await;
        for opened in usable {
            if let Ok(fetched) = opened.plain.get_wal(incarnation, name).await {
                return Some(fetched.content);
            }
        }
        None
    }
}

/// Reads a file from one repository, and checks that its content matches its name.
async fn read_verified_wal<'a>(
    repository: &'a Repository,
    incarnation: &IncarnationKey,
    name: WalName,
    system_id: SystemId,
) -> (&'a Repository, Result<Vec<u8>, Error>) {
    let read_and_check = async {
        let fetched = repository.get_wal(incarnation, name).await?;
        WalFileContent::check(name, system_id, fetched.content.clone())?;
        Ok(fetched.content)
    };
    (repository, read_and_check.await)
}
