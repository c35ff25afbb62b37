//! `pgctl completions`: prints a shell completion script.

use crate::failure::Failure;
use crate::output;
use clap_complete::Shell;

/// Print a shell completion script
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl completions bash > /etc/bash_completion.d/pgctl
  pgctl completions zsh > ~/.zfunc/_pgctl
  pgctl completions fish > ~/.config/fish/completions/pgctl.fish")]
pub struct Args {
    /// Shell to generate the script for
    shell: Shell,
}

pub fn run(args: &Args, mut pgctl: clap::Command) -> Result<(), Failure> {
    let mut script = Vec::new();
    clap_complete::generate(args.shell, &mut pgctl, "pgctl", &mut script);
    output::line(String::from_utf8_lossy(&script).trim_end())
}
