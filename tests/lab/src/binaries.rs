//! Locates the pgctl and PostgreSQL binaries.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

/// Returns the path of one of this project's binaries, such as `pgctl-agent`. Searches `PGCTL_BIN_DIR` if it is set,
/// and otherwise the running program's directory and those above it.
///
/// # Errors
///
/// Fails with build instructions if the binary does not exist.
pub fn pgctl_binary(name: &str) -> Result<PathBuf> {
    let dir = match std::env::var_os("PGCTL_BIN_DIR") {
        Some(dir) => PathBuf::from(dir),
        None => {
            let current_exe = std::env::current_exe().context("could not locate the current executable")?;
            // Cargo puts a test somewhere below the directory of the programs. How deep is not specified.
            let mut directories = current_exe.ancestors().skip(1);
            let nearest = directories.find(|dir| dir.join(name).is_file());
            nearest
                .or(current_exe.parent())
                .unwrap_or(Path::new("/"))
                .to_owned()
        }
    };
    let path = dir.join(name);
    if !path.is_file() {
        bail!(
            "{} does not exist; build it (cargo build --workspace --bins) or set PGCTL_BIN_DIR",
            path.display()
        );
    }
    Ok(path)
}

/// Returns the PostgreSQL binary directories to test with, oldest version first. Uses the colon-separated
/// `PGCTL_TEST_PG_BINDIRS` if it is set, and otherwise `/usr/lib/postgresql/*/bin`.
///
/// # Errors
///
/// Fails if there are none.
pub fn postgres_bin_dirs() -> Result<Vec<PathBuf>> {
    let mut found: Vec<PathBuf> = match std::env::var("PGCTL_TEST_PG_BINDIRS") {
        Ok(list) if !list.is_empty() => list.split(':').map(PathBuf::from).collect(),
        _ => std::fs::read_dir("/usr/lib/postgresql")
            .map(|versions| {
                versions
                    .flatten()
                    .map(|version| version.path().join("bin"))
                    .collect()
            })
            .unwrap_or_default(),
    };
    found.retain(|dir| dir.join("postgres").is_file());
    found.sort_by_key(|dir| major_version(dir));
    if found.is_empty() {
        bail!("no PostgreSQL binaries found; run scripts/install-deps, or set PGCTL_TEST_PG_BINDIRS");
    }
    Ok(found)
}

/// Returns the newest of [`postgres_bin_dirs`].
pub fn newest_postgres() -> Result<PathBuf> {
    postgres_bin_dirs()?.pop().context("no PostgreSQL binaries found")
}

/// Returns the binary directory of one major version, from `PGCTL_TEST_PG_ALL_BINDIRS`.
pub fn postgres_version(major: u32) -> Result<PathBuf> {
    const BIN_DIRS: &str = "PGCTL_TEST_PG_ALL_BINDIRS";
    let list = std::env::var_os(BIN_DIRS).unwrap_or_default();
    let found = std::env::split_paths(&list).find(|dir| major_version(dir) == major);
    found.with_context(|| format!("{BIN_DIRS} has no directory that ends in /{major}/bin"))
}

/// Returns the major version in a path such as `/usr/lib/postgresql/15/bin`, or 0 if there is none.
pub fn major_version(bin_dir: &Path) -> u32 {
    bin_dir
        .parent()
        .and_then(Path::file_name)
        .and_then(|v| v.to_str()?.parse().ok())
        .unwrap_or(0)
}
