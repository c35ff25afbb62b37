//! Keeps the driver's periodic tasks in step with the node loop.
//!
//! On an idle node, waking a thread costs more than the work that follows. Tasks therefore start their rounds when the
//! node loop has observed the server, which also gives them the freshest observation.

use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

/// The longest pause between two rounds. It applies without a node loop, and while that loop is slow.
const MAX_PAUSE: Duration = Duration::from_millis(250);
/// The shortest pause, so that a busy node loop does not cause more rounds.
const MIN_PAUSE: Duration = Duration::from_millis(200);
/// How long an idle node loop sleeps. Including its work, that is shorter than `MAX_PAUSE`.
pub(super) const IDLE_INTERVAL: Duration = Duration::from_millis(240);

/// The signal from the node loop to the periodic tasks.
#[derive(Default)]
pub(super) struct Rounds(watch::Sender<()>);

impl Rounds {
    /// Starts a round of each task that has paused long enough.
    pub(super) fn start_due(&self) {
        self.0.send_replace(());
    }

    /// Pauses a task until its next round.
    pub(super) async fn wait(&self) {
        let (begun, mut signals) = (Instant::now(), self.0.subscribe());
        let due = async { while signals.changed().await.is_ok() && begun.elapsed() < MIN_PAUSE {} };
        let _ = timeout(MAX_PAUSE, due).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the pause of a task while the node loop iterates every `interval`, on the paused clock.
    async fn pause_with(interval: Duration) -> Duration {
        let (rounds, begun) = (Rounds::default(), Instant::now());
        let node_loop = async {
            loop {
                tokio::time::sleep(interval).await;
                rounds.start_due();
            }
        };
        tokio::select! {
            () = rounds.wait() => begun.elapsed(),
            never = node_loop => never,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_follow_an_idle_loop_but_not_a_busy_or_hung_one() {
        assert_eq!(pause_with(IDLE_INTERVAL).await, IDLE_INTERVAL);
        assert_eq!(pause_with(Duration::from_millis(10)).await, MIN_PAUSE);
        assert_eq!(pause_with(Duration::from_secs(60)).await, MAX_PAUSE);
    }
}
