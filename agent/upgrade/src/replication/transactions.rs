//! Waits for the clients' transactions before replication starts, and names the session that delays a major upgrade.

use crate::error::UpgradeError;
use crate::executor::UpgradeExecutor;
use crate::primary::Primary;
use crate::replication::publication::is_published;
use crate::replication::{query_optional, schema};
use agent_postgres::{Session, UPGRADE_ROLE};
use std::time::Duration;
use tokio::time::{Instant, sleep};

const ACTION: &str = "check for running transactions";
const POLL: Duration = Duration::from_millis(100);
/// A shorter wait is not reported, because each status message is a Raft entry.
const REPORT_AFTER: Duration = Duration::from_secs(2);

/// Lists the transactions, with a description for operators. `id` is null before the first write. A prepared one has
/// `pid` 0, as in the result of `pg_blocking_pids`.
const TRANSACTIONS: &str = "(SELECT pid, backend_xid AS id, datname, xact_start AS since, \
    format('the transaction of process %s (role \"%s\", application \"%s\")', pid, usename, application_name) AS label \
    FROM pg_stat_activity UNION ALL \
    SELECT 0, transaction, database, prepared, format('prepared transaction %L', gid) FROM pg_prepared_xacts) running";

/// Returns a status message about the oldest transaction that meets `condition`, if there is one.
async fn describe_oldest(session: &Session, condition: &str) -> Result<Option<String>, UpgradeError> {
    let sql = format!(
        "SELECT format('waiting for %s in database \"%s\" to end', label, datname) FROM {TRANSACTIONS} \
         WHERE {condition} ORDER BY since LIMIT 1"
    );
    query_optional(session, ACTION, &sql).await
}

/// Returns a status message about a long transaction for which a session or WAL sender of the upgrade waits.
pub(crate) async fn find_blocker(server: &Primary) -> Result<Option<String>, UpgradeError> {
    let condition = format!(
        "since < now() - interval '{} s' AND pid IN (SELECT unnest(pg_blocking_pids(a.pid)) FROM pg_stat_activity a \
         WHERE a.usename = '{UPGRADE_ROLE}' AND a.wait_event_type = 'Lock')",
        REPORT_AFTER.as_secs()
    );
    describe_oldest(&server.open("postgres").await?, &condition).await
}

impl UpgradeExecutor<'_> {
    /// Freezes the schema of the database of `session`. Afterward, its catalog shows every table to be published.
    ///
    /// The event triggers do not affect a change that a running transaction has already made, so this waits for those
    /// transactions. Creating the replication slot would wait for them anyway.
    pub(crate) async fn freeze_schema(&self, session: &Session, system_id: &str) -> Result<(), UpgradeError> {
        if is_published(session).await? {
            return Ok(());
        }
        schema::prepare(session, system_id, self.upgrade.to, self.state.level).await?;
        let sql = format!("SELECT array_agg(id) FROM {TRANSACTIONS} WHERE datname = current_database()");
        if let Some(ids) = query_optional::<String>(session, ACTION, &sql).await? {
            let begun = Instant::now();
            while let Some(message) = describe_oldest(session, &format!("id = ANY ('{ids}')")).await? {
                if begun.elapsed() > REPORT_AFTER {
                    self.set_status(&message).await;
                }
                sleep(POLL).await;
            }
        }
        let checked = schema::require_replica_identities(session, self.upgrade.to).await;
        if matches!(checked, Err(UpgradeError::NoReplicaIdentity { .. })) {
            // The remedy is a schema change.
            schema::unfreeze(session).await?;
        }
        checked
    }

    /// Awaits `work`, and meanwhile reports any long transaction on `server` that it waits for.
    pub(crate) async fn reporting_blockers<T>(&self, server: &Primary, work: impl Future<Output = T>) -> T {
        let report = Box::pin(async {
            loop {
                sleep(REPORT_AFTER).await;
                if let Ok(Some(message)) = find_blocker(server).await {
                    self.set_status(&message).await;
                }
            }
        });
        tokio::select! {
            result = Box::pin(work) => result,
            never = report => never,
        }
    }
}
