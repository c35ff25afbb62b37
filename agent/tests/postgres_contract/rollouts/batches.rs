//! Tests that a backfill vacuums its table, and releases its row locks when a batch takes unexpectedly long.

use super::crashing_agent::CrashPlan;
use super::fixture::{RolloutHarness, RunOutcome};
use crate::fixture::on_each_version;
use agent_core::cluster::{CancelFilter, RolloutLimits, RolloutPhase, StepClass};

const DONE: RunOutcome = RunOutcome::Settled(RolloutPhase::Done);

/// Creates the table `big` and starts a backfill of the rows that match `filter`. Autovacuum is enabled but never
/// reaches its threshold, so only the backfill can vacuum the table.
async fn start_backfill(harness: &mut RolloutHarness, rows: u32, filter: &str) {
    harness.reset().await;
    let setup = format!(
        "SET ROLE app; CREATE TABLE big (id int PRIMARY KEY, touched int NOT NULL DEFAULT 0) \
           WITH (autovacuum_vacuum_threshold = 10000000, autovacuum_vacuum_insert_threshold = -1); \
         INSERT INTO big SELECT generate_series(1, {rows}); ANALYZE big"
    );
    harness.query(&setup).await;
    let mut steps = harness.plan("UPDATE big SET touched = touched + 1").await;
    steps[0].class = StepClass::Backfill {
        table: "big".to_owned(),
        set: "touched = touched + 1".to_owned(),
        filter: filter.to_owned(),
    };
    harness.start_rollout_with(&steps, RolloutLimits::default(), CancelFilter::default());
}

#[test]
fn backfill_vacuums_instead_of_waiting_for_autovacuum() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        start_backfill(&mut harness, 160_000, "").await;
        let others = harness.observer();
        others.query("DELETE FROM big WHERE id > 1000").await;
        others
            .until("SELECT pg_stat_get_dead_tuples('big'::regclass) > 150000")
            .await;
        assert_eq!(
            harness.run_agent(&CrashPlan::none()).await,
            DONE,
            "{}",
            harness.message()
        );
        others
            .until("SELECT pg_stat_get_vacuum_count('big'::regclass) > 0")
            .await;
        assert_eq!(
            others
                .query_value::<u64>("SELECT count(*) FROM big WHERE touched = 1")
                .await,
            1000
        );
    });
}

#[test]
fn backfill_holds_no_row_while_it_waits_for_a_locked_one() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        start_backfill(&mut harness, 1000, "").await;
        let others = harness.observer();
        let blocker = others
            .open_transaction("report", "SELECT FROM big WHERE id = 404 FOR UPDATE")
            .await;
        let release = async {
            others
                .until("SELECT count(*) = 403 FROM big WHERE touched = 1")
                .await;
            others
                .query("SELECT FROM big WHERE id < 404 FOR UPDATE NOWAIT")
                .await;
            blocker.rows("COMMIT").await.unwrap();
        };
        let no_crash = CrashPlan::none();
        let (outcome, ()) = tokio::join!(harness.run_agent(&no_crash), release);
        assert_eq!(outcome, DONE, "{}", harness.message());
        assert_eq!(
            others
                .query_value::<u64>("SELECT count(*) FROM big WHERE touched = 1")
                .await,
            1000
        );
    });
}

/// Batches grow while the filter rejects every row. The first one that reaches the expensive rows must not update all
/// of them in one transaction.
#[test]
fn backfill_shrinks_a_batch_that_reaches_expensive_rows() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        let filter = "CASE WHEN id > 20000 THEN pg_sleep(0.001) IS NOT NULL END";
        start_backfill(&mut harness, 21_200, filter).await;
        assert_eq!(
            harness.run_agent(&CrashPlan::none()).await,
            DONE,
            "{}",
            harness.message()
        );
        let batches = "SELECT sum(n) || ' ' || (max(n) <= 500) \
             FROM (SELECT count(*) AS n FROM big WHERE touched = 1 GROUP BY xmin::text) batches";
        assert_eq!(
            harness.observer().query_value::<String>(batches).await,
            "1200 true"
        );
    });
}
