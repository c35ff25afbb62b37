//! Runs the agent's configuration check, and starts its systemd service, for `pgctl init` and `pgctl join`.

use super::{Options, absolute, setup_error};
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

fn run(command: &mut Command) -> Result<(), RunError> {
    let output = command.stdin(Stdio::null()).output()?;
    match output.status.success() {
        true => Ok(()),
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
    .map_err(|why| {
        setup_error(
            format!("the agent rejects the configuration: {why}"),
            "Correct the options. Nothing was changed.",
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

/// Fails if another systemd unit could start the adopted server. After a failover and a reboot, it would become a
/// second primary.
pub(super) fn check_no_other_unit() -> Result<(), Failure> {
    if !Path::new(SYSTEMD_RUNS).exists() {
        return Ok(());
    }
    let listed = Command::new("systemctl")
        .args([
            "list-unit-files",
            "--state=enabled",
            "--no-legend",
            "postgresql*.service",
            "patroni*.service",
        ])
        .output()
        .map_err(|error| Failure::local(format!("could not run systemctl: {error}")))?;
    match String::from_utf8_lossy(&listed.stdout).split_whitespace().next() {
        None => Ok(()),
        Some(unit) => Err(setup_error(
            format!("unit {unit} could start this server at boot, but only the agent may start it"),
            &format!("Run \"sudo systemctl disable {unit}\", and repeat the command."),
        )),
    }
}

/// Fails if a cluster of Debian's `postgresql-common` starts at boot on `port`, even if it is stopped now.
pub(super) fn check_no_debian_cluster(port: u16) -> Result<(), Failure> {
    let is_enabled = || run(Command::new("systemctl").args(["is-enabled", "postgresql.service"])).is_ok();
    if !Path::new(SYSTEMD_RUNS).exists() || !is_enabled() {
        return Ok(());
    }
    // Without `postgresql-common`, the program is missing and there are no such clusters.
    let Ok(listed) = Command::new("pg_lsclusters").arg("--no-header").output() else {
        return Ok(());
    };
    // Each line begins with the version, the name and the port.
    for line in String::from_utf8_lossy(&listed.stdout).lines() {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [version, name, cluster_port, ..] = fields[..] else {
            continue;
        };
        let start_conf = format!("/etc/postgresql/{version}/{name}/start.conf");
        let start_mode = limits::read_to_string(Path::new(&start_conf)).unwrap_or_default();
        if cluster_port == port.to_string() && starts_at_boot(&start_mode) {
            return Err(setup_error(
                format!("Debian's PostgreSQL cluster \"{version}/{name}\" takes port {port} at every boot"),
                &format!(
                    "Run \"sudo pg_ctlcluster {version} {name} stop; echo manual | sudo tee {start_conf}\", and \
                     repeat the command. To keep its data, specify its directory with --data-dir."
                ),
            ));
        }
    }
    Ok(())
}

/// Interprets the text of a Debian cluster's `start.conf`. The default is `auto`.
fn starts_at_boot(start_conf: &str) -> bool {
    let lines = start_conf.lines().filter_map(|line| line.split('#').next());
    let mode = lines.map(str::trim).find(|line| !line.is_empty());
    mode.is_none_or(|mode| mode == "auto")
}

/// Fails if the service's sandbox would make `directory` read-only.
pub(super) fn check_writable_by_service(directory: &Path) -> Result<(), Failure> {
    // Resolve symbolic links in the part of the path that exists.
    let resolved = directory.ancestors().find_map(|ancestor| {
        Some(
            ancestor
                .canonicalize()
                .ok()?
                .join(directory.strip_prefix(ancestor).ok()?),
        )
    });
    let resolved = resolved.unwrap_or_else(|| directory.to_owned());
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
    if options.no_start {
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

/// Returns false only if the agent's systemd status says that it is still waiting for a cluster.
fn has_cluster() -> bool {
    let status = Command::new("systemctl")
        .args(["show", "--property=StatusText", "pgctl-agent"])
        .output();
    !status.is_ok_and(|it| String::from_utf8_lossy(&it.stdout).contains(proto::STATUS_WAITING_FOR_CLUSTER))
}
