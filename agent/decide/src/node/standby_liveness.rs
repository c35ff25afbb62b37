//! The primary's record of when each standby last confirmed WAL.
//!
//! A standby is *silent* if its connection is open, but for some time it has neither confirmed pending WAL nor has its
//! agent sent a report. A member of the synchronous set is *absent* if it is silent or not streaming.
//!
//! The record only determines when an unresponsive standby leaves the synchronous set. Errors in it cannot lose
//! commits, because the protocol in [`super::sync`] is safe whenever it runs.
//!
//! The primary renews its *lease*, the time-limited permission to write, with a majority of the *voters*. A late
//! renewal therefore suggests a fault of its own network. The synchronous *rule* makes commits wait for `k` of its
//! `members`.

use super::NodeMemory;
use crate::observer::may_be_replaced_soon;
use agent_core::cluster::{ClusterState, SyncSite};
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, PrimaryView, REPORT_MAX_AGE};
use pg_formats::Lsn;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// The minimum time without a response before a standby counts as silent. It is longer than the interval between two
/// observations of the server, and between two node reports.
const MIN_SILENCE: Duration = Duration::from_millis(750);
/// Allowance for the round trip of a lease renewal.
const ROUND_TRIP: Duration = Duration::from_millis(100);
/// For this many lease durations after a late renewal, the primary suspects its own network.
const SUSPICION_LEASES: u32 = 5;

#[derive(Debug, Clone, Default, PartialEq)]
pub struct StandbyLiveness {
    /// When the primary's server was last observed. A long gap means that it was unresponsive itself.
    observed_at: Option<MonoTime>,
    /// Whether the primary's lease has been renewed on time since this record began.
    has_renewed: bool,
    /// When a renewal was last late after that.
    late_renewal_at: Option<MonoTime>,
    /// Since when too few synchronous standbys have been present.
    too_few_since: Option<MonoTime>,
    /// The last confirmation of each streaming standby.
    confirmed: BTreeMap<NodeId, Confirmation>,
    /// Nodes whose connection is still open, although neither their server nor their agent responds.
    pub silent: BTreeSet<NodeId>,
    /// Since when each of these standbys has reported no WAL position, which a failover would need from it.
    pub without_position: BTreeMap<NodeId, MonoTime>,
}

#[derive(Debug, Clone, Copy, PartialEq)]
struct Confirmation {
    flush: Lsn,
    /// When `flush` last advanced, or the standby had nothing to confirm.
    at: MonoTime,
}

impl NodeMemory {
    /// Updates `standby_liveness` and `absent_since` from an observation of the primary. `lease_left` is the remaining
    /// time of this node's lease.
    pub fn track_standbys(
        &mut self,
        state: &ClusterState,
        primary: &PrimaryView,
        reports: &ClusterView,
        lease_left: Duration,
        now: MonoTime,
    ) {
        let liveness = &mut self.standby_liveness;
        let mut previous = std::mem::take(&mut liveness.confirmed);
        let was_in_contact = liveness.track_own_contact(state, lease_left, now);
        // Forgetting the previous confirmations restarts every standby's silence. With `SyncSite::Other` that always
        // happens, because a short outage between sites must not end the replication to another site.
        if !was_in_contact || state.settings.sync_site == SyncSite::Other {
            previous.clear();
        }
        liveness.track_positions(state, reports, now);
        liveness.track_confirmations(state, primary, reports, &previous, now);

        // `-` is the difference of two sets.
        let present = &state.members_streaming(&primary.standbys) - &liveness.silent;
        let rule = state.sync_rule();
        let absent = rule.map(|rule| &rule.members - &present).unwrap_or_default();
        let has_too_few = rule.is_some_and(|rule| rule.members.len() - absent.len() < rule.k as usize);
        liveness.too_few_since = has_too_few.then(|| liveness.too_few_since.unwrap_or(now));
        // The timeouts do not run while the fault is probably this node's, because without synchronous standbys no
        // failover could replace it.
        if liveness.may_soon_be_replaced(state, reports, now) || liveness.seems_isolated(state, &present, now)
        {
            self.absent_since = absent.into_iter().map(|node| (node, now)).collect();
            return;
        }
        self.absent_since.retain(|node, _| absent.contains(node));
        for node in absent {
            let since = previous.get(&node).map_or(now, |confirmation| confirmation.at);
            self.absent_since.entry(node).or_insert(since);
        }
    }
}

impl StandbyLiveness {
    /// Records this observation and any late renewal. Returns whether this server has been responsive, and its node in
    /// contact with the majority. Otherwise silence proves nothing about a standby.
    fn track_own_contact(&mut self, state: &ClusterState, lease_left: Duration, now: MonoTime) -> bool {
        let timing = state.settings.timing;
        let last_observed = self.observed_at.replace(now);
        let was_responsive = last_observed.is_some_and(|at| now.since(at) < silence_limit(state));
        // Each renewal restores the full lease. The next is late after one interval, plus a quarter and a round trip.
        let longest_interval = timing.renew() * 5 / 4 + ROUND_TRIP;
        let renewal_is_late = lease_left + longest_interval < timing.lease();
        self.has_renewed |= !renewal_is_late;
        if renewal_is_late && self.has_renewed {
            self.late_renewal_at = Some(now);
        }
        was_responsive && !renewal_is_late
    }

    /// Updates `without_position`.
    fn track_positions(&mut self, state: &ClusterState, reports: &ClusterView, now: MonoTime) {
        for node in standbys(state) {
            let report = reports.fresh(node, now, REPORT_MAX_AGE);
            if report.and_then(|it| it.pg.as_ref()?.position()).is_some() {
                self.without_position.remove(&node);
            } else {
                self.without_position.entry(node).or_insert(now);
            }
        }
    }

    /// Records each streaming standby's flush position, and finds the silent ones.
    fn track_confirmations(
        &mut self,
        state: &ClusterState,
        primary: &PrimaryView,
        reports: &ClusterView,
        previous: &BTreeMap<NodeId, Confirmation>,
        now: MonoTime,
    ) {
        let limit = silence_limit(state);
        self.silent.clear();
        for node in standbys(state) {
            let Some(flush) = flush_position(state, primary, node) else {
                continue;
            };
            // Keep the earlier time only if the standby has WAL to confirm and has not advanced.
            let at = match previous.get(&node) {
                Some(earlier) if earlier.flush == flush && flush < primary.position.lsn => earlier.at,
                _ => now,
            };
            self.confirmed.insert(node, Confirmation { flush, at });
            if now.since(at) >= limit && reports.fresh(node, now, limit).is_none() {
                self.silent.insert(node);
            }
        }
    }

    /// Returns whether synchronous standbys have only just gone missing, and the voters may replace this primary. They
    /// judge its service over one window, and are given two.
    fn may_soon_be_replaced(&self, state: &ClusterState, reports: &ClusterView, now: MonoTime) -> bool {
        let window = Duration::from_millis(state.settings.service_window_ms());
        self.too_few_since
            .is_some_and(|since| now.since(since) < window * 2)
            && may_be_replaced_soon(state, &reports.recent(now, window))
    }

    /// Returns whether all of several standbys are gone after a late renewal. That shows a fault of this node's network
    /// sooner than reports, which cross the same network.
    fn seems_isolated(&self, state: &ClusterState, present: &BTreeSet<NodeId>, now: MonoTime) -> bool {
        let suspicion = state.settings.timing.lease() * SUSPICION_LEASES;
        let had_late_renewal = self.late_renewal_at.is_some_and(|at| now.since(at) < suspicion);
        let has_several_standbys = state.data_members().count() > 2;
        had_late_renewal && present.is_empty() && has_several_standbys
    }
}

fn silence_limit(state: &ClusterState) -> Duration {
    (state.settings.timing.lease() / 2).max(MIN_SILENCE)
}

fn standbys(state: &ClusterState) -> impl Iterator<Item = NodeId> {
    let nodes = state.data_members().map(|(node, _)| node);
    nodes.filter(move |node| state.holder != Some(*node))
}

/// Returns the position up to which `node` has confirmed WAL, if it is streaming.
fn flush_position(state: &ClusterState, primary: &PrimaryView, node: NodeId) -> Option<Lsn> {
    let streaming = primary.standbys.iter().filter(|standby| standby.streaming);
    let connections = streaming.filter(|standby| {
        state
            .parse_application_name(node, &standby.application_name)
            .is_some()
    });
    connections.map(|standby| standby.flush).max()
}
