//! Tests that a script gives the same lint results with LF, CRLF and CR line endings.

use ddl::catalog::Catalog;
use ddl::lint::{AnalyzedFile, Options, apply_fixes, lint};
use ddl::report;

fn check(sql: &str) -> Vec<AnalyzedFile> {
    let options = Options {
        history: true,
        ..Options::default()
    };
    lint(
        &[("1.sql".to_owned(), sql.to_owned())],
        Catalog::default(),
        &options,
    )
}

#[test]
fn reports_and_fixes_do_not_depend_on_line_endings() {
    // Each case is a script with LF line endings and a text that its report must contain.
    for (script, expected) in [
        ("-- c\nCREATE INDEX i\nON t (a);\n", "1.sql:2: CREATE INDEX"),
        ("-- c\nALTER TABLE t ADD CHECK (a > 0);\n", "H33"),
        (
            "DROP TABLE a;\n-- pgctl:ignore H63 because unused\nDROP TABLE b;",
            "H63",
        ),
        (
            "-- +goose Up\nDROP INDEX CONCURRENTLY i;\n-- +goose Down\nDROP TABLE t;",
            "H77",
        ),
        (
            "-- migrate:down\nSELECT 1;\n-- migrate:up\nDROP TABLE t;",
            "1.sql:4: DROP",
        ),
        ("COPY t FROM stdin;\nit's\n\\.\nDROP TABLE t;", "1.sql:4: DROP"),
        ("\\copy t from stdin\nit's\n\\.\nDROP TABLE t;", "1.sql:4: DROP"),
        ("\\set a 1\n/*\n*/\nDROP TABLE t;", "1.sql:4: DROP"),
        ("SELECT 1;\nALTER TABLE t\n\u{a0}ADD b int;", "1.sql:3: not read"),
    ] {
        let reference = check(script);
        let text = report::text(&reference);
        assert!(text.contains(expected), "{script:?}: {text}");
        for ending in ["\r", "\r\n"] {
            let variant = script.replace('\n', ending);
            let files = check(&variant);
            assert_eq!(report::text(&files), text, "{variant:?}");
            assert_eq!(
                apply_fixes(&variant, &files[0]).0,
                apply_fixes(script, &reference[0]).0.replace('\n', ending)
            );
        }
    }
}

#[test]
fn encoding_errors_count_mixed_line_endings() {
    let error = ddl::text::decode(b"a\rb\r\nc\n\xfc").expect_err("invalid UTF-8 should be rejected");
    assert_eq!(error.line(), 4);
}
