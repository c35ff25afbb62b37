//! The environment variables, user name and home directory from which libpq takes defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// The process environment from which libpq takes defaults.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
    pub(super) user: Option<String>,
    home: Option<PathBuf>,
}

/// The directory of the system-wide service file in Debian's libpq.
const SYSTEM_CONFIG_DIR: &str = "/etc/postgresql-common";

impl Environment {
    /// Captures the environment of this process.
    #[must_use]
    pub fn current() -> Environment {
        let variables = std::env::vars_os().filter_map(|(name, value)| {
            // Variables that are not UTF-8 are ignored.
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let account = nix::unistd::User::from_uid(nix::unistd::geteuid()).ok().flatten();
        Environment {
            variables: variables.collect(),
            user: account.as_ref().map(|user| user.name.clone()),
            home: account.map(|user| user.dir),
        }
    }

    /// Returns an environment with only this process's user name: no variables and no home directory.
    #[must_use]
    pub fn isolated() -> Environment {
        Environment {
            user: Environment::current().user,
            ..Environment::default()
        }
    }

    /// Creates an environment from explicit values.
    pub fn new(
        variables: impl IntoIterator<Item = (String, String)>,
        user: &str,
        home: &Path,
    ) -> Environment {
        Environment {
            variables: variables.into_iter().collect(),
            user: Some(user.to_owned()),
            home: Some(home.to_owned()),
        }
    }

    pub(crate) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(String::as_str)
    }

    pub(crate) fn home(&self) -> Option<PathBuf> {
        match self.variable("HOME") {
            Some(home) if !home.is_empty() => Some(home.into()),
            _ => self.home.clone(),
        }
    }

    pub(crate) fn system_config_dir(&self) -> PathBuf {
        self.variable("PGSYSCONFDIR").unwrap_or(SYSTEM_CONFIG_DIR).into()
    }
}
