//! Tests widening a key together with the columns that reference it.

use super::super::on_each_version;
use super::Fixture;
use ddl::expand::{Keep, Overrides, finish_widening, steps, validate_change, widening};
use ddl::plan::Step;

/// Has a self-reference, a key that is itself referenced, a column that is already wide, and each referential action.
const SETUP: &str = r#"
CREATE TABLE users (id serial PRIMARY KEY, boss int REFERENCES users ON DELETE SET NULL ON UPDATE CASCADE);
CREATE TABLE "Pro.files" (id int PRIMARY KEY REFERENCES users ON DELETE CASCADE ON UPDATE CASCADE);
CREATE TABLE photos (id int PRIMARY KEY, "user" int DEFAULT 200 REFERENCES "Pro.files" ON DELETE SET DEFAULT ON UPDATE CASCADE);
CREATE TABLE events (who bigint REFERENCES users INITIALLY DEFERRED);
CREATE INDEX ON photos ("user");
INSERT INTO users (boss) SELECT nullif(n - 1, 0) FROM generate_series(1, 200) n;
INSERT INTO "Pro.files" SELECT id FROM users; INSERT INTO photos SELECT id, id FROM users;
CREATE TABLE keyless (id int REFERENCES users ON DELETE CASCADE ON UPDATE SET NULL); INSERT INTO keyless SELECT id FROM users;
CREATE TABLE log (id int);
CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO public.log VALUES (NEW.id); RETURN NEW; END';
CREATE TRIGGER audit AFTER UPDATE ON photos FOR EACH ROW EXECUTE FUNCTION audit();
-- The original foreign keys sort last, as they do once OIDs have gained a digit.
DO $$ DECLARE t record; BEGIN FOR t IN SELECT * FROM pg_trigger WHERE tgisinternal LOOP
EXECUTE format('ALTER TRIGGER %I ON %s RENAME TO %I', t.tgname, t.tgrelid::regclass, replace(t.tgname, '_a_', '_a_9')); END LOOP; END $$;
"#;
const AUDIT: &str = "CREATE FUNCTION audit() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN RETURN NEW; END'; \
    CREATE TRIGGER audit AFTER UPDATE ON t FOR EACH ROW EXECUTE FUNCTION audit()";
const PLAIN: &str = r#"ALTER TABLE users ALTER id TYPE bigint, ALTER boss TYPE bigint; ALTER SEQUENCE users_id_seq AS bigint;
ALTER TABLE "Pro.files" ALTER id TYPE bigint; ALTER TABLE photos ALTER "user" TYPE bigint; ALTER TABLE keyless ALTER id TYPE bigint"#;

fn writes(round: usize) -> String {
    format!(
        "DELETE FROM users WHERE id = {round}; UPDATE users SET id = -id WHERE id = 100 + {round}; \
         INSERT INTO events VALUES (201 + {round}); INSERT INTO users (boss) VALUES (200)"
    )
}

/// Returns the steps that expand and those that contract.
async fn plan(fixture: &Fixture, key: &str) -> Result<[Vec<Step>; 2], Vec<String>> {
    let mut change = widening(&[key.to_owned()])?;
    let facts = fixture.facts_for(&mut change).await;
    let expansion = validate_change("app_v2", &change, &facts, &[], Overrides::default())?.expansion;
    Ok([steps(&expansion).expect(key), finish_widening(&expansion, &facts)])
}

#[test]
fn referential_actions_work_after_every_step() {
    on_each_version(async |server| {
        let fixture = Fixture::new(&server, SETUP).await;
        let steps = plan(&fixture, "public.users.id")
            .await
            .expect("the key should be accepted")
            .concat();
        for (round, step) in steps.chunks(1).enumerate() {
            fixture.complete(step).await;
            fixture.execute(&writes(round)).await;
        }
        assert_eq!(fixture.versions().await, []);
        for key in [
            "users.id",
            "\"Pro.files\".id",
            "users",
            "users.",
            "users.none",
            "none.id",
        ] {
            assert!(plan(&fixture, key).await.is_err(), "{key}");
        }
        let widened = fixture.dump().await;
        let plain = Fixture::new(&server, SETUP).await;
        plain.execute(PLAIN).await;
        for round in 0..steps.len() {
            plain.execute(&writes(round)).await;
        }
        plain.assert_dump(&widened, PLAIN).await;
    });
}

#[test]
fn aborted_widening_can_be_undone_removed_or_contracted() {
    on_each_version(async |server| {
        let plain = Fixture::new(&server, SETUP).await;
        let narrow = plain.dump().await;
        plain.execute(PLAIN).await;
        let wide = plain.dump().await;
        for (keep, expected) in [
            (None, &narrow),
            (Some(Keep::Old), &narrow),
            (Some(Keep::New), &wide),
        ] {
            let fixture = Fixture::new(&server, SETUP).await;
            let [expand, _] = plan(&fixture, "users.id")
                .await
                .expect("the key should be accepted");
            fixture.complete(&expand).await;
            match keep {
                Some(keep) => {
                    fixture
                        .complete(&fixture.contraction(keep, Some(600)).await.expect("a plan"))
                        .await
                }
                None => fixture.undo(&expand).await.expect("the steps should be reverted"),
            }
            fixture.assert_dump(expected, &format!("{keep:?}")).await;
            assert_eq!(fixture.versions().await, []);
        }
    });
}

#[test]
fn updates_work_after_another_key_column_is_renamed_during_the_backfill() {
    on_each_version(async |server| {
        let setup = "CREATE TABLE t (id int PRIMARY KEY, n int, note text); INSERT INTO t VALUES (1, 1)";
        let fixture = Fixture::new(&server, &format!("{setup}; {AUDIT}")).await;
        let [expand, _] = plan(&fixture, "t.n")
            .await
            .expect("the column should be accepted");
        let backfill = expand.iter().position(|it| it.class.name() == "backfill");
        let before = &expand[..backfill.expect("a backfill")];
        assert!(format!("{before:?}").contains(r#"OLD.id"#), "{before:?}");
        fixture.complete(before).await;
        fixture
            .execute("UPDATE t SET note = 'a'; ALTER TABLE t RENAME id TO key; UPDATE t SET note = 'b'")
            .await;
    });
}
