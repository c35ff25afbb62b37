//! `pgctl completions`: prints a shell completion script, and answers that script's requests.
//!
//! The script runs pgctl with `PGCTL_COMPLETE` set for each completion, so that it can offer the cluster's nodes and
//! settings.

use super::{CommandContext, config};
use crate::cli::Cli;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output;
use crate::session::Intent;
use agent_core::cluster::{KNOWN_TAGS, SETTING_KEYS};
use clap::CommandFactory;
use clap_complete::env::Shells;
use clap_complete::{ArgValueCandidates, CompleteEnv, CompletionCandidate, Shell};
use proto::archive::ListBackupsRequest;
use proto::archive::archive_client::ArchiveClient;
use std::collections::BTreeSet;
use std::time::Duration;

const VARIABLE: &str = "PGCTL_COMPLETE";
/// How long the user waits for the agents after pressing Tab.
const TIMEOUT: Duration = Duration::from_millis(1_800);
/// When zsh loads the script from `$fpath`, it expects the script itself to answer the first request.
const ZSH_AUTOLOAD: &str = "\n[[ $funcstack[1] != _pgctl ]] || _clap_dynamic_completer_pgctl \"$@\"";

/// Print a shell completion script
///
/// Node names, backups and the PostgreSQL parameters that are set are offered if the user may contact an agent.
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

pub fn run(args: &Args) -> Result<(), Failure> {
    let shells = Shells::builtins();
    let shell = shells
        .completer(&args.shell.to_string())
        .ok_or_else(|| Failure::usage(format!("shell \"{}\" is not supported", args.shell)))?;
    let mut script = Vec::new();
    shell
        .write_registration(VARIABLE, "pgctl", "pgctl", "pgctl", &mut script)
        .map_err(|error| Failure::local(format!("could not generate the script: {error}")))?;
    if args.shell == Shell::Zsh {
        script.extend(ZSH_AUTOLOAD.bytes());
    }
    output::line(String::from_utf8_lossy(&script).trim())
}

/// Prints the candidates if a completion script has started this process. Returns whether it has.
pub fn answer_shell() -> Result<bool, clap::Error> {
    let directory = std::env::current_dir().ok();
    CompleteEnv::with_factory(|| with_candidates(Cli::command()))
        .var(VARIABLE)
        .try_complete(std::env::args_os(), directory.as_deref())
}

/// Attaches candidates to the arguments of `command` and its subcommands, according to their value names.
fn with_candidates(command: clap::Command) -> clap::Command {
    let command = command.mut_args(|arg| match arg.get_value_names() {
        Some([name]) if name == "NODE" => arg.add(ArgValueCandidates::new(nodes)),
        Some([name]) if name == "KEY" => arg.add(ArgValueCandidates::new(|| settings(""))),
        Some([name]) if name == "KEY=VALUE" => arg.add(ArgValueCandidates::new(|| settings("="))),
        Some([name]) if name == "BACKUP" => arg.add(ArgValueCandidates::new(backups)),
        _ if arg.get_id() == "tags" => arg.add(ArgValueCandidates::new(tags)),
        _ => arg,
    });
    command.mut_subcommands(with_candidates)
}

fn nodes() -> Vec<CompletionCandidate> {
    let members = ask(async |ctx| ctx.session.cluster().await).map(|cluster| cluster.members);
    let names = members.into_iter().flatten().map(|member| member.name);
    names.map(CompletionCandidate::new).collect()
}

fn backups() -> Vec<CompletionCandidate> {
    let list = async |ctx: &CommandContext| {
        let rpc = async |channel| {
            ArchiveClient::new(channel)
                .list_backups(ListBackupsRequest::default())
                .await
        };
        Ok(ctx.session.call_with_channel(Intent::Read, rpc).await?.backups)
    };
    ask(list)
        .into_iter()
        .flatten()
        .map(|backup| CompletionCandidate::new(backup.id))
        .collect()
}

fn tags() -> Vec<CompletionCandidate> {
    let names = KNOWN_TAGS.iter().filter(|_| !is_typing_a_value());
    names
        .map(|tag| CompletionCandidate::new(format!("{}=", tag.name)))
        .collect()
}

/// bash splits `KEY=VALUE` into three words. Keys must not be offered as the value.
fn is_typing_a_value() -> bool {
    Vec::from_iter(std::env::args_os())
        .iter()
        .rev()
        .take(2)
        .any(|word| word == "=")
}

fn settings(suffix: &str) -> Vec<CompletionCandidate> {
    if is_typing_a_value() {
        return Vec::new();
    }
    let stored = ask(async |ctx| config::read(ctx).await).map(|stored| stored.settings);
    let stored = stored.into_iter().flatten();
    let mut keys: BTreeSet<String> = stored.map(|setting| config::short_key(&setting.key)).collect();
    keys.extend(SETTING_KEYS.iter().map(|key| key.name.to_owned()));
    keys.extend(["postgres.hba", "postgres.ident"].map(str::to_owned));
    let candidate = |key| CompletionCandidate::new(format!("{key}{suffix}"));
    keys.into_iter().map(candidate).collect()
}

/// Sends a request to the cluster that the unfinished command line selects. A failure only means fewer candidates.
fn ask<T>(request: impl AsyncFnOnce(&CommandContext) -> Result<T, Failure>) -> Option<T> {
    let typed = std::env::args_os().skip_while(|word| word != "--").skip(1);
    let options = Cli::command()
        .ignore_errors(true)
        .try_get_matches_from(typed)
        .ok()?;
    let mut globals = Globals::new(&options);
    globals.timeout = TIMEOUT;
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    runtime.enable_all().build().ok()?.block_on(async {
        let ctx = CommandContext {
            session: globals.session().ok()?,
            format: globals.output,
        };
        tokio::time::timeout(TIMEOUT, request(&ctx)).await.ok()?.ok()
    })
}
