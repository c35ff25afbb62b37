//! `pgctl wal status`: shows the archiving status of each data node.
//!
//! In the agents' replies, `ready` counts the WAL files that wait to be archived, and a repository's `trouble` is its
//! current error.

use crate::failure::Failure;
use crate::globals::Globals;
use crate::member_fields::MemberFields;
use crate::output::{self, Format, or_dash, text_or_dash};
use crate::request_error::RequestError;
use crate::session::Session;
use crate::wall_time::{format_duration, utc};
use agent_core::cluster::MemberKind;
use proto::archive::archive_client::ArchiveClient;
use proto::archive::{ArchiveStatus, StatusRequest};
use std::time::Duration;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn run(globals: &Globals) -> Result<(), Failure> {
    let session = globals.session()?;
    let cluster = session.cluster().await?;
    let mut answers = Vec::new();
    let mut errors = Vec::new();
    for member in cluster
        .members
        .iter()
        .filter(|member| member.kind() == Some(MemberKind::Data))
    {
        match fetch_archive_status(&session, &member.peer).await {
            Ok(status) => answers.push(status),
            Err(error) => errors.push(error.at_member(member)),
        }
    }
    if answers.is_empty() {
        return Err(Failure::Unreachable { tried: errors });
    }
    for attempt in &errors {
        eprintln!("could not get the archiving status of {}", attempt.message);
    }
    if globals.output == Format::Json {
        return output::json(&answers);
    }
    let headings = [
        "NODE",
        "WAITING",
        "OLDEST",
        "LAST ARCHIVED",
        "AT",
        "ARCHIVED",
        "ALREADY STORED",
        "FAILED",
        "QUARANTINED",
    ];
    output::fitted_table(
        &headings,
        &["ALREADY STORED", "ARCHIVED", "QUARANTINED", "AT"],
        answers.iter().map(row),
    )?;
    answers.iter().try_for_each(print_problems)
}

fn print_problems(status: &ArchiveStatus) -> Result<(), Failure> {
    if status.archiving == Some(false) {
        output::line(format!(
            "{}: archiving is not in effect; run \"pgctl restart --pending\", or remove the archive settings made \
             with ALTER SYSTEM",
            status.node
        ))?;
    }
    for repository in status.repositories.iter().filter(|it| !it.trouble.is_empty()) {
        // Most errors already begin with the repository's name.
        let prefix = format!("repository \"{}\": ", repository.name);
        let error = repository.trouble.trim_start_matches(prefix.as_str());
        output::line(format!(
            "{}: repository {}: {error}",
            status.node, repository.name
        ))?;
    }
    // The archiver's error is often that of a repository, which was just printed.
    let is_repeated = status
        .repositories
        .iter()
        .any(|it| !it.trouble.is_empty() && status.last_error.ends_with(&it.trouble));
    if status.ready > 0 && !status.last_error.is_empty() && !is_repeated {
        output::line(format!("{}: {}", status.node, status.last_error))?;
    }
    Ok(())
}

/// Fetches the archiving status from one agent.
pub async fn fetch_archive_status(session: &Session, peer: &str) -> Result<ArchiveStatus, RequestError> {
    let request = async {
        let channel = session.connect(peer).await?;
        let status = ArchiveClient::new(channel).status(StatusRequest {}).await;
        status.map_err(RequestError::from)
    };
    match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
        Ok(answer) => answer.map(tonic::Response::into_inner),
        Err(_) => Err(RequestError::TimedOut),
    }
}

fn row(status: &ArchiveStatus) -> Vec<String> {
    vec![
        status.node.clone(),
        status.ready.to_string(),
        or_dash(status.oldest_ready_age_ms.map(format_duration)),
        text_or_dash(&status.last_archived),
        or_dash(status.last_archived_at_unix_ms.map(utc)),
        status.archived.to_string(),
        status.already_there.to_string(),
        status.failed.to_string(),
        status.quarantined.to_string(),
    ]
}
