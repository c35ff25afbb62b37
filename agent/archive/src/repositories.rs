//! Opens the configured repositories lazily, and retries after failures. An unresponsive repository does not delay the
//! others.

use super::ArchiveConfig;
use super::known_ids::KnownIds;
use super::sight::Sight;
use agent_ports::wall_time::stamp;
use futures::future::join_all;
use repository::{Error, Line, Owner, Repository, RepositoryConfig};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

/// How long a failure to open a repository is cached. The archiver retries every second.
const REST: Duration = Duration::from_secs(5);
/// How often to check that an open repository has not been replaced.
const LOOK: Duration = Duration::from_secs(20);
/// How long a caller that can use any repository waits for one to open. Opening continues in the background.
const SOON: Duration = Duration::from_secs(5);
/// How long a caller that needs all repositories waits.
const ALL_WITHIN: Duration = Duration::from_secs(60);

/// The configured repositories of this node.
pub(super) struct Doors {
    doors: Vec<Arc<Door>>,
    known: Arc<Known>,
}

/// One configured repository, and its handle once it is open.
struct Door {
    config: RepositoryConfig,
    open: Arc<tokio::sync::Mutex<Option<Opened>>>,
    /// A caller has timed out waiting, and the repository is still opening.
    slow: AtomicBool,
    trouble: Mutex<Option<(Instant, String)>>,
    /// The last attempt to open the repository failed because of the encryption key.
    lacks_key: AtomicBool,
    looked: Mutex<Instant>,
}

/// The repository IDs that this node expects, and the view that provides the cluster's ID.
struct Known {
    ids: KnownIds,
    sight: Arc<dyn Fn() -> Sight + Send + Sync>,
}

#[derive(Clone)]
pub(super) struct Opened {
    /// A handle that encrypts with this agent's WAL data key, if the repository is encrypted.
    pub wal: Repository,
    pub plain: Repository,
    line: Line,
}

impl Doors {
    pub(super) fn new(config: &ArchiveConfig, sight: Arc<dyn Fn() -> Sight + Send + Sync>) -> Doors {
        let doors = config.repositories.iter().map(|config| {
            Arc::new(Door {
                config: config.clone(),
                open: Arc::default(),
                slow: AtomicBool::new(false),
                trouble: Mutex::default(),
                lacks_key: AtomicBool::new(false),
                looked: Mutex::new(Instant::now()),
            })
        });
        Doors {
            doors: doors.collect(),
            known: Arc::new(Known {
                ids: KnownIds::at(&config.state_dir),
                sight,
            }),
        }
    }

    /// Returns the number of configured repositories.
    pub(super) fn count(&self) -> usize {
        self.doors.len()
    }

    /// Returns the configuration of the repository `name`.
    pub(super) fn config(&self, name: &str) -> Option<&RepositoryConfig> {
        let mut configs = self.doors.iter().map(|door| &door.config);
        configs.find(|config| config.name == name)
    }

    /// Returns the usable repositories, and the error of an unusable one, if any.
    pub(super) async fn usable(&self, line: &Line) -> (Vec<Opened>, Option<Error>) {
        self.usable_without(line, &BTreeSet::new()).await
    }

    /// Like `usable`, but skips the repositories named in `without`.
    pub(super) async fn usable_without(
        &self,
        line: &Line,
        without: &BTreeSet<String>,
    ) -> (Vec<Opened>, Option<Error>) {
        let wanted = self
            .doors
            .iter()
            .filter(|door| !without.contains(&door.config.name));
        let opening = join_all(wanted.map(|door| door.open(line, &self.known, SOON))).await;
        let (mut usable, mut trouble) = (Vec::new(), None);
        for opened in opening {
            match opened {
                Ok(opened) => usable.push(opened),
                Err(error) => trouble = Some(error),
            }
        }
        (usable, trouble)
    }

    /// Returns all repositories. Fails if any is unavailable.
    pub(super) async fn plain(&self, line: &Line) -> Result<Vec<Repository>, Error> {
        let opening = self
            .doors
            .iter()
            .map(|door| door.open(line, &self.known, ALL_WITHIN));
        let opened = join_all(opening).await.into_iter();
        opened.map(|opened| Ok(opened?.plain)).collect()
    }

    /// Whether the current encryption key of a repository is missing on this node.
    pub(super) fn lacks_key(&self) -> bool {
        self.doors
            .iter()
            .any(|door| door.lacks_key.load(Ordering::Relaxed))
    }

    /// Returns the name, ID and last error of each repository. Missing values are empty.
    pub(super) fn shown(&self) -> Vec<(String, String, String)> {
        // An error reading the IDs is reported for each repository when it is opened.
        let known = self.known.ids.all().unwrap_or_default();
        let shown = self.doors.iter().map(|door| {
            let name = door.config.name.clone();
            let id = known.get(&name).cloned().unwrap_or_default();
            let trouble = if door.slow.load(Ordering::Relaxed) {
                door.still_opening().to_string()
            } else {
                door.trouble()
                    .as_ref()
                    .map(|(_, why)| why.clone())
                    .unwrap_or_default()
            };
            (name, id, trouble)
        });
        shown.collect()
    }
}

impl Door {
    /// Opens the repository unless it is already open. Waits for at most `patience`, and not at all if another caller
    /// has already timed out.
    async fn open(
        self: &Arc<Self>,
        line: &Line,
        known: &Arc<Known>,
        patience: Duration,
    ) -> Result<Opened, Error> {
        // This is not a failure of the repository, so it is not cached.
        if (known.sight)().cluster_id.is_empty() {
            return Err(Error::NotThisOne {
                repository: self.config.name.clone(),
                why: "the agent has not loaded its cluster ID yet".to_owned(),
            });
        }
        let begun = Instant::now();
        let patience = if self.slow.load(Ordering::Relaxed) {
            Duration::ZERO
        } else {
            patience
        };
        let Ok(mut open) = tokio::time::timeout(patience, Arc::clone(&self.open).lock_owned()).await else {
            return Err(self.is_slow());
        };
        open.take_if(|opened| opened.plain.was_rejected());
        if let Some(opened) = open.as_ref().filter(|opened| opened.line == *line) {
            self.slow.store(false, Ordering::Relaxed);
            self.look_again(opened);
            return Ok(opened.clone());
        }
        if let Some((at, why)) = self.trouble().clone()
            && at.elapsed() < REST
        {
            let prefix = format!("repository \"{}\": ", self.config.name);
            let why = why.strip_prefix(&prefix).unwrap_or(&why).to_owned();
            return Err(Error::NotThisOne {
                repository: self.config.name.clone(),
                why,
            });
        }
        let (door, line, known) = (Arc::clone(self), line.clone(), Arc::clone(known));
        // Open in a separate task, so that the caller can time out. The lock prevents concurrent attempts.
        let opening = tokio::spawn(async move {
            let opened = try_open(&door.config, &known, &line).await;
            *door.trouble() = opened
                .as_ref()
                .err()
                .map(|error| (Instant::now(), error.to_string()));
            let lacks_key = matches!(opened, Err(Error::KeyRejected { .. } | Error::Key { .. }));
            door.lacks_key.store(lacks_key, Ordering::Relaxed);
            door.slow.store(false, Ordering::Relaxed);
            if let Err(error) = &opened {
                tracing::error!(repository = door.config.name, %error, "could not open repository; unarchived WAL remains in pg_wal");
            }
            let opened = opened?;
            *open = Some(opened.clone());
            Ok(opened)
        });
        match tokio::time::timeout(patience.saturating_sub(begun.elapsed()), opening).await {
            Ok(Ok(opened)) => opened,
            Ok(Err(_)) => Err(self.still_opening()),
            Err(_) => Err(self.is_slow()),
        }
    }

    /// Periodically checks the repository in the background. While the agent runs, a bucket can be emptied and
    /// reinitialized, or its data key deleted.
    fn look_again(self: &Arc<Self>, opened: &Opened) {
        let mut looked = self.looked.lock().unwrap_or_else(PoisonError::into_inner);
        if looked.elapsed() < LOOK {
            return;
        }
        *looked = Instant::now();
        let (door, opened) = (Arc::clone(self), opened.clone());
        tokio::spawn(async move {
            let repository = &door.config.name;
            match opened.wal.keep_data_key(&opened.line).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(
                        repository,
                        "restored the missing WAL data key; check what is deleting objects from the \
                         repository"
                    );
                }
                Err(error @ (Error::NotThisOne { .. } | Error::KeyRejected { .. })) => {
                    tracing::warn!(repository, %error, "reopening repository");
                    *door.open.lock().await = None;
                }
                // The next operation on the repository reports the error.
                Err(_) => {}
            }
        });
    }

    fn is_slow(&self) -> Error {
        // The opening task clears the flag, so set it only if that task still holds the lock.
        self.slow.store(self.open.try_lock().is_err(), Ordering::Relaxed);
        self.still_opening()
    }

    fn still_opening(&self) -> Error {
        Error::NotThisOne {
            repository: self.config.name.clone(),
            why: "storage has not responded while opening the repository; check that it is reachable"
                .to_owned(),
        }
    }

    fn trouble(&self) -> std::sync::MutexGuard<'_, Option<(Instant, String)>> {
        self.trouble.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn try_open(config: &RepositoryConfig, known: &Known, line: &Line) -> Result<Opened, Error> {
    let name = &config.name;
    let id = known.ids.all()?.remove(name);
    let plain = Repository::open_to_write(config, id.as_deref()).await?;
    if id.as_deref() != Some(plain.id()) {
        // This is the first use of the repository, or it replaces a lost one.
        known.ids.add(name, plain.id())?;
    }
    // Claim the incarnation before writing anything, to reject a copy of this cluster that was bootstrapped under the
    // same name.
    let owner = Owner {
        cluster_id: (known.sight)().cluster_id,
        at_ms: i64::try_from(stamp().0).unwrap_or(i64::MAX),
    };
    plain.check_key(line).await?;
    let plain = plain.owned_by(line, &owner).await?;
    let wal = plain.for_wal(line).await?;
    tracing::info!(repository = name, id = plain.id(), "opened repository");
    Ok(Opened {
        wal,
        plain,
        line: line.clone(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use repository::begin_anew;
    use std::collections::BTreeMap;

    #[tokio::test]
    async fn an_emptied_repository_that_was_begun_anew_is_used_again_without_a_restart() {
        let folder = tempfile::tempdir().expect("a folder");
        let (state_dir, store) = (folder.path().join("state"), folder.path().join("near"));
        for made in [&state_dir, &store] {
            std::fs::create_dir(made).expect("a folder");
        }
        let config = ArchiveConfig {
            cluster: "demo".to_owned(),
            node: "n1".to_owned(),
            data_dir: folder.path().join("data"),
            tablespace_map: BTreeMap::new(),
            state_dir,
            socket: folder.path().join("socket"),
            owner: (0, 0),
            repositories: vec![RepositoryConfig::directory("near", &store)],
            connector: Default::default(),
        };
        let sight = || Sight {
            cluster_id: "c".to_owned(),
            ..Sight::default()
        };
        let doors = Doors::new(&config, Arc::new(sight));
        let line = Line::of_parts("demo", "7");
        let starting = Doors::new(&config, Arc::new(Sight::default));
        assert!(starting.plain(&line).await.is_err());
        assert!(
            starting.doors[0].trouble().is_none(),
            "an unknown cluster ID was cached"
        );
        let uses = async || {
            // Make the periodic check due.
            let long_ago = Instant::now()
                .checked_sub(LOOK)
                .expect("the machine runs for longer");
            *doors.doors[0].looked.lock().expect("no panic") = long_ago;
            *doors.doors[0].trouble() = None;
            doors.plain(&line).await.map(|opened| opened[0].id().to_owned())
        };
        let first = uses().await.expect("opens");
        std::fs::remove_dir_all(&store).expect("is emptied");
        std::fs::create_dir(&store).expect("a folder");
        while uses().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let cached = doors.usable(&line).await.1.expect("an error").to_string();
        assert_eq!(cached, doors.shown()[0].2);
        let lost = std::slice::from_ref(&first);
        let (second, _) = begin_anew(&config.repositories[0], lost)
            .await
            .expect("reinitializes");
        assert_ne!(first, second);
        assert_eq!(uses().await.expect("goes on"), second);
        assert_eq!(doors.shown()[0].1, second, "it is known from now on");
    }
}
