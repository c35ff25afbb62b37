//! Tests how the `Runner` retries, escalates and interrupts the steps of a procedure (a long cluster operation). One
//! fixture plays both the executor, whose results are scripted, and the Raft log. The tests run in virtual time.

use crate::{Claim, DEADLINE, Executor, Meters, Next, Runner, Then};
use agent_core::cluster::{
    Applied, ClusterState, Command, ErrorClass, Member, PROCEDURE_LEVEL, ProcedureCommand, ProcedureControl,
    ProcedureKey, ProcedureKind, ProcedureState, Secrets, StepError, WorkUnit,
};
use agent_core::ids::{NodeId, RequestId};
use agent_core::time::WallTime;
use agent_ports::{Consensus, ProposeError};
use futures::future::BoxFuture;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::watch;

/// A cluster of one node with a password rotation in progress, and an executor for it.
struct Fixture {
    state: watch::Sender<Arc<ClusterState>>,
    /// The result of each attempt; `None` hangs.
    result: Mutex<Option<Result<Then, StepError>>>,
    attempts: AtomicU32,
    /// Each running attempt holds a clone, so the reference count shows whether the attempt was dropped.
    in_flight: Arc<()>,
    meters: Meters,
    deadline: Option<Duration>,
    interruptible: bool,
}

impl Fixture {
    fn new(result: Option<Result<Then, StepError>>) -> Fixture {
        let state = ClusterState {
            level: PROCEDURE_LEVEL,
            ..ClusterState::default()
        };
        let fixture = Fixture {
            state: watch::channel(Arc::new(state)).0,
            result: Mutex::new(result),
            attempts: AtomicU32::new(0),
            in_flight: Arc::new(()),
            meters: Meters::default(),
            deadline: Some(DEADLINE),
            interruptible: false,
        };
        let request = RequestId("rotation".to_owned());
        fixture
            .apply(&Command::ChangeSecrets {
                request,
                secrets: Secrets::default(),
                at: WallTime(1),
            })
            .unwrap();
        fixture
    }

    fn apply(&self, command: &Command) -> Result<Applied, ProposeError> {
        let mut state = ClusterState::clone(&self.state());
        let outcome = state.apply(command);
        self.state.send_replace(Arc::new(state));
        Ok(outcome?)
    }

    fn submit(&self, command: ProcedureCommand) {
        self.apply(&Command::Procedure {
            request: None,
            action: Box::new(command),
            at: WallTime(2),
        })
        .unwrap();
    }

    fn end_procedure(&self) {
        let key = self.state().procedures.records[0].key.clone();
        self.submit(ProcedureCommand::End { key, failure: None });
    }

    /// Returns the procedure's state and the class of its recorded error.
    fn status(&self) -> (ProcedureState, Option<ErrorClass>) {
        let state = self.state();
        let record = &state.procedures.records[0];
        (
            state.procedure_status(record).state,
            record.error.as_ref().map(|error| error.class),
        )
    }

    /// Advances time by `seconds` and returns the number of attempts made meanwhile.
    async fn attempts_in(&self, seconds: u64) -> u32 {
        let before = self.attempts.load(Ordering::SeqCst);
        tokio::time::sleep(Duration::from_secs(seconds)).await;
        self.attempts.load(Ordering::SeqCst) - before
    }

    async fn run_with_runner(&self, test: impl Future<Output = ()>) {
        let runner = Runner {
            executor: self,
            consensus: self,
            meters: &self.meters,
        };
        tokio::select! {
            biased;
            () = test => {}
            () = runner.run() => panic!("the runner exited"),
        }
    }
}

impl Executor for Fixture {
    type Step = ();

    fn next(&self, state: &ClusterState) -> Next<()> {
        state.procedures.rotation.as_ref().map_or(Next::Idle, |request| {
            Next::Run(Claim {
                key: ProcedureKey::new(ProcedureKind::PasswordRotation, request),
                step: (),
                deadline: self.deadline,
                interruptible: self.interruptible,
            })
        })
    }

    fn execute<'a>(&'a self, _: &'a ClusterState, (): ()) -> BoxFuture<'a, Result<Then, StepError>> {
        self.attempts.fetch_add(1, Ordering::SeqCst);
        self.meters
            .update(ProcedureKind::PasswordRotation, WorkUnit::Rows, 0, Some(100));
        let (result, in_flight) = (self.result.lock().unwrap().clone(), Arc::clone(&self.in_flight));
        Box::pin(async move {
            let _in_flight = in_flight;
            match result {
                Some(result) => result,
                None => std::future::pending().await,
            }
        })
    }
}

impl Consensus for Fixture {
    fn state(&self) -> Arc<ClusterState> {
        self.state.borrow().clone()
    }
    fn watch(&self) -> watch::Receiver<Arc<ClusterState>> {
        self.state.subscribe()
    }
    fn node_id(&self) -> NodeId {
        NodeId(1)
    }
    fn raft_leader(&self) -> Option<NodeId> {
        Some(NodeId(1))
    }
    fn leads(&self) -> bool {
        true
    }
    fn applied_index(&self) -> u64 {
        0
    }
    fn failed(&self) -> BoxFuture<'_, String> {
        Box::pin(std::future::pending())
    }
    fn propose(&self, command: Command, _: Duration) -> BoxFuture<'_, Result<Applied, ProposeError>> {
        Box::pin(async move { self.apply(&command) })
    }
    fn add_member(&self, _: RequestId, _: Member) -> BoxFuture<'_, Result<NodeId, ProposeError>> {
        panic!("the runner adds no members")
    }
    fn remove_member(&self, _: RequestId, _: NodeId) -> BoxFuture<'_, Result<(), ProposeError>> {
        panic!("the runner removes no members")
    }
}

#[tokio::test(start_paused = true)]
async fn persistent_error_escalates_to_operator_then_clears() {
    let fixture = Fixture::new(Some(Err(StepError::retry("connection refused"))));
    fixture
        .run_with_runner(async {
            // At first, the step is retried quickly and the error is not recorded.
            assert!(fixture.attempts_in(1).await > 1);
            assert_eq!(fixture.status(), (ProcedureState::Running, None));
            // An error that persists is recorded.
            fixture.attempts_in(10).await;
            assert_eq!(
                fixture.status(),
                (ProcedureState::Running, Some(ErrorClass::Retry))
            );
            // After the deadline, the procedure needs an operator, and retries slow down to two a minute.
            fixture.attempts_in(DEADLINE.as_secs()).await;
            assert_eq!(
                fixture.status(),
                (ProcedureState::NeedsOperator, Some(ErrorClass::NeedsOperator))
            );
            assert_eq!(fixture.attempts_in(60).await, 2);
            // Once the cause is gone, the next retry succeeds and clears the error.
            *fixture.result.lock().unwrap() = Some(Ok(Then::Done));
            assert_eq!(fixture.attempts_in(600).await, 1);
            assert_eq!(fixture.status(), (ProcedureState::Running, None));
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn step_without_deadline_keeps_its_retry_rate() {
    let fixture = Fixture {
        deadline: None,
        ..Fixture::new(Some(Err(StepError::retry("connection refused"))))
    };
    fixture
        .run_with_runner(async {
            fixture.attempts_in(3_600).await;
            assert_eq!(fixture.attempts_in(10).await, 10);
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_fatal_error_is_redacted_and_retried_only_on_request() {
    let fixture = Fixture::new(Some(Err(StepError::fatal(
        "could not use host=a password=MARKER",
    ))));
    fixture
        .run_with_runner(async {
            assert_eq!(fixture.attempts_in(3_600).await, 1);
            assert_eq!(
                fixture.status(),
                (ProcedureState::NeedsOperator, Some(ErrorClass::Fatal))
            );
            assert!(!format!("{:?}", fixture.state().procedures).contains("MARKER"));
            // The operator's request causes exactly one more attempt, which fails in the same way.
            fixture.submit(ProcedureCommand::Control {
                id: 1,
                control: ProcedureControl::Resume,
            });
            assert_eq!(fixture.attempts_in(3_600).await, 1);
            assert_eq!(fixture.status().1, Some(ErrorClass::Fatal));
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_lost_claim_drops_only_an_interruptible_attempt() {
    for interruptible in [true, false] {
        let fixture = Fixture {
            interruptible,
            ..Fixture::new(None)
        };
        fixture
            .run_with_runner(async {
                assert_eq!(fixture.attempts_in(5).await, 1);
                fixture.end_procedure();
                assert_eq!(fixture.attempts_in(5).await, 0);
                // The hanging attempt and its meter are gone only if it was interruptible.
                assert_eq!(Arc::strong_count(&fixture.in_flight) == 1, interruptible);
                assert_eq!(fixture.meters.report().is_empty(), interruptible);
            })
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn meters_report_rate_and_eta_only_when_known() {
    let (meters, kind) = (Meters::default(), ProcedureKind::Reinit);
    // Returns the rate per second and the remaining time.
    let measured = || (meters.report()[0].per_second(), meters.report()[0].time_left());
    meters.update(kind, WorkUnit::Bytes, 100, Some(1_000));
    assert_eq!(measured(), (None, None));
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(measured(), (Some(0), None));
    // 300 bytes in 2 s, with 600 bytes left.
    meters.update(kind, WorkUnit::Bytes, 400, Some(1_000));
    assert_eq!(measured(), (Some(150), Some(Duration::from_secs(4))));
    // The remaining time is unknown once the total is exceeded.
    meters.update(kind, WorkUnit::Bytes, 1_100, Some(1_000));
    assert_eq!(measured(), (Some(500), None));
    // A lower count restarts the measurement.
    meters.update(kind, WorkUnit::Bytes, 0, None);
    assert_eq!(measured(), (None, None));
}
