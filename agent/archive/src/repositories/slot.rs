//! Caches the open handle of one repository, or its last error. Opening runs in a background task that holds the lock
//! on `handle`, so that a caller can stop waiting without canceling it.
//!
//! | State | Recognized by | What `open` does |
//! |---|---|---|
//! | Closed | No handle and no recent failure | Starts an attempt, and waits for it |
//! | Opening | `handle` is locked | Waits for the attempt |
//! | Slow | Also `slow_since`: a caller has timed out | Waits less, by the time since then |
//! | Failed | `last_failure` within `RETRY_DELAY`, and the same key file | Repeats the error |
//! | Open | A handle for the requested `incarnation` | Returns it, and occasionally rechecks it in the background |
//!
//! An `incarnation` is the part of a repository that belongs to one cluster name and system identifier. The slot
//! reports its own failures, such as a timeout, as `Error::WrongRepository` with the reason in `why`.

use super::opening::try_open;
use super::{OpenContext, OpenRepository};
use crate::cluster_view::ArchiveView;
use parking_lot::Mutex;
use repository::{Error, IncarnationKey, Repository, RepositoryConfig};
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long a failure to open a repository is cached. The archiver retries every second.
const RETRY_DELAY: Duration = Duration::from_secs(5);
/// How often to check that an open repository has not been replaced.
const RECHECK_INTERVAL: Duration = Duration::from_secs(20);

/// One configured repository, and its handle once it is open.
pub(super) struct RepositorySlot {
    pub config: RepositoryConfig,
    /// `None` until the repository is open. An attempt to open it holds this lock until it ends.
    handle: Arc<tokio::sync::Mutex<Option<OpenRepository>>>,
    /// Separate from `handle`, so that it can be read during an attempt.
    status: Mutex<SlotStatus>,
}

type HandleGuard = tokio::sync::OwnedMutexGuard<Option<OpenRepository>>;

/// What is known about the health of one repository.
struct SlotStatus {
    /// When the first caller that timed out began to wait, if the repository is still opening.
    slow_since: Option<Instant>,
    /// Set if the last attempt to open the repository has failed.
    last_failure: Option<OpenFailure>,
    /// The repository has the cluster's ID, but not what the primary has written.
    is_copy: bool,
    /// When `recheck_in_background` last started a check.
    last_check: Instant,
}

#[derive(Clone)]
struct OpenFailure {
    at: Instant,
    message: String,
    /// Whether the encryption key was the cause.
    lacks_key: bool,
    key_file_changed: Option<(i64, i64)>,
}

impl RepositorySlot {
    pub(super) fn new(config: &RepositoryConfig) -> Arc<RepositorySlot> {
        Arc::new(RepositorySlot {
            config: config.clone(),
            handle: Arc::default(),
            status: Mutex::new(SlotStatus {
                slow_since: None,
                last_failure: None,
                is_copy: false,
                last_check: Instant::now(),
            }),
        })
    }

    /// Whether the last attempt to open the repository has failed because of the encryption key.
    pub(super) fn lacks_key(&self) -> bool {
        self.last_failure().is_some_and(|failure| failure.lacks_key)
    }

    pub(super) fn set_is_copy(&self, is_copy: bool) {
        self.status.lock().is_copy = is_copy;
    }

    fn last_failure(&self) -> Option<OpenFailure> {
        self.status.lock().last_failure.clone()
    }

    /// Describes the repository's current problem, if it has one.
    pub(super) fn error(&self, view: &ArchiveView) -> Option<String> {
        if self.status.lock().slow_since.is_some() {
            return Some(self.still_opening().to_string());
        }
        if let Some(failure) = self.last_failure() {
            return Some(failure.message);
        }
        self.not_shared(view).map(|error| error.to_string())
    }

    /// Returns the open repository without waiting. Returns `None` if it is not open, or if another task holds the
    /// lock.
    fn handle_if_available(&self) -> Option<Repository> {
        let handle = self.handle.try_lock().ok()?;
        handle.as_ref().map(|opened| opened.plain.clone())
    }

    /// Returns an error if this node is known to use another repository than the primary. That cannot be known until
    /// the cluster has recorded the repository's ID and this node has opened it, so the result is `None` until then.
    pub(super) fn not_shared(&self, view: &ArchiveView) -> Option<Error> {
        let known = view.repositories.get(&self.config.name)?;
        let opened = self.handle_if_available()?;
        let why = if !opened.is_or_replaces(&known.id) {
            format!(
                "its ID is {} on this node, but the cluster's is {}",
                opened.id(),
                known.id
            )
        } else if self.status.lock().is_copy {
            "this node does not find what the primary has written, so one of them uses a copy".to_owned()
        } else {
            return None;
        };
        Some(self.unusable(why))
    }

    /// Opens the repository unless it is already open, or has failed recently. Waits for at most `timeout`.
    pub(super) async fn open(
        self: &Arc<Self>,
        incarnation: &IncarnationKey,
        context: &Arc<OpenContext>,
        timeout: Duration,
    ) -> Result<OpenRepository, Error> {
        // This is not a failure of the repository, so it is not cached.
        if (context.view)().cluster_id.is_empty() {
            return Err(self.unusable("the agent has not loaded its cluster ID yet"));
        }
        let begun = Instant::now();
        let timeout = timeout.saturating_sub(self.time_already_waited());
        let locking = Arc::clone(&self.handle).lock_owned();
        let Ok(mut handle) = tokio::time::timeout(timeout, locking).await else {
            return Err(self.mark_slow(begun));
        };
        if let Some(opened) = self.reuse_or_evict(&mut handle, incarnation) {
            return Ok(opened);
        }
        if let Some(error) = self.recent_error() {
            return Err(error);
        }
        // Open in a separate task, so that the attempt continues if this caller times out.
        let attempt = Arc::clone(self).attempt_open(handle, incarnation.clone(), Arc::clone(context));
        let opening = tokio::spawn(attempt);
        match tokio::time::timeout(timeout.saturating_sub(begun.elapsed()), opening).await {
            Ok(Ok(opened)) => opened,
            // The opening task panicked or was canceled.
            Ok(Err(_)) => Err(self.still_opening()),
            Err(_) => Err(self.mark_slow(begun)),
        }
    }

    /// Returns how long ago an earlier caller began to wait in vain for the running attempt.
    fn time_already_waited(&self) -> Duration {
        let slow_since = self.status.lock().slow_since;
        slow_since.map_or(Duration::ZERO, |since| since.elapsed())
    }

    /// Returns the open repository if it can be used for `incarnation`. Evicts it if a write through it was rejected
    /// because of the encryption key or the owner.
    fn reuse_or_evict(
        self: &Arc<Self>,
        handle: &mut HandleGuard,
        incarnation: &IncarnationKey,
    ) -> Option<OpenRepository> {
        if handle.as_ref().is_some_and(|opened| opened.plain.was_rejected()) {
            **handle = None;
        }
        let opened = handle
            .as_ref()
            .filter(|opened| opened.incarnation == *incarnation)?;
        self.status.lock().slow_since = None;
        self.recheck_in_background(opened);
        Some(opened.clone())
    }

    /// Opens the repository, and stores it in `handle`. Holding that lock prevents concurrent attempts.
    async fn attempt_open(
        self: Arc<Self>,
        mut handle: HandleGuard,
        incarnation: IncarnationKey,
        context: Arc<OpenContext>,
    ) -> Result<OpenRepository, Error> {
        let opened = try_open(&self.config, &context, &incarnation).await;
        self.record_attempt(opened.as_ref().err());
        let opened = opened?;
        *handle = Some(opened.clone());
        Ok(opened)
    }

    /// Repeats the error of the last attempt to open the repository, until `RETRY_DELAY` has passed or the key file
    /// has changed.
    fn recent_error(&self) -> Option<Error> {
        let failure = self.last_failure()?;
        if failure.at.elapsed() >= RETRY_DELAY || failure.key_file_changed != self.key_file_changed() {
            return None;
        }
        let message = failure.message;
        // Strip the prefix that the new error adds again.
        let prefix = format!("repository \"{}\": ", self.config.name);
        Some(self.unusable(message.strip_prefix(&prefix).unwrap_or(message.as_str())))
    }

    /// Returns when the key file or its permissions last changed, in seconds and nanoseconds.
    fn key_file_changed(&self) -> Option<(i64, i64)> {
        let file = self.config.key_file.as_ref()?.metadata().ok()?;
        Some((file.ctime(), file.ctime_nsec()))
    }

    /// Records the end of an attempt to open the repository. `error` is `None` if it has succeeded.
    fn record_attempt(&self, error: Option<&Error>) {
        let key_file_changed = self.key_file_changed();
        let mut status = self.status.lock();
        status.last_failure = error.map(|error| OpenFailure {
            at: Instant::now(),
            message: error.to_string(),
            lacks_key: matches!(error, Error::KeyRejected { .. } | Error::Key { .. }),
            key_file_changed,
        });
        status.slow_since = None;
        drop(status);
        if let Some(error) = error {
            tracing::error!(repository = self.config.name, %error, "could not open repository; unarchived WAL remains in pg_wal");
        }
    }

    /// Periodically checks the repository in the background. While the agent runs, a bucket can be emptied and
    /// reinitialized, or its data key deleted.
    fn recheck_in_background(self: &Arc<Self>, opened: &OpenRepository) {
        let mut status = self.status.lock();
        if status.last_check.elapsed() < RECHECK_INTERVAL {
            return;
        }
        status.last_check = Instant::now();
        drop(status);
        let (slot, opened) = (Arc::clone(self), opened.clone());
        tokio::spawn(async move {
            let repository = &slot.config.name;
            // The result is `true` if the key was missing and has been stored again.
            match opened.wal.ensure_data_key(&opened.incarnation).await {
                Ok(false) => {}
                Ok(true) => {
                    tracing::warn!(
                        repository,
                        "restored the missing WAL data key; check what is deleting objects from the \
                         repository"
                    );
                }
                Err(error @ (Error::WrongRepository { .. } | Error::KeyRejected { .. })) => {
                    tracing::warn!(repository, %error, "reopening repository");
                    *slot.handle.lock().await = None;
                }
                // The next operation on the repository reports the error.
                Err(_) => {}
            }
        });
    }

    /// Records that a caller has waited in vain since `begun`. Returns the error for this caller.
    fn mark_slow(&self, begun: Instant) -> Error {
        // The opening task clears the time, so set it only if that task still holds the lock.
        let mut status = self.status.lock();
        let is_opening = self.handle.try_lock().is_err();
        let first_wait = status.slow_since.unwrap_or(begun);
        status.slow_since = is_opening.then_some(first_wait);
        self.still_opening()
    }

    fn still_opening(&self) -> Error {
        self.unusable("storage has not responded while opening the repository; check that it is reachable")
    }

    fn unusable(&self, why: impl Into<String>) -> Error {
        Error::WrongRepository {
            repository: self.config.name.clone(),
            why: why.into(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ArchiveConfig;
    use crate::repositories::RepositorySet;
    use repository::reinitialize;
    use std::collections::BTreeMap;

    /// Returns a configuration with the repository `near` in `dir`.
    fn config_in(dir: &tempfile::TempDir) -> ArchiveConfig {
        let (state_dir, store) = (dir.path().join("state"), dir.path().join("near"));
        for path in [&state_dir, &store] {
            std::fs::create_dir(path).expect("a folder");
        }
        ArchiveConfig {
            cluster: "demo".to_owned(),
            node: "n1".to_owned(),
            data_dir: dir.path().join("data"),
            tablespace_map: BTreeMap::new(),
            state_dir,
            socket: dir.path().join("socket"),
            owner: (0, 0),
            repositories: vec![RepositoryConfig::directory("near", &store)],
            connector: Default::default(),
            workers: None,
        }
    }

    fn view() -> ArchiveView {
        ArchiveView {
            cluster_id: "c".to_owned(),
            ..ArchiveView::default()
        }
    }

    #[tokio::test]
    async fn a_backup_waits_for_a_slow_repository_after_the_archiver_gave_up() {
        let dir = tempfile::tempdir().expect("create a directory");
        let repositories = RepositorySet::new(&config_in(&dir), Arc::new(view));
        let (slot, incarnation) = (&repositories.slots[0], IncarnationKey::from_parts("demo", "7"));
        let opening = slot.handle.lock().await;
        let impatient = slot.open(&incarnation, &repositories.context, Duration::ZERO);
        assert!(impatient.await.is_err());
        let (opened, ()) = tokio::join!(repositories.open_all(&incarnation), async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            drop(opening);
        });
        assert_eq!(opened.expect("open the repository").len(), 1);
        assert_eq!(repositories.errors(), Vec::<String>::new());
    }

    #[tokio::test]
    async fn an_installed_key_is_used_at_once() {
        let dir = tempfile::tempdir().expect("create a directory");
        let (mut config, key_file) = (config_in(&dir), dir.path().join("key"));
        config.repositories[0].key_file = Some(key_file.clone());
        let repositories = RepositorySet::new(&config, Arc::new(view));
        let incarnation = IncarnationKey::from_parts("demo", "7");
        assert!(repositories.open_all(&incarnation).await.is_err());
        let key = tempfile::NamedTempFile::new_in(&dir).expect("create a private file");
        std::fs::write(&key, "0f".repeat(32)).expect("write the key");
        key.persist(&key_file).expect("install the key");
        let opened = repositories.open_all(&incarnation).await;
        assert_eq!(opened.expect("open the repository").len(), 1);
    }

    #[tokio::test]
    async fn reinitialized_repository_is_used_without_restart() {
        let dir = tempfile::tempdir().expect("create a directory");
        let (config, store) = (config_in(&dir), dir.path().join("near"));
        let repositories = RepositorySet::new(&config, Arc::new(view));
        let incarnation = IncarnationKey::from_parts("demo", "7");
        let starting = RepositorySet::new(&config, Arc::new(ArchiveView::default));
        assert!(starting.open_all(&incarnation).await.is_err());
        assert!(
            starting.slots[0].last_failure().is_none(),
            "an unknown cluster ID was cached"
        );
        let open_id = async || {
            // Make the periodic check due.
            let long_ago = Instant::now()
                .checked_sub(RECHECK_INTERVAL)
                .expect("the uptime should exceed the recheck interval");
            repositories.slots[0].status.lock().last_check = long_ago;
            repositories.slots[0].status.lock().last_failure = None;
            repositories
                .open_all(&incarnation)
                .await
                .map(|opened| opened[0].id().to_owned())
        };
        // Open the repository, then empty it and wait until the periodic check notices.
        let first = open_id().await.expect("open the repository");
        std::fs::remove_dir_all(&store).expect("remove the repository directory");
        std::fs::create_dir(&store).expect("create a directory");
        while open_id().await.is_ok() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let cached = repositories
            .usable(&incarnation)
            .await
            .1
            .expect("the emptied repository should report an error")
            .to_string();
        // A row consists of the name, the ID and the last error.
        assert_eq!(cached, repositories.rows()[0].error);
        // After the repository is reinitialized, the same set opens it under its new ID.
        let lost = std::slice::from_ref(&first);
        let (second, _) = reinitialize(&config.repositories[0], lost)
            .await
            .expect("reinitialize the repository");
        assert_ne!(first, second);
        assert_eq!(
            open_id().await.expect("open the reinitialized repository"),
            second
        );
        assert_eq!(
            repositories.rows()[0].id,
            second,
            "the new repository ID must be recorded"
        );
    }
}
