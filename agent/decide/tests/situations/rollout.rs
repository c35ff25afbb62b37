//! Tests the replicated state of a rollout (a schema change in resumable steps): which commands it accepts, and which
//! action `next_move` chooses for the primary.
//!
//! For each step, the primary records its intent in the Raft log, executes the step, and records that it is done. Steps
//! are numbered from 0. Each command names its epoch (one term of a primary), so that a former primary's commands are
//! rejected. After a failover, the new primary first verifies how many of the steps its database has `kept`.

use crate::fixtures::{N1, N2, request, serving};
use agent_core::cluster::{
    Applied, ClusterState, Command, ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX, Rejected, RolloutCommand,
    RolloutPhase, RolloutPlan, RolloutStep, StepClass, StepReport, SyncMode,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::rollout::{RolloutAction, next_move};
use agent_core::time::WallTime;
use proptest::prelude::*;

const E1: Epoch = Epoch(1);

/// Returns a step with one statement. An empty `undo` means that it cannot be undone.
fn step(sql: &str, undo: &str) -> RolloutStep {
    RolloutStep {
        sql: vec![sql.to_owned()],
        undo: [undo]
            .into_iter()
            .filter(|undo| !undo.is_empty())
            .map(str::to_owned)
            .collect(),
        ..RolloutStep::default()
    }
}

fn plan(steps: usize) -> RolloutPlan {
    RolloutPlan {
        name: "0042.sql".to_owned(),
        database: "app".to_owned(),
        steps: (0..steps)
            .map(|number| {
                step(
                    &format!("ALTER TABLE t ADD c{number} int"),
                    "ALTER TABLE t DROP c",
                )
            })
            .collect(),
        ..RolloutPlan::default()
    }
}

/// Returns the ID of the rollout under test.
fn rollout() -> RequestId {
    request("rollout")
}

fn apply_rollout(state: &mut ClusterState, command: RolloutCommand) -> Result<Applied, Rejected> {
    let request = matches!(command, RolloutCommand::Start { .. }).then(rollout);
    state.apply(&Command::Rollout {
        request,
        action: Box::new(command),
        at: WallTime(7),
    })
}

/// Returns a cluster whose primary is n1 in epoch 1, with a newly started rollout of that many steps.
fn started(steps: usize) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    apply_rollout(&mut state, RolloutCommand::Start { plan: plan(steps) }).expect("started");
    state
}

/// Returns the command with which `node` records that it is about to execute `step`.
fn record_intent(step: u32, epoch: Epoch, node: NodeId) -> RolloutCommand {
    RolloutCommand::RecordIntent {
        id: rollout(),
        step,
        epoch,
        node,
    }
}

fn done(step: u32, epoch: Epoch) -> RolloutCommand {
    RolloutCommand::Done {
        id: rollout(),
        step,
        epoch,
        report: StepReport::default(),
    }
}

fn phase(state: &ClusterState) -> RolloutPhase {
    state.rollouts.current.as_ref().expect("a rollout").phase
}

/// Returns the next action of n1 while it is writable in epoch 1.
fn next_on_primary(state: &ClusterState) -> RolloutAction {
    next_move(state, N1, Some(E1))
}

fn conflict_id(outcome: Result<Applied, Rejected>) -> String {
    match outcome {
        Err(Rejected::Conflict { id, .. }) => id,
        other => panic!("expected a conflict, got {other:?}"),
    }
}

#[test]
fn steps_run_in_order() {
    let mut state = started(2);
    for number in 0..2 {
        assert_eq!(next_on_primary(&state), RolloutAction::RecordIntent(number));
        assert_eq!(
            apply_rollout(&mut state, record_intent(number, E1, N1)),
            Ok(Applied::Done)
        );
        assert_eq!(next_on_primary(&state), RolloutAction::Execute(number));
        assert_eq!(apply_rollout(&mut state, done(number, E1)), Ok(Applied::Done));
    }
    assert_eq!(next_on_primary(&state), RolloutAction::Finish);
    let finished = RolloutCommand::Finished {
        id: rollout(),
        epoch: E1,
        fingerprint: "f".to_owned(),
    };
    assert_eq!(apply_rollout(&mut state, finished), Ok(Applied::Done));
    assert_eq!(
        (phase(&state), next_on_primary(&state)),
        (RolloutPhase::Done, RolloutAction::Idle)
    );
}

#[test]
fn only_writable_lease_holder_executes_steps() {
    let state = started(1);
    // The last argument is the epoch in which the node is writable. The cases are a node that is not the primary, a
    // primary that is not writable, and the wrong epoch.
    assert_eq!(next_move(&state, N2, Some(E1)), RolloutAction::Idle);
    assert_eq!(next_move(&state, N1, None), RolloutAction::Idle);
    assert_eq!(next_move(&state, N1, Some(Epoch(2))), RolloutAction::Idle);
}

/// `rollout-overtaken` means that a command does not match the rollout's current step or phase: here, `Done` without an
/// intent, and an intent that skips a step.
#[test]
fn done_requires_intent_and_current_epoch() {
    let mut state = started(2);
    assert_eq!(
        conflict_id(apply_rollout(&mut state, done(0, E1))),
        "rollout-overtaken"
    );
    assert_eq!(
        conflict_id(apply_rollout(&mut state, record_intent(1, E1, N1))),
        "rollout-overtaken"
    );
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    state.epoch = Epoch(2);
    assert_eq!(
        conflict_id(apply_rollout(&mut state, done(0, E1))),
        "epoch-is-over"
    );
    assert_eq!(
        conflict_id(apply_rollout(&mut state, record_intent(0, E1, N1))),
        "epoch-is-over"
    );
}

#[test]
fn failover_verifies_steps_and_restarts_current_one() {
    let mut state = started(2);
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    apply_rollout(&mut state, done(0, E1)).expect("done");
    apply_rollout(&mut state, record_intent(1, E1, N1)).expect("intended");
    state.epoch = Epoch(2);
    // n2 takes over while step 1 is in progress.
    state.holder = Some(N2);
    let next = |state: &ClusterState| next_move(state, N2, Some(Epoch(2)));
    assert_eq!(next(&state), RolloutAction::Verify);
    let verified = |kept| RolloutCommand::Verified {
        id: rollout(),
        epoch: Epoch(2),
        kept,
        reverted: false,
    };
    let mut intact = state.clone();
    apply_rollout(&mut intact, verified(1)).expect("record that no step was lost");
    assert_eq!(
        next(&intact),
        RolloutAction::RecordIntent(1),
        "the recorded intent belongs to the old primary"
    );
    // A step that an asynchronous failover lost is executed again.
    apply_rollout(&mut state, verified(0)).expect("record the lost step");
    assert_eq!(next(&state), RolloutAction::RecordIntent(0));
    assert!(
        state
            .events
            .iter()
            .any(|event| event.kind == "rollout-steps-lost")
    );
}

/// With `reverted`, the steps after the `kept` ones were reverted rather than lost in a failover.
#[test]
fn reverted_steps_no_longer_count_as_done() {
    let mut state = started(3);
    for number in 0..2 {
        apply_rollout(&mut state, record_intent(number, E1, N1)).expect("intended");
        apply_rollout(&mut state, done(number, E1)).expect("done");
    }
    apply_rollout(&mut state, record_intent(2, E1, N1)).expect("intended");
    let verified = RolloutCommand::Verified {
        id: rollout(),
        epoch: E1,
        kept: 1,
        reverted: true,
    };
    apply_rollout(&mut state, verified).expect("record the reverted step");
    let failed = RolloutCommand::Failed {
        id: rollout(),
        step: 1,
        epoch: E1,
        why: "a row breaks it".to_owned(),
        begun: false,
    };
    apply_rollout(&mut state, failed).expect("failed");
    let rollout = state.rollouts.current.as_ref().expect("a rollout");
    assert_eq!(
        (rollout.phase, rollout.next_index(), rollout.intent),
        (RolloutPhase::Failed, 1, None)
    );
}

#[test]
fn step_format_is_compatible_with_level_1() {
    let text = serde_json::to_string(&step("SELECT 1", "")).expect("JSON");
    // Agents at feature level (protocol version) 1 do not know this field, so it must be omitted by default.
    assert!(!text.contains("parts_before"), "{text}");
}

#[test]
fn finished_rollout_reopens_if_failover_lost_it() {
    let mut state = started(1);
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    apply_rollout(&mut state, done(0, E1)).expect("done");
    let finished = RolloutCommand::Finished {
        id: rollout(),
        epoch: E1,
        fingerprint: String::new(),
    };
    apply_rollout(&mut state, finished).expect("finished");
    state.epoch = Epoch(2);
    assert_eq!(next_move(&state, N1, Some(Epoch(2))), RolloutAction::Verify);
    let verified = RolloutCommand::Verified {
        id: rollout(),
        epoch: Epoch(2),
        kept: 0,
        reverted: false,
    };
    apply_rollout(&mut state, verified).expect("record the lost step");
    assert_eq!(phase(&state), RolloutPhase::Running);
    assert_eq!(
        next_move(&state, N1, Some(Epoch(2))),
        RolloutAction::RecordIntent(0)
    );
}

#[test]
fn runs_one_rollout_at_a_time_and_keeps_history() {
    let mut state = started(1);
    let second = Command::Rollout {
        request: Some(request("second")),
        action: Box::new(RolloutCommand::Start { plan: plan(1) }),
        at: WallTime(8),
    };
    assert_eq!(conflict_id(state.clone().apply(&second)), "rollout-under-way");
    apply_rollout(
        &mut state,
        RolloutCommand::Abort {
            id: rollout(),
            undo: false,
        },
    )
    .expect("aborting");
    assert_eq!(next_on_primary(&state), RolloutAction::FinishAbort);
    let aborted = RolloutCommand::Aborted {
        id: rollout(),
        epoch: E1,
        message: String::new(),
    };
    apply_rollout(&mut state, aborted).expect("aborted");
    state.apply(&second).expect("start the second rollout");
    assert_eq!(state.rollouts.past.len(), 1);
    assert_eq!(state.rollouts.past[0].phase, RolloutPhase::Aborted);
}

#[test]
fn rejects_empty_or_oversized_plans() {
    let mut state = serving(SyncMode::Quorum);
    let mut large = plan(1);
    large.steps[0].sql[0] = "x".repeat(ROLLOUT_BYTES_MAX);
    for plan in [plan(0), plan(ROLLOUT_STEPS_MAX + 1), large] {
        let mut fresh = state.clone();
        assert_eq!(
            conflict_id(apply_rollout(&mut fresh, RolloutCommand::Start { plan })),
            "bad-rollout"
        );
    }
    apply_rollout(
        &mut state,
        RolloutCommand::Start {
            plan: plan(ROLLOUT_STEPS_MAX),
        },
    )
    .expect("as many as allowed");
}

#[test]
fn abort_cleans_up_and_optionally_undoes() {
    let mut state = started(2);
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    apply_rollout(&mut state, done(0, E1)).expect("done");
    apply_rollout(&mut state, record_intent(1, E1, N1)).expect("intended");
    apply_rollout(
        &mut state,
        RolloutCommand::Abort {
            id: rollout(),
            undo: true,
        },
    )
    .expect("can be undone");
    assert_eq!(next_on_primary(&state), RolloutAction::CleanUp(1));
    // A step without undo statements allows only an abort without undo.
    let mut without_undo = started(1);
    without_undo
        .rollouts
        .current
        .as_mut()
        .expect("a rollout")
        .plan
        .steps[0]
        .undo
        .clear();
    apply_rollout(&mut without_undo, record_intent(0, E1, N1)).expect("intended");
    let undo = RolloutCommand::Abort {
        id: rollout(),
        undo: true,
    };
    assert_eq!(
        conflict_id(apply_rollout(&mut without_undo, undo)),
        "cannot-be-undone"
    );
    apply_rollout(
        &mut without_undo,
        RolloutCommand::Abort {
            id: rollout(),
            undo: false,
        },
    )
    .expect("aborting");
    // The cleanup clears the intent, because the step had no effect.
    let mut clean = state.clone();
    let cleaned = RolloutCommand::Cleaned {
        id: rollout(),
        step: 1,
        epoch: E1,
        // Nothing remains of the step.
        left: String::new(),
    };
    apply_rollout(&mut clean, cleaned).expect("cleaned");
    assert_eq!(next_on_primary(&clean), RolloutAction::Undo(0));
    let undone = RolloutCommand::Undone {
        id: rollout(),
        step: 0,
        epoch: E1,
    };
    apply_rollout(&mut clean, undone).expect("undone");
    assert_eq!(next_on_primary(&clean), RolloutAction::FinishAbort);
}

#[test]
fn failed_step_is_retried_after_resume() {
    let mut state = started(1);
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    // `begun: false` means that no part of the step was applied.
    let failed = RolloutCommand::Failed {
        id: rollout(),
        step: 0,
        epoch: E1,
        why: "duplicate key".to_owned(),
        begun: false,
    };
    apply_rollout(&mut state, failed).expect("failed");
    assert_eq!(
        (phase(&state), next_on_primary(&state)),
        (RolloutPhase::Failed, RolloutAction::Idle)
    );
    apply_rollout(&mut state, RolloutCommand::Resume { id: rollout() }).expect("resumed");
    assert_eq!(next_on_primary(&state), RolloutAction::RecordIntent(0));
}

/// Step 1 has no undo statements and fails. `begun` is whether it was partly applied by then.
#[test]
fn partially_applied_step_needs_cleanup() {
    let mut state = started(2);
    state.rollouts.current.as_mut().expect("a rollout").plan.steps[1]
        .undo
        .clear();
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    apply_rollout(&mut state, done(0, E1)).expect("done");
    apply_rollout(&mut state, record_intent(1, E1, N1)).expect("intended");
    let failed = |begun| RolloutCommand::Failed {
        id: rollout(),
        step: 1,
        epoch: E1,
        why: "division by zero".to_owned(),
        begun,
    };
    let abort = |undo| RolloutCommand::Abort { id: rollout(), undo };
    // If the step had no effect, an abort can still undo step 0.
    let mut untouched = state.clone();
    apply_rollout(&mut untouched, failed(false)).expect("failed");
    apply_rollout(&mut untouched, abort(true)).expect("the step before it can be undone");
    assert_eq!(next_on_primary(&untouched), RolloutAction::Undo(0));

    // If it was partly applied, undoing is impossible, but the step can be resumed.
    apply_rollout(&mut state, failed(true)).expect("failed");
    assert_eq!(next_on_primary(&state), RolloutAction::Idle);
    assert_eq!(
        conflict_id(apply_rollout(&mut state, abort(true))),
        "cannot-be-undone"
    );
    let mut resumed = state.clone();
    apply_rollout(&mut resumed, RolloutCommand::Resume { id: rollout() }).expect("resumed");
    assert_eq!(next_on_primary(&resumed), RolloutAction::Execute(1));
    // An abort without undo cleans up after the step, and records what is `left` of it.
    apply_rollout(&mut state, abort(false)).expect("aborting");
    assert_eq!(next_on_primary(&state), RolloutAction::CleanUp(1));
    let cleaned = RolloutCommand::Cleaned {
        id: rollout(),
        step: 1,
        epoch: E1,
        left: "500 rows".to_owned(),
    };
    apply_rollout(&mut state, cleaned).expect("cleaned");
    assert_eq!(
        state.rollouts.current.as_ref().expect("a rollout").left,
        "500 rows"
    );
    assert_eq!(next_on_primary(&state), RolloutAction::FinishAbort);
}

#[test]
fn pause_finishes_current_step_and_starts_none() {
    let mut state = started(2);
    apply_rollout(&mut state, record_intent(0, E1, N1)).expect("intended");
    apply_rollout(&mut state, RolloutCommand::Pause { id: rollout() }).expect("paused");
    assert_eq!(next_on_primary(&state), RolloutAction::Idle);
    apply_rollout(&mut state, done(0, E1)).expect("a step that has started may finish during a pause");
    assert_eq!(
        (phase(&state), next_on_primary(&state)),
        (RolloutPhase::Paused, RolloutAction::Idle)
    );
    apply_rollout(&mut state, RolloutCommand::Resume { id: rollout() }).expect("resumed");
    assert_eq!(next_on_primary(&state), RolloutAction::RecordIntent(1));
}

/// Generates the ways in which a step is executed: in a transaction, `Outside` one, or as the removal of an index.
fn any_class() -> impl Strategy<Value = StepClass> {
    prop_oneof![
        3 => Just(StepClass::Transaction),
        1 => Just(StepClass::Outside),
        1 => Just(StepClass::DropIndex { index: "i".to_owned(), if_exists: false }),
    ]
}

fn any_plan() -> impl Strategy<Value = RolloutPlan> {
    proptest::collection::vec(any_class(), 0..4).prop_map(|classes| RolloutPlan {
        steps: classes
            .into_iter()
            .map(|class| RolloutStep {
                class,
                ..step("SELECT 1", "SELECT 2")
            })
            .collect(),
        ..RolloutPlan::default()
    })
}

/// Generates arbitrary rollout commands, including invalid ones.
pub fn any_rollout_command() -> impl Strategy<Value = Command> {
    let id = || (0..3_u32).prop_map(|number| RequestId(format!("r{number}")));
    let epoch = || (0..4_u64).prop_map(Epoch);
    let step = || 0..3_u32;
    let report = || {
        any::<u64>().prop_map(|stall_ms| StepReport {
            stall_ms,
            ..StepReport::default()
        })
    };
    let command = prop_oneof![
        3 => any_plan().prop_map(|plan| RolloutCommand::Start { plan }),
        1 => id().prop_map(|id| RolloutCommand::Pause { id }),
        1 => id().prop_map(|id| RolloutCommand::Resume { id }),
        1 => (id(), any::<bool>()).prop_map(|(id, undo)| RolloutCommand::Abort { id, undo }),
        4 => (id(), step(), epoch(), 0..4_u64)
            .prop_map(|(id, step, epoch, node)| RolloutCommand::RecordIntent { id, step, epoch, node: NodeId(node) }),
        4 => (id(), step(), epoch(), report())
            .prop_map(|(id, step, epoch, report)| RolloutCommand::Done { id, step, epoch, report }),
        1 => (id(), step(), epoch(), any::<bool>())
            .prop_map(|(id, step, epoch, begun)| RolloutCommand::Failed { id, step, epoch, why: String::new(), begun }),
        1 => (id(), epoch(), step()).prop_map(|(id, epoch, kept)| RolloutCommand::Verified { id, epoch, kept, reverted: kept % 2 == 0 }),
        1 => (id(), step(), epoch()).prop_map(|(id, step, epoch)| RolloutCommand::Undone { id, step, epoch }),
        1 => (id(), step(), epoch()).prop_map(|(id, step, epoch)| RolloutCommand::Cleaned { id, step, epoch, left: String::new() }),
        1 => (id(), epoch())
            .prop_map(|(id, epoch)| RolloutCommand::Finished { id, epoch, fingerprint: String::new() }),
        1 => (id(), epoch())
            .prop_map(|(id, epoch)| RolloutCommand::Aborted { id, epoch, message: String::new() }),
    ];
    (proptest::option::of(id()), command).prop_map(|(request, command)| Command::Rollout {
        request,
        action: Box::new(command),
        at: WallTime(0),
    })
}
