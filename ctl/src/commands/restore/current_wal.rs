//! Has the primary archive its current WAL, so that a restore can reach a recent target.

use crate::commands::select_agent::{NodeSelection, member_by_name};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::request_error::RequestError;
use crate::session::Session;
use proto::archive::ArchiveCurrentWalRequest;
use proto::control::Cluster;
use repository::IncarnationKey;
use std::time::Duration;

/// Longer than the agent waits for the archiver.
const TIMEOUT: Duration = Duration::from_secs(40);

/// Archives the current WAL if the agents belong to the cluster that writes `incarnation`. Returns whether it did.
pub(super) async fn archive_for(globals: &Globals, incarnation: &IncarnationKey) -> bool {
    // A restore often runs where no cluster does, so it is no error that none responds.
    let Ok(session) = globals.session() else {
        return false;
    };
    let Ok(cluster) = session.cluster().await else {
        return false;
    };
    cluster.name == incarnation.cluster()
        && cluster.system_id == incarnation.incarnation()
        && archive(&session, &cluster).await
}

/// Returns whether the WAL was archived. A failure is only a warning, because an older target does not need it.
pub(super) async fn archive(session: &Session, cluster: &Cluster) -> bool {
    let Ok(primary) = member_by_name(cluster, &cluster.holder) else {
        return false;
    };
    eprintln!("archiving the current WAL of node \"{}\"", primary.name);
    let archived = async {
        let mut agent = NodeSelection::named(&primary.name)
            .connect_in(session, cluster)
            .await?;
        let request = agent.client.archive_current_wal(ArchiveCurrentWalRequest {});
        let answered = tokio::time::timeout(TIMEOUT, request).await;
        let answered = answered.map_err(|_| Failure::Unreachable {
            tried: vec![RequestError::TimedOutAfter(TIMEOUT).at_member(primary)],
        })?;
        answered.map_err(|status| agent.failed(&status))
    };
    let result = archived.await;
    if let Err(failure) = &result {
        eprintln!(
            "warning: could not archive the current WAL: {}",
            failure.message()
        );
    }
    result.is_ok()
}
