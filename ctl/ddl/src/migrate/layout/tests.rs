//! Tests which statements each layout runs, and in which order.

use super::*;
use crate::text::{split, strip_down_sections};

pub(crate) fn tree(files: &[(&str, &str)]) -> Tree {
    let files = files
        .iter()
        .map(|(path, text)| ((*path).to_owned(), text.as_bytes().to_vec()));
    Tree {
        files: files.collect(),
        sqitch_plan: None,
    }
}

/// Returns the tool and the statements that run on a new database, or the refused file.
fn outcome(files: &[(&str, &str)]) -> String {
    let tree = tree(files);
    let directory = tree
        .detect(|_| false)
        .and_then(|tool| tree.read(tool))
        .expect("read the directory");
    if let Err(Error::Unsupported(name, _)) = directory.check(|_| true, &BTreeSet::new(), true) {
        return format!("refused {name}");
    }
    let mut words = vec![directory.tool.to_string()];
    for Migration { file, up, .. } in &directory.migrations {
        let text = up.as_ref().map_or_else(
            || strip_down_sections(&file.text).0.into_owned(),
            |up| up.text.clone(),
        );
        assert_eq!(text.len(), file.text.len(), "offsets must be preserved");
        words.extend(
            split(&text)
                .iter()
                .map(|it| it.text.trim().trim_end_matches(';').trim().to_owned()),
        );
    }
    words.join(" ")
}

#[test]
fn each_layout_runs_what_its_tool_runs() {
    let journal = r#"{"entries": [{"when": 1, "tag": "1_z"}, {"when": 2, "tag": "1_y"}]}"#;
    let cases: &[(&[(&str, &str)], &str)] = &[
        (
            &[
                ("2_a.up.sql", "a;"),
                ("2_a.down.sql", "x;"),
                ("10_b.up.sql", "b;"),
                ("seed.sql", "x;"),
                ("t/3_c.up.sql", "x;"),
            ],
            "golang-migrate a b",
        ),
        (
            &[("1_a.up.sql", "-- down migration is not needed\na;")],
            "golang-migrate a",
        ),
        (
            &[(
                "1_a.sql",
                "-- +goose Up\na\n-- +goose StatementEnd\nb;\n-- migrate:down\nc;\n-- +goose Down\nx;",
            )],
            "goose a b c",
        ),
        (
            &[
                ("9_b.sql", "--migrate:up\nb;"),
                ("10_a.sql", "--migrate:up\na;\n--migrate:down\nx;"),
            ],
            "dbmate a b",
        ),
        (
            &[
                ("s/V1__a.sql", "a;"),
                ("d/V1_1__b.sql", "b;"),
                ("s/V2__down.sql", "c;"),
                ("U1__a.sql", "x;"),
                ("seed.sql", "x;"),
            ],
            "flyway a b c",
        ),
        (
            &[
                ("B2__all.sql", "a;"),
                ("V3__b.sql", "-- down migration is not needed\nb;"),
            ],
            "flyway a b",
        ),
        (
            &[
                ("20260101000000_a/migration.sql", "a;"),
                ("20260101000000_a/x.sql", "x;"),
                ("20260205_b/migration.sql", "b;"),
            ],
            "prisma a b",
        ),
        (
            &[
                ("2026-01-02-000000_b/up.sql", "b;"),
                ("20260101000000_a/up.sql", "a;"),
                ("20260101000000_a/down.sql", "x;"),
            ],
            "diesel a b",
        ),
        (
            &[
                ("meta/_journal.json", journal),
                ("1_z.sql", "a--> statement-breakpoint\nb"),
                ("1_y.sql", "c;"),
                ("1_x.sql", "x;"),
            ],
            "drizzle a b c",
        ),
        (
            &[
                ("1.sql", "-- +migrate Up\na;\n-- +migrate Down\nx;"),
                ("1.rollback.sql", "x;"),
                ("README.md", ""),
            ],
            "none a",
        ),
        (&[("x/1.sql", "a;"), ("x-down/1.sql", "x;")], "none a"),
        (&[("2025/9.sql", "a;"), ("2026/1.sql", "b;")], "none a b"),
    ];
    for (files, expected) in cases {
        assert_eq!(outcome(files), *expected);
    }
}

#[test]
fn what_a_tool_would_run_differently_is_refused() {
    let cases: &[&[(&str, &str)]] = &[
        &[("2_b.go", ""), ("1_a.sql", "-- +goose Up\na;")],
        &[("1_a.sql", "-- +goose Up\n-- +goose ENVSUB ON\na;")],
        &[("1_a.sql", "-- +goose Up\na;\n-- +goose Dwon\nx;")],
        &[("1_a.sql", "a;\n-- +goose Up\nb;")],
        &[("1_a.sql", "-- migrate:up\na;\n-- migrate:down\n-- migrate:up\nb;")],
        &[("2-b.up.sql", "b;"), ("1_a.up.sql", "a;")],
        &[("V1__b.sql", "b;"), ("V1.0__a.sql", "a;")],
        &[("B2__all.sql", "a;"), ("V1__a.sql", "a;")],
        &[("afterMigrate.sql", "x;"), ("V1__a.sql", "a;")],
        &[("V2__b.java", ""), ("V1__a.sql", "a;")],
        &[("V1__a.sql", "SELECT '${stage}';")],
        &[("V1__a.sql", "a;"), ("V1__a.sql.conf", "shouldExecute=false")],
        &[("2_b.js", ""), ("1_a.sql", "a;")],
        &[("seed.sql", "x;"), ("1_a.sql", "a;")],
        &[("testdata/1_demo.sql", "x;"), ("1_a.sql", "a;")],
        &[("1_a.sql", "-- Up Migration: a\na;\n-- Down Migration: a\nx;")],
        &[("1_a.sql", "a;\n-- // @UNDO\nx;")],
        &[("1_a.sql", "-- down migration is not needed\na;")],
        &[("1_a.sql", "SELECT '{{.stage}}';"), ("tern.conf", "")],
        &[("current.sql", "x;"), ("committed/1.sql", "--! Hash: sha1:0\na;")],
        &[(
            "committed/1.sql",
            "--! Hash: sha1:0\nSELECT 1::TEXT, ':DATABASE_OWNER';",
        )],
        &[("orders.sql", "-- depends: users\nb;"), ("users.sql", "a;")],
        &[("db.changelog-master.yaml", ""), ("users.sql", "a;")],
    ];
    for files in cases {
        assert_eq!(outcome(files), format!("refused {}", files[0].0));
    }
}

#[test]
fn a_directory_that_was_applied_with_unlike_files_keeps_working() {
    let directory = tree(&[("1_a.sql", "a;"), ("x/2_b.sql", "b;"), ("y/3_c.sql", "c;")])
        .read(Tool::None)
        .expect("read");
    let check = |recorded: &[&str]| {
        directory.check(
            |name| !recorded.contains(&name),
            &recorded.iter().copied().collect(),
            false,
        )
    };
    assert!(check(&["1_a.sql"]).is_err());
    assert_eq!(check(&["1_a.sql", "x/2_b.sql"]), Ok(()));
}
