//! Generates the configuration reference, `docs/config.md`.

use crate::keys::{self, KEYS, Scope};
use agent_core::cluster::{SETTING_KEYS, Settings};
use agent_core::shared_config::SharedBy;
use std::fmt::Write;

const HEAD: &str = "\
# Configuration reference

<!-- Generated from the agent's table of keys; a test compares the two. To regenerate it:
     PGCTL_BLESS=1 cargo test -p agent config::tests::reference -->

The agent reads one TOML file (`pgctl-agent --config node.toml`). To override a key, set an environment variable named
`PGCTL_` plus the key in uppercase, with two underscores for each dot. Write lists and tables in TOML syntax:
`PGCTL_POSTGRES__HBA='[\"host all all 10.0.0.0/8 scram-sha-256\"]'`. For durations, sizes and schedules, see
[Value formats](values.md).

`pgctl-agent --config node.toml --check-config` reports all errors, including unknown keys, and exits with code 64 if
there are any. `--dump-config` prints each effective value and its source.

The file configures one node. Cluster-wide settings, such as timing, replication mode and limits, are stored in the
cluster. `[bootstrap]` supplies their initial values; after bootstrap, change them with `pgctl config`. Every other key
is either per node or [shared](installation.md#settings-that-must-match).

";

/// Returns the contents of `docs/config.md`.
pub(super) fn page() -> String {
    let mut page = HEAD.to_owned();
    let mut section = String::new();
    for key in keys::all() {
        let (default, doc) = default_and_doc(&key.name);
        let head = key.name.split('.').next().unwrap_or_default().to_owned();
        if head != section {
            section = head;
            // Writing into a String cannot fail.
            let _ = writeln!(page, "## `[{section}]`\n");
        }
        let _ = writeln!(page, "### `{}`\n", key.name);
        let _ = writeln!(page, "{}\n", wrap(doc, ""));
        let _ = writeln!(page, "{}", wrap(&format!("- allowed: {}", key.allowed), "  "));
        let _ = writeln!(page, "- default: {default}");
        if let Some(scope) = describe_scope(key.scope) {
            let _ = writeln!(page, "- scope: {scope}");
        }
        let _ = writeln!(
            page,
            "- variable: `{}`\n",
            node_toml::environment::variable_name(&key.name)
        );
    }
    page.truncate(page.trim_end().len());
    page.push('\n');
    page
}

fn describe_scope(scope: Scope) -> Option<&'static str> {
    Some(match scope {
        Scope::Node => "per node",
        Scope::Shared(SharedBy::AllNodes) => "shared by all nodes",
        Scope::Shared(SharedBy::DataNodes) => "shared by data nodes",
        Scope::Shared(SharedBy::Candidates) => "shared by failover candidates",
        Scope::Shared(SharedBy::SiteCandidates) => "shared by the failover candidates of a site",
        Scope::Cluster => return None,
    })
}

/// Wraps `text` at 120 columns and indents the continuation lines.
fn wrap(text: &str, indent: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + word.len() < 120 => line.extend([" ", word]),
            Some(_) => lines.push(format!("{indent}{word}")),
            None => lines.push(word.to_owned()),
        }
    }
    lines.join("\n")
}

/// Returns a key's default value, or a description of it, and its documentation.
fn default_and_doc(name: &str) -> (String, &'static str) {
    if let Some(key) = KEYS.iter().find(|key| key.name == name) {
        return (key.default.to_owned(), key.doc);
    }
    let setting = SETTING_KEYS
        .iter()
        .find(|setting| name.strip_prefix("bootstrap.") == Some(setting.name));
    let setting = setting.expect("every other key should be a cluster setting");
    (setting.value(&Settings::default()), setting.doc)
}

#[test]
fn every_key_of_a_repository_is_in_the_reference_and_in_the_manual() {
    let reference = keys::all()
        .into_iter()
        .find(|key| key.name == "archive.repositories");
    let allowed = reference.expect("the key should exist").allowed;
    let manual = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/backup.md"));
    let manual = manual.expect("read the manual");
    for table in ["", "s3.", "gcs.", "azure.", "retention."] {
        // The error lists the keys of the table.
        let parsed = toml::from_str::<repository::RepositoryConfig>(&format!("{table}unknown = 1"));
        let error = parsed.expect_err("an unknown key should be refused").to_string();
        let (_, expected) = error
            .split_once("expected")
            .expect("the error should list the keys");
        let start = allowed
            .find(&table.replace('.', " = {"))
            .expect("the table should be described");
        let described = allowed[start..].split(|it| it == '}' && !table.is_empty()).next();
        for key in expected.split('`').skip(1).step_by(2) {
            assert!(
                described.is_some_and(|it| it.contains(key)),
                "config.md lacks {table}{key}"
            );
            assert!(
                table.is_empty() || manual.contains(key),
                "backup.md lacks {table}{key}"
            );
        }
    }
}
