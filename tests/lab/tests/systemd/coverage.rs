//! Checks that the scenarios run every subcommand and every shell block of the manual.
//!
//! A scenario is a file in `scenarios/` with shell steps and their expected results, which the systemd tests run on
//! test machines. These tests only read those files, so a new command or example fails here until a scenario covers it.

use super::manual::{block, blocks, pages};
use super::scenario;
use super::scenario_file::{Kind, Step, load};
use anyhow::{Result, ensure};
use lab::binaries;
use std::collections::BTreeSet;
use std::process::Command;

/// Shell blocks that no scenario step runs: the page, a text in the block, and the reason.
const EXCUSED_BLOCKS: &[(&str, &str, &str)] = &[
    ("README.md", "make test", "starts this test suite"),
    (
        "docs/installation.md",
        "cargo install",
        "run by make test-install",
    ),
    (
        "docs/installation.md",
        "make install",
        "run by the install action",
    ),
    (
        "docs/fencing.md",
        "nft list ruleset",
        "run by the kernel_lease tests",
    ),
    ("docs/containers.md", "make image", "run by make test-image"),
    ("docs/containers.md", "docker compose", "run by make test-image"),
    ("docs/containers.md", "CREATE ROLE", "run by make test-image"),
    ("docs/containers.md", "helm install", "run by make test-helm"),
    ("docs/operations.md", "make install", "run by installing.rs"),
    ("docs/existing-server.md", "--check-config", "run by existing.rs"),
    ("docs/existing-server.md", "disable --now", "run by existing.rs"),
    ("docs/existing-server.md", "enable --now", "run by existing.rs"),
];

/// Global options with a value, which may precede the subcommand.
const GLOBAL_OPTIONS: [&str; 4] = ["--cluster", "--endpoint", "--secret-file", "-e"];

fn all_steps() -> Result<Vec<Step>> {
    let scenarios: Result<Vec<_>> = scenario::ALL.iter().map(|name| load(name)).collect();
    Ok(scenarios?.into_iter().flatten().collect())
}

/// Walks clap's command tree through `--help`, and collects every command that runs without a further subcommand.
fn walk(path: &[String], commands: &mut BTreeSet<Vec<String>>) -> Result<()> {
    let output = Command::new(binaries::pgctl_binary("pgctl")?)
        .args(path)
        .arg("--help")
        .args(path.is_empty().then_some("--all"))
        .output()?;
    ensure!(output.status.success(), "no help for {path:?}");
    let help = String::from_utf8(output.stdout)?;
    if help
        .lines()
        .any(|line| line.starts_with("Usage:") && !line.contains("<COMMAND>"))
    {
        commands.insert(path.to_vec());
    }
    let section = help
        .lines()
        .skip_while(|line| !line.starts_with("Usage:"))
        .take_while(|line| !["Arguments:", "Options:"].contains(line));
    let names = section.filter_map(|line| line.strip_prefix("  ")?.split(' ').next());
    for name in names.filter(|name| !["", "help"].contains(name)) {
        walk(&[path, &[name.to_owned()]].concat(), commands)?;
    }
    Ok(())
}

/// The arguments of each `pgctl` call in a script, without leading global options.
fn invocations(script: &str) -> Vec<Vec<String>> {
    let code = script.lines().filter_map(|line| line.split('#').next());
    let commands = code.flat_map(|line| line.split([';', '|', '(', ')']));
    commands
        .map(|command| {
            let mut words = command
                .split_whitespace()
                .skip_while(|word| *word != "pgctl")
                .skip(1)
                .peekable();
            while words.next_if(|word| GLOBAL_OPTIONS.contains(word)).is_some() {
                words.next();
            }
            words.map(str::to_owned).collect()
        })
        .collect()
}

#[test]
fn every_subcommand_runs_with_a_checked_result() -> Result<()> {
    let mut commands = BTreeSet::new();
    walk(&[], &mut commands)?;
    ensure!(
        commands
            .iter()
            .any(|path| path.join(" ") == "backup schedule show"),
        "could not parse the help"
    );
    let mut uncovered = commands.clone();
    for step in all_steps()?.iter().filter(|step| !step.checks.is_empty()) {
        for words in invocations(&step.script) {
            let matching = commands.iter().filter(|path| words.starts_with(path));
            if let Some(path) = matching.max_by_key(|path| path.len()) {
                uncovered.remove(path);
            }
        }
    }
    ensure!(
        uncovered.is_empty(),
        "no step in scenarios/ runs and checks {uncovered:?}"
    );
    Ok(())
}

#[test]
fn every_shell_block_runs_or_is_excused() -> Result<()> {
    let steps = all_steps()?.into_iter().filter(|step| step.kind == Kind::Manual);
    let mut covered: BTreeSet<String> = steps.map(|step| step.script).collect();
    for (page, text, _reason) in EXCUSED_BLOCKS {
        ensure!(
            covered.insert(block(page, text)?),
            "{page}: \"{text}\" needs no excuse"
        );
    }
    let mut uncovered = Vec::new();
    for page in pages()? {
        let missing = blocks(&page)?
            .into_iter()
            .filter(|block| !covered.contains(block));
        uncovered.extend(missing.map(|block| format!("{page}:\n{block}")));
    }
    ensure!(
        uncovered.is_empty(),
        "add these blocks to scenarios/ or to EXCUSED_BLOCKS:\n{}",
        uncovered.join("\n")
    );
    Ok(())
}
