//! Tests what each application reads after the other has written, during `pgctl ddl expand`. The old application uses
//! the table `t`, and the new one the view `app_v2.t`. `pgctl_new_a` is the added column that stores `a` in its new
//! type.
//!
//! `fixture.contraction(Keep::New, seconds)` plans the steps that make the change permanent. `seconds` is how long the
//! old version must have been unused, or `None` to skip that check.

use super::super::on_each_version;
use super::{Fixture, error_message, query_value};
use ddl::expand::{Keep, Overrides, steps};

/// The table `t`. Its trigger `touch` copies `a` to `touched`. One case adds a trigger with `twice`, which doubles `a`.
const SETUP: &str = "
CREATE TABLE t (id int PRIMARY KEY, a int, b text DEFAULT 'b', touched text);
CREATE FUNCTION twice() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.a := NEW.a * 2; RETURN NEW; END $$;
CREATE FUNCTION touch() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN NEW.touched := NEW.a; RETURN NEW; END $$;
CREATE TRIGGER touch BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION touch();
INSERT INTO t VALUES (1, 10, 'x'), (2, NULL, NULL);
";

/// The new version stores tenths. The reverse conversion drops the fraction.
const CHANGE: &str = "
-- pgctl:down a = floor(a / 10)
ALTER TABLE t ALTER COLUMN a TYPE numeric USING a * 10;
";

/// Runs the expansion for `CHANGE`, after which both versions can be used.
async fn open_new_version(fixture: &Fixture) {
    let overrides = Overrides {
        null_becomes_default: true,
        ..Overrides::default()
    };
    let expansion = fixture
        .validate("app_v2", CHANGE, overrides)
        .await
        .expect("the change should pass validation");
    fixture
        .run(&steps(&expansion).expect("the steps should be planned"))
        .await
        .expect("the new version should open");
}

#[test]
fn each_version_reads_writes_of_the_other() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        open_new_version(&fixture).await;
        // Each case holds some writes, and the value of `a` in row 3 as the old and the new application then read it.
        // An empty string stands for NULL.
        for (writes, old, new) in [
            ("INSERT INTO t VALUES (3, 5, 'x')", "5", "50"),
            ("INSERT INTO app_v2.t (id, a) VALUES (3, 57)", "5", "57"),
            ("INSERT INTO app_v2.t (id, a) VALUES (3, NULL)", "", ""),
            ("INSERT INTO t (id) VALUES (3)", "", ""),
            // The more precise new value is kept until the old column actually changes.
            (
                "INSERT INTO app_v2.t (id, a) VALUES (3, 57); UPDATE t SET b = 'c' WHERE id = 3",
                "5",
                "57",
            ),
            (
                "INSERT INTO app_v2.t (id, a) VALUES (3, 57); UPDATE t SET a = 5 WHERE id = 3",
                "5",
                "57",
            ),
            (
                "INSERT INTO app_v2.t (id, a) VALUES (3, 57); UPDATE t SET a = 6 WHERE id = 3",
                "6",
                "60",
            ),
            (
                "INSERT INTO t VALUES (3, 5); UPDATE app_v2.t SET a = 59 WHERE id = 3",
                "5",
                "59",
            ),
            (
                "INSERT INTO t VALUES (3, 5); UPDATE app_v2.t SET a = 61 WHERE id = 3",
                "6",
                "61",
            ),
            (
                "INSERT INTO t VALUES (3, 5); UPDATE app_v2.t SET a = NULL WHERE id = 3",
                "",
                "",
            ),
            (
                "INSERT INTO t VALUES (3, 5); UPDATE t SET a = NULL WHERE id = 3",
                "",
                "",
            ),
            // The values are equal, but their stored representations differ.
            (
                "INSERT INTO app_v2.t (id, a) VALUES (3, 50); UPDATE app_v2.t SET a = 50.00 WHERE id = 3",
                "5",
                "50.00",
            ),
            (
                "INSERT INTO t VALUES (3, 5) ON CONFLICT (id) DO UPDATE SET a = excluded.a",
                "5",
                "50",
            ),
            (
                "INSERT INTO t VALUES (3, 4); INSERT INTO app_v2.t (id, a) VALUES (3, 58) ON CONFLICT (id) DO UPDATE SET a = excluded.a + 1",
                "5",
                "59",
            ),
            // Writes by a subscription, or a bulk load with ordinary triggers disabled.
            (
                "SET session_replication_role = replica; INSERT INTO t VALUES (3, 5); UPDATE t SET a = 7 WHERE id = 3",
                "7",
                "70",
            ),
            // Both columns are written, as by a publisher that has both. If they disagree, the old column wins.
            ("INSERT INTO t (id, a, pgctl_new_a) VALUES (3, 5, 57)", "5", "57"),
            (
                "INSERT INTO t VALUES (3, 1); UPDATE t SET a = 5, pgctl_new_a = 57 WHERE id = 3",
                "5",
                "57",
            ),
            (
                "INSERT INTO t VALUES (3, 1); UPDATE t SET a = 9, pgctl_new_a = 57 WHERE id = 3",
                "9",
                "90",
            ),
            // The table's own triggers see the old column.
            (
                "CREATE TRIGGER twice BEFORE INSERT OR UPDATE ON t FOR EACH ROW EXECUTE FUNCTION twice(); INSERT INTO app_v2.t (id, a) \
              VALUES (3, 57)",
                "10",
                "100",
            ),
        ] {
            let client = &fixture.admin;
            client
                .batch_execute(&format!("BEGIN; {writes}"))
                .await
                .unwrap_or_else(|error| panic!("{writes}: {}", error_message(&error)));
            let found = query_value(
                client,
                "SELECT format('%s|%s', o.a, n.a) FROM t o JOIN app_v2.t n ON n.id = o.id WHERE o.id = 3",
            )
            .await;
            client
                .batch_execute("ROLLBACK")
                .await
                .expect("ROLLBACK should succeed");
            assert_eq!(found, format!("{old}|{new}"), "{writes}");
        }
        // A write from a function with its own search path is attributed to the right version.
        let pinned = "CREATE FUNCTION public.pinned() RETURNS void LANGUAGE sql SET search_path = app_v2, public AS 'UPDATE t SET a = 83 WHERE id = 1'; \
                      SET search_path = public; SELECT public.pinned(); RESET search_path";
        fixture
            .admin
            .batch_execute(pinned)
            .await
            .expect("the function should be created and run");
        assert_eq!(
            fixture
                .query_value("SELECT a || ' ' || touched FROM t WHERE id = 1")
                .await,
            "8 8"
        );
        assert_eq!(
            fixture.query_value("SELECT a FROM app_v2.t WHERE id = 1").await,
            "83"
        );
        // The write through the new version was recorded.
        let versions = fixture.versions().await;
        assert!(versions[0].new_written_unix.is_some(), "{versions:?}");
        let refused = fixture
            .admin
            .batch_execute("UPDATE app_v2.t SET a = 1e30 WHERE id = 1")
            .await;
        assert!(
            refused.is_err(),
            "a value that does not fit in the old column must be rejected"
        );
    });
}

#[test]
fn renames_need_no_trigger_and_versions_can_be_chained() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        // While a rename is open, both names work, and `touch` remains the only trigger.
        let change = "ALTER TABLE t RENAME COLUMN a TO amount; ALTER TABLE t RENAME TO things;";
        fixture
            .run(&fixture.plan(change).await)
            .await
            .expect("the new version should open");
        fixture
            .admin
            .batch_execute(
                "INSERT INTO t VALUES (3, 5); UPDATE app_v2.things SET amount = amount + 1 WHERE id = 3",
            )
            .await
            .expect("writes through both versions should succeed");
        assert_eq!(fixture.query_value("SELECT a FROM t WHERE id = 3").await, "6");
        let count = "SELECT count(*) FROM pg_trigger WHERE tgrelid = 't'::regclass AND NOT tgisinternal";
        assert_eq!(
            fixture.query_value(count).await,
            "1",
            "a rename must not add a trigger"
        );
        // The contraction is blocked until the trigger that uses the old name is dropped.
        let trigger_errors = fixture
            .contraction(Keep::New, Some(1))
            .await
            .expect_err("contraction should be rejected because a trigger uses the old column name");
        assert!(
            trigger_errors.join(" ").contains("trigger touch"),
            "{trigger_errors:?}"
        );
        fixture
            .worker
            .batch_execute("DROP TRIGGER touch ON t")
            .await
            .expect("the trigger should be dropped");
        // A second version must wait until the first is contracted.
        let second_version_errors = fixture
            .validate("app_v3", change, Overrides::default())
            .await
            .expect_err("a second version should be rejected while the first is open");
        assert!(
            second_version_errors.join(" ").contains("app_v2"),
            "{second_version_errors:?}"
        );
        fixture
            .run(
                &fixture
                    .contraction(Keep::New, Some(1))
                    .await
                    .expect("the steps should be planned"),
            )
            .await
            .expect("the contraction should succeed");
        assert_eq!(
            fixture
                .query_value("SELECT amount FROM public.things WHERE id = 3")
                .await,
            "6"
        );

        // The previous version's views now act as the old version, and are dropped with it.
        let next = fixture
            .validate(
                "app_v3",
                "ALTER TABLE things ALTER amount TYPE bigint",
                Overrides::default(),
            )
            .await
            .expect("the next version should pass validation");
        fixture
            .run(&steps(&next).expect("the steps should be planned"))
            .await
            .expect("the new version should open");
        fixture
            .admin
            .batch_execute("UPDATE app_v2.things SET amount = 7 WHERE id = 3; INSERT INTO app_v3.things (id, amount) VALUES (4, 8)")
            .await
            .expect("writes through both versions should succeed");
        assert_eq!(
            fixture
                .query_value("SELECT amount FROM app_v3.things WHERE id = 3")
                .await,
            "7"
        );
        assert_eq!(
            fixture
                .query_value("SELECT amount FROM app_v2.things WHERE id = 4")
                .await,
            "8"
        );
        fixture
            .run(
                &fixture
                    .contraction(Keep::New, None)
                    .await
                    .expect("the steps should be planned"),
            )
            .await
            .expect("the contraction should succeed");
        assert_eq!(
            fixture
                .query_value("SELECT to_regclass('app_v2.things')::text IS NULL")
                .await,
            "t"
        );
        assert_eq!(
            fixture
                .query_value("SELECT pg_typeof(amount) FROM public.things WHERE id = 3")
                .await,
            "bigint"
        );
    });
}

#[test]
fn identity_column_continues_its_sequence() {
    on_each_version(async |server| {
        let setup = "CREATE TABLE t (id int GENERATED ALWAYS AS IDENTITY (INCREMENT BY 5) PRIMARY KEY, b text); \
                     INSERT INTO t (b) VALUES ('a'), ('b'); GRANT SELECT, INSERT ON t TO program;";
        let fixture = Fixture::new(&server, setup).await;
        let plan = fixture.plan("ALTER TABLE t ALTER COLUMN id TYPE bigint").await;
        fixture.run(&plan).await.expect("the new version should open");
        let app = server
            .connect()
            .await
            .expect("connecting to the server should succeed");
        app.batch_execute("SET ROLE program")
            .await
            .expect("SET ROLE should succeed");
        let insert = |into: &str| format!("INSERT INTO {into} (b) VALUES ('c') RETURNING id");
        // The setup used the IDs 1 and 6. Both versions must continue that sequence in steps of 5.
        let mut last = 6;
        for into in ["t", "app_v2.t", "t", "app_v2.t"] {
            let id: i64 = query_value(&app, &insert(into))
                .await
                .parse()
                .expect("the ID should be a number");
            assert!(
                id > last && id % 5 == 1,
                "ID {id} does not continue the sequence after {last}"
            );
            last = id;
        }
        // After the contraction, the sequence still continues, and the column is a `bigint` identity column.
        let contraction = fixture
            .contraction(Keep::New, None)
            .await
            .expect("the steps should be planned");
        fixture
            .run(&contraction)
            .await
            .expect("the contraction should succeed");
        for into in ["t", "app_v2.t"] {
            let id: i64 = query_value(&app, &insert(into))
                .await
                .parse()
                .expect("the ID should be a number");
            assert!(
                id > last && id % 5 == 1,
                "ID {id} does not continue the sequence after {last}"
            );
            last = id;
        }
        for (sql, expected) in [
            (
                "SELECT format('%s %s', attidentity, format_type(atttypid, -1)) FROM pg_attribute WHERE attrelid = 't'::regclass AND \
              attname = 'id'",
                "a bigint",
            ),
            ("SELECT pg_get_serial_sequence('t', 'id')", "public.t_id_seq"),
            (
                "SELECT format_type(seqtypid, -1) FROM pg_sequence WHERE seqrelid = 't_id_seq'::regclass",
                "bigint",
            ),
            (
                "SELECT string_agg(conname, ' ' ORDER BY conname) FROM pg_constraint WHERE conrelid = 't'::regclass AND contype <> 'n'",
                "t_pkey",
            ),
        ] {
            assert_eq!(fixture.query_value(sql).await, expected, "{sql}");
        }
        assert!(
            app.batch_execute("INSERT INTO t (id) VALUES (1000)")
                .await
                .is_err(),
            "a GENERATED ALWAYS column must reject an explicit value"
        );
    });
}
