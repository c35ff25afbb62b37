//! Timeouts for a directory repository whose file system can hang, such as a network mount with an unreachable server.
//!
//! A blocked call occupies its thread until the file system recovers, even after the caller has timed out. So only a
//! few concurrent calls are allowed, and while one is overdue, new calls fail immediately. This leaves threads for the
//! other repositories, and spares callers a long wait for a known failure.

use std::collections::BTreeSet;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The maximum number of concurrent calls into one directory, and so of threads that it can block.
pub(crate) const CALLS: usize = 4;

/// The directories whose initial probe has timed out and is still blocked.
static OVERDUE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The reason why a call has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Impatient {
    /// The call timed out. It may still take effect.
    Late,
    /// The call was not started, because this many earlier calls are blocked.
    Hangs(usize),
}

/// Limits the concurrent calls into one directory, and tracks the overdue ones.
#[derive(Debug, Clone)]
pub(crate) struct Patience {
    places: Arc<Semaphore>,
    overdue: Arc<AtomicUsize>,
}

impl Patience {
    pub(crate) fn new() -> Patience {
        Patience {
            places: Arc::new(Semaphore::new(CALLS)),
            overdue: Arc::default(),
        }
    }

    /// Runs `work` and waits for it for at most `deadline`. After a timeout, the work continues in the background and
    /// keeps its permit.
    pub(crate) async fn wait<T: Send + 'static>(
        &self,
        deadline: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Impatient> {
        self.look()?;
        // The spawned task acquires the permit. A caller that is not being polled, as in a buffered stream, would hold
        // it without using it.
        let (mut started, has_started) = oneshot::channel();
        let calls = self.clone();
        let mut working = tokio::spawn(async move {
            // Hold the permit for as long as the call occupies a thread.
            let _place = tokio::select! {
                place = calls.places.acquire() => place,
                () = started.closed() => return None,
            };
            // Another call may have become overdue while this one waited for a permit.
            calls.look().ok()?;
            started.send(()).ok()?;
            Some(work.await)
        });
        if !matches!(tokio::time::timeout(deadline, has_started).await, Ok(Ok(()))) {
            self.look()?;
            return Err(Impatient::Late);
        }
        match tokio::time::timeout(deadline, &mut working).await {
            Ok(done) => done.ok().flatten().ok_or(Impatient::Late),
            Err(_) => {
                let overdue = Arc::clone(&self.overdue);
                overdue.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    // The caller has timed out, so the result is discarded.
                    let _ = working.await;
                    overdue.fetch_sub(1, Ordering::Relaxed);
                });
                Err(Impatient::Late)
            }
        }
    }

    fn look(&self) -> Result<(), Impatient> {
        match self.overdue.load(Ordering::Relaxed) {
            0 => Ok(()),
            overdue => Err(Impatient::Hangs(overdue)),
        }
    }
}

/// Runs `look` on a blocking thread, and waits for at most `deadline`. While a probe of `path` is overdue, further
/// probes fail immediately.
pub(crate) async fn look_at<T: Send + 'static>(
    path: &Path,
    deadline: Duration,
    look: impl FnOnce() -> T + Send + 'static,
) -> Result<T, Impatient> {
    if overdue().contains(path) {
        return Err(Impatient::Hangs(1));
    }
    let is_over = Arc::new(AtomicBool::new(false));
    let (says, of) = (Arc::clone(&is_over), path.to_owned());
    let looking = tokio::task::spawn_blocking(move || {
        let found = look();
        let mut overdue = overdue();
        says.store(true, Ordering::Relaxed);
        overdue.remove(&of);
        found
    });
    match tokio::time::timeout(deadline, looking).await {
        Ok(Ok(found)) => Ok(found),
        Ok(Err(_)) => Err(Impatient::Late),
        Err(_) => {
            let mut overdue = overdue();
            if !is_over.load(Ordering::Relaxed) {
                overdue.insert(path.to_owned());
            }
            Err(Impatient::Late)
        }
    }
}

fn overdue() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    OVERDUE.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    const SHORT: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn what_hangs_is_asked_a_few_times_then_not_at_all_until_it_comes_back() {
        let patience = Patience::new();
        let mut hung = Vec::new();
        let mut waits = Vec::new();
        for _ in 0..CALLS {
            let (back, comes_back) = oneshot::channel::<()>();
            hung.push(back);
            let patience = patience.clone();
            waits.push(tokio::spawn(async move {
                patience
                    .wait(SHORT, async move { comes_back.await.is_ok() })
                    .await
            }));
        }
        for wait in waits {
            assert_eq!(wait.await.expect("ends"), Err(Impatient::Late));
        }
        let refused = patience.wait(Duration::from_secs(3600), async {}).await;
        assert_eq!(refused, Err(Impatient::Hangs(CALLS)), "the call must fail immediately");
        for back in hung {
            back.send(()).expect("it waits");
        }
        // Retry until the overdue calls have been seen to return.
        let mut again = patience.wait(SHORT, async { 7 }).await;
        while again.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            again = patience.wait(SHORT, async { 7 }).await;
        }
        assert_eq!(again, Ok(7));
    }

    #[tokio::test]
    async fn a_directory_that_hangs_is_not_looked_at_again() {
        let (back, comes_back) = std::sync::mpsc::channel::<()>();
        let path = Path::new("/hangs");
        let first = look_at(path, SHORT, move || comes_back.recv().is_ok()).await;
        assert_eq!(first, Err(Impatient::Late));
        assert_eq!(look_at(path, SHORT, || true).await, Err(Impatient::Hangs(1)));
        back.send(()).expect("it waits");
        let mut again = look_at(path, SHORT, || true).await;
        while again.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            again = look_at(path, SHORT, || true).await;
        }
        assert_eq!(again, Ok(true));
    }

    #[tokio::test]
    async fn callers_that_are_not_polled_block_no_other_call() {
        let (calls, deadline) = (Patience::new(), Duration::from_secs(20));
        let mut paused: Vec<_> = (0..3 * CALLS)
            .map(|_| Box::pin(calls.wait(deadline, async {})))
            .collect();
        for call in &mut paused {
            assert!(futures::poll!(call).is_pending());
        }
        assert_eq!(calls.wait(deadline, async { 7 }).await, Ok(7));
    }
}
