//! Tests when the primary considers a standby absent although its connection is still open.

use crate::fixtures::{N2, N3, NOW, at, primary, report, serving, standby};
use agent_core::cluster::{SyncMode, SyncSite};
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, Server};
use agent_decide::node::NodeMemory;
use std::time::Duration;

/// What the primary observes about N2. The primary and N3 are at LSN 300. Times are in milliseconds.
#[derive(Clone, Copy)]
struct Situation {
    /// The times at which the primary observes its standbys.
    observations: &'static [u64],
    /// N2's flush LSN at a given time, or `None` if it is disconnected.
    flush: fn(u64) -> Option<u64>,
    /// The standbys whose agents send reports.
    reporting: &'static [NodeId],
    /// The primary's remaining lease (permission to write) at a given time. It shrinks while the primary is cut off
    /// from the majority.
    lease_left: fn(u64) -> u64,
    site: SyncSite,
}

/// N2 is connected, but confirms nothing and sends no report for a second.
const SILENT: Situation = Situation {
    observations: &[0, 250, 500, 750, 1_000],
    flush: |_| Some(200),
    reporting: &[N3],
    lease_left: |_| 1_500,
    site: SyncSite::Any,
};

/// Returns the primary's memory after the situation `SILENT`, as altered by `change`.
fn observe(change: fn(&mut Situation)) -> NodeMemory {
    let mut situation = SILENT;
    change(&mut situation);
    let mut state = serving(SyncMode::Quorum);
    state.settings.sync_site = situation.site;
    let mut memory = NodeMemory::default();
    for time in situation.observations {
        let now = MonoTime(NOW.0 + time);
        let standbys: Vec<_> = (situation.flush)(*time)
            .map(|lsn| (N2, lsn))
            .into_iter()
            .chain([(N3, 300)])
            .collect();
        let Server::Primary(view) = primary(at(2, 300), 100, 1, &standbys).server else {
            unreachable!("the fixture is a primary");
        };
        let reports = situation
            .reporting
            .iter()
            .map(|node| (*node, (now, report(*node, standby(at(2, 200), true)).into())));
        let reports = ClusterView {
            reports: reports.collect(),
        };
        let lease_left = Duration::from_millis((situation.lease_left)(*time));
        memory.track_standbys(&state, &view, &reports, lease_left, now);
    }
    memory
}

#[test]
fn a_silent_node_is_absent_since_its_last_confirmation() {
    // Without a Raft leader, no reports arrive.
    for memory in [observe(|_| ()), observe(|situation| situation.reporting = &[])] {
        assert_eq!(memory.standby_liveness.silent, [N2].into());
        assert_eq!(memory.absent_since, [(N2, NOW)].into());
    }
}

#[test]
fn connected_standby_is_kept_unless_certainly_silent() {
    for (why, memory) in [
        (
            "too early",
            observe(|situation| situation.observations = &[0, 250, 500, 750]),
        ),
        (
            "the standby's agent reports",
            observe(|situation| situation.reporting = &[N2, N3]),
        ),
        (
            "the standby makes progress",
            observe(|situation| situation.flush = |time| Some(200 + time / 250)),
        ),
        (
            "nothing to confirm",
            observe(|situation| situation.flush = |_| Some(300)),
        ),
        (
            "the primary is cut off",
            observe(|situation| situation.lease_left = |time| 1_500 - time),
        ),
        (
            "the primary was briefly cut off",
            observe(|situation| situation.lease_left = |time| if time == 750 { 900 } else { 1_500 }),
        ),
        (
            "the primary did not run for a while",
            observe(|situation| situation.observations = &[0, 8_000, 8_250]),
        ),
        (
            "commits must reach another site",
            observe(|situation| situation.site = SyncSite::Other),
        ),
    ] {
        assert!(
            memory.standby_liveness.silent.is_empty() && memory.absent_since.is_empty(),
            "{why}"
        );
    }
}

#[test]
fn a_primary_with_late_renewals_keeps_its_last_standbys() {
    let state = serving(SyncMode::Quorum);
    let Server::Primary(view) = primary(at(2, 300), 100, 1, &[]).server else {
        unreachable!("the fixture is a primary");
    };
    // Returns for how long the standbys count as absent at `end`, if renewals are late at the times in `late`.
    let absence = |late: &[u64], end: u64| {
        let mut memory = NodeMemory::default();
        for time in (0..=end).step_by(250) {
            let left = Duration::from_millis(if late.contains(&time) { 0 } else { 1_500 });
            memory.track_standbys(
                &state,
                &view,
                &ClusterView::default(),
                left,
                MonoTime(NOW.0 + time),
            );
        }
        NOW.0 + end - memory.absent_since[&N2].0
    };
    assert_eq!(absence(&[], 5_000), 5_000);
    assert_eq!(absence(&[0], 5_000), 5_000, "a new agent has no lease yet");
    assert_eq!(absence(&[1_000], 5_000), 0);
    assert!(absence(&[1_000], 20_000) >= 5_000, "the network has recovered");
}

#[test]
fn connection_timeout_counts_unless_primary_was_isolated() {
    let closed = observe(|situation| situation.flush = |time| (time < 1_000).then_some(200));
    assert_eq!(closed.absent_since, [(N2, NOW)].into());
    let cut_off = observe(|situation| {
        situation.flush = |time| (time < 1_000).then_some(200);
        situation.lease_left = |_| 0;
    });
    assert_eq!(cut_off.absent_since, [(N2, MonoTime(NOW.0 + 1_000))].into());
}
