//! Generates the reference of problems, checks and findings from the catalog.

use super::{check_page, wrap};
use agent_core::catalog::{Entry, Remedy, check, finding, plan, printed, problem, route};

const INTRODUCTION: &str = "Everything that pgctl reports as wrong has a stable ID. Its remedy is a command with \
    real arguments, a wait, or a manual action that the hint names. The times hold for the built-in \
    [timing profiles](timing.md). The [glossary](glossary.md) defines the terms.";

const SECTIONS: [(&str, &str, &[&Entry]); 6] = [
    (
        "Problems of `pgctl status`",
        "`--nagios`, `/ui` and the metric `pgctl_cluster_problem` show the same problems. A blocked check of a node is \
         a problem too, as are some findings of `doctor`.",
        problem::ALL,
    ),
    (
        "Checks of `pgctl explain`",
        "Each entry states the condition under which the check passes, then what to do if it is blocked.",
        check::ALL,
    ),
    (
        "Findings of `pgctl doctor`",
        "Each hint names the object.",
        finding::ALL,
    ),
    (
        "Checks of `pgctl upgrade plan`",
        "Each entry states the condition under which the check passes, then its hint.",
        plan::ALL,
    ),
    (
        "Commands that restores and upgrades print",
        "The output does not show these IDs.",
        printed::ALL,
    ),
    (
        "Checks of the HTTP routes",
        "A [route](monitoring.md#http-api) that answers 503 names the first of these conditions that does not hold, \
         or a check of `pgctl explain`.",
        route::ALL,
    ),
];

fn remedy(remedy: &Remedy) -> String {
    match remedy {
        Remedy::Command => "a command".to_owned(),
        Remedy::Manual => "a manual action".to_owned(),
        Remedy::Wait(seconds) => format!("a wait of up to {seconds} s"),
        Remedy::WaitForWork => "a wait that depends on the amount of data".to_owned(),
        Remedy::WaitForChecks => "a wait for the other blocked checks".to_owned(),
    }
}

fn describe(entry: &Entry, shows_summary: bool) -> String {
    let summary = (shows_summary && !entry.summary.is_empty()).then(|| format!("\"{}\".", entry.summary));
    let remedies = Vec::from_iter(entry.remedies.iter().map(remedy)).join(", or ");
    let mut remedy = format!("Remedy: {remedies}.");
    // A command on a line of its own is too long to repeat. The quoted parts of a hint are names and commands.
    if let Some(hint) = entry.hint.lines().next() {
        remedy += &format!(" {}", hint.replace("{node}", "NODE").replace('"', "`"));
    }
    let parts = [
        summary.as_deref(),
        Some(entry.description),
        (!remedies.is_empty()).then_some(&remedy),
    ];
    wrap("", &Vec::from_iter(parts.into_iter().flatten()).join(" "))
}

#[test]
fn the_page_is_current() {
    let mut body = wrap("", INTRODUCTION);
    for (title, introduction, entries) in SECTIONS {
        body += &format!("\n## {title}\n\n{}", wrap("", introduction));
        for entry in entries {
            let text = describe(entry, entries != check::ALL && entries != finding::ALL);
            body += &format!("\n### {}\n\n{text}", entry.id);
        }
    }
    check_page("reasons.md", "Problems and remedies", &body);
}

#[test]
fn ids_are_unique() {
    let mut ids = std::collections::BTreeSet::new();
    for entry in SECTIONS.iter().flat_map(|section| section.2) {
        assert!(ids.insert(entry.id), "{}", entry.id);
    }
}
