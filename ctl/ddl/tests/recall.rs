//! Tests that each dangerous example triggers its lint rule, and that no harmless example is reported as dangerous.
//! Rule IDs such as `H58` are described in `docs/ddl-rules.md`.

use ddl::analysis::Severity;
use ddl::lint::{Options, lint, schema};
use ddl::rules::RULES;

#[test]
fn hazards_are_found_and_harmless_statements_are_not() {
    let (mut hazards, mut found, mut failures) = (0, 0, Vec::new());
    for rule in RULES.iter().filter(|rule| !rule.example.is_empty()) {
        let version = if rule.id == "H58" { 13 } else { 18 };
        let options = Options {
            pg: version,
            ..Options::default()
        };
        let files = [("x.sql".to_owned(), rule.example.to_owned())];
        let analyzed = lint(&files, schema(rule.setup), &options);
        let verdict = &analyzed[0].statements[0].verdict;
        // Every message needs a second sentence, which explains the effect on users.
        for finding in &verdict.findings {
            if !finding.message.contains(". ") {
                failures.push(format!(
                    "{}: the message does not explain the effect on users: {}",
                    finding.rule, finding.message
                ));
            }
        }
        // New enum values and CONCURRENTLY are hazards only in combination with other statements. See
        // `tests/scripts.rs`.
        match rule
            .severity
            .filter(|_| !matches!(rule.id, "H46" | "H64" | "H70"))
        {
            Some(severity) => {
                hazards += 1;
                let hit = verdict
                    .findings
                    .iter()
                    .any(|finding| finding.rule == rule.id && finding.severity == severity);
                found += usize::from(hit);
                if !hit {
                    failures.push(format!("{}: {:?}", rule.id, verdict.findings));
                }
            }
            None => {
                let danger = verdict
                    .findings
                    .iter()
                    .any(|finding| finding.severity == Severity::Danger);
                if danger || !verdict.rewrites.is_empty() || !verdict.scans.is_empty() {
                    failures.push(format!("{} should be harmless: {verdict:?}", rule.id));
                }
            }
        }
    }
    println!("{found} of {hazards} hazards found");
    assert!(hazards > 45, "only {hazards} hazardous examples were checked");
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}
