//! Writes the recovery settings of a data directory that `pgctl restore` has restored. If root performed the restore,
//! it also gives the server's operating system account access to the WAL.

use super::account::Account;
use super::{Action, Args, temp_server};
use crate::failure::Failure;
use crate::repositories::repository_failure;
use repository::{RecoverySetup, RecoveryTarget};

/// The reason why the recovery settings could not be written.
#[derive(Debug, thiserror::Error)]
pub(super) enum ConfigureError {
    /// The path of `pgctl` or of its configuration file could not be resolved.
    #[error(transparent)]
    Path(#[from] std::io::Error),
    #[error(transparent)]
    Write(#[from] repository::Error),
    #[error(transparent)]
    TempServer(#[from] pg_temp_server::TempServerError),
}

/// Writes the recovery settings. `account` is set if root restores for another account. In that case, call `hand_over`
/// afterward.
pub(super) fn configure(
    setup: &RecoverySetup<'_>,
    args: &Args,
    account: Option<&Account>,
) -> Result<(), ConfigureError> {
    let executable = std::env::current_exe()?;
    let config = account.is_none().then(|| args.which.config.canonicalize());
    let config = config.transpose()?;
    if args.scratch.is_some() {
        temp_server::configure(setup.data, &args.socket_dir)?;
    }
    let unreadable_ssl_file = setup.configure(&executable, config.as_deref(), settings(setup, args));
    if let Some(file) = unreadable_ssl_file?.filter(|_| !args.is_for_agent) {
        eprintln!("disabling SSL in the restored server: could not read file \"{file}\"");
    }
    Ok(())
}

/// Returns the PostgreSQL parameters for the restored server that follow from the command-line options.
fn settings(setup: &RecoverySetup<'_>, args: &Args) -> Vec<(&'static str, String)> {
    let mut all = vec![("cluster_name", "restored".to_owned())];
    if args.scratch.is_none() {
        all.push(("listen_addresses", "localhost".to_owned()));
        all.push(("port", super::launch::port(args).to_string()));
        all.push(("unix_socket_directories", args.socket_dir.display().to_string()));
    }
    if setup.plan.target != RecoveryTarget::Latest {
        let action = match args.action {
            Action::Pause => "pause",
            Action::Promote => "promote",
            Action::Shutdown => "shutdown",
        };
        all.push(("recovery_target_action", action.to_owned()));
        let inclusive = if args.exclusive { "off" } else { "on" };
        all.push(("recovery_target_inclusive", inclusive.to_owned()));
    }
    if args.without_libraries {
        all.push(("shared_preload_libraries", String::new()));
        all.push(("session_preload_libraries", String::new()));
        all.push(("max_logical_replication_workers", "0".to_owned()));
    }
    all
}

/// Gives `account` access to the WAL, and flushes the directory to disk.
pub(super) async fn hand_over(setup: &RecoverySetup<'_>, account: &Account) -> Result<(), Failure> {
    let data = setup.data.display();
    let must_copy_wal = setup.copies_wal();
    if must_copy_wal {
        let (user, repository) = (account.name(), &setup.config.name);
        eprintln!("copying WAL into \"{data}\": user \"{user}\" cannot read repository \"{repository}\"");
    }
    let copied = setup.hand_over().await.map_err(repository_failure)?;
    if must_copy_wal {
        eprintln!("copied {copied} WAL segments");
    }
    os_account::open(setup.data)
        .and_then(|directory| Ok(nix::unistd::syncfs(directory)?))
        .map_err(|error| Failure::local(format!("could not flush directory \"{data}\": {error}")))
}
