//! `pgctl repo take-over`: transfers ownership of an archive (a cluster's backups and WAL) to another cluster.
//!
//! A repository rejects a restored copy that was bootstrapped under the name of its source cluster. This command makes
//! the copy the owner once the source cluster is permanently retired.

use crate::failure::Failure;
use crate::output::{self, Format};
use crate::preflight::{Consent, Preflight, Unattended};
use crate::repositories::{Repositories, repository_failure};
use crate::wall_time::now_ms;
use repository::{Owner, owner, take_over};
use serde::Serialize;

#[derive(Serialize)]
struct TakeOverResult {
    repository: String,
    /// The previous owner's cluster ID, or empty if the archive had no owner.
    from: String,
    /// The new owner's cluster ID.
    by: String,
    /// Whether the owner changed.
    taken: bool,
}

pub async fn run(
    format: Format,
    repositories: &Repositories,
    new_cluster_id: &str,
    consent: Consent,
) -> Result<(), Failure> {
    let opened = repositories.open().await?;
    let last_owner = owner(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    let previous_cluster_id = last_owner.map(|(_, owner)| owner.cluster_id).unwrap_or_default();
    let question = format!(
        "Cluster {previous_cluster_id} owns archive {}. Continue only if none of its servers will ever run again. \
         Transfer the archive to cluster {new_cluster_id}?",
        opened.incarnation_key
    );
    let change = format!(
        "the archive in repository {}, from cluster {previous_cluster_id} to cluster {new_cluster_id}",
        opened.config.name
    );
    let is_other = previous_cluster_id != new_cluster_id;
    let consent = Consent {
        yes: consent.yes || !is_other,
        ..consent
    };
    Preflight::of_archives([&opened])
        .changes("transfer", is_other.then_some(change))
        .pass(format, consent, &question, Unattended::Refuse)?;
    let new_owner = Owner {
        cluster_id: new_cluster_id.to_owned(),
        at_ms: now_ms(),
    };
    let taken = take_over(&opened.repository, &opened.incarnation_key, &new_owner)
        .await
        .map_err(repository_failure)?;
    let result = TakeOverResult {
        repository: opened.repository.name().to_owned(),
        from: previous_cluster_id,
        by: new_cluster_id.to_owned(),
        taken,
    };
    match format {
        Format::Json => output::json(&result),
        Format::Table if taken => output::line(format!(
            "cluster {new_cluster_id} now owns archive {}",
            opened.incarnation_key
        )),
        Format::Table => output::line("the cluster already owns the archive: nothing to do"),
    }
}
