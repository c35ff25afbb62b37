//! Describes a procedure (a long operation) for clients, from its record, its status, and the progress that its node
//! reports.

use crate::milliseconds;
use agent_core::cluster::{ClusterState, ErrorClass, ProcedureKind, ProcedureRecord, WorkUnit};
use agent_core::time::WallTime;
use agent_core::view::NodeReport;
use agent_core::view::REPORT_MAX_AGE;
use agent_ports::Overview;
use proto::{Named, procedure as wire};

pub(super) fn procedure(
    state: &ClusterState,
    record: &ProcedureRecord,
    overview: &dyn Overview,
) -> wire::Procedure {
    let status = state.procedure_status(record);
    let view = overview.view();
    // Use the progress of the executing node only if its report is recent.
    let node = status.executor.filter(|node| {
        overview
            .report_age(*node)
            .is_some_and(|age| age <= REPORT_MAX_AGE)
    });
    let report = node
        .and_then(|node| view.reports.get(&node))
        .map(|(_, report)| &**report);
    // A time of zero means that the time is unknown.
    let known = |time: WallTime| Some(time.0).filter(|ms| *ms > 0);
    wire::Procedure {
        id: record.id,
        kind: wire::Kind::number_of(record.key.kind.name()),
        state: wire::State::number_of(status.state.name()),
        request: record.key.request.clone(),
        subject: redact::text(&status.subject),
        step: status.step.clone(),
        detail: redact::status_message(&status.detail),
        node: status
            .executor
            .map(|node| state.name_of(node))
            .unwrap_or_default(),
        started_unix_ms: known(record.started),
        step_since_unix_ms: known(record.step_since),
        due_unix_ms: status.due.and_then(known),
        ended_unix_ms: record.outcome.as_ref().map(|outcome| outcome.at.0),
        steps_done: status.steps.map(|(done, _)| done as u64),
        steps_total: status.steps.map(|(_, total)| total as u64),
        progress: report.and_then(|report| progress(record.key.kind, report)),
        error: record.error.as_ref().map(|error| wire::StepError {
            class: match error.class {
                ErrorClass::Retry => wire::ErrorClass::Retry,
                ErrorClass::NeedsOperator => wire::ErrorClass::NeedsOperator,
                ErrorClass::Fatal => wire::ErrorClass::Fatal,
            }
            .into(),
            message: redact::status_message(&error.message),
        }),
    }
}

fn progress(kind: ProcedureKind, report: &NodeReport) -> Option<wire::Progress> {
    let work = report.work.iter().find(|work| work.kind == kind)?;
    let unit = match work.unit {
        WorkUnit::Bytes => wire::Unit::Bytes,
        WorkUnit::Rows => wire::Unit::Rows,
        WorkUnit::Tables => wire::Unit::Tables,
    };
    Some(wire::Progress {
        unit: unit.into(),
        done: work.done,
        total: work.total,
        per_second: work.per_second(),
        time_left_ms: work.time_left().map(milliseconds),
    })
}
