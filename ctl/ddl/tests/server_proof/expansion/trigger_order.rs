//! Tests that no change by one of the user's `BEFORE` row triggers is lost, whatever the trigger's name.

use super::super::on_each_version;
use super::{Fixture, error_message};
use ddl::expand::{Keep, Overrides};
use tokio_postgres::error::SqlState;

const CHANGE: &str = "ALTER TABLE t ALTER a TYPE numeric(4, 2)";
const SETUP: &str = "
CREATE TABLE t (id int PRIMARY KEY, a int) PARTITION BY RANGE (id); CREATE TABLE t1 PARTITION OF t DEFAULT;
INSERT INTO t VALUES (1, 1), (2, 10);
CREATE FUNCTION cap() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN NEW.a := least(NEW.a, 10); RETURN NEW; END';";

fn trigger(name: &str, when: &str, table: &str) -> String {
    format!("CREATE TRIGGER \"{name}\" {when} ON {table} FOR EACH ROW EXECUTE FUNCTION cap();")
}

async fn assert_rejected(fixture: &Fixture, write: &str, trigger: &str) {
    let error = fixture.worker.batch_execute(write).await.expect_err(write);
    assert_eq!(
        error.code(),
        Some(&SqlState::OBJECT_NOT_IN_PREREQUISITE_STATE),
        "{error:?}"
    );
    assert!(error_message(&error).contains(trigger), "{error:?}");
}

#[test]
fn expansion_rejects_a_trigger_that_fires_too_early_or_too_late() {
    on_each_version(async |server| {
        for (name, when, table) in [
            ("überlauf", "BEFORE INSERT OR UPDATE", "t"),
            ("~z", "BEFORE INSERT", "t1"),
            ("!a", "BEFORE UPDATE", "t"),
        ] {
            let fixture = Fixture::new(&server, SETUP).await;
            let plan = fixture.plan(CHANGE).await;
            fixture.execute(&trigger(name, when, table)).await;
            let errors = fixture
                .validate("app_v2", CHANGE, Overrides::default())
                .await
                .expect_err(name);
            assert!(errors.len() == 1 && errors[0].contains(name), "{errors:?}");
            let error = fixture.run(&plan).await.expect_err(name);
            assert!(error_message(&error).contains(name), "{error:?}");
            assert!(fixture.versions().await.is_empty());
        }
        let harmless = [
            trigger("~z_delete", "BEFORE DELETE", "t"),
            trigger("~z_after", "AFTER INSERT", "t"),
        ];
        let fixture = Fixture::new(&server, &format!("{SETUP} {}", harmless.concat())).await;
        fixture.complete(&fixture.plan(CHANGE).await).await;
    });
}

#[test]
fn late_trigger_fails_writes_after_every_step() {
    on_each_version(async |server| {
        // Widening an integer has its own trigger function.
        for change in [CHANGE, "ALTER TABLE t ALTER a TYPE bigint"] {
            let fixture = Fixture::new(&server, SETUP).await;
            let plan = fixture.plan(change).await;
            fixture.complete(&plan[..1]).await;
            for step in plan[1..].chunks(1) {
                fixture.complete(step).await;
                fixture
                    .execute(&trigger("überlauf", "BEFORE INSERT OR UPDATE", "t"))
                    .await;
                for write in [
                    "INSERT INTO t VALUES (3, 50)",
                    "UPDATE t1 SET a = 50",
                    "UPDATE t SET id = id",
                ] {
                    assert_rejected(&fixture, write, "überlauf").await;
                }
                fixture.execute("DROP TRIGGER überlauf ON t").await;
            }
        }
    });
}

#[test]
fn writes_fail_only_while_a_trigger_fires_out_of_order() {
    on_each_version(async |server| {
        let setup = format!("{SETUP} {}", trigger("cap", "BEFORE UPDATE", "t1"));
        let fixture = Fixture::new(&server, &setup).await;
        fixture.complete(&fixture.plan(CHANGE).await).await;
        let update = "UPDATE app_v2.t SET a = 50 WHERE id = 1";
        fixture
            .execute(&trigger("~z_after", "AFTER INSERT OR UPDATE", "t"))
            .await;

        fixture
            .execute("ALTER TRIGGER cap ON t1 RENAME TO überlauf")
            .await;
        assert_rejected(&fixture, update, "überlauf").await;
        fixture.execute("INSERT INTO app_v2.t VALUES (3, 3)").await;
        for state in ["DISABLE", "ENABLE REPLICA"] {
            fixture
                .execute(&format!("ALTER TABLE t1 {state} TRIGGER überlauf"))
                .await;
            fixture.execute("UPDATE t SET a = a + 1 WHERE id = 3").await;
        }
        fixture
            .execute("ALTER TABLE t1 ENABLE ALWAYS TRIGGER überlauf")
            .await;
        assert_rejected(&fixture, update, "überlauf").await;

        // A trigger that fires too early still sees what the old application writes.
        fixture
            .execute("ALTER TRIGGER überlauf ON t1 RENAME TO \"!a\"")
            .await;
        assert_rejected(&fixture, update, "!a").await;
        fixture.execute("UPDATE t SET a = 50 WHERE id = 2").await;
        fixture.execute(&trigger("!b", "BEFORE INSERT", "t")).await;
        assert_rejected(&fixture, "INSERT INTO app_v2.t VALUES (4, 50)", "!b").await;
        fixture.execute("INSERT INTO t VALUES (4, 50)").await;

        fixture.execute("ALTER TRIGGER \"!a\" ON t1 RENAME TO cap").await;
        fixture.execute(update).await;
        let values = "SELECT string_agg(a::text, ' ' ORDER BY id) FROM app_v2.t";
        assert_eq!(fixture.query_value(values).await, "10.00 10.00 5.00 10.00");
    });
}

#[test]
fn contraction_rejects_a_late_trigger_and_the_rows_that_it_changed() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        fixture.complete(&fixture.plan(CHANGE).await).await;
        // The old column becomes 100, which does not fit in the new type. The row is correct nevertheless.
        fixture.execute("INSERT INTO app_v2.t VALUES (3, 99.99)").await;
        let plan = fixture.contraction(Keep::New, None).await.expect(CHANGE);
        fixture.complete(&plan[..1]).await;

        // The write is not rejected, because its snapshot is older than the trigger.
        fixture
            .query_value("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT 1")
            .await;
        fixture.execute(&trigger("~z", "BEFORE UPDATE", "t1")).await;
        fixture
            .query_value("UPDATE t SET a = 50 WHERE id = 1 RETURNING a; COMMIT")
            .await;
        let error = fixture.run(&plan[1..]).await.expect_err("the swap should stop");
        assert!(error_message(&error).contains("~z"), "{error:?}");
        let errors = fixture.contraction(Keep::New, None).await.expect_err(CHANGE);
        assert!(errors.join(" ").contains("~z"), "{errors:?}");
        assert!(fixture.contraction(Keep::Old, None).await.is_ok());

        fixture.execute("ALTER TRIGGER \"~z\" ON t1 RENAME TO z").await;
        let plan = fixture.contraction(Keep::New, None).await.expect(CHANGE);
        let error = fixture.run(&plan).await.expect_err("the row should be found");
        assert!(error_message(&error).starts_with("1 rows"), "{error:?}");
        fixture.execute("UPDATE app_v2.t SET a = 10 WHERE id = 1").await;
        fixture.complete(&plan).await;
        assert_eq!(fixture.query_value("SELECT sum(a) FROM t").await, "119.99");
    });
}

#[test]
fn trigger_that_restores_the_previous_value_affects_the_new_version() {
    on_each_version(async |server| {
        let setup = format!("{SETUP} {}", trigger("cap", "BEFORE UPDATE", "t"));
        let fixture = Fixture::new(&server, &setup).await;
        fixture.complete(&fixture.plan(CHANGE).await).await;
        let update = "UPDATE app_v2.t SET a = 50.5 WHERE id = 2 RETURNING a";
        assert_eq!(fixture.query_value(update).await, "10.00");
    });
}
