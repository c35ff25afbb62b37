//! Tests steps of a rollout (a schema change that pgctl executes in steps) that are interrupted midway by a server
//! error, a cancellation or an abort.
//!
//! A backfill is an `UPDATE` that runs in batches. A failed rollout waits for an operator: `request_undo` aborts it and
//! reverts its steps, while `abort(false)` aborts it and keeps them. `run_agent` executes the rollout until it ends or
//! fails.

use super::crashing_agent::CrashPlan;
use super::fixture::{RolloutHarness, RunOutcome};
use crate::fixture::on_each_version;
use agent_core::cluster::{RolloutPhase, StepClass};
use futures::future::join;

const FAILED: RunOutcome = RunOutcome::Settled(RolloutPhase::Failed);
const ABORTED: RunOutcome = RunOutcome::Settled(RolloutPhase::Aborted);
const DONE: RunOutcome = RunOutcome::Settled(RolloutPhase::Done);

/// The end of a query that selects the session that is running a rollout statement.
const WORKER: &str = "FROM pg_stat_activity WHERE application_name = 'pgctl-rollout' AND state = 'active'";

#[test]
fn backfill_updates_only_selected_rows_once() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        harness
            .query(
                "SET ROLE app; CREATE TABLE days (day int, id int, PRIMARY KEY (day, id)); \
                 INSERT INTO days SELECT n % 2, n FROM generate_series(1, 1200) n; \
                 CREATE TABLE base (id int PRIMARY KEY, x int); CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (base); \
                 INSERT INTO base SELECT n, 0 FROM generate_series(1, 10) n; INSERT INTO heir SELECT n, 0 FROM generate_series(11, 20) n",
            )
            .await;
        // A backfill that changes the primary key must fail without changing a row. The planner never produces such a
        // step, but a trigger could change the key without its knowledge.
        let mut steps = harness.plan("UPDATE orders SET touched = 1").await;
        steps[0].class = StepClass::Backfill {
            table: "days".to_owned(),
            set: "day = day + 1".to_owned(),
            filter: String::new(),
        };
        harness.start_rollout(&steps);
        assert_eq!(harness.run_agent(&CrashPlan::none()).await, FAILED);
        assert!(
            harness.message().contains("changes the primary key"),
            "{}",
            harness.message()
        );
        assert_eq!(
            harness
                .observer()
                .query_value::<u64>("SELECT sum(day) FROM days")
                .await,
            600
        );
        assert!(
            harness.request_undo(),
            "undo must be accepted, because no row was changed"
        );
        assert_eq!(harness.run_agent(&CrashPlan::none()).await, ABORTED);

        // `ONLY` must keep the backfill away from the child table.
        let steps = harness.plan("UPDATE ONLY base SET x = 1").await;
        harness.start_rollout(&steps);
        assert_eq!(
            harness.run_agent(&CrashPlan::none()).await,
            DONE,
            "{}",
            harness.message()
        );
        let changed = "SELECT string_agg(DISTINCT tableoid::regclass || ' ' || x, ', ') FROM base";
        assert_eq!(
            harness.observer().query_value::<String>(changed).await,
            "base 1, heir 0"
        );
    });
}

#[test]
fn failed_backfill_reports_partial_effect() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let steps = harness
            // The update divides by zero at order 650, after earlier batches have been committed.
            .plan("ALTER TABLE orders ADD COLUMN extra int; UPDATE orders SET touched = 1 + 0 / (id - 650)")
            .await;
        harness.start_rollout(&steps);
        assert_eq!(harness.run_agent(&CrashPlan::none()).await, FAILED);
        let changed = harness
            .observer()
            .query_value::<u64>("SELECT count(*) FROM orders WHERE touched = 1")
            .await;
        assert!(
            !harness.request_undo(),
            "undo must be refused, because updated rows cannot be reverted"
        );
        assert!(harness.observer().abort(false));
        assert_eq!(harness.run_agent(&CrashPlan::none()).await, ABORTED);
        let message = harness.message();
        assert!(
            message.contains(&format!("{changed} rows updated by step 2")),
            "{message}"
        );
        assert!(message.contains("1 step still applied"), "{message}");
    });
}

#[test]
fn failed_constraint_leaves_nothing_behind() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        harness
            .query("INSERT INTO customers VALUES (1000, 'nobody', NULL, 'fine')")
            .await;
        harness.query("ALTER TABLE parts ADD COLUMN note text").await;
        let with_note = harness.snapshot().await;
        harness.query("ALTER TABLE parts DROP COLUMN note").await;
        let before = harness.snapshot().await;
        // Existing rows violate each of these constraints.
        for statement in [
            "ALTER TABLE orders ADD CONSTRAINT small CHECK (amount < 490)",
            "ALTER TABLE orders ADD FOREIGN KEY (touched) REFERENCES customers",
            "ALTER TABLE customers ALTER mail SET NOT NULL",
            "ALTER TABLE customers ADD CONSTRAINT one UNIQUE (mood)",
        ] {
            let steps = harness
                .plan(&format!("ALTER TABLE parts ADD COLUMN note text; {statement}"))
                .await;
            assert!(steps.len() > 2, "{statement}");
            harness.start_rollout(&steps);
            assert_eq!(harness.run_agent(&CrashPlan::none()).await, FAILED, "{statement}");
            let after = harness.snapshot().await;
            assert!(harness.request_undo(), "{statement}: {}", harness.message());
            assert_eq!(
                harness.run_agent(&CrashPlan::none()).await,
                ABORTED,
                "{statement}"
            );
            assert_eq!(harness.snapshot().await, before, "{statement}");
            assert_eq!(
                after, with_note,
                "{statement}: only the preceding statement may remain applied"
            );
        }
    });
}

#[test]
fn undo_keeps_preexisting_index() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let definition = harness
            .observer()
            .query_value::<String>("SELECT pg_get_indexdef(to_regclass('orders_state'))")
            .await;
        // The first index exists already, the second is new, and the constraint fails. Undo must drop only the second.
        let change = format!(
            "{definition}; CREATE INDEX orders_new ON orders (touched); ALTER TABLE orders ADD CHECK (id < 0)"
        );
        let steps = harness.plan(&change).await;
        harness.start_rollout(&steps);
        assert_eq!(harness.run_agent(&CrashPlan::none()).await, FAILED);
        assert!(harness.request_undo(), "{}", harness.message());
        assert_eq!(
            harness.run_agent(&CrashPlan::none()).await,
            ABORTED,
            "{}",
            harness.message()
        );
        let existing = "SELECT concat_ws(' ', to_regclass('orders_state'), to_regclass('orders_new'))";
        assert_eq!(
            harness.observer().query_value::<String>(existing).await,
            "orders_state"
        );
    });
}

#[test]
fn abort_completes_irreversible_step() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        // Each case has a change that cannot be undone, a query that is true once it is half done, and one that is true
        // once it is complete. An abort must complete the change instead of leaving it half done.
        for (change, is_half_done, is_finished) in [
            (
                "DROP INDEX CONCURRENTLY orders_state",
                "SELECT NOT indisvalid FROM pg_index WHERE indexrelid = to_regclass('orders_state')",
                "SELECT to_regclass('orders_state') IS NULL",
            ),
            (
                "ALTER TABLE parts DETACH PARTITION parts_2 CONCURRENTLY",
                "SELECT inhdetachpending FROM pg_inherits WHERE inhrelid = to_regclass('parts_2')",
                "SELECT NOT EXISTS (SELECT FROM pg_inherits WHERE inhrelid = to_regclass('parts_2'))",
            ),
        ] {
            // Either an operator aborts the rollout, or the statement is canceled and the operator aborts the failed
            // rollout.
            for canceled in [false, true] {
                harness.reset().await;
                let steps = harness.plan(change).await;
                harness.start_rollout(&steps);
                let observer = harness.observer();
                // An open transaction that has read both tables holds the statement up halfway. Interrupt the
                // statement there, wait until its session is gone, and only then end that transaction.
                let read = "SELECT count(*) FROM orders; SELECT count(*) FROM parts";
                let client = observer.open_transaction("report", read).await;
                let interference = async {
                    observer.until(is_half_done).await;
                    let pid = observer
                        .query_value::<i32>(&format!(
                            "SELECT pid {WORKER} AND backend_type = 'client backend'"
                        ))
                        .await;
                    if canceled {
                        observer.query(&format!("SELECT pg_cancel_backend({pid})")).await;
                    } else {
                        assert!(observer.abort(false));
                    }
                    observer
                        .until(&format!(
                            "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = {pid})"
                        ))
                        .await;
                    client.rows("COMMIT").await.unwrap();
                };
                let (mut outcome, ()) = join(harness.run_agent(&CrashPlan::none()), interference).await;
                if canceled {
                    assert_eq!(outcome, FAILED, "{change}");
                    assert!(!harness.request_undo(), "the step cannot be undone");
                    assert!(harness.observer().abort(false));
                    outcome = harness.run_agent(&CrashPlan::none()).await;
                }
                assert_eq!(outcome, ABORTED, "{change}: {}", harness.message());
                assert!(
                    harness.observer().query_value::<bool>(is_finished).await,
                    "{change}, canceled: {canceled}"
                );
                assert!(
                    harness.message().contains("1 step still applied"),
                    "{}",
                    harness.message()
                );
            }
        }
    });
}

/// Reindexing a table also rebuilds the index of its TOAST table.
#[test]
fn interrupted_reindex_cleans_up_toast_indexes() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let has_invalid_toast_index = "EXISTS (SELECT FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid WHERE NOT i.indisvalid \
                      AND c.relnamespace = 'pg_toast'::regnamespace)";
        let steps = harness.plan("REINDEX TABLE CONCURRENTLY orders").await;
        harness.start_rollout(&steps);
        let observer = harness.observer();
        // An open write transaction holds the reindex up. Terminate its session once an invalid TOAST index exists.
        // The rollout must retry, and leave no invalid index behind.
        let client = observer
            .open_transaction("shop", "UPDATE orders SET touched = 1 WHERE id = 1")
            .await;
        let interference = async {
            observer.until(&format!("SELECT {has_invalid_toast_index}")).await;
            observer
                .query(&format!("SELECT pg_terminate_backend(pid) {WORKER}"))
                .await;
            client.rows("COMMIT").await.unwrap();
        };
        let (outcome, ()) = join(harness.run_agent(&CrashPlan::none()), interference).await;
        assert_eq!(outcome, DONE, "{}", harness.message());
        let invalid_indexes =
            "SELECT string_agg(indexrelid::regclass::text, ', ') FROM pg_index WHERE NOT indisvalid";
        let invalid_indexes: Option<String> = harness.observer().query_value(invalid_indexes).await;
        assert_eq!(invalid_indexes, None);
    });
}

#[test]
fn tolerates_index_on_dropped_partition() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        // Point the step at a partition that does not exist. It must succeed only if its `if_exists` is set.
        for (tolerate_missing, expected) in [(true, DONE), (false, FAILED)] {
            let mut steps = harness.plan("CREATE INDEX CONCURRENTLY i ON parts_1 (x)").await;
            if let StepClass::CreateIndex { table, if_exists, .. } = &mut steps[0].class {
                *table = "parts_of_yesterday".to_owned();
                *if_exists = tolerate_missing;
            }
            steps[0].sql = vec!["CREATE INDEX CONCURRENTLY i ON parts_of_yesterday (x)".to_owned()];
            harness.start_rollout(&steps);
            assert_eq!(
                harness.run_agent(&CrashPlan::none()).await,
                expected,
                "{}",
                harness.message()
            );
        }
    });
}
