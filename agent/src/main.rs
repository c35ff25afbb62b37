//! Entry point of `pgctl-agent`: loads the configuration and runs the agent until shutdown.

use agent::guard_command::GuardArguments;
use agent::repository_check::RepositoryCheck;
use agent::server_config::server_config;
use agent::{app, container, credentials, telemetry, volumes};
use agent_config::{ConfigError, Loaded};
use agent_consensus::store::OpenError;
use agent_consensus::{CloneError, TooOld};
use agent_ports::service_manager::SUPERVISED;
use agent_postgres::rejected_settings;
use agent_upgrade::{NodeFile, PredecessorInfo, retire_old_server};
use clap::{Parser, Subcommand};
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

const DEFAULT_CONFIG: &str = "/etc/pgctl/node.toml";

/// Manage one node of a highly available PostgreSQL cluster
#[derive(Parser)]
#[command(
    name = "pgctl-agent",
    version = proto::version::text(),
    after_help = "\
Examples:
  pgctl-agent --config /etc/pgctl/node.toml --check-config
  PGCTL_LOG__LEVEL=debug pgctl-agent --config /etc/pgctl/node.toml"
)]
#[command(args_conflicts_with_subcommands = true)]
struct Arguments {
    #[command(subcommand)]
    command: Option<Command>,
    /// Node configuration file (TOML). The default file is optional if PGCTL_NODE__NAME is set
    #[arg(long, value_name = "FILE", default_value = DEFAULT_CONFIG)]
    config: PathBuf,
    /// Supervise the agent, and stop PostgreSQL after a switchover on SIGTERM (the default for process 1)
    #[arg(long)]
    container: bool,
    /// Check the configuration, report any errors, and exit
    #[arg(long)]
    check_config: bool,
    /// Print the effective configuration with the source of each value, and exit
    #[arg(long)]
    dump_config: bool,
    /// Exit when standard input closes (used for the new cluster of a major upgrade)
    #[arg(long, hide = true)]
    beside: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Kill PostgreSQL when the lease expires (started automatically by the agent)
    Guard(GuardArguments),
    /// Open each repository for writing, and exit (run by `pgctl init` and `pgctl join`)
    #[command(hide = true)]
    CheckRepositories(RepositoryCheck),
}

fn main() -> ExitCode {
    proto::version::set_commit(option_env!("SOURCE_COMMIT"));
    let mut arguments = Arguments::parse();
    // A node can be configured through environment variables alone. `/dev/null` then serves as an empty file.
    let default_file_is_missing =
        arguments.config.as_os_str() == DEFAULT_CONFIG && !arguments.config.exists();
    if default_file_is_missing && std::env::var_os("PGCTL_NODE__NAME").is_some() {
        arguments.config = "/dev/null".into();
    }
    if let Some(Command::Guard(arguments)) = &arguments.command {
        return match arguments.run() {
            Ok(()) => ExitCode::SUCCESS,
            Err(error) => {
                telemetry::print_error(format!("pgctl-agent guard: {error:#}"));
                ExitCode::FAILURE
            }
        };
    }
    if let Some(Command::CheckRepositories(check)) = &arguments.command {
        let checked = check.run().map_err(telemetry::print_error);
        return checked.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    let loaded = match agent_config::load(&arguments.config, agent_config::process_environment()) {
        Ok(loaded) => loaded,
        Err(error) => {
            telemetry::print_error(error);
            return ExitCode::from(ConfigError::EXIT_CODE);
        }
    };
    if arguments.dump_config {
        return print(&loaded.dump());
    }
    if let Some(postgres) = &loaded.config.postgres
        && let Err(error) = agent_postgres::reject_empty_mount_point(&postgres.data_dir)
    {
        telemetry::print_error(format!("pgctl-agent: {error}"));
        // Only `--check-config` fails here, because a member whose disk was replaced must still start and vote.
        if arguments.check_config {
            return ExitCode::from(ConfigError::EXIT_CODE);
        }
    }
    if arguments.check_config {
        return match is_valid(&loaded) {
            true => print(&format!("{}\n", loaded.summary())),
            false => ExitCode::from(ConfigError::EXIT_CODE),
        };
    }
    if let Err(error) = telemetry::start(&loaded.config.log) {
        telemetry::print_error(format!("pgctl-agent: {error}"));
        return ExitCode::from(ConfigError::EXIT_CODE);
    }
    // In a container, this process supervises the agent as its child. `SUPERVISED` is set for that child, so that it
    // does not become a supervisor too.
    if (arguments.container || std::process::id() == 1) && std::env::var_os(SUPERVISED).is_none() {
        return container::supervise(&loaded.config, || is_valid(&loaded)).map_or_else(
            |error| {
                telemetry::print_error(format!("pgctl-agent: could not supervise the agent: {error}"));
                ExitCode::FAILURE
            },
            ExitCode::from,
        );
    }
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    match run(arguments, loaded) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            if !telemetry::stderr_is_journal() {
                telemetry::print_error(format!("pgctl-agent: {error:#}"));
            }
            exit_code(&error)
        }
    }
}

/// Runs the agent. After a major upgrade or a recovery, restarts this program in the same process.
fn run(arguments: Arguments, mut loaded: Loaded) -> anyhow::Result<()> {
    // The state directory can override the configuration, so that is loaded again once the directory is there.
    if volumes::wait_for_state_volume(&arguments.config, &loaded.config.node.state_dir) {
        loaded = agent_config::load(&arguments.config, agent_config::process_environment())?;
    }
    retire_old_server(&loaded)?;
    // With `--beside`, this is the new cluster's agent in a major upgrade, and the old cluster's agent has started it.
    let predecessor = arguments
        .beside
        .then(|| PredecessorInfo::apply(&mut loaded.config));
    let file = NodeFile {
        path: arguments.config,
        predecessor: predecessor.transpose()?,
        config: loaded.config,
    };
    match app::run(&file) {
        // `exec` returns only if it fails.
        Err(error) if agent::shutdown::is_restart(&error) => {
            tracing::info!("{error}");
            let mut argv = std::env::args_os();
            // Executing the real path preserves the process name, which `/proc/self/exe` would change.
            let program = std::env::current_exe().ok().filter(|path| path.exists());
            let mut command = std::process::Command::new(program.unwrap_or_else(|| "/proc/self/exe".into()));
            let error = command.arg0(argv.next().unwrap_or_default()).args(argv).exec();
            Err(anyhow::Error::new(error).context("could not restart the agent"))
        }
        result => result,
    }
}

/// Validates the credentials and PostgreSQL settings, and prints any errors.
fn is_valid(loaded: &Loaded) -> bool {
    if let Err(error) = credentials::trust(&loaded.config.security) {
        telemetry::print_error(format!("{error:#}"));
        return false;
    }
    let node = &loaded.config.node;
    if let Err(error) = agent_consensus::check_node_name(&node.state_dir, &node.name) {
        telemetry::print_error(error);
        return false;
    }
    let postgres = loaded.config.postgres.as_ref();
    let rejected = postgres.map(|postgres| rejected_settings(&server_config(&loaded.config, postgres, None)));
    match rejected {
        Some(Ok(rejected)) if !rejected.is_empty() => {
            telemetry::print_error(format!(
                "PostgreSQL rejects these settings:\n  {}",
                rejected.join("\n  ")
            ));
            return false;
        }
        Some(Err(error @ agent_postgres::PgError::UnsupportedVersion { .. })) => {
            telemetry::print_error(error);
            return false;
        }
        Some(Err(error)) => {
            telemetry::print_error(format!(
                "warning: could not validate the PostgreSQL settings: {error}"
            ));
        }
        Some(Ok(_)) | None => {}
    }
    true
}

/// Writes to standard output. A broken pipe is not an error, because a reader such as `head` may exit early.
fn print(text: &str) -> ExitCode {
    match std::io::stdout().lock().write_all(text.as_bytes()) {
        Err(error) if error.kind() != ErrorKind::BrokenPipe => {
            telemetry::print_error(format!(
                "pgctl-agent: could not write to standard output: {error}"
            ));
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Returns a distinct exit code if a restart cannot help: the state directory is a clone of another node's, or the
/// agent must be upgraded first. systemd restarts the agent after any other failure.
fn exit_code(error: &anyhow::Error) -> ExitCode {
    if let Some(CloneError::Refused { .. }) = error.downcast_ref() {
        return ExitCode::from(CloneError::EXIT_CODE);
    }
    let open_error = error.downcast_ref::<OpenError>();
    if let Some(OpenError::OtherNode { .. }) = open_error {
        return ExitCode::from(ConfigError::EXIT_CODE);
    }
    let incompatible_state = matches!(
        open_error,
        Some(OpenError::TooOld { .. } | OpenError::Newer { .. })
    );
    match incompatible_state || error.is::<TooOld>() {
        true => ExitCode::from(TooOld::EXIT_CODE),
        false => ExitCode::FAILURE,
    }
}
