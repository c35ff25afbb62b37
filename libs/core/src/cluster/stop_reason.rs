//! Explains an epoch afterward: why its primary stopped, and how long its promotion took.
//!
//! Only the old primary's agent knows why its server stopped. It may report that before the next grant, or long after
//! it, so the reason is stored with the epoch that ended. No decision depends on it.

use super::outcome::Outcome;
use super::{Applied, ClusterState, Command, EpochRecord, EventKind};
use crate::ids::Epoch;
use crate::time::WallTime;
use std::time::Duration;

/// The feature level from which the history stores stop reasons.
const STOP_REASON_LEVEL: u64 = 4;
const MAX_REASON_CHARS: usize = 500;

impl ClusterState {
    /// Returns the command that records why the primary of `epoch` stopped. Older agents get only an event.
    #[must_use]
    pub fn stop_reason_command(&self, epoch: Epoch, why: &str, at: WallTime) -> Option<Command> {
        let record = self.history.iter().find(|record| record.epoch == epoch)?;
        let why: String = redact::text(why).chars().take(MAX_REASON_CHARS).collect();
        Some(match self.level >= STOP_REASON_LEVEL {
            true => Command::RecordStop { epoch, why, at },
            false => Command::note(EventKind::PrimaryStopped, record.describe_stop(&why), at),
        })
    }

    /// Stores the first reason that is reported for `epoch`.
    pub(super) fn record_stop(&mut self, epoch: Epoch, why: &str, at: WallTime) -> Outcome {
        let mut unexplained = self
            .history
            .iter_mut()
            .filter(|record| record.stop_reason.is_none());
        let Some(record) = unexplained.find(|record| record.epoch == epoch) else {
            return Ok(Applied::Unchanged);
        };
        record.stop_reason = Some(why.to_owned());
        let text = record.describe_stop(why);
        self.record_event(at, EventKind::PrimaryStopped, text);
        Ok(Applied::Done)
    }

    /// Returns why `record` was granted, followed by the reason why the previous primary stopped, if that is known.
    #[must_use]
    pub fn explain_grant(&self, record: &EpochRecord) -> String {
        let previous = self
            .history
            .iter()
            .find(|previous| previous.epoch.next() == record.epoch);
        match previous.and_then(|previous| previous.stop_reason.as_ref()) {
            Some(stop_reason) => format!("{}: {stop_reason}", record.why),
            None => record.why.clone(),
        }
    }
}

impl EpochRecord {
    fn describe_stop(&self, why: &str) -> String {
        format!(
            "{}: stopped as the primary of epoch {}: {why}",
            self.holder_name, self.epoch
        )
    }

    /// Returns the value for `opened_at`, when the lease holder has known of this grant for `elapsed` and its wall clock
    /// shows `now`. The grant reaches a lease holder within `max_delay`, or the epoch ends. A reading outside that range
    /// means that the wall clocks differ, so the time of the grant plus `elapsed` is returned instead.
    #[must_use]
    pub fn opening_time(&self, elapsed: Duration, now: WallTime, max_delay: Duration) -> WallTime {
        let after_grant = |duration: Duration| {
            let milliseconds = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
            self.granted_at.0.saturating_add(milliseconds)
        };
        match (after_grant(elapsed)..=after_grant(elapsed + max_delay)).contains(&now.0) {
            true => now,
            false => WallTime(after_grant(elapsed)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::Cause;
    use crate::ids::NodeId;
    use pg_formats::TimelineId;

    const HOUR_MS: u64 = 3_600_000;

    fn record(epoch: u64) -> EpochRecord {
        EpochRecord {
            mark: None,
            previous_end: None,
            epoch: Epoch(epoch),
            holder: NodeId(epoch),
            holder_name: format!("n{epoch}"),
            cause: Cause::Failover,
            why: "granted".to_owned(),
            proof: Vec::new(),
            timeline: TimelineId(1),
            position: None,
            granted_at: WallTime(5 * HOUR_MS),
            opened_at: None,
            may_have_lost_bytes: None,
            stonith: Vec::new(),
            steps: Vec::new(),
            stop_reason: None,
        }
    }

    fn report(state: &mut ClusterState, why: &str) {
        let command = state.stop_reason_command(Epoch(1), why, WallTime(1));
        state.apply(&command.expect("a known epoch")).expect("accepted");
    }

    #[test]
    fn late_report_explains_the_next_grant_once() {
        let mut state = ClusterState {
            level: STOP_REASON_LEVEL,
            history: [1, 2, 3].map(record).into(),
            ..ClusterState::default()
        };
        report(&mut state, "signal 9");
        report(&mut state, "another reason");
        let reasons: Vec<String> = state.history.iter().map(|it| state.explain_grant(it)).collect();
        assert_eq!(reasons, ["granted", "granted: signal 9", "granted"]);
        assert_eq!((state.events.len(), state.revision), (1, 0));
    }

    #[test]
    fn older_agents_get_only_an_event() {
        let mut state = ClusterState {
            level: STOP_REASON_LEVEL - 1,
            history: [record(1)].into(),
            ..ClusterState::default()
        };
        report(&mut state, "signal 9");
        assert_eq!(state.history[0].stop_reason, None);
        assert_eq!(state.events[0].kind, "primary-stopped");
    }

    #[test]
    fn opening_time_ignores_a_wall_clock_that_differs() {
        let granted = record(1).granted_at.0;
        let opened =
            |now| record(1).opening_time(Duration::from_secs(1), WallTime(now), Duration::from_secs(2));
        assert_eq!(opened(granted + 1_200), WallTime(granted + 1_200));
        for now in [granted + 2 * HOUR_MS, granted - 2 * HOUR_MS] {
            assert_eq!(opened(now), WallTime(granted + 1_000));
        }
    }
}
