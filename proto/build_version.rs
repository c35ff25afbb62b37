//! Computes the text of `--version`. The build script of `pgctl-wal`, which has no dependencies, shares this file.

use std::env;
use std::path::Path;
use std::process::Command;

/// Sets `BUILD_VERSION` for the crate. Only release builds include the commit, so that a new commit does not invalidate
/// debug builds.
pub fn emit() {
    println!("cargo:rerun-if-changed=build.rs");
    let version = env!("CARGO_PKG_VERSION");
    let release = env::var("PROFILE").is_ok_and(|profile| profile == "release");
    match release.then(commit).flatten() {
        Some(commit) => println!("cargo:rustc-env=BUILD_VERSION={version} ({commit})"),
        None => println!("cargo:rustc-env=BUILD_VERSION={version}"),
    }
}

/// `SOURCE_COMMIT`, which packagers can set when building without `.git`, or else the checked-out commit.
fn commit() -> Option<String> {
    println!("cargo:rerun-if-env-changed=SOURCE_COMMIT");
    if let Some(commit) = env::var("SOURCE_COMMIT").ok().filter(|commit| !commit.is_empty()) {
        return Some(commit);
    }
    // A source archive may have been unpacked inside an unrelated repository.
    git(&["ls-files", "--error-unmatch", "Cargo.toml"])?;
    for name in ["HEAD", "refs/heads", "reftable"] {
        let path = git(&["rev-parse", "--git-path", name])?;
        // Cargo treats a missing path as always changed.
        if Path::new(&path).exists() {
            println!("cargo:rerun-if-changed={path}");
        }
    }
    git(&["rev-parse", "--short=9", "HEAD"])
}

fn git(arguments: &[&str]) -> Option<String> {
    let output = Command::new("git").args(arguments).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
