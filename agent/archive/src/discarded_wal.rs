//! Tracks the WAL that was discarded because the unarchived WAL exceeded `wal_queue_max_bytes`.
//!
//! A discard is recorded durably on this node before the server is allowed to recycle the segment. It is then reported
//! to the cluster, recorded in the repositories once they are reachable, and followed by a full backup.

use super::Archive;
use agent_core::cluster::{Command, DutyChange, DutyKind};
use agent_core::time::WallTime;
use agent_ports::Consensus;
use agent_ports::durable;
use agent_ports::sealed::{self, Sealed};
use agent_ports::wall_time::stamp;
use repository::{GivenUp, note_given_up, still_missing};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::{Duration, Instant};

/// The state file that lists discarded segments until all repositories have recorded them.
const FILE: &str = "given-up.json";
/// The names of a damaged list before and after the damage is reported.
const DAMAGED: &str = "given-up.damaged";
const TOLD: &str = "given-up.damaged.told";
/// The interval between attempts to record the discards in the repositories.
const EVERY: Duration = Duration::from_secs(5);
/// The minimum interval between cluster events. One event per segment would flood the history.
const TELL: Duration = Duration::from_secs(60);
const PROPOSAL: Duration = Duration::from_secs(5);

/// The segments that this node has discarded and that are not yet recorded in every repository.
pub(super) struct Ledger {
    path: PathBuf,
    known: Mutex<Known>,
}

#[derive(Default)]
struct Known {
    names: Vec<String>,
    /// The error from reading the file. No segment is discarded while it is set.
    unread: Option<String>,
}

impl Ledger {
    pub(super) fn open(state_dir: &Path) -> Ledger {
        let path = state_dir.join(FILE);
        let known = Mutex::new(load(&path));
        Ledger { path, known }
    }

    /// Durably adds `name` to the list. The segment may be discarded only after this succeeds.
    pub(super) fn add(&self, name: &str) -> std::io::Result<()> {
        self.change(|names| {
            if names.iter().all(|known| known != name) {
                names.push(name.to_owned());
            }
        })
    }

    /// Returns the listed segments, or the error from reading the list.
    fn names(&self) -> Result<Vec<String>, String> {
        self.read(&mut self.known())
    }

    fn read(&self, known: &mut Known) -> Result<Vec<String>, String> {
        if known.unread.is_some() {
            *known = load(&self.path);
        }
        match &known.unread {
            Some(why) => Err(why.clone()),
            None => Ok(known.names.clone()),
        }
    }

    /// Returns the path of a damaged list whose loss has not been reported yet.
    fn damaged(&self) -> Option<PathBuf> {
        let path = self.path.with_file_name(DAMAGED);
        path.exists().then_some(path)
    }

    fn damage_was_told(&self) -> std::io::Result<()> {
        set_aside(&self.path.with_file_name(DAMAGED), TOLD)
    }

    fn remove(&self, noted: &[String]) -> std::io::Result<()> {
        self.change(|names| names.retain(|name| !noted.contains(name)))
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn change(&self, change: impl FnOnce(&mut Vec<String>)) -> std::io::Result<()> {
        let mut known = self.known();
        let mut changed = self.read(&mut known).map_err(std::io::Error::other)?;
        change(&mut changed);
        let text = sealed::seal(&serde_json::to_string(&changed)?);
        durable::replace(&self.path, text.as_bytes())?;
        known.names = changed;
        Ok(())
    }
}

/// Reads the list. A damaged file is renamed, so that it is neither mistaken for an empty list nor overwritten.
fn load(path: &Path) -> Known {
    let unread = |error: std::io::Error| Known {
        unread: Some(format!("{}: {error}", path.display())),
        ..Known::default()
    };
    let bytes = match std::fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Known::default(),
        Err(error) => return unread(error),
    };
    let names = match sealed::open(&bytes) {
        Sealed::Whole(text) => serde_json::from_str(text).ok(),
        // Older agents wrote the file without a checksum.
        Sealed::Plain(bytes) => serde_json::from_slice(bytes).ok(),
        Sealed::Damaged => None,
    };
    match names {
        Some(names) => Known { names, unread: None },
        None => match set_aside(path, DAMAGED) {
            Ok(()) => Known::default(),
            Err(error) => unread(error),
        },
    }
}

fn set_aside(path: &Path, name: &str) -> std::io::Result<()> {
    std::fs::rename(path, path.with_file_name(name))?;
    std::fs::File::open(path.parent().unwrap_or(Path::new("/")))?.sync_all()
}

/// Reports and records discarded WAL, until the archive is dropped.
pub(super) async fn run(archive: Weak<Archive>, consensus: Arc<dyn Consensus>) {
    let mut told = 0;
    let mut told_at: Option<Instant> = None;
    loop {
        let Some(archive) = archive.upgrade() else { return };
        let given_up = archive.pusher.tally().given_up;
        match archive.pusher.ledger().names() {
            Ok(names) => {
                if given_up > told
                    && told_at.is_none_or(|at| at.elapsed() >= TELL)
                    && tell(&archive, &consensus, given_up - told, &names).await
                {
                    (told, told_at) = (given_up, Some(Instant::now()));
                }
                if !names.is_empty()
                    && let Err(error) = settle(&archive, &consensus, names).await
                {
                    tracing::warn!(
                        error,
                        "could not record discarded WAL in every repository; retrying"
                    );
                }
            }
            Err(error) => tracing::error!(
                error,
                "could not read the list of discarded WAL segments; wal_queue_max_bytes is not enforced \
                 until it is readable, so monitor free disk space in pg_wal"
            ),
        }
        if let Some(path) = archive.pusher.ledger().damaged()
            && let Err(error) = tell_of_damage(&archive, &consensus, &path).await
        {
            tracing::error!(error, "list of discarded WAL segments is damaged");
        }
        drop(archive);
        tokio::time::sleep(EVERY).await;
    }
}

async fn tell(archive: &Archive, consensus: &Arc<dyn Consensus>, more: u64, names: &[String]) -> bool {
    let text = format!(
        "{}: discarded {more} unarchived WAL segments because wal_queue_max_bytes was exceeded; the last \
         was {}",
        archive.config.node,
        names.last().map_or("", String::as_str)
    );
    propose(consensus, |at| Command::Note {
        kind: "wal-given-up".to_owned(),
        text,
        at,
    })
    .await
}

/// Reports that the list of discarded segments is lost, and requests a full backup that covers any gap. Gaps are still
/// detected from the missing segments, and none is attributed to a discard by guessing.
async fn tell_of_damage(
    archive: &Archive,
    consensus: &Arc<dyn Consensus>,
    path: &Path,
) -> Result<(), String> {
    let why = format!(
        "{}: list of discarded WAL segments \"{}\" is damaged, so the WAL archive may have unrecorded gaps; \
         see \"pgctl wal holes\"",
        archive.config.node,
        path.with_file_name(TOLD).display()
    );
    if !order_backup(consensus, why.clone()).await {
        return Err("could not request a full backup".to_owned());
    }
    let noted = propose(consensus, |at| Command::Note {
        kind: "wal-given-up".to_owned(),
        text: why,
        at,
    });
    if !noted.await {
        return Err("could not record the cluster event".to_owned());
    }
    let told = archive.pusher.ledger().damage_was_told();
    told.map_err(|error| format!("{}: {error}", path.display()))
}

/// Records the discarded segments in every repository that lacks them, requests a full backup, and removes them from
/// the list.
async fn settle(archive: &Archive, consensus: &Arc<dyn Consensus>, names: Vec<String>) -> Result<(), String> {
    let (line, repositories) = archive.all_repositories().await?;
    let mut missing = 0;
    for repository in &repositories {
        let segments = still_missing(repository, &line, &names)
            .await
            .map_err(|error| error.to_string())?;
        if segments.is_empty() {
            continue;
        }
        missing = segments.len().max(missing);
        let what = GivenUp {
            node: archive.config.node.clone(),
            segments,
            at_ms: i64::try_from(stamp().0).unwrap_or(i64::MAX),
            why: "unarchived WAL exceeded wal_queue_max_bytes".to_owned(),
        };
        note_given_up(repository, &line, &what)
            .await
            .map_err(|error| error.to_string())?;
    }
    if missing > 0 {
        let why = format!(
            "{missing} segments are missing from the WAL archive: discarded by {}",
            archive.config.node
        );
        if !order_backup(consensus, why).await {
            return Err("could not request a full backup".to_owned());
        }
    }
    let removed = archive.pusher.ledger().remove(&names);
    removed.map_err(|error| error.to_string())
}

/// Requests a full backup as a scheduled job, so that the cluster chooses a node and retries on another if that one
/// fails.
pub(super) async fn order_backup(consensus: &Arc<dyn Consensus>, why: String) -> bool {
    propose(consensus, |at| {
        Command::Duty(Box::new(DutyChange::Order {
            kind: DutyKind::Backup,
            why,
            at,
        }))
    })
    .await
}

pub(super) async fn propose(
    consensus: &Arc<dyn Consensus>,
    command: impl FnOnce(WallTime) -> Command,
) -> bool {
    match consensus.propose(command(stamp()), PROPOSAL).await {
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
    fn what_was_given_up_is_known_after_a_restart_until_it_was_noted() {
        let dir = tempfile::tempdir().expect("a folder");
        let ledger = Ledger::open(dir.path());
        for name in ["a", "b", "a"] {
            ledger.add(name).expect("writable");
        }
        let names = |ledger: &Ledger| ledger.names().expect("it is whole");
        let again = Ledger::open(dir.path());
        assert_eq!(names(&again), ["a", "b"]);
        again.remove(&["a".to_owned()]).expect("writable");
        assert_eq!(names(&Ledger::open(dir.path())), ["b"]);
        assert_eq!(again.damaged(), None);
        assert!(
            Ledger::open(&dir.path().join("nowhere")).add("c").is_err(),
            "a failed write must be reported"
        );
    }

    #[test]
    fn a_damaged_list_is_no_empty_one_until_that_was_told() {
        let whole = sealed::seal(r#"["000000010000000000000007"]"#);
        let flipped = whole.replace("07", "06");
        for damage in ["", "[\"0000", "sealed\n", flipped.as_str(), "\0\0\0\0"] {
            let dir = tempfile::tempdir().expect("a folder");
            std::fs::write(dir.path().join(FILE), damage).expect("written");
            let ledger = Ledger::open(dir.path());
            let kept = ledger.damaged().expect("it is known to be damaged");
            ledger.add("b").expect("goes on");
            let again = Ledger::open(dir.path());
            assert_eq!(again.names(), Ok(vec!["b".to_owned()]), "{damage:?}");
            assert_eq!(
                again.damaged(),
                Some(kept.clone()),
                "{damage:?}: also after a restart"
            );
            assert_eq!(std::fs::read(&kept).expect("kept"), damage.as_bytes());
            again.damage_was_told().expect("renamed");
            assert_eq!(Ledger::open(dir.path()).damaged(), None, "{damage:?}");
        }
    }

    #[test]
    fn what_an_older_agent_wrote_is_read_and_what_cannot_be_read_lets_go_of_nothing() {
        let dir = tempfile::tempdir().expect("a folder");
        std::fs::write(dir.path().join(FILE), r#"["a"]"#).expect("written");
        let ledger = Ledger::open(dir.path());
        ledger.add("b").expect("writable");
        let names = Ledger::open(dir.path()).names();
        assert_eq!(names, Ok(vec!["a".to_owned(), "b".to_owned()]));
        let other = tempfile::tempdir().expect("a folder");
        std::fs::create_dir(other.path().join(FILE)).expect("a directory in place of the file");
        let ledger = Ledger::open(other.path());
        assert!(ledger.names().is_err() && ledger.add("c").is_err());
        std::fs::remove_dir(other.path().join(FILE)).expect("mended");
        ledger.add("c").expect("goes on");
    }
}
