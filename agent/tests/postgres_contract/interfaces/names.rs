//! Compares `names.txt` with the product's source and with the servers.
//!
//! A file uses a name if one of its strings has that word. It uses a column if it also names the relation or function.
//! This errs toward listing too much.

use super::on_all_versions;
use super::source::{SourceFile, product_files};
use crate::fixture::Node;
use pg_formats::SUPPORTED_VERSIONS;
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

const HEADER: &str = "\
# The PostgreSQL names that pgctl uses. File offsets are in libs/pg-formats/src/layout.rs.
# A name that some supported versions lack is followed by the versions that have it, and by the files that use it.
# Check that each of these files handles the other versions, and then regenerate this list:
#   PGCTL_BLESS=1 scripts/run-tests 'test(/^interfaces::names::/)'
";
const CATALOG_NAMES: &str = "
    WITH relations AS (SELECT * FROM pg_class WHERE relnamespace = 'pg_catalog'::regnamespace AND relkind IN ('r', 'v')),
      functions AS (SELECT * FROM pg_proc WHERE pronamespace = 'pg_catalog'::regnamespace)
    SELECT 'relation ' || relname FROM relations
    UNION SELECT format('column %s.%s', relname, attname) FROM relations JOIN pg_attribute ON attrelid = oid AND attnum > 0
    UNION SELECT 'function ' || proname FROM functions
    UNION SELECT format('column %s.%s', proname, name) FROM functions, unnest(proargnames, proargmodes) a (name, mode)
      WHERE mode = 'o'
    UNION SELECT 'setting ' || lower(name) FROM pg_settings";
const WAIT_EVENTS: &str = "SELECT 'wait-event ' || unnest(ARRAY[type, name]) FROM pg_wait_events";

async fn query_names(node: &Node, sql: &str) -> BTreeSet<String> {
    let rows = node.pg.sessions().run_sql(sql).await.unwrap();
    // A function's argument can have no name, which yields NULL.
    rows.values::<Option<String>>()
        .unwrap()
        .into_iter()
        .flatten()
        .collect()
}

/// Returns the server's names as `KIND NAME`.
async fn server_names(node: &Node, bin_dir: &Path, files: &[SourceFile]) -> BTreeSet<String> {
    let mut names = query_names(node, CATALOG_NAMES).await;
    if names.contains("relation pg_wait_events") {
        names.extend(query_names(node, WAIT_EVENTS).await);
    } else {
        // Older versions have their wait events only as C strings, which the linker may store as the end of longer ones.
        let program = std::fs::read(bin_dir.join("postgres")).unwrap();
        let program = String::from_utf8_lossy(&program);
        let used: BTreeSet<_> = files.iter().flat_map(|file| &file.wait_events).collect();
        let known = used
            .iter()
            .filter(|event| program.contains(&format!("{event}\0")));
        names.extend(known.map(|event| format!("wait-event {event}")));
    }
    names
}

/// Returns the list's line for a name that exists in `versions`, or `None` if no file uses it.
fn line(entry: &str, versions: &[u32], files: &[SourceFile]) -> Option<String> {
    let (kind, name) = entry.split_once(' ').unwrap();
    let users = files.iter().filter(|file| match kind {
        "wait-event" => file.wait_events.contains(name),
        _ => name.split('.').all(|word| file.words.contains(word)),
    });
    let users: Vec<&str> = users.map(|file| file.path.as_str()).collect();
    (!users.is_empty()).then(|| match versions.iter().copied().eq(SUPPORTED_VERSIONS) {
        true => format!("{entry}\n"),
        false => format!("{entry} {versions:?} {}\n", users.join(" ")),
    })
}

#[test]
fn list_matches_source_and_every_version() {
    let files = product_files();
    // A misspelled wait event causes no error at run time, so list it even if no version has it.
    let events = files.iter().flat_map(|file| &file.wait_events);
    let mut versions: BTreeMap<String, Vec<u32>> = events
        .map(|event| (format!("wait-event {event}"), Vec::new()))
        .collect();
    on_all_versions(async |major, fixture, node| {
        for name in server_names(node, &fixture.bin_dir, &files).await {
            versions.entry(name).or_default().push(major);
        }
    });
    let mut actual = HEADER.to_owned();
    actual.extend(
        versions
            .iter()
            .filter_map(|(name, versions)| line(name, versions, &files)),
    );
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/postgres_contract/interfaces/names.txt");
    if std::env::var_os("PGCTL_BLESS").is_some() {
        std::fs::write(&path, &actual).unwrap();
    }
    let listed = std::fs::read_to_string(&path).unwrap();
    let [listed, actual] = [&listed, &actual].map(|text| text.lines().collect::<BTreeSet<_>>());
    let (unlisted, outdated) = (&actual - &listed, &listed - &actual);
    assert!(
        listed == actual,
        "{HEADER}not in names.txt: {unlisted:#?}\nno longer true: {outdated:#?}"
    );
}
