//! Keeps a list of port redirects installed in an nf_tables table.

use agent_fencing::kernel_lease::{Redirect, Redirects};
use std::path::PathBuf;

/// Why the redirects could not be installed.
#[derive(Debug, thiserror::Error)]
pub(super) enum RedirectError {
    #[error(transparent)]
    Kernel(#[from] nix::errno::Errno),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}

/// An nf_tables table, and the redirects that it is known to contain.
pub(super) struct RedirectTable {
    /// The state directory of the agent after which the table is named.
    pub state_dir: PathBuf,
    /// `None` if the contents are unknown.
    installed: Option<Vec<Redirect>>,
}

impl RedirectTable {
    pub fn new(state_dir: PathBuf) -> RedirectTable {
        RedirectTable {
            state_dir,
            installed: None,
        }
    }

    /// Installs `wanted`, unless it is installed already and the table still exists.
    pub async fn set(&mut self, wanted: Vec<Redirect>) -> Result<(), RedirectError> {
        // `installed` stays `None` after a failure, so that the next call installs the redirects again. An empty list
        // that is already current needs no check of the table.
        let is_current = self.installed.take().as_ref() == Some(&wanted);
        let table = Redirects::for_agent(&self.state_dir);
        if is_current && wanted.is_empty() {
            self.installed = Some(wanted);
            return Ok(());
        }
        let install = move || match is_current && table.table_exists() {
            true => Ok(wanted),
            false => install_redirects(&table, &wanted).map(|()| wanted),
        };
        self.installed = Some(tokio::task::spawn_blocking(install).await??);
        Ok(())
    }
}

/// Installs `wanted`. A kernel that cannot match control groups gets the other redirects, which clients depend on.
fn install_redirects(table: &Redirects, wanted: &[Redirect]) -> Result<(), nix::errno::Errno> {
    let Err(error) = table.set(wanted) else {
        return Ok(());
    };
    let general: Vec<_> = wanted
        .iter()
        .copied()
        .filter(|it| it.control_group.is_none())
        .collect();
    if general.len() == wanted.len() || Redirects::can_match_control_groups() {
        return Err(error);
    }
    table.set(&general)?;
    tracing::warn!(%error, "could not exempt the servers' own connections from port forwarding");
    Ok(())
}
