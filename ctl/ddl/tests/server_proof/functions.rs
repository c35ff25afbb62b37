//! Tests that `src/catalog/functions.txt`, the volatility table of built-in functions, matches real servers. Run the
//! test with `PGCTL_BLESS=1` to update the file.

use super::on_each_version;
use super::server::rows;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;
use std::sync::Mutex;

/// Lists each function name with the highest volatility among its overloads, because SQL text does not show which one
/// is called. Also lists keywords, which may precede a parenthesis. `steady` means IMMUTABLE or STABLE, and `grammar`
/// means a keyword.
const FUNCTIONS: &str = "
    SELECT proname, CASE WHEN bool_or(provolatile = 'v') THEN 'volatile' ELSE 'steady' END
    FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace GROUP BY proname
    UNION ALL SELECT word, 'grammar' FROM pg_get_keywords() WHERE catcode IN ('R', 'T', 'C')";
const HEAD: &str = "\
# What servers know of names before a parenthesis. Generated; a test compares it with the servers at hand. To add what a server knows:
# PGCTL_BLESS=1 PGCTL_TEST_PG_BINDIRS=.../bin:.../bin cargo test -p ddl --test server_proof functions
";
const MAX_LINE_LENGTH: usize = 128;

/// Maps each section (`grammar`, `steady` or `volatile`) to its names.
type Table = BTreeMap<String, Vec<String>>;

#[test]
fn function_table_matches_every_server() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("src/catalog/functions.txt");
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    let merged_table = Mutex::new(read(&stored));
    on_each_version(async |server| {
        let client = server.connect().await.expect("a connection should be available");
        let rows = rows(&client, FUNCTIONS)
            .await
            .expect("the function query should succeed");
        assert!(
            rows.len() > 2000,
            "PostgreSQL {} lists only {} functions",
            server.version,
            rows.len()
        );
        let mut merged_table = merged_table.lock().expect("the mutex should not be poisoned");
        for row in rows {
            merged_table
                .entry(row[1].clone())
                .or_default()
                .push(row[0].clone());
        }
    });
    let page = render_table(
        merged_table
            .into_inner()
            .expect("the mutex should not be poisoned"),
    );
    if std::env::var_os("PGCTL_BLESS").is_some() {
        std::fs::write(&path, &page).expect("the table can be written");
    }
    let stored = std::fs::read_to_string(&path).unwrap_or_default();
    assert!(
        stored == page,
        "functions.txt is out of date: regenerate it with the command in its header"
    );
}

/// Parses the stored table, so that entries from server versions that are not installed are kept.
fn read(stored: &str) -> Table {
    let mut table = Table::new();
    let mut kind = String::new();
    for line in stored.lines().filter(|line| !line.starts_with('#')) {
        match line.strip_suffix(':') {
            Some(next) => next.clone_into(&mut kind),
            None => {
                let names = line.split_whitespace().map(str::to_owned);
                table.entry(kind.clone()).or_default().extend(names);
            }
        }
    }
    table
}

fn render_table(mut table: Table) -> String {
    let volatile = table.get("volatile").cloned().unwrap_or_default();
    let mut page = HEAD.to_owned();
    for (kind, names) in &mut table {
        names.sort();
        names.dedup();
        // A function that is volatile on any version counts as volatile.
        names.retain(|name| kind == "volatile" || !volatile.contains(name));
        let _ = write!(page, "{kind}:");
        // Start as if the line were full, so that the first name goes on a new line.
        let mut length = MAX_LINE_LENGTH;
        for name in names {
            length += name.len() + 1;
            if length > MAX_LINE_LENGTH {
                page.push('\n');
                length = name.len();
            } else {
                page.push(' ');
            }
            page.push_str(name);
        }
        page.push('\n');
    }
    page
}
