//! Restarts a standby that lacks logical replication slots of the primary, because it loads the copies of those slots
//! at startup. A restart is also the only way to remove the copies that PostgreSQL has synchronized.
//!
//! `missing_slots.at_start` is set once the copies are ready to be loaded by a restart. The synchronous rule makes
//! commits wait for `k` of its `members`.

use super::{NodeAction, NodeView};
use crate::Decision;
use agent_core::catalog::check;
use agent_core::view::{NodeReport, Server};
use std::time::Duration;

/// How long a standby reports that its copies are ready before it restarts. Standbys often get ready at the same moment,
/// and each must learn of the others first.
const ANNOUNCEMENT: Duration = Duration::from_secs(1);

/// Restarts the standby if copies are ready. Standbys restart one at a time, and only while commits do not depend on
/// them, unless no other standby could replace them.
pub(super) fn restart_to_load_slots(view: &NodeView<'_>) -> Option<Decision<NodeAction>> {
    if view.state.switchover.is_some() {
        return None;
    }
    let missing = &view.pg.missing_slots;
    let is_synchronous = view
        .state
        .sync_rule()
        .is_some_and(|rule| rule.members.contains(&view.me));
    if missing.has_obsolete_copies && !is_synchronous {
        return Some(Decision::execute("restart-to-drop-slots", NodeAction::Stop));
    }
    if missing.is_none() || !missing.at_start {
        return None;
    }
    let reason = check::LOGICAL_SLOTS_ARE_KEPT.waiting(
        format!(
            "this standby has not yet copied logical replication slots of the primary: {}",
            missing.names.join(", ")
        ),
        "No action is needed. The standby restarts with copies of the slots when synchronous commits do \
         not depend on it.",
    );

    if is_next_to_restart(view) && view.commits_continue_without_me() {
        return Some(Decision::execute("start-with-logical-slots", NodeAction::Stop).with_reason(reason));
    }
    Some(Decision::wait("streaming", reason))
}

/// Returns whether this standby has announced its restart, and no node with a lower ID needs one too.
fn is_next_to_restart(view: &NodeView<'_>) -> bool {
    let is_announced = view
        .memory
        .slots_ready_since
        .is_some_and(|since| view.now.since(since) >= ANNOUNCEMENT);
    let goes_first = |other: &NodeReport| {
        let needs_restart = other.pg.as_ref().is_some_and(|pg| pg.missing_slots.at_start);
        needs_restart && other.node < view.me
    };
    is_announced && !view.peers.iter().any(|other| goes_first(other))
}

impl NodeView<'_> {
    /// Returns whether commits continue while this standby is down. Also returns `true` if the rule needs every member,
    /// because a brief wait is then unavoidable.
    fn commits_continue_without_me(&self) -> bool {
        let Some(rule) = self
            .state
            .sync_rule()
            .filter(|rule| rule.members.contains(&self.me))
        else {
            return true;
        };
        let needs_every_member = rule.members.len() <= rule.k as usize;
        let pg = self.holder.as_ref().and_then(|report| report.pg.as_ref());
        let Some(Server::Primary(primary)) = pg.map(|pg| &pg.server) else {
            return false;
        };
        let mut streaming = self.state.members_streaming(&primary.standbys);
        streaming.remove(&self.me);
        // A standby reports that it is stopping before the primary notices.
        for peer in &self.peers {
            let server = peer.pg.as_ref().map(|pg| &pg.server);
            if !matches!(server, Some(Server::Standby(standby)) if standby.receiver.is_some()) {
                streaming.remove(&peer.node);
            }
        }
        needs_every_member || streaming.len() >= rule.k as usize
    }
}
