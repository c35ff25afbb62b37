//! Fetches WAL files in the background, before a server requests them. Every recovery uses this module: a restored
//! server, an in-place restore, a standby that catches up, and the copying of WAL for a restore.
//!
//! The caller decides which files follow and how to fetch one. A result expires after a short time, because a file can
//! be archived or repaired meanwhile. A fetch is canceled when it is no longer wanted and no task waits for it.

use crate::wal::wal_name::{Segment, WalName};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;

const MAX_SEGMENTS: u64 = 16;
/// How long a fetched file is kept.
const FILE_TTL: Duration = Duration::from_secs(30);
/// How long a missing file or an error is remembered.
const MISS_TTL: Duration = Duration::from_secs(1);

/// The file, or `None` if it does not exist.
pub type FetchOutcome<T, E> = Result<Option<Arc<T>>, Arc<E>>;

/// Returns how many segments to read ahead within `budget_bytes`. Any budget but 0 allows at least one.
#[must_use]
pub fn read_ahead_depth(budget_bytes: u64, segment_bytes: u64) -> usize {
    budget_bytes.div_ceil(segment_bytes.max(1)).min(MAX_SEGMENTS) as usize
}

/// A running or finished fetch.
pub struct Fetch<T, E>(watch::Receiver<Option<FetchOutcome<T, E>>>);

impl<T, E> Fetch<T, E> {
    /// Returns the outcome, or `None` if the fetch is running or has expired.
    #[must_use]
    pub fn peek(&self) -> Option<FetchOutcome<T, E>> {
        self.0.borrow().clone()
    }

    /// Waits for the outcome. Returns `None` if it has expired, or if the fetch was interrupted.
    pub async fn wait(&mut self) -> Option<FetchOutcome<T, E>> {
        self.0.wait_for(Option::is_some).await.ok()?.clone()
    }
}

/// The fetches of one recovery.
pub struct ReadAhead<T, E>(Vec<(WalName, Fetch<T, E>)>);

impl<T, E> Default for ReadAhead<T, E> {
    fn default() -> Self {
        ReadAhead(Vec::new())
    }
}

impl<T: Send + Sync + 'static, E: Send + Sync + 'static> ReadAhead<T, E> {
    /// Returns the fetch of `name`, unless it has expired.
    pub fn get(&mut self, name: WalName) -> Option<Fetch<T, E>> {
        // The task drops its sender when the outcome expires.
        self.0.retain(|(_, fetch)| fetch.0.has_changed().is_ok());
        let (_, fetch) = self.0.iter().find(|(other, _)| *other == name)?;
        Some(Fetch(fetch.0.clone()))
    }

    /// Like [`ReadAhead::get`], but forgets the fetch, so that no other caller gets the same outcome.
    pub fn take(&mut self, name: WalName) -> Option<Fetch<T, E>> {
        let fetch = self.get(name);
        self.0.retain(|(other, _)| *other != name);
        fetch
    }

    /// Returns the fetch of `name`. If there is none, runs `fetch` in the background.
    pub fn start<F>(&mut self, name: WalName, fetch: impl FnOnce(WalName) -> F) -> Fetch<T, E>
    where
        F: Future<Output = FetchOutcome<T, E>> + Send + 'static,
    {
        if let Some(existing) = self.get(name) {
            return existing;
        }
        let ((sender, receiver), fetching) = (watch::channel(None), Box::pin(fetch(name)));
        tokio::spawn(async move {
            let fetch_and_expire = async {
                let outcome = fetching.await;
                let ttl = if matches!(outcome, Ok(Some(_))) {
                    FILE_TTL
                } else {
                    MISS_TTL
                };
                sender.send_replace(Some(outcome));
                tokio::time::sleep(ttl).await;
                sender.send_replace(None);
            };
            tokio::select! {
                () = fetch_and_expire => {}
                () = sender.closed() => {}
            }
        });
        self.0.push((name, Fetch(receiver.clone())));
        Fetch(receiver)
    }

    /// Starts fetching the `wanted` segments, and forgets all other files. An empty list changes nothing, because a
    /// server also probes timelines that its recovery does not use.
    pub fn advance<F>(&mut self, wanted: &[Segment], fetch: impl Fn(WalName) -> F)
    where
        F: Future<Output = FetchOutcome<T, E>> + Send + 'static,
    {
        let is_wanted = |name: &WalName| matches!(name, WalName::Segment(it) if wanted.contains(it));
        self.0.retain(|(name, _)| wanted.is_empty() || is_wanted(name));
        for segment in wanted {
            self.start(WalName::Segment(*segment), &fetch);
        }
    }
}

/// Returns the file of a fetch that was started in advance. After a miss or an error, which may be outdated, returns
/// `None`, and the caller must fetch the file again.
pub(crate) async fn prefetched<T, E>(fetch: Option<Fetch<T, E>>) -> Option<Arc<T>> {
    fetch?.wait().await?.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;
    use pg_formats::TimelineId;

    fn segment(number: u64) -> Segment {
        Segment::numbered(TimelineId(1), number, 1 << 20)
    }

    #[tokio::test(start_paused = true)]
    async fn outcomes_expire_and_unwanted_fetches_are_canceled() {
        let [found, missing, hung] = [1, 2, 3].map(|number| WalName::Segment(segment(number)));
        // Each running fetch and each kept file holds a reference.
        let references = Arc::new(());
        let fetch = |name| {
            let file = Arc::clone(&references);
            async move {
                if name == hung {
                    std::future::pending::<()>().await;
                }
                Ok((name == found).then_some(file))
            }
        };
        let mut read_ahead = ReadAhead::<(), ()>::default();
        read_ahead.advance(&[1, 2, 3].map(segment), fetch);
        read_ahead.advance(&[], fetch);
        tokio::time::sleep(MISS_TTL / 2).await;
        assert_eq!(read_ahead.get(missing).unwrap().peek(), Some(Ok(None)));
        assert_eq!(Arc::strong_count(&references), 3);
        read_ahead.advance(&[1, 2].map(segment), fetch);
        tokio::time::sleep(MISS_TTL).await;
        assert!(read_ahead.get(missing).is_none() && read_ahead.get(found).is_some());
        assert_eq!(Arc::strong_count(&references), 2);
        tokio::time::sleep(FILE_TTL).await;
        assert_eq!(Arc::strong_count(&references), 1);
        assert!(read_ahead.get(found).is_none());
    }
}
