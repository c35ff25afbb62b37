//! Writes the recovery settings of a data directory that `pgctl restore` has restored. If root performed the restore,
//! it also gives the server's operating system account access to the WAL.
//!
//! To *isolate* a restored server is to turn off its subscriptions, jobs and archiving, so that it cannot act as
//! production. *Limits* are parameters such as `max_connections`, which must be high enough for the WAL to be replayed.

use super::account::Account;
use super::request::ServerOptions;
use super::{Action, isolation, launch};
use crate::failure::Failure;
use crate::repositories::repository_failure;
use pg_temp_server::TempServer;
use repository::{RecoverySetup, RecoveryTarget, ReplayNeeds};
use std::collections::BTreeMap;
use std::path::Path;

/// The reason why the recovery settings could not be written.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigureError {
    #[error(transparent)]
    File(#[from] std::io::Error),
    #[error(transparent)]
    Write(#[from] repository::Error),
    #[error(transparent)]
    TempServer(#[from] pg_temp_server::TempServerError),
}

/// What a restored directory is for.
#[derive(Clone, Copy)]
pub(super) enum Purpose<'a> {
    /// The user starts its server, whose recovery has these needs.
    Standalone(&'a ServerOptions, &'a ReplayNeeds),
    /// pgctl reads it and deletes it.
    Temporary { socket_dir: &'a Path },
    /// `pgctl init` recovers it, and its agent will provide the certificate.
    Node { socket_dir: &'a Path },
}

impl Purpose<'_> {
    /// Returns the value of `recovery_target_action`.
    fn target_action(self) -> &'static str {
        let action = match self {
            Purpose::Standalone(server, _) => server.action,
            Purpose::Temporary { .. } | Purpose::Node { .. } => Action::Promote,
        };
        match action {
            Action::Pause => "pause",
            Action::Promote => "promote",
            Action::Shutdown => "shutdown",
        }
    }
}

/// Writes the recovery settings. `config` is the file that lists the repository. It is `None` if root restores for
/// another account. In that case, call `hand_over` afterward.
pub(super) fn configure(
    setup: &RecoverySetup<'_>,
    purpose: Purpose<'_>,
    config: Option<&Path>,
) -> Result<(), ConfigureError> {
    let executable = std::env::current_exe()?;
    let config = config.map(Path::canonicalize).transpose()?;
    let mut settings = vec![("cluster_name", "restored".to_owned())];
    match purpose {
        Purpose::Standalone(server, needs) => {
            settings.extend(standalone_settings(setup.data, server)?);
            settings.extend(raise_limits(setup.data, &required_limits(setup.data, needs)?)?);
        }
        Purpose::Temporary { socket_dir } => {
            let production = pg_temp_server::file_settings(setup.data);
            let mut server = TempServer::new(socket_dir, setup.data.to_owned());
            server.configure(pg_temp_server::Purpose::Reading, &production, &[])?;
        }
        Purpose::Node { socket_dir } => settings.extend(address(pg_temp_server::PORT, socket_dir)),
    }
    if setup.plan.target != RecoveryTarget::Latest {
        settings.push(("recovery_target_action", purpose.target_action().to_owned()));
    }
    let unreadable_ssl_file = setup.configure(&executable, config.as_deref(), settings)?;
    let gets_agents_certificate = matches!(purpose, Purpose::Node { .. });
    if !gets_agents_certificate && let Some(file) = unreadable_ssl_file {
        eprintln!("disabling SSL in the restored server: could not read file \"{file}\"");
    }
    Ok(())
}

fn address(port: u16, socket_dir: &Path) -> [(&'static str, String); 3] {
    [
        ("listen_addresses", "localhost".to_owned()),
        ("port", port.to_string()),
        ("unix_socket_directories", socket_dir.display().to_string()),
    ]
}

/// Isolates a server that the user starts, and returns the rest of its settings.
fn standalone_settings(
    data_dir: &Path,
    server: &ServerOptions,
) -> std::io::Result<Vec<(&'static str, String)>> {
    let original = isolation::original_settings(data_dir);
    isolation::admit_clients(data_dir, &original)?;
    let mut settings = Vec::from(address(launch::port(server), &server.socket_dir));
    let archiving_off = isolation::isolate(data_dir)?;
    for setting in archiving_off {
        match setting.name {
            // These lines would stay if a cluster adopted the directory, and override its settings.
            name @ ("archive_cleanup_command" | "recovery_end_command") if !original.contains_key(name) => {}
            "recovery_end_command" => settings.push((setting.name, isolation::end_command())),
            name => settings.push((name, setting.value)),
        }
    }
    if server.without_libraries {
        settings.push(("shared_preload_libraries", String::new()));
        settings.push(("session_preload_libraries", String::new()));
    }
    Ok(settings)
}

/// Returns the limits that the WAL sets, and one that suffices for its replication origins and those of the backup.
fn required_limits(data_dir: &Path, needs: &ReplayNeeds) -> std::io::Result<BTreeMap<&'static str, u32>> {
    const DEFAULT_ORIGINS: usize = 10;
    const ORIGIN_STATE_BYTES: usize = 16;
    let mut limits = needs.limits.clone();
    let stored = os_account::read(data_dir.join("pg_logical/replorigin_checkpoint")).unwrap_or_default();
    let origins = stored.len() / ORIGIN_STATE_BYTES + needs.origins.len();
    if origins > DEFAULT_ORIGINS {
        let origins = u32::try_from(origins).map_err(std::io::Error::other)?;
        limits.insert(pg_temp_server::origin_limit_of(data_dir)?, origins);
    }
    Ok(limits)
}

/// Raises the limits in the agent's file, which a cluster replaces when it adopts the directory. Returns those that
/// `ALTER SYSTEM` would override there.
fn raise_limits(
    data_dir: &Path,
    limits: &BTreeMap<&'static str, u32>,
) -> std::io::Result<Vec<(&'static str, String)>> {
    let original = isolation::original_settings(data_dir);
    // A parameter that is not set, or is not a number, also counts as too low.
    let is_too_low = |name: &str, needed: u32| {
        let current = original.get(name).and_then(|it| pg_formats::parse_integer(it));
        current.is_none_or(|current: u32| current < needed)
    };
    let raised = limits.iter().filter(|(name, needed)| is_too_low(name, **needed));
    let mut settings = Vec::from_iter(raised.map(|(name, needed)| (*name, needed.to_string())));
    let lines = String::from_iter(
        settings
            .iter()
            .map(|(name, value)| format!("{name} = '{value}'\n")),
    );
    isolation::append(&data_dir.join("pgctl.conf"), &lines)?;
    let altered = pg_conf_files::setting_lines(&data_dir.join("postgresql.auto.conf"));
    settings.retain(|(name, _)| altered.iter().any(|line| line.name == *name));
    Ok(settings)
}

/// Gives `account` access to the WAL, and flushes the directory to disk.
pub(super) async fn hand_over(setup: &RecoverySetup<'_>, account: &Account) -> Result<(), Failure> {
    let data = setup.data.display();
    let must_copy_wal = setup.copies_wal();
    if must_copy_wal {
        let (user, repository) = (account.name(), &setup.config.name);
        eprintln!(
            "copying WAL into \"{data}\", so that user \"{user}\" needs no access to repository \"{repository}\""
        );
    }
    let copied = setup.hand_over().await.map_err(repository_failure)?;
    if must_copy_wal {
        eprintln!("copied {copied} WAL segments");
    }
    os_account::open(setup.data)
        .and_then(|directory| Ok(nix::unistd::syncfs(directory)?))
        .map_err(|error| Failure::local(format!("could not flush directory \"{data}\": {error}")))
}
