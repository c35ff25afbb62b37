//! Tests rollouts (schema changes that pgctl executes in resumable steps) in a database with a `FOR ALL TABLES`
//! publication. pgctl's own records, `pgctl.rollout_steps` and `pgctl.versions`, must keep working without being
//! published.

use super::CHANGE;
use super::crashing_agent::{CrashKind, CrashPlan};
use super::fixture::{RolloutHarness, RunOutcome};
use crate::fixture::on_each_version;
use agent_core::cluster::RolloutPhase;

#[test]
fn rollout_bookkeeping_is_not_published() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness
            .query("CREATE PUBLICATION everything FOR ALL TABLES")
            .await;
        // The agent crashes just before or after a commit. After a failover, every row must be updated exactly once.
        for crash in [CrashKind::Before, CrashKind::After] {
            harness.reset().await;
            let steps = harness.plan("UPDATE customers SET touched = touched + 1").await;
            harness.start_rollout(&steps);
            assert_eq!(
                harness.run_agent(&CrashPlan::at_statement("COMMIT", crash)).await,
                RunOutcome::Crashed
            );
            harness.begin_epoch();
            let outcome = harness.run_agent(&CrashPlan::none()).await;
            assert_eq!(
                outcome,
                RunOutcome::Settled(RolloutPhase::Done),
                "{}",
                harness.message()
            );
            assert!(
                harness
                    .query("SELECT id FROM public.customers WHERE touched <> 1")
                    .await
                    .is_empty()
            );
        }
        harness.reset().await;
        let steps = harness.plan(CHANGE).await;
        harness.start_rollout(&steps);
        let outcome = harness.run_agent(&CrashPlan::none()).await;
        assert_eq!(
            outcome,
            RunOutcome::Settled(RolloutPhase::Done),
            "{}",
            harness.message()
        );
        // Nothing outside `public` is published, and no records of the first rollout or of a batch position (`bound`)
        // remain.
        for query in [
            "SELECT tablename FROM pg_publication_tables WHERE schemaname <> 'public'",
            "SELECT step FROM pgctl.rollout_steps WHERE rollout = 'change-1' OR bound IS NOT NULL",
        ] {
            assert!(harness.query(query).await.is_empty(), "{query}");
        }
        // The records of schema versions can still be inserted, updated and deleted.
        let version = "INSERT INTO pgctl.versions (version, state, expansion) VALUES ('v', 'expanding', '{}'); \
            UPDATE pgctl.versions SET state = 'open' WHERE version = 'v'";
        harness.query(version).await;
        let deleted = harness.query("DELETE FROM pgctl.versions RETURNING state").await;
        assert_eq!(deleted.value::<String>().unwrap(), "open");
    });
}
