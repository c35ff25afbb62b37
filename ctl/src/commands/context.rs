//! `pgctl context`: saves and shows the agent addresses that later commands use. A context is a list of addresses and
//! an optional secret file. The context file holds a default context, and named ones that `--cluster` selects.

use crate::context::{Context, load, load_all, parse, path, store};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use clap::Subcommand;
use std::path::{Path, PathBuf};

/// Save agent addresses, so that later commands do not need --endpoint
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl context set 10.0.0.1:7432 10.0.0.2:7432 10.0.0.3:7432
  pgctl context set 10.0.0.1 10.0.0.2 --secret-file ann.access
  pgctl --cluster billing context set 10.0.7.1 10.0.7.2
  pgctl context show
  PGCTL_CONTEXT=~/clusters/test.toml pgctl list")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Save agent addresses in the context file
    #[command(after_help = "Examples:\n  pgctl context set 10.0.0.1 10.0.0.2 10.0.0.3")]
    Set {
        /// Agent addresses, tried in order; the port is optional
        #[arg(required = true, value_name = "HOST:PORT")]
        endpoints: Vec<String>,
    },
    /// Show the context and the path of its file
    #[command(after_help = "Examples:\n  pgctl context show -o json")]
    Show,
}

pub fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    match &args.verb {
        Verb::Set { endpoints } => set(globals, endpoints),
        Verb::Show => show(globals),
    }
}

fn set(globals: &Globals, endpoints: &[String]) -> Result<(), Failure> {
    let context = Context {
        endpoints: parse(endpoints.iter().flat_map(|given| given.split(',')))?,
        // Store an absolute path, because later commands may run in another directory.
        secret_file: globals.secret_file.as_deref().map(absolute).transpose()?,
    };
    let mut contexts = load_all()?.unwrap_or_default();
    contexts.put(globals.cluster(), context.clone());
    let path = store(&contexts)?;
    match globals.output {
        Format::Json => output::json(&context),
        Format::Table => output::line(format!("context saved in \"{}\"", path.display())),
    }
}

/// Prints the file's path, the selected context and, without `--cluster`, the named contexts.
fn show(globals: &Globals) -> Result<(), Failure> {
    let contexts = load_all()?.unwrap_or_default();
    let selected = load(globals.cluster())?;
    let Some(context) = selected.or_else(|| contexts.clusters.values().next().cloned()) else {
        let message = format!("no context is saved in \"{}\"", path()?.display());
        let hint = "Run \"pgctl context set HOST:PORT ...\".".to_owned();
        return Err(Failure::Refused {
            id: "no-context".to_owned(),
            message,
            hint,
        });
    };
    if globals.output == Format::Json {
        return output::json(&context);
    }
    let mut lines = vec![path()?.display().to_string()];
    if let Some(saved) = contexts.get(globals.cluster()) {
        lines.extend(saved.endpoints);
    }
    if let Some(file) = &context.secret_file {
        lines.push(format!("secret: {}", file.display()));
    }
    if globals.cluster().is_none() {
        for (name, named) in &contexts.clusters {
            lines.push(format!("--cluster {name}: {}", named.endpoints.join(",")));
        }
    }
    output::line(lines.join("\n"))
}

fn absolute(file: &Path) -> Result<PathBuf, Failure> {
    std::path::absolute(file)
        .map_err(|error| Failure::usage(format!("could not resolve path \"{}\": {error}", file.display())))
}
