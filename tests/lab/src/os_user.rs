//! Selects the OS account for PostgreSQL, which refuses to run as root.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, bail};
use nix::unistd::{Gid, Uid, User};

/// An OS account that runs programs.
#[derive(Clone, Debug)]
pub struct OsUser {
    /// The account's name, such as `postgres`.
    pub name: String,
    pub uid: Uid,
    /// The primary group.
    pub gid: Gid,
}

impl OsUser {
    /// Returns this process's account.
    ///
    /// # Errors
    ///
    /// Fails if the account is not in the user database.
    pub fn current() -> Result<OsUser> {
        let user = User::from_uid(Uid::effective()).context("cannot read the user database")?;
        let user =
            user.with_context(|| format!("user {} has no name; initdb would refuse it", Uid::effective()))?;
        Ok(OsUser {
            name: user.name,
            uid: user.uid,
            gid: user.gid,
        })
    }

    /// Returns the account for servers: the current one unless it is root, otherwise `postgres` if it exists, otherwise
    /// `nobody`.
    pub fn for_servers() -> Result<OsUser> {
        if !Uid::effective().is_root() {
            return OsUser::current();
        }
        for name in ["postgres", "nobody"] {
            if let Some(user) = User::from_name(name).context("cannot read the user database")? {
                return Ok(OsUser {
                    name: user.name,
                    uid: user.uid,
                    gid: user.gid,
                });
            }
        }
        bail!("neither user postgres nor user nobody exists; run scripts/install-deps")
    }

    /// Creates `dir`, owned by this user. Its parent must exist. The mode is 0755, because a server must be able to
    /// traverse all parents of its directories.
    pub fn make_dir(&self, dir: &Path) -> Result<()> {
        use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
        let failed = || format!("cannot make {} for user {}", dir.display(), self.name);
        if !dir.exists() {
            fs::DirBuilder::new()
                .mode(0o755)
                .create(dir)
                .with_context(failed)?;
            fs::set_permissions(dir, fs::Permissions::from_mode(0o755)).with_context(failed)?;
        }
        if Uid::effective().is_root() {
            nix::unistd::chown(dir, Some(self.uid), Some(self.gid)).with_context(failed)?;
        }
        Ok(())
    }
}
