//! Compares how the DDL linter and a real server read the same SQL: identifiers, pasted Unicode characters, foreign
//! keys on new tables, and fixes. `server.trace` runs SQL in a transaction that is rolled back, and returns its locks,
//! rewrites and scans.

use crate::server::rows;
use crate::{analyzed, differences, on_each_version};
use ddl::lint::{AnalyzedFile, Options, apply_fixes, lint, schema};
use ddl::report;
use ddl::text::split;
use std::collections::BTreeSet;

const SETUP: &str = "CREATE TABLE t (id int, a int); \
    CREATE TABLE p (id int PRIMARY KEY); INSERT INTO p VALUES (1); ANALYZE p; \
    CREATE TABLE m (a int) PARTITION BY LIST (a); CREATE TABLE m1 PARTITION OF m FOR VALUES IN (1);";

/// Lints `sql` against `SETUP`, with fixes that must run on every supported version.
fn lint_against_setup(sql: &str) -> AnalyzedFile {
    let options = Options {
        portable: true,
        ..Options::default()
    };
    lint(&[("1.sql".to_owned(), sql.to_owned())], schema(SETUP), &options).remove(0)
}

#[test]
fn identifiers_match_the_system_catalog() {
    on_each_version(async |server| {
        let client = server.connect().await.expect("a connection should be available");
        // The linter must derive the same table, index and sequence names as the server, from names that are too long,
        // quoted, not ASCII, or written with Unicode escapes.
        for name in [
            &"N".repeat(64),
            &"é".repeat(40),
            &format!("\"{}\"", "Q\"\"".repeat(40)),
            "\"\"\"a\"\"\"",
            "€uro",
            "ÄB",
            "a\u{a0}",
            r#"U&"d\0061t\+01F600\D83D\DE00\\""#,
            r#"U&"d!0061t" UESCAPE '!'"#,
        ] {
            let sql = format!("CREATE TABLE {name} ({name} serial UNIQUE)");
            server.prepare(&client, &sql).await.expect("the SQL should run");
            let query = "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace";
            let server_names = rows(&client, query)
                .await
                .expect("the query should succeed")
                .concat();
            let catalog = schema(&sql);
            let linter_names = catalog
                .tables
                .keys()
                .chain(catalog.indexes.keys())
                .chain(catalog.sequences.keys());
            let linter_names: BTreeSet<String> = linter_names.map(|name| name.name.clone()).collect();
            assert_eq!(linter_names, BTreeSet::from_iter(server_names), "{sql}");
        }
        // `@` stands for a name whose two spellings differ only after byte 63.
        for (setup, sql) in [
            (
                "CREATE TABLE t (@ int CHECK (@ IS NOT NULL))",
                "ALTER TABLE t ALTER @ SET NOT NULL",
            ),
            (
                "CREATE TABLE t (@ varchar(5))",
                "ALTER TABLE t ALTER @ TYPE text USING @::text",
            ),
            (
                "CREATE TABLE t (@ int)",
                "ALTER TABLE t ALTER @ TYPE int USING @ + 1",
            ),
            ("CREATE TABLE @ (a int)", "DROP TABLE @"),
            (
                "CREATE TABLE t (@ int) PARTITION BY LIST (@); CREATE TABLE c (@ int NOT NULL CHECK (@ = 1))",
                "ALTER TABLE t ATTACH PARTITION c FOR VALUES IN (1)",
            ),
        ] {
            let (setup, sql) = (
                setup.replace('@', &"N".repeat(70)),
                sql.replace('@', &"n".repeat(64)),
            );
            server.prepare(&client, &setup).await.expect("the SQL should run");
            let trace = server.trace(&client, &sql).await.expect("valid SQL");
            let analyzed = analyzed(server.version, &setup, &sql);
            let failures = differences(&analyzed, &trace, false);
            assert!(failures.is_empty(), "{sql}: {failures:?}");
            // The safer SQL that the findings suggest must run too.
            for step in analyzed
                .verdict
                .findings
                .iter()
                .flat_map(|finding| split(&finding.safe_sql))
            {
                client.batch_execute(step.text).await.expect(step.text);
            }
        }
    });
}

#[test]
fn pasted_characters_are_named_and_rejected_as_by_the_server() {
    on_each_version(async |server| {
        let client = server.connect().await.expect("a connection should be available");
        server.prepare(&client, SETUP).await.expect("the SQL should run");
        let mut failures = Vec::new();
        for c in ['\u{a0}', '\u{200b}', '\u{3000}', '\u{feff}', '\u{2019}'] {
            // `@` stands for the character. The flag is whether the report must name its code point.
            for (template, named) in [
                ("SELECT 1;@ALTER TABLE t ADD b int", true),
                ("SELECT 1;@", true),
                ("ALTER@TABLE t ADD b int", true),
                ("ALTER TABLE t ADD COLUMN b@int", true),
                ("ALTER TABLE t ADD COLUMN@b int", true),
                ("ALTER TABLE t ADD b int NOT@NULL", true),
                ("ALTER TABLE t ALTER a SET NOT NULL@", true),
                ("CREATE TABLE n (a@int)", true),
                ("CREATE TABLE n (@a int)", true),
                ("CREATE INDEX CONCURRENTLY@i ON t (a)", true),
                ("CREATE INDEX i ON t (a)@;", true),
                ("SELECT '@', $$@$$ /* @ */ AS \"@\" -- @", false),
            ] {
                let sql = template.replace('@', &c.to_string());
                let file = lint_against_setup(&sql);
                let rejected = file
                    .statements
                    .iter()
                    .any(|analyzed| report::parse_failure(analyzed).is_some());
                let text = report::text(&[file]);
                // The linter must reject exactly what the server rejects, and name the character where required.
                if rejected != server.trace(&client, &sql).await.is_err()
                    || named != text.contains(&format!("U+{:04X}", u32::from(c)))
                {
                    failures.push(format!("{sql:?}: rejected: {rejected}"));
                }
            }
        }
        assert!(failures.is_empty(), "{}", failures.join("\n"));
    });
}

#[test]
fn a_foreign_key_on_a_new_table_scans_only_if_it_has_rows() {
    const ADD: &str = "ALTER TABLE n ADD FOREIGN KEY (a) REFERENCES p";
    on_each_version(async |server| {
        let client = server.connect().await.expect("a connection should be available");
        server.prepare(&client, SETUP).await.expect("the SQL should run");
        // Each case creates the table `n`, with or without rows, and then changes it. The linter must predict whether
        // the change scans a table.
        for (definition, change) in [
            ("(a int)", ADD),
            ("(a int); INSERT INTO t VALUES (1)", ADD),
            ("(a int); INSERT INTO n VALUES (1)", ADD),
            ("(a int); DO $$ BEGIN INSERT INTO n VALUES (1); END $$", ADD),
            ("(a int); WITH w AS (INSERT INTO n VALUES (1)) SELECT 1", ADD),
            ("AS SELECT 1 AS a", ADD),
            (
                "(a int) PARTITION BY LIST (a); CREATE TABLE d PARTITION OF n DEFAULT; INSERT INTO d VALUES (1)",
                ADD,
            ),
            ("(a int)", "ALTER TABLE n ADD b int DEFAULT 1 REFERENCES p"),
            ("(a int REFERENCES p)", "ALTER TABLE n ALTER a TYPE bigint"),
        ] {
            let sql = format!("CREATE TABLE n {definition}; {change}");
            let trace = server.trace(&client, &sql).await.expect("the SQL should run");
            let last = lint_against_setup(&sql)
                .statements
                .pop()
                .expect("the script should contain a statement");
            assert_eq!(last.verdict.scans.is_empty(), trace.scanned.is_empty(), "{sql}");
        }
    });
}

#[test]
fn portable_fixes_run_on_every_version_and_create_the_same_constraints() {
    on_each_version(async |server| {
        let client = server.connect().await.expect("a connection should be available");
        // The number is how many statements must be replaced.
        for (sql, fixes) in [
            ("ALTER TABLE t ALTER a SET NOT NULL;", 1),
            ("ALTER TABLE t ADD PRIMARY KEY (id, a);", 1),
            (
                "SET lock_timeout = '9s' -- c\n; CREATE INDEX i ON t (a) -- c\r;\nSELECT 1;",
                1,
            ),
            ("ALTER TABLE m ADD FOREIGN KEY (a) REFERENCES p;", 0),
            ("ALTER TABLE m DETACH PARTITION m1;", 0),
        ] {
            let (fixed_sql, count) = apply_fixes(sql, &lint_against_setup(sql));
            assert_eq!(count, fixes, "{fixed_sql}");
            // Run the original and the fixed script from the same setup, and compare the resulting constraints.
            let mut results = Vec::new();
            for script in [sql, &fixed_sql] {
                server.prepare(&client, SETUP).await.expect("the SQL should run");
                for step in split(script) {
                    client.batch_execute(step.text).await.expect(step.text);
                }
                let query = "SELECT conname, pg_get_constraintdef(oid) FROM pg_constraint \
                    WHERE connamespace = 'public'::regnamespace ORDER BY 1, 2";
                results.push(rows(&client, query).await.expect("the query should succeed"));
            }
            assert_eq!(results[0], results[1], "{fixed_sql}");
        }
    });
}
