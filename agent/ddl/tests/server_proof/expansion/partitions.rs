//! Tests expansion of partitioned tables, including partitions that are created during the rollout.

use super::super::on_each_version;
use super::{Stage, one, said};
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

async fn row(stage: &Stage, id: u32) -> String {
    let sql = format!("SELECT format('%s %s %s', day, amount, pgctl_new_amount) FROM parts WHERE id = {id}");
    stage.one(&sql).await
}

#[test]
fn a_partitioned_table_is_changed_with_its_partitions_and_rows_move_between_them() {
    on_each_version(async |server| {
        let stage = Stage::set(&server, SETUP).await;
        let indexes = "SELECT string_agg(format('%s %s %s', c.relname, i.indisvalid, pg_get_indexdef(c.oid) LIKE '%ONLY%'), ', ' \
                       ORDER BY c.relname) FROM pg_index i JOIN pg_class c ON c.oid = i.indexrelid WHERE i.indrelid IN \
                       (SELECT relid FROM pg_partition_tree('parts'))";
        let before = stage.one(indexes).await;
        let plan = stage.plan(CHANGE).await;
        stage
            .run(&plan)
            .await
            .unwrap_or_else(|error| panic!("{}", said(&error)));
        let invalid = "SELECT count(*) FROM pg_index WHERE NOT indisvalid";
        assert_eq!(stage.one(invalid).await, "0");

        // Both versions update rows and move them between partitions, with values that only the old type can represent.
        let program = server.connect().await.expect("a connection");
        program.batch_execute("SET ROLE program").await.expect("a role");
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
            program
                .batch_execute(sql)
                .await
                .unwrap_or_else(|error| panic!("{sql}: {}", said(&error)));
            assert_eq!(row(&stage, id).await, expected, "{sql}");
        }
        // A partition created after the expansion, written to directly and in replica mode, like a subscription.
        stage
            .worker
            .batch_execute("CREATE TABLE parts_4 PARTITION OF parts FOR VALUES IN (4)")
            .await
            .expect("a partition");
        stage
            .admin
            .batch_execute(
                "SET session_replication_role = replica; INSERT INTO parts_4 (day, id, amount) VALUES (4, 903, 1.7); \
                 INSERT INTO parts_1 (day, id, amount) VALUES (1, 904, 1.7); RESET session_replication_role",
            )
            .await
            .expect("rows");
        assert_eq!(row(&stage, 903).await, "4 1.70 2");
        assert_eq!(row(&stage, 904).await, "1 1.70 2");
        let differ = "SELECT count(*) FROM parts WHERE pgctl_new_amount IS DISTINCT FROM round(amount)";
        assert_eq!(stage.one(differ).await, "0", "the versions differ");

        // A reader that names a partition directly also counts as usage.
        let early = stage.contraction(Keep::New, Some(1)).await.expect("steps");
        tokio::time::sleep(std::time::Duration::from_millis(2_500)).await;
        let reader = server.connect().await.expect("a connection");
        reader
            .batch_execute("BEGIN; SELECT count(*) FROM parts_2_low")
            .await
            .expect("a reader");
        let refused = stage.run(&early).await.expect_err("it is in use");
        assert!(said(&refused).contains("parts_2_low"), "{}", said(&refused));
        reader.batch_execute("COMMIT").await.expect("a reader");

        let contraction = stage.contraction(Keep::New, None).await.expect("steps");
        stage
            .run(&contraction)
            .await
            .unwrap_or_else(|error| panic!("{}", said(&error)));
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
            assert_eq!(stage.one(sql).await, expected, "{sql}");
        }
        stage
            .admin
            .batch_execute("DROP TABLE parts_4")
            .await
            .expect("it goes");
        assert_eq!(stage.one(indexes).await, before, "the indexes");
        let seen = one(&program, "SELECT amount FROM app_v2.parts WHERE id = 900").await;
        assert_eq!(seen, "8", "the views are still there");
    });
}

#[test]
fn a_version_of_a_partitioned_table_that_is_aborted_behind_any_step_leaves_nothing() {
    on_each_version(async |server| {
        let stage = Stage::set(&server, SETUP).await;
        let (schema, count) = (stage.schema().await, stage.plan(CHANGE).await.len());
        for done in 0..=count {
            let stage = Stage::set(&server, SETUP).await;
            let plan = stage.plan(CHANGE).await;
            stage
                .run(&plan[..done])
                .await
                .unwrap_or_else(|error| panic!("{}", said(&error)));
            stage
                .undo(&plan[..done])
                .await
                .unwrap_or_else(|error| panic!("after step {done}: {}", said(&error)));
            assert_eq!(stage.schema().await, schema, "after {done} steps");
        }
        stage.run(&stage.plan(CHANGE).await).await.expect("it opens");
        stage
            .worker
            .batch_execute("CREATE INDEX own ON parts_1 (amount)")
            .await
            .expect("an index");
        let refused = stage
            .contraction(Keep::New, None)
            .await
            .expect_err("the index would be lost");
        assert!(refused.join(" ").contains("the index own"), "{refused:?}");
        let back = stage.contraction(Keep::Old, Some(1)).await.expect("rollback steps");
        stage
            .run(&back)
            .await
            .unwrap_or_else(|error| panic!("{}", said(&error)));
        stage
            .worker
            .batch_execute("DROP INDEX own")
            .await
            .expect("it goes");
        assert_eq!(stage.schema().await, schema, "the schema after the rollback");
    });
}

/// Runs steps as a rollout does, skipping index builds on partitions that no longer exist.
async fn run_what_is_there(stage: &Stage, steps: &[Step]) {
    for step in steps {
        if let Class::CreateIndex {
            table,
            if_exists: true,
            ..
        } = &step.class
            && stage.one(&format!("SELECT to_regclass('{table}') IS NULL")).await == "t"
        {
            continue;
        }
        stage
            .step(step)
            .await
            .unwrap_or_else(|error| panic!("{step:?}: {}", said(&error)));
    }
}

#[test]
fn partitions_that_come_and_go_while_a_version_is_being_opened_leave_no_index_without_a_part() {
    on_each_version(async |server| {
        let made = "CREATE TABLE parts_4 PARTITION OF parts FOR VALUES IN (4)";
        let stage = Stage::set(&server, SETUP).await;
        let plan = stage.plan(CHANGE).await;
        stage.worker.batch_execute(made).await.expect("a partition");
        stage.step(&plan[0]).await.expect("the version is known");
        let refused = stage.step(&plan[1]).await.expect_err("it is not as planned");
        assert!(said(&refused).contains("expand again"), "{}", said(&refused));

        let stage = Stage::set(&server, SETUP).await;
        let plan = stage.plan(CHANGE).await;
        run_what_is_there(&stage, &plan[..3]).await;
        stage.worker.batch_execute(made).await.expect("a partition");
        stage
            .worker
            .batch_execute("DROP TABLE parts_1; ALTER TABLE parts_2 DETACH PARTITION parts_2_low")
            .await
            .expect("they go");
        run_what_is_there(&stage, &plan[3..]).await;
        assert_eq!(
            stage
                .one("SELECT count(*) FROM pg_index WHERE NOT indisvalid")
                .await,
            "0"
        );
        let contraction = stage.contraction(Keep::New, None).await.expect("steps");
        stage
            .run(&contraction)
            .await
            .unwrap_or_else(|error| panic!("{}", said(&error)));

        // If a partitioned index is incomplete for any other reason, the version must not open.
        let stage = Stage::set(&server, SETUP).await;
        let plan = stage.plan(CHANGE).await;
        let left_out = plan
            .iter()
            .position(|step| matches!(step.class, Class::CreateIndex { .. }))
            .expect("an index");
        let mut refused = None;
        for (number, step) in plan.iter().enumerate().filter(|(number, _)| *number != left_out) {
            if let Err(error) = stage.step(step).await {
                refused = Some((number, said(&error)));
                break;
            }
        }
        let (number, why) = refused.expect("it does not open");
        assert!(number > left_out && why.contains("janitor"), "{why}");
    });
}
