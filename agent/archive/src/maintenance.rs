//! The scheduled jobs that involve only the repositories: retention and sampled verification.

use super::Archive;
use agent_core::units::Size;
use agent_ports::wall_time::stamp;
use repository::{Error, Expiry, Line, Repository, Share, Verified, expire, mend, predecessors, verify};
use std::sync::Arc;

const DAY_MS: i64 = 86_400_000;

/// The outcome of a scheduled verification, with its summary.
pub(super) enum Read {
    Whole(String),
    /// Some objects are defective, and no repository has an intact copy.
    Wrong(String),
}

/// Applies every repository's retention policy, and returns a summary.
pub(super) async fn expire_all(archive: Arc<Archive>) -> Result<String, String> {
    let (line, repositories, mut trouble) = opened(&archive).await?;
    let under_way = (archive.sight)().under_way;
    let mut said = Vec::new();
    for repository in &repositories {
        let config = archive.doors.config(repository.name());
        let Some(policy) = config.and_then(|config| config.retention.as_ref()) else {
            said.push(format!("{}: no retention policy", repository.name()));
            continue;
        };
        let done = match expire(repository, &line, policy, now_ms(), &under_way, false).await {
            Ok(done) => done,
            Err(error) => {
                trouble = Some(error);
                continue;
            }
        };
        said.push(format!("{}: {}", repository.name(), in_words(&done)));
        let earlier = async {
            for old in predecessors(repository, &line).await? {
                let done = expire(repository, &old, policy, now_ms(), &[], false).await?;
                said.push(format!(
                    "{}, incarnation {}: {}",
                    repository.name(),
                    old.incarnation(),
                    in_words(&done)
                ));
            }
            Ok(())
        };
        trouble = earlier.await.err().or(trouble);
    }
    ended(said, trouble)
}

fn in_words(done: &Expiry) -> String {
    let marked = done.going.iter().filter(|it| it.marked_ms.is_none()).count();
    let gone = &done.deleted;
    let mut text = format!(
        "{marked} marked for deletion; {} backups, {} segments and {} other items deleted, {} freed",
        gone.backups.len(),
        gone.segments,
        gone.beside,
        Size(gone.stored_bytes)
    );
    if let Some(first) = done.put_off.first() {
        text += &format!(
            "; deletion of {} backups postponed: {}: {}",
            done.put_off.len(),
            first.backup,
            first.why
        );
    }
    text
}

/// Verifies today's sample of every repository, and repairs what another repository has intact.
pub(super) async fn verify_share(archive: Arc<Archive>, percent: u32) -> Result<Read, String> {
    let (line, repositories, mut trouble) = opened(&archive).await?;
    let share = (percent < 100).then(|| Share {
        part: f64::from(percent) / 100.0,
        round: u64::try_from(now_ms() / DAY_MS).unwrap_or(0),
    });
    let (mut said, mut wrong) = (Vec::new(), false);
    for repository in &repositories {
        let verified = match look(repository, &line, &repositories, share).await {
            Ok(verified) => verified,
            Err(error) => {
                trouble = Some(error);
                continue;
            }
        };
        let left: Vec<&str> = verified
            .findings
            .iter()
            .filter(|finding| finding.mended_from.is_none())
            .map(|finding| finding.key.as_str())
            .collect();
        let mended = verified.findings.len() - left.len();
        let mut text = format!("{}: {} objects read", repository.name(), verified.objects);
        if mended > 0 {
            text += &format!(", {mended} repaired");
        }
        if let Some(first) = left.first() {
            wrong = true;
            text += &format!(
                ", {} failed verification (first: {first}); see \"pgctl backup verify\"",
                left.len()
            );
        }
        if let Some(newest) = verified.warnings.last() {
            text += &format!(", warning: {newest}");
        }
        said.push(text);
    }
    if wrong {
        // An error from one repository must not hide damage in another.
        said.extend(trouble.map(|error| error.to_string()));
        return Ok(Read::Wrong(said.join("; ")));
    }
    ended(said, trouble).map(Read::Whole)
}

/// Joins the messages and the error, if any. The result is `Err` if there was an error.
fn ended(mut said: Vec<String>, trouble: Option<Error>) -> Result<String, String> {
    let failed = trouble.is_some();
    said.extend(trouble.map(|error| error.to_string()));
    let said = said.join("; ");
    if failed { Err(said) } else { Ok(said) }
}

async fn look(
    repository: &Repository,
    line: &Line,
    all: &[Repository],
    share: Option<Share>,
) -> Result<Verified, Error> {
    let mut verified = verify(repository, line, share, None, |_, _| {}).await?;
    if verified.findings.is_empty() {
        return Ok(verified);
    }
    for finding in &verified.findings {
        tracing::error!(
            repository = repository.name(),
            key = finding.key,
            wrong = %finding.wrong,
            why = finding.why,
            "repository object failed verification"
        );
    }
    mend(repository, line, all, &mut verified.findings).await?;
    Ok(verified)
}

/// Returns the usable repositories, and the error of an unusable one, if any.
async fn opened(archive: &Archive) -> Result<(Line, Vec<Repository>, Option<Error>), String> {
    let line = archive.line()?;
    let (usable, trouble) = archive.doors.usable(&line).await;
    let repositories = usable.into_iter().map(|opened| opened.plain).collect();
    Ok((line, repositories, trouble))
}

fn now_ms() -> i64 {
    i64::try_from(stamp().0).unwrap_or(i64::MAX)
}
