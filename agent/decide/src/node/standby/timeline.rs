//! Compares a standby's WAL with the timeline history of the primary. A server may follow the primary only if its WAL
//! has not diverged, and can fetch missing WAL only from that history.
//!
//! | Term | Meaning |
//! |---|---|
//! | epoch | A numbered period with one primary, its *lease holder* (`holder`). |
//! | granted | Reserved for an epoch by the cluster. Any other timeline comes from a manual promotion. |
//! | mark | A comment in a granted timeline's history file, which a manual promotion to that number lacks. |
//!
//! `view.memory` stores the result of a comparison with the epoch for which it holds: `lineage` if the data is
//! compatible, and `diverged` if not.

use crate::node::{Conf, NodeView};
use agent_core::ids::NodeId;
use agent_core::view::Server;
use pg_formats::Position;

/// The relation of this server's WAL to the lease holder's timeline history.
pub(super) enum TimelineRelation {
    /// All of this server's WAL is in that history.
    Compatible,
    /// This server has WAL that the lease holder lacks.
    Diverged,
    /// The lease holder has not reported its history yet.
    Unknown,
}

/// Compares this server's WAL, which ends at `position`, with the primary's history.
pub(super) fn timeline_relation(view: &NodeView<'_>, position: Position) -> TimelineRelation {
    let state = &view.state;
    if is_known_to_have_diverged(view) {
        return TimelineRelation::Diverged;
    }
    let needs_mark = !was_found_compatible(view) && state.mark_of(position.timeline).is_some();
    if needs_mark && view.pg.timeline_marks.is_none() {
        return TimelineRelation::Unknown;
    }
    // Timeline numbers are reserved and marked, so WAL on this epoch's timeline can only come from its lease holder.
    if position.timeline == state.timeline {
        return TimelineRelation::Compatible;
    }
    // Having followed the lease holder earlier is not enough: a cascading standby follows a manually promoted upstream
    // onto a timeline that was never granted.
    if was_found_compatible(view) && state.was_granted(position.timeline) {
        return TimelineRelation::Compatible;
    }
    // The lease holder has all WAL up to its position at the time when it was chosen (`granted_at`).
    if state
        .granted_at
        .is_some_and(|at| at.timeline == position.timeline && position.lsn <= at.lsn)
    {
        return TimelineRelation::Compatible;
    }
    relation_by_history(view, position)
}

/// Returns whether the data was compared with the current primary's history, and was part of it.
pub(super) fn was_found_compatible(view: &NodeView<'_>) -> bool {
    view.memory.lineage == Some(view.state.epoch)
}

/// Returns whether that comparison has failed, or the data was written to while this node was not the chosen primary.
pub(super) fn is_known_to_have_diverged(view: &NodeView<'_>) -> bool {
    view.memory.diverged == Some(view.state.epoch) || view.pg.diverged.is_some()
}

/// Determines the relation from the lease holder's reported timeline history alone.
pub(super) fn relation_by_history(view: &NodeView<'_>, position: Position) -> TimelineRelation {
    let holder_pg = view.holder.as_ref().and_then(|report| report.pg.as_ref());
    let Some(Server::Primary(primary)) = holder_pg.map(|pg| &pg.server) else {
        return TimelineRelation::Unknown;
    };
    if primary.position.timeline < view.state.timeline {
        return TimelineRelation::Unknown;
    }
    // `end_of` is the LSN at which the history leaves our timeline, or `None` if that timeline is not part of it.
    match primary.history.end_of(position.timeline) {
        Some(end) if position.lsn <= end => TimelineRelation::Compatible,
        _ => TimelineRelation::Diverged,
    }
}

/// The source of the WAL that rewound data needs to become consistent.
pub(super) enum MissingWalSource {
    /// The upstream in this configuration has the WAL.
    From(Box<Conf>),
    /// The lease holder's history forks before the required position.
    Never,
    /// The lease holder's history or address is not known yet.
    Undetermined,
}

/// Determines where rewound data can get the WAL that makes it consistent.
///
/// `pg_rewind` copies files while its source keeps running, and relies on the source's later WAL to make them
/// consistent. If the source fails before that WAL was streamed, its successor has it, up to the point of its
/// promotion. Until then the server accepts no connections, and must not be rewound again, because its own WAL does not
/// cover the copied pages.
pub(super) fn missing_wal_source(view: &NodeView<'_>, holder: NodeId) -> MissingWalSource {
    // The control file's minimum recovery point is the position that the data must reach to be consistent.
    let min_recovery = view.pg.control.map(|control| Position {
        timeline: control.newest_timeline(),
        lsn: control.min_recovery,
    });
    match min_recovery.map(|min_recovery| timeline_relation(view, min_recovery)) {
        Some(TimelineRelation::Compatible) => view
            .standby_conf(holder)
            .map_or(MissingWalSource::Undetermined, |conf| {
                MissingWalSource::From(Box::new(with_recovering_name(view, conf)))
            }),
        Some(TimelineRelation::Diverged) => MissingWalSource::Never,
        Some(TimelineRelation::Unknown) | None => MissingWalSource::Undetermined,
    }
}

/// Sets an `application_name` that no synchronous rule lists, until the server's end of WAL has been compared with the
/// primary's history. Local WAL can extend past the primary's fork, and the server would otherwise confirm that
/// position as flushed.
fn with_recovering_name(view: &NodeView<'_>, mut conf: Conf) -> Conf {
    if !was_found_compatible(view)
        && let Some(upstream) = &mut conf.upstream
    {
        upstream.application_name = format!("{}_recovering", view.state.name_of(view.me));
    }
    conf.refusing_clients_if(view.may_have_discarded_commits())
}

/// Returns the configuration for a server whose recovery has stalled, whatever the cause. A delayed standby is
/// excluded, because it waits on purpose.
pub(super) fn conf_for_stalled_recovery(view: &NodeView<'_>, holder: NodeId) -> Option<Conf> {
    let lacks_wal = view.memory.stall.lacks_wal() && view.state.delay_ms(view.me) == 0;
    match lacks_wal.then(|| missing_wal_source(view, holder))? {
        MissingWalSource::From(conf) => Some(*conf),
        MissingWalSource::Never | MissingWalSource::Undetermined => None,
    }
}
