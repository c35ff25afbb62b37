//! `pgctl wal get`: the `restore_command` of a restored server.

use super::read_ahead;
use crate::failure::Failure;
use crate::repositories::Which;
use repository::{Error, Fetched, RecoveryOrder, Repository, WalName};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

/// How long an unreachable repository is retried before recovery is stopped.
const BUDGET: Duration = Duration::from_secs(60);
const FIRST_PAUSE: Duration = Duration::from_millis(500);
const LONGEST_PAUSE: Duration = Duration::from_secs(5);

pub async fn run(
    which: &Which,
    order: &Path,
    name: &str,
    path: &Path,
    is_background: bool,
) -> Result<(), Failure> {
    let stop = |message: String| Failure::StopRecovery { message };
    let name = match WalName::parse(name) {
        Some(name) => name,
        None => return Err(Failure::Absent),
    };
    let text = limits::read(order).map_err(|error| {
        stop(format!(
            "could not read restore plan \"{}\": {error}",
            order.display()
        ))
    })?;
    let plan: RecoveryOrder = serde_json::from_slice(&text)
        .map_err(|error| stop(format!("invalid restore plan \"{}\": {error}", order.display())))?;
    let data = order.parent().unwrap_or(Path::new("."));
    if let WalName::Segment(segment) = name {
        if is_background {
            return read_ahead::serve(which, plan, segment, data).await;
        }
        if !plan.after(segment, 1).is_empty() {
            read_ahead::ensure_started(data);
        }
        if read_ahead::request(segment, path, data) {
            return Ok(());
        }
    }
    let begun = Instant::now();
    let mut pause = FIRST_PAUSE;
    loop {
        match fetch(which, &plan, name, data).await {
            Ok(Some(fetched)) => return put(path, &fetched).map_err(stop),
            Ok(None) => return Err(Failure::Absent),
            Err(Trouble::Lasting(error)) => return Err(stop(error)),
            Err(Trouble::Passing(error)) if begun.elapsed() >= BUDGET => return Err(stop(error)),
            Err(Trouble::Passing(error)) => {
                eprintln!("pgctl: {error}; retrying in {}", agent_core::units::Span(pause))
            }
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(LONGEST_PAUSE);
    }
}

enum Trouble {
    /// A retry may succeed.
    Passing(String),
    Lasting(String),
}

async fn fetch(
    which: &Which,
    plan: &RecoveryOrder,
    name: WalName,
    data: &Path,
) -> Result<Option<Fetched>, Trouble> {
    let (config, _) = which
        .read()
        .map_err(|failure| Trouble::Lasting(failure.message()))?;
    let asked = async {
        let repository = Repository::open(&config).await?;
        let fetched = plan.fetch(&repository, name).await?;
        if let (WalName::Segment(segment), Some(fetched)) = (name, &fetched) {
            plan.guard(&repository, segment, &fetched.content, data).await?;
        }
        Ok(fetched)
    };
    asked.await.map_err(|error: Error| match error {
        Error::Missing { .. } | Error::Damaged { .. } | Error::Key { .. } => Trouble::Lasting(format!(
            "could not fetch a file required by the restore plan: {error}"
        )),
        error @ Error::Refused { .. } => Trouble::Lasting(error.to_string()),
        error => Trouble::Passing(error.to_string()),
    })
}

/// Writes the file under a temporary name and renames it, so that the server never sees a partial file.
fn put(path: &Path, fetched: &Fetched) -> Result<(), String> {
    let mut unfinished = path.as_os_str().to_owned();
    unfinished.push(".pgctl");
    let unfinished = PathBuf::from(unfinished);
    fetched
        .write_to(&unfinished)
        .and_then(|()| std::fs::rename(&unfinished, path))
        .map_err(|error| format!("could not write file \"{}\": {error}", path.display()))
}
