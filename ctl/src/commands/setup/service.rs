//! Runs the agent's configuration check, and starts its systemd service, for `pgctl init` and `pgctl join`.

mod environment;
mod other_units;

use super::machine::Server;
use super::{NodeOptions, Options, absolute, setup_error};
use crate::failure::Failure;
use crate::local_node::DEFAULT_CONFIG;
use std::fmt::Display;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

const UNIT: &str = include_str!("../../../../deploy/systemd/pgctl-agent.service");
/// A directory that exists only if systemd is running.
const SYSTEMD_RUNS: &str = "/run/systemd/system";
const UNIT_FILE: &str = "/etc/systemd/system/pgctl-agent.service";
/// The directories that the unit's `ProtectSystem=full` makes read-only.
const READ_ONLY_DIRECTORIES: [&str; 4] = ["/usr", "/etc", "/boot", "/efi"];

/// Returns the path of `pgctl-agent` or `pgctl-wal`, which are installed in the same directory as `pgctl`.
fn program(name: &str) -> Result<PathBuf, Failure> {
    let path = std::env::current_exe()
        .map_err(|error| Failure::local(error.to_string()))?
        .with_file_name(name);
    match path.is_file() {
        true => Ok(path),
        false => Err(setup_error(
            format!("program \"{}\" is missing", path.display()),
            "Install pgctl, pgctl-agent and pgctl-wal together.",
        )),
    }
}

/// The reason why a program failed.
#[derive(Debug, thiserror::Error)]
enum RunError {
    #[error(transparent)]
    Spawn(#[from] std::io::Error),
    #[error("{stderr}")]
    Failed { stderr: String },
}

/// Runs a program and returns its standard output.
fn run(command: &mut Command) -> Result<String, RunError> {
    let output = command.stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(String::from_utf8_lossy(&output.stdout).into_owned()),
        false => Err(RunError::Failed {
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        }),
    }
}

pub(super) fn check_config(file: &Path) -> Result<(), Failure> {
    run(Command::new(program("pgctl-agent")?)
        .arg("--check-config")
        .arg("--config")
        .arg(file))
    .map(drop)
    .map_err(|why| {
        setup_error(
            format!("the agent rejects the configuration: {why}"),
            "Correct the options. Nothing was changed.",
        )
    })
}

/// Has the agent open the repositories in `draft`, which is to become the file `config`.
pub(super) fn check_repositories(config: &Path, draft: &Path, arguments: &[String]) -> Result<(), Failure> {
    let mut command = Command::new(program("pgctl-agent")?);
    if Path::new(SYSTEMD_RUNS).exists() && absolute(config)? == Path::new(DEFAULT_CONFIG) {
        let variables = environment::of_service()
            .map_err(|error| Failure::local(format!("could not read the service's environment: {error}")))?;
        command.env_clear().envs(variables);
    }
    let checked = run(command
        .args(["check-repositories", "--config"])
        .arg(draft)
        .args(arguments));
    checked.map(drop).map_err(|why| {
        setup_error(
            format!("the agent cannot use its repository: {why}"),
            "Check the mount or the credentials, and the key (--repository-key-file). The service does not see your \
             environment variables. During an outage of the repository, use --no-repository-check.",
        )
    })
}

/// Checks that the server's account can access `pgctl-wal`. `cargo install` may put it in a private home directory.
pub(super) fn check_archive_command() -> Result<(), Failure> {
    let helper = program("pgctl-wal")?;
    os_account::open(&helper).map(drop).map_err(|error| {
        let message = format!("the server's user cannot run \"{}\": {error}", helper.display());
        setup_error(
            message,
            "Install the programs in /usr/local/bin, as with \"cargo install --root /usr/local\".",
        )
    })
}

/// Checks that the service can run `server` on `port`, and that no other unit competes with it.
pub(super) fn check_server(options: &NodeOptions, server: &Server, port: u16) -> Result<(), Failure> {
    check_writable_by_service(options, &server.data_dir)?;
    if !Path::new(SYSTEMD_RUNS).exists() {
        return Ok(());
    }
    let has_data = server.adopted_port.is_some();
    let check = || {
        let units = other_units::find()?;
        units
            .iter()
            .try_for_each(|unit| unit.check_data_dir(&server.data_dir, has_data))?;
        units
            .iter()
            .try_for_each(|unit| warn_if_not_starting(options, unit.check_port(port)))
    };
    // A unit that could start existing data is an error even with `--no-start`.
    match has_data {
        true => check(),
        false => warn_if_not_starting(options, check()),
    }
}

/// Turns a failed check into a warning with `--no-start`, because the operator may still prepare the machine.
fn warn_if_not_starting(options: &NodeOptions, checked: Result<(), Failure>) -> Result<(), Failure> {
    match checked {
        Err(Failure::Refused { message, hint, .. }) if options.no_start => {
            eprintln!("warning: {message}\n  next: {hint}");
            Ok(())
        }
        checked => checked,
    }
}

/// Resolves symbolic links in the part of `path` that exists.
fn resolve(path: &Path) -> PathBuf {
    let resolved = path.ancestors().find_map(|ancestor| {
        let rest = path.strip_prefix(ancestor).ok()?;
        Some(ancestor.canonicalize().ok()?.join(rest))
    });
    resolved.unwrap_or_else(|| path.to_owned())
}

/// Fails if the service's sandbox would make `directory` read-only.
pub(super) fn check_writable_by_service(options: &NodeOptions, directory: &Path) -> Result<(), Failure> {
    warn_if_not_starting(options, check_sandbox(directory))
}

fn check_sandbox(directory: &Path) -> Result<(), Failure> {
    let resolved = resolve(directory);
    let protected = READ_ONLY_DIRECTORIES.iter().find(|it| resolved.starts_with(it));
    let Some(protected) = protected.filter(|_| Path::new(SYSTEMD_RUNS).exists()) else {
        return Ok(());
    };
    let exceptions = Command::new("systemctl")
        .args(["show", "--property=ReadWritePaths", "--value", "pgctl-agent"])
        .output()
        .map_err(|error| Failure::local(format!("could not run systemctl: {error}")))?;
    // The agent also writes next to a data directory, so an exception must cover the parent.
    let parent = resolved.parent().unwrap_or(&resolved);
    let exceptions = String::from_utf8_lossy(&exceptions.stdout);
    let mut exceptions = exceptions.split_whitespace();
    if exceptions.any(|path| parent.starts_with(path.trim_start_matches(['-', '+']))) {
        return Ok(());
    }
    Err(setup_error(
        format!(
            "cannot use directory \"{}\": \"{protected}\" is read-only for the agent's service",
            directory.display()
        ),
        &format!(
            "Choose another directory, or add \"ReadWritePaths={}\" to the [Service] section with \"sudo systemctl \
             edit pgctl-agent\".",
            parent.display()
        ),
    ))
}

/// Starts the agent's service if possible, and returns whether it did.
pub(super) fn start(options: &Options) -> Result<bool, Failure> {
    if options.node.no_start {
        return Ok(false);
    }
    let (agent, config) = (program("pgctl-agent")?, absolute(&options.config)?);
    if !Path::new(SYSTEMD_RUNS).exists() || config != Path::new(DEFAULT_CONFIG) {
        eprintln!(
            "The service was not started. Run: {} --config {}",
            agent.display(),
            config.display()
        );
        return Ok(false);
    }
    let systemctl = |arguments: &[&str]| run(Command::new("systemctl").args(arguments));
    let failed = |why: &dyn Display| {
        setup_error(
            format!("could not start the service: {why}"),
            "See \"sudo pgctl logs --agent\", then repeat the command.",
        )
    };
    if systemctl(&["cat", "pgctl-agent.service"]).is_err() {
        let unit = UNIT.replace("/usr/local/bin/pgctl-agent", &agent.display().to_string());
        std::fs::write(UNIT_FILE, unit).map_err(|error| failed(&format_args!("{UNIT_FILE}: {error}")))?;
    }
    systemctl(&["daemon-reload"]).map_err(|error| failed(&error))?;
    // An agent that is still waiting for a cluster may be running with an outdated member list, so restart it below.
    let is_running = systemctl(&["is-active", "pgctl-agent"]).is_ok();
    systemctl(&["enable", "--now", "pgctl-agent"]).map_err(|error| failed(&error))?;
    if is_running && !has_cluster() {
        systemctl(&["restart", "pgctl-agent"]).map_err(|error| failed(&error))?;
    }
    Ok(true)
}

/// Stops the service that uses the file `config`, if there is one.
pub fn stop(config: &Path) -> Result<(), Failure> {
    stop_with(config, &["stop"])
}

/// Like [`stop`], and also keeps the service from starting at boot.
pub fn stop_and_disable(config: &Path) -> Result<(), Failure> {
    stop_with(config, &["disable", "--now"])
}

fn stop_with(config: &Path, systemctl_command: &[&str]) -> Result<(), Failure> {
    let systemctl = |arguments: &[&str]| run(Command::new("systemctl").args(arguments).arg("pgctl-agent"));
    if !Path::new(SYSTEMD_RUNS).exists()
        || absolute(config)? != Path::new(DEFAULT_CONFIG)
        || systemctl(&["cat"]).is_err()
    {
        return Ok(());
    }
    systemctl(systemctl_command)
        .map(drop)
        .map_err(|error| Failure::local(format!("could not stop the service: {error}")))
}

/// Has the agent's program start the server of the node `config`, without an agent.
pub fn start_standalone(config: &Path) -> Result<(), Failure> {
    let started = run(Command::new(program("pgctl-agent")?)
        .args(["standalone", "--config"])
        .arg(config));
    started
        .map(drop)
        .map_err(|error| Failure::local(error.to_string()))
}

/// Returns false only if the agent's systemd status says that it is still waiting for a cluster.
fn has_cluster() -> bool {
    let status = Command::new("systemctl")
        .args(["show", "--property=StatusText", "pgctl-agent"])
        .output();
    !status.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains(proto::STATUS_WAITING_FOR_CLUSTER))
}
