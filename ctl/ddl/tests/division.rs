//! Tests where the planner divides a file's transaction, and which files it keeps together or rejects.

use ddl::analysis::Severity;
use ddl::catalog::SearchPath;
use ddl::lint::schema;
use ddl::plan::{PlanOptions, Step, append_record, plan};

const SCHEMA: &str = "CREATE TABLE t (id int PRIMARY KEY, a int, b int);
CREATE UNIQUE INDEX one ON t (b);
CREATE MATERIALIZED VIEW m AS TABLE t WITH NO DATA;
CREATE UNIQUE INDEX ON m (id);
CREATE TABLE days (day int) PARTITION BY LIST (day);
CREATE TABLE days_1 PARTITION OF days FOR VALUES IN (1);
CREATE TABLE small (a int);
CREATE TABLE kinds (id int PRIMARY KEY, a int CONSTRAINT known CHECK (a < 3), b int CONSTRAINT owner REFERENCES t);
CREATE TABLE tenants (id int PRIMARY KEY);
ALTER TABLE ONLY tenants FORCE ROW LEVEL SECURITY;
CREATE TABLE audited (id int PRIMARY KEY);
CREATE TRIGGER stamp BEFORE UPDATE ON audited FOR EACH ROW EXECUTE FUNCTION moddatetime();
ALTER TABLE audited ENABLE ALWAYS TRIGGER stamp;
CREATE TABLE app.visits (day int, page text) PARTITION BY LIST (day);
CREATE TABLE app.rest PARTITION OF app.visits DEFAULT;";

fn planned(sql: &str, pg: u16) -> Result<Vec<Step>, String> {
    let mut catalog = schema(SCHEMA);
    catalog.search_path = SearchPath::new("public, \"$user\"", "app");
    catalog.sizes.insert("small".to_owned(), 8192);
    let mut options = PlanOptions::default();
    options.lint.pg = pg;
    plan(&[("x.sql".to_owned(), sql.to_owned())], &catalog, &options)
        .map_err(|errors| errors[0].reason.clone())
}

fn steps(sql: &str) -> Vec<Step> {
    planned(sql, 18).unwrap_or_else(|reason| panic!("{sql}: {reason}"))
}

fn classes(sql: &str) -> String {
    let names: Vec<&str> = steps(sql).iter().map(|step| step.class.name()).collect();
    names.join(" ")
}

#[test]
fn keeps_unlisted_statements_together() {
    for sql in [
        "SET LOCAL search_path = public; CREATE INDEX ON t (a)",
        "LOCK t; UPDATE t SET a = 1",
        "SELECT pg_advisory_xact_lock(1); CREATE INDEX ON t (a)",
        "CREATE TEMP TABLE t (a int); CREATE INDEX ON t (a)",
        "ALTER TABLE t ADD c int; UPDATE t SET c = a; ALTER TABLE t DROP a",
        "ALTER TABLE t ADD c int; UPDATE t SET c = 1; ALTER TABLE t ALTER c SET DEFAULT 2",
        "ALTER TABLE t ALTER a SET DEFAULT 1; CREATE INDEX ON t (a); ALTER TABLE t ALTER b SET DEFAULT 1",
        "ALTER TABLE t ADD c date DEFAULT now(); CREATE INDEX ON t (a); ALTER TABLE t ADD d date DEFAULT now()",
        "DROP INDEX one; CREATE UNIQUE INDEX one ON t (a, b)",
        "DELETE FROM t WHERE a < 0; ALTER TABLE t ADD CHECK (a >= 0)",
        "BEGIN; CREATE INDEX ON t (a); COMMIT",
        "ALTER TABLE audited ADD c uuid DEFAULT gen_random_uuid()",
        "ALTER TABLE tenants ADD c uuid DEFAULT gen_random_uuid()",
        "SET ROLE other; UPDATE t SET a = 1",
        "UPDATE small SET a = 1",
    ] {
        assert_eq!(classes(sql), "transaction", "{sql}");
    }
}

#[test]
fn divides_around_online_forms_and_says_why() {
    for (sql, expected) in [
        (
            "-- +goose Up\nALTER TABLE t ADD c int; CREATE INDEX ON t (c)",
            "transaction create-index",
        ),
        (
            "ALTER TABLE t DROP b; CREATE INDEX ON t (a)",
            "transaction create-index",
        ),
        (
            "BEGIN;\n--\n-- Add field c to t\n--\nALTER TABLE t ADD c int CONSTRAINT k REFERENCES t DEFERRABLE; \
             SET CONSTRAINTS k IMMEDIATE; CREATE INDEX i ON t (c); COMMIT;",
            "transaction create-index",
        ),
        (
            "BEGIN; CREATE INDEX ON t (a); UPDATE alembic_version SET version_num = 'b'; COMMIT",
            "create-index transaction",
        ),
        (
            "UPDATE t SET a = b; VACUUM t; ALTER TABLE t DROP a",
            "backfill outside transaction",
        ),
        ("CREATE INDEX ON visits (page)", "create-index transaction"),
        (
            "ALTER TABLE t ADD c uuid DEFAULT gen_random_uuid()",
            "transaction backfill transaction",
        ),
        (
            "ALTER TABLE t ADD c int; ALTER TABLE t ALTER c SET DEFAULT 0; UPDATE t SET c = a WHERE c IS NULL; \
             ALTER TABLE t ALTER c SET NOT NULL",
            "transaction backfill transaction transaction",
        ),
    ] {
        assert_eq!(classes(sql), expected, "{sql}");
        assert!(steps(sql).iter().any(|step| !step.atomicity.is_empty()), "{sql}");
    }
}

#[test]
fn update_after_a_new_default_names_the_filter_that_allows_batches() {
    let file = |filter: &str| {
        format!(
            "ALTER TABLE t ALTER a SET DEFAULT 0; UPDATE t SET a = b {filter}; ALTER TABLE t ALTER a SET NOT NULL"
        )
    };
    let filter = "WHERE a IS NULL";
    assert!(format!("{:?}", steps(&file(""))[0].atomicity).contains(filter));
    assert!(classes(&file(filter)).contains("backfill"));
}

#[test]
fn remainder_takes_the_earlier_locks_again() {
    let steps =
        steps("ALTER TABLE t ADD c int; CREATE INDEX ON t (c); UPDATE t SET c = a; ALTER TABLE t DROP a");
    assert_eq!(
        steps[2].sql,
        [
            "LOCK TABLE t IN ACCESS EXCLUSIVE MODE",
            "UPDATE t SET c = a",
            "ALTER TABLE t DROP a"
        ]
    );
}

#[test]
fn rejects_dependencies_between_sessions() {
    for (sql, expected) in [
        (
            "SET LOCAL search_path = app; DELETE FROM t; VACUUM t",
            "needs a transaction",
        ),
        (
            "CREATE TEMP TABLE s AS TABLE t; VACUUM t; INSERT INTO t TABLE s",
            "another session",
        ),
        ("SELECT pg_advisory_lock(1); VACUUM t", "another session"),
        ("DO $$ BEGIN SET ROLE other; END $$; VACUUM t", "another session"),
        (
            "UPDATE t SET a = b; VACUUM t; ALTER TABLE t DROP b",
            "removes data",
        ),
        ("DO $$ BEGIN DELETE FROM t; COMMIT; END $$", "commits"),
        (
            "-- +goose Up\nCREATE INDEX CONCURRENTLY ON t (a); SELECT 1",
            "transaction block",
        ),
        ("REPACK (CONCURRENTLY) t", "pg_repack"),
    ] {
        let reason = planned(sql, 18).expect_err(sql);
        assert!(reason.contains(expected), "{sql}: {reason}");
    }
}

#[test]
fn concurrent_repack_runs_outside_a_transaction_on_19() {
    let steps = planned("REPACK (CONCURRENTLY) t", 19).expect("version 19 has REPACK");
    assert!(!steps[0].may_wait_for_locks, "the swap needs a lock timeout");
    assert_eq!(steps[0].class.name(), "outside");
    assert!(planned("BEGIN; REPACK (CONCURRENTLY) t; COMMIT", 19).is_err());
}

#[test]
fn concurrent_forms_with_another_result_are_not_used() {
    for sql in [
        "REFRESH MATERIALIZED VIEW m",
        "ALTER TABLE days DETACH PARTITION days_1",
    ] {
        assert_eq!(steps(sql)[0].sql, [sql]);
    }
}

#[test]
fn keeps_the_isolation_level() {
    let steps = steps("BEGIN ISOLATION LEVEL SERIALIZABLE; DELETE FROM t; COMMIT");
    assert_eq!(steps[0].sql[0], "SET TRANSACTION ISOLATION LEVEL SERIALIZABLE");
}

#[test]
fn undo_never_runs_under_another_search_path() {
    assert!(
        steps("SET LOCAL search_path = app; CREATE TABLE t (a int)")[0]
            .undo
            .is_empty()
    );
}

#[test]
fn file_without_sql_has_only_its_record() {
    for sql in [
        "",
        "-- nothing\n",
        "BEGIN;\n--\n-- Alter field\n--\n-- (no-op)\nCOMMIT;\n",
    ] {
        let mut steps = steps(sql);
        append_record(&mut steps, "x.sql", vec!["SELECT 1".to_owned()]);
        assert_eq!(steps[0].sql, ["SELECT 1"]);
    }
}

#[test]
fn long_work_under_a_lock_is_a_danger_but_a_brief_lock_is_not() {
    for (sql, expected) in [
        (
            "UPDATE t SET c = 1 WHERE a = 1; UPDATE t SET c = 2 WHERE a = 2",
            "H75 H75",
        ),
        ("UPDATE t AS p SET c = p.a WHERE a > 0", "H75"),
        ("UPDATE t SET c = small.a FROM small WHERE small.a = t.id", "H75"),
        ("CREATE INDEX ON t (a); DELETE FROM t WHERE a < 0", "H75"),
        ("INSERT INTO small SELECT a FROM t", "H75"),
        ("DO $$ BEGIN UPDATE t SET c = a; END $$", "H75"),
        (
            "ALTER TABLE t ALTER a DROP NOT NULL, ADD CONSTRAINT k CHECK (a > 0) NOT VALID; ALTER TABLE t VALIDATE CONSTRAINT k",
            "H75",
        ),
        ("UPDATE t SET c = a WHERE a > 0", ""),
        ("DELETE FROM small WHERE a < 0; INSERT INTO t VALUES (1)", ""),
        ("CREATE TABLE child (id int REFERENCES t)", ""),
        (
            "\n-- pgctl:ignore H75 because it is one row\nDELETE FROM t WHERE id = 1",
            "",
        ),
    ] {
        let steps = steps(&format!("ALTER TABLE t ADD c int; {sql}"));
        let findings = steps.iter().flat_map(|step| &step.findings);
        let dangers = findings.filter(|finding| finding.severity == Severity::Danger);
        let rules: Vec<&str> = dangers.map(|finding| finding.rule).collect();
        assert_eq!(rules.join(" "), expected, "{sql}");
    }
}

#[test]
fn a_replaced_constraint_is_validated_before_the_old_one_is_dropped() {
    for sql in [
        "ALTER TABLE kinds DROP CONSTRAINT known; ALTER TABLE kinds ADD CONSTRAINT known CHECK (a < 4)",
        "ALTER TABLE kinds DROP CONSTRAINT IF EXISTS known, ADD CONSTRAINT known CHECK (a < 4)",
        "ALTER TABLE kinds DROP CONSTRAINT owner; ALTER TABLE kinds ADD CONSTRAINT known2 CHECK (a < 4); \
         ALTER TABLE kinds ADD CONSTRAINT owner FOREIGN KEY (b) REFERENCES t ON DELETE CASCADE",
    ] {
        let steps = steps(sql);
        let (swap, earlier) = steps.split_last().expect(sql);
        assert!(
            swap.scans.is_empty() && swap.sql.concat().contains("RENAME CONSTRAINT"),
            "{swap:?}"
        );
        assert!(
            earlier
                .iter()
                .all(|it| !it.undo.is_empty() && !it.sql.concat().contains("DROP"))
        );
        let mut findings = steps.iter().flat_map(|step| &step.findings);
        assert!(findings.all(|it| it.severity != Severity::Danger), "{steps:?}");
    }
    for sql in [
        "DELETE FROM kinds; ALTER TABLE kinds DROP CONSTRAINT known, ADD CONSTRAINT known CHECK (a < 2)",
        "ALTER TABLE kinds DROP CONSTRAINT known; UPDATE kinds SET a = 3; ALTER TABLE kinds ADD CONSTRAINT known CHECK (a < 4)",
        "ALTER TABLE kinds DROP CONSTRAINT known; ALTER TABLE kinds ADD CHECK (a < 4)",
        "BEGIN; ALTER TABLE kinds DROP CONSTRAINT known, ADD CONSTRAINT known CHECK (a < 4); COMMIT",
    ] {
        assert_eq!(classes(sql), "transaction", "{sql}");
        assert!(!steps(sql)[0].sql.concat().contains("pgctl_new"), "{sql}");
    }
}

#[test]
fn djangos_change_to_not_null_fills_the_column_in_batches() {
    let file = |value: &str| {
        format!(
            r#"BEGIN;
--
-- Alter field a on t
--
ALTER TABLE "t" ALTER COLUMN "a" SET DEFAULT 0;
UPDATE "t" SET "a" = {value} WHERE "a" IS NULL; SET CONSTRAINTS ALL IMMEDIATE;
ALTER TABLE "t" ALTER COLUMN "a" SET NOT NULL;
ALTER TABLE "t" ALTER COLUMN "a" DROP DEFAULT;
COMMIT;"#
        )
    };
    assert_eq!(
        classes(&file("0")),
        "transaction backfill transaction transaction transaction"
    );
    assert_eq!(classes(&file("1")), "transaction");
}

#[test]
fn the_precision_of_float_selects_the_type() {
    let rewrites = |to: &str| {
        let catalog = schema("CREATE TABLE f (a double precision)");
        let files = [("x.sql".to_owned(), format!("ALTER TABLE f ALTER a TYPE {to}"))];
        !plan(&files, &catalog, &PlanOptions::default()).expect(to)[0]
            .rewrites
            .is_empty()
    };
    assert_eq!(
        ["float(24)", "float(25)", "float"].map(rewrites),
        [true, false, false]
    );
}
