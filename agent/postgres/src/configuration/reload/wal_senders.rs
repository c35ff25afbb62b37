//! Confirms that the WAL senders have applied a new synchronous set. They are the processes that release commits.

use super::{POLL, RELOAD_TIMEOUT, SQL_TIMEOUT};
use crate::{Instance, PgError, SLOT_PREFIX};
use nix::sys::signal::Signal;
use std::time::{Duration, Instant};

/// How long a WAL sender has to prove that it has reloaded. After that it is terminated, and its standby reconnects.
const WAL_SENDER_TIMEOUT: Duration = Duration::from_millis(300);

/// Waits until no WAL sender uses an older synchronous set.
///
/// The postmaster has signaled every sender, but a busy one reloads only at the top of its loop. Until then it could
/// release a commit that the new set does not cover. A sender whose standby has confirmed WAL written after the reload
/// has passed that point. Any other sender is terminated, and its standby reconnects.
pub(super) async fn confirm(instance: &Instance) -> Result<(), PgError> {
    let action = "apply the synchronous set to the WAL senders";
    // Select the senders that `synchronous_standby_names` lists, and those that use one of the agent's physical slots
    // (`SLOT_PREFIX`). The others, such as logical replication consumers and base backups, cannot release a commit, and
    // may confirm WAL slowly.
    let senders_sql = format!(
        "SELECT pid FROM pg_stat_get_wal_senders() sender WHERE state IN ('streaming', 'catchup') \
         AND NOT pg_is_in_recovery() \
         AND (sync_priority > 0 OR EXISTS (SELECT FROM pg_get_replication_slots() \
         WHERE active_pid = sender.pid AND slot_type = 'physical' AND starts_with(slot_name, '{SLOT_PREFIX}')))"
    );
    let pids: Vec<i32> = instance
        .control_queries()
        .control_values(action, &senders_sql, SQL_TIMEOUT)
        .await?;
    if pids.is_empty() {
        return Ok(());
    }
    // A sender is confirmed once its standby has flushed up to this position, which is read after the reload.
    let marker_lsn = instance.checkpoints().current_wal_flush().await?;
    let unconfirmed_senders_sql = format!(
        "SELECT pid FROM pg_stat_get_wal_senders() WHERE pid IN ({}) \
         AND (flush_lsn IS NULL OR flush_lsn < '{marker_lsn}')",
        comma_separated(&pids)
    );
    let begun = Instant::now();
    let mut terminated = false;
    loop {
        let remaining: Vec<i32> = instance
            .control_queries()
            .control_values(action, &unconfirmed_senders_sql, SQL_TIMEOUT)
            .await?;
        if remaining.is_empty() {
            return Ok(());
        }
        if begun.elapsed() >= WAL_SENDER_TIMEOUT && !terminated {
            terminated = true;
            instance.process().signal_children(&remaining, Signal::SIGTERM);
        }
        if begun.elapsed() >= RELOAD_TIMEOUT {
            let why = format!(
                "WAL senders {} neither respond nor exit",
                comma_separated(&remaining)
            );
            return Err(PgError::Deadline {
                action,
                after: RELOAD_TIMEOUT,
                why,
            });
        }
        tokio::time::sleep(POLL).await;
    }
}

fn comma_separated(pids: &[i32]) -> String {
    Vec::from_iter(pids.iter().map(ToString::to_string)).join(", ")
}
