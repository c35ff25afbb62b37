//! Polls for a condition within the test's own process, so that tests need no fixed sleeps.
//!
//! `what` describes the condition in the panic message. Tests of real clusters use `lab::wait_until` instead, because
//! their checks can fail or hang.

use std::time::{Duration, Instant};

/// Longer than any wait takes on a busy machine. It only limits how long a failing test hangs.
const TIMEOUT: Duration = Duration::from_secs(120);

/// Blocks the thread until `condition` holds.
///
/// # Panics
/// Panics after two minutes.
#[track_caller]
pub fn wait_until(what: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert_in_time(what, started);
        std::thread::sleep(Duration::from_millis(1));
    }
}

/// Waits until `find` returns a value, and returns it.
///
/// # Panics
/// Panics after two minutes.
#[cfg(feature = "tokio")]
pub async fn eventually<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert_in_time(what, started);
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Like [`wait_until`], but does not block the thread.
#[cfg(feature = "tokio")]
pub async fn wait_until_async(what: &str, mut condition: impl FnMut() -> bool) {
    eventually(what, || condition().then_some(())).await;
}

#[track_caller]
fn assert_in_time(what: &str, started: Instant) {
    assert!(
        started.elapsed() < TIMEOUT,
        "timed out after {TIMEOUT:?} waiting for: {what}"
    );
}
