//! Finds and runs the PostgreSQL binaries that restores need.
//!
//! Under sudo, no such program runs as root. The server's account may be able to modify it, and a script from a dump can
//! run shell commands.

use crate::failure::Failure;
use crate::table_restore::Psql;
use nix::unistd::{Uid, User};
use node_toml::Document;
use pg_client::settings::{Group, OLDEST_MAJOR, options, overrides};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const DEFAULT_PORT: u16 = 5432;

/// The keys of `[postgres]` in `node.toml` that matter to a restore, with the directories of any major upgrades.
pub struct PostgresSection {
    pub os_user: Option<String>,
    superuser: String,
    pub data_dir: Option<PathBuf>,
    bin_dirs: Vec<PathBuf>,
    /// The socket directory of this node's server, if it has libpq's default port.
    default_host: Option<String>,
}

impl PostgresSection {
    /// A file without the section yields the defaults.
    pub fn of(file: &Document) -> Result<PostgresSection, toml::de::Error> {
        let directories = file.directories()?;
        let has_default_port = directories.data_dir.is_some() && file.postgres_port() == Some(DEFAULT_PORT);
        Ok(PostgresSection {
            default_host: has_default_port.then(|| file.socket_dir().to_owned()),
            os_user: file.typed::<String>("postgres.os_user")?,
            superuser: file.superuser().to_owned(),
            data_dir: directories.data_dir,
            bin_dirs: directories.bin_dirs,
        })
    }

    /// The system identifier of this node's data directory, if it can be read.
    pub fn system_id(&self) -> Option<u64> {
        system_id(self.data_dir.as_ref()?)
    }

    pub fn superuser(&self) -> &str {
        &self.superuser
    }

    /// The directory with the binaries of a major version: the node's own, or the distribution's.
    pub fn bin_dir(&self, major: u32) -> Option<PathBuf> {
        let packaged = [
            format!("/usr/lib/postgresql/{major}/bin"),
            format!("/usr/pgsql-{major}/bin"),
        ];
        let mut candidates = self.bin_dirs.iter().cloned().chain(packaged.map(PathBuf::from));
        candidates.find(|directory| major_version(directory) == Some(major))
    }

    /// Returns a `psql` for `connection`, with the environment that all client programs need there. Under sudo, if
    /// libpq's defaults allow no login, that includes the superuser's name, and then the node's socket directory.
    /// `connection` and the caller's environment take precedence.
    pub fn connect(&self, program: PathBuf, connection: &str) -> Psql {
        let mut psql = Psql {
            program,
            connection: connection.to_owned(),
            environment: Vec::new(),
        };
        let fallbacks = [
            ("PGUSER", Some(&self.superuser)),
            ("PGHOST", self.socket_dir_in_use()),
        ];
        if prepare_login(&mut psql) || !Uid::effective().is_root() {
            return psql;
        }
        for (name, value) in fallbacks {
            let Some(value) = value else { continue };
            if std::env::var_os(name).is_some() {
                continue;
            }
            psql.environment.push((name, value.clone()));
            if prepare_login(&mut psql) {
                break;
            }
        }
        // If the last attempt has failed too, the first use reports why.
        psql
    }

    /// A node on another port is not tried, because the default port can belong to a server that is merely down.
    fn socket_dir_in_use(&self) -> Option<&String> {
        let socket = |dir: &String| Path::new(dir).join(format!(".s.PGSQL.{DEFAULT_PORT}"));
        self.default_host.as_ref().filter(|dir| socket(dir).exists())
    }
}

/// What a test login has found.
struct Login {
    major: u32,
    is_superuser: bool,
}

impl Login {
    /// Logs in with `psql` itself, because the default socket and GSSAPI support depend on its libpq.
    fn test(mut psql: Command) -> Option<Login> {
        const QUERY: &str = "SELECT pg_catalog.current_setting('server_version_num'), pg_catalog.current_setting('is_superuser')";
        let output = psql.args(["--command", QUERY]).output().ok()?;
        let answer = String::from_utf8_lossy(&output.stdout);
        let (version, is_superuser) = answer.trim().split_once('|')?;
        Some(Login {
            major: version.parse::<u32>().ok()? / 10_000,
            is_superuser: is_superuser == "on",
        })
    }
}

/// Tests the login, and adds `PGOPTIONS` to the environment of `psql`. These options override the settings of a role or
/// a database that could disturb a restore, except for the `Group`s that are kept. Only a superuser may override
/// `Group::Privileged`. Returns false if the role cannot log in.
fn prepare_login(psql: &mut Psql) -> bool {
    const KEPT_BY_SUPERUSER: &[Group] = &[Group::LoginBlock, Group::Output];
    const KEPT_BY_OTHERS: &[Group] = &[Group::LoginBlock, Group::Output, Group::Privileged];
    let own_options = std::env::var("PGOPTIONS").unwrap_or_default();
    let pgoptions =
        |major: u32, kept: &[Group]| format!("{} {own_options}", options(&overrides(major, kept)));

    let mut with_options = psql.command();
    with_options.env("PGOPTIONS", pgoptions(OLDEST_MAJOR, KEPT_BY_OTHERS));
    if let Some(login) = Login::test(with_options) {
        let kept = match login.is_superuser {
            true => KEPT_BY_SUPERUSER,
            false => KEPT_BY_OTHERS,
        };
        psql.environment.push(("PGOPTIONS", pgoptions(login.major, kept)));
        return true;
    }
    let is_pooled = Login::test(psql.command()).is_some();
    if is_pooled {
        eprintln!("warning: the server or its pooler rejects startup options, so its own settings apply");
    }
    is_pooled
}

/// Returns the system identifier of a data directory, if it can be read.
pub fn system_id(data_dir: &Path) -> Option<u64> {
    let control = limits::read(data_dir.join("global/pg_control")).ok()?;
    control.first_chunk().copied().map(u64::from_ne_bytes)
}

/// The user and group ID of `nobody`.
const NOBODY: u32 = 65_534;

/// Returns the account under which root runs client programs: the server's, or `nobody` on a machine without a server.
pub fn client_account(configured: Option<&str>) -> Result<User, Failure> {
    let users = [configured.unwrap_or("postgres"), "nobody"].map(|name| User::from_name(name).ok().flatten());
    let own = User::from_uid(Uid::effective()).ok().flatten();
    let account = users
        .into_iter()
        .chain([own])
        .flatten()
        .find(|user| !user.uid.is_root());
    account.ok_or_else(|| Failure::local("cannot run a client program as root; run pgctl as another user"))
}

/// Returns a command for `program`. Under root, it runs as the registered account, or else as `nobody`.
pub fn command(program: &Path) -> Command {
    if !Uid::effective().is_root() {
        return Command::new(program);
    }
    // A bare name is found in PATH.
    let absolute = std::path::absolute(program)
        .ok()
        .filter(|_| program.components().count() > 1);
    os_account::command(absolute.as_deref().unwrap_or(program), |command| {
        // Pass on libpq's environment variables. Otherwise the client could connect to a different server than the
        // caller intended.
        command.envs(std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(is_libpq_variable)));
        if os_account::uid() == 0 {
            command.uid(NOBODY).gid(NOBODY);
        }
    })
}

/// Returns whether `name` is a libpq variable. This excludes `PGCTL_*` and the variables of backup tools, which can
/// hold keys.
fn is_libpq_variable(name: &str) -> bool {
    name == "PGCONNECT_TIMEOUT" || (name.starts_with("PG") && !name.contains('_'))
}

/// Fails unless `program` can be run.
pub fn check_runs(program: &Path) -> Result<(), Failure> {
    let ended = command(program).arg("--version").stdin(Stdio::null()).output();
    crate::table_restore::succeeded(&format!("\"{}\"", program.display()), ended.map(|it| it.status))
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
