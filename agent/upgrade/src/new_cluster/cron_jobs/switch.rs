//! Keeps `pg_cron` jobs running exactly once while a major upgrade switches clients to the other cluster, in a cutover
//! or a rollback. The switch avoids the start of a minute, and the copied jobs get the port of their new server.

use super::{HAS_JOBS_SQL, JobPorts, ServerPorts};
use crate::cutover::database_pair::DatabasePair;
use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::query::query_without_timeout;
use std::time::Duration;

/// The sessions to the database that has the jobs, for one cutover or rollback.
pub(crate) struct CronJobs<'a>(Option<&'a DatabasePair>);

impl<'a> CronJobs<'a> {
    /// Finds the jobs, and waits until a switch that takes `duration` cannot overlap the start of a minute. The jobs of
    /// that minute could otherwise run on both clusters, or on neither.
    pub async fn wait_for_gap(pairs: &'a [DatabasePair], duration: Duration) -> Result<Self, UpgradeError> {
        let sql = format!(
            "SELECT floor(extract(milliseconds FROM clock_timestamp())) WHERE EXISTS ({HAS_JOBS_SQL})"
        );
        for pair in pairs {
            let rows = query_without_timeout(&pair.from, &sql).await?;
            if let Some(millis) = rows.optional_value::<u64>()? {
                tokio::time::sleep(delay_at(Duration::from_millis(millis), duration)).await;
                return Ok(CronJobs(Some(pair)));
            }
        }
        Ok(CronJobs(None))
    }

    /// Corrects the ports of the jobs that the target has just received, before it runs them.
    pub async fn correct_ports(&self, executor: &UpgradeExecutor<'_>) -> Result<(), UpgradeError> {
        let Some(pair) = self.0 else { return Ok(()) };
        // This cutover may have decided on forwarding after its step began.
        let state = executor.upgrades.consensus.state();
        let upgrade = state.upgrade.as_ref().ok_or(UpgradeError::Ended)?;
        let (_, new) = executor
            .upgrades
            .file
            .socket(upgrade)
            .ok_or(UpgradeError::NoServer)?;
        let ports = JobPorts {
            known: ServerPorts {
                old: new - upgrade.port_offset,
                new,
            },
            is_forwarded: upgrade.forwards_ports,
        };
        ports.apply(&pair.to, &state).await.map(drop)
    }
}

/// Returns how long a switch of clients must wait at `second` of a minute, if it can take `duration`.
fn delay_at(second: Duration, duration: Duration) -> Duration {
    const MINUTE: Duration = Duration::from_secs(60);
    // A launcher notices a new minute within one second. The rest allows for a difference between the nodes' clocks.
    const MARGIN: Duration = Duration::from_secs(2);
    let would_reach_next_minute = second + duration + MARGIN >= MINUTE;
    // Wait until `MARGIN` after the start of the next minute, or of this one.
    let safe_second = if would_reach_next_minute {
        MINUTE + MARGIN
    } else {
        MARGIN
    };
    safe_second.saturating_sub(second)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_switch_avoids_the_start_of_a_minute() {
        for (second, delay) in [(0, 2), (2, 0), (52, 0), (53, 9), (59, 3)] {
            let found = delay_at(Duration::from_secs(second), Duration::from_secs(5));
            assert_eq!(found.as_secs(), delay, "at second {second}");
        }
    }
}
