//! `pgctl wal get`: the `restore_command` of a restored server. Fetches one WAL file from the repository, following the
//! restore plan in the data directory.

use super::prefetch_process;
use crate::failure::Failure;
use crate::repositories::Repositories;
use nix::unistd::Uid;
use pg_conf_files::publisher_block;
use repository::{Error, RecoveryFile, RecoveryPlan, RecoveryReader, Repository, WalName};
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long an unreachable repository is retried before recovery is stopped.
const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before the first retry. It doubles up to `LONGEST_PAUSE`.
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

/// Writes the WAL file `name` to `path`. With `is_background`, runs as the prefetch process instead.
///
/// Only a file that the plan does not include yields `WalNotFound`. Other failures yield `StopRecovery`, whose exit
/// code stops the server, because PostgreSQL would treat an ordinary failure as the end of the WAL.
pub async fn run(
    repositories: &Repositories,
    plan_file: &Path,
    name: &str,
    path: &Path,
    is_background: bool,
) -> Result<(), Failure> {
    let name = WalName::parse(name).ok_or(Failure::WalNotFound)?;
    let plan = read_plan(plan_file)?;
    let data_dir = plan_file.parent().unwrap_or(Path::new("."));
    // The publisher block is a file that keeps a restored subscriber from connecting to production's publisher.
    if !belongs_to_other_account(data_dir) && !is_background {
        publisher_block::update_in_recovery(data_dir, matches!(name, WalName::Segment(_)))
            .map_err(|error| stop_recovery(format!("could not isolate the restored copy: {error}")))?;
    }
    if let WalName::Segment(segment) = name {
        if is_background {
            return prefetch_process::serve(repositories, plan, data_dir).await;
        }
        let needs_more_segments = !plan.next_segments(segment, 1).is_empty();
        if needs_more_segments {
            prefetch_process::ensure_started(data_dir);
        }
        if prefetch_process::request(segment, plan.segment_bytes, path, data_dir) {
            return Ok(());
        }
    }
    // This process fetches one file, so it reads nothing ahead.
    let read_ahead_bytes = 0;
    let reader = RecoveryReader::new(plan, data_dir, read_ahead_bytes);
    let file = fetch_with_retries(repositories, &reader, name).await?;
    link_or_write(&file, path)
        .map_err(|error| stop_recovery(format!("could not write file \"{}\": {error}", path.display())))
}

fn stop_recovery(message: String) -> Failure {
    Failure::StopRecovery { message }
}

fn read_plan(plan_file: &Path) -> Result<RecoveryPlan, Failure> {
    let shown = plan_file.display();
    let text = limits::read(plan_file)
        .map_err(|error| stop_recovery(format!("could not read restore plan \"{shown}\": {error}")))?;
    serde_json::from_slice(&text)
        .map_err(|error| stop_recovery(format!("invalid restore plan \"{shown}\": {error}")))
}

/// A server runs as the owner of its data directory. It could not use or remove what another account creates there.
fn belongs_to_other_account(data_dir: &Path) -> bool {
    data_dir
        .metadata()
        .is_ok_and(|it| it.uid() != Uid::effective().as_raw())
}

/// Reads a file from the repository, and retries while that is unavailable.
async fn fetch_with_retries(
    repositories: &Repositories,
    reader: &RecoveryReader,
    name: WalName,
) -> Result<Arc<RecoveryFile>, Failure> {
    let begun = Instant::now();
    let mut retry_delay = FIRST_PAUSE;
    loop {
        let error = match fetch(repositories, reader, name).await {
            Ok(file) => return file.ok_or(Failure::WalNotFound),
            Err(error) => error,
        };
        if !error.is_retryable() || begun.elapsed() >= RETRY_TIMEOUT {
            return Err(stop_recovery(error.to_string()));
        }
        eprintln!(
            "pgctl: {error}; retrying in {}",
            units::HumanDuration(retry_delay)
        );
        tokio::time::sleep(retry_delay).await;
        retry_delay = (retry_delay * 2).min(LONGEST_PAUSE);
    }
}

fn link_or_write(file: &RecoveryFile, path: &Path) -> io::Result<()> {
    if file.link(path).is_some() {
        return Ok(());
    }
    let content = file.read()?;
    write_atomically(path, &mut &*content, content.len() as u64)
}

/// The reason why one attempt to fetch a file failed.
#[derive(Debug, thiserror::Error)]
enum FetchError {
    #[error("{}", .0.message())]
    Config(Failure),
    #[error("could not fetch a file required by the restore plan: {0}")]
    Unreadable(#[source] Error),
    #[error(transparent)]
    Refused(Error),
    #[error(transparent)]
    Unavailable(Error),
}

impl FetchError {
    fn is_retryable(&self) -> bool {
        match self {
            FetchError::Config(_) | FetchError::Unreadable(_) | FetchError::Refused(_) => false,
            FetchError::Unavailable(_) => true,
        }
    }
}

/// Makes one attempt to fetch and validate a file. Returns `None` if the plan does not include it.
async fn fetch(
    repositories: &Repositories,
    reader: &RecoveryReader,
    name: WalName,
) -> Result<Option<Arc<RecoveryFile>>, FetchError> {
    let (config, _) = repositories.read().map_err(FetchError::Config)?;
    let attempt = async { reader.serve(&Repository::open(&config).await?, name).await };
    attempt.await.map_err(|error: Error| match error {
        Error::Missing { .. } | Error::Damaged { .. } | Error::Key { .. } => FetchError::Unreadable(error),
        Error::Refused { .. } => FetchError::Refused(error),
        _ => FetchError::Unavailable(error),
    })
}

/// Writes `content`, which must have `size` bytes, under a temporary name and renames it, so that the server never sees
/// a partial file.
pub(super) fn write_atomically(path: &Path, content: &mut impl Read, size: u64) -> io::Result<()> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".pgctl");
    match io::copy(content, &mut std::fs::File::create(&unfinished)?)? == size {
        true => std::fs::rename(&unfinished, path),
        false => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
