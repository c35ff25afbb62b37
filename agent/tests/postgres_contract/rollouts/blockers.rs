//! Tests rollouts (schema changes executed in steps) while other sessions hold the locks that a step needs.
//!
//! `run_agent` executes the rollout without a simulated crash. The `observer` opens other sessions, each with an
//! application name.

use super::crashing_agent::CrashPlan;
use super::fixture::{RolloutHarness, RunOutcome};
use crate::fixture::on_each_version;
use agent_core::cluster::{CancelFilter, RolloutLimits, RolloutPhase};
use futures::future::join;
use std::time::{Duration, Instant};

const READ: &str = "SELECT count(*) FROM orders";

#[test]
fn waiting_vacuum_full_does_not_block_readers() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let steps = harness.plan("VACUUM FULL orders").await;
        harness.start_rollout(&steps);
        let observer = harness.observer();
        let open_transaction = observer.open_transaction("report", READ).await;
        let reads = async {
            let mut longest = Duration::ZERO;
            for _ in 0..30 {
                tokio::time::sleep(Duration::from_millis(50)).await;
                let started = Instant::now();
                observer.query(READ).await;
                longest = longest.max(started.elapsed());
            }
            open_transaction.rows("COMMIT").await.unwrap();
            longest
        };
        let (outcome, longest) = join(harness.run_agent(&CrashPlan::none()), reads).await;
        assert_eq!(
            outcome,
            RunOutcome::Settled(RolloutPhase::Done),
            "{}",
            harness.message()
        );
        assert!(longest < Duration::from_secs(1), "a reader waited {longest:?}");
    });
}

#[test]
fn cancels_only_configured_blockers() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let steps = harness.plan("ALTER TABLE orders ADD COLUMN extra int").await;
        let limits = RolloutLimits {
            cancel_blockers_s: 1,
            ..RolloutLimits::default()
        };
        let filter = CancelFilter {
            roles: vec!["reporting".to_owned()],
            applications: vec!["metabase".to_owned()],
        };
        harness.start_rollout_with(&steps, limits, filter);
        let observer = harness.observer();
        let matching_session = observer.open_transaction("metabase", READ).await;
        let other = observer.open_transaction("shop", READ).await;
        let verify = async {
            observer
                .until("SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'metabase')")
                .await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            other
                .rows("COMMIT")
                .await
                .expect("the other session was not canceled");
        };
        let (outcome, ()) = join(harness.run_agent(&CrashPlan::none()), verify).await;
        assert_eq!(
            outcome,
            RunOutcome::Settled(RolloutPhase::Done),
            "{}",
            harness.message()
        );
        assert!(
            matching_session.rows("COMMIT").await.is_err(),
            "the matching session must have been terminated"
        );
    });
}
