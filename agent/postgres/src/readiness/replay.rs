//! Finds out whether a standby's WAL replay is paused or stuck. The server is queried only once received WAL has waited
//! without any progress.

use super::wait_for;
use crate::Instance;
use crate::processes::write_progress::WriteProgress;
use agent_core::readiness::{Problem, ReplayWait, Verdict, check_stalled_replay};
use agent_core::view::StandbyView;
use pg_client::{RowError, Rows};
use pg_formats::Lsn;
use std::time::Duration;
use tokio::runtime::Handle;

const QUERY_AFTER: Duration = Duration::from_secs(2);
const SQL_TIMEOUT: Duration = Duration::from_secs(1);
const WAIT_SQL: &str = "SELECT wait_event_type, wait_event, \
    (SELECT setting FROM pg_settings WHERE name = 'max_standby_streaming_delay') AS delay_ms \
    FROM pg_stat_get_activity(NULL) WHERE backend_type = 'startup'";

/// Watches the replay position from one check to the next.
#[derive(Default)]
pub struct ReplayMonitor {
    /// The position at which replay has been with WAL waiting, and the activity of the startup process since then.
    stall: Option<(Lsn, WriteProgress)>,
}

impl ReplayMonitor {
    /// Judges the latest observation of `standby`. Blocks, and executes its query on `runtime`.
    ///
    /// # Errors
    /// Replay is paused or stuck, or its timeline is unknown.
    pub fn check(&mut self, instance: &Instance, runtime: &Handle, standby: &StandbyView) -> Verdict {
        self.check_progress(instance, runtime, standby)?;
        match instance.observer().is_replay_timeline_unknown() {
            true => Err(Problem::unknown(
                "the timeline of replay could not be verified, which needs a free WAL sender",
            )),
            false => Ok(()),
        }
    }

    fn check_progress(&mut self, instance: &Instance, runtime: &Handle, standby: &StandbyView) -> Verdict {
        let backlog = standby.position.lsn.bytes_since(standby.replay);
        self.stall
            .take_if(|(at, _)| *at != standby.replay || backlog == 0 || standby.replay_paused);
        if standby.replay_paused {
            return Err(Problem::failed(
                format!("WAL replay is paused at {}", standby.replay),
                "Run \"SELECT pg_wal_replay_resume()\" on this standby, unless its log names another cause.",
            ));
        }
        if backlog == 0 {
            return Ok(());
        }
        let Some((_, progress)) = &mut self.stall else {
            self.stall = Some((standby.replay, WriteProgress::of(&["startup"])));
            return Ok(());
        };
        let stalled_for = progress.stalled_for(instance);
        if stalled_for < QUERY_AFTER {
            return Ok(());
        }
        let wait = match instance
            .standby()
            .is_partial_record(standby.replay, standby.position)
        {
            true => ReplayWait::Expected,
            false => query_wait(instance, runtime)?,
        };
        check_stalled_replay(&wait, stalled_for, backlog)
    }
}

fn query_wait(instance: &Instance, runtime: &Handle) -> Result<ReplayWait, Problem> {
    let instance = instance.clone();
    let rows = wait_for(runtime, async move {
        let queries = instance.control_queries();
        queries
            .control_rows("inspect the startup process", WAIT_SQL, SQL_TIMEOUT)
            .await
    })?;
    let rows = rows.map_err(|error| Problem::unknown(error.to_string()))?;
    read_wait(rows).map_err(|error| Problem::unknown(error.to_string()))
}

fn read_wait(rows: Rows) -> Result<ReplayWait, RowError> {
    // The startup process exits at a promotion.
    let Some(row) = rows.optional()? else {
        return Ok(ReplayWait::Other(None));
    };
    let event_type: Option<String> = row.get("wait_event_type")?;
    let event: Option<String> = row.get("wait_event")?;
    Ok(match (event_type.as_deref(), event.as_deref()) {
        (_, Some("RecoveryApplyDelay")) => ReplayWait::Expected,
        (_, Some("RecoveryWalStream" | "RecoveryRetrieveRetryInterval")) => ReplayWait::Wal,
        (Some("Lock"), _)
        | (_, Some("BufferPin" | "BufferCleanup"))
        | (_, Some("RecoveryConflictSnapshot" | "RecoveryConflictTablespace")) => {
            // The setting is -1 for no limit.
            let delay_ms: i64 = row.get("delay_ms")?;
            let limit = u64::try_from(delay_ms).ok().map(Duration::from_millis);
            ReplayWait::Query { limit }
        }
        (_, event) => ReplayWait::Other(event.map(str::to_owned)),
    })
}
