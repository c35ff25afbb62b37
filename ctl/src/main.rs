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
mod escape;
mod failure;
mod globals;
mod keyboard;
mod local_node;
mod new_file;
mod output;
mod ownership;
mod pg_tools;
mod private_output;
mod progress;
mod quantity;
mod recovery_wait;
#[cfg(test)]
mod reference;
mod repositories;
mod request_error;
mod saved_firewall;
mod server;
mod session;
mod table_restore;
mod wall_time;

use clap::Parser;
use failure::Failure;
use std::process::ExitCode;

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args_os()
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    if let Some(hint) = commands::pg_ctl::pg_ctl_hint(&arguments) {
        return Failure::Usage { message: hint }.report();
    }
    let cli = cli::Cli::parse();
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return Failure::local(format!("could not start the async runtime: {error}")).report(),
    };
    let json = cli.output == output::Format::Json;
    match runtime.block_on(commands::run(cli)) {
        Ok(code) => code,
        Err(failure) => {
            let code = failure.report();
            if let (true, Failure::Refused { id, .. }) = (json, &failure) {
                eprintln!("  id: {}", output::escape_control(id));
            }
            code
        }
    }
}
