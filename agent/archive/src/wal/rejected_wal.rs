//! Handles a file that the server wants archived, but whose content does not match its name.
//!
//! PostgreSQL archives in order, so such a file blocks all later ones. It is reported as archived only if no recovery
//! needs this copy. A fork is the point where the cluster left a timeline, and recovery needs no WAL past it.

use crate::wal::counters::PushError;
use crate::wal::push::Pusher;
use crate::wal::timeline_check::TimelineStatus;
use agent_core::cluster::EventKind;
use pg_formats::{Lsn, SystemId, TimelineHistory, TimelineId};
use repository::{
    Error, IncarnationKey, PutOutcome, Repository, Segment, WalFileContent, WalName, WalSource, has_pages_of,
};
use std::io::Read;
use std::path::Path;
use std::sync::Arc;

/// What recovery needs of a file with the name of the invalid one.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    /// Every repository must already have an intact copy.
    IntactCopy,
    /// No recovery reads the file. It is only saved for inspection.
    Unused,
    /// The file is past a fork and has no pages of its segment, so there is nothing to keep. A standby that fetches the
    /// fork's segment under the new timeline's name leaves such a file behind.
    Recycled,
}

/// The invalid file, and the newest timeline history next to it in `pg_wal`.
struct LocalFile {
    content: Vec<u8>,
    newest_history: Option<TimelineHistory>,
}

impl LocalFile {
    fn is_past_fork(&self, timeline: TimelineId, end: Lsn) -> bool {
        let fork = self
            .newest_history
            .as_ref()
            .and_then(|history| history.end_of(timeline));
        fork.is_some_and(|fork| end > fork)
    }

    /// Classifies this file as `segment`, which ends at `end` and has `status` according to the replicated state.
    fn need_as_segment(
        &self,
        segment: Segment,
        segment_bytes: u64,
        end: Lsn,
        status: TimelineStatus,
    ) -> Need {
        // Also consult the local history. The replicated state lacks old timelines and, in a standby cluster, those of
        // the source cluster.
        let is_past_fork = status == TimelineStatus::Diverged || self.is_past_fork(segment.timeline, end);
        if !is_past_fork {
            Need::IntactCopy
        } else if has_pages_of(segment, segment_bytes, &self.content) {
            Need::Unused
        } else {
            Need::Recycled
        }
    }
}

impl Pusher {
    /// Decides whether archiving may continue past the invalid file `name`, which failed its check with `rejection`.
    /// Succeeds if the server may recycle the file. Otherwise returns `rejection` or the error of a repository.
    pub(crate) async fn resolve_rejected(
        &self,
        name: WalName,
        rejection: &Arc<Error>,
    ) -> Result<PutOutcome, PushError> {
        let (system_id, _) = self.source.identity().ok_or(PushError::NoIdentity)?;
        let segment_bytes = self.source.segment_bytes().ok_or(PushError::NoIdentity)?;
        let view = (self.view)();
        if view.cluster_id.is_empty() {
            return Err(PushError::NoClusterId);
        }
        let local = self.read_local_file(name).await?;
        let incarnation = IncarnationKey::new(&self.config.cluster, system_id);
        let (usable, repository_error) = self.repository_set.usable(&incarnation).await;
        let repositories: Vec<Repository> = usable.into_iter().map(|opened| opened.wal).collect();

        let need = match name {
            WalName::Segment(segment) => {
                let end = Lsn(segment.start(segment_bytes).0.saturating_add(segment_bytes));
                let status = self
                    .timeline_status(segment.timeline, end, &view, &incarnation, &repositories)
                    .await?;
                local.need_as_segment(segment, segment_bytes, end, status)
            }
            WalName::History(_) => Need::IntactCopy,
            WalName::Partial(_) | WalName::Label(..) => Need::Unused,
        };
        if need == Need::Recycled {
            tracing::info!(file = %name, "skipping a recycled WAL segment past the end of its timeline");
            return Ok(PutOutcome::AlreadyStored);
        }

        // All repositories must be available for the remaining steps.
        if let Some(error) = repository_error {
            return Err(error.into());
        }
        for repository in &repositories {
            if need == Need::IntactCopy && !has_intact_copy(repository, &incarnation, system_id, name).await?
            {
                return Err(PushError::Rejected(Arc::clone(rejection)));
            }
        }
        let source = self.wal_source(incarnation, &view);
        let key = quarantine_in_each(&repositories, name, &local.content, &source).await?;
        let key = key.ok_or_else(|| PushError::Rejected(Arc::clone(rejection)))?;
        self.report_quarantined(rejection, need, &key);
        Ok(PutOutcome::AlreadyStored)
    }

    fn report_quarantined(&self, rejection: &Error, need: Need, key: &str) {
        let why = match need {
            Need::IntactCopy => "every repository has an intact copy",
            Need::Unused | Need::Recycled => "no recovery needs the file",
        };
        let node = &self.config.node;
        let text = format!(
            "{node}: {rejection}; archiving continues because {why}. This node's file is saved as \"{key}\". \
             Check this node's disk."
        );
        self.report_damage(EventKind::WalDamaged, text);
    }

    async fn read_local_file(&self, name: WalName) -> Result<LocalFile, PushError> {
        let path = self.path(name);
        let reading = tokio::task::spawn_blocking(move || {
            let mut content = Vec::new();
            os_account::open(&path)?.read_to_end(&mut content)?;
            Ok::<_, std::io::Error>(LocalFile {
                content,
                newest_history: path.parent().and_then(newest_history),
            })
        });
        let read = reading.await.map_err(|_| PushError::Interrupted)?;
        read.map_err(|error| PushError::Read {
            name: name.to_string(),
            error,
        })
    }
}

/// Saves the invalid file in every repository, and returns its key. Returns `None` if there is no repository.
async fn quarantine_in_each(
    repositories: &[Repository],
    name: WalName,
    content: &[u8],
    source: &WalSource,
) -> Result<Option<String>, Error> {
    let mut key = None;
    for repository in repositories {
        key = Some(repository.quarantine_wal(name, content.to_vec(), source).await?);
    }
    Ok(key)
}

async fn has_intact_copy(
    repository: &Repository,
    incarnation: &IncarnationKey,
    system_id: SystemId,
    name: WalName,
) -> Result<bool, Error> {
    match repository.get_wal(incarnation, name).await {
        Ok(fetched) => {
            let checked = WalFileContent::check(name, system_id, fetched.content);
            Ok(checked.is_ok_and(|file| file.damage().is_none()))
        }
        Err(Error::Missing { .. } | Error::Damaged { .. }) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Returns the history of the highest timeline in `pg_wal`, ignoring placeholders for unused timeline IDs.
fn newest_history(pg_wal: &Path) -> Option<TimelineHistory> {
    let histories = std::fs::read_dir(pg_wal).ok()?.flatten().filter_map(|entry| {
        let WalName::History(timeline) = WalName::parse(entry.file_name().to_str()?)? else {
            return None;
        };
        TimelineHistory::parse(timeline, &os_account::read_to_string(entry.path()).ok()?)
    });
    histories
        .filter(|history| !history.switches.is_empty())
        .max_by_key(|history| history.timeline)
}
