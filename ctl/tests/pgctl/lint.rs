//! Tests `pgctl ddl lint` as CI systems use it: output formats, configuration, thresholds and exit codes.

use crate::agent::{code, err, json, out};
use std::path::Path;
use std::process::{Command, Output};

/// Two statements: one danger, one warning.
const SCRIPT: &str = "CREATE INDEX i ON t (a);\nALTER TABLE t DISABLE TRIGGER ALL;\n";

fn folder() -> tempfile::TempDir {
    let folder = tempfile::tempdir().expect("a directory");
    std::fs::write(folder.path().join("up.sql"), SCRIPT).expect("written");
    folder
}

fn lint(folder: &Path, words: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_pgctl"))
        .args(["ddl", "lint"])
        .args(words)
        .current_dir(folder)
        .output()
        .expect("pgctl runs")
}

#[test]
fn sarif_names_rules_places_and_levels() {
    let folder = folder();
    let done = lint(folder.path(), &["--format", "sarif", "up.sql"]);
    assert_eq!(code(&done), 1, "{}", err(&done));
    let document = json(&done);
    assert_eq!(document["version"], "2.1.0");
    let run = &document["runs"][0];
    let results = run["results"].as_array().expect("results");
    let rules = run["tool"]["driver"]["rules"].as_array().expect("rules");
    let danger = results
        .iter()
        .find(|result| result["ruleId"] == "H45")
        .expect("H45");
    assert_eq!(danger["level"], "error");
    let place = &danger["locations"][0]["physicalLocation"];
    assert_eq!(place["artifactLocation"]["uri"], "up.sql");
    assert_eq!(place["region"]["startLine"], 1);
    for result in results {
        assert!(
            rules.iter().any(|rule| rule["id"] == result["ruleId"]),
            "{result} is of a rule that the tool does not list"
        );
    }
}

#[test]
fn the_threshold_decides_the_exit_code_and_hides_nothing() {
    let folder = folder();
    std::fs::write(folder.path().join("up.sql"), "ALTER TABLE t DISABLE TRIGGER ALL;").expect("written");
    for (threshold, expected) in [("danger", 0), ("warning", 1), ("advice", 1)] {
        let done = lint(folder.path(), &["--threshold", threshold, "up.sql"]);
        assert_eq!(code(&done), expected, "{threshold}: {}", out(&done));
        assert!(out(&done).contains("H54"), "{threshold}: {}", out(&done));
    }
    std::fs::write(folder.path().join("up.sql"), "CREATE TABEL x").expect("written");
    assert_eq!(
        code(&lint(folder.path(), &["up.sql"])),
        2,
        "a parse error has its own exit code"
    );
}

#[test]
fn the_configuration_is_found_beside_or_named_and_the_command_line_wins() {
    let folder = folder();
    let config = "pg = 13\nignore = [\"H45\"]\nseverity = { H54 = \"danger\" }\n";
    std::fs::write(folder.path().join(".pgctl-ddl.toml"), config).expect("written");
    let beside = lint(folder.path(), &["up.sql"]);
    assert!(
        !out(&beside).contains("H45") && out(&beside).contains("danger H54"),
        "{}",
        out(&beside)
    );
    assert_eq!(code(&beside), 1);
    std::fs::write(folder.path().join("other.toml"), "").expect("written");
    let named = lint(folder.path(), &["--config", "other.toml", "up.sql"]);
    assert!(out(&named).contains("H45"), "{}", out(&named));
    // DETACH CONCURRENTLY requires PostgreSQL 14, so the suggestion depends on the version.
    std::fs::write(folder.path().join("up.sql"), "ALTER TABLE p DETACH PARTITION c;").expect("written");
    let by_file = out(&lint(folder.path(), &["up.sql"]));
    let by_option = out(&lint(folder.path(), &["--pg", "18", "up.sql"]));
    assert!(
        !by_file.contains("CONCURRENTLY;") && by_option.contains("CONCURRENTLY;"),
        "{by_file}{by_option}"
    );
    for (text, word) in [
        ("pg = 9", "13 to 18"),
        ("ignore = [\"H99\"]", "H99"),
        ("pq = 15", "pq"),
    ] {
        std::fs::write(folder.path().join("other.toml"), text).expect("written");
        let done = lint(folder.path(), &["--config", "other.toml", "up.sql"]);
        assert_eq!(code(&done), 2, "{text}");
        assert!(err(&done).contains(word), "{}", err(&done));
    }
}

#[test]
fn with_transaction_each_file_is_one() {
    let folder = folder();
    let text = "ALTER TABLE t ADD c int;\nUPDATE t SET c = 1 WHERE a = 2;\n";
    std::fs::write(folder.path().join("up.sql"), text).expect("written");
    assert!(!out(&lint(folder.path(), &["up.sql"])).contains("H75"));
    let whole = lint(folder.path(), &["--transaction", "up.sql"]);
    assert!(out(&whole).contains("H75"), "{}", out(&whole));
}

/// Invalid input is never ignored: every output format reports its location and the reason.
#[test]
fn what_is_no_sql_is_said_with_its_place_in_every_form() {
    let words = |count: usize| format!("SELECT {};", vec!["1"; count].join(" + ")).into_bytes();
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
        ("long", words(30_000), 1, "too long", true),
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
    for (name, bytes, line, why, unread) in cases {
        let folder = tempfile::tempdir().expect("a directory");
        std::fs::write(folder.path().join("x.sql"), bytes).expect("written");
        let done = lint(folder.path(), &["x.sql"]);
        let said = out(&done);
        assert_eq!(
            code(&done),
            if unread { 2 } else { 0 },
            "{name}: {said}{}",
            err(&done)
        );
        assert!(
            said.contains(&format!("x.sql:{line}: ")) && said.contains(why),
            "{name}: {said}"
        );
        let document = json(&lint(folder.path(), &["-o", "json", "x.sql"]));
        let (list, text) = if unread {
            ("unreadable", "reason")
        } else {
            ("remarks", "message")
        };
        let told = document[list]
            .as_array()
            .expect("a list")
            .iter()
            .any(|it| it["line"] == line && it[text].as_str().is_some_and(|text| text.contains(why)));
        assert!(told, "{name}: {document}");
        let github = out(&lint(folder.path(), &["--format", "github", "x.sql"]));
        assert!(
            github.contains(&format!("file=x.sql,line={line},")),
            "{name}: {github}"
        );
        let sarif = json(&lint(folder.path(), &["--format", "sarif", "x.sql"]));
        let told = sarif["runs"][0]["results"]
            .as_array()
            .expect("results")
            .iter()
            .any(|it| {
                it["locations"][0]["physicalLocation"]["region"]["startLine"] == line
                    && it["message"]["text"]
                        .as_str()
                        .is_some_and(|text| text.contains(why))
            });
        assert!(told, "{name}: {sarif}");
    }
}

/// The linter does not guess effects that the text does not show.
#[test]
fn blocks_and_functions_are_said_to_be_opaque() {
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
        let folder = tempfile::tempdir().expect("a directory");
        std::fs::write(folder.path().join("x.sql"), sql).expect("written");
        let document = json(&lint(folder.path(), &["-o", "json", "x.sql"]));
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
fn a_file_that_is_too_large_is_refused_without_being_read_whole() {
    let folder = tempfile::tempdir().expect("a directory");
    let file = std::fs::File::create(folder.path().join("x.sql")).expect("made");
    // The file is sparse, so it uses no disk space, but it would not fit in memory.
    file.set_len(1 << 40).expect("large");
    let done = lint(folder.path(), &["x.sql"]);
    assert_eq!(code(&done), 2);
    assert!(
        out(&done).contains("x.sql:1: ") && out(&done).contains("pg_dump"),
        "{}",
        out(&done)
    );
}

#[test]
fn a_schema_that_is_none_is_refused() {
    let folder = folder();
    std::fs::write(folder.path().join("s.sql"), "SELECT 1;\nthis is no schema").expect("written");
    let done = lint(folder.path(), &["--schema", "s.sql", "up.sql"]);
    assert_eq!(code(&done), 2, "{}", out(&done));
    assert!(
        err(&done).contains("s.sql:2: ") && err(&done).contains("pg_dump"),
        "{}",
        err(&done)
    );
    std::fs::write(
        folder.path().join("s.sql"),
        "CREATE TABLE t (a int);\nCREATE TABEL u;",
    )
    .expect("written");
    let done = lint(folder.path(), &["--schema", "s.sql", "up.sql"]);
    assert_eq!(code(&done), 1, "{}", out(&done));
    assert!(err(&done).contains("s.sql:2: "), "{}", err(&done));
}

/// The linter reads the same files, in the same order, as `apply` would run.
#[test]
fn a_directory_is_read_as_tools_of_migration_run_it_without_the_way_back() {
    let folder = tempfile::tempdir().expect("a directory");
    let write = |name: &str, text: &str| {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(path, text).expect("written");
    };
    write("m/V10__index.sql", "CREATE INDEX i ON new (a);");
    write("m/V2__table.sql", "CREATE TABLE new (a int);");
    write("m/U2__table.sql", "DROP TABLE old;");
    write(
        "m/V11/up.sql",
        "-- migrate:up\nSELECT 1;\n-- migrate:down\nDROP TABLE old;",
    );
    write("m/V11/down.sql", "DROP TABLE old;");
    let document = json(&lint(folder.path(), &["-o", "json", "m"]));
    let told = |list: &str| -> Vec<(String, u64)> {
        let list = document[list].as_array().expect("a list").iter();
        list.map(|it| {
            let file = it["file"].as_str().expect("a file").to_owned();
            (file, it["line"].as_u64().expect("a line"))
        })
        .collect()
    };
    let at = |file: &str, line| (file.to_owned(), line);
    assert_eq!(
        told("statements"),
        [
            at("m/V2__table.sql", 1),
            at("m/V10__index.sql", 1),
            at("m/V11/up.sql", 2)
        ],
        "{document}"
    );
    assert_eq!(
        told("remarks"),
        [
            at("m/V11/up.sql", 3),
            at("m/U2__table.sql", 1),
            at("m/V11/down.sql", 1)
        ],
        "{document}"
    );
    // A later migration must assume that the table is in use.
    assert_eq!(
        document["statements"][1]["findings"].as_array().map(Vec::len),
        Some(1)
    );
    // A down migration is skipped when listed with other files, as by `*.sql`, and read when given alone.
    let all = out(&lint(folder.path(), &["m/V11/down.sql", "m/V11/up.sql"]));
    assert!(
        !all.contains("DROP TABLE") && all.contains("m/V11/down.sql:1: note: skipped"),
        "{all}"
    );
    let alone = out(&lint(folder.path(), &["m/V11/down.sql"]));
    assert!(alone.contains("H63"), "{alone}");
}

#[test]
fn a_fix_leaves_the_way_back_in_its_file() {
    let folder = tempfile::tempdir().expect("a directory");
    let script =
        "-- +goose NO TRANSACTION\n-- +goose Up\nCREATE INDEX i ON t (a);\n-- +goose Down\nDROP INDEX i;\n";
    std::fs::write(folder.path().join("x.sql"), script).expect("written");
    lint(folder.path(), &["--fix", "x.sql"]);
    let fixed = std::fs::read_to_string(folder.path().join("x.sql")).expect("read");
    assert_eq!(fixed, script.replace("CREATE INDEX", "CREATE INDEX CONCURRENTLY"));
}

#[test]
fn a_folder_is_read_in_the_order_of_its_tool() {
    let folder = tempfile::tempdir().expect("a directory");
    let write = |path: &str, text: &str| {
        let path = folder.path().join(path);
        std::fs::create_dir_all(path.parent().expect("a folder")).expect("made");
        std::fs::write(path, text).expect("written");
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
        let done = lint(folder.path(), &["-o", "json", directory]);
        // In the wrong order, the index would be on an unknown table, which is a danger.
        assert_eq!(code(&done), 0, "{directory}: {}", out(&done));
        let said = json(&done).to_string();
        assert!(
            said.contains("H45"),
            "{directory}: the table may be in use by now\n{said}"
        );
    }
    let since = ["--since", "2017-08-31-230457_index", "diesel"];
    assert_eq!(code(&lint(folder.path(), &since)), 1, "the table is in use");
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
        let directory = folder();
        let script = directory.path().join("up.sql");
        std::fs::write(&script, "ALTER TABLE t ALTER c SET NOT NULL;").expect("written");
        std::fs::write(directory.path().join(".pgctl-ddl.toml"), config).expect("written");
        lint(directory.path(), &[flags, &["--fix", "up.sql"]].concat());
        let fixed = std::fs::read_to_string(script).expect("read");
        assert!(fixed.contains("VALIDATE"), "{fixed}");
        assert_eq!(fixed.contains("NOT NULL c"), new_syntax, "{config} {flags:?}");
    }
}
