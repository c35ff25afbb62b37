//! Procedures: the long operations that operators and schedules start, such as a switchover or a backup.
//!
//! Each kind stores its own parameters and phase, in a format that is compatible with released agents. The `status`
//! module describes all kinds in a common form, from which the `tracking` module derives a [`ProcedureRecord`] after
//! every command.
//!
//! Invariants, from [`PROCEDURE_LEVEL`] on:
//!
//! * A procedure is in progress exactly when it has a record without an outcome, whichever command started or ended it.
//! * No procedure blocks an automatic failover, and none promotes or demotes a server itself.

mod conflicts;
mod control;
mod error;
mod progress;
mod record;
mod reinit;
mod restart_plan;
mod status;
mod steps;
mod tracking;

pub use control::{ProcedureCommand, ProcedureControl};
pub use error::{ErrorClass, RECORD_ERROR_EVERY, Retry, STEP_DEADLINE, StepError};
pub use progress::{WorkProgress, WorkUnit};
pub use record::{
    ErrorTimes, ProcedureKey, ProcedureKind, ProcedureOutcome, ProcedureRecord, ProcedureState, Procedures,
};
pub use reinit::PRIMARY_CHANGED;
pub use reinit::{Reinit, ReinitPhase};
pub use restart_plan::{RestartCandidate, RestartPlan, RestartSelection};
pub use status::ProcedureStatus;
pub use steps::{JobStep, UpgradeStep, next_job_step, next_upgrade_step};

/// The feature level from which procedures have records and the full conflict table applies.
pub const PROCEDURE_LEVEL: u64 = 3;
