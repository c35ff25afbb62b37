//! Has the primary archive its current WAL, so that a restore can reach a recent target.

use crate::commands::select_agent::{NodeSelection, member_by_name};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::request_error::RequestError;
use crate::session::Session;
use proto::archive::ArchiveCurrentWalRequest;
use proto::control::Cluster;
use repository::{IncarnationKey, RecoveryTarget};
use std::time::Duration;

/// Longer than the agent waits for the archiver.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Calls `archive` if the agents belong to the cluster that writes `incarnation`. Returns whether it did.
pub(super) async fn archive_for(
    globals: &Globals,
    incarnation: &IncarnationKey,
    target: &RecoveryTarget,
) -> bool {
    // A restore often runs where no cluster does, so it is no error that none responds.
    let Ok(session) = globals.session() else {
        return false;
    };
    let Ok(cluster) = session.cluster().await else {
        return false;
    };
    let is_writer = cluster.name == incarnation.cluster() && cluster.system_id == incarnation.incarnation();
    if is_writer {
        archive(&session, &cluster, target).await;
    }
    is_writer
}

/// A failure is only a warning, because the target may be older, or only another repository may have failed.
pub(super) async fn archive(session: &Session, cluster: &Cluster, target: &RecoveryTarget) {
    let Ok(primary) = member_by_name(cluster, &cluster.holder) else {
        return eprintln!("warning: the archive may lack recent WAL: there is no primary");
    };
    // A mistaken transaction ID must not become that of this commit.
    let commit = matches!(target, RecoveryTarget::Time(_) | RecoveryTarget::Lsn(_));
    eprintln!("archiving the current WAL of node \"{}\"", primary.name);
    let archived = async {
        let mut agent = NodeSelection::named(&primary.name)
            .connect_in(session, cluster)
            .await?;
        let request = agent
            .client
            .archive_current_wal(ArchiveCurrentWalRequest { commit });
        let answered = tokio::time::timeout(TIMEOUT, request).await;
        let answered = answered.map_err(|_| Failure::Unreachable {
            tried: vec![RequestError::TimedOutAfter(TIMEOUT).at_member(primary)],
        })?;
        answered.map_err(|status| agent.failed(&status))
    };
    if let Err(failure) = archived.await {
        eprintln!("warning: the archive may lack recent WAL: {}", failure.message());
    }
}
