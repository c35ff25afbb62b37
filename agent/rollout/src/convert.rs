//! Converts rollouts (multi-step schema changes) between their gRPC messages (`wire`) and the types that are stored in
//! the replicated cluster state. Text that may quote SQL is redacted on the way out.
//!
//! Some released names on the wire need a gloss: `patient` means that a step runs without a lock timeout, `doing` is
//! the current activity, and the class `"outside"` is a statement that must run outside a transaction.

use super::step_status::StepStatus;
use agent_core::api_states::{StepKind, StepProgress};
use agent_core::cluster::{
    CancelFilter, PastRollout, Rollout, RolloutLimits, RolloutPhase, RolloutPlan, RolloutStep, StepClass,
};
use proto::rollout as wire;

/// Why a plan or step that was received over gRPC is invalid.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidPlan {
    #[error("database name must be 1 to 63 bytes long")]
    DatabaseName,
    #[error("unsupported step class {0:?}; update this agent")]
    UnknownClass(String),
    #[error("a step has no statement")]
    EmptyStep,
}

/// Converts a plan received over gRPC.
///
/// # Errors
///
/// Fails if a step has an unknown class or no statement, or if the database name is invalid.
pub(super) fn plan(plan: wire::Plan) -> Result<RolloutPlan, InvalidPlan> {
    if plan.database.is_empty() || plan.database.len() > 63 {
        return Err(InvalidPlan::DatabaseName);
    }
    let steps: Result<Vec<RolloutStep>, InvalidPlan> = plan.steps.into_iter().map(step).collect();
    let requested_limits = plan.limits.unwrap_or_default();
    Ok(RolloutPlan {
        name: plan.name.chars().take(200).collect(),
        database: plan.database,
        steps: steps?,
        limits: limits(&requested_limits),
        cancel_only: CancelFilter {
            roles: requested_limits.cancel_roles,
            applications: requested_limits.cancel_applications,
        },
    })
}

/// Converts the requested limits. Zero selects the default, except in `cancel_blockers_s`.
fn limits(limits: &wire::Limits) -> RolloutLimits {
    let default = RolloutLimits::default();
    let or_default = |given: u64, default: u64| if given == 0 { default } else { given };
    RolloutLimits {
        lock_budget_s: or_default(limits.lock_budget_s, default.lock_budget_s),
        cancel_blockers_s: limits.cancel_blockers_s,
        lag_bytes: or_default(limits.lag_bytes, default.lag_bytes),
        lag_ms: or_default(limits.lag_ms, default.lag_ms),
        batch_ms: or_default(limits.batch_ms, default.batch_ms),
    }
}

fn limits_to_proto(plan: &RolloutPlan) -> wire::Limits {
    wire::Limits {
        lock_budget_s: plan.limits.lock_budget_s,
        cancel_blockers_s: plan.limits.cancel_blockers_s,
        lag_bytes: plan.limits.lag_bytes,
        lag_ms: plan.limits.lag_ms,
        batch_ms: plan.limits.batch_ms,
        cancel_roles: plan.cancel_only.roles.clone(),
        cancel_applications: plan.cancel_only.applications.clone(),
    }
}

pub(super) fn step(step: wire::Step) -> Result<RolloutStep, InvalidPlan> {
    let class = step.class.unwrap_or_default();
    let class = match StepKind::from_name(&class.kind) {
        Some(StepKind::Transaction) => StepClass::Transaction,
        Some(StepKind::CreateIndex) => StepClass::CreateIndex {
            table: class.table,
            index: class.object,
            unique: class.unique,
            definition: class.definition,
            if_exists: class.if_exists,
        },
        Some(StepKind::DropIndex) => StepClass::DropIndex {
            index: class.object,
            if_exists: class.if_exists,
        },
        Some(StepKind::Reindex) => StepClass::Reindex {
            relation: class.object,
        },
        Some(StepKind::Detach) => StepClass::Detach {
            parent: class.table,
            child: class.object,
        },
        Some(StepKind::Backfill) => StepClass::Backfill {
            table: class.table,
            set: class.definition,
            filter: class.filter,
        },
        Some(StepKind::Outside) => StepClass::Outside,
        None => return Err(InvalidPlan::UnknownClass(class.kind)),
    };
    if step.sql.iter().all(|sql| sql.trim().is_empty()) {
        return Err(InvalidPlan::EmptyStep);
    }
    Ok(RolloutStep {
        sql: step.sql,
        settings: step.settings,
        class,
        locks: step
            .locks
            .into_iter()
            .map(|lock| (lock.relation, lock.mode))
            .collect(),
        may_wait_for_locks: step.patient,
        undo: step.undo,
        line: step.line,
        parts_before: step.parts_before,
    })
}

fn kind_of(class: &StepClass) -> StepKind {
    match class {
        StepClass::Transaction => StepKind::Transaction,
        StepClass::CreateIndex { .. } => StepKind::CreateIndex,
        StepClass::DropIndex { .. } => StepKind::DropIndex,
        StepClass::Reindex { .. } => StepKind::Reindex,
        StepClass::Detach { .. } => StepKind::Detach,
        StepClass::Backfill { .. } => StepKind::Backfill,
        StepClass::Outside => StepKind::Outside,
    }
}

/// Converts a rollout to its gRPC message.
pub(super) fn rollout(rollout: &Rollout) -> wire::RolloutState {
    let steps = rollout.plan.steps.iter().enumerate().map(|(number, step)| {
        let done = rollout.done.get(number);
        // An intent is the record that the executor writes before it begins a step.
        let intent = rollout.intent.filter(|intent| intent.step as usize == number);
        let report = done.cloned().unwrap_or_default();
        let state = match (done, intent) {
            (Some(_), _) => StepProgress::Done,
            (None, Some(_)) => StepProgress::Begun,
            (None, None) => StepProgress::Waiting,
        };
        wire::StepState {
            title: step.title(),
            class: kind_of(&step.class).name().to_owned(),
            state: state.name().to_owned(),
            attempts: intent.map_or(0, |intent| intent.attempt),
            took_ms: report.took_ms,
            stall_ms: report.stall_ms,
            held_ms: report.held_ms,
            tries: report.tries,
            rows: report.rows,
            note: redact::text(&report.note),
            undoable: step.can_be_undone(),
            ..Default::default()
        }
    });
    wire::RolloutState {
        id: rollout.id.0.clone(),
        name: rollout.plan.name.clone(),
        database: rollout.plan.database.clone(),
        phase: rollout.phase.name().to_owned(),
        message: redact::text(&rollout.message),
        steps: steps.collect(),
        since_unix_ms: rollout.since.0,
        ended_unix_ms: rollout.ended.map(|at| at.0),
        fingerprint: rollout.fingerprint.clone(),
        longest_stall_ms: rollout.longest_stall_ms(),
        limits: Some(limits_to_proto(&rollout.plan)),
        ..Default::default()
    }
}

/// Returns the status of the running step, if there is one.
pub(super) fn live(rollout: &Rollout, live: &StepStatus) -> Option<wire::Live> {
    let running =
        !rollout.phase.has_ended() && !live.activity.is_empty() && rollout.phase != RolloutPhase::Failed;
    running.then(|| wire::Live {
        step: live.step,
        doing: live.activity.to_owned(),
        detail: redact::text(&live.detail),
        tries: live.tries,
        stall_ms: live.stall_ms,
        rows: live.rows,
        rows_total: live.rows_total,
        rows_per_s: live.rows_per_s,
        eta_s: live.eta_s,
        ..Default::default()
    })
}

/// Converts a finished rollout to its gRPC message.
pub(super) fn past(past: &PastRollout) -> wire::Past {
    wire::Past {
        id: past.id.0.clone(),
        name: past.name.clone(),
        database: past.database.clone(),
        phase: past.phase.name().to_owned(),
        steps: past.steps,
        steps_done: past.steps_done,
        longest_stall_ms: past.stall_ms,
        message: redact::text(&past.message),
        since_unix_ms: past.since.0,
        ended_unix_ms: past.ended.map(|at| at.0),
        fingerprint: past.fingerprint.clone(),
        ..Default::default()
    }
}
