//! Checks that the scenarios follow the remedy of every entry of the catalog.

use super::script::{self, first_word};
use agent_core::catalog::{Entry, Remedy, check, finding, plan, printed, problem};
use anyhow::{Context, Result, ensure};
use std::collections::{BTreeMap, BTreeSet};

fn verb(remedy: &Remedy) -> &'static str {
    match remedy {
        Remedy::Command => "run",
        Remedy::Manual => "manual",
        Remedy::Wait(_) | Remedy::WaitForWork | Remedy::WaitForChecks => "wait",
    }
}

/// Returns the remedy steps that follow each ID. Consecutive sightings share them.
fn followed() -> Result<BTreeMap<String, BTreeSet<String>>> {
    let mut followed: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for name in super::SCENARIO_FILES {
        for scenario in script::read(&script::directory().join(format!("{name}.txt")))? {
            let (mut seen, mut is_remedied) = (Vec::new(), false);
            for step in scenario.steps {
                let (first, rest) = first_word(&step.argument);
                let id = match step.verb.as_str() {
                    "see" | "printed" => first,
                    "doctor" => first_word(rest).0,
                    "run" | "wait" | "manual" => {
                        for id in &seen {
                            followed
                                .entry(String::clone(id))
                                .or_default()
                                .insert(step.verb.clone());
                        }
                        is_remedied = true;
                        continue;
                    }
                    _ => continue,
                };
                if std::mem::take(&mut is_remedied) {
                    seen.clear();
                }
                seen.push(id.to_owned());
            }
        }
    }
    Ok(followed)
}

#[test]
fn every_entry_is_provoked_or_has_a_reason_why_not() -> Result<()> {
    let list = std::fs::read_to_string(script::directory().join("unprovoked.list"))?;
    let lines = list.lines().filter(|line| !line.starts_with('#'));
    let unprovoked: Option<BTreeMap<&str, &str>> = lines.map(|line| line.split_once(": ")).collect();
    let (unprovoked, followed) = (unprovoked.context("expected ID: REASON")?, followed()?);
    let entries: Vec<&Entry> = [problem::ALL, check::ALL, finding::ALL, plan::ALL, printed::ALL].concat();
    let mut errors = Vec::new();
    for entry in &entries {
        let error = match (followed.get(entry.id), unprovoked.contains_key(entry.id)) {
            (None, false) => "no scenario follows its remedy",
            (Some(_), true) => "it has a scenario, but is listed as unprovoked",
            (Some(verbs), _) if !entry.remedies.iter().any(|it| verbs.contains(verb(it))) => {
                "no scenario follows a remedy of the declared kind"
            }
            _ => continue,
        };
        errors.push(format!("{}: {error}", entry.id));
    }
    let named = followed
        .keys()
        .map(String::as_str)
        .chain(unprovoked.keys().copied());
    let unknown = named.filter(|id| entries.iter().all(|it| it.id != *id));
    errors.extend(unknown.map(|id| format!("{id}: not in the catalog")));
    ensure!(errors.is_empty(), "{}", errors.join("\n"));
    Ok(())
}

#[test]
fn every_file_has_a_test() -> Result<()> {
    for file in std::fs::read_dir(script::directory())? {
        let name = file?.file_name().to_string_lossy().into_owned();
        let is_missing = name
            .strip_suffix(".txt")
            .is_some_and(|it| !super::SCENARIO_FILES.contains(&it));
        ensure!(!is_missing, "add {name} to scenario_files!");
    }
    Ok(())
}
