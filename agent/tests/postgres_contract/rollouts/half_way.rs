//! Tests steps that are interrupted midway by a server error, a cancellation or an abort.

use super::mortal::Fate;
use super::stage::{End, Stage};
use crate::bench::on_each_version;
use agent_core::cluster::{RolloutPhase, StepClass};
use futures::future::join;

const FAILED: End = End::Rests(RolloutPhase::Failed);
const ABORTED: End = End::Rests(RolloutPhase::Aborted);
const DONE: End = End::Rests(RolloutPhase::Done);

/// Selects the session that is running a rollout statement.
const WORKER: &str = "FROM pg_stat_activity WHERE application_name = 'pgctl-rollout' AND state = 'active'";

#[test]
fn a_backfill_never_changes_a_row_twice_nor_one_that_it_was_not_told_to() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        stage
            .ask(
                "SET ROLE app; CREATE TABLE days (day int, id int, PRIMARY KEY (day, id)); \
                 INSERT INTO days SELECT n % 2, n FROM generate_series(1, 1200) n; \
                 CREATE TABLE base (id int PRIMARY KEY, x int); CREATE TABLE heir (PRIMARY KEY (id)) INHERITS (base); \
                 INSERT INTO base SELECT n, 0 FROM generate_series(1, 10) n; INSERT INTO heir SELECT n, 0 FROM generate_series(11, 20) n",
            )
            .await;
        // The planner never produces such a step, but a trigger could change the key without its knowledge.
        let mut steps = stage.plan("UPDATE orders SET touched = 1").await;
        steps[0].class = StepClass::Backfill {
            table: "days".to_owned(),
            set: "day = day + 1".to_owned(),
            filter: String::new(),
        };
        stage.order(&steps);
        assert_eq!(stage.live(&Fate::none()).await, FAILED);
        assert!(
            stage.message().contains("changes the primary key"),
            "{}",
            stage.message()
        );
        assert_eq!(stage.visitor().one("SELECT sum(day) FROM days").await, "600");
        assert!(stage.order_undo(), "nothing was changed");
        assert_eq!(stage.live(&Fate::none()).await, ABORTED);

        let steps = stage.plan("UPDATE ONLY base SET x = 1").await;
        stage.order(&steps);
        assert_eq!(stage.live(&Fate::none()).await, DONE, "{}", stage.message());
        let changed = "SELECT string_agg(DISTINCT tableoid::regclass || ' ' || x, ', ') FROM base";
        assert_eq!(stage.visitor().one(changed).await, "base 1, heir 0");
    });
}

#[test]
fn a_backfill_that_fails_behind_its_first_batch_is_not_told_to_have_had_no_effect() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let steps = stage
            .plan("ALTER TABLE orders ADD COLUMN extra int; UPDATE orders SET touched = 1 + 0 / (id - 650)")
            .await;
        stage.order(&steps);
        assert_eq!(stage.live(&Fate::none()).await, FAILED);
        let changed = stage
            .visitor()
            .one("SELECT count(*) FROM orders WHERE touched = 1")
            .await;
        assert!(!stage.order_undo(), "the rows cannot be taken back");
        assert!(stage.visitor().abort(false));
        assert_eq!(stage.live(&Fate::none()).await, ABORTED);
        let message = stage.message();
        assert!(
            message.contains(&format!("{changed} rows updated by step 2")),
            "{message}"
        );
        assert!(message.contains("1 step still applied"), "{message}");
    });
}

#[test]
fn of_a_statement_that_the_rows_refuse_nothing_stays() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        stage
            .ask("INSERT INTO customers VALUES (1000, 'nobody', NULL, 'fine')")
            .await;
        stage.ask("ALTER TABLE parts ADD COLUMN note text").await;
        let with_note = stage.picture().await;
        stage.ask("ALTER TABLE parts DROP COLUMN note").await;
        let before = stage.picture().await;
        for statement in [
            "ALTER TABLE orders ADD CONSTRAINT small CHECK (amount < 490)",
            "ALTER TABLE orders ADD FOREIGN KEY (touched) REFERENCES customers",
            "ALTER TABLE customers ALTER mail SET NOT NULL",
            "ALTER TABLE customers ADD CONSTRAINT one UNIQUE (mood)",
        ] {
            let steps = stage
                .plan(&format!("ALTER TABLE parts ADD COLUMN note text; {statement}"))
                .await;
            assert!(steps.len() > 2, "{statement}");
            stage.order(&steps);
            assert_eq!(stage.live(&Fate::none()).await, FAILED, "{statement}");
            let after = stage.picture().await;
            assert!(stage.order_undo(), "{statement}: {}", stage.message());
            assert_eq!(stage.live(&Fate::none()).await, ABORTED, "{statement}");
            assert_eq!(stage.picture().await, before, "{statement}");
            assert_eq!(
                after, with_note,
                "{statement}: only the statement before it stays"
            );
        }
    });
}

#[test]
fn an_index_that_was_there_before_outlives_the_undo_of_a_change_that_asked_for_it() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let definition = stage
            .visitor()
            .one("SELECT pg_get_indexdef(to_regclass('orders_state'))")
            .await;
        let change = format!(
            "{definition}; CREATE INDEX orders_new ON orders (touched); ALTER TABLE orders ADD CHECK (id < 0)"
        );
        let steps = stage.plan(&change).await;
        stage.order(&steps);
        assert_eq!(stage.live(&Fate::none()).await, FAILED);
        assert!(stage.order_undo(), "{}", stage.message());
        assert_eq!(stage.live(&Fate::none()).await, ABORTED, "{}", stage.message());
        let there = "SELECT concat_ws(' ', to_regclass('orders_state'), to_regclass('orders_new'))";
        assert_eq!(stage.visitor().one(there).await, "orders_state");
    });
}

#[test]
fn what_can_only_be_brought_to_its_end_is_when_its_rollout_is_aborted() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        for (change, half_way, gone) in [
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
            for cancelled in [false, true] {
                stage.reset().await;
                let steps = stage.plan(change).await;
                stage.order(&steps);
                let visitor = stage.visitor();
                let read = "SELECT count(*) FROM orders; SELECT count(*) FROM parts";
                let program = visitor.program("report", read).await;
                let interferes = async {
                    visitor.until(half_way).await;
                    let pid = visitor.one(&format!("SELECT pid {WORKER}")).await;
                    if cancelled {
                        visitor.ask(&format!("SELECT pg_cancel_backend({pid})")).await;
                    } else {
                        assert!(visitor.abort(false));
                    }
                    visitor
                        .until(&format!(
                            "SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE pid = {pid})"
                        ))
                        .await;
                    program.rows("COMMIT").await.unwrap();
                };
                let (mut end, ()) = join(stage.live(&Fate::none()), interferes).await;
                if cancelled {
                    assert_eq!(end, FAILED, "{change}");
                    assert!(!stage.order_undo(), "the step cannot be undone");
                    assert!(stage.visitor().abort(false));
                    end = stage.live(&Fate::none()).await;
                }
                assert_eq!(end, ABORTED, "{change}: {}", stage.message());
                assert_eq!(
                    stage.visitor().one(gone).await,
                    "t",
                    "{change}, cancelled: {cancelled}"
                );
                assert!(
                    stage.message().contains("1 step still applied"),
                    "{}",
                    stage.message()
                );
            }
        }
    });
}

/// Reindexing a table also rebuilds the index of its TOAST table.
#[test]
fn what_a_broken_rebuild_has_left_is_removed_also_where_long_values_are() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let broken = "EXISTS (SELECT FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid WHERE NOT i.indisvalid \
                      AND c.relnamespace = 'pg_toast'::regnamespace)";
        let steps = stage.plan("REINDEX TABLE CONCURRENTLY orders").await;
        stage.order(&steps);
        let visitor = stage.visitor();
        let program = visitor
            .program("shop", "UPDATE orders SET touched = 1 WHERE id = 1")
            .await;
        let interferes = async {
            visitor.until(&format!("SELECT {broken}")).await;
            visitor
                .ask(&format!("SELECT pg_terminate_backend(pid) {WORKER}"))
                .await;
            program.rows("COMMIT").await.unwrap();
        };
        let (end, ()) = join(stage.live(&Fate::none()), interferes).await;
        assert_eq!(end, DONE, "{}", stage.message());
        let left = "SELECT string_agg(indexrelid::regclass::text, ', ') FROM pg_index WHERE NOT indisvalid";
        assert_eq!(stage.visitor().one(left).await, "");
    });
}

#[test]
fn an_index_of_a_partition_that_was_dropped_meanwhile_is_not_missed() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        for (gone_is_fine, expected) in [(true, DONE), (false, FAILED)] {
            let mut steps = stage.plan("CREATE INDEX CONCURRENTLY i ON parts_1 (x)").await;
            if let StepClass::CreateIndex { table, if_exists, .. } = &mut steps[0].class {
                *table = "parts_of_yesterday".to_owned();
                *if_exists = gone_is_fine;
            }
            steps[0].sql = vec!["CREATE INDEX CONCURRENTLY i ON parts_of_yesterday (x)".to_owned()];
            stage.order(&steps);
            assert_eq!(stage.live(&Fate::none()).await, expected, "{}", stage.message());
        }
    });
}
