//! Progress within one step of a long operation, such as the bytes copied so far. It is sent in the nodes' status
//! reports, not in the Raft log.

use super::ProcedureKind;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The unit in which progress is measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum WorkUnit {
    Bytes,
    Rows,
    Tables,
}

/// A node's progress in the current step of a procedure.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WorkProgress {
    pub kind: ProcedureKind,
    pub unit: WorkUnit,
    /// The amount of work completed, in `unit`.
    pub done: u64,
    /// The estimated total amount of work, if there is an estimate.
    pub total: Option<u64>,
    /// The value of `done` when the measurement started, which was `elapsed` ago.
    pub initial: u64,
    pub elapsed: Duration,
}

impl WorkProgress {
    /// Returns the average rate in units per second; `None` during the first second.
    #[must_use]
    pub fn per_second(&self) -> Option<u64> {
        let units = u128::from(self.measured()?);
        u64::try_from(units * 1_000 / self.elapsed.as_millis()).ok()
    }

    /// Returns the remaining time at the average rate; `None` without a rate, or if the estimate was too low.
    #[must_use]
    pub fn time_left(&self) -> Option<Duration> {
        let left = u128::from(self.total?.checked_sub(self.done)?);
        let ms = left
            .checked_mul(self.elapsed.as_millis())?
            .checked_div(u128::from(self.measured()?))?;
        Some(Duration::from_millis(u64::try_from(ms).ok()?))
    }

    fn measured(&self) -> Option<u64> {
        self.done
            .checked_sub(self.initial)
            .filter(|_| self.elapsed >= Duration::from_secs(1))
    }
}
