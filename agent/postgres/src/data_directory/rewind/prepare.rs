//! Brings a data directory into the state that `pg_rewind` needs: cleanly shut down, and with a checkpoint on its
//! newest timeline.

use super::interrupted_rewind;
use crate::data_directory::control_file::ControlData;
use crate::data_directory::durable_file;
use crate::processes::program::Program;
use crate::server::lifecycle::{STANDBY_SIGNAL, records_shutdown};
use crate::{PgError, Rewinder, ServerConf, StopMode};
use std::time::Duration;

const SQL_TIMEOUT: Duration = Duration::from_secs(5);
/// How long crash recovery may write nothing. It can spend a long time reading pages into shared buffers.
const RECOVERY_STALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long the shutdown after crash recovery, and then the exit of its processes, may make no progress.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Rewinder<'_> {
    /// Brings the data directory into the cleanly stopped state that `pg_rewind` needs.
    pub(super) async fn ensure_cleanly_stopped(self) -> Result<(), PgError> {
        if let Some(why) = interrupted_rewind(&self.config.state_dir) {
            return Err(PgError::Unusable {
                path: self.config.data_dir.clone(),
                why,
            });
        }
        if !records_shutdown(&self.instance.data_directory().existing_control()?) {
            self.recover_and_stop().await?;
        }
        if self.instance.process().pid().is_none() {
            // The logging collector may outlive a server that has just stopped.
            self.instance.lifecycle().wait_exit(SQL_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Starts the server as a standby without an upstream, lets it replay all its WAL, and shuts it down cleanly.
    async fn recover_and_stop(self) -> Result<(), PgError> {
        let standalone = ServerConf::standalone();
        let conf = self
            .instance
            .conf_state()
            .last_conf()
            .map_or(standalone, |conf| ServerConf {
                upstream: None,
                slot: None,
                recovery: None,
                ..conf
            });
        let conf = ServerConf {
            refuse_clients: true,
            socket_only: true,
            ..conf
        };
        self.instance.lifecycle().start(&conf).await?;
        // `standby_wal_end` succeeds only once the server has read all its WAL. Give up if the server exits first.
        let recovery = async {
            while self.instance.observer().standby_wal_end().await.is_err() {
                if self.instance.process().pid().is_none() {
                    let (log_excerpt, log) = self.instance.server_logs().log_tail();
                    return Err(PgError::StartFailed {
                        output: log_excerpt,
                        log,
                    });
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            Ok(())
        };
        // `while_writing` awaits `recovery`, but fails once the server has made no progress for the given time.
        let recovered = self
            .instance
            .lifecycle()
            .while_writing(
                "complete crash recovery",
                RECOVERY_STALL_TIMEOUT,
                Box::pin(recovery),
            )
            .await;
        // A server that has exited needs no stop. Otherwise stop it even if recovery stalled.
        if matches!(recovered, Err(PgError::StartFailed { .. })) {
            return recovered;
        }
        self.instance
            .lifecycle()
            .stop(StopMode::Fast, STOP_TIMEOUT)
            .await?;
        self.instance.lifecycle().wait_exit(STOP_TIMEOUT).await?;
        recovered
    }

    /// Writes a checkpoint if the server has none on its newest timeline. Before PostgreSQL 16, `pg_rewind` takes the
    /// timeline from the last checkpoint, and would fail or find nothing to do.
    ///
    /// Single-user mode accepts no connections and archives nothing. If the rewind then fails on a node that was not granted
    /// this timeline, the control file shows the write, and the data is marked as diverged.
    pub(super) async fn checkpoint_on_own_timeline(self, control: &ControlData) -> Result<(), PgError> {
        let data_dir = &self.config.data_dir;
        if self.instance.major() >= 16 || control.file.timeline == control.file.newest_timeline() {
            return Ok(());
        }
        // `pg_rewind` needs the WAL from the last checkpoint before the fork on.
        let program = Program::single_user(data_dir);
        let program = program.arg("-c").arg("wal_keep_size=1TB").arg("template1");
        durable_file::remove(&data_dir.join(STANDBY_SIGNAL))?;
        let result = self.instance.programs().run(program, |_| false).await;
        durable_file::replace(&data_dir.join(STANDBY_SIGNAL), "", 0o600)?;
        result.map(drop)
    }
}
