//! Polls for conditions, so that tests need no fixed sleeps.

use std::future::Future;
use std::time::Duration;

use anyhow::{Result, anyhow};
use tokio::time::{Instant, sleep, timeout_at};

/// The shortest and the longest pause between two checks.
const LOOK_AGAIN: (Duration, Duration) = (Duration::from_millis(20), Duration::from_millis(250));

/// Returns the pause before the next check, given the time waited so far.
///
/// The pause is 5% of that time. This bounds the error of time measurements, and keeps long waits from loading the
/// machine.
fn pause_after(waited: Duration) -> Duration {
    (waited / 20).clamp(LOOK_AGAIN.0, LOOK_AGAIN.1)
}

/// Polls until `look` succeeds, and returns its result.
///
/// `look` should fail with a description of the observed state while the condition does not hold. After `deadline`, the
/// last such error is returned, prefixed with `what` (a clause such as "n2 is primary"). A check that hangs is canceled
/// at the deadline.
pub async fn wait_until<T, F, Fut>(what: &str, deadline: Duration, mut look: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<T>>,
{
    let begun = Instant::now();
    let end = begun + deadline;
    let mut seen = anyhow!("never looked");
    loop {
        match timeout_at(end, look()).await {
            Ok(Ok(found)) => return Ok(found),
            Ok(Err(not_yet)) => seen = not_yet,
            Err(_) => {
                return Err(seen.context(format!("waited {deadline:?} until {what}; the last look hung")));
            }
        }
        let pause = pause_after(begun.elapsed());
        if Instant::now() + pause >= end {
            return Err(seen.context(format!("waited {deadline:?} until {what}")));
        }
        sleep(pause).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;

    #[tokio::test(start_paused = true)]
    async fn returns_what_was_found_as_soon_as_it_holds() {
        let looks = Cell::new(0);
        let found = wait_until("three looks", Duration::from_secs(60), || {
            looks.set(looks.get() + 1);
            let n = looks.get();
            async move { if n == 3 { Ok(n) } else { Err(anyhow!("only {n}")) } }
        })
        .await;
        assert_eq!(found.ok(), Some(3));
    }

    #[test]
    fn whoever_waits_for_long_looks_less_often() {
        let pauses = [0, 1_000, 60_000].map(|waited| pause_after(Duration::from_millis(waited)).as_millis());
        assert_eq!(pauses, [20, 50, 250]);
    }

    #[tokio::test(start_paused = true)]
    async fn says_what_was_seen_last_when_the_deadline_passes() {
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
    async fn a_look_that_hangs_is_cut_off() {
        let failed = wait_until("the look returns", Duration::from_secs(1), || async {
            std::future::pending::<Result<()>>().await
        })
        .await
        .expect_err("it never returns");
        assert!(format!("{failed:#}").contains("hung"));
    }
}
