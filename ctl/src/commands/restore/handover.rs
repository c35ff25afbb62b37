//! Hands a data directory that root restored over to the server's account.
//!
//! That account cannot read `node.toml`, and it never receives a repository's key or credentials. It reads an unencrypted
//! directory repository directly if the file modes allow that. Otherwise the WAL is copied into the data directory.

use super::Planned;
use super::account::Account;
use super::recovery_config::AGENT_SETTINGS;
use crate::failure::Failure;
use crate::repositories::{Opened, refused};
use repository::{Placed, RecoveryOrder, RepositoryConfig, Target};
use std::collections::BTreeMap;
use std::fs::{self, File};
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

pub(super) async fn run(
    account: &Account,
    data: &Path,
    opened: &Opened,
    planned: &Planned,
    places: &[Placed],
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
        fs::remove_dir_all(&directory).map_err(failed)?;
    }
    fs::create_dir(&directory).map_err(failed)?;
    let readable = readable_path(account, opened);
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
    fs::write(config_file(data), text).map_err(failed)?;

    for path in places.iter().map(|place| place.to.as_path()).chain([data]) {
        transfer(account, path).map_err(failed)?;
    }
    Ok(())
}

/// The prefetcher reads any number of nearly empty segments beyond the target, and would stop at the end of the copy.
fn disable_prefetch(data: &Path) -> io::Result<()> {
    let mut file = File::options()
        .append(true)
        .create(true)
        .open(data.join(AGENT_SETTINGS))?;
    writeln!(file, "recovery_prefetch = 'off'")
}

fn transfer(account: &Account, path: &Path) -> io::Result<()> {
    account.own_tree(&path.canonicalize()?)?;
    Ok(nix::unistd::syncfs(File::open(path)?)?)
}

/// The repository's directory, if the account can fetch WAL from it without any secret.
fn readable_path<'a>(account: &Account, opened: &'a Opened) -> Option<&'a Path> {
    let path = opened
        .config
        .path
        .as_deref()
        .filter(|_| !opened.config.encrypts())?;
    let wal = path
        .join(opened.line.cluster())
        .join(opened.line.incarnation())
        .join("wal");
    (account.can_read(&path.join("repository.json")) && account.can_read(&wal)).then_some(path)
}
