//! Tests when the primary considers a standby absent although its connection is still open.

use crate::fixtures::{N2, N3, NOW, at, primary, report, serving, standby};
use agent_core::cluster::{SyncMode, SyncSite};
use agent_core::decide::node::NodeMemory;
use agent_core::ids::NodeId;
use agent_core::time::MonoTime;
use agent_core::view::{ClusterView, Server};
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
    /// The primary's remaining lease at a given time. It shrinks while the primary is cut off from the majority.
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
    let mut it = SILENT;
    change(&mut it);
    let mut state = serving(SyncMode::Quorum);
    state.settings.sync_site = it.site;
    let mut memory = NodeMemory::default();
    for time in it.observations {
        let now = MonoTime(NOW.0 + time);
        let standbys: Vec<_> = (it.flush)(*time)
            .map(|lsn| (N2, lsn))
            .into_iter()
            .chain([(N3, 300)])
            .collect();
        let Server::Primary(view) = primary(at(2, 300), 100, 1, &standbys).server else {
            unreachable!("the fixture is a primary");
        };
        let reports = it
            .reporting
            .iter()
            .map(|node| (*node, (now, report(*node, standby(at(2, 200), true)).into())));
        let reports = ClusterView {
            reports: reports.collect(),
        };
        let lease_left = Duration::from_millis((it.lease_left)(*time));
        memory.track_standbys(&state, &view, &reports, lease_left, now);
    }
    memory
}

#[test]
fn a_silent_node_is_absent_since_its_last_confirmation() {
    // Without a Raft leader, no reports arrive.
    for memory in [observe(|_| ()), observe(|it| it.reporting = &[])] {
        assert_eq!(memory.standby_liveness.silent, [N2].into());
        assert_eq!(memory.absent_since, [(N2, NOW)].into());
    }
}

#[test]
fn connected_standby_is_kept_unless_certainly_silent() {
    for (why, memory) in [
        ("too early", observe(|it| it.observations = &[0, 250, 500, 750])),
        ("its agent reports", observe(|it| it.reporting = &[N2, N3])),
        (
            "it makes progress",
            observe(|it| it.flush = |time| Some(200 + time / 250)),
        ),
        ("nothing to confirm", observe(|it| it.flush = |_| Some(300))),
        (
            "the primary is cut off",
            observe(|it| it.lease_left = |time| 1_500 - time),
        ),
        (
            "it was cut off",
            observe(|it| it.lease_left = |time| if time == 750 { 900 } else { 1_500 }),
        ),
        (
            "it was suspended",
            observe(|it| it.observations = &[0, 8_000, 8_250]),
        ),
        (
            "commits must reach another site",
            observe(|it| it.site = SyncSite::Other),
        ),
    ] {
        assert!(
            memory.standby_liveness.silent.is_empty() && memory.absent_since.is_empty(),
            "{why}"
        );
    }
}

#[test]
fn connection_timeout_counts_unless_primary_was_isolated() {
    let closed = observe(|it| it.flush = |time| (time < 1_000).then_some(200));
    assert_eq!(closed.absent_since, [(N2, NOW)].into());
    let cut_off = observe(|it| {
        it.flush = |time| (time < 1_000).then_some(200);
        it.lease_left = |_| 0;
    });
    assert_eq!(cut_off.absent_since, [(N2, MonoTime(NOW.0 + 1_000))].into());
}
