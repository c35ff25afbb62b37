//! Polls for conditions, so that tests need no fixed sleeps.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, anyhow};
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
                return Err(
                    last_error.context(format!("waited {deadline:?} until {what}; the last check hung"))
                );
            }
        }
        let pause = pause_after(started.elapsed());
        if Instant::now() + pause >= end {
            return Err(last_error.context(format!("waited {deadline:?} until {what}")));
        }
        sleep(pause).await;
    }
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
