//! Does the primary's part in copying logical slots. With `failover`, PostgreSQL synchronizes a slot, and keeps its
//! consumer behind the synchronous standbys. The argument is in "Logical consumers" in `docs/safety.md`.

use super::SQL_TIMEOUT;
use crate::configuration::conf_text::sql_literal;
use crate::configuration::owned_settings::SLOT_SYNC_VERSION;
use crate::sql::session::Session;
use crate::{LogicalSlots, PgError};
use pg_client::Target;
use std::time::Duration;

const ACTION: &str = "enable failover for a logical replication slot";
const APPLICATION_NAME: &str = "pgctl-slot-failover";
/// A consumer often starts right after creating its slot, and would fail if the agent held the slot at that moment.
const START_GRACE: Duration = Duration::from_secs(1);
/// How long the change waits for the slot before its consumer is disconnected.
const DISCONNECT_DELAY: Duration = Duration::from_millis(200);
/// Selects the slots whose consumers may be disconnected. A streaming consumer must reconnect after a failover too.
const RECONNECTS: &str =
    "active_pid IN (SELECT pid FROM pg_stat_replication WHERE state IN ('catchup', 'streaming'))";
/// The pause between two records of the running transactions.
const SNAPSHOT_INTERVAL: Duration = Duration::from_secs(1);

impl LogicalSlots<'_> {
    /// Logs the running transactions. A new copy begins at such a record, and the original advances to one, but an idle
    /// server writes none.
    pub async fn log_standby_snapshot(self) -> Result<(), PgError> {
        if self.method() == super::Method::Files {
            return Ok(());
        }
        let postmaster = self.instance.process().pid();
        let session = self
            .instance
            .sessions()
            .slot_session(postmaster, SQL_TIMEOUT)
            .await?;
        session
            .execute(super::ACTION, "SELECT pg_log_standby_snapshot()", SQL_TIMEOUT)
            .await?;
        tokio::time::sleep(SNAPSHOT_INTERVAL).await;
        Ok(())
    }

    /// Sets `failover` on those of the slots `names` that are idle, or whose consumers can be expected to reconnect.
    pub async fn enable_failover(self, names: &[String]) -> Result<(), PgError> {
        if self.instance.major() < SLOT_SYNC_VERSION || names.is_empty() {
            return Ok(());
        }
        tokio::time::sleep(START_GRACE).await;
        let session = self.instance.sessions().session(&[], SQL_TIMEOUT).await?;
        let mut result = Ok(());
        for name in names {
            result = result.and(self.enable_failover_of(&session, name).await);
        }
        result
    }

    async fn enable_failover_of(self, session: &Session, name: &str) -> Result<(), PgError> {
        let slot = format!(
            "pg_replication_slots WHERE slot_name = {} AND NOT failover AND NOT pg_is_in_recovery()",
            sql_literal(name)
        );
        let command_sql = format!(
            "SELECT format('ALTER_REPLICATION_SLOT \"%s\" (FAILOVER true)', slot_name) FROM {slot} \
             AND (NOT active OR {RECONNECTS})"
        );
        let Some(command) = session
            .optional_value::<String>(ACTION, &command_sql, SQL_TIMEOUT)
            .await?
        else {
            return Ok(());
        };
        let sender = self.open_wal_sender().await?;
        // The command waits for the slot, and so gets it before the consumer can reconnect.
        let disconnect = async {
            tokio::time::sleep(DISCONNECT_DELAY).await;
            let sql = format!("SELECT pg_terminate_backend(active_pid) FROM {slot} AND {RECONNECTS}");
            session.execute(ACTION, &sql, SQL_TIMEOUT).await
        };
        if let Err(error) = tokio::try_join!(sender.execute(ACTION, &command, SQL_TIMEOUT), disconnect) {
            // A waiting WAL sender does not notice that its connection was closed.
            let sql = format!(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_replication WHERE application_name = '{APPLICATION_NAME}'"
            );
            session.execute(ACTION, &sql, SQL_TIMEOUT).await?;
            return Err(error);
        }
        tracing::info!(
            slot = name,
            "enabled failover for the logical replication slot; any consumer was disconnected"
        );
        Ok(())
    }

    async fn open_wal_sender(self) -> Result<Session, PgError> {
        let config = self.config;
        let target = Target::socket(&config.socket_dir, config.port, &config.superuser)
            .with("replication", "true")
            .with("application_name", APPLICATION_NAME);
        Session::open(&target, config.socket_dir.display().to_string(), SQL_TIMEOUT).await
    }
}
