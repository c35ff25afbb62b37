//! Entry point of `pgctl-agent`: loads the configuration and runs the agent until shutdown.

use agent::guard_command::GuardArguments;
use agent::node_file::{START_ERROR_VARIABLE, Source};
use agent::repository_check::RepositoryCheck;
use agent::{
    app, config_check, container, departure, notify, reload, shutdown, standalone, stop_signals, telemetry,
    volumes,
};
use agent_config::{ConfigError, Loaded};
use agent_consensus::store::OpenError;
use agent_consensus::{CloneError, TooOld};
use agent_ports::service_manager::SUPERVISED;
use agent_upgrade::{NodeFile, PredecessorInfo, retire_old_server};
use clap::{Parser, Subcommand};
use std::fmt::Display;
use std::io::{ErrorKind, Write};
use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::ExitCode;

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
    #[arg(long, value_name = "FILE", default_value = agent_config::defaults::CONFIG_FILE)]
    config: PathBuf,
    /// Supervise the agent, and stop PostgreSQL after a switchover on SIGTERM (the default for process 1)
    #[arg(long)]
    container: bool,
    /// Check the configuration, report any errors, and exit
    #[arg(long)]
    check_config: bool,
    /// Check the configuration, have the running agent apply it, and wait for the result
    #[arg(long, value_name = "PID", value_parser = clap::value_parser!(i32).range(1..))]
    reload: Option<i32>,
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
    /// Start the last primary without an agent, and exit (run by `pgctl standalone`)
    #[command(hide = true)]
    Standalone {
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

fn main() -> ExitCode {
    proto::version::set_commit(option_env!("SOURCE_COMMIT"));
    let mut arguments = Arguments::parse();
    // A node can be configured through environment variables alone. `/dev/null` then serves as an empty file.
    if agent_config::is_replaced_by_environment(&arguments.config) {
        arguments.config = "/dev/null".into();
    }
    if let Some(command) = &arguments.command {
        return run_subcommand(command);
    }
    let is_check = arguments.check_config || arguments.reload.is_some();
    // Only an ordinary start may fall back on the last valid copy of the file.
    let chosen = match is_check || arguments.dump_config || arguments.beside {
        true => Source::read(&arguments.config),
        false => Source::choose(&arguments.config),
    };
    let (source, loaded) = match chosen {
        Ok(chosen) => chosen,
        Err(error) => return config_error(error),
    };
    if arguments.dump_config {
        return print(&loaded.dump());
    }
    if let Some(postgres) = &loaded.config.postgres
        && let Err(error) = agent_postgres::reject_empty_mount_point(&postgres.data_dir)
    {
        telemetry::print_error(format!("pgctl-agent: {error}"));
        // Only a check fails here, because a member whose disk was replaced must still start and vote.
        if is_check {
            return ExitCode::from(ConfigError::EXIT_CODE);
        }
    }
    if is_check {
        return check_configuration(&source, &loaded, arguments.reload);
    }
    if let Err(error) = telemetry::start(&loaded.config.log) {
        return config_error(format!("pgctl-agent: {error}"));
    }
    // In a container, this process supervises the agent as its child. `SUPERVISED` is set for that child, so that it
    // does not become a supervisor too.
    let is_in_container = arguments.container || std::process::id() == 1;
    if is_in_container && std::env::var_os(SUPERVISED).is_none() {
        return supervise(&source, &loaded);
    }
    run_and_report(&arguments, &source, loaded)
}

fn run_subcommand(command: &Command) -> ExitCode {
    let result = match command {
        Command::Guard(arguments) => arguments
            .run()
            .map_err(|error| format!("pgctl-agent guard: {error:#}")),
        Command::CheckRepositories(check) => check.run().map_err(|error| error.to_string()),
        Command::Standalone { config } => standalone::begin(config).map_err(|error| format!("{error:#}")),
    };
    exit_code_of(result)
}

/// Checks the configuration. If it is valid, has the agent `reload_pid` apply it, or else prints its summary.
fn check_configuration(source: &Source, loaded: &Loaded, reload_pid: Option<i32>) -> ExitCode {
    if let Some(why) = source.obstacle(&loaded.config) {
        return config_error(why);
    }
    if !config_check::is_valid(&loaded.config) {
        return ExitCode::from(ConfigError::EXIT_CODE);
    }
    match reload_pid {
        Some(pid) => {
            let reloaded = reload::request(&loaded.config.node.state_dir, pid);
            exit_code_of(reloaded.map_err(|error| format!("{error:#}")))
        }
        None => print(&format!("{}\n", loaded.summary())),
    }
}

/// Runs as the init process of a container, with the agent as a child.
fn supervise(source: &Source, loaded: &Loaded) -> ExitCode {
    let can_start = || source.can_fall_back() || config_check::is_valid(&loaded.config);
    match container::supervise(&loaded.config, can_start) {
        Ok(code) => ExitCode::from(code),
        Err(error) => {
            telemetry::print_error(format!("pgctl-agent: could not supervise the agent: {error}"));
            ExitCode::FAILURE
        }
    }
}

/// Runs the agent, and reports the configuration's warnings and the error that ends the agent.
fn run_and_report(arguments: &Arguments, source: &Source, loaded: Loaded) -> ExitCode {
    for warning in &loaded.warnings {
        tracing::warn!("{warning}");
    }
    if let Some(rejection) = &source.rejection {
        tracing::error!(
            "starting with the last valid node configuration: {}",
            rejection.why
        );
    }
    match run(source, arguments.beside, loaded) {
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

/// Runs the agent. To apply another configuration or role, it executes this program again in the same process.
fn run(source: &Source, is_beside: bool, mut loaded: Loaded) -> anyhow::Result<()> {
    // The state directory can override the configuration, so that is loaded again once the directory is there.
    if volumes::wait_for_state_volume(&source.path, &loaded.config.node.state_dir) {
        loaded = source.load()?;
    }
    if let Some(record) = departure::Record::read(&loaded.config.node.state_dir)? {
        return departure::run(&loaded.config, record);
    }
    retire_old_server(&loaded)?;
    standalone::end(&loaded.config)?;
    // With `--beside`, this is the new cluster's agent in a major upgrade, and the old cluster's agent has started it.
    let predecessor = is_beside.then(|| PredecessorInfo::apply(&mut loaded.config));
    let file = NodeFile {
        path: source.path.clone(),
        predecessor: predecessor.transpose()?,
        config: loaded.config,
    };
    let result = app::run(&file, source);
    telemetry::trace::flush();
    match result {
        Ok(()) if shutdown::is_restarting() => execute_again(None),
        Err(error) if shutdown::is_restart(&error) => {
            tracing::info!("{error}");
            execute_again(None)
        }
        Err(error) if source.can_fall_back() => execute_again(Some(format!("{error:#}"))).and(Err(error)),
        result => result,
    }
}

/// Replaces this process with a new agent. Returns if that fails, or if a signal has asked the agent to stop. With a
/// `start_error`, the new agent uses the last valid configuration.
fn execute_again(start_error: Option<String>) -> anyhow::Result<()> {
    stop_signals::exit_on_next();
    if stop_signals::has_arrived() {
        return Ok(());
    }
    notify::feed_watchdog();
    let mut argv = std::env::args_os();
    let mut command = std::process::Command::new(own_program());
    command
        .env_remove(START_ERROR_VARIABLE)
        .envs(start_error.map(|error| (START_ERROR_VARIABLE, error)));
    let error = command.arg0(argv.next().unwrap_or_default()).args(argv).exec();
    Err(anyhow::Error::new(error).context("could not restart the agent"))
}

/// Returns the path of this program. Executing the real path preserves the process name, which `/proc/self/exe` would
/// change.
fn own_program() -> PathBuf {
    if let Ok(path) = std::env::current_exe() {
        // The kernel appends this suffix if a package upgrade has replaced the file.
        let replacement = path
            .to_str()
            .and_then(|text| text.strip_suffix(" (deleted)"))
            .map(PathBuf::from);
        let path = replacement.unwrap_or(path);
        if path.exists() {
            return path;
        }
    }
    "/proc/self/exe".into()
}

/// Prints the error message, if there is one, and returns the matching exit code.
fn exit_code_of(result: Result<(), String>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(message) => {
            telemetry::print_error(message);
            ExitCode::FAILURE
        }
    }
}

/// Prints `why`, and returns the exit code for an invalid configuration.
fn config_error(why: impl Display) -> ExitCode {
    telemetry::print_error(why);
    ExitCode::from(ConfigError::EXIT_CODE)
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
