//! `pgctl repo take-over`: transfers ownership of an archive to another cluster.

use crate::failure::Failure;
use crate::output::{self, Format, confirm};
use crate::repositories::{Which, refused};
use crate::wall_time::now_ms;
use repository::{Owner, owner, take_over};
use serde::Serialize;

#[derive(Serialize)]
struct Taken {
    repository: String,
    /// The previous owner's cluster ID, or empty if the archive had no owner.
    from: String,
    by: String,
    taken: bool,
}

pub async fn run(format: Format, which: &Which, by: &str, yes: bool) -> Result<(), Failure> {
    let opened = which.open().await?;
    let last = owner(&opened.repository, &opened.line).await.map_err(refused)?;
    let from = last.map(|(_, owner)| owner.cluster_id).unwrap_or_default();
    if from != by {
        let question = format!(
            "Cluster {from} owns archive {}. Continue only if none of its servers will ever run again. \
             Transfer the archive to cluster {by}?",
            opened.line
        );
        confirm(&question, yes)?;
    }
    let claims = Owner {
        cluster_id: by.to_owned(),
        at_ms: now_ms(),
    };
    let taken = take_over(&opened.repository, &opened.line, &claims)
        .await
        .map_err(refused)?;
    let done = Taken {
        repository: opened.repository.name().to_owned(),
        from,
        by: by.to_owned(),
        taken,
    };
    match format {
        Format::Json => output::json(&done),
        Format::Table if taken => output::line(format!("cluster {by} now owns archive {}", opened.line)),
        Format::Table => output::line("the cluster already owns the archive: nothing to do"),
    }
}
