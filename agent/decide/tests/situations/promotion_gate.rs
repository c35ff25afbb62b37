//! Tests the promotion gate: the checks that must pass before a node becomes the new primary. See `docs/safety.md`,
//! section 4.
//!
//! A primary's term is an *epoch*, its node is the *holder*, and the command that starts an epoch is a *grant*. Before
//! a grant, voters *release* the old epoch: they stop supporting the old primary and report their WAL position. Each
//! test builds a state and a proposed failover, and asserts which checks block it. The fixtures are:
//!
//! * `serving`: n1 is the primary of epoch 1 on timeline 2, and commits wait for n2 or n3.
//! * `pledged_at(timeline, lsn)`: a release with that WAL position. `Release::at(None)` has no position.
//! * `rule(epoch, primary, k, members)`: commits of that epoch wait for `k` of `members`. With `k` = 0 they wait for no
//!   standby, which is called degraded unless the mode is asynchronous.
//!
//! A check's ID is part of the public API, and states the condition that must hold. `old-holder-is-fenced` requires
//! releases from a majority, `target-can-hold` a node that may be promoted, and `automation-is-on` a cluster that is
//! not paused. A failover's `may_lose_bytes` is the amount of WAL whose loss it accepts.

use crate::fixtures::{N1, N2, N3, at, nodes, pledged_at, rule, serving};
use agent_core::cluster::{
    Cause, ClusterState, Command, EpochChange, Pause, Release, SyncMode, promotion_gate,
};
use agent_core::ids::{Epoch, NodeId};
use agent_core::time::WallTime;
use pg_formats::TimelineId;

/// Returns a failover from epoch 1 to the node `to`, based on the releases in `released`.
pub fn change(to: NodeId, released: &[(NodeId, Release)]) -> EpochChange {
    let followers: Vec<NodeId> = released
        .iter()
        .map(|(node, _)| *node)
        .filter(|node| *node != to)
        .collect();
    EpochChange {
        from: Epoch(1),
        to,
        cause: Cause::Failover,
        why: "a test".to_owned(),
        released: released.iter().copied().collect(),
        receipt: None,
        sync: rule(2, to, 1, &followers),
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    }
}

/// Returns the IDs of the checks that have failed (are not `open`), and asserts that each has a hint (`next`).
fn blocked_checks(state: &ClusterState, change: &EpochChange) -> Vec<String> {
    promotion_gate::check(state, change)
        .into_iter()
        .filter(|check| !check.open)
        .inspect(|check| assert!(!check.next.is_empty(), "blocked check {} has no hint", check.id))
        .map(|check| check.id)
        .collect()
}

const NOTHING_BLOCKS: [&str; 0] = [];

#[test]
fn passes_with_both_sync_standbys() {
    let state = serving(SyncMode::Quorum);
    let change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

#[test]
fn passes_with_one_standby_and_old_primary() {
    let state = serving(SyncMode::Quorum);
    let change = change(N1, &[(N1, pledged_at(2, 400)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

#[test]
fn one_standby_proves_neither_fencing_nor_durability() {
    let state = serving(SyncMode::Quorum);
    let change = change(N2, &[(N2, pledged_at(2, 300))]);
    assert_eq!(
        blocked_checks(&state, &change),
        ["old-holder-is-fenced", "acknowledged-commits-are-kept"]
    );
}

#[test]
fn a_voter_without_a_position_counts_for_the_lease_only() {
    let state = serving(SyncMode::Quorum);
    let change = change(N2, &[(N2, pledged_at(2, 300)), (N3, Release::at(None))]);
    assert_eq!(blocked_checks(&state, &change), ["acknowledged-commits-are-kept"]);
}

#[test]
fn no_automatic_failover_while_degraded() {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 0, &[])];
    let change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), ["acknowledged-commits-are-kept"]);
}

#[test]
fn accepted_loss_allows_failover_while_degraded() {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 0, &[])];
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 400))]);
    change.cause = Cause::ManualFailover;
    change.may_lose_bytes = Some(100);
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

#[test]
fn an_automatic_failover_cannot_accept_a_loss() {
    let mut state = serving(SyncMode::Quorum);
    state.sync = vec![rule(1, N1, 0, &[])];
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    change.may_lose_bytes = Some(1);
    assert_eq!(blocked_checks(&state, &change), ["acknowledged-commits-are-kept"]);
}

#[test]
fn async_fails_over_within_its_bound_and_not_beyond() {
    let mut state = serving(SyncMode::Async);
    state.sync = vec![rule(1, N1, 0, &[])];
    state.settings.max_lag_bytes = 100;
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    change.may_lose_bytes = Some(100);
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
    change.may_lose_bytes = Some(101);
    assert_eq!(blocked_checks(&state, &change), ["acknowledged-commits-are-kept"]);
}

#[test]
fn loss_above_bound_requires_furthest_target() {
    let mut state = serving(SyncMode::Async);
    state.settings.max_lag_bytes = 10;
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 400))]);
    change.may_lose_bytes = Some(100);
    assert_eq!(blocked_checks(&state, &change), ["target-is-furthest"]);
}

#[test]
fn later_timeline_beats_higher_lsn() {
    let state = serving(SyncMode::Quorum);
    let behind = change(N2, &[(N2, pledged_at(1, 9_000)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &behind), ["target-is-furthest"]);
    let ahead = change(N3, &[(N2, pledged_at(1, 9_000)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &ahead), NOTHING_BLOCKS);
}

#[test]
fn sync_change_requires_both_rules() {
    let mut state = serving(SyncMode::Quorum);
    // The synchronous standby is changing from n2 to n3, so a commit may exist only on n3, which has not released.
    state.sync = vec![rule(1, N1, 1, &[N2]), rule(1, N1, 1, &[N3])];
    let released = [(N2, pledged_at(2, 300)), (N1, Release::at(None))];
    assert_eq!(
        blocked_checks(&state, &change(N2, &released)),
        ["acknowledged-commits-are-kept"]
    );
}

#[test]
fn later_holder_covers_earlier_epochs() {
    let mut state = serving(SyncMode::Quorum);
    state.epoch = Epoch(2);
    state.holder = Some(N2);
    // n2 became the primary of epoch 2, so its own WAL has the commits of both epochs.
    state.sync = vec![rule(1, N1, 1, &[N2, N3]), rule(2, N2, 1, &[N3])];
    let mut change = change(N2, &[(N2, pledged_at(3, 400)), (N1, Release::at(None))]);
    change.from = Epoch(2);
    change.sync = rule(3, N2, 0, &[]);
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

/// Returns a state in which epoch 2 was granted to the old primary again, without standbys, and never got a lease.
fn unused_grant() -> (ClusterState, EpochChange) {
    let mut state = serving(SyncMode::Quorum);
    // The grant reserves the next timeline, but n1's WAL is still on the previous one, so it was never promoted.
    let previous_timeline = state.timeline;
    state.epoch = Epoch(2);
    state.timeline = TimelineId(previous_timeline.0 + 1);
    state.promotion = None;
    state.sync = vec![rule(1, N1, 1, &[N2]), rule(2, N1, 0, &[])];
    // `left_out` means that this position is not considered when the new primary is chosen.
    let holder_release = Release {
        left_out: true,
        ..pledged_at(previous_timeline.0, 400)
    };
    let mut change = change(
        N2,
        &[(N1, holder_release), (N2, pledged_at(previous_timeline.0, 300))],
    );
    change.from = Epoch(2);
    change.sync = rule(3, N2, 0, &[]);
    (state, change)
}

#[test]
fn drops_rule_of_unpromoted_holder() {
    let (mut state, change) = unused_grant();
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
    let grant = Command::ChangeEpoch(Box::new(change));
    state.apply(&grant).expect("the grant is accepted");
    let epochs: Vec<Epoch> = state.sync.iter().map(|rule| rule.epoch).collect();
    assert_eq!(epochs, [Epoch(1), Epoch(3)]);
}

#[test]
fn keeps_rule_of_possibly_promoted_holder() {
    let (state, mut change) = unused_grant();
    // If n1 reports no position, or one on the new timeline, it may have acknowledged commits without any standby.
    let silent = Release::at(None);
    let promoted = Release {
        left_out: true,
        ..pledged_at(state.timeline.0, 400)
    };
    for holder_release in [silent, promoted] {
        change.released.insert(N1, holder_release);
        assert_eq!(blocked_checks(&state, &change), ["acknowledged-commits-are-kept"]);
    }
}

#[test]
fn rejects_grant_from_old_epoch() {
    let mut state = serving(SyncMode::Quorum);
    state.epoch = Epoch(2);
    let late = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert!(blocked_checks(&state, &late).contains(&"epoch-is-newest".to_owned()));
}

#[test]
fn pause_blocks_only_automatic_failover() {
    let mut state = serving(SyncMode::Quorum);
    state.pause = Some(Pause {
        reason: "a test".to_owned(),
        since: WallTime(0),
        until: None,
    });
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), ["automation-is-on"]);
    change.cause = Cause::ManualFailover;
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

#[test]
fn nofailover_and_maintenance_require_manual_promotion() {
    let mut state = serving(SyncMode::Quorum);
    state.maintenance.insert(N2);
    let mut change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), ["target-can-hold"]);
    state.maintenance.clear();
    state.members.get_mut(&N2).expect("a member").nofailover = true;
    assert_eq!(blocked_checks(&state, &change), ["target-can-hold"]);
    change.cause = Cause::ManualFailover;
    assert_eq!(blocked_checks(&state, &change), NOTHING_BLOCKS);
}

#[test]
fn during_a_change_of_voters_a_majority_of_each_set_must_release() {
    let mut state = serving(SyncMode::Quorum);
    state.apply_voters(2, &[nodes(&[NodeId(4), NodeId(5), NodeId(6)])]);
    let change = change(N2, &[(N2, pledged_at(2, 300)), (N3, pledged_at(2, 300))]);
    assert_eq!(blocked_checks(&state, &change), ["old-holder-is-fenced"]);
}

#[test]
fn furthest_returns_position_and_nodes() {
    let change = change(
        N2,
        &[
            (N2, pledged_at(2, 300)),
            (N3, pledged_at(2, 300)),
            (N1, pledged_at(2, 100)),
        ],
    );
    assert_eq!(
        promotion_gate::most_advanced(&change),
        Some((at(2, 300), nodes(&[N2, N3])))
    );
}
