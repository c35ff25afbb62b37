//! Proves that the subscribing cluster of a major upgrade has applied every earlier commit, by sending a marker through
//! logical replication.
//!
//! The marker is the value of column `turn` in a row of the table `pgctl_upgrade.mark`.

use crate::error::UpgradeError;
use crate::replication::{has_rows, wal_marker};
use agent_postgres::Session;
use pg_client::catalog::Database;
use std::time::Duration;

const POLL: Duration = Duration::from_millis(1);

/// The purpose of a marker, a row that is written to check that replication has caught up. Each purpose has its own
/// row, so that they do not overwrite each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MarkerKind {
    Cutover = 1,
    Comparison = 2,
}

/// Commits a marker row on `from` and waits for it on `to`. Commits are applied in order, so all earlier ones have then
/// arrived.
///
/// The marker is a random number. After a failover the subscriber may have rows that the publisher has lost, and a
/// counter could mistake one of those for the new marker. A database without the marker table uses a [`wal_marker`]
/// instead.
pub(crate) async fn wait_for_marker(
    from: &Session,
    to: &Session,
    database: &Database,
    kind: MarkerKind,
    timeout: Duration,
) -> Result<(), UpgradeError> {
    let begun = tokio::time::Instant::now();
    // Waits before the next poll, or fails once `timeout` has passed.
    let pause = || async move {
        if begun.elapsed() > timeout {
            return Err(UpgradeError::MarkerTimeout {
                database: database.name.clone(),
                timeout,
            });
        }
        tokio::time::sleep(POLL).await;
        Ok::<(), UpgradeError>(())
    };
    if wal_marker::is_used(from).await? {
        let mut wait = wal_marker::MarkerWait::default();
        while !wait.has_caught_up(from, to, database).await? {
            pause().await?;
        }
        return Ok(());
    }
    let (row, number) = (kind as i32, rand::random::<u64>() >> 1);
    let sent = format!("UPDATE pgctl_upgrade.mark SET turn = {number} WHERE id = {row} RETURNING 1");
    if !has_rows(from, "write a replication marker", &sent).await? {
        return Err(UpgradeError::MarkerRowMissing);
    }
    let arrived_sql = format!("SELECT 1 FROM pgctl_upgrade.mark WHERE id = {row} AND turn = {number}");
    while !has_rows(to, "wait for a replication marker", &arrived_sql).await? {
        pause().await?;
    }
    Ok(())
}
