//! Tests `pgctl ddl expand` on partitioned tables, including partitions that are created while it runs. The old
//! application uses the table `parts`, and the new one the view `app_v2.parts`. `pgctl_new_amount` is the added column
//! that stores `amount` in its new type.
//!
//! `fixture.contraction(keep, seconds)` plans the removal of one version. `Keep::New` makes the change permanent, and
//! `Keep::Old` rolls it back. `seconds` is how long the removed version must have been unused, or `None` to skip that
//! check.

use super::super::on_each_version;
use super::{Fixture, error_message, query_value};
use ddl::expand::Keep;
use ddl::plan::{Class, Step};

/// Includes a subpartitioned partition and one with a different column order.
const SETUP: &str = "
CREATE TABLE parts (day int NOT NULL, id int NOT NULL, amount numeric(12,2) NOT NULL DEFAULT 0, note text,
    PRIMARY KEY (day, id), CONSTRAINT positive CHECK (amount >= 0)) PARTITION BY LIST (day);
CREATE TABLE parts_1 PARTITION OF parts FOR VALUES IN (1);
CREATE TABLE parts_2 PARTITION OF parts FOR VALUES IN (2) PARTITION BY RANGE (id);
CREATE TABLE parts_2_low PARTITION OF parts_2 FOR VALUES FROM (0) TO (100);
CREATE TABLE parts_2_high PARTITION OF parts_2 FOR VALUES FROM (100) TO (100000);
CREATE TABLE parts_3 (gone int, note text, amount numeric(12,2) NOT NULL DEFAULT 0, id int NOT NULL, day int NOT NULL,
    CONSTRAINT positive CHECK (amount >= 0));
ALTER TABLE parts_3 DROP COLUMN gone;
ALTER TABLE parts ATTACH PARTITION parts_3 FOR VALUES IN (3);
CREATE INDEX parts_amount ON parts (amount) WHERE amount > 10;
CREATE UNIQUE INDEX parts_unique ON parts (day, id, amount);
INSERT INTO parts SELECT 1 + n % 3, n, n + 0.25, 'n' || n FROM generate_series(1, 300) n;
GRANT SELECT, INSERT, UPDATE ON parts TO program;
";

/// The new type is less precise than the old one.
const CHANGE: &str = "
-- pgctl:down amount = amount::numeric
ALTER TABLE parts ALTER COLUMN amount TYPE int USING round(amount)::int, ALTER COLUMN amount SET DEFAULT 0;
ALTER TABLE parts RENAME COLUMN note TO remark;
";

/// Returns the day, the old amount and the new amount of the row `id`, separated by spaces.
async fn row(fixture: &Fixture, id: u32) -> String {
    let sql = format!("SELECT format('%s %s %s', day, amount, pgctl_new_amount) FROM parts WHERE id = {id}");
    fixture.query_value(&sql).await
}

#[test]
fn expands_partitioned_table_with_row_movement() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        // Record the indexes for the final comparison, and expand.
        let index_snapshot_sql = "SELECT string_agg(format('%s %s %s', c.relname, i.indisvalid, pg_get_indexdef(c.oid) LIKE '%ONLY%'), ', ' \
                       ORDER BY c.relname) FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid WHERE i.indrelid IN \
                       (SELECT relid FROM pg_partition_tree('parts'))";
        let indexes_before = fixture.query_value(index_snapshot_sql).await;
        let plan = fixture.plan(CHANGE).await;
        fixture
            .run(&plan)
            .await
            .unwrap_or_else(|error| panic!("{}", error_message(&error)));
        let invalid_index_count_sql = "SELECT count(*) FROM pg_index WHERE NOT indisvalid";
        assert_eq!(fixture.query_value(invalid_index_count_sql).await, "0");

        // Both versions update rows and move them between partitions, with values that only the old type can represent.
        let app = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        app.batch_execute("SET ROLE program")
            .await
            .expect("SET ROLE should succeed");
        // Each case has a row's ID, a statement, and the row's day, old amount and new amount afterward.
        for (id, sql, expected) in [
            (3, "UPDATE parts SET amount = 5.4 WHERE id = 3", "1 5.40 5"),
            (3, "UPDATE parts SET day = 3 WHERE id = 3", "3 5.40 5"),
            (
                3,
                "UPDATE parts SET day = 2, amount = 6.6 WHERE id = 3",
                "2 6.60 7",
            ),
            (3, "UPDATE app_v2.parts SET day = 1 WHERE id = 3", "1 6.60 7"),
            (
                3,
                "UPDATE app_v2.parts SET day = 3, amount = 9 WHERE id = 3",
                "3 9.00 9",
            ),
            (
                900,
                "INSERT INTO app_v2.parts (day, id, amount) VALUES (2, 900, 8)",
                "2 8.00 8",
            ),
            (
                901,
                "INSERT INTO parts (day, id, amount) VALUES (2, 901, 8.3)",
                "2 8.30 8",
            ),
            (
                902,
                "INSERT INTO app_v2.parts (day, id) VALUES (3, 902)",
                "3 0.00 0",
            ),
        ] {
            app.batch_execute(sql)
                .await
                .unwrap_or_else(|error| panic!("{sql}: {}", error_message(&error)));
            assert_eq!(row(&fixture, id).await, expected, "{sql}");
        }
        // A partition created after the expansion, written to directly and in replica mode, like a subscription.
        fixture
            .worker
            .batch_execute("CREATE TABLE parts_4 PARTITION OF parts FOR VALUES IN (4)")
            .await
            .expect("the partition should be created");
        fixture
            .admin
            .batch_execute(
                "SET session_replication_role = replica; INSERT INTO parts_4 (day, id, amount) VALUES (4, 903, 1.7); \
                 INSERT INTO parts_1 (day, id, amount) VALUES (1, 904, 1.7); RESET session_replication_role",
            )
            .await
            .expect("the rows should be inserted");
        assert_eq!(row(&fixture, 903).await, "4 1.70 2");
        assert_eq!(row(&fixture, 904).await, "1 1.70 2");
        let mismatch_count_sql =
            "SELECT count(*) FROM parts WHERE pgctl_new_amount IS DISTINCT FROM round(amount)";
        assert_eq!(
            fixture.query_value(mismatch_count_sql).await,
            "0",
            "the versions differ"
        );

        // A reader that names a partition directly also counts as usage.
        let premature_contraction = fixture
            .contraction(Keep::New, Some(1))
            .await
            .expect("the steps should be planned");
        // Let the writes above grow older than the required second, so that only the reader counts as usage.
        tokio::time::sleep(std::time::Duration::from_millis(2_500)).await;
        let reader = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        reader
            .batch_execute("BEGIN; SELECT count(*) FROM parts_2_low")
            .await
            .expect("the reading transaction should start");
        let refused = fixture
            .run(&premature_contraction)
            .await
            .expect_err("contraction should fail while the removed version is in use");
        assert!(
            error_message(&refused).contains("parts_2_low"),
            "{}",
            error_message(&refused)
        );
        reader
            .batch_execute("COMMIT")
            .await
            .expect("the reading transaction should commit");

        // Now contract for real, without the usage check.
        let contraction = fixture
            .contraction(Keep::New, None)
            .await
            .expect("the steps should be planned");
        fixture
            .run(&contraction)
            .await
            .unwrap_or_else(|error| panic!("{}", error_message(&error)));

        // After the contraction, every partition has only the new columns, and no helper trigger or index remains.
        // Of the 300 original rows, all but row 3 are unchanged. The constraint exists on the table and on its 6
        // partitions.
        // The queries check the columns, triggers, rows, CHECK constraint and temporary index names, in this order.
        for (sql, expected) in [
            (
                "SELECT string_agg(DISTINCT format('%s %s %s', attname, format_type(atttypid, atttypmod), attnotnull), ', ') \
                 FROM pg_attribute WHERE attrelid IN (SELECT relid FROM pg_partition_tree('parts')) AND attnum > 0 \
                 AND NOT attisdropped",
                "amount integer t, day integer t, id integer t, remark text f",
            ),
            ("SELECT count(*) FROM pg_trigger WHERE NOT tgisinternal", "0"),
            (
                "SELECT count(*) FROM parts WHERE remark = 'n' || id AND amount = round(id + 0.25)",
                "299",
            ),
            (
                "SELECT count(*) FROM pg_constraint WHERE conname = 'positive' AND convalidated AND conrelid <> 0",
                "7",
            ),
            (
                "SELECT count(*) FROM pg_class WHERE relname LIKE 'pgctl_new%' OR relname LIKE '%pgctl_new%'",
                "0",
            ),
        ] {
            assert_eq!(fixture.query_value(sql).await, expected, "{sql}");
        }
        fixture
            .admin
            .batch_execute("DROP TABLE parts_4")
            .await
            .expect("the partition should be dropped");
        assert_eq!(
            fixture.query_value(index_snapshot_sql).await,
            indexes_before,
            "the indexes must match those before the expansion"
        );
        let amount = query_value(&app, "SELECT amount FROM app_v2.parts WHERE id = 900").await;
        assert_eq!(amount, "8", "the views must remain after the contraction");
    });
}

#[test]
fn abort_after_any_step_restores_partitioned_table() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        let (schema, step_count) = (fixture.schema().await, fixture.plan(CHANGE).await.len());
        // Run each possible prefix of the plan on a fresh schema, then undo it.
        for steps_run in 0..=step_count {
            let fixture = Fixture::new(&server, SETUP).await;
            let plan = fixture.plan(CHANGE).await;
            fixture
                .run(&plan[..steps_run])
                .await
                .unwrap_or_else(|error| panic!("{}", error_message(&error)));
            fixture
                .undo(&plan[..steps_run])
                .await
                .unwrap_or_else(|error| panic!("after step {steps_run}: {}", error_message(&error)));
            assert_eq!(fixture.schema().await, schema, "after {steps_run} steps");
        }
        fixture
            .run(&fixture.plan(CHANGE).await)
            .await
            .expect("the new version should open");
        // An index that is local to a partition blocks the contraction, but not the rollback.
        fixture
            .worker
            .batch_execute("CREATE INDEX own ON parts_1 (amount)")
            .await
            .expect("the index should be created");
        let refused = fixture
            .contraction(Keep::New, None)
            .await
            .expect_err("contraction should be rejected because it would drop the index");
        assert!(refused.join(" ").contains("the index own"), "{refused:?}");
        let rollback = fixture
            .contraction(Keep::Old, Some(1))
            .await
            .expect("the rollback should be planned");
        fixture
            .run(&rollback)
            .await
            .unwrap_or_else(|error| panic!("{}", error_message(&error)));
        fixture
            .worker
            .batch_execute("DROP INDEX own")
            .await
            .expect("the index should be dropped");
        assert_eq!(fixture.schema().await, schema, "the schema after the rollback");
    });
}

/// Runs steps as a rollout does, skipping index builds on partitions that no longer exist.
async fn run_skipping_missing_partitions(fixture: &Fixture, steps: &[Step]) {
    for step in steps {
        if let Class::CreateIndex {
            table,
            if_exists: true,
            ..
        } = &step.class
            && fixture
                .query_value(&format!("SELECT to_regclass('{table}') IS NULL"))
                .await
                == "t"
        {
            continue;
        }
        fixture
            .step(step)
            .await
            .unwrap_or_else(|error| panic!("{step:?}: {}", error_message(&error)));
    }
}

#[test]
fn partition_changes_during_expansion_leave_indexes_valid() {
    on_each_version(async |server| {
        // A partition that is created between planning and the first change to the table stops the expansion.
        let create_partition = "CREATE TABLE parts_4 PARTITION OF parts FOR VALUES IN (4)";
        let fixture = Fixture::new(&server, SETUP).await;
        let plan = fixture.plan(CHANGE).await;
        fixture
            .worker
            .batch_execute(create_partition)
            .await
            .expect("the partition should be created");
        fixture
            .step(&plan[0])
            .await
            .expect("the version should be registered");
        let refused = fixture
            .step(&plan[1])
            .await
            .expect_err("the step should fail because the partitions changed after planning");
        assert!(
            error_message(&refused).contains("expand again"),
            "{}",
            error_message(&refused)
        );

        let fixture = Fixture::new(&server, SETUP).await;
        let plan = fixture.plan(CHANGE).await;
        // Partitions that are created, dropped or detached after the new columns exist do not stop it. The first three
        // steps register the version, add the new columns and fill them. The index builds follow.
        run_skipping_missing_partitions(&fixture, &plan[..3]).await;
        fixture
            .worker
            .batch_execute(create_partition)
            .await
            .expect("the partition should be created");
        fixture
            .worker
            .batch_execute("DROP TABLE parts_1; ALTER TABLE parts_2 DETACH PARTITION parts_2_low")
            .await
            .expect("the partitions should be dropped and detached");
        run_skipping_missing_partitions(&fixture, &plan[3..]).await;
        assert_eq!(
            fixture
                .query_value("SELECT count(*) FROM pg_index WHERE NOT indisvalid")
                .await,
            "0"
        );
        let contraction = fixture
            .contraction(Keep::New, None)
            .await
            .expect("the steps should be planned");
        fixture
            .run(&contraction)
            .await
            .unwrap_or_else(|error| panic!("{}", error_message(&error)));

        // If a partitioned index is incomplete for any other reason, the version must not open.
        let fixture = Fixture::new(&server, SETUP).await;
        let plan = fixture.plan(CHANGE).await;
        let skipped = plan
            .iter()
            .position(|step| matches!(step.class, Class::CreateIndex { .. }))
            .expect("the plan should contain an index build");
        let mut refused = None;
        for (number, step) in plan.iter().enumerate().filter(|(number, _)| *number != skipped) {
            if let Err(error) = fixture.step(step).await {
                refused = Some((number, error_message(&error)));
                break;
            }
        }
        let (number, why) = refused.expect("the version should not open with an incomplete index");
        assert!(number > skipped && why.contains("janitor"), "{why}");
    });
}
