//! Timeouts for a directory repository whose file system can hang, such as a network mount with an unreachable server.
//!
//! A blocked call occupies its thread until the file system recovers, even after the caller has timed out. So only a
//! few concurrent calls are allowed, and while one is overdue, new calls fail immediately. This leaves threads for the
//! other repositories, and spares callers a long wait for a known failure.

use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeSet;
use std::future::Future;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, oneshot};

/// The maximum number of concurrent calls into one directory, and so of threads that it can block.
pub(crate) const MAX_CALLS: usize = 4;

/// The directories whose initial probe has timed out and is still blocked.
static OVERDUE: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The reason why a call has no result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum IoTimeoutError {
    /// The call timed out. It may still take effect.
    TimedOut,
    /// The call was not started, because this many earlier calls are blocked.
    Unresponsive(usize),
}

/// Limits the concurrent calls into one directory, and tracks the overdue ones.
#[derive(Debug, Clone)]
pub(crate) struct CallLimiter {
    permits: Arc<Semaphore>,
    overdue: Arc<AtomicUsize>,
}

impl CallLimiter {
    pub(crate) fn new() -> CallLimiter {
        CallLimiter {
            permits: Arc::new(Semaphore::new(MAX_CALLS)),
            overdue: Arc::default(),
        }
    }

    /// Allows `calls` more concurrent calls.
    pub(crate) fn widen(&self, calls: usize) {
        self.permits.add_permits(calls);
    }

    /// Runs `work`. Waits for at most `deadline` for a permit, and then for at most `deadline` again for the result.
    /// After a timeout, work that has started continues in the background and keeps its permit.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        deadline: Duration,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, IoTimeoutError> {
        self.check_not_hung()?;
        // The spawned task acquires the permit. A caller that is not being polled, as in a buffered stream, would hold
        // it without using it.
        // The task signals on this channel once it has a permit, and gives up if the caller has stopped waiting.
        let (mut start_sender, start_receiver) = oneshot::channel();
        let limiter = self.clone();
        let mut task = tokio::spawn(async move {
            // Hold the permit for as long as the call occupies a thread.
            let _permit = tokio::select! {
                permit = limiter.permits.acquire() => permit,
                () = start_sender.closed() => return None,
            };
            // Another call may have become overdue while this one waited for a permit.
            limiter.check_not_hung().ok()?;
            start_sender.send(()).ok()?;
            Some(work.await)
        });
        // If the work does not start in time, report the blocked calls if there are any, or else a timeout.
        if !matches!(tokio::time::timeout(deadline, start_receiver).await, Ok(Ok(()))) {
            self.check_not_hung()?;
            return Err(IoTimeoutError::TimedOut);
        }
        match tokio::time::timeout(deadline, &mut task).await {
            Ok(result) => result.ok().flatten().ok_or(IoTimeoutError::TimedOut),
            Err(_) => {
                // Count the call as overdue until it returns.
                let overdue = Arc::clone(&self.overdue);
                overdue.fetch_add(1, Ordering::Relaxed);
                tokio::spawn(async move {
                    // The caller has timed out, so the result is discarded.
                    let _ = task.await;
                    overdue.fetch_sub(1, Ordering::Relaxed);
                });
                Err(IoTimeoutError::TimedOut)
            }
        }
    }

    fn check_not_hung(&self) -> Result<(), IoTimeoutError> {
        match self.overdue.load(Ordering::Relaxed) {
            0 => Ok(()),
            overdue => Err(IoTimeoutError::Unresponsive(overdue)),
        }
    }
}

/// Runs `probe` on a blocking thread, and waits for at most `deadline`. While a probe of `path` is overdue, further
/// probes fail immediately.
pub(crate) async fn probe_directory<T: Send + 'static>(
    path: &Path,
    deadline: Duration,
    probe: impl FnOnce() -> T + Send + 'static,
) -> Result<T, IoTimeoutError> {
    if overdue().contains(path) {
        return Err(IoTimeoutError::Unresponsive(1));
    }
    // The flag is accessed under the lock of `OVERDUE`, so a probe that ends just after its timeout is not left listed.
    let is_done = Arc::new(AtomicBool::new(false));
    let (done_flag, probed_path) = (Arc::clone(&is_done), path.to_owned());
    let task = tokio::task::spawn_blocking(move || {
        let found = probe();
        let mut overdue = overdue();
        done_flag.store(true, Ordering::Relaxed);
        overdue.remove(&probed_path);
        found
    });
    match tokio::time::timeout(deadline, task).await {
        Ok(Ok(found)) => Ok(found),
        // The probe panicked or was canceled.
        Ok(Err(_)) => Err(IoTimeoutError::TimedOut),
        Err(_) => {
            let mut overdue = overdue();
            if !is_done.load(Ordering::Relaxed) {
                overdue.insert(path.to_owned());
            }
            Err(IoTimeoutError::TimedOut)
        }
    }
}

fn overdue() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    OVERDUE.lock()
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::sync::oneshot;

    const SHORT: Duration = Duration::from_millis(50);

    #[tokio::test]
    async fn rejects_calls_while_earlier_ones_are_blocked() {
        let limiter = CallLimiter::new();
        let mut hung = Vec::new();
        let mut waits = Vec::new();
        for _ in 0..MAX_CALLS {
            let (unblock, unblocked) = oneshot::channel::<()>();
            hung.push(unblock);
            let limiter = limiter.clone();
            waits.push(tokio::spawn(async move {
                limiter.run(SHORT, async move { unblocked.await.is_ok() }).await
            }));
        }
        for wait in waits {
            assert_eq!(
                wait.await.expect("the task should not panic"),
                Err(IoTimeoutError::TimedOut)
            );
        }
        let refused = limiter.run(Duration::from_secs(3600), async {}).await;
        assert_eq!(
            refused,
            Err(IoTimeoutError::Unresponsive(MAX_CALLS)),
            "the call must fail immediately"
        );
        for unblock in hung {
            unblock.send(()).expect("unblock the call");
        }
        // Retry until the overdue calls have been seen to return.
        let mut again = limiter.run(SHORT, async { 7 }).await;
        while again.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            again = limiter.run(SHORT, async { 7 }).await;
        }
        assert_eq!(again, Ok(7));
    }

    #[tokio::test]
    async fn hung_directory_is_not_probed_again() {
        let (unblock, unblocked) = std::sync::mpsc::channel::<()>();
        let path = Path::new("/hangs");
        let first = probe_directory(path, SHORT, move || unblocked.recv().is_ok()).await;
        assert_eq!(first, Err(IoTimeoutError::TimedOut));
        assert_eq!(
            probe_directory(path, SHORT, || true).await,
            Err(IoTimeoutError::Unresponsive(1))
        );
        unblock.send(()).expect("unblock the probe");
        let mut again = probe_directory(path, SHORT, || true).await;
        while again.is_err() {
            tokio::time::sleep(Duration::from_millis(5)).await;
            again = probe_directory(path, SHORT, || true).await;
        }
        assert_eq!(again, Ok(true));
    }

    #[tokio::test]
    async fn callers_that_are_not_polled_block_no_other_call() {
        let (calls, deadline) = (CallLimiter::new(), Duration::from_secs(20));
        let mut paused: Vec<_> = (0..3 * MAX_CALLS)
            .map(|_| Box::pin(calls.run(deadline, async {})))
            .collect();
        for call in &mut paused {
            assert!(futures::poll!(call).is_pending());
        }
        assert_eq!(calls.run(deadline, async { 7 }).await, Ok(7));
    }
}
