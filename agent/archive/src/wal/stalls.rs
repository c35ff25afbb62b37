//! Notices a repository whose uploads of WAL neither succeed nor fail.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// A repository has stalled if none of its running uploads has ended for this long.
pub(crate) const STALL_TIME: Duration = Duration::from_secs(20);

/// For each repository: the number of running uploads, and since when none has ended.
#[derive(Default)]
pub(crate) struct RunningUploads(Mutex<BTreeMap<String, (usize, Instant)>>);

struct Upload<'a>(&'a RunningUploads, &'a str);

impl Drop for Upload<'_> {
    fn drop(&mut self) {
        if let Some((count, since)) = self.0.0.lock().get_mut(self.1) {
            (*count, *since) = (*count - 1, Instant::now());
        }
    }
}

impl RunningUploads {
    pub(crate) async fn track<T>(&self, repository: &str, upload: impl Future<Output = T>) -> T {
        let _upload = self.begin(repository);
        upload.await
    }

    fn begin<'a>(&'a self, repository: &'a str) -> Upload<'a> {
        let mut all = self.0.lock();
        match all.get_mut(repository) {
            Some((count, _)) if *count > 0 => *count += 1,
            _ => drop(all.insert(repository.to_owned(), (1, Instant::now()))),
        }
        Upload(self, repository)
    }

    pub(crate) fn stalled(&self) -> Option<String> {
        let all = self.0.lock();
        let found = all
            .iter()
            .find(|(_, (count, since))| *count > 0 && since.elapsed() >= STALL_TIME);
        found.map(|(name, _)| name.clone())
    }
}
