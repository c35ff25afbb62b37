//! Reads the shell blocks of the README and the manual, so that tests run them as written.

use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the root of the source tree.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the workspace")
        .to_owned()
}

/// Returns the README and every page of the manual, relative to [`repository`].
pub fn pages() -> Result<Vec<String>> {
    let mut pages = vec!["README.md".to_owned()];
    for entry in fs::read_dir(repository().join("docs"))? {
        pages.push(format!("docs/{}", entry?.file_name().display()));
    }
    pages.retain(|page| page.ends_with(".md"));
    Ok(pages)
}

/// Returns the shell blocks of a page.
pub fn blocks(page: &str) -> Result<Vec<String>> {
    let text =
        fs::read_to_string(repository().join(page)).with_context(|| format!("could not read {page}"))?;
    Ok(shell_blocks(&text))
}

/// Returns the first shell block of `page` that contains `text`.
pub fn block(page: &str, text: &str) -> Result<String> {
    let found = blocks(page)?.into_iter().find(|block| block.contains(text));
    found.with_context(|| format!("{page} has no shell block that contains \"{text}\""))
}

/// A fence without a language counts as shell, so that no block escapes the tests by accident.
fn shell_blocks(text: &str) -> Vec<String> {
    let mut blocks = Vec::new();
    let mut lines = text.lines();
    while let Some(line) = lines.next() {
        let Some((indent, language)) = line
            .split_once("```")
            .filter(|(indent, _)| indent.trim().is_empty())
        else {
            continue;
        };
        let body = lines.by_ref().take_while(|line| line.trim() != "```");
        let body: String = body
            .flat_map(|line| [line.strip_prefix(indent).unwrap_or(line), "\n"])
            .collect();
        if ["", "sh", "bash", "shell", "console"].contains(&language.trim()) {
            blocks.push(body);
        }
    }
    blocks
}

#[test]
fn finds_nested_and_unlabeled_shell_blocks() {
    let page = "```toml\na = 1\n```\n1. Run:\n   ```sh\n   one\n     two\n   ```\n```\nthree\n```\n";
    assert_eq!(shell_blocks(page), ["one\n  two\n", "three\n"]);
}
