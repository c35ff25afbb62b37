//! `pgctl repo take-over`: transfers ownership of an archive to another cluster.

use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::repositories::{RepositoryArgs, repository_failure};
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
    repository_args: &RepositoryArgs,
    by: &str,
    yes: bool,
) -> Result<(), Failure> {
    let opened = repository_args.open().await?;
    let last = owner(&opened.repository, &opened.incarnation_key)
        .await
        .map_err(repository_failure)?;
    let from = last.map(|(_, owner)| owner.cluster_id).unwrap_or_default();
    if from != by {
        let question = format!(
            "Cluster {from} owns archive {}. Continue only if none of its servers will ever run again. \
             Transfer the archive to cluster {by}?",
            opened.incarnation_key
        );
        confirm(&question, yes)?;
    }
    let new_owner = Owner {
        cluster_id: by.to_owned(),
        at_ms: now_ms(),
    };
    let taken = take_over(&opened.repository, &opened.incarnation_key, &new_owner)
        .await
        .map_err(repository_failure)?;
    let result = TakeOverResult {
        repository: opened.repository.name().to_owned(),
        from,
        by: by.to_owned(),
        taken,
    };
    match format {
        Format::Json => output::json(&result),
        Format::Table if taken => output::line(format!(
            "cluster {by} now owns archive {}",
            opened.incarnation_key
        )),
        Format::Table => output::line("the cluster already owns the archive: nothing to do"),
    }
}
