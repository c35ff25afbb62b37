//! Generates the references of commands, gRPC, metrics and problems, and checks that the pages in `docs/` are current.

mod catalog;
mod commands;
mod grpc;
mod metrics;

use std::fs;
use std::path::{Path, PathBuf};

const WIDTH: usize = 120;
const REGENERATE: &str = "PGCTL_BLESS=1 cargo test -p ctl --lib reference::";

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Reads the files with `extension` under `directory` in path order, skipping tests.
fn sources(directory: &Path, extension: &str) -> Vec<(PathBuf, String)> {
    let mut files = Vec::new();
    for entry in fs::read_dir(directory).expect("could not open source directory") {
        let path = entry.expect("could not read source directory").path();
        if path
            .file_stem()
            .is_some_and(|stem| stem.to_string_lossy().ends_with("tests"))
        {
            continue;
        }
        if path.is_dir() {
            files.extend(sources(&path, extension));
        } else if path.extension().is_some_and(|found| found == extension) {
            let text = fs::read_to_string(&path).expect("could not read source file");
            files.push((path, text));
        }
    }
    files.sort();
    files
}

/// Wraps a paragraph. The first line starts with `prefix`, and the others are indented to match.
fn wrap(prefix: &str, text: &str) -> String {
    let mut wrapped = String::new();
    let mut line = prefix.to_owned();
    for word in text.split_whitespace() {
        if line.len() > prefix.len() && line.len() + word.len() > WIDTH {
            wrapped += &format!("{}\n", line.trim_end());
            line = " ".repeat(prefix.len());
        }
        line += &format!("{word} ");
    }
    format!("{wrapped}{}\n", line.trim_end())
}

/// Compares `docs/{file}` with the generated page, after rewriting it if `PGCTL_BLESS` is set.
fn check_page(file: &str, title: &str, body: &str) {
    let page = format!(
        "# {title}\n\n<!-- Generated; do not edit. To update: {REGENERATE} -->\n\n{}\n",
        body.trim_end()
    );
    let path = root().join("docs").join(file);
    if std::env::var_os("PGCTL_BLESS").is_some() {
        fs::write(&path, &page).expect("could not write the page");
    }
    for line in page.lines() {
        assert!(line.chars().count() <= WIDTH, "line is too long: {line}");
    }
    let current = fs::read_to_string(&path).unwrap_or_default();
    assert!(current == page, "docs/{file} is out of date: run {REGENERATE}");
}
