//! Tests a rollout's replicated state: which commands are accepted from which node, and the executor's next step.

use crate::fixtures::{N1, N2, request, serving};
use agent_core::cluster::{
    Applied, ClusterState, Command, ROLLOUT_BYTES_MAX, ROLLOUT_STEPS_MAX, Rejected, RolloutAct, RolloutPhase,
    RolloutPlan, RolloutStep, StepClass, StepReport, SyncMode,
};
use agent_core::ids::{Epoch, NodeId, RequestId};
use agent_core::rollout::{Move, next_move};
use agent_core::time::WallTime;
use proptest::prelude::*;

const E1: Epoch = Epoch(1);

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

fn rollout() -> RequestId {
    request("rollout")
}

fn act(state: &mut ClusterState, act: RolloutAct) -> Result<Applied, Rejected> {
    let request = matches!(act, RolloutAct::Start { .. }).then(rollout);
    state.apply(&Command::Rollout {
        request,
        act: Box::new(act),
        at: WallTime(7),
    })
}

fn started(steps: usize) -> ClusterState {
    let mut state = serving(SyncMode::Quorum);
    act(&mut state, RolloutAct::Start { plan: plan(steps) }).expect("started");
    state
}

fn intend(step: u32, epoch: Epoch, node: NodeId) -> RolloutAct {
    RolloutAct::Intend {
        id: rollout(),
        step,
        epoch,
        node,
    }
}

fn done(step: u32, epoch: Epoch) -> RolloutAct {
    RolloutAct::Done {
        id: rollout(),
        step,
        epoch,
        report: StepReport::default(),
    }
}

fn phase(state: &ClusterState) -> RolloutPhase {
    state.rollouts.current.as_ref().expect("a rollout").phase
}

fn of(state: &ClusterState) -> Move {
    next_move(state, N1, Some(E1))
}

fn id_of(outcome: Result<Applied, Rejected>) -> String {
    match outcome {
        Err(Rejected::Conflict { id, .. }) => id,
        other => panic!("no conflict: {other:?}"),
    }
}

#[test]
fn steps_are_intended_carried_out_and_done_one_after_the_other() {
    let mut state = started(2);
    for number in 0..2 {
        assert_eq!(of(&state), Move::Intend(number));
        assert_eq!(act(&mut state, intend(number, E1, N1)), Ok(Applied::Done));
        assert_eq!(of(&state), Move::Carry(number));
        assert_eq!(act(&mut state, done(number, E1)), Ok(Applied::Done));
    }
    assert_eq!(of(&state), Move::Finish);
    let finished = RolloutAct::Finished {
        id: rollout(),
        epoch: E1,
        fingerprint: "f".to_owned(),
    };
    assert_eq!(act(&mut state, finished), Ok(Applied::Done));
    assert_eq!((phase(&state), of(&state)), (RolloutPhase::Done, Move::Rest));
}

#[test]
fn nothing_is_done_by_whoever_does_not_hold_the_epoch_and_serve() {
    let state = started(1);
    assert_eq!(next_move(&state, N2, Some(E1)), Move::Rest);
    assert_eq!(next_move(&state, N1, None), Move::Rest);
    assert_eq!(next_move(&state, N1, Some(Epoch(2))), Move::Rest);
}

#[test]
fn a_step_is_not_done_before_it_was_intended_nor_by_an_epoch_that_is_over() {
    let mut state = started(2);
    assert_eq!(id_of(act(&mut state, done(0, E1))), "rollout-overtaken");
    assert_eq!(id_of(act(&mut state, intend(1, E1, N1))), "rollout-overtaken");
    act(&mut state, intend(0, E1, N1)).expect("intended");
    state.epoch = Epoch(2);
    assert_eq!(id_of(act(&mut state, done(0, E1))), "epoch-is-over");
    assert_eq!(id_of(act(&mut state, intend(0, E1, N1))), "epoch-is-over");
}

#[test]
fn after_a_failover_the_steps_are_looked_for_and_the_one_that_was_begun_is_begun_anew() {
    let mut state = started(2);
    act(&mut state, intend(0, E1, N1)).expect("intended");
    act(&mut state, done(0, E1)).expect("done");
    act(&mut state, intend(1, E1, N1)).expect("intended");
    state.epoch = Epoch(2);
    state.holder = Some(N2);
    let next = |state: &ClusterState| next_move(state, N2, Some(Epoch(2)));
    assert_eq!(next(&state), Move::Verify);
    let verified = |kept| RolloutAct::Verified {
        id: rollout(),
        epoch: Epoch(2),
        kept,
        taken_back: false,
    };
    let mut intact = state.clone();
    act(&mut intact, verified(1)).expect("all there");
    assert_eq!(next(&intact), Move::Intend(1), "the intent is another node's");
    // A step that an asynchronous failover lost is executed again.
    act(&mut state, verified(0)).expect("lost");
    assert_eq!(next(&state), Move::Intend(0));
    assert!(
        state
            .events
            .iter()
            .any(|event| event.kind == "rollout-steps-lost")
    );
}

#[test]
fn what_was_taken_back_of_a_refused_statement_is_not_done_any_more() {
    let mut state = started(3);
    for number in 0..2 {
        act(&mut state, intend(number, E1, N1)).expect("intended");
        act(&mut state, done(number, E1)).expect("done");
    }
    act(&mut state, intend(2, E1, N1)).expect("intended");
    let verified = RolloutAct::Verified {
        id: rollout(),
        epoch: E1,
        kept: 1,
        taken_back: true,
    };
    act(&mut state, verified).expect("taken back");
    let failed = RolloutAct::Failed {
        id: rollout(),
        step: 1,
        epoch: E1,
        why: "a row breaks it".to_owned(),
        begun: false,
    };
    act(&mut state, failed).expect("failed");
    let rollout = state.rollouts.current.as_ref().expect("a rollout");
    assert_eq!(
        (rollout.phase, rollout.next(), rollout.intent),
        (RolloutPhase::Failed, 1, None)
    );
}

#[test]
fn a_step_is_written_as_agents_of_the_first_level_read_and_write_it() {
    let text = serde_json::to_string(&step("SELECT 1", "")).expect("JSON");
    assert!(!text.contains("parts_before"), "{text}");
}

#[test]
fn a_rollout_that_was_done_is_looked_for_again_and_reopened_if_it_was_lost() {
    let mut state = started(1);
    act(&mut state, intend(0, E1, N1)).expect("intended");
    act(&mut state, done(0, E1)).expect("done");
    let finished = RolloutAct::Finished {
        id: rollout(),
        epoch: E1,
        fingerprint: String::new(),
    };
    act(&mut state, finished).expect("finished");
    state.epoch = Epoch(2);
    assert_eq!(next_move(&state, N1, Some(Epoch(2))), Move::Verify);
    let verified = RolloutAct::Verified {
        id: rollout(),
        epoch: Epoch(2),
        kept: 0,
        taken_back: false,
    };
    act(&mut state, verified).expect("lost");
    assert_eq!(phase(&state), RolloutPhase::Running);
    assert_eq!(next_move(&state, N1, Some(Epoch(2))), Move::Intend(0));
}

#[test]
fn one_at_a_time_and_the_ended_ones_are_remembered_without_their_text() {
    let mut state = started(1);
    let second = Command::Rollout {
        request: Some(request("second")),
        act: Box::new(RolloutAct::Start { plan: plan(1) }),
        at: WallTime(8),
    };
    assert_eq!(id_of(state.clone().apply(&second)), "rollout-under-way");
    act(
        &mut state,
        RolloutAct::Abort {
            id: rollout(),
            undo: false,
        },
    )
    .expect("aborting");
    assert_eq!(of(&state), Move::EndAbort);
    let aborted = RolloutAct::Aborted {
        id: rollout(),
        epoch: E1,
        message: String::new(),
    };
    act(&mut state, aborted).expect("aborted");
    state.apply(&second).expect("the second");
    assert_eq!(state.rollouts.past.len(), 1);
    assert_eq!(state.rollouts.past[0].phase, RolloutPhase::Aborted);
}

#[test]
fn what_is_too_large_for_the_replicated_state_is_refused() {
    let mut state = serving(SyncMode::Quorum);
    let mut large = plan(1);
    large.steps[0].sql[0] = "x".repeat(ROLLOUT_BYTES_MAX);
    for plan in [plan(0), plan(ROLLOUT_STEPS_MAX + 1), large] {
        let mut fresh = state.clone();
        assert_eq!(id_of(act(&mut fresh, RolloutAct::Start { plan })), "bad-rollout");
    }
    act(
        &mut state,
        RolloutAct::Start {
            plan: plan(ROLLOUT_STEPS_MAX),
        },
    )
    .expect("as many as allowed");
}

#[test]
fn an_abort_cleans_up_what_was_begun_and_undoes_what_was_done_where_that_was_asked_for() {
    let mut state = started(2);
    act(&mut state, intend(0, E1, N1)).expect("intended");
    act(&mut state, done(0, E1)).expect("done");
    act(&mut state, intend(1, E1, N1)).expect("intended");
    act(
        &mut state,
        RolloutAct::Abort {
            id: rollout(),
            undo: true,
        },
    )
    .expect("can be undone");
    assert_eq!(of(&state), Move::CleanUp(1));
    let mut refused = started(1);
    refused.rollouts.current.as_mut().expect("a rollout").plan.steps[0]
        .undo
        .clear();
    act(&mut refused, intend(0, E1, N1)).expect("intended");
    let undo = RolloutAct::Abort {
        id: rollout(),
        undo: true,
    };
    assert_eq!(id_of(act(&mut refused, undo)), "cannot-be-undone");
    act(
        &mut refused,
        RolloutAct::Abort {
            id: rollout(),
            undo: false,
        },
    )
    .expect("aborting");
    // The cleanup clears the intent, because the step had no effect.
    let mut clean = state.clone();
    let cleaned = RolloutAct::Cleaned {
        id: rollout(),
        step: 1,
        epoch: E1,
        left: String::new(),
    };
    act(&mut clean, cleaned).expect("cleaned");
    assert_eq!(of(&clean), Move::Undo(0));
    let undone = RolloutAct::Undone {
        id: rollout(),
        step: 0,
        epoch: E1,
    };
    act(&mut clean, undone).expect("undone");
    assert_eq!(of(&clean), Move::EndAbort);
}

#[test]
fn a_step_that_was_refused_waits_for_an_operator_and_is_tried_again() {
    let mut state = started(1);
    act(&mut state, intend(0, E1, N1)).expect("intended");
    let failed = RolloutAct::Failed {
        id: rollout(),
        step: 0,
        epoch: E1,
        why: "duplicate key".to_owned(),
        begun: false,
    };
    act(&mut state, failed).expect("failed");
    assert_eq!((phase(&state), of(&state)), (RolloutPhase::Failed, Move::Rest));
    act(&mut state, RolloutAct::Resume { id: rollout() }).expect("resumed");
    assert_eq!(of(&state), Move::Intend(0));
}

#[test]
fn a_step_that_was_refused_half_way_is_not_taken_for_one_that_had_no_effect() {
    let mut state = started(2);
    state.rollouts.current.as_mut().expect("a rollout").plan.steps[1]
        .undo
        .clear();
    act(&mut state, intend(0, E1, N1)).expect("intended");
    act(&mut state, done(0, E1)).expect("done");
    act(&mut state, intend(1, E1, N1)).expect("intended");
    let failed = |begun| RolloutAct::Failed {
        id: rollout(),
        step: 1,
        epoch: E1,
        why: "division by zero".to_owned(),
        begun,
    };
    let abort = |undo| RolloutAct::Abort { id: rollout(), undo };
    let mut untouched = state.clone();
    act(&mut untouched, failed(false)).expect("failed");
    act(&mut untouched, abort(true)).expect("the step before it can be undone");
    assert_eq!(of(&untouched), Move::Undo(0));

    act(&mut state, failed(true)).expect("failed");
    assert_eq!(of(&state), Move::Rest);
    assert_eq!(id_of(act(&mut state, abort(true))), "cannot-be-undone");
    let mut resumed = state.clone();
    act(&mut resumed, RolloutAct::Resume { id: rollout() }).expect("resumed");
    assert_eq!(of(&resumed), Move::Carry(1));
    act(&mut state, abort(false)).expect("aborting");
    assert_eq!(of(&state), Move::CleanUp(1));
    let cleaned = RolloutAct::Cleaned {
        id: rollout(),
        step: 1,
        epoch: E1,
        left: "500 rows".to_owned(),
    };
    act(&mut state, cleaned).expect("cleaned");
    assert_eq!(
        state.rollouts.current.as_ref().expect("a rollout").left,
        "500 rows"
    );
    assert_eq!(of(&state), Move::EndAbort);
}

#[test]
fn a_pause_lets_what_was_begun_be_done_and_begins_nothing() {
    let mut state = started(2);
    act(&mut state, intend(0, E1, N1)).expect("intended");
    act(&mut state, RolloutAct::Pause { id: rollout() }).expect("paused");
    assert_eq!(of(&state), Move::Rest);
    act(&mut state, done(0, E1)).expect("it was under way");
    assert_eq!((phase(&state), of(&state)), (RolloutPhase::Paused, Move::Rest));
    act(&mut state, RolloutAct::Resume { id: rollout() }).expect("resumed");
    assert_eq!(of(&state), Move::Intend(1));
}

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
pub fn any_act() -> impl Strategy<Value = Command> {
    let id = || (0..3_u32).prop_map(|number| RequestId(format!("r{number}")));
    let epoch = || (0..4_u64).prop_map(Epoch);
    let step = || 0..3_u32;
    let report = || {
        any::<u64>().prop_map(|stall_ms| StepReport {
            stall_ms,
            ..StepReport::default()
        })
    };
    let act = prop_oneof![
        3 => any_plan().prop_map(|plan| RolloutAct::Start { plan }),
        1 => id().prop_map(|id| RolloutAct::Pause { id }),
        1 => id().prop_map(|id| RolloutAct::Resume { id }),
        1 => (id(), any::<bool>()).prop_map(|(id, undo)| RolloutAct::Abort { id, undo }),
        4 => (id(), step(), epoch(), 0..4_u64)
            .prop_map(|(id, step, epoch, node)| RolloutAct::Intend { id, step, epoch, node: NodeId(node) }),
        4 => (id(), step(), epoch(), report())
            .prop_map(|(id, step, epoch, report)| RolloutAct::Done { id, step, epoch, report }),
        1 => (id(), step(), epoch(), any::<bool>())
            .prop_map(|(id, step, epoch, begun)| RolloutAct::Failed { id, step, epoch, why: String::new(), begun }),
        1 => (id(), epoch(), step()).prop_map(|(id, epoch, kept)| RolloutAct::Verified { id, epoch, kept, taken_back: kept % 2 == 0 }),
        1 => (id(), step(), epoch()).prop_map(|(id, step, epoch)| RolloutAct::Undone { id, step, epoch }),
        1 => (id(), step(), epoch()).prop_map(|(id, step, epoch)| RolloutAct::Cleaned { id, step, epoch, left: String::new() }),
        1 => (id(), epoch())
            .prop_map(|(id, epoch)| RolloutAct::Finished { id, epoch, fingerprint: String::new() }),
        1 => (id(), epoch())
            .prop_map(|(id, epoch)| RolloutAct::Aborted { id, epoch, message: String::new() }),
    ];
    (proptest::option::of(id()), act).prop_map(|(request, act)| Command::Rollout {
        request,
        act: Box::new(act),
        at: WallTime(0),
    })
}
