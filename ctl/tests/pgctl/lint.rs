//! Tests `pgctl ddl lint` as CI systems use it: output formats, configuration, thresholds and exit codes.

use crate::agent::{code, err, json, out};
use std::path::Path;
use std::process::{Command, Output};

/// Two statements: a blocking index build (rule H45, a danger) and disabled triggers (rule H54, a warning).
const SCRIPT: &str = "CREATE INDEX i ON t (a);\nALTER TABLE t DISABLE TRIGGER ALL;\n";

fn script_dir() -> tempfile::TempDir {
    let dir = tempfile::tempdir().expect("could not create a directory");
    std::fs::write(dir.path().join("up.sql"), SCRIPT).expect("could not write the file");
    dir
}

fn lint(dir: &Path, args: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_pgctl"))
        .args(["ddl", "lint"])
        .args(args)
        .current_dir(dir)
        .output()
        .expect("could not run pgctl")
}

#[test]
fn sarif_lists_rules_locations_and_levels() {
    let dir = script_dir();
    let output = lint(dir.path(), &["--format", "sarif", "up.sql"]);
    assert_eq!(code(&output), 1, "{}", err(&output));
    let document = json(&output);
    assert_eq!(document["version"], "2.1.0");
    let run = &document["runs"][0];
    let results = run["results"].as_array().expect("results");
    let rules = run["tool"]["driver"]["rules"].as_array().expect("rules");
    let danger = results
        .iter()
        .find(|result| result["ruleId"] == "H45")
        .expect("rule H45 should be reported");
    assert_eq!(danger["level"], "error");
    let location = &danger["locations"][0]["physicalLocation"];
    assert_eq!(location["artifactLocation"]["uri"], "up.sql");
    assert_eq!(location["region"]["startLine"], 1);
    for result in results {
        assert!(
            rules.iter().any(|rule| rule["id"] == result["ruleId"]),
            "{result} refers to a rule that is not listed"
        );
    }
}

#[test]
fn threshold_sets_exit_code_without_hiding_findings() {
    let dir = script_dir();
    std::fs::write(dir.path().join("up.sql"), "ALTER TABLE t DISABLE TRIGGER ALL;")
        .expect("could not write the file");
    for (threshold, expected) in [("danger", 0), ("warning", 1), ("advice", 1)] {
        let output = lint(dir.path(), &["--threshold", threshold, "up.sql"]);
        assert_eq!(code(&output), expected, "{threshold}: {}", out(&output));
        assert!(out(&output).contains("H54"), "{threshold}: {}", out(&output));
    }
    std::fs::write(dir.path().join("up.sql"), "CREATE TABEL x").expect("could not write the file");
    assert_eq!(
        code(&lint(dir.path(), &["up.sql"])),
        2,
        "a parse error has its own exit code"
    );
}

#[test]
fn finds_config_file_and_options_override_it() {
    let dir = script_dir();
    let config = "pg = 13\nignore = [\"H45\"]\nseverity = { H54 = \"danger\" }\n";
    std::fs::write(dir.path().join(".pgctl-ddl.toml"), config).expect("could not write the file");
    let with_default_config = lint(dir.path(), &["up.sql"]);
    assert!(
        !out(&with_default_config).contains("H45") && out(&with_default_config).contains("danger H54"),
        "{}",
        out(&with_default_config)
    );
    assert_eq!(code(&with_default_config), 1);
    std::fs::write(dir.path().join("other.toml"), "").expect("could not write the file");
    let named = lint(dir.path(), &["--config", "other.toml", "up.sql"]);
    assert!(out(&named).contains("H45"), "{}", out(&named));
    // DETACH CONCURRENTLY requires PostgreSQL 14, so the suggestion depends on the version.
    std::fs::write(dir.path().join("up.sql"), "ALTER TABLE p DETACH PARTITION c;")
        .expect("could not write the file");
    let by_file = out(&lint(dir.path(), &["up.sql"]));
    let by_option = out(&lint(dir.path(), &["--pg", "18", "up.sql"]));
    assert!(
        !by_file.contains("CONCURRENTLY;") && by_option.contains("CONCURRENTLY;"),
        "{by_file}{by_option}"
    );
    // Each invalid configuration is listed with text that its error must contain.
    for (text, word) in [
        ("pg = 9", "13 to 19"),
        ("ignore = [\"H99\"]", "H99"),
        ("pq = 15", "pq"),
    ] {
        std::fs::write(dir.path().join("other.toml"), text).expect("could not write the file");
        let output = lint(dir.path(), &["--config", "other.toml", "up.sql"]);
        assert_eq!(code(&output), 2, "{text}");
        assert!(err(&output).contains(word), "{}", err(&output));
    }
}

/// With `--transaction`, the `UPDATE` runs while the lock of the `ALTER TABLE` is still held, which rule H75 reports.
#[test]
fn transaction_option_wraps_each_file() {
    let dir = script_dir();
    let text = "ALTER TABLE t ADD c int;\nUPDATE t SET c = 1 WHERE a = 2;\n";
    std::fs::write(dir.path().join("up.sql"), text).expect("could not write the file");
    assert!(!out(&lint(dir.path(), &["up.sql"])).contains("H75"));
    let in_transaction = lint(dir.path(), &["--transaction", "up.sql"]);
    assert!(out(&in_transaction).contains("H75"), "{}", out(&in_transaction));
}

/// Invalid input is never ignored: every output format reports its location and the reason.
#[test]
fn reports_invalid_input_with_location_in_every_format() {
    let long_select = |count: usize| format!("SELECT {};", vec!["1"; count].join(" + ")).into_bytes();
    let utf16: Vec<u8> = [0xff, 0xfe]
        .into_iter()
        .chain(
            "SELECT 1;\nCREATE TABEL x;"
                .encode_utf16()
                .flat_map(u16::to_le_bytes),
        )
        .collect();
    // Each case is (name, contents, reported line, expected text, whether it counts as unreadable).
    let cases: [(&str, Vec<u8>, u64, &str, bool); 12] = [
        (
            "bad",
            b"SELECT 1;\n\nCREATE TABEL x (a int);".to_vec(),
            3,
            "near CREATE",
            true,
        ),
        (
            "mail",
            b"hello, this is a letter\nand no SQL".to_vec(),
            1,
            "near hello",
            true,
        ),
        ("json", b"{\"a\": 1}".to_vec(), 1, "near {", true),
        ("latin", b"-- x\nSELECT '\xfc';".to_vec(), 2, "iconv", true),
        ("utf16", utf16, 2, "near CREATE", true),
        ("dump", b"PGDMP\x01\n\0\0".to_vec(), 2, "pg_restore", true),
        (
            "open",
            b"SELECT 1;\nSELECT 'x;\nSELECT 2;".to_vec(),
            2,
            "unterminated",
            true,
        ),
        (
            "dollar",
            b"DO $a$ BEGIN END $b$;".to_vec(),
            1,
            "unterminated",
            true,
        ),
        ("long", long_select(30_000), 1, "too long", true),
        (
            "variable",
            b"ALTER TABLE :t ADD c int;".to_vec(),
            1,
            ":variables",
            true,
        ),
        (
            "meta",
            b"SELECT 1;\n\\i other.sql\n".to_vec(),
            2,
            "\\i is a psql meta-command",
            false,
        ),
        (
            "gexec",
            b"SELECT 'DROP TABLE t' \\gexec\n".to_vec(),
            1,
            "\\gexec is a psql meta-command",
            false,
        ),
    ];
    for (name, bytes, line, reason, is_unreadable) in cases {
        let dir = tempfile::tempdir().expect("could not create a directory");
        std::fs::write(dir.path().join("x.sql"), bytes).expect("could not write the file");
        let output = lint(dir.path(), &["x.sql"]);
        let report = out(&output);
        assert_eq!(
            code(&output),
            if is_unreadable { 2 } else { 0 },
            "{name}: {report}{}",
            err(&output)
        );
        assert!(
            report.contains(&format!("x.sql:{line}: ")) && report.contains(reason),
            "{name}: {report}"
        );
        let document = json(&lint(dir.path(), &["-o", "json", "x.sql"]));
        let (list, text) = if is_unreadable {
            ("unreadable", "reason")
        } else {
            ("remarks", "message")
        };
        let reported = document[list]
            .as_array()
            .expect("a list")
            .iter()
            .any(|it| it["line"] == line && it[text].as_str().is_some_and(|text| text.contains(reason)));
        assert!(reported, "{name}: {document}");
        let github = out(&lint(dir.path(), &["--format", "github", "x.sql"]));
        assert!(
            github.contains(&format!("file=x.sql,line={line},")),
            "{name}: {github}"
        );
        let sarif = json(&lint(dir.path(), &["--format", "sarif", "x.sql"]));
        let reported = sarif["runs"][0]["results"]
            .as_array()
            .expect("results")
            .iter()
            .any(|it| {
                it["locations"][0]["physicalLocation"]["region"]["startLine"] == line
                    && it["message"]["text"]
                        .as_str()
                        .is_some_and(|text| text.contains(reason))
            });
        assert!(reported, "{name}: {sarif}");
    }
}

/// The linter does not guess effects that the text does not show. Each case gives the expected severity of rule H74
/// (opaque code), or an empty string for no finding.
#[test]
fn reports_blocks_and_function_calls_as_opaque() {
    for (sql, severity) in [
        (
            "DO $$ BEGIN EXECUTE 'ALTER TABLE t ADD c int'; END $$;",
            "warning",
        ),
        ("CALL change_it();", "warning"),
        ("SELECT change_it('t');", "advice"),
        ("SELECT other.count('t');", "advice"),
        (
            "SELECT setval('s', 7), pg_catalog.set_config('search_path', '', false);",
            "",
        ),
        ("SELECT change_it(id) FROM t;", "advice"),
        ("SELECT count(id) FROM t;", ""),
    ] {
        let dir = tempfile::tempdir().expect("could not create a directory");
        std::fs::write(dir.path().join("x.sql"), sql).expect("could not write the file");
        let document = json(&lint(dir.path(), &["-o", "json", "x.sql"]));
        let findings = document["statements"][0]["findings"]
            .as_array()
            .expect("findings");
        let found = findings.iter().find(|finding| finding["rule"] == "H74");
        let found = found.map_or("", |finding| finding["severity"].as_str().unwrap_or_default());
        assert_eq!(found, severity, "{sql}: {document}");
        assert_eq!(document["statements"][0]["rewrites"], false, "{sql}");
    }
}

/// A file larger than any schema change is rejected before it is loaded into memory.
#[test]
fn rejects_oversized_file_without_reading_it_all() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let file = std::fs::File::create(dir.path().join("x.sql")).expect("could not create the file");
    // The file is sparse, so it uses no disk space, but it would not fit in memory.
    file.set_len(1 << 40).expect("could not set the file size");
    let output = lint(dir.path(), &["x.sql"]);
    assert_eq!(code(&output), 2);
    assert!(
        out(&output).contains("x.sql:1: ") && out(&output).contains("pg_dump"),
        "{}",
        out(&output)
    );
}

#[test]
fn rejects_invalid_schema_file() {
    let dir = script_dir();
    std::fs::write(dir.path().join("s.sql"), "SELECT 1;\nthis is no schema")
        .expect("could not write the file");
    let output = lint(dir.path(), &["--schema", "s.sql", "up.sql"]);
    assert_eq!(code(&output), 2, "{}", out(&output));
    assert!(
        err(&output).contains("s.sql:2: ") && err(&output).contains("pg_dump"),
        "{}",
        err(&output)
    );
    std::fs::write(
        dir.path().join("s.sql"),
        "CREATE TABLE t (a int);\nCREATE TABEL u;",
    )
    .expect("could not write the file");
    let output = lint(dir.path(), &["--schema", "s.sql", "up.sql"]);
    assert_eq!(code(&output), 1, "{}", out(&output));
    assert!(err(&output).contains("s.sql:2: "), "{}", err(&output));
}

/// The linter reads the same files, in the same order, as `apply` would run.
#[test]
fn reads_directory_in_migration_order_without_down_migrations() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let write = |name: &str, text: &str| {
        let path = dir.path().join(name);
        std::fs::create_dir_all(path.parent().expect("the path should have a parent directory"))
            .expect("could not create the directory");
        std::fs::write(path, text).expect("could not write the file");
    };
    write("m/V10__index.sql", "CREATE INDEX i ON new (a);");
    write("m/V2__table.sql", "CREATE TABLE new (a int);");
    write("m/U2__table.sql", "DROP TABLE old;");
    let document = json(&lint(dir.path(), &["-o", "json", "m"]));
    let reported = |list: &str| -> Vec<(String, u64)> {
        let list = document[list].as_array().expect("a list").iter();
        list.map(|it| {
            let file = it["file"].as_str().expect("a file").to_owned();
            (file, it["line"].as_u64().expect("a line"))
        })
        .collect()
    };
    let at = |file: &str, line| (file.to_owned(), line);
    assert_eq!(
        reported("statements"),
        [at("m/V2__table.sql", 1), at("m/V10__index.sql", 1)],
        "{document}"
    );
    assert_eq!(reported("remarks"), [at("m/U2__table.sql", 1)], "{document}");
    // A later migration must assume that the table is in use.
    assert_eq!(
        document["statements"][1]["findings"].as_array().map(Vec::len),
        Some(1)
    );
    write("11/up.sql", "SELECT 1;");
    write("11/down.sql", "DROP TABLE old;");
    // A down migration is skipped when listed with other files, as by `*.sql`, and read when given alone.
    let all = out(&lint(dir.path(), &["11/down.sql", "11/up.sql"]));
    assert!(
        !all.contains("DROP TABLE") && all.contains("11/down.sql:1: note: skipped"),
        "{all}"
    );
    // Rule H63 reports the `DROP TABLE`.
    let down_only = out(&lint(dir.path(), &["11/down.sql"]));
    assert!(down_only.contains("H63"), "{down_only}");
}

#[test]
fn fix_preserves_down_section() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let script =
        "-- +goose NO TRANSACTION\n-- +goose Up\nCREATE INDEX i ON t (a);\n-- +goose Down\nDROP INDEX i;\n";
    std::fs::write(dir.path().join("x.sql"), script).expect("could not write the file");
    lint(dir.path(), &["--fix", "x.sql"]);
    let fixed = std::fs::read_to_string(dir.path().join("x.sql")).expect("could not read the file");
    assert_eq!(fixed, script.replace("CREATE INDEX", "CREATE INDEX CONCURRENTLY"));
}

#[test]
fn reads_diesel_and_sqitch_directories_in_order() {
    let dir = tempfile::tempdir().expect("could not create a directory");
    let write = |path: &str, text: &str| {
        let path = dir.path().join(path);
        std::fs::create_dir_all(path.parent().expect("the path should have a parent directory"))
            .expect("could not create the directory");
        std::fs::write(path, text).expect("could not write the file");
    };
    let (table, index) = ("CREATE TABLE n (id int, a int);", "CREATE INDEX n_a ON n (a);");
    write("diesel/20170305100000_table/up.sql", table);
    write("diesel/2017-08-31-230457_index/up.sql", index);
    write(
        "sqitch.plan",
        "%syntax-version=1.0.0\n\ntables/second 2020 A <a>\nfirst 2021 A <a>\n",
    );
    write("sql/deploy/tables/second.sql", table);
    write("sql/deploy/first.sql", index);
    write("sql/verify/first.sql", "SELECT nothing;");
    for directory in ["diesel", "sql", "sql/deploy", "."] {
        let output = lint(dir.path(), &["-o", "json", directory]);
        // In the wrong order, the index would be on an unknown table, which is a danger.
        assert_eq!(code(&output), 0, "{directory}: {}", out(&output));
        let report = json(&output).to_string();
        assert!(
            report.contains("H45"),
            "{directory}: H45 should be reported, because the table may already be in use\n{report}"
        );
    }
    let since = ["--since", "2017-08-31-230457_index", "diesel"];
    assert_eq!(
        code(&lint(dir.path(), &since)),
        1,
        "an index on an already deployed table should be a danger"
    );
}

#[test]
fn fix_uses_new_syntax_only_for_a_known_target_version() {
    for (config, flags, new_syntax) in [
        ("", &[][..], false),
        ("ignore = ['H12']", &[], false),
        ("pg = 18", &[], true),
        ("", &["--pg", "18"], true),
        ("pg = 18", &["--pg", "17"], false),
    ] {
        let directory = script_dir();
        let script = directory.path().join("up.sql");
        std::fs::write(&script, "ALTER TABLE t ALTER c SET NOT NULL;").expect("could not write the file");
        std::fs::write(directory.path().join(".pgctl-ddl.toml"), config).expect("could not write the file");
        lint(directory.path(), &[flags, &["--fix", "up.sql"]].concat());
        let fixed = std::fs::read_to_string(script).expect("could not read the file");
        assert!(fixed.contains("VALIDATE"), "{fixed}");
        assert_eq!(fixed.contains("NOT NULL c"), new_syntax, "{config} {flags:?}");
    }
}

#[test]
fn since_ignores_only_the_unreadable_files_that_are_deployed() {
    for (unreadable, expected_code) in [("1.sql", 0), ("3.sql", 2)] {
        let directory = tempfile::tempdir().expect("could not create a directory");
        let write = |name: &str, content: &[u8]| {
            std::fs::write(directory.path().join(name), content).expect("could not write the file");
        };
        write("2.sql", b"SELECT 1;");
        write(unreadable, b"SELECT 'Latin-1: \xfc';");
        let output = lint(directory.path(), &["--since", "2.sql", "."]);
        assert_eq!(code(&output), expected_code, "{unreadable}: {}", out(&output));
    }
}
