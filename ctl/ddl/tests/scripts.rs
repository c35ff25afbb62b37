//! Tests linting whole scripts: transactions, newly created tables, suppressions, fixes and invalid input.
//!
//! The tests name lint rules by their IDs (see `docs/ddl-rules.md`). These rules report:
//!
//! * `H03`: `ADD COLUMN` with a volatile default. `H14`: a rename. `H51`: a move to new storage. `H63`: `DROP TABLE`.
//! * `H45`: `CREATE INDEX`. `H46`: `CREATE INDEX CONCURRENTLY`. `H77`: `CONCURRENTLY` in a transaction.
//! * `H56`: `ATTACH PARTITION` without a matching constraint. `H58`: `DETACH PARTITION`.
//! * `H64`: a new enum value that is used before it is committed.
//! * `H73`: a change to all rows. `H74`: a statement whose effects are unknown.
//! * `H75`: DDL on several tables, or DDL followed by DML, in one transaction.
//! * `H76`: a missing `lock_timeout`. `H78`: the effect of a table rewrite on standbys.

use ddl::catalog::Catalog;
use ddl::lint::{AnalyzedFile, Options, apply_fixes, lint, load_schema_file, schema};
use ddl::plan::{PlanOptions, plan};
use ddl::report;
use proptest::prelude::*;

const SCHEMA: &str = "CREATE TABLE t (id int PRIMARY KEY, a int, b varchar(10)); CREATE TABLE u (id int);";

fn lint_sql(sql: &str) -> AnalyzedFile {
    lint(
        &[("x.sql".to_owned(), sql.to_owned())],
        schema(SCHEMA),
        &Options::default(),
    )
    .remove(0)
}

/// Returns the IDs of the rules that `sql` triggers, except `H76` (no `lock_timeout`), which most scripts trigger.
fn rules(sql: &str) -> Vec<&'static str> {
    let mut rules: Vec<&str> = lint_sql(sql)
        .statements
        .iter()
        .flat_map(|analyzed| &analyzed.verdict.findings)
        .map(|finding| finding.rule)
        .filter(|rule| *rule != "H76")
        .collect();
    rules.dedup();
    rules
}

#[test]
fn scripts_trigger_expected_rules() {
    for (sql, expected) in [
        // Changes to a table that the script has just created are harmless, unless it may have existed before.
        (
            "CREATE TABLE n (id int); CREATE INDEX ON n (id); ALTER TABLE n ADD CHECK (id > 0);",
            vec![],
        ),
        (
            "CREATE TABLE IF NOT EXISTS t (id int); CREATE INDEX ON t (a);",
            vec!["H45"],
        ),
        // Rules that depend on the transaction or on the session's settings.
        (
            "BEGIN; CREATE INDEX CONCURRENTLY i ON t (a); COMMIT;",
            vec!["H77"],
        ),
        (
            "BEGIN; ALTER TABLE t ADD c int; ALTER TABLE u ADD c int; COMMIT;",
            vec!["H75"],
        ),
        (
            "BEGIN; ALTER TABLE t ADD c int; UPDATE t SET c = 1 WHERE id < 9; COMMIT;",
            vec!["H75"],
        ),
        (
            "BEGIN; ALTER TYPE e ADD VALUE 'y'; INSERT INTO u SELECT 'y'; COMMIT;",
            vec!["H64"],
        ),
        ("ALTER TYPE e ADD VALUE 'y'; INSERT INTO u VALUES ('y');", vec![]),
        (
            "SET lock_timeout = '1s'; CREATE INDEX CONCURRENTLY i ON t (a);",
            vec!["H46"],
        ),
        // A comment suppresses a rule by ID or name, but only if it gives a reason.
        (
            "-- pgctl:ignore H45 because t is tiny\nCREATE INDEX i ON t (a);",
            vec![],
        ),
        (
            "CREATE INDEX i ON t (a); -- pgctl:ignore H45 because t is tiny",
            vec![],
        ),
        ("-- pgctl:ignore H45\nCREATE INDEX i ON t (a);", vec!["H45"]),
        (
            "-- pgctl:ignore-file H45 because t is tiny\nSELECT 1;\nCREATE INDEX i ON t (a);",
            vec![],
        ),
        (
            "-- pgctl:ignore create-index because t is tiny\nCREATE INDEX i ON t (a);",
            vec![],
        ),
        // A table whose creation is rolled back does not count as new.
        (
            "BEGIN; CREATE TABLE n (id int); ROLLBACK; CREATE INDEX i ON n (id);",
            vec!["H45"],
        ),
        (
            "BEGIN; CREATE TABLE n (id int); SAVEPOINT s; CREATE TABLE m (id int); ROLLBACK TO s; CREATE INDEX i ON n (id); COMMIT;",
            vec![],
        ),
        (
            "BEGIN; SAVEPOINT s; CREATE TABLE n (id int); ROLLBACK TO SAVEPOINT s; COMMIT; CREATE INDEX i ON n (id);",
            vec!["H45"],
        ),
        // Statements whose first keyword does not reveal their effect.
        ("EXPLAIN ANALYZE DELETE FROM t;", vec!["H73"]),
        ("EXPLAIN (ANALYZE, BUFFERS) UPDATE t SET a = 1;", vec!["H73"]),
        ("EXPLAIN (ANALYZE off) DELETE FROM t;", vec![]),
        ("EXPLAIN DELETE FROM t;", vec![]),
        (
            "WITH d AS (DELETE FROM t RETURNING id) SELECT count(*) FROM d;",
            vec!["H73"],
        ),
        (
            "WITH d AS (SELECT 1), e AS (UPDATE t SET a = 1 RETURNING id) INSERT INTO u SELECT id FROM e;",
            vec!["H73"],
        ),
        (
            "WITH d AS (DELETE FROM t WHERE id < 9 RETURNING id) SELECT count(*) FROM d;",
            vec![],
        ),
        ("DROP OWNED BY joe;", vec!["H74"]),
        ("REASSIGN OWNED BY joe TO ann;", vec!["H74"]),
        ("ALTER SCHEMA public RENAME TO old;", vec!["H14"]),
        ("ALTER SCHEMA public OWNER TO ann;", vec![]),
        (
            "ALTER TABLE ALL IN TABLESPACE slow SET TABLESPACE fast;",
            vec!["H51", "H78"],
        ),
        // Only user-defined functions can have unknown effects.
        ("VALUES (1);", vec![]),
        ("SELECT 1 WHERE (1 = 1);", vec![]),
        (
            "SELECT to_char(now(), 'YYYY'), string_agg(b, ',') FROM t;",
            vec![],
        ),
        ("SELECT my.f(a) FROM t;", vec!["H74"]),
        (
            "CREATE FUNCTION f(int) RETURNS int STABLE LANGUAGE sql AS 'SELECT 1'; SELECT f(a) FROM t;",
            vec![],
        ),
        // The volatility of built-in functions is known.
        ("ALTER TABLE t ADD c text DEFAULT repeat('x', 3);", vec![]),
        ("ALTER TABLE t ADD c float8 DEFAULT power(2, 3);", vec![]),
        ("ALTER TABLE t ADD c inet DEFAULT inet_client_addr();", vec![]),
        (
            "ALTER TABLE t ADD c text DEFAULT array_to_string(ARRAY[1, 2], ',');",
            vec![],
        ),
        (
            "ALTER TABLE t ADD c text DEFAULT timeofday();",
            vec!["H03", "H78"],
        ),
        (
            "ALTER TABLE t ADD c text DEFAULT my.power(2, 3);",
            vec!["H03", "H78"],
        ),
        // The column's definition continues after an array type.
        (
            "ALTER TABLE t ADD c text[] DEFAULT ARRAY[timeofday()];",
            vec!["H03", "H78"],
        ),
        (
            "ALTER TABLE t ADD c text[2][] DEFAULT ARRAY[timeofday()];",
            vec!["H03", "H78"],
        ),
        (
            "ALTER TABLE t ADD c text ARRAY[2] DEFAULT ARRAY[timeofday()];",
            vec!["H03", "H78"],
        ),
        // The statement after `COPY` data or a function body is still found.
        ("COPY t FROM stdin;\n1\t'\tx\n\\.\nDROP TABLE u;", vec!["H63"]),
        (
            "CREATE FUNCTION f() RETURNS int BEGIN ATOMIC SELECT 1; SELECT 2; END; DROP TABLE u;",
            vec!["H63"],
        ),
    ] {
        assert_eq!(rules(sql), expected, "{sql}");
    }
}

/// Counts the findings of `rule` for a script, given the schema `setup`.
fn count_findings(setup: &str, sql: &str, rule: &str) -> usize {
    let files = [("x.sql".to_owned(), sql.to_owned())];
    let analyzed = lint(&files, schema(setup), &Options::default());
    let findings = analyzed[0]
        .statements
        .iter()
        .flat_map(|analyzed| &analyzed.verdict.findings);
    findings.filter(|finding| finding.rule == rule).count()
}

#[test]
fn context_dependent_rules_fire_once_and_only_in_context() {
    let published = "CREATE TABLE t (id int PRIMARY KEY); CREATE PUBLICATION u FOR TABLE t;";
    let parent = "CREATE TABLE p (id int PRIMARY KEY); CREATE TABLE t (id int PRIMARY KEY, a int);";
    let indexed = "CREATE TABLE t (id int PRIMARY KEY, a int); CREATE INDEX i ON t (a);";
    // The last value of each case is the expected number of findings of the rule.
    for (rule, setup, sql, expected) in [
        // A missing lock_timeout is reported only at the first blocking statement.
        (
            "H76",
            SCHEMA,
            "ALTER TABLE t ADD c int; ALTER TABLE t ADD d int;",
            1,
        ),
        (
            "H76",
            SCHEMA,
            "SET lock_timeout = '1s'; ALTER TABLE t ADD c int;",
            0,
        ),
        ("H76", SCHEMA, "CREATE INDEX CONCURRENTLY i ON t (a);", 0),
        // The effect of a table rewrite on standbys.
        ("H78", SCHEMA, "ALTER TABLE t ALTER a TYPE bigint;", 1),
        ("H78", SCHEMA, "ALTER TABLE t ADD c int;", 0),
        // A subscriber does not have the new column yet.
        ("H79", published, "ALTER TABLE t ADD c int;", 1),
        ("H79", SCHEMA, "ALTER TABLE t ADD c int;", 0),
        // A table that is dropped from a publication is locked, and stays published only by other publications.
        ("H69", published, "ALTER PUBLICATION u DROP TABLE t;", 1),
        (
            "H79",
            SCHEMA,
            "ALTER PUBLICATION p DROP TABLE t; ALTER TABLE t ADD c int;",
            0,
        ),
        (
            "H79",
            published,
            "ALTER PUBLICATION u DROP TABLE t; ALTER TABLE t ADD c int;",
            0,
        ),
        (
            "H79",
            published,
            "CREATE PUBLICATION v FOR TABLE t; ALTER PUBLICATION v DROP TABLE t; ALTER TABLE t ADD c int;",
            1,
        ),
        // A foreign key without an index, and a duplicate index.
        (
            "H80",
            parent,
            "ALTER TABLE t ADD FOREIGN KEY (a) REFERENCES p NOT VALID;",
            1,
        ),
        (
            "H80",
            parent,
            "ALTER TABLE t ADD FOREIGN KEY (id) REFERENCES p NOT VALID;",
            0,
        ),
        ("H80", indexed, "CREATE INDEX CONCURRENTLY j ON t (a);", 1),
        ("H80", indexed, "CREATE INDEX CONCURRENTLY j ON t (a, id);", 0),
        // An anti-wraparound autovacuum is visible only on a running server, so the plan reports it and the linter
        // never does.
        ("H81", SCHEMA, "ALTER TABLE t ALTER a TYPE bigint;", 0),
    ] {
        assert_eq!(count_findings(setup, sql, rule), expected, "{rule}: {sql}");
    }
}

#[test]
fn reports_unparsable_statements_with_line_number() {
    let file = lint_sql("SELECT 1;\nSELEC 2;\n\\i other.sql\nSELECT 'never ends;\nDROP TABLE t;");
    let parse_failures: Vec<(usize, &str)> =
        file.statements.iter().filter_map(report::parse_failure).collect();
    assert_eq!(
        parse_failures.iter().map(|(line, _)| *line).collect::<Vec<_>>(),
        [2, 4],
        "{parse_failures:?}"
    );
}

#[test]
fn a_fix_replaces_the_statement_and_nothing_else() {
    let text = "-- kept\nCREATE INDEX i ON t (a); -- kept too\nSELECT 1;\n";
    let (new, count) = apply_fixes(text, &lint_sql(text));
    assert_eq!(count, 1);
    assert_eq!(
        new,
        "-- kept\nCREATE INDEX CONCURRENTLY i ON t (a); -- kept too\nSELECT 1;\n"
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(300))]
    /// Random sequences of SQL fragments must never cause a panic.
    #[test]
    fn mangled_sql_does_not_panic(words in proptest::collection::vec(prop_oneof![
        Just("ALTER TABLE t".to_owned()), Just("ADD COLUMN".to_owned()), Just("c int".to_owned()), Just("(".to_owned()),
        Just(")".to_owned()), Just("'".to_owned()), Just("$$".to_owned()), Just("\"".to_owned()), Just(";".to_owned()),
        Just(",".to_owned()), Just("CREATE INDEX".to_owned()), Just("ON t".to_owned()), Just("/*".to_owned()),
        Just("--".to_owned()), Just("DEFAULT".to_owned()), Just("CHECK".to_owned()), Just("REFERENCES".to_owned()),
        Just("PARTITION OF".to_owned()), Just("\\".to_owned()), Just("\u{e9}".to_owned()), Just("E'\\".to_owned()),
        Just("SET".to_owned()), Just("TYPE varchar(".to_owned()), Just("NOT NULL".to_owned()), "[ -~]{0,6}",
    ], 0..24), join in prop_oneof![Just(" "), Just(""), Just("\n")]) {
        let text = words.join(join);
        let files = lint(&[("x.sql".to_owned(), text.clone())], Catalog::default(), &Options::default());
        let _ = (report::text(&files), report::json(&files), report::sarif(&files), report::github(&files));
        let _ = apply_fixes(&text, &files[0]);
    }
}

#[test]
fn reports_concurrent_detach_with_default_partition() {
    let dump = "CREATE TABLE p (id int) PARTITION BY RANGE (id); CREATE TABLE d PARTITION OF p DEFAULT;
                CREATE TABLE c PARTITION OF p FOR VALUES FROM (0) TO (10);";
    assert_eq!(
        count_findings(dump, "ALTER TABLE p DETACH PARTITION c CONCURRENTLY;", "H58"),
        1
    );
    let without_default = dump.replace("CREATE TABLE d PARTITION OF p DEFAULT;", "");
    assert_eq!(
        count_findings(
            &without_default,
            "ALTER TABLE p DETACH PARTITION c CONCURRENTLY;",
            "H58"
        ),
        0
    );
}

/// A CHECK that is weaker than the bound does not avoid the scan, so the linter must report it.
#[test]
fn reports_attach_when_check_does_not_imply_bound() {
    for (check, implies_bound) in [
        ("id > 0", false),
        ("id IS NOT NULL AND id >= 0 AND id < 10", true),
    ] {
        let dump = format!(
            "CREATE TABLE p (id int) PARTITION BY RANGE (id); CREATE TABLE c (id int, CONSTRAINT near CHECK ({check}));"
        );
        let sql = "ALTER TABLE p ATTACH PARTITION c FOR VALUES FROM (0) TO (10);".to_owned();
        let analyzed = lint(&[("x.sql".to_owned(), sql)], schema(&dump), &Options::default()).remove(0);
        let verdict = &analyzed.statements[0].verdict;
        let reported = verdict.findings.iter().any(|finding| finding.rule == "H56");
        assert_eq!(reported, !implies_bound, "{check}: {verdict:?}");
    }
}

#[test]
fn rejects_non_schemas_and_marks_partial_dumps_incomplete() {
    // `None` means that the file is rejected. Otherwise the value is whether the schema counts as complete.
    for (dump, complete) in [
        ("this is no schema", None),
        ("SELECT 1;", None),
        ("ALTER TABLE t ADD c int;", None),
        (
            "-- PostgreSQL database dump\nSET client_encoding = 'UTF8';",
            Some(true),
        ),
        (SCHEMA, Some(true)),
        ("CREATE TABLE t (id int); ALTER TABLE u ADD c int;", Some(false)),
        ("CREATE TABLE t (id int); CREATE TABEL u;", Some(false)),
    ] {
        let actual = load_schema_file(dump).ok().map(|(catalog, _)| catalog.complete);
        assert_eq!(actual, complete, "{dump}");
    }
}

#[test]
fn plan_skips_down_migration() {
    let script = "-- +goose Up\nCREATE INDEX i ON t (a);\n-- +goose Down\nDROP INDEX i;\nDROP TABLE t;\n";
    let files = [("1.sql".to_owned(), script.to_owned())];
    let steps = plan(&files, &schema(SCHEMA), &PlanOptions::default()).expect("planning should succeed");
    let sql: Vec<&str> = steps
        .iter()
        .flat_map(|step| &step.sql)
        .map(String::as_str)
        .collect();
    assert_eq!(sql.len(), 1, "{sql:?}");
    assert!(sql[0].starts_with("CREATE INDEX CONCURRENTLY"), "{sql:?}");
}
