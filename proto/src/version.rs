//! The text of `--version`. It is only for display: agents exchange and store the plain package version.

use std::sync::OnceLock;

static WITH_COMMIT: OnceLock<String> = OnceLock::new();

/// Records the commit from which the program was built. Only `main` reads `SOURCE_COMMIT`, so that a new commit
/// recompiles no library.
pub fn set_commit(commit: Option<&str>) {
    if let Some(commit) = commit.filter(|commit| !commit.is_empty()) {
        WITH_COMMIT.get_or_init(|| format!("{} ({commit})", env!("CARGO_PKG_VERSION")));
    }
}

/// Returns text such as `1.2.3 (1a2b3c4d5)`, or `1.2.3` if the commit is unknown.
pub fn text() -> &'static str {
    WITH_COMMIT
        .get()
        .map_or(env!("CARGO_PKG_VERSION"), String::as_str)
}
