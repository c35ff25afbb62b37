//! Tests that `docs/ddl-rules.md` matches the rule definitions. Run the test with `PGCTL_BLESS=1` to regenerate the
//! page.

use std::path::Path;

#[test]
fn reference() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/ddl-rules.md");
    let page = ddl::rules::reference();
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
