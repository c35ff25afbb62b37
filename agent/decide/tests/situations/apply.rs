//! Tests the effect of commands on the replicated state: first with examples, then with random sequences of commands.
//!
//! Most tests start from `serving`, a cluster whose primary (the `holder`) is n1, in epoch 1 and on timeline 2. An
//! epoch is one term of a primary, and a grant is the command that starts the next one. `rule(epoch, primary, k,
//! members)` makes commits wait for `k` of `members`. `pledged_at(timeline, lsn)` is the WAL position that a node
//! reports before a grant. A grant's `released` field lists those reports, of the nodes that have given up the old
//! epoch.

use crate::fixtures::{N1, N2, N3, bootstrapped, member, nodes, pledged_at, request, rule, serving};
use agent_core::cluster::{
    Applied, Cause, ClusterState, Command, Departure, EpochChange, JobCommand, JobKind, JobOutcome,
    JobRecord, JobRun, MemberKind, Rejected, Secrets, Settings, StonithProof, SyncMode, SyncRule,
    UPGRADE_LEVEL,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::time::WallTime;
use agent_core::view::Upstream;
use pg_formats::{Lsn, SystemId, TimelineId};
use proptest::prelude::*;
use std::collections::BTreeMap;

/// Returns a failover to `to` that ends epoch `from`, with every node at `lsn`.
fn grant(to: NodeId, from: u64, lsn: u64) -> Command {
    let followers: Vec<NodeId> = [N1, N2, N3].into_iter().filter(|node| *node != to).collect();
    Command::ChangeEpoch(Box::new(EpochChange {
        from: Epoch(from),
        to,
        cause: Cause::Failover,
        why: "a test".to_owned(),
        released: [
            (N1, pledged_at(2, lsn)),
            (N2, pledged_at(2, lsn)),
            (N3, pledged_at(2, lsn)),
        ]
        .into(),
        receipt: None,
        sync: rule(from + 1, to, 1, &followers),
        may_lose_bytes: None,
        at: WallTime(0),
        decided: None,
    }))
}

/// Returns the ID of the conflict with which a command was rejected.
fn conflict(outcome: Result<Applied, Rejected>) -> String {
    match outcome {
        Err(Rejected::Conflict { id, message }) => {
            assert!(!message.is_empty());
            id
        }
        other => panic!("expected a conflict, got {other:?}"),
    }
}

#[test]
fn grant_increments_epoch_and_reserves_new_timeline() {
    let mut state = serving(SyncMode::Quorum);
    assert_eq!(
        state.apply(&grant(N2, 1, 300)),
        Ok(Applied::Epoch { epoch: Epoch(2) })
    );
    assert_eq!(state.timeline, TimelineId(3));
    // `promotion` is set only once the new primary accepts writes.
    assert_eq!(state.promotion, None);
    assert_eq!(
        state.sync.len(),
        2,
        "the old rule must remain until its commits satisfy the new one"
    );
}

#[test]
fn of_a_departure_and_a_grant_only_the_first_applies() {
    let upstream: Upstream =
        serde_json::from_str(r#"{"host": "n1", "port": 5432, "application_name": ""}"#).unwrap();
    let upstream = |node| (node, upstream.clone());
    let leave = Command::Leave {
        departure: Box::new(Departure {
            epoch: Epoch(1),
            primary: N1,
            upstreams: [N2, N3].map(upstream).into(),
            sets_data_aside: false,
            since: WallTime(0),
        }),
    };
    let mut leaving = serving(SyncMode::Quorum);
    leaving.level = 6;
    leaving.apply(&leave).expect("the cluster leaves");
    assert_eq!(conflict(leaving.apply(&grant(N2, 1, 300))), "leaving");

    let mut failed_over = serving(SyncMode::Quorum);
    failed_over.apply(&grant(N2, 1, 300)).expect("the grant applies");
    failed_over.level = 6;
    assert_eq!(conflict(failed_over.apply(&leave)), "no-primary");
}

/// Both grants end epoch 1, so the second fails the checks for a promotion (`Rejected::Gate`).
#[test]
fn only_one_concurrent_grant_wins() {
    let mut state = serving(SyncMode::Quorum);
    state
        .apply(&grant(N2, 1, 300))
        .expect("the first grant is accepted");
    let before = state.clone();
    assert!(matches!(
        state.apply(&grant(N3, 1, 300)),
        Err(Rejected::Gate { .. })
    ));
    assert_eq!(state, before);
}

/// `OpenClientGate` records that the primary of an epoch has started to accept writes.
#[test]
fn rejects_open_client_gate_for_old_epoch() {
    let mut state = serving(SyncMode::Quorum);
    state.apply(&grant(N2, 1, 300)).expect("granted");
    let late = Command::OpenClientGate {
        epoch: Epoch(1),
        timeline: TimelineId(2),
        lsn: Lsn(1),
        at: WallTime(0),
    };
    assert_eq!(conflict(state.apply(&late)), "epoch-is-over");
}

/// A change of the synchronous set takes two commands. `SyncBegin` adds the new rule, provided that `after` is still
/// the latest one, and `SyncDone` makes the new rule the only one. The conflict `sync-walk-overtaken` means that the
/// command is out of date.
#[test]
fn rejects_superseded_sync_change() {
    let mut state = serving(SyncMode::Quorum);
    let begin = |after: SyncRule| Command::SyncBegin {
        rule: rule(1, N1, 1, &[N2]),
        after,
        at: WallTime(0),
    };
    assert_eq!(
        conflict(state.apply(&begin(rule(1, N1, 1, &[N3])))),
        "sync-walk-overtaken"
    );
    assert_eq!(state.apply(&begin(rule(1, N1, 1, &[N2, N3]))), Ok(Applied::Done));
    let done = |members: &[NodeId]| Command::SyncDone {
        rule: rule(1, N1, 1, members),
        change_number: None,
        at: WallTime(0),
    };
    assert_eq!(conflict(state.apply(&done(&[N2, N3]))), "sync-walk-overtaken");
    assert_eq!(state.apply(&done(&[N2])), Ok(Applied::Done));
    assert_eq!(state.sync, [rule(1, N1, 1, &[N2])]);
}

/// A standby that left the set and is rejoining it may lack the commits made in between.
#[test]
fn delayed_sync_done_does_not_complete_later_change() {
    let mut state = serving(SyncMode::Quorum);
    // At this feature level (protocol version), changes of the synchronous set are numbered.
    state.level = UPGRADE_LEVEL;
    let (both, none) = (rule(1, N1, 1, &[N2, N3]), rule(1, N1, 0, &[]));
    let begin = |rule: &SyncRule, after: &SyncRule| Command::SyncBegin {
        rule: rule.clone(),
        after: after.clone(),
        at: WallTime(0),
    };
    let done = |state: &ClusterState, rule: &SyncRule| Command::SyncDone {
        rule: rule.clone(),
        change_number: state.sync_change_number(),
        at: WallTime(0),
    };
    // Hold back a `SyncDone` for the original set, while both standbys leave the set and begin to rejoin it.
    let late = done(&state, &both);
    state.apply(&begin(&none, &both)).expect("begun");
    state.apply(&done(&state, &none)).expect("done");
    state.apply(&begin(&both, &none)).expect("begun");
    // The delayed command names the right rule, but an earlier change. Only a fresh one completes the change.
    assert_eq!(conflict(state.apply(&late)), "sync-walk-overtaken");
    assert_eq!(state.sync, [none, both.clone()]);
    state.apply(&done(&state, &both)).expect("done");
    assert_eq!(state.sync, [both]);
}

#[test]
fn rejects_invalid_failover_targets() {
    let failover_to = |to| Command::RequestFailover {
        request: RequestId(format!("r{to}")),
        to,
        accept_data_loss: false,
        at: WallTime(0),
    };
    let mut state = serving(SyncMode::Quorum);
    assert_eq!(conflict(state.apply(&failover_to(N1))), "already-primary");
    assert_eq!(conflict(state.apply(&failover_to(NodeId(9)))), "not-a-member");
    assert_eq!(state.apply(&failover_to(N2)), Ok(Applied::Done));
    assert_eq!(
        conflict(bootstrapped(SyncMode::Quorum).apply(&failover_to(N2))),
        "no-primary"
    );
}

#[test]
fn the_primary_and_members_of_the_synchronous_set_are_not_removed() {
    let mut state = serving(SyncMode::Quorum);
    let remove = |node| Command::RemoveMember {
        request: RequestId(format!("r{node}")),
        node,
        at: WallTime(0),
    };
    assert_eq!(conflict(state.apply(&remove(N1))), "holder-stays");
    assert_eq!(conflict(state.apply(&remove(N2))), "in-synchronous-set");
}

#[test]
fn node_ids_are_never_reused() {
    let mut state = bootstrapped(SyncMode::Quorum);
    let add = |id: &str| Command::AddMember {
        request: request(id),
        member: member("n4", MemberKind::Data),
        at: WallTime(0),
    };
    assert_eq!(state.apply(&add("a")), Ok(Applied::Member { node: NodeId(4) }));
    assert_eq!(
        state.apply(&add("a")),
        Ok(Applied::Member { node: NodeId(4) }),
        "a retry must return the same node ID"
    );
    let remove = Command::RemoveMember {
        request: request("b"),
        node: NodeId(4),
        at: WallTime(0),
    };
    state.apply(&remove).expect("removed");
    assert_eq!(state.apply(&add("c")), Ok(Applied::Member { node: NodeId(5) }));
}

#[test]
fn rejects_timeline_and_node_id_overflow() {
    let mut state = serving(SyncMode::Quorum);
    let before = state.clone();
    let Command::ChangeEpoch(mut change) = grant(N2, 1, 300) else {
        unreachable!("`grant` returns a ChangeEpoch")
    };
    // The target is on the highest possible timeline, so there is no next one to reserve.
    change.released.insert(N2, pledged_at(u32::MAX, 300));
    change.released.remove(&N3);
    assert!(state.apply(&Command::ChangeEpoch(change)).is_err());
    assert_eq!(state, before);
    // The only member has the highest possible node ID, so there is no next one to assign.
    let bootstrap = Command::Bootstrap {
        cluster_id: "c".to_owned(),
        name: "test".to_owned(),
        members: [(NodeId(u64::MAX), member("n1", MemberKind::Data))].into(),
        settings: Box::default(),
        secrets: Secrets::default(),
        auto_standbys: false,
        refuses_clients: false,
        awaits_data: false,
        follows: None,
    };
    let mut empty = ClusterState::default();
    assert_eq!(conflict(empty.apply(&bootstrap)), "numbers-used-up");
    assert_eq!(empty, ClusterState::default());
}

/// Generates small node IDs, not all of which are members, and occasionally the maximum to provoke an overflow.
fn any_node() -> impl Strategy<Value = NodeId> {
    prop_oneof![30 => 0..6_u64, 1 => Just(u64::MAX)].prop_map(NodeId)
}

/// Draws from few request IDs, so that they repeat within a sequence.
fn any_request() -> impl Strategy<Value = RequestId> {
    (0..12_u32).prop_map(|number| RequestId(format!("r{number}")))
}

fn any_rule() -> impl Strategy<Value = SyncRule> {
    (
        0..5_u64,
        any_node(),
        0..3_u32,
        proptest::collection::btree_set(any_node(), 0..3),
    )
        .prop_map(|(epoch, primary, k, members)| SyncRule {
            epoch: Epoch(epoch),
            primary,
            k,
            members,
            data: BTreeMap::new(),
        })
}

/// Generates grants, most of which are invalid. In half of them, the synchronous rule names the right epoch and
/// primary.
fn any_change() -> impl Strategy<Value = Command> {
    let cause = prop_oneof![
        Just(Cause::Creation),
        Just(Cause::Failover),
        Just(Cause::Switchover),
        Just(Cause::ManualFailover),
        Just(Cause::PledgeRepair),
    ];
    let timeline = prop_oneof![30 => 0..4_u32, 1 => u32::MAX - 1..=u32::MAX];
    let release = (any_node(), timeline, 0..500_u64)
        .prop_map(|(node, timeline_id, lsn)| (node, pledged_at(timeline_id, lsn)));
    let loss = proptest::option::of(0..100_u64);
    let released = proptest::collection::btree_map(any_node(), release.prop_map(|(_, r)| r), 0..4);
    (
        prop_oneof![30 => 0..5_u64, 1 => Just(u64::MAX)],
        any_node(),
        cause,
        released,
        any_rule(),
        loss,
        any::<bool>(),
    )
        .prop_map(
            |(from, to, cause, released, sync, may_lose_bytes, rule_matches_grant)| {
                let sync = if rule_matches_grant {
                    SyncRule {
                        epoch: Epoch(from.wrapping_add(1)),
                        primary: to,
                        ..sync
                    }
                } else {
                    sync
                };
                Command::ChangeEpoch(Box::new(EpochChange {
                    from: Epoch(from),
                    to,
                    cause,
                    why: String::new(),
                    released,
                    receipt: None,
                    sync,
                    may_lose_bytes,
                    at: WallTime(0),
                    decided: None,
                }))
            },
        )
}

/// Generates records of an attempt to power off a node (STONITH).
fn any_proof() -> impl Strategy<Value = StonithProof> {
    (0..5_u64, any_node()).prop_map(|(epoch, node)| StonithProof {
        epoch: Epoch(epoch),
        node,
        by: "n9".to_owned(),
        device: "a device".to_owned(),
        exit_code: Some(2),
        output: String::new(),
        began: WallTime(0),
        at: WallTime(0),
    })
}

/// Generates commands for scheduled jobs, such as a backup or a test restore (`Drill`). `variant` selects the command,
/// and `due` and `attempt` form the job's ID.
fn any_job_command() -> impl Strategy<Value = JobCommand> {
    let kind = prop_oneof![Just(JobKind::Backup), Just(JobKind::Drill), Just(JobKind::Verify)];
    let outcome = prop_oneof![
        Just(JobOutcome::Done),
        Just(JobOutcome::Failed),
        Just(JobOutcome::Lost),
        Just(JobOutcome::Alarm)
    ];
    (kind, any_node(), 0..3_u64, 0..3_u32, 0..5_u8, outcome).prop_map(
        |(kind, node, due, attempt, variant, outcome)| {
            let (id, due) = (format!("{due}-{attempt}"), WallTime(due));
            match variant {
                0 => JobCommand::Claim {
                    job: JobRun {
                        kind,
                        id,
                        node,
                        incarnation: 1,
                        due,
                        attempt,
                        claimed_at: WallTime(5),
                        sealed: false,
                    },
                },
                1 => JobCommand::Seal { kind, id, node },
                2 => JobCommand::End {
                    record: JobRecord {
                        kind,
                        id,
                        node: String::new(),
                        due: (attempt > 0).then_some(due),
                        attempt,
                        began: WallTime(0),
                        ended: WallTime(0),
                        outcome,
                        text: String::new(),
                        drilled: Vec::new(),
                        resumed: None,
                    },
                },
                3 => JobCommand::Request {
                    kind,
                    why: String::new(),
                    at: due,
                },
                _ => JobCommand::Skip {
                    kind,
                    due,
                    why: String::new(),
                    at: WallTime(5),
                },
            }
        },
    )
}

/// Generates a command with random arguments. The number before each arrow is its relative frequency.
fn any_command() -> impl Strategy<Value = Command> {
    let at = WallTime(0);
    prop_oneof![
            2 => any_job_command().prop_map(|change| Command::Job(Box::new(change))),
            4 => any_change(),
            1 => (any_request(), any_node()).prop_map(move |(request, node)| Command::AddMember {
                request,
                member: member(&format!("m{node}"), MemberKind::Data),
                at,
            }),
            1 => (any_request(), any_node())
                .prop_map(move |(request, node)| Command::RemoveMember { request, node, at }),
            1 => (0..4_u64).prop_map(|version| Command::VotersSettled { version }),
            1 => any_node().prop_map(move |node| Command::ChooseCreator { node, at }),
            1 => any_node()
                .prop_map(move |node| Command::AdoptSystem { node, system_id: SystemId(1), at }),
            2 => (0..5_u64).prop_map(move |epoch| Command::OpenClientGate {
                epoch: Epoch(epoch),
                timeline: TimelineId(2),
                lsn: Lsn(7),
                at,
            }),
            2 => (any_rule(), any_rule()).prop_map(move |(rule, after)| Command::SyncBegin { rule, after, at }),
            2 => any_rule().prop_map(move |rule| Command::SyncDone { rule, change_number: Some(1), at }),
            1 => (any_request(), 0..3_u64).prop_map(move |(request, version)| Command::ChangeSettings {
                request,
                settings: Box::new(Settings { version, ..Settings::default() }),
                at,
                by: String::new(),
            }),
            1 => any_request().prop_map(move |request| Command::Pause { request, reason: String::new(), at, until: None }),
            1 => any_request().prop_map(move |request| Command::Resume { request, at }),
            1 => (any_request(), any_node(), any::<bool>())
                .prop_map(move |(request, node, on)| Command::Maintenance { request, node, on, at, until: None }),
            2 => (any_request(), any_node())
                .prop_map(move |(request, to)| Command::StartSwitchover { request, to, at, keeps_slots: false }),
            1 => any_request().prop_map(move |request| Command::StopForSwitchover { request, at }),
            1 => any_request()
                .prop_map(move |request| Command::EndSwitchover { request, why: String::new(), at }),
            2 => (any_request(), any_node(), any::<bool>()).prop_map(
                move |(request, to, accept_data_loss)| Command::RequestFailover { request, to, accept_data_loss, at }
            ),
            1 => any_request()
                .prop_map(move |request| Command::DropFailoverRequest { request, why: String::new(), at }),
            1 => any_node().prop_map(|node| Command::Bootstrap {
                cluster_id: format!("c{node}"),
                name: "again".to_owned(),
                members: [(node, member("m", MemberKind::Data))].into(),
                settings: Box::default(),
                secrets: Secrets::default(),
     auto_standbys: false,
     refuses_clients: false,
     awaits_data: false,
     follows: None,
    }),
            1 => (any_node(), any_node()).prop_map(|(node, name)| Command::AnnounceMember {
                node,
                member: member(&format!("m{name}"), MemberKind::Data),
            }),
            1 => any_node().prop_map(move |node| Command::Note {
                kind: "test".to_owned(),
                text: format!("of {node}"),
                at,
            }),
            1 => (any_request(), any_node(), any_node()).prop_map(move |(request, old, name)| {
                Command::ReplaceMember { request, old, member: member(&format!("n{name}"), MemberKind::Data), at }
            }),
            1 => (any_request(), any_node())
                .prop_map(move |(request, node)| Command::FenceNode { request, node, reason: String::new(), at }),
            1 => (any_request(), any_node())
                .prop_map(move |(request, node)| Command::UnfenceNode { request, node, at }),
            2 => (proptest::option::of(any_request()), any_proof())
                .prop_map(|(request, proof)| Command::RecordStonith { request, proof: Box::new(proof) }),
            6 => crate::rollout::any_rollout_command(),
            6 => crate::restore::any_restore_command(),
        ]
}

/// Returns whether the replicated state's invariants hold across a transition.
fn invariants_hold(before: &ClusterState, after: &ClusterState) -> bool {
    let epoch_rises_by_at_most_one = after.epoch == before.epoch || after.epoch == before.epoch.next();
    let timeline_never_decreases = after.timeline >= before.timeline;
    let holder_has_rule = after.holder.is_none() || !after.sync.is_empty();
    let node_ids_never_decrease = after.next_node >= before.next_node;
    epoch_rises_by_at_most_one && timeline_never_decreases && holder_has_rule && node_ids_never_decrease
}

proptest! {
    #[test]
    fn no_sequence_of_commands_panics_or_breaks_an_invariant(
        commands in proptest::collection::vec(any_command(), 1..60),
        from_empty in any::<bool>(),
    ) {
        let mut state = if from_empty { ClusterState::default() } else { serving(SyncMode::Quorum) };
        for command in &commands {
            let before = state.clone();
            let outcome = state.apply(command);
            prop_assert!(invariants_hold(&before, &state), "{command:?}: {before:?} -> {state:?}");
            // A rejected command may change nothing but the remembered outcomes of requests.
            if outcome.is_err() {
                let mut same = state.clone();
                same.requests.clone_from(&before.requests);
                prop_assert_eq!(&same, &before, "a rejected command changed the state: {:?}", command);
            }
            // Apply the command again. With a request ID it must be idempotent, and it must never start an epoch.
            let mut again = state.clone();
            let second = again.apply(command);
            if command.request().is_some() {
                prop_assert_eq!(&second, &outcome);
                prop_assert_eq!(&again, &state);
            }
            prop_assert_eq!(again.epoch, state.epoch, "granted twice: {:?}", command);
        }
    }

    #[test]
    fn voters_may_change_in_any_order(
        changes in proptest::collection::vec((0..9_u64, proptest::collection::btree_set(any_node(), 0..4)), 1..20),
    ) {
        let mut state = serving(SyncMode::Quorum);
        for (version, set) in changes {
            state.apply_voters(version, std::slice::from_ref(&set));
            let all = state.voters.all();
            prop_assert!(set.is_subset(&all));
            prop_assert!(!state.voters.is_majority(&nodes(&[])));
        }
    }

    /// Covers commands that still deserialize after their numbers and names were corrupted.
    #[test]
    fn corrupted_commands_keep_invariants(
        commands in proptest::collection::vec(any_command(), 1..6).prop_flat_map(|commands| {
            let mangled: Vec<_> = commands
                .iter()
                .map(|command| mangled::text(&serde_json::to_string(command).expect("serialize the command")))
                .collect();
            mangled
        }),
    ) {
        let mut state = serving(SyncMode::Quorum);
        for command in commands.iter().filter_map(|text| serde_json::from_str::<Command>(text).ok()) {
            let before = state.clone();
            // Any result is acceptable.
            let _ = state.apply(&command);
            prop_assert!(invariants_hold(&before, &state), "{command:?}: {before:?} -> {state:?}");
            let text = serde_json::to_string(&state).expect("serialize the state");
            prop_assert_eq!(serde_json::from_str::<ClusterState>(&text).expect("read back"), state.clone());
        }
    }
}
