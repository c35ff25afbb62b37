//! Formats procedures (long operations that the agents execute) and their progress.

use crate::failure::Failure;
use crate::output::{self, Format, or_dash};
use crate::progress::describe;
use crate::wall_time::utc;
use proto::Named;
use proto::procedure::{ErrorClass, Kind, ListReply, Procedure, State};

pub(super) fn title(procedure: &Procedure) -> String {
    format!(
        "procedure {} ({} {})",
        procedure.id,
        Kind::name_of(procedure.kind),
        procedure.subject
    )
}

fn step(procedure: &Procedure) -> String {
    match procedure.steps_done.zip(procedure.steps_total) {
        Some((done, total)) => format!("{} ({done} of {total} done)", procedure.step),
        None => procedure.step.clone(),
    }
}

/// Summarizes the state, step and latest error or detail in one line.
pub(super) fn summary(procedure: &Procedure) -> String {
    let mut text = State::name_of(procedure.state).to_owned();
    if procedure.ended_unix_ms.is_none() {
        text += &format!(": {}", step(procedure));
    }
    let note = procedure
        .error
        .as_ref()
        .map_or(&procedure.detail, |error| &error.message);
    if !note.is_empty() {
        text += &format!(": {note}");
    }
    text
}

pub(super) fn list(format: Format, reply: &ListReply) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(reply);
    }
    if reply.procedures.is_empty() {
        return output::line("no procedures");
    }
    let row = |procedure: &Procedure| {
        vec![
            or_dash(Some(procedure.id).filter(|id| *id > 0)),
            Kind::name_of(procedure.kind).to_owned(),
            procedure.subject.clone(),
            State::name_of(procedure.state).to_owned(),
            step(procedure),
            or_dash(procedure.progress.as_ref().map(describe)),
            or_dash(procedure.started_unix_ms.map(utc)),
        ]
    };
    output::table(
        &["ID", "KIND", "SUBJECT", "STATE", "STEP", "PROGRESS", "STARTED"],
        reply.procedures.iter().map(row),
    )
}

pub(super) fn show(format: Format, procedure: &Procedure) -> Result<(), Failure> {
    if format == Format::Json {
        return output::json(procedure);
    }
    output::one_line(format!(
        "{}: {}",
        title(procedure),
        State::name_of(procedure.state)
    ))?;
    let text = |text: &str| (!text.is_empty()).then(|| text.to_owned());
    let error = procedure.error.as_ref();
    let facts = [
        ("step", Some(step(procedure))),
        ("progress", procedure.progress.as_ref().map(describe)),
        ("detail", text(&procedure.detail)),
        (
            "last error",
            error.map(|error| format!("{} ({})", error.message, ErrorClass::name_of(error.class))),
        ),
        ("node", text(&procedure.node)),
        ("due", procedure.due_unix_ms.map(utc)),
        ("started", procedure.started_unix_ms.map(utc)),
        ("ended", procedure.ended_unix_ms.map(utc)),
    ];
    let mut known = facts.into_iter().filter_map(|(name, value)| Some((name, value?)));
    known.try_for_each(|(name, value)| output::one_line(format!("  {name:<12} {value}")))
}
