//! Asks the primary to archive its current WAL before a restore, and describes the commits that the archive still lacks.

use crate::commands::select_agent::{NodeSelection, member_by_name};
use crate::commands::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::bytes;
use crate::session::Session;
use crate::wall_time::utc;
use pg_formats::{Position, TimelineId};
use proto::archive::ArchiveCurrentWalRequest;
use proto::control::Cluster;
use repository::{IncarnationKey, RecoveryTarget, RestorePlan, Segment};

/// The result of asking the running cluster to archive its current WAL.
pub(super) enum CurrentWal {
    /// No agent of the cluster that writes the archive has responded.
    Unknown,
    /// A major upgrade has the clients on the other cluster, whose commits reach this one later or never.
    WithoutClients,
    /// The request has failed, with this error message.
    Failed(String),
    /// The primary has archived all its WAL, though possibly to another repository.
    Archived(PrimaryProgress),
}

/// How far the primary has written and archived its WAL.
pub(super) struct PrimaryProgress {
    /// The primary's position shortly before the request.
    position: Option<Position>,
    /// The last segment that the primary had archived after the request.
    last_segment: Option<String>,
}

impl CurrentWal {
    pub(super) fn is_archived(&self) -> bool {
        matches!(self, CurrentWal::Archived(_))
    }

    /// Describes the commits that a recovery to the end of the archive may lack. `None` means that it has all those that
    /// preceded the command.
    pub(super) fn lacking_from(&self, plan: &RestorePlan, segment_bytes: u64) -> Option<String> {
        let recent_commits = describe_recent_commits(plan);
        match self {
            CurrentWal::Unknown => Some(format!(
                "any {recent_commits}; no agent of the cluster could be asked to archive them"
            )),
            CurrentWal::WithoutClients => Some(
                "any commits that were not replicated from the upgrade's other cluster, which has the clients; \
                 select that one with --incarnation and --endpoint"
                    .to_owned(),
            ),
            CurrentWal::Failed(error) => Some(format!("{recent_commits}: {error}")),
            CurrentWal::Archived(primary) => primary.commits_beyond(plan, segment_bytes),
        }
    }
}

impl PrimaryProgress {
    /// Takes the position from `cluster`, and asks the primary's agent for the last archived segment.
    async fn fetch(session: &Session, cluster: &Cluster) -> PrimaryProgress {
        let primary = cluster.members.iter().find(|member| member.holder);
        let timeline = TimelineId(cluster.timeline);
        let lsn = primary.and_then(|primary| primary.lsn.as_ref()?.parse().ok());
        let status = match primary {
            Some(primary) => fetch_archive_status(session, &primary.peer).await.ok(),
            None => None,
        };
        PrimaryProgress {
            position: lsn.map(|lsn| Position { timeline, lsn }),
            last_segment: status
                .map(|it| it.last_archived)
                .filter(|name| Segment::parse(name).is_some()),
        }
    }

    /// Describes the primary's commits that `plan` does not reach, if there are any.
    fn commits_beyond(&self, plan: &RestorePlan, segment_bytes: u64) -> Option<String> {
        let recent_commits = describe_recent_commits(plan);
        let (_, last_segment_number) = plan.reach_at;
        let archive_end = (last_segment_number + 1).saturating_mul(segment_bytes);
        if let Some(Position { timeline, lsn }) = self.position {
            if timeline > plan.timeline {
                return Some(format!(
                    "the commits on timeline {timeline}, which the primary is on"
                ));
            }
            if lsn.0 > archive_end {
                let lag = bytes(lsn.0 - archive_end);
                return Some(format!(
                    "{recent_commits}: this repository is {lag} of WAL behind the primary"
                ));
            }
        }
        let last = self.last_segment.as_ref().filter(|last| **last > plan.reach)?;
        Some(format!(
            "{recent_commits}: the primary has archived segment {last}, but not to this repository"
        ))
    }
}

/// Describes the commits after the last segment of `plan`, by its archive time if that is known.
fn describe_recent_commits(plan: &RestorePlan) -> String {
    let archived_ms = plan.reach_ms.and_then(|ms| u64::try_from(ms).ok());
    let until = archived_ms.map_or_else(|| format!("segment {}", plan.reach), utc);
    format!("recent commits that were not archived by {until}")
}

/// Calls `archive` if the agents belong to the cluster that writes `incarnation`.
pub(super) async fn archive_for(
    globals: &Globals,
    incarnation: &IncarnationKey,
    target: &RecoveryTarget,
) -> CurrentWal {
    // A restore often runs where no cluster does, so it is no error that none responds.
    let Ok(session) = globals.session() else {
        return CurrentWal::Unknown;
    };
    let Ok(cluster) = session.cluster().await else {
        return CurrentWal::Unknown;
    };
    if cluster.name != incarnation.cluster() || cluster.system_id != incarnation.incarnation() {
        return CurrentWal::Unknown;
    }
    let error = archive(&session, &cluster, target).await;
    if !cluster.clients_refused.is_empty() {
        return CurrentWal::WithoutClients;
    }
    let progress = PrimaryProgress::fetch(&session, &cluster).await;
    match error {
        Some(error) => CurrentWal::Failed(error),
        None => CurrentWal::Archived(progress),
    }
}

/// Asks the primary to archive its current WAL, and returns the error message if that fails. A failure is only a
/// warning, because the target may be older, or only another repository may have failed.
pub(super) async fn archive(session: &Session, cluster: &Cluster, target: &RecoveryTarget) -> Option<String> {
    let error = request_archiving(session, cluster, target).await.err()?.message();
    eprintln!("warning: the archive may lack recent WAL: {error}");
    Some(error)
}

async fn request_archiving(
    session: &Session,
    cluster: &Cluster,
    target: &RecoveryTarget,
) -> Result<(), Failure> {
    let primary = member_by_name(cluster, &cluster.holder);
    let primary = primary.map_err(|_| Failure::refused("no-primary", "there is no primary"))?;
    // Recovery to a time or an LSN stops only at a later record, so the primary commits a transaction first. It must not
    // for a transaction ID: a mistaken ID could become that of this commit.
    let commit = matches!(target, RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_));
    eprintln!("archiving the current WAL of node \"{}\"", primary.name);
    let mut agent = NodeSelection::named(&primary.name)
        .connect_in(session, cluster)
        .await?;
    let request = agent
        .client
        .archive_current_wal(ArchiveCurrentWalRequest { commit });
    // The agent waits for as long as its archiver makes progress.
    let answered = request.await;
    answered.map(drop).map_err(|status| agent.failed(&status))
}
