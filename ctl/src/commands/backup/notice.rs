//! Tells the cluster about a command that has worked on its repositories, so that `pgctl status` shows the result.

use crate::commands::select_agent::NodeSelection;
use crate::globals::Globals;
use crate::repositories::OpenedRepository;
use agent_core::cluster::JobKind;
use proto::archive::RecordMaintenanceRequest;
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
    let request = async {
        let session = globals.session().ok()?;
        let cluster = session.cluster().await.ok()?;
        let mut primary = NodeSelection::named(&cluster.holder)
            .connect_in(&session, &cluster)
            .await
            .ok()?;
        primary.client.record_maintenance(notice).await.ok()
    };
    let _ = tokio::time::timeout(TIMEOUT, Box::pin(request)).await;
}
