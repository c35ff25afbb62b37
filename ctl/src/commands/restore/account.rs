//! Selects the operating system account that owns the restored files and runs the server when `pgctl restore` runs as
//! root.

use crate::failure::Failure;
use nix::unistd::{Uid, User};
use os_account::managed;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;

pub(super) struct Account(User);

/// Who has chosen a path.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ChosenBy {
    User,
    /// Such a path is untrusted.
    Backup,
}

impl Account {
    /// Chooses `--os-user`, then `postgres.os_user`, then `postgres`. Returns `None` if the caller is not root and
    /// therefore runs the server.
    pub(super) fn resolve(
        os_user_option: Option<&str>,
        configured: Option<&str>,
    ) -> Result<Option<Account>, Failure> {
        let name = os_user_option.or(configured).unwrap_or("postgres");
        let user = User::from_name(name).ok().flatten();
        let caller = Uid::effective();
        if !caller.is_root() {
            if os_user_option.is_some() && user.is_none_or(|user| user.uid != caller) {
                return Err(Failure::usage(format!(
                    "must be root to restore for user \"{name}\""
                )));
            }
            return Ok(None);
        }
        let refusal = match user {
            Some(user) if !user.uid.is_root() => match os_account::register(&user) {
                Ok(()) => return Ok(Some(Account(user))),
                Err(error) => error.to_string(),
            },
            Some(_) => "cannot run PostgreSQL as root".to_owned(),
            None => format!("operating system user \"{name}\" does not exist"),
        };
        Err(Failure::Refused {
            id: "no-os-user".to_owned(),
            message: refusal,
            hint: "Specify the server's account with --os-user.".to_owned(),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.0.name
    }

    /// Returns the start of a command that the user can run under this account.
    pub(super) fn sudo(&self) -> String {
        format!("sudo -u {} ", self.name())
    }

    /// Runs `program` under this account. Root's environment is withheld, because it may hold credentials.
    pub(super) fn command(&self, program: &Path) -> Command {
        os_account::command(program, |command| {
            command.env("HOME", &self.0.dir);
        })
    }

    /// Creates a directory for this account, or makes it the owner of an existing empty one.
    pub(super) fn provide_dir(&self, path: &Path, chosen_by: ChosenBy) -> Result<(), Failure> {
        let to_failure = |error: io::Error| {
            Failure::local(format!(
                "could not create directory \"{}\": {error}",
                path.display()
            ))
        };
        let resolved_path = path
            .canonicalize()
            .or_else(|_| std::path::absolute(path))
            .map_err(to_failure)?;
        self.check_can_enter_parent(&resolved_path)?;
        // Do not resolve symbolic links in the path, because their owners determine whether root may follow them.
        let absolute = std::path::absolute(path).map_err(to_failure)?;
        let provided = match chosen_by {
            ChosenBy::User => managed::provide_dir(&absolute),
            ChosenBy::Backup => managed::at_untrusted_location(&absolute, || {
                managed::provide_dir(&absolute)?;
                self.check_owns(&absolute)
            }),
        };
        provided.map_err(to_failure)
    }

    /// Fails unless the account can enter the nearest existing parent of `path`. `os_account::scope` tests that with
    /// the account's permissions.
    fn check_can_enter_parent(&self, path: &Path) -> Result<(), Failure> {
        let existing_parent = path.ancestors().skip(1).find(|parent| parent.exists());
        if let Some(parent) =
            existing_parent.filter(|parent| os_account::scope(|| parent.join(".").metadata()).is_err())
        {
            return Err(Failure::Refused {
                id: "no-place".to_owned(),
                message: format!(
                    "user \"{}\" cannot access directory \"{}\"",
                    self.name(),
                    parent.display()
                ),
                hint: "Choose another directory, or change its permissions.".to_owned(),
            });
        }
        Ok(())
    }

    fn check_owns(&self, path: &Path) -> io::Result<()> {
        if path.metadata()?.uid() != self.0.uid.as_raw() {
            return Err(io::ErrorKind::PermissionDenied.into());
        }
        Ok(())
    }
}
