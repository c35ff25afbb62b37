//! Generates `docs/metrics.md` by searching the agent's source code as text. A scrape would miss the metrics that
//! depend on a node's role or state.
//!
//! The search covers both ways to export a metric:
//!
//! * `scan_gauges` finds the calls of `MetricsPage`, which is private to `agent_health`.
//! * `scan_exposition_text` finds literal `# TYPE` and `# HELP` lines anywhere in the agent.

use super::{check_page, root, sources, wrap};
use std::collections::BTreeMap;

const INTRODUCTION: &str = "\
This page lists every metric that an agent can export, with its type and HELP text. Metrics without a known value are
omitted from a scrape. See [Monitoring](monitoring.md) for labels and alerts.
";
/// The name prefix, heading and HTTP path of each group of metrics.
const GROUPS: [(&str, &str, &str); 2] = [
    ("pgctl_", "Agent metrics", "/metrics"),
    (
        "patroni_",
        "Patroni-compatible metrics",
        "/metrics?compat=patroni",
    ),
];

/// The type and HELP text of each metric, by name.
type Metrics = BTreeMap<String, (String, String)>;

#[test]
fn page_is_current() {
    let health = root().join("agent/health/src");
    let mut metrics = Metrics::new();
    let files = ["agent", "libs"]
        .into_iter()
        .flat_map(|dir| sources(&root().join(dir), "rs"));
    for (path, source) in files {
        // This file implements `MetricsPage`. It defines no metric, but `scan_gauges` relies on it writing only gauges.
        if path == health.join("prometheus.rs") {
            let only_gauges = source
                .split("# TYPE ")
                .skip(1)
                .all(|rest| rest.starts_with("{metric} gauge"));
            assert!(
                only_gauges,
                "add the new metric type of MetricsPage to this generator"
            );
            continue;
        }
        scan_exposition_text(&source, &mut metrics);
        if path.starts_with(&health) && source.contains("Page") {
            scan_gauges(&source, &mut metrics);
        }
    }
    let mut page = INTRODUCTION.to_owned();
    for (prefix, heading, path) in GROUPS {
        assert!(
            metrics.keys().any(|name| name.starts_with(prefix)),
            "found no {prefix} metrics"
        );
        page += &format!("\n## {heading}\n\nExported at `{path}`.\n\n");
        for (name, (kind, help)) in metrics.iter().filter(|(name, _)| name.starts_with(prefix)) {
            page += &wrap("- ", &format!("`{name}` ({kind}): {help}"));
        }
    }
    check_page("metrics.md", "Metric reference", &page);
}

/// Finds each name literal and the HELP literal after it. Fails on any other way to name a metric.
fn scan_gauges(source: &str, metrics: &mut Metrics) {
    // Check that every call names its metric in a way that the search below finds.
    for call in [".gauge(", ".labeled("] {
        for rest in source.split(call).skip(1) {
            let name = rest.split(',').next().unwrap_or_default().trim();
            // `metric` and `name` are variables whose values are literals elsewhere in the same file.
            let is_known =
                matches!(name, "metric" | "name") || name.strip_prefix('"').is_some_and(has_prefix);
            assert!(is_known, "unsupported metric name: {name}");
        }
    }
    // Every string literal with a metric prefix is a name, and the next literal is its HELP text.
    for (prefix, ..) in GROUPS {
        for (at, _) in source.match_indices(&format!("\"{prefix}")) {
            let (name, rest) = literal(&source[at..]).expect("unterminated string");
            let (help, _) = literal(rest.trim_start_matches([',', ' ', '\n']))
                .unwrap_or_else(|| panic!("metric {name} is not followed by a HELP literal"));
            add(metrics, name, "gauge", help);
        }
    }
}

/// Finds each `# TYPE name kind` line in a string literal, and the `# HELP` line of the same name.
fn scan_exposition_text(source: &str, metrics: &mut Metrics) {
    for rest in source.split("# TYPE ").skip(1) {
        // The line ends at an escape sequence, at the closing quote or at a line break.
        let line = rest.split(['\\', '"', '\n']).next().unwrap_or_default();
        let (name, kind) = line.split_once(' ').expect("invalid TYPE line");
        let (help, _) = source
            .split_once(&format!("# HELP {name} "))
            .and_then(|(_, rest)| rest.split_once("\\n"))
            .unwrap_or_else(|| panic!("metric {name} has no HELP line"));
        add(metrics, name, kind, help);
    }
}

/// Splits off the string literal at the start of `source`, without its quotes.
fn literal(source: &str) -> Option<(&str, &str)> {
    let body = source.strip_prefix('"')?;
    let (end, _) = body
        .match_indices('"')
        .find(|(at, _)| !body[..*at].ends_with('\\'))?;
    Some((&body[..end], &body[end + 1..]))
}

fn has_prefix(name: &str) -> bool {
    GROUPS.iter().any(|&(prefix, ..)| name.starts_with(prefix))
}

fn add(metrics: &mut Metrics, name: &str, kind: &str, help: &str) {
    assert!(
        has_prefix(name) && !name.contains('{'),
        "unsupported metric name: {name}"
    );
    let entry = (kind.to_owned(), help.replace('\\', ""));
    if let Some(previous) = metrics.insert(name.to_owned(), entry.clone()) {
        assert_eq!(previous, entry, "metric {name} has conflicting definitions");
    }
}

#[test]
#[should_panic(expected = "unsupported metric name")]
fn computed_names_are_rejected() {
    scan_gauges(
        r#"page.gauge(&format!("{prefix}_up"), "Help.", 1.0)"#,
        &mut Metrics::new(),
    );
}
