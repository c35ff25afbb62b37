//! Notices a repository whose uploads of WAL neither succeed nor fail.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A repository has stalled if none of its running uploads has ended for this long.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(20);

/// The uploads in progress, by repository name.
#[derive(Default)]
pub(crate) struct RunningUploads {
    by_repository: Mutex<BTreeMap<String, Activity>>,
}

struct Activity {
    running: usize,
    /// When an upload last ended, or when one began while none was running.
    last_progress: Instant,
}

impl Activity {
    fn has_stalled(&self) -> bool {
        self.running > 0 && self.last_progress.elapsed() >= STALL_TIME
    }
}

/// Counts as a running upload until it is dropped.
struct Upload<'a> {
    uploads: &'a RunningUploads,
    repository: &'a str,
}

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some(activity) = self.uploads.by_repository.lock().get_mut(self.repository) {
            activity.running -= 1;
            activity.last_progress = Instant::now();
        }
    }
}

impl RunningUploads {
    /// Runs `upload`, and counts it until it ends or is canceled.
    pub(crate) async fn track<T>(&self, repository: &str, upload: impl Future<Output = T>) -> T {
        let _upload = self.begin(repository);
        upload.await
    }

    fn begin<'a>(&'a self, repository: &'a str) -> Upload<'a> {
        let mut all = self.by_repository.lock();
        match all.get_mut(repository) {
            Some(activity) if activity.running > 0 => activity.running += 1,
            _ => {
                let first = Activity {
                    running: 1,
                    last_progress: Instant::now(),
                };
                all.insert(repository.to_owned(), first);
            }
        }
        Upload {
            uploads: self,
            repository,
        }
    }

    /// Returns the name of a repository that has stalled.
    pub(crate) fn stalled(&self) -> Option<String> {
        let all = self.by_repository.lock();
        let found = all.iter().find(|(_, activity)| activity.has_stalled());
        found.map(|(name, _)| name.clone())
    }
}
