//! Gives the server's account access to the WAL for a restore that root runs.
//!
//! That account cannot read `node.toml`, and it never receives a repository's key or credentials. It reads an unencrypted
//! directory repository directly if the file modes allow that. Otherwise the WAL is copied into the data directory.

use super::Planned;
use super::account::Account;
use super::recovery_config::AGENT_SETTINGS;
use crate::failure::Failure;
use crate::repositories::{Opened, refused};
use repository::{RecoveryOrder, RepositoryConfig, Target};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

/// Directory in the data directory. `recovery_end_command` removes it.
pub(super) const DIRECTORY: &str = "pgctl-recovery";
/// The first server version with `recovery_prefetch`.
const PREFETCH_VERSION: u32 = 150_000;

/// The file that `restore_command` reads instead of `node.toml`.
pub(super) fn config_file(data: &Path) -> PathBuf {
    data.join(DIRECTORY).join("repository.toml")
}

/// Whether [`run`] has started in `data` and did not finish.
pub(super) fn is_interrupted(data: &Path) -> bool {
    data.join(DIRECTORY).is_dir() && data.join("recovery.signal").exists() && !config_file(data).exists()
}

pub(super) async fn run(
    account: &Account,
    data: &Path,
    opened: &Opened,
    planned: &Planned,
) -> Result<(), Failure> {
    let failed = |error: io::Error| {
        Failure::local(format!(
            "could not prepare directory \"{}\" for user \"{}\": {error}",
            data.display(),
            account.name()
        ))
    };
    let directory = data.join(DIRECTORY);
    // The backup contains one if its cluster was bootstrapped from an unfinished recovery.
    if directory.exists() {
        os_account::remove_dir_all(&directory).map_err(failed)?;
    }
    os_account::create_dir_all(&directory).map_err(failed)?;
    let readable = readable_path(opened);
    let config = RepositoryConfig::directory(&opened.config.name, readable.unwrap_or(&directory));
    if readable.is_none() {
        eprintln!(
            "copying WAL into \"{}\": user \"{}\" cannot read repository \"{}\"",
            directory.display(),
            account.name(),
            config.name
        );
        let Planned {
            plan, entry, there, ..
        } = planned;
        let order = RecoveryOrder::of(plan, &opened.repository, &opened.line, there);
        let staged = order.stage(&opened.repository, there, &plan.target, entry.stop, &config);
        eprintln!("copied {} WAL segments", Box::pin(staged).await.map_err(refused)?);
        if plan.target != Target::Latest && entry.server_version >= PREFETCH_VERSION {
            disable_prefetch(data).map_err(failed)?;
        }
    }
    // Written last: without this file, an interrupted copy cannot be used for a recovery.
    let file = BTreeMap::from([("archive", BTreeMap::from([("repositories", [config])]))]);
    let text = toml::to_string(&file).map_err(|error| failed(io::Error::other(error)))?;
    os_account::write(config_file(data), text).map_err(failed)?;

    let restored = os_account::open(data).map_err(failed)?;
    nix::unistd::syncfs(restored).map_err(|error| failed(error.into()))
}

/// The prefetcher reads any number of nearly empty segments beyond the target, and would stop at the end of the copy.
fn disable_prefetch(data: &Path) -> io::Result<()> {
    let mut file = os_account::scope(|| {
        File::options()
            .append(true)
            .create(true)
            .open(data.join(AGENT_SETTINGS))
    })?;
    writeln!(file, "recovery_prefetch = 'off'")
}

/// The repository's directory, if the account can fetch WAL from it without any secret.
fn readable_path(opened: &Opened) -> Option<&Path> {
    let path = opened
        .config
        .path
        .as_deref()
        .filter(|_| !opened.config.encrypts())?;
    let wal = path
        .join(opened.line.cluster())
        .join(opened.line.incarnation())
        .join("wal");
    (os_account::open(path.join("repository.json")).is_ok() && os_account::open(wal).is_ok()).then_some(path)
}
