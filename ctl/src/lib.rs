//! The `pgctl` command-line client.
//!
//! Standard output carries only data: a table, or JSON with `-o json`. Prompts, progress and errors go to standard
//! error. [`failure`] defines the exit codes.

mod arg_error;
mod checks;
mod cli;
mod commands;
mod context;
mod credentials;
mod database_replacement;
mod escape;
mod failure;
mod foreign_syntax;
mod globals;
mod inapplicable;
mod keyboard;
mod load_destination;
mod local_node;
mod member_fields;
mod new_file;
mod object_replacement;
mod output;
mod ownership;
mod pg_tools;
mod preflight;
mod private_output;
mod progress;
mod quantity;
mod recovery_wait;
#[cfg(test)]
mod reference;
mod repositories;
mod request_error;
mod saved_firewall;
mod screen;
mod selected_cluster;
mod server;
mod session;
mod signal_guard;
mod table_restore;
mod wall_time;

use clap::{CommandFactory, FromArgMatches};
use failure::Failure;
use globals::Globals;
use std::ffi::OsString;
use std::process::ExitCode;

/// Returns the command line's definition, whose help wraps at the width of a terminal.
fn command() -> clap::Command {
    cli::Cli::command().term_width(output::terminal_width().unwrap_or(0))
}

/// Runs the command in the arguments of this process.
pub fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    match commands::completions::answer_shell() {
        Ok(false) => {}
        Ok(true) => return ExitCode::SUCCESS,
        Err(error) => error.exit(),
    }
    if let Some(hint) = foreign_syntax::pg_ctl_hint(&arguments) {
        return Failure::Usage { message: hint }.report();
    }
    if asks_for_full_help(&arguments) {
        let help = command()
            .help_template(cli::help_template(cli::Listed::All))
            .print_help();
        return help.map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS);
    }
    match parse_command_line() {
        Ok((cli, globals)) => run(cli, &globals),
        Err(error) => report_parse_error(&arguments, &error),
    }
}

fn asks_for_full_help(arguments: &[String]) -> bool {
    matches!(arguments, [_, help, all] if (help == "help" || help == "--help") && all == "--all")
}

fn parse_command_line() -> Result<(cli::Cli, Globals), clap::Error> {
    let mut words: Vec<OsString> = std::env::args_os().collect();
    // PostgreSQL's programs show their help for `-?`.
    for word in words.iter_mut().take_while(|word| word.as_os_str() != "--") {
        if word.as_os_str() == "-?" {
            *word = "--help".into();
        }
    }
    let matches = command().try_get_matches_from(words)?;
    Ok((cli::Cli::from_arg_matches(&matches)?, Globals::new(&matches)))
}

/// Exits with clap's own output, unless the command line has the syntax of `patronictl`.
fn report_parse_error(arguments: &[String], error: &clap::Error) -> ExitCode {
    let Some(hint) = foreign_syntax::patronictl_hint(arguments, error) else {
        error.exit()
    };
    let text = error.to_string();
    let first_line = text
        .lines()
        .next()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    Failure::usage(format!("{first_line}\n  {hint}")).report()
}

fn run(cli: cli::Cli, globals: &Globals) -> ExitCode {
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::local(format!("could not start the async runtime: {error}")).report(),
    };
    match runtime.block_on(commands::run(globals, cli.command)) {
        Ok(code) => code,
        Err(failure) => {
            let code = failure.report();
            if globals.output == output::Format::Json
                && let Failure::Refused { id, .. } = &failure
            {
                eprintln!("  id: {}", output::escape_control(id));
            }
            code
        }
    }
}
