//! Has the primary archive its current WAL, so that a restore can reach a recent target.

use crate::commands::select_agent::{NodeSelection, member_by_name};
use crate::commands::wal::status::fetch_archive_status;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::bytes;
use crate::session::Session;
use crate::wall_time::utc;
use pg_formats::{Lsn, TimelineId};
use proto::archive::ArchiveCurrentWalRequest;
use proto::control::Cluster;
use repository::{IncarnationKey, RecoveryTarget, RestorePlan, Segment};

/// What the running cluster has done for a restore.
pub(super) enum CurrentWal {
    /// No agent of the cluster that writes the archive has responded.
    Unknown,
    /// A major upgrade has the clients on the other cluster, whose commits reach this one later or never.
    WithoutClients,
    /// The primary has archived all its WAL, unless there is an error.
    Requested {
        /// The primary's timeline and position shortly before the request.
        position: Option<(TimelineId, Lsn)>,
        /// The last segment that the primary had archived after the request.
        last_segment: Option<String>,
        error: Option<String>,
    },
}

impl CurrentWal {
    pub(super) fn is_archived(&self) -> bool {
        matches!(self, CurrentWal::Requested { error: None, .. })
    }

    /// Describes the commits that a recovery to the end of the archive may lack. `None` means that it has all those that
    /// preceded the command.
    pub(super) fn lacking_from(&self, plan: &RestorePlan, segment_bytes: u64) -> Option<String> {
        let until = plan.reach_ms.and_then(|ms| u64::try_from(ms).ok());
        let until = until.map_or_else(|| format!("segment {}", plan.reach), utc);
        let lacks = format!("recent commits that were not archived by {until}");
        let (position, last_segment, error) = match self {
            CurrentWal::Requested {
                position,
                last_segment,
                error,
            } => (position, last_segment, error),
            CurrentWal::Unknown => {
                return Some(format!(
                    "any {lacks}; no agent of the cluster could be asked to archive them"
                ));
            }
            CurrentWal::WithoutClients => {
                return Some(
                    "any commits that were not replicated from the upgrade's other cluster, which has the clients; \
                     select that one with --incarnation and --endpoint"
                        .to_owned(),
                );
            }
        };
        let end = (plan.reach_at.1 + 1).saturating_mul(segment_bytes);
        match (position, error) {
            (_, Some(error)) => Some(format!("{lacks}: {error}")),
            (Some((timeline, _)), None) if *timeline > plan.timeline => Some(format!(
                "the commits on timeline {timeline}, which the primary is on"
            )),
            (Some((_, lsn)), None) if lsn.0 > end => Some(format!(
                "{lacks}: this repository is {} of WAL behind the primary",
                bytes(lsn.0 - end)
            )),
            _ => last_segment
                .as_ref()
                .filter(|last| **last > plan.reach)
                .map(|last| {
                    format!("{lacks}: the primary has archived segment {last}, but not to this repository")
                }),
        }
    }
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
    let primary = cluster.members.iter().find(|member| member.holder);
    let lsn = primary.and_then(|primary| primary.lsn.as_ref()?.parse().ok());
    let status = match primary {
        Some(primary) => fetch_archive_status(&session, &primary.peer).await.ok(),
        None => None,
    };
    CurrentWal::Requested {
        position: lsn.map(|lsn| (TimelineId(cluster.timeline), lsn)),
        last_segment: status
            .map(|it| it.last_archived)
            .filter(|name| Segment::parse(name).is_some()),
        error,
    }
}

/// Returns the reason for a failure. That is only a warning, because the target may be older, or only another
/// repository may have failed.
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
    // A mistaken transaction ID must not become that of this commit.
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
