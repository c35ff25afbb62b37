//! Tracks the WAL that was discarded because the unarchived WAL exceeded `wal_queue_max_bytes`.
//!
//! A discard is recorded durably on this node before the server is allowed to recycle the segment. It is then reported
//! to the cluster, recorded in the repositories once they are reachable, and followed by a full backup.
//!
//! In the stored file and event names, `given-up` means discarded, and `told` means reported.

use crate::Archive;
use crate::error::{FileError, OpenError};
use agent_core::cluster::{Command, EventKind, JobCommand, JobKind};
use agent_core::time::WallTime;
use agent_ports::Consensus;
use agent_ports::checksummed::{self, Checksummed};
use agent_ports::durable;
use agent_ports::wall_time::{now_ms, stamp};
use parking_lot::Mutex;
use repository::{DiscardedWal, record_discarded_wal, still_missing};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

/// The state file that lists discarded segments until all repositories have recorded them.
const LIST_FILE: &str = "given-up.json";
/// The name that a damaged list is renamed to. After the damage is reported, the file becomes `REPORTED_FILE`.
const DAMAGED_FILE: &str = "given-up.damaged";
const REPORTED_FILE: &str = "given-up.damaged.told";
/// The interval between attempts to record the discards in the repositories.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum interval between cluster events. One event per segment would flood the history.
const EVENT_INTERVAL: Duration = Duration::from_secs(60);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);

/// The segments that this node has discarded and that are not yet recorded in every repository.
pub(crate) struct DiscardList {
    path: PathBuf,
    /// `None` while the file cannot be read. No segment is discarded meanwhile.
    names: Mutex<Option<Vec<String>>>,
}

/// Why discarded WAL or a damaged list could not be reported. Every attempt is repeated after `RETRY_INTERVAL`.
#[derive(Debug, thiserror::Error)]
enum ReportError {
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Repository(#[from] repository::Error),
    #[error("could not request a full backup")]
    BackupNotRequested,
    #[error("could not record the cluster event")]
    EventNotRecorded,
    #[error(transparent)]
    RenameDamagedList(FileError),
    #[error(transparent)]
    UpdateList(std::io::Error),
}

impl DiscardList {
    pub(crate) fn open(state_dir: &Path) -> DiscardList {
        let path = state_dir.join(LIST_FILE);
        // An unreadable file is read again, and its error reported, at each use.
        let names = Mutex::new(load(&path).ok());
        DiscardList { path, names }
    }

    /// Durably adds `name` to the list. The segment may be discarded only after this succeeds.
    pub(crate) fn add(&self, name: &str) -> std::io::Result<()> {
        self.change(|names| {
            if names.iter().all(|existing| existing != name) {
                names.push(name.to_owned());
            }
        })
    }

    /// Returns the listed segments, or the error from reading the list.
    fn names(&self) -> Result<Vec<String>, FileError> {
        self.read(&mut self.names.lock())
    }

    /// Returns the `cached` list, after loading it from the file if necessary.
    fn read(&self, cached: &mut Option<Vec<String>>) -> Result<Vec<String>, FileError> {
        match cached {
            Some(names) => Ok(names.clone()),
            None => Ok(cached.insert(load(&self.path)?).clone()),
        }
    }

    /// Returns the path of a damaged list whose loss has not been reported yet.
    fn damaged(&self) -> Option<PathBuf> {
        let path = self.path.with_file_name(DAMAGED_FILE);
        path.exists().then_some(path)
    }

    fn mark_damage_reported(&self) -> std::io::Result<()> {
        rename_durably(&self.path.with_file_name(DAMAGED_FILE), REPORTED_FILE)
    }

    fn remove(&self, recorded: &[String]) -> std::io::Result<()> {
        self.change(|names| names.retain(|name| !recorded.contains(name)))
    }

    /// Applies `change` to the list. The cache is updated only after the file has been replaced durably.
    fn change(&self, change: impl FnOnce(&mut Vec<String>)) -> std::io::Result<()> {
        let mut cached = self.names.lock();
        let mut changed = self.read(&mut cached).map_err(std::io::Error::other)?;
        change(&mut changed);
        let text = checksummed::encode(&serde_json::to_string(&changed)?);
        durable::replace(&self.path, text.as_bytes())?;
        *cached = Some(changed);
        Ok(())
    }
}

/// Reads the list. A damaged file is renamed, so that it is neither mistaken for an empty list nor overwritten.
fn load(path: &Path) -> Result<Vec<String>, FileError> {
    let failed = FileError::at(path);
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(Vec::new()),
        Err(error) => return Err(failed(error)),
    };
    let names = match checksummed::decode(&bytes) {
        Checksummed::Valid(text) => serde_json::from_str(text).ok(),
        // Older agents wrote the file without a checksum.
        Checksummed::Plain(bytes) => serde_json::from_slice(bytes).ok(),
        Checksummed::Damaged => None,
    };
    if names.is_none() {
        rename_durably(path, DAMAGED_FILE).map_err(failed)?;
    }
    Ok(names.unwrap_or_default())
}

/// Gives the file at `path` the new `name`, and syncs its directory.
fn rename_durably(path: &Path, name: &str) -> std::io::Result<()> {
    std::fs::rename(path, path.with_file_name(name))?;
    std::fs::File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// The discards since the agent started that cluster events have reported.
#[derive(Default)]
struct Reported {
    count: u64,
    /// The time of the last event.
    at: Option<Instant>,
}

impl Reported {
    /// Returns how many of `total` discards are new, if an event for them is due. That is at most once per
    /// `EVENT_INTERVAL`.
    fn due(&self, total: u64) -> Option<u64> {
        let is_due = total > self.count && self.at.is_none_or(|at| at.elapsed() >= EVENT_INTERVAL);
        is_due.then(|| total - self.count)
    }
}

/// Reports and records discarded WAL, until the archive is dropped.
pub(crate) async fn run(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    let mut reported = Reported::default();
    loop {
        let Some(archive) = archive.upgrade() else { return };
        let discarded_count = archive.pusher.counters().discarded;
        match archive.pusher.discard_list().names() {
            Ok(names) => {
                if let Some(count) = reported.due(discarded_count)
                    && report_discards(&archive, &consensus, count, &names).await
                {
                    reported = Reported {
                        count: discarded_count,
                        at: Some(Instant::now()),
                    };
                }
                if !names.is_empty()
                    && let Err(error) = record_in_repositories(&archive, &consensus, names).await
                {
                    tracing::warn!(
                        %error,
                        "could not record discarded WAL in every repository; retrying"
                    );
                }
            }
            Err(error) => tracing::error!(
                %error,
                "could not read the list of discarded WAL segments; wal_queue_max_bytes is not enforced \
                 until it is readable, so monitor free disk space in pg_wal"
            ),
        }
        if let Some(path) = archive.pusher.discard_list().damaged()
            && let Err(error) = report_damaged_list(&archive, &consensus, &path).await
        {
            tracing::error!(%error, "list of discarded WAL segments is damaged");
        }
        // Do not keep the archive alive while sleeping.
        drop(archive);
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

/// Records a cluster event for `count` new discards, and returns whether it was committed.
async fn report_discards(
    archive: &Archive,
    consensus: &Arc<dyn Consensus>,
    count: u64,
    names: &[String],
) -> bool {
    let text = format!(
        "{}: discarded {count} unarchived WAL segments because wal_queue_max_bytes was exceeded; the last \
         was {}",
        archive.config.node,
        names.last().map_or("", String::as_str)
    );
    propose(consensus, |at| Command::note(EventKind::WalDiscarded, text, at)).await
}

/// Reports that the list of discarded segments is lost, and requests a full backup that covers any gap. Gaps are still
/// detected from the missing segments, and none is attributed to a discard by guessing.
async fn report_damaged_list(
    archive: &Archive,
    consensus: &Arc<dyn Consensus>,
    path: &Path,
) -> Result<(), ReportError> {
    let why = format!(
        "{}: list of discarded WAL segments \"{}\" is damaged, so the WAL archive may have unrecorded gaps; \
         see \"pgctl wal holes\"",
        archive.config.node,
        path.with_file_name(REPORTED_FILE).display()
    );
    if !request_full_backup(consensus, why.clone()).await {
        return Err(ReportError::BackupNotRequested);
    }
    let recorded = propose(consensus, |at| Command::note(EventKind::WalDiscarded, why, at));
    if !recorded.await {
        return Err(ReportError::EventNotRecorded);
    }
    let reported = archive.pusher.discard_list().mark_damage_reported();
    reported
        .map_err(FileError::at(path))
        .map_err(ReportError::RenameDamagedList)
}

/// Records the discarded segments in every repository that lacks them, requests a full backup, and removes them from
/// the list.
async fn record_in_repositories(
    archive: &Archive,
    consensus: &Arc<dyn Consensus>,
    names: Vec<String>,
) -> Result<(), ReportError> {
    let (incarnation, repositories) = archive.all_repositories().await?;
    let mut max_missing = 0;
    for repository in &repositories {
        let segments = still_missing(repository, &incarnation, &names).await?;
        if segments.is_empty() {
            continue;
        }
        max_missing = segments.len().max(max_missing);
        let record = DiscardedWal {
            node: archive.config.node.clone(),
            segments,
            at_ms: now_ms(),
            why: "unarchived WAL exceeded wal_queue_max_bytes".to_owned(),
        };
        record_discarded_wal(repository, &incarnation, &record).await?;
    }
    if max_missing > 0 {
        let why = format!(
            "{max_missing} segments are missing from the WAL archive: discarded by {}",
            archive.config.node
        );
        if !request_full_backup(consensus, why).await {
            return Err(ReportError::BackupNotRequested);
        }
    }
    let removed = archive.pusher.discard_list().remove(&names);
    removed.map_err(ReportError::UpdateList)
}

/// Requests a full backup as a scheduled job, so that the cluster chooses a node and retries on another if that one
/// fails.
pub(crate) async fn request_full_backup(consensus: &Arc<dyn Consensus>, why: String) -> bool {
    propose(consensus, |at| {
        Command::Job(Box::new(JobCommand::Request {
            kind: JobKind::Backup,
            why,
            at,
        }))
    })
    .await
}

/// Proposes a command to the cluster, and returns whether it was committed. A failure is logged.
pub(crate) async fn propose(
    consensus: &Arc<dyn Consensus>,
    command: impl FnOnce(WallTime) -> Command,
) -> bool {
    match consensus.propose(command(stamp()), PROPOSAL_TIMEOUT).await {
        Ok(_) => true,
        Err(error) => {
            tracing::warn!(%error, "could not update the cluster state");
            false
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn list_survives_restart_until_recorded() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        let list = DiscardList::open(dir.path());
        for name in ["a", "b", "a"] {
            list.add(name).expect("update the list");
        }
        let names = |list: &DiscardList| list.names().expect("the list should be intact");
        let again = DiscardList::open(dir.path());
        assert_eq!(names(&again), ["a", "b"]);
        again.remove(&["a".to_owned()]).expect("writable");
        assert_eq!(names(&DiscardList::open(dir.path())), ["b"]);
        assert_eq!(again.damaged(), None);
        assert!(
            DiscardList::open(&dir.path().join("nowhere")).add("c").is_err(),
            "a failed write must be reported"
        );
    }

    #[test]
    fn damaged_list_is_kept_until_reported() {
        let intact = checksummed::encode(r#"["000000010000000000000007"]"#);
        let flipped = intact.replace("07", "06");
        for damage in ["", "[\"0000", "sealed\n", flipped.as_str(), "\0\0\0\0"] {
            let dir = tempfile::tempdir().expect("create a temporary directory");
            std::fs::write(dir.path().join(LIST_FILE), damage).expect("write the damaged list");
            let list = DiscardList::open(dir.path());
            let kept = list.damaged().expect("the damage should be detected");
            list.add("b")
                .expect("adding should work after the damaged list is set aside");
            let again = DiscardList::open(dir.path());
            assert_eq!(again.names().expect("read the list"), ["b"], "{damage:?}");
            assert_eq!(
                again.damaged(),
                Some(kept.clone()),
                "{damage:?}: the damage must still be known after a restart"
            );
            assert_eq!(
                std::fs::read(&kept).expect("the damaged file should be kept"),
                damage.as_bytes()
            );
            again.mark_damage_reported().expect("mark the damage as reported");
            assert_eq!(DiscardList::open(dir.path()).damaged(), None, "{damage:?}");
        }
    }

    #[test]
    fn reads_old_format_and_rejects_adds_while_unreadable() {
        let dir = tempfile::tempdir().expect("create a temporary directory");
        std::fs::write(dir.path().join(LIST_FILE), r#"["a"]"#).expect("write the list");
        let list = DiscardList::open(dir.path());
        list.add("b").expect("update the list");
        let names = DiscardList::open(dir.path()).names();
        assert_eq!(names.expect("read the list"), ["a", "b"]);
        let other = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(other.path().join(LIST_FILE)).expect("create a directory in place of the file");
        let list = DiscardList::open(other.path());
        assert!(list.names().is_err() && list.add("c").is_err());
        std::fs::remove_dir(other.path().join(LIST_FILE)).expect("remove the directory");
        list.add("c")
            .expect("adding should work once the list is readable");
    }
}
