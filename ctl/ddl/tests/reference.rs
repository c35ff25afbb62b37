//! Tests that `docs/ddl-rules.md` matches the rule definitions. Run the test with `PGCTL_BLESS=1` to regenerate the
//! page.

use ddl::analysis::Severity;
use ddl::rules::RULES;
use std::fmt::Write;
use std::path::Path;

const HEAD: &str = "\
# Rules of `pgctl ddl lint`

<!-- Generated from ctl/ddl/src/rules; a test keeps it current. To regenerate it:
     PGCTL_BLESS=1 cargo test -p ddl --test reference -->

Each rule has a default severity: danger, warning or advice. Rules marked harmless describe safe alternatives, or
statements that are often mistaken for dangerous ones. Tests run the examples on real servers and compare the locks,
table rewrites and scans with those that the linter reports.

To suppress a rule for one statement, put this comment on the line before it or at the end of its last line:

    -- pgctl:ignore H45 because the table is empty

To suppress a rule for a whole file, use `-- pgctl:ignore-file H45 because ...`. Specify the rule by id or by name.
A suppression without a reason has no effect.

";

/// The maximum line length of the page.
const WIDTH: usize = 120;

fn wrap(paragraph: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in paragraph.split(' ') {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < WIDTH => {
                line.push(' ');
                line.push_str(word);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// Returns the contents of `docs/ddl-rules.md`.
fn page() -> String {
    let mut page = HEAD.to_owned();
    for rule in RULES.iter() {
        let severity = match rule.severity {
            Some(Severity::Danger) => "danger",
            Some(Severity::Warning) => "warning",
            Some(Severity::Advice) => "advice",
            None => "harmless",
        };
        // Writing into a String cannot fail.
        let _ = writeln!(page, "## {} {}: {}\n", rule.id, rule.name, rule.title);
        let _ = writeln!(page, "{}\n", wrap(&format!("*{severity}.* {}", rule.explanation)));
        if !rule.example.is_empty() {
            let _ = writeln!(page, "    {};\n", rule.example);
        }
    }
    page.truncate(page.trim_end().len());
    page.push('\n');
    page
}

#[test]
fn reference() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/ddl-rules.md");
    let page = page();
    if std::env::var_os("PGCTL_BLESS").is_some() {
        std::fs::write(&path, &page).expect("docs/ddl-rules.md should be writable");
    }
    for line in page.lines() {
        assert!(line.len() <= 120, "line is too long: {line}");
    }
    let on_disk = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        on_disk == page,
        "docs/ddl-rules.md is out of date: run this test with PGCTL_BLESS=1"
    );
}
