//! Finds and runs the PostgreSQL binaries that restores need.
//!
//! Under sudo, pgctl runs as root on behalf of the server's operating system account. It then takes care not to run, as
//! root, a program or script that this account could have modified.

use serde::Deserialize;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

/// The keys of `[postgres]` in `node.toml` that matter to a restore.
#[derive(Default, Deserialize)]
pub struct PostgresSection {
    pub os_user: Option<String>,
    superuser: Option<String>,
    bin_dir: Option<PathBuf>,
    pub data_dir: Option<PathBuf>,
    /// The binaries of the versions that have replaced the configured one.
    #[serde(skip)]
    newer_bin_dirs: Vec<PathBuf>,
}

/// The agent's `successor.toml`, which overrides `node.toml` after a major upgrade.
#[derive(Deserialize)]
struct Successor {
    state_dir: PathBuf,
    data_dir: Option<PathBuf>,
    bin_dir: Option<PathBuf>,
}

impl PostgresSection {
    /// Applies the major upgrades that are recorded below the node's state directory.
    pub fn follow_upgrades(&mut self, state_dir: &Path) {
        let text = limits::read_to_string(state_dir.join("successor.toml")).ok();
        let successor = text.and_then(|text| toml::from_str::<Successor>(&text).ok());
        if let Some(successor) = successor.filter(|it| it.state_dir.parent() == Some(state_dir)) {
            self.data_dir = successor.data_dir;
            self.newer_bin_dirs.extend(successor.bin_dir);
            self.follow_upgrades(&successor.state_dir);
        }
    }

    /// The system identifier of this node's data directory, if it can be read.
    pub fn system_id(&self) -> Option<u64> {
        let control = limits::read(self.data_dir.as_ref()?.join("global/pg_control")).ok()?;
        control.first_chunk().copied().map(u64::from_ne_bytes)
    }

    pub fn superuser(&self) -> &str {
        self.superuser.as_deref().unwrap_or("postgres")
    }

    /// The directory with the binaries of a major version: the node's own, or the distribution's.
    pub fn bin_dir(&self, major: u32) -> Option<PathBuf> {
        let packaged = [
            format!("/usr/lib/postgresql/{major}/bin"),
            format!("/usr/pgsql-{major}/bin"),
        ];
        let own = self.bin_dir.iter().chain(&self.newer_bin_dirs);
        let mut candidates = own.cloned().chain(packaged.map(PathBuf::from));
        candidates.find(|directory| major_version(directory) == Some(major))
    }

    /// Returns the environment variable that makes a client log in as the superuser, if root cannot log in otherwise.
    /// Under sudo, libpq defaults to the role "root", which rarely exists. A user in `dbname` takes precedence.
    pub fn default_role(&self, psql: &Path, dbname: &str) -> Option<(&'static str, String)> {
        if !nix::unistd::Uid::effective().is_root() || std::env::var_os("PGUSER").is_some() {
            return None;
        }
        // Test the login with `psql` itself, because the default socket and GSSAPI support depend on how its libpq was
        // built.
        let login = script_runner(psql)
            .args(["-X", "--no-password", "--command=SELECT 1"])
            .arg(format!("--dbname={dbname}"))
            .stdin(Stdio::null())
            .output()
            .ok()?;
        (!login.status.success()).then(|| ("PGUSER", self.superuser().to_owned()))
    }
}

/// Returns a command for `program`. If pgctl runs as root for the server's account and a non-root user can modify the
/// program, the command runs as that account instead of root.
pub fn command(program: &Path) -> Command {
    // A bare name is found in the caller's own PATH.
    let has_directory = program.components().count() > 1;
    if !has_account() || !has_directory || os_account::only_root_can_modify(program) {
        return Command::new(program);
    }
    as_account(program)
}

/// Like [`command`], for a `psql` that reads a script from `pg_dump` or `pg_restore`. The server's account controls
/// that script, which can run shell commands unless those programs are recent enough to write `\restrict`.
pub fn script_runner(psql: &Path) -> Command {
    let supports_restrict = || {
        let help = command(&psql.with_file_name("pg_restore")).arg("--help").output();
        help.is_ok_and(|help| String::from_utf8_lossy(&help.stdout).contains("--restrict-key"))
    };
    if has_account() && !supports_restrict() {
        return as_account(psql);
    }
    command(psql)
}

/// Returns whether pgctl runs as root on behalf of the server's account.
fn has_account() -> bool {
    os_account::uid() != nix::unistd::Uid::effective().as_raw()
}

fn as_account(program: &Path) -> Command {
    os_account::command(program, |command| {
        // Pass on libpq's environment variables. Otherwise the client could connect to a different server than the
        // caller intended.
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_libpq_variable)));
    })
}

/// Returns whether `name` is a libpq variable. This excludes `PGCTL_*` and the variables of backup tools, which can
/// hold keys.
fn is_libpq_variable(name: &str) -> bool {
    name == "PGCONNECT_TIMEOUT" || (name.starts_with("PG") && !name.contains('_'))
}

/// Returns the major version that `postgres --version` in `bin_dir` prints, or `None` if it cannot be run.
pub fn major_version(bin_dir: &Path) -> Option<u32> {
    let output = command(&bin_dir.join("postgres"))
        .arg("--version")
        .output()
        .ok()?;
    let text = String::from_utf8_lossy(&output.stdout);
    text.split(|c: char| !c.is_ascii_digit())
        .find_map(|digits| digits.parse().ok())
}
