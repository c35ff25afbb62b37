//! The commands of our documents, as they are printed there: a test that runs them cannot part from them.

use anyhow::{Context, Result};
use std::fs;
use std::path::{Path, PathBuf};

/// The folder with the README in it.
pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .ancestors()
        .nth(2)
        .expect("the workspace")
        .to_owned()
}

/// The indented block of `file` that has `command` in it, from the section with that title.
///
/// # Errors
/// The document says something else now.
pub fn block(file: &str, title: &str, command: &str) -> Result<String> {
    let text = fs::read_to_string(repository().join(file))?;
    let section = text
        .split("\n## ")
        .find(|section| section.lines().next() == Some(title))
        .with_context(|| format!("{file} has no section \"{title}\" any more"))?;
    section
        .split("\n\n")
        .filter(|block| block.lines().all(|line| line.starts_with("    ")))
        .find(|block| block.contains(command))
        .map(str::to_owned)
        .with_context(|| format!("\"{title}\" in {file} has no commands with \"{command}\" in them any more"))
}

#[test]
fn commands_are_found_by_what_is_in_them() {
    let install = block("README.md", "Install", "make install").expect("the way to install");
    assert!(
        install.contains("systemctl enable --now pgctl-agent"),
        "{install}"
    );
    assert!(block("README.md", "Install", "make coffee").is_err());
}
