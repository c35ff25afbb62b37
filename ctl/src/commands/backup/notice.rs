//! Tells the cluster about a command that has worked on its repositories, so that `pgctl status` shows the result.

use crate::commands::safety;
use crate::commands::select_agent::NodeSelection;
use crate::globals::Globals;
use crate::repositories::OpenedRepository;
use crate::session::Session;
use agent_core::cluster::JobKind;
use proto::archive::RecordMaintenanceRequest;
use proto::control::Cluster;
use std::time::Duration;

const TIMEOUT: Duration = Duration::from_secs(12);

/// Describes `repositories`. `succeeded` is the job whose work the command has done in each.
pub(super) fn of(repositories: &[OpenedRepository], succeeded: Option<JobKind>) -> RecordMaintenanceRequest {
    RecordMaintenanceRequest {
        incarnation: repositories
            .first()
            .map(|it| it.incarnation_key.to_string())
            .unwrap_or_default(),
        repository_ids: repositories
            .iter()
            .map(|it| it.repository.id().to_owned())
            .collect(),
        succeeded: succeeded.map(|kind| kind.name().to_owned()).unwrap_or_default(),
    }
}

/// These commands need no cluster. An agent that is not reached finds the changes at its next listing.
pub(super) async fn send(globals: &Globals, notice: RecordMaintenanceRequest) {
    if let Ok(session) = globals.session() {
        send_in(&session, notice).await;
    }
}

/// If the cluster still reports that it has no backup, has the primary list the repositories, and waits briefly for the
/// result.
pub(super) async fn announce_first_backup(session: &Session) {
    let has_no_backup = |cluster: &Cluster| cluster.safety.as_ref().is_some_and(|it| it.no_backup);
    let Some(cluster) = session.cluster().await.ok().filter(has_no_backup) else {
        return;
    };
    let notice = RecordMaintenanceRequest {
        incarnation: format!("{}/{}", cluster.name, cluster.system_id),
        ..RecordMaintenanceRequest::default()
    };
    send_in(session, notice).await;
    // The listing must also reach the agent that answers.
    let _ = safety::poll_while(session, has_no_backup).await;
}

async fn send_in(session: &Session, notice: RecordMaintenanceRequest) {
    let request = async {
        let cluster = session.cluster().await.ok()?;
        let mut primary = NodeSelection::named(&cluster.holder)
            .connect_in(session, &cluster)
            .await
            .ok()?;
        primary.client.record_maintenance(notice).await.ok()
    };
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(request)).await;
}
