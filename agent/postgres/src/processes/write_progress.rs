//! Distinguishes slow from stalled checkpoints, WAL replay and shutdowns.
//!
//! Their duration grows with the database, so no fixed timeout suits them. Instead, the agent samples the activity of
//! the responsible PostgreSQL processes in `/proc`, and gives up only after a period without progress.

use crate::processes::proc_table::Process;
use crate::{Instance, Lifecycle, PgError};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

const SAMPLE_INTERVAL: Duration = Duration::from_millis(250);
/// The minimum write that counts as progress. Less than a page is only a log line or a wakeup.
const PAGE_BYTES: u64 = 8_192;

/// One reading of a process's activity.
#[derive(Debug, Clone, Default)]
struct Sample {
    /// The bytes that the process has written so far.
    written: Option<u64>,
    /// The number of voluntary context switches so far.
    sleeps: Option<u64>,
    /// Whether the process is in uninterruptible sleep.
    waits_for_io: bool,
    /// The WAL segment that is being replayed or archived.
    segment: String,
}

impl Sample {
    fn of(process: &Process) -> Sample {
        let title = process.title();
        // The startup and archiver processes show a WAL file name, which is 24 hexadecimal digits, in their titles.
        let segment = title
            .rsplit(' ')
            .find(|word| word.len() == 24 && word.bytes().all(|byte| byte.is_ascii_hexdigit()));
        Sample {
            written: process.counter("io", "wchar"),
            sleeps: process.counter("status", "voluntary_ctxt_switches"),
            waits_for_io: process.waits_for_io(),
            segment: segment.unwrap_or_default().to_owned(),
        }
    }

    fn advanced_since(&self, before: &Sample) -> bool {
        let woke = self.sleeps > before.sleeps;
        let wrote = match before.written.zip(self.written) {
            Some((before, now)) => now >= before + PAGE_BYTES,
            // The kernel has no I/O accounting, so count any wakeup as progress.
            None => woke,
        };
        // A long fsync writes nothing, but wakes up as its pages complete.
        wrote || (self.waits_for_io && woke) || self.segment > before.segment
    }
}

/// Watches some of the server's auxiliary processes.
pub(crate) struct WriteProgress {
    roles: &'static [&'static str],
    /// The latest sample of each process, by process ID.
    samples: BTreeMap<i32, Sample>,
    /// When the processes were last sampled.
    sampled: Instant,
    /// When progress was last seen.
    advanced: Instant,
}

impl WriteProgress {
    /// Watches the processes whose titles begin with one of `roles`.
    pub(crate) fn of(roles: &'static [&'static str]) -> WriteProgress {
        let now = Instant::now();
        WriteProgress {
            roles,
            samples: BTreeMap::new(),
            sampled: now,
            advanced: now,
        }
    }

    /// Records progress that was seen in another way.
    pub(crate) fn advance(&mut self) {
        self.advanced = Instant::now();
    }

    /// The time since the last progress.
    pub(crate) fn stalled_for(&mut self, instance: &Instance) -> Duration {
        if self.sampled.elapsed() >= SAMPLE_INTERVAL {
            let roles = self.roles;
            for process in instance
                .process()
                .children()
                .iter()
                .filter(|child| child.is_one_of(roles))
            {
                let mut sample = Sample::of(process);
                if let Some(before) = self.samples.remove(&process.pid) {
                    if sample.advanced_since(&before) {
                        self.advance();
                    }
                    // A standby that waits for WAL tries the same segments again and again.
                    sample.segment = sample.segment.max(before.segment);
                }
                self.samples.insert(process.pid, sample);
            }
            self.sampled = Instant::now();
        }
        self.advanced.elapsed()
    }
}

impl Lifecycle<'_> {
    /// Awaits `work` for as long as the checkpointer or the startup process makes progress.
    ///
    /// # Errors
    /// Fails if `work` fails, or with `PgError::Deadline` after `stall` without progress.
    pub async fn while_writing<T>(
        self,
        action: &'static str,
        stall: Duration,
        work: impl Future<Output = Result<T, PgError>>,
    ) -> Result<T, PgError> {
        let stalled = async {
            let mut progress = WriteProgress::of(&["checkpointer", "startup"]);
            while progress.stalled_for(self.instance) < stall {
                tokio::time::sleep(SAMPLE_INTERVAL).await;
            }
        };
        tokio::select! {
            result = work => result,
            () = stalled => Err(PgError::Deadline {
                action,
                after: stall,
                why: "the server made no progress; check its log and its disk".to_owned(),
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writes_and_completing_io_are_progress() {
        let sample = |written, sleeps, waits_for_io| Sample {
            written: Some(written),
            sleeps: Some(sleeps),
            waits_for_io,
            ..Sample::default()
        };
        // The arguments are the bytes written, the number of sleeps, and whether the process is waiting for I/O.
        let before = sample(0, 1, false);
        assert!(sample(PAGE_BYTES, 1, false).advanced_since(&before));
        assert!(sample(0, 2, true).advanced_since(&before));
        assert!(!sample(100, 50, false).advanced_since(&before));
        assert!(!sample(0, 1, true).advanced_since(&before));
    }
}
