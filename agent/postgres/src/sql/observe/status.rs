//! Runs the status query on the *control session*, the agent's persistent SQL connection to its server.
//!
//! Each answer also updates the `Observer`'s `memory`: it proves that the server has started and accepts the agent, and
//! shows whether a standby has replayed its local WAL.

use super::{PLEDGE_QUERY_TIMEOUT, SERVER_TIMEOUT};
use crate::processes::binary_updates::{RunningCode, inspect_in_background};
use crate::sql::session::NO_TIMEOUT;
use crate::sql::status_query::{STATUS_SQL, StatusRow};
use crate::{Observer, PgError};
use futures::FutureExt;
use pg_formats::Position;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

impl Observer<'_> {
    /// Runs the status query on the control session. Retries once if the connection was lost.
    pub(crate) async fn query_status(self, deadline: Duration) -> Result<StatusRow, PgError> {
        let begun = Instant::now();
        match self.query_status_once(deadline).await {
            Err(PgError::Connect { .. }) => {
                self.query_status_once(deadline.saturating_sub(begun.elapsed()))
                    .await
            }
            result => result,
        }
    }

    /// Runs the status query, and updates the cache from its result.
    async fn query_status_once(self, deadline: Duration) -> Result<StatusRow, PgError> {
        let begun = Instant::now();
        let action = "query the server status";
        // The settings that wait for a restart are queried only when their cached list is due for a refresh.
        let query_pending_restart = self.memory.pending.is_due();
        let (postmaster, row) = self
            .instance
            .control_queries()
            .with_control(action, deadline, move |control_session| {
                async move {
                    let status = control_session.prepared(action, STATUS_SQL).await?;
                    let row = control_session
                        .session
                        .query_one(action, &status, &[&query_pending_restart], NO_TIMEOUT)
                        .await?;
                    Ok((control_session.postmaster, row))
                }
                .boxed()
            })
            .await?;
        let json: &str = row
            .try_get("status")
            .map_err(|error| PgError::unexpected(action, error))?;
        let status: StatusRow = serde_json::from_str(json)
            .map_err(|error| PgError::unexpected(action, format!("could not parse the response: {error}")))?;
        self.handle_status(postmaster, &status);
        if query_pending_restart {
            self.refresh_pending_restart(postmaster, begun, &status);
        }
        Ok(status)
    }

    /// Records what a successful status query proves about `postmaster`, and terminates an outdated WAL receiver.
    fn handle_status(self, postmaster: i32, status: &StatusRow) {
        self.memory.connected.store(postmaster, Ordering::SeqCst);
        *self.memory.version.lock() = Some((postmaster, status.version));
        self.instance.user_settings().record_successful_start();
        if !status.standby {
            // A session in the template database would make `CREATE DATABASE` fail.
            self.instance.control().vacate_template();
        }
        let outdated = self
            .memory
            .receiver
            .lock()
            .outdated_receiver(status, Instant::now());
        if let Some(pid) = outdated {
            tracing::info!(
                pid,
                "terminating the WAL receiver, which has missed a change of its connection"
            );
            self.instance.standby().terminate_receiver(pid);
        }
        if is_caught_up_standby(status) {
            self.memory.caught_up.store(postmaster, Ordering::SeqCst);
        }
    }

    /// Stores the settings that wait for a restart, from a query that began at `begun`, and starts a search for updated
    /// binaries.
    fn refresh_pending_restart(self, postmaster: i32, begun: Instant, status: &StatusRow) {
        let settings = status.pending_restart.clone().unwrap_or_default();
        self.memory.pending.store_settings(postmaster, begun, settings);
        let running = RunningCode {
            postmaster,
            version: status.version,
            preloaded: status.preloaded.clone().unwrap_or_default(),
        };
        inspect_in_background(self.instance, running);
    }

    /// Returns the end of this standby's durable WAL, with its timeline.
    ///
    /// # Errors
    ///
    /// Fails if no standby responds. Also fails until it has read all WAL that was on disk at its start, because the
    /// end is unknown before that.
    pub async fn standby_wal_end(self) -> Result<Position, PgError> {
        let status = self.query_status(PLEDGE_QUERY_TIMEOUT).await?;
        let action = "determine the standby's WAL position";
        if !status.standby {
            return Err(PgError::unexpected(action, "this server is not in recovery"));
        }
        if let Some(position) = status.replay.and_then(|replay| self.position_past_fork(replay)) {
            return Ok(position);
        }
        let instance = self.instance.clone();
        let position = self
            .with_disk_timeout(move || instance.observer().position_of(&status))
            .await
            .flatten();
        position.ok_or_else(|| PgError::Deadline {
            action,
            after: SERVER_TIMEOUT,
            why: "the standby is still reading the WAL that was on disk at startup; try again".to_owned(),
        })
    }
}

/// Returns whether the server is a standby that has replayed the WAL that was on its disk at its start.
fn is_caught_up_standby(status: &StatusRow) -> bool {
    // A restored server is caught up at its target, although it has later WAL on disk.
    let at_target = status.paused == Some(true) && status.has_target == Some(true);
    // Any other standby has replayed the WAL on its disk once it has begun to receive WAL or waits for more.
    status.standby && (status.receive.is_some() || status.waits_for_wal() || at_target)
}
