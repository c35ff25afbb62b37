//! Chooses the operating system account that runs the PostgreSQL server, and builds commands that run as that account.
//! The agent itself runs either as the same user or as root.

use crate::configuration::environment::Environment;
use crate::{InstanceConfig, PgError};
use nix::unistd::{Gid, Uid, User, getgrouplist};
use std::ffi::CString;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// The owner of the server's files and processes.
#[derive(Clone, Debug)]
pub struct Account {
    pub name: String,
    pub uid: Uid,
    pub gid: Gid,
    /// The variables of `postgres.environment_file`. `Account::command` does not apply them, because a restored copy must not
    /// get the archive's credentials.
    pub environment: Environment,
    groups: Vec<Gid>,
    pub home: PathBuf,
}

impl Account {
    /// Chooses the account and registers it with `os_account`.
    ///
    /// This is the agent's own user, unless the agent is root. PostgreSQL refuses to run as root, so the account is
    /// then the configured user, or else `postgres`, or else the owner of the data directory.
    pub fn resolve(config: &InstanceConfig) -> Result<Account, PgError> {
        let invalid = |why: String| PgError::Setting {
            name: "os_user".to_owned(),
            why,
        };
        let agent_uid = Uid::effective();
        let user = match &config.os_user {
            Some(name) => lookup_name(name).ok_or_else(|| {
                invalid(format!(
                    "operating system user \"{name}\" does not exist; create it with useradd"
                ))
            })?,
            None if !agent_uid.is_root() => lookup_uid(agent_uid).ok_or_else(|| {
                invalid(format!(
                    "the agent's user id {agent_uid} has no name in the user database"
                ))
            })?,
            None => lookup_name("postgres")
                .or_else(|| owner(&config.data_dir))
                .ok_or_else(|| {
                    invalid(
                        "the agent runs as root and user \"postgres\" does not exist; specify the user \
                         that runs PostgreSQL"
                            .to_owned(),
                    )
                })?,
        };
        if user.uid.is_root() {
            return Err(invalid(
                "PostgreSQL cannot run as root; specify another user".to_owned(),
            ));
        }
        if !agent_uid.is_root() && user.uid != agent_uid {
            return Err(invalid(format!(
                "the agent runs as user id {agent_uid} and cannot start a server as \"{}\"; run it as that user or as root",
                user.name
            )));
        }
        os_account::register(&user).map_err(|error| invalid(error.to_string()))?;
        let c_name = CString::new(user.name.as_str())
            .map_err(|_| invalid("the name contains a NUL byte".to_owned()))?;
        let groups = getgrouplist(&c_name, user.gid).unwrap_or_else(|_| vec![user.gid]);
        Ok(Account {
            uid: user.uid,
            gid: user.gid,
            environment: Environment::read(config.environment_file.as_deref())?,
            groups,
            home: user.dir,
            name: user.name,
        })
    }

    /// [`os_account::command`] with this user's login variables.
    pub fn command(&self, program: &Path, configure: impl FnOnce(&mut Command)) -> Command {
        os_account::command(program, |command| {
            command
                .env("HOME", &self.home)
                .env("USER", &self.name)
                .env("LOGNAME", &self.name);
            configure(command);
        })
    }

    /// Returns whether this user may traverse a directory with this owner and mode and, with `write`, also create files
    /// in it.
    pub fn may_enter(&self, dir: &std::fs::Metadata, write: bool) -> bool {
        // These are the permission bits for search (1) and write (2), compared with those of the owner, group or
        // others.
        let wanted = if write { 0o3 } else { 0o1 };
        let mode = dir.mode();
        let granted = if dir.uid() == self.uid.as_raw() {
            mode >> 6
        } else if self.groups.iter().any(|group| group.as_raw() == dir.gid()) {
            mode >> 3
        } else {
            mode
        };
        granted & wanted == wanted
    }
}

fn lookup_name(name: &str) -> Option<User> {
    User::from_name(name).ok().flatten()
}

fn lookup_uid(uid: Uid) -> Option<User> {
    User::from_uid(uid).ok().flatten()
}

fn owner(data_dir: &Path) -> Option<User> {
    lookup_uid(Uid::from_raw(std::fs::metadata(data_dir).ok()?.uid()))
}
