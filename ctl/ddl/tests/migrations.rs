//! Tests linting a migration history, which a migration tool applies file by file. Strings such as `H45` (a `CREATE
//! INDEX` that blocks writes) are lint rule IDs; see `docs/ddl-rules.md`. A statement's `verdict` holds its locks,
//! scans, rewrites and findings.

use ddl::analysis::Severity;
use ddl::catalog::Catalog;
use ddl::lint::{AnalyzedFile, Options, apply_fixes, lint, schema};

fn analyzed(files: &[(&str, &str)], catalog: Catalog) -> Vec<AnalyzedFile> {
    let files: Vec<(String, String)> = files
        .iter()
        .map(|(path, text)| ((*path).to_owned(), (*text).to_owned()))
        .collect();
    let options = Options {
        history: true,
        ..Options::default()
    };
    lint(&files, catalog, &options)
}

/// Returns the rule and severity of each warning and danger in the last file.
fn serious_findings(files: &[(&str, &str)], catalog: Catalog) -> Vec<(&'static str, Severity)> {
    let analyzed = analyzed(files, catalog);
    let last = analyzed.last().expect("the result should contain a file");
    let findings = last
        .statements
        .iter()
        .flat_map(|analyzed| &analyzed.verdict.findings);
    findings
        .filter(|finding| finding.severity > Severity::Advice)
        .map(|finding| (finding.rule, finding.severity))
        .collect()
}

fn dangers(files: &[(&str, &str)], catalog: Catalog) -> Vec<&'static str> {
    let findings_of_last_file = serious_findings(files, catalog).into_iter();
    findings_of_last_file
        .filter(|(_, severity)| *severity == Severity::Danger)
        .map(|(rule, _)| rule)
        .collect()
}

#[test]
fn objects_created_in_the_same_file_have_no_findings() {
    for sql in [
        "CREATE TABLE IF NOT EXISTS n (id int PRIMARY KEY, o int); CREATE INDEX IF NOT EXISTS n_o ON n (o); ALTER TABLE n ADD CHECK (o > 0);",
        "CREATE TYPE m AS ENUM ('a'); CREATE TYPE x AS ENUM ('b'); DROP TYPE x; ALTER TYPE m RENAME TO n; ALTER TYPE n RENAME VALUE 'a' TO 'c';",
        "CREATE DOMAIN d AS int; ALTER DOMAIN d ADD CHECK (VALUE > 0); ALTER DOMAIN d RENAME TO e; DROP DOMAIN e;",
        "CREATE SCHEMA s; CREATE TABLE s.n (id int); DROP SCHEMA s CASCADE;",
        "CREATE TABLE a (id int PRIMARY KEY); ALTER TABLE a RENAME TO b; CREATE INDEX ON b (id); ALTER TABLE b ALTER id TYPE bigint;",
        "CREATE TABLE \"User\" (id int); ALTER TABLE \"User\" RENAME COLUMN id TO \"userId\"; CREATE INDEX ON \"User\" (\"userId\"); DROP TABLE \"User\";",
        "CREATE MATERIALIZED VIEW v AS SELECT 1 AS a; CREATE UNIQUE INDEX ON v (a); REFRESH MATERIALIZED VIEW v;",
    ] {
        assert_eq!(
            serious_findings(&[("1.sql", sql)], Catalog::default()),
            [],
            "{sql}"
        );
    }
}

#[test]
fn objects_from_earlier_files_get_warnings() {
    let files = [
        ("1.sql", "CREATE TABLE orders (id bigint PRIMARY KEY, day date);"),
        ("2.sql", "CREATE INDEX orders_day ON orders (day);"),
    ];
    assert_eq!(
        serious_findings(&files, Catalog::default()),
        [("H45", Severity::Warning)]
    );
    let analyzed = analyzed(&files, Catalog::default());
    let (text, count) = apply_fixes(files[1].1, &analyzed[1]);
    assert_eq!(
        (text.as_str(), count),
        (files[1].1, 0),
        "a statement on an object from an earlier file must not be fixed"
    );
    // An object in the schema dump is always treated as in use.
    assert_eq!(dangers(&files[1..], schema(files[0].1)), ["H45"]);
}

#[test]
fn tracks_rewrites_and_scans_across_renames() {
    let dump = "CREATE TYPE mood AS ENUM ('a', 'b'); CREATE DOMAIN code AS int;
        CREATE TABLE person (id bigint PRIMARY KEY, m mood, c code, n int NOT NULL, name varchar(10), boss bigint REFERENCES person (id));
        CREATE TABLE pet (id bigint PRIMARY KEY, person bigint, CONSTRAINT of_whom FOREIGN KEY (person) REFERENCES person (id));
        CREATE INDEX person_n ON person (n);";
    // Each case gives whether the script's last statement rewrites a table, and whether it scans one.
    for (sql, rewrites, scans) in [
        (
            "ALTER TYPE mood RENAME TO old; CREATE TYPE mood AS ENUM ('a'); ALTER TABLE person ALTER m TYPE mood USING m::text::mood;",
            true,
            true,
        ),
        (
            "ALTER TABLE person RENAME TO people; ALTER TABLE people ALTER n TYPE bigint;",
            true,
            true,
        ),
        (
            "ALTER TABLE person RENAME COLUMN n TO number; ALTER TABLE person ALTER number TYPE bigint;",
            true,
            true,
        ),
        (
            "ALTER TABLE person RENAME COLUMN name TO called; ALTER TABLE person ALTER called TYPE varchar(5);",
            true,
            true,
        ),
        (
            "ALTER TABLE person RENAME COLUMN name TO called; ALTER TABLE person ALTER called TYPE varchar(20);",
            false,
            false,
        ),
        (
            "ALTER TABLE person RENAME COLUMN n TO number; ALTER TABLE person ALTER number SET NOT NULL;",
            false,
            false,
        ),
        (
            "ALTER TABLE person RENAME COLUMN name TO called; ALTER TABLE person ALTER called SET NOT NULL;",
            false,
            true,
        ),
        (
            "ALTER DOMAIN code RENAME TO number; ALTER DOMAIN number ADD CHECK (VALUE > 0);",
            false,
            true,
        ),
        (
            "ALTER TABLE person SET SCHEMA hr; ALTER TABLE hr.person ALTER n TYPE bigint;",
            true,
            true,
        ),
        (
            "ALTER SCHEMA public RENAME TO hr; ALTER TABLE hr.person ALTER n TYPE bigint;",
            true,
            true,
        ),
    ] {
        let analyzed = analyzed(&[("1.sql", sql)], schema(dump));
        let last = &analyzed[0]
            .statements
            .last()
            .expect("the script should contain a statement")
            .verdict;
        assert_eq!(!last.rewrites.is_empty(), rewrites, "{sql}: {last:?}");
        assert_eq!(!last.scans.is_empty(), scans, "{sql}: {last:?}");
    }
    // A foreign key's referenced table is locked under its new name.
    let sql = "ALTER TABLE person RENAME TO people; ALTER TABLE pet DROP CONSTRAINT of_whom;";
    let analyzed = analyzed(&[("1.sql", sql)], schema(dump));
    let locks = &analyzed[0].statements[1].verdict.locks;
    assert!(locks.keys().any(|name| name.name == "people"), "{locks:?}");
}

#[test]
fn detects_tools_that_wrap_files_in_transactions() {
    let build = "CREATE INDEX CONCURRENTLY i ON t (a);";
    let two_statements = format!("{build}\nALTER TABLE t ADD c int;");
    let mark = |mark: &str| format!("{mark}\n{build}");
    // The expected value is the severity of `H77` (CONCURRENTLY inside a transaction), or `None` if it is not reported.
    for (path, text, expected) in [
        // No tool is recognized.
        ("1.sql", build.to_owned(), None),
        // goose, dbmate and sql-migrate are recognized by their comments, which can also disable the transaction.
        ("1.sql", mark("-- +goose Up"), Some(Severity::Danger)),
        ("1.sql", mark("-- +goose NO TRANSACTION\n-- +goose Up"), None),
        ("1.sql", mark("-- migrate:up"), Some(Severity::Danger)),
        ("1.sql", mark("-- migrate:up transaction:false"), None),
        ("1.sql", mark("-- +migrate Up"), Some(Severity::Danger)),
        ("1.sql", mark("-- +migrate Up notransaction"), None),
        // Other tools are recognized by the path. Most of them use a transaction only for several statements.
        (
            "2020-01-01-000000_x/up.sql",
            build.to_owned(),
            Some(Severity::Danger),
        ),
        ("1_x.up.sql", build.to_owned(), None),
        ("1_x.up.sql", two_statements.clone(), Some(Severity::Danger)),
        ("V1__x.sql", build.to_owned(), None),
        ("V1__x.sql", two_statements.clone(), Some(Severity::Danger)),
        // Only some versions of this tool use a transaction, so the finding is just a warning.
        ("20200101_x/migration.sql", build.to_owned(), None),
        (
            "20200101_x/migration.sql",
            two_statements,
            Some(Severity::Warning),
        ),
    ] {
        let findings_of_last_file = serious_findings(&[(path, &text)], Catalog::default());
        let h77_severity = findings_of_last_file
            .iter()
            .find(|(rule, _)| *rule == "H77")
            .map(|(_, severity)| *severity);
        assert_eq!(h77_severity, expected, "{path}: {text}");
    }
    let text = "-- migrate:up\nCREATE INDEX i ON t (a);\n";
    let analyzed = analyzed(&[("1.sql", text)], Catalog::default());
    assert_eq!(
        apply_fixes(text, &analyzed[0]),
        (text.to_owned(), 0),
        "no fix must be applied, because the server rejects CONCURRENTLY in a transaction"
    );
}

#[test]
fn accepts_unreserved_keywords_as_identifiers() {
    let sql = "CREATE TABLE filters (id int PRIMARY KEY, exclude boolean, \"current\" int);
        UPDATE versions SET state = 'old' WHERE id = 1 AND current;
        CREATE TABLE rates (id int, period tstzrange, PRIMARY KEY (id, period WITHOUT OVERLAPS));
        ALTER TABLE filters ADD COLUMN check_it int;";
    let analyzed = analyzed(&[("1.sql", sql)], Catalog::default());
    let parse_failures: Vec<_> = analyzed[0]
        .statements
        .iter()
        .filter_map(ddl::report::parse_failure)
        .collect();
    assert!(parse_failures.is_empty(), "{parse_failures:?}");
}
