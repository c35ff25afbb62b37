//! Lets repeated requests share one run of an operation, which continues if its callers stop waiting.

use parking_lot::Mutex;
use tokio::sync::watch;

/// The latest run of an operation. `K` identifies the request, and `T` is the result.
#[derive(Default)]
pub(super) struct SingleFlight<K, T>(Mutex<Option<Run<K, T>>>);

struct Run<K, T> {
    key: K,
    result: watch::Receiver<Option<T>>,
}

impl<K: PartialEq, T: Copy + Send + Sync + 'static> SingleFlight<K, T> {
    /// Joins the unfinished run for `key`, or starts `work`. Returns `None` only while the runtime shuts down.
    pub async fn run(&self, key: K, work: impl Future<Output = T> + Send + 'static) -> Option<T> {
        let mut result = {
            let mut latest = self.0.lock();
            // Forget the latest run if it is for another key, has finished, or its task is gone.
            latest.take_if(|run| {
                run.key != key || run.result.borrow().is_some() || run.result.has_changed().is_err()
            });
            let run = latest.get_or_insert_with(|| {
                let (sender, result) = watch::channel(None);
                tokio::spawn(async move { sender.send_replace(Some(work.await)) });
                Run { key, result }
            });
            run.result.clone()
        };
        *result.wait_for(Option::is_some).await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;
    use tokio::time::{sleep, timeout};

    async fn slow(value: u32) -> u32 {
        sleep(Duration::from_secs(5)).await;
        value
    }

    #[tokio::test(start_paused = true)]
    async fn a_retry_gets_the_result_of_work_that_outlasts_each_request() {
        let flight = SingleFlight::default();
        let request = |value| timeout(Duration::from_secs(3), flight.run(1, slow(value)));
        assert!(request(10).await.is_err());
        assert_eq!(request(20).await, Ok(Some(10)));
    }

    #[tokio::test(start_paused = true)]
    async fn neither_a_finished_run_nor_another_key_is_shared() {
        let flight = SingleFlight::default();
        let results = tokio::join!(flight.run(1, slow(10)), flight.run(2, slow(20)));
        assert_eq!(results, (Some(10), Some(20)));
        assert_eq!(flight.run(2, slow(30)).await, Some(30));
    }
}
