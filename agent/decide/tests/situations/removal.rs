//! Tests the steps and refusals of a member's removal. The simulator covers the sequences that succeed.
//!
//! The primary may write only while a majority of the voters renews its lease. After a vote is revoked, the lease still
//! depends on the old set of voters for a while. A removal therefore revokes the vote, waits for the lease, and then
//! deletes the member.
//!
//! `serving` returns a cluster with the primary n1 and the standbys n2 and n3.

use crate::fixtures::*;
use agent_core::cluster::{ClusterState, Rejected, RemovalStep, SyncMode};
use agent_core::ids::NodeId;
use agent_decide::node::{NodeAction, decide};

/// Returns the next step in removing `node` if the agents in `responding` are reachable.
fn next_step(state: &ClusterState, node: NodeId, responding: &[NodeId]) -> Result<RemovalStep, Rejected> {
    state.next_removal_step(node, &nodes(responding))
}

#[test]
fn a_running_node_is_deleted_only_after_the_lease_has_dropped_its_vote() {
    let mut state = serving(SyncMode::Quorum);
    assert_eq!(conflict_id(next_step(&state, N3, &[N1, N3])), "majority-needed");
    assert_eq!(next_step(&state, N3, &[N1, N2]), Ok(RemovalStep::RevokeVote));
    // Revoke the vote of n3. The number is the version of the new voter set.
    state.apply_voters(9, &[nodes(&[N1, N2])]);
    // While the old set includes n3, it is deleted only if it is silent and the others form a majority.
    assert_eq!(next_step(&state, N3, &[N1, N2, N3]), Ok(RemovalStep::AwaitLease));
    assert_eq!(next_step(&state, N3, &[N1]), Ok(RemovalStep::AwaitLease));
    assert_eq!(next_step(&state, N3, &[N1, N2]), Ok(RemovalStep::Delete));
    // Once the lease depends only on the new set, n3 is deleted even though it responds.
    state.voters.drop_old_sets(9);
    assert_eq!(next_step(&state, N3, &[N1, N2, N3]), Ok(RemovalStep::Delete));
}

#[test]
fn the_bootstrap_node_cannot_be_removed() {
    let mut state = bootstrapped(SyncMode::Quorum);
    state.creator = Some(N2);
    assert_eq!(
        conflict_id(next_step(&state, N2, &[N1, N2, N3])),
        "bootstrap-in-progress"
    );
}

#[test]
fn strict_mode_needs_its_last_standby() {
    for (mode, needed) in [(SyncMode::Strict, true), (SyncMode::Quorum, false)] {
        let mut state = serving(mode);
        assert!(!state.strict_mode_needs(N3));
        state.members.remove(&N3);
        assert_eq!(state.strict_mode_needs(N2), needed);
    }
}

#[test]
fn a_removed_node_stops_its_server_and_keeps_its_data() {
    let outdated = serving(SyncMode::Quorum);
    let mut current = outdated.clone();
    current.members.remove(&N3);
    // The node either has applied its own removal, or has an outdated state and has learned of the removal separately.
    for (state, was_notified) in [(&current, false), (&outdated, true)] {
        // A streaming standby is stopped, and a stopped server needs no action.
        for (pg, actions) in [
            (standby(at(2, 300), true), vec![NodeAction::Stop]),
            (down(), vec![]),
        ] {
            let mut view = node_view(N3, state, pg);
            view.memory.removed = was_notified;
            let decision = decide(&view);
            assert_eq!(decision.rule, "removed");
            assert_eq!(decision.actions, actions);
        }
    }
}
