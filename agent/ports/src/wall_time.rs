//! The wall clock, for timestamps in events, history and the names of directories that are set aside. Safety never
//! depends on it.

use agent_core::time::WallTime;
use std::time::{SystemTime, UNIX_EPOCH};

/// Returns the current time.
#[must_use]
#[expect(
    clippy::disallowed_methods,
    reason = "the one place that reads the wall clock, for people only"
)]
pub fn now() -> SystemTime {
    SystemTime::now()
}

/// Returns the current time in the format of the replicated state.
#[must_use]
pub fn stamp() -> WallTime {
    let since = now().duration_since(UNIX_EPOCH).unwrap_or_default();
    WallTime(u64::try_from(since.as_millis()).unwrap_or(u64::MAX))
}

/// Returns the current time in Unix milliseconds, as the repositories store it.
#[must_use]
pub fn now_ms() -> i64 {
    i64::try_from(stamp().0).unwrap_or(i64::MAX)
}
