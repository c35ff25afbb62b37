//! `pgctl repo inspect`: summarizes the contents of backup repositories, without an agent.
//!
//! The field names of `RepositorySummary` are released JSON keys: `lines` lists the incarnations (the archive of one
//! cluster name and system identifier), `heaps` holds the totals per directory, and `strange` lists unexpected objects.

use crate::failure::Failure;
use crate::output::{self, Format, bytes, or_dash};
use crate::repositories::{Repositories, repository_failure};
use crate::wall_time::utc;
use repository::{RepositorySummary, inspect};
use serde::Serialize;

#[derive(Serialize)]
struct RepositoryInspection {
    repository: String,
    #[serde(flatten)]
    survey: RepositorySummary,
}

pub async fn run(format: Format, repositories: &Repositories) -> Result<(), Failure> {
    let mut all = Vec::new();
    for config in repositories.read_each()?.0 {
        let survey = inspect(&config).await.map_err(repository_failure)?;
        all.push(RepositoryInspection {
            repository: config.name,
            survey,
        });
    }
    match format {
        Format::Json => output::json(&all),
        Format::Table => all.iter().try_for_each(print),
    }
}

fn print(inspected: &RepositoryInspection) -> Result<(), Failure> {
    let survey = &inspected.survey;
    let id = match (&survey.id, survey.format) {
        (Some(id), Some(format)) => format!("id {id}, format {format}"),
        _ => "repository.json is MISSING: see `pgctl repo adopt`".to_owned(),
    };
    output::line(format!("repository {}: {id}", inspected.repository))?;
    let time = |ms: Option<i64>| or_dash(ms.and_then(|ms| u64::try_from(ms).ok()).map(utc));
    for incarnation in &survey.lines {
        output::line(format!(
            "  {} (incarnation {}), written {} to {}",
            incarnation.cluster,
            incarnation.incarnation,
            time(incarnation.oldest_ms),
            time(incarnation.newest_ms)
        ))?;
        if let Some(owner) = &incarnation.owner {
            output::line(format!("    owner: cluster {owner}"))?;
        }
        if let Some(key) = &incarnation.current_key {
            output::line(format!("    current encryption key: {key}"))?;
        }
        for (directory, totals) in &incarnation.heaps {
            output::line(format!(
                "    {directory:<10} {:>8} objects  {:>10}",
                totals.objects,
                bytes(totals.stored_bytes)
            ))?;
        }
        for (key_id, count) in &incarnation.keys {
            let key_note = if survey.key.as_deref() == Some(key_id) {
                " (the configured key)"
            } else {
                ""
            };
            output::line(format!(
                "    {count} data keys encrypted with key {key_id}{key_note}"
            ))?;
        }
    }
    for path in &survey.temporary {
        output::line(format!(
            "  temporary file from an interrupted write: {}",
            path.display()
        ))?;
    }
    for key in &survey.strange {
        output::line(format!("  unexpected object: {key}"))?;
    }
    Ok(())
}
