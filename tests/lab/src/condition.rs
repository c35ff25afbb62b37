//! Polls for conditions, so that tests need no fixed sleeps.

use std::fmt;
use std::future::Future;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep, timeout_at};

/// The shortest and the longest pause between two checks.
const POLL_INTERVAL_RANGE: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));

/// Returns the pause before the next check, given the time waited so far.
///
/// The pause is 5% of that time. This bounds the error of time measurements, and keeps long waits from loading the
/// machine.
fn pause_after(waited: Duration) -> Duration {
    (waited / 20).clamp(POLL_INTERVAL_RANGE.0, POLL_INTERVAL_RANGE.1)
}

/// The context of the error of a wait that reached its deadline.
#[derive(Debug)]
struct TimedOut(String);

impl fmt::Display for TimedOut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl Drop for TimedOut {
    /// Reports the timeout if it is the test's result. Only then does it outlive the test's runtime: a timeout that the
    /// test ignores, or replaces with another error, is dropped before.
    fn drop(&mut self) {
        if Handle::try_current().is_err() && !std::thread::panicking() {
            test_support::record_timeout(&self.0);
        }
    }
}

/// Polls until `check` succeeds, and returns its result.
///
/// `check` should fail with a description of the observed state while the condition does not hold. After `deadline`, the
/// last such error is returned, prefixed with `what` (a clause such as "n2 is primary"). A check that hangs is canceled
/// at the deadline.
pub async fn wait_until<T, F, Fut>(what: &str, deadline: Duration, mut check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let started = Instant::now();
    let end = started + deadline;
    let mut last_error = anyhow!("the condition was never checked");
    loop {
        match timeout_at(end, check()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(error)) => last_error = error,
            Err(_) => {
                let text = format!("waited {deadline:?} until {what}; the last check hung");
                return Err(last_error.context(TimedOut(text)));
            }
        }
        let pause = pause_after(started.elapsed());
        if Instant::now() + pause >= end {
            return Err(last_error.context(TimedOut(format!("waited {deadline:?} until {what}"))));
        }
        sleep(pause).await;
    }
}

/// Like [`wait_until`], for a check that compares rows. Its failure is never retried, because late rows cannot be told
/// from lost ones.
pub async fn wait_for_rows<T, F, Fut>(what: &str, deadline: Duration, check: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let result = wait_until(what, deadline, check).await;
    result.inspect_err(|error| crate::forbid_retry(error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn returns_as_soon_as_the_check_succeeds() {
        let checks = Cell::new(0);
        let found = wait_until("the third check", Duration::from_secs(60), || {
            checks.set(checks.get() + 1);
            let n = checks.get();
            async move { if n == 3 { Ok(n) } else { Err(anyhow!("only {n}")) } }
        })
        .await;
        assert_eq!(found.ok(), Some(3));
    }

    #[tokio::test(start_paused = true)]
    #[ignore = "a process that another test starts"]
    async fn failing_test() -> Result<()> {
        let check = || async { Err(anyhow!("not yet")) };
        let timeout = wait_until("it answers", crate::DEADLINE, check).await;
        match std::env::var("ENDING")?.as_str() {
            "timeout" => timeout.map_err(|error| error.context("more context")),
            "other error" => Err(anyhow!("wrong rows after {timeout:?}")),
            "panic" => panic!("wrong rows"),
            _ => wait_for_rows("the rows arrive", crate::DEADLINE, check).await,
        }
    }

    #[test]
    fn only_a_timeout_that_ends_the_test_is_reported() -> Result<()> {
        for (ending, expected) in [
            ("timeout", &["timeout"][..]),
            ("other error", &[]),
            ("panic", &[]),
            ("missing rows", &["violation", "timeout"]),
        ] {
            let log = tempfile::NamedTempFile::new()?;
            let output = std::process::Command::new(std::env::current_exe()?)
                .args(["--ignored", "--exact", "condition::tests::failing_test"])
                .env("ENDING", ending)
                .env("PGCTL_TEST_FAILURE_LOG", log.path())
                .output()?;
            assert!(!output.status.success(), "{ending}");
            let log = std::fs::read_to_string(log.path())?;
            let kinds: Vec<&str> = log.lines().filter_map(|line| line.split(' ').next()).collect();
            assert_eq!(kinds, expected, "{ending}");
        }
        Ok(())
    }

    #[test]
    fn poll_interval_grows_with_waiting_time() {
        let pauses = [0, 1_000, 60_000].map(|waited| pause_after(Duration::from_millis(waited)).as_millis());
        assert_eq!(pauses, [20, 50, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_error_includes_last_failure() {
        let failed = wait_until("pigs fly", Duration::from_secs(1), || async {
            Err::<(), _>(anyhow!("pig on the ground"))
        })
        .await
        .expect_err("pigs do not fly");
        let text = format!("{failed:#}");
        assert!(
            text.contains("pigs fly") && text.contains("pig on the ground"),
            "{text}"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn cancels_hung_check_at_deadline() {
        let failed = wait_until("the check returns", Duration::from_secs(1), || async {
            std::future::pending::<Result<()>>().await
        })
        .await
        .expect_err("the check never returns");
        assert!(format!("{failed:#}").contains("hung"));
    }
}
