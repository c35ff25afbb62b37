//! Finds and runs the PostgreSQL binaries that restores need.

use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The keys of `[postgres]` in `node.toml` that matter to a restore.
#[derive(Default, Deserialize)]
pub struct PostgresSection {
    pub os_user: Option<String>,
    superuser: Option<String>,
    bin_dir: Option<PathBuf>,
}

impl PostgresSection {
    pub fn superuser(&self) -> &str {
        self.superuser.as_deref().unwrap_or("postgres")
    }

    /// The directory with the binaries of a major version: the node's own, or the distribution's.
    pub fn bin_dir(&self, major: u32) -> Option<PathBuf> {
        let packaged = [
            format!("/usr/lib/postgresql/{major}/bin"),
            format!("/usr/pgsql-{major}/bin"),
        ];
        let mut candidates = self.bin_dir.iter().cloned().chain(packaged.map(PathBuf::from));
        candidates.find(|directory| major_version(directory) == Some(major))
    }

    /// Returns the environment variable that makes a client log in as the superuser, if root cannot log in otherwise.
    /// Under sudo, libpq defaults to the role "root", which rarely exists. A user in `dbname` takes precedence.
    pub fn default_role(&self, psql: &Path, dbname: &str) -> Option<(&'static str, String)> {
        if !nix::unistd::Uid::effective().is_root() || std::env::var_os("PGUSER").is_some() {
            return None;
        }
        // This predicts the login of a libpq program, whose default socket and GSSAPI support depend on its build.
        let login = Command::new(psql)
            .args(["-X", "--no-password", "--command=SELECT 1"])
            .arg(format!("--dbname={dbname}"))
            .stdin(Stdio::null())
            .output()
            .ok()?;
        (!login.status.success()).then(|| ("PGUSER", self.superuser().to_owned()))
    }
}

fn major_version(bin_dir: &Path) -> Option<u32> {
    let output = Command::new(bin_dir.join("postgres"))
        .arg("--version")
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.split(|c: char| !c.is_ascii_digit())
        .find_map(|digits| digits.parse().ok())
}
