//! Recognizes a logical replication error that PostgreSQL would retry forever, so that a major upgrade can pause. Each
//! failed copy of a table leaves dead rows.

use parking_lot::Mutex;
use std::time::{Duration, Instant};

/// How long an error may recur before the upgrade pauses.
const PAUSE_AFTER: Duration = Duration::from_secs(60);

/// The last error that named a table.
#[derive(Default)]
pub struct PersistentError(Mutex<Option<Occurrence>>);

struct Occurrence {
    message: String,
    since: Instant,
    failures: u64,
}

impl PersistentError {
    /// Whether `message` has just recurred, a minute or more after it first appeared. `failures` is the server's count
    /// of failed workers: an old message can stay in the log after its cause is gone.
    pub(crate) fn recurs(&self, message: &str, failures: u64, now: Instant) -> bool {
        let mut occurrence = self.0.lock();
        let same = occurrence
            .take()
            .filter(|occurrence| occurrence.message == message);
        if same
            .as_ref()
            .is_some_and(|occurrence| failures > occurrence.failures && now - occurrence.since >= PAUSE_AFTER)
        {
            return true;
        }
        *occurrence = Some(Occurrence {
            message: message.to_owned(),
            since: same.map_or(now, |occurrence| occurrence.since),
            failures,
        });
        false
    }

    pub(crate) fn clear(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_error_that_happens_again_after_a_minute_recurs() {
        let (error, start) = (PersistentError::default(), Instant::now());
        for (second, message, failures, expected) in [
            (0, "a", 1, false),
            (30, "a", 6, false),
            // The error was fixed, but is still in the log.
            (90, "a", 6, false),
            (100, "b", 7, false),
            (900, "b", 8, true),
            // After the upgrade is resumed, the error may recur for another minute.
            (910, "b", 9, false),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(error.recurs(message, failures, now), expected, "{second}");
        }
    }
}
