//! Tests the copies of logical replication slots on standbys. A standby restarts to load its copies, so that consumers
//! can continue after its promotion.
//!
//! n1 is the primary (the `holder`), and commits wait for n2 or n3. Pairs such as `(N2, 300)` are a streaming standby
//! and its flush LSN. `at(timeline, lsn)` is a WAL position.

use crate::fixtures::{N1, N2, N3, NOW, at, down, node_view, primary, report, serving, standby};
use agent_core::cluster::{ClusterState, SyncMode};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::MonoTime;
use agent_core::view::{MissingSlots, PgObservation};
use agent_decide::Decision;
use agent_decide::node::{NodeAction, NodeView, decide};

/// Returns a standby that lacks the slot `reader`. With `at_start`, a restart would load it.
pub fn missing_slot(at_start: bool) -> PgObservation {
    PgObservation {
        missing_slots: MissingSlots {
            names: vec!["reader".to_owned()],
            at_start,
            ..MissingSlots::default()
        },
        ..standby(at(2, 300), true)
    }
}

/// Returns the view of `me`, which follows n1. The nodes in `streaming` stream from n1.
pub fn following<'a>(
    state: &'a ClusterState,
    me: NodeId,
    pg: PgObservation,
    streaming: &[(NodeId, u64)],
) -> NodeView<'a> {
    let mut view = node_view(me, state, pg);
    view.holder = Some(report(N1, primary(at(2, 300), 100, 1, streaming)).into());
    // The node's data is known to be in the current primary's timeline history.
    view.memory.lineage = Some(Epoch(1));
    view.memory.slots_ready_since = Some(MonoTime(NOW.0 - 1_000));
    let follow = decide(&view).actions;
    let [NodeAction::Configure { conf, .. }] = follow.as_slice() else {
        panic!("expected a Configure action first: {follow:?}");
    };
    view.conf = Some(conf.clone());
    view
}

/// Returns whether the server is stopped. The agent then starts it again.
fn restarts(decision: &Decision<NodeAction>) -> bool {
    matches!(decision.actions.as_slice(), [NodeAction::Stop])
}

#[test]
fn restarts_for_slot_copies_unless_commits_need_it() {
    let state = serving(SyncMode::Quorum);
    let both = [(N2, 300), (N3, 300)];
    let ready = following(&state, N2, missing_slot(true), &both);
    assert!(restarts(&decide(&ready)));
    let not_ready = following(&state, N2, missing_slot(false), &both);
    assert!(decide(&not_ready).actions.is_empty());
    let needed = decide(&following(&state, N2, missing_slot(true), &[(N2, 300)]));
    assert!(needed.actions.is_empty(), "n3 does not stream");
    assert!(needed.reasons[0].found.contains("reader"), "{:?}", needed.reasons);
}

#[test]
fn standbys_restart_one_at_a_time() {
    let state = serving(SyncMode::Quorum);
    let both = [(N2, 300), (N3, 300)];
    let mut last = following(&state, N3, missing_slot(true), &both);
    last.peers = vec![report(N2, missing_slot(true)).into()];
    assert!(decide(&last).actions.is_empty());
    // The primary's report still shows n2 as streaming.
    last.peers = vec![report(N2, down()).into()];
    assert!(decide(&last).actions.is_empty());
    last.peers = vec![report(N2, standby(at(2, 300), true)).into()];
    assert!(restarts(&decide(&last)));
    // n2 may have become ready at the same moment, and its report may still be on its way.
    last.memory.slots_ready_since = Some(NOW);
    assert!(decide(&last).actions.is_empty());
}
