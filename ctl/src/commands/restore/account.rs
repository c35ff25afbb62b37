//! The operating system account that runs a server which root restores.

use crate::failure::Failure;
use nix::unistd::{Uid, User, getgrouplist, setgid, setgroups, setuid};
use std::ffi::CString;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::{PermissionsExt, lchown};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

pub(super) struct Account(User);

impl Account {
    /// Chooses `--os-user`, then `postgres.os_user`, then `postgres`. Returns `None` if the caller is not root and
    /// therefore runs the server.
    pub(super) fn resolve(
        option: Option<&str>,
        configured: Option<&str>,
    ) -> Result<Option<Account>, Failure> {
        let name = option.or(configured).unwrap_or("postgres");
        let user = User::from_name(name).ok().flatten();
        let caller = Uid::effective();
        if !caller.is_root() {
            if option.is_some() && user.is_none_or(|user| user.uid != caller) {
                return Err(Failure::usage(format!(
                    "must be root to restore for user \"{name}\""
                )));
            }
            return Ok(None);
        }
        let message = match user {
            Some(user) if !user.uid.is_root() => return Ok(Some(Account(user))),
            Some(_) => "cannot run PostgreSQL as root".to_owned(),
            None => format!("operating system user \"{name}\" does not exist"),
        };
        Err(Failure::Refused {
            id: "no-os-user".to_owned(),
            message,
            next: "Specify the server's account with --os-user.".to_owned(),
        })
    }

    pub(super) fn name(&self) -> &str {
        &self.0.name
    }

    /// Runs `program` under this account. Root's environment is withheld, because it may hold credentials.
    #[expect(unsafe_code, reason = "Command cannot set supplementary groups")]
    pub(super) fn command(&self, program: &Path) -> Command {
        let mut command = Command::new(program);
        let (uid, gid) = (self.0.uid, self.0.gid);
        let groups = CString::new(self.name())
            .ok()
            .and_then(|name| getgrouplist(&name, gid).ok())
            .unwrap_or_else(|| vec![gid]);
        // SAFETY: between fork and exec, the closure makes three system calls and does not allocate.
        unsafe {
            command.pre_exec(move || {
                setgroups(&groups)?;
                setgid(gid)?;
                Ok(setuid(uid)?)
            });
        }
        command.current_dir("/").env_clear().env("HOME", &self.0.dir);
        for name in ["PATH", "LANG", "TZ", "LD_LIBRARY_PATH"] {
            command.envs(std::env::var_os(name).map(|value| (name, value)));
        }
        command
    }

    pub(super) fn can_read(&self, path: &Path) -> bool {
        self.has_access("-r", path)
    }

    /// Creates the parents of `path`, and checks that the server will be able to reach it.
    pub(super) fn prepare_parents(&self, path: &Path) -> Result<(), Failure> {
        let failed = |error: io::Error| {
            Failure::local(format!(
                "could not create directory \"{}\": {error}",
                path.display()
            ))
        };
        let full = path
            .canonicalize()
            .or_else(|_| std::path::absolute(path))
            .map_err(failed)?;
        let existing = full.ancestors().skip(1).find(|parent| parent.exists());
        if let Some(parent) = existing.filter(|parent| !self.has_access("-x", parent)) {
            return Err(Failure::Refused {
                id: "no-place".to_owned(),
                message: format!(
                    "user \"{}\" cannot access directory \"{}\"",
                    self.name(),
                    parent.display()
                ),
                next: "Choose another directory, or change its permissions.".to_owned(),
            });
        }
        create_parents(&full).map_err(failed)
    }

    /// Asks the kernel, so that ACLs and network file systems count.
    fn has_access(&self, operator: &str, path: &Path) -> bool {
        let mut test = self.command(Path::new("/bin/sh"));
        test.args(["-c", "test \"$0\" \"$1\"", operator]).arg(path);
        test.status().is_ok_and(|status| status.success())
    }

    /// Transfers a directory tree to this account without following symbolic links. A directory changes its owner after
    /// its contents.
    pub(super) fn own_tree(&self, path: &Path) -> io::Result<()> {
        if fs::symlink_metadata(path)?.is_dir() {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                if entry.file_name() != "lost+found" {
                    self.own_tree(&entry.path())?;
                }
            }
        }
        lchown(path, Some(self.0.uid.as_raw()), Some(self.0.gid.as_raw()))
    }
}

/// Creates the missing parents of `path` so that any account can traverse them, whatever the umask is.
fn create_parents(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path
        .ancestors()
        .skip(1)
        .take_while(|parent| !parent.exists())
        .collect();
    for parent in missing.into_iter().rev() {
        fs::create_dir_all(parent)?;
        fs::set_permissions(parent, Permissions::from_mode(0o755))?;
    }
    Ok(())
}
