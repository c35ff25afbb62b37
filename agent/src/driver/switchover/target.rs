//! Finds out, on the primary, whether the *target* of a switchover could take over without delay.
//!
//! An *obstacle* is a message that says what the switchover is waiting for. A *failing* primary runs but fails its
//! clients, so the conditions that only shorten the interruption are waived for it. A *restart in place* is a
//! switchover from a node to itself.

use super::{POLL, Phase, Preparer};
use agent_core::cluster::{ClusterState, Switchover};
use agent_core::ids::NodeId;
use agent_core::view::{PgObservation, SLOT_PREFIX, Server, StandbyConnection};
use agent_decide::cluster::switchover_checks;
use pg_formats::Lsn;
use std::time::{Duration, Instant};
use units::Size;

/// How long the target may take to copy a physical slot. Both the primary and the target look for new ones every 2 s.
const SLOT_COPY_TIMEOUT: Duration = Duration::from_secs(6);
/// By then, the primary reports each slot that can be copied.
const SLOT_REPORT_DELAY: Duration = Duration::from_secs(3);

impl Preparer<'_> {
    /// Gives the target time to copy the physical slots of external receivers, which it lacks if a slot is new or its
    /// own server has just started. The checks that follow see only the slots that have been reported.
    pub(super) async fn wait_for_slot_copies(&self) {
        let Switchover { from, to, .. } = self.switchover;
        if from == to || self.switchover.is_emergency() {
            return;
        }
        let primary = self.server.instance.observer().observe().await;
        // The slots that the target still lacks. Those of pgctl's standbys, and logical slots, are not awaited here.
        let mut slots = primary.slot_names.unwrap_or_default();
        slots.retain(|name| !name.starts_with(SLOT_PREFIX) && !primary.consumer_slots.contains_key(name));
        let begun = Instant::now();
        while !slots.is_empty() && begun.elapsed() < SLOT_COPY_TIMEOUT && !self.is_failing() {
            self.report(Phase::FirstCheckpoint, "the target is copying replication slots");
            let reports = self.node.reports.view();
            let observation_of = |node| reports.reports.get(&node)?.1.pg.as_ref();
            let copies = observation_of(to).and_then(|pg| pg.slot_names.as_ref());
            slots.retain(|name| copies.is_none_or(|copies| !copies.contains(name)));
            // A slot that the primary does not report cannot be copied.
            let reported = observation_of(from).and_then(|pg| pg.external_slots.as_ref());
            if let Some(reported) = reported.filter(|_| begun.elapsed() > SLOT_REPORT_DELAY) {
                slots.retain(|name| reported.contains_key(name));
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the detail and remedy of the first switchover check that does not pass, if any.
    pub(super) fn blocked_check(&self) -> Option<String> {
        let (state, reports) = (self.node.consensus.state(), self.node.reports.view());
        // A check is `open` if it has passed. `found` is its detail message.
        let checks = switchover_checks(&state, &reports, self.node.clock.now(), &self.switchover);
        let check = checks.into_iter().find(|check| !check.open)?;
        Some(format!("{} ({})", check.found, check.next.trim_end_matches('.')))
    }

    /// Returns the reason why the target could not take over at `flush_lsn` immediately, if any.
    pub(super) async fn obstacle(&self, flush_lsn: Lsn) -> Option<String> {
        let Switchover { from, to, .. } = self.switchover;
        let blocked = self.blocked_check();
        // A restart in place has no target that must catch up.
        if blocked.is_some() || from == to {
            return blocked;
        }
        let (state, reports) = (self.node.consensus.state(), self.node.reports.view());
        let name = state.name_of(to);
        let target_observation = reports
            .reports
            .get(&to)
            .and_then(|(_, report)| report.pg.as_ref());
        let Server::Primary(primary) = self.server.instance.observer().observe().await.server else {
            let has_replayed = reports_replay_of(target_observation, flush_lsn);
            return (!has_replayed && !self.is_failing()).then(|| "the primary is not responding".to_owned());
        };
        // The target must stream from this server, and have replayed up to `flush_lsn`.
        let senders = primary
            .standbys
            .iter()
            .filter(|sender| serves(&state, sender, to));
        let Some(replayed) = senders.map(|sender| sender.replay).max() else {
            // Next to a failing primary, the checks above decide whether the target must stream.
            return (!self.is_failing())
                .then(|| format!("node \"{name}\" is not streaming from the primary"));
        };
        if replayed < flush_lsn {
            let unreplayed_size = Size(primary.position.lsn.bytes_since(replayed));
            let hint = replay_hint(target_observation);
            return Some(format!(
                "node \"{name}\" has {unreplayed_size} of WAL left to replay; {hint}"
            ));
        }
        self.missing_sync_standbys(&state, &primary.standbys, flush_lsn)
    }

    /// Describes a lack of synchronous standbys that have replayed up to `flush_lsn`. After the switchover, this node
    /// replaces the target as a standby. So the new primary's first commit needs as many ready standbys as the current
    /// synchronous rule does.
    fn missing_sync_standbys(
        &self,
        state: &ClusterState,
        senders: &[StandbyConnection],
        flush_lsn: Lsn,
    ) -> Option<String> {
        // The rule requires confirmations from `k` of its members.
        let rule = state.sync_rule().filter(|_| !self.is_failing())?;
        let is_ready = |member: &&NodeId| {
            senders
                .iter()
                .any(|sender| sender.replay >= flush_lsn && serves(state, sender, **member))
        };
        let ready = rule.members.iter().filter(is_ready).count();
        (ready < rule.k as usize).then(|| {
            format!(
                "only {ready} of the {} required synchronous standbys have replayed their WAL",
                rule.k
            )
        })
    }
}

/// Returns whether `sender` serves `node`, as its application name shows.
fn serves(state: &ClusterState, sender: &StandbyConnection, node: NodeId) -> bool {
    state
        .parse_application_name(node, &sender.application_name)
        .is_some()
}

/// Returns whether the target's own report shows that it has replayed up to `lsn`.
fn reports_replay_of(target: Option<&PgObservation>, lsn: Lsn) -> bool {
    target.is_some_and(|pg| matches!(&pg.server, Server::Standby(standby) if standby.replay >= lsn))
}

/// Suggests what to do about a target whose replay is behind.
fn replay_hint(target: Option<&PgObservation>) -> &'static str {
    match target.map(|pg| &pg.server) {
        Some(Server::Standby(standby)) if standby.replay_paused => {
            "replay is paused, so run pg_wal_replay_resume() there"
        }
        _ => "check its disk, long queries and recovery_min_apply_delay",
    }
}
