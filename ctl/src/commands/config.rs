//! `pgctl config`: shows and changes the cluster's settings.

mod check;
mod edit;
mod get;
mod history;
mod outcome;
mod shadowed_rejects;

use super::CommandContext;
use crate::failure::Failure;
use crate::output::{self, Format};
use crate::session::{Client, Intent, Session};
use crate::wall_time::format_duration;
use agent_core::schedule::Schedule;
use clap::Subcommand;
use proto::control::{Assignment, ChangeSettingsRequest, GetSettingsRequest, Settings};
use std::time::Duration;

/// Exceeds the 20 s that the agent may take to test settings on a temporary server.
const VALIDATION_TIMEOUT: Duration = Duration::from_secs(40);

/// Show, validate and change the cluster configuration
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  pgctl config show
  pgctl config get sync_mode
  pgctl config set sync_standbys=2 max_lag_bytes=4194304
  pgctl config set postgres.work_mem=64MB      # a PostgreSQL parameter, on every node
  pgctl config edit
  pgctl config history
  pgctl config check --profile lan-fast     # check a timing profile offline")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the settings and their defaults
    #[command(after_help = "Examples:\n  pgctl config show\n  pgctl config show --doc")]
    Show {
        /// Include the description and allowed values of each setting
        #[arg(long)]
        doc: bool,
    },
    /// Print the value of one setting
    #[command(after_help = "\
For a PostgreSQL parameter, standard error shows each server's value and its source. If the primary overrides the
cluster's value, the primary's is printed. The command exits with 1 if the parameter is not set for the cluster.

Examples:
  pgctl config get sync_mode
  pgctl config get postgres.work_mem")]
    Get {
        /// Setting to print
        #[arg(value_name = "KEY")]
        key: String,
    },
    /// Change one or more settings atomically
    #[command(after_help = "\
Prefix PostgreSQL parameters with `postgres.`. They are validated with the PostgreSQL binaries before they take effect.
Apply those that require a restart with `pgctl restart --pending`. Values in node.toml or from ALTER SYSTEM override
them. The command exits with 1 if a server rejects a value, or if every node overrides it.
postgres.hba and postgres.ident hold entries for pg_hba.conf and pg_ident.conf, and replace the entries set earlier.
Use @FILE to read any value from a file.

Examples:
  pgctl config set timing=lan-fast
  pgctl config set sync_mode=strict sync_standbys=2
  pgctl config set postgres.max_connections=300 postgres.shared_buffers=4GB
  pgctl config set postgres.hba=@rules.conf")]
    Set {
        /// Settings to change
        #[arg(required = true, value_name = "KEY=VALUE")]
        assignments: Vec<String>,
    },
    /// Reset settings to their defaults, or remove PostgreSQL parameters
    #[command(after_help = "Examples:\n  pgctl config unset postgres.work_mem sync_mode")]
    Unset {
        /// Settings to reset
        #[arg(required = true, value_name = "KEY")]
        keys: Vec<String>,
    },
    /// List configuration versions with their time, author and changes
    #[command(after_help = "Examples:\n  pgctl config history")]
    History,
    /// Compare two configuration versions (default: show the last change)
    #[command(
        after_help = "Examples:\n  pgctl config diff\n  pgctl config diff 12\n  pgctl config diff 12 14"
    )]
    Diff {
        /// Version to compare from (default: the previous version)
        #[arg(value_name = "VERSION")]
        from: Option<u64>,
        /// Version to compare to (default: the latest version)
        #[arg(value_name = "VERSION")]
        to: Option<u64>,
    },
    /// Restore an earlier configuration as a new version
    #[command(after_help = "Examples:\n  pgctl config rollback 12")]
    Rollback {
        /// Version to restore, from `pgctl config history`
        #[arg(value_name = "VERSION")]
        version: u64,
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Edit the settings in $VISUAL or $EDITOR
    #[command(after_help = "Examples:\n  EDITOR=nano pgctl config edit")]
    Edit {
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
    /// Check the lease timing constraints and validate settings without applying them
    #[command(after_help = "\
Examples:
  pgctl config check                                     # the current settings
  pgctl config check timing.promise_ms=2100              # a proposed change
  pgctl config check --profile wan                       # a timing profile, offline
  pgctl config check --profile default timing.fence_ms=100")]
    Check {
        /// Start from this timing profile and the default settings, without contacting an agent
        #[arg(long, value_name = "PROFILE")]
        profile: Option<String>,
        /// Proposed changes to validate
        #[arg(value_name = "KEY=VALUE")]
        assignments: Vec<String>,
    },
}

pub async fn run(
    ctx: impl Fn() -> Result<CommandContext, Failure>,
    format: Format,
    args: &Args,
) -> Result<(), Failure> {
    match &args.verb {
        Verb::Show { doc } => show(&ctx()?, *doc).await,
        Verb::Get { key } => get::run(&ctx()?, key).await,
        Verb::Set { assignments } => {
            let assignments = parse(assignments)?;
            assign(&ctx()?, assignments).await
        }
        Verb::Unset { keys } => {
            let unset = |key: &String| Assignment {
                key: key.clone(),
                value: String::new(),
                unset: true,
            };
            assign(&ctx()?, keys.iter().map(unset).collect()).await
        }
        Verb::History => history::history(&ctx()?).await,
        Verb::Diff { from, to } => history::diff(&ctx()?, *from, *to).await,
        Verb::Rollback { version, yes } => history::rollback(&ctx()?, *version, *yes).await,
        Verb::Edit { yes } => edit::run(&ctx()?, *yes).await,
        Verb::Check {
            profile: Some(profile),
            assignments,
        } => check::offline(format, profile, &parse(assignments)?),
        Verb::Check {
            profile: None,
            assignments,
        } => check::online(&ctx()?, parse(assignments)?).await,
    }
}

pub(super) async fn read(ctx: &CommandContext) -> Result<Settings, Failure> {
    read_from(&ctx.session).await
}

/// Returns the value of a numeric setting.
pub(super) async fn read_number(ctx: &CommandContext, key: &str) -> Result<u64, Failure> {
    let mut settings = read(ctx).await?.settings.into_iter();
    let value = settings
        .find(|setting| setting.key == key)
        .and_then(|setting| setting.value.parse().ok());
    value.ok_or_else(|| Failure::refused("failed", format!("the agent did not report \"{key}\"")))
}

pub(super) async fn read_from(session: &Session) -> Result<Settings, Failure> {
    let rpc = async |mut client: Client| client.get_settings(GetSettingsRequest {}).await;
    session.call(Intent::Read, rpc).await
}

async fn assign(ctx: &CommandContext, assignments: Vec<Assignment>) -> Result<(), Failure> {
    let settings = read(ctx).await?;
    change(ctx, settings.version, assignments.clone()).await?;
    outcome::list_removed_entries(&settings, &assignments);
    Ok(())
}

/// Applies the assignments to the settings of `version`, which the caller has just read, and reports the effect.
async fn change(ctx: &CommandContext, version: u64, mut assignments: Vec<Assignment>) -> Result<(), Failure> {
    // A value that was copied from redacted output contains placeholders. Ask the agent to keep the stored secrets.
    if assignments
        .iter()
        .any(|assignment| redact::has_placeholder(&assignment.value))
    {
        assignments.push(Assignment {
            key: redact::KEEP_SECRETS.to_owned(),
            value: "on".to_owned(),
            unset: false,
        });
    }
    let request = ChangeSettingsRequest {
        request: Session::request_id(),
        version,
        assignments,
    };
    let rpc = async |mut client: Client| client.change_settings(request.clone()).await;
    let session = ctx.session.clone().with_min_timeout(VALIDATION_TIMEOUT);
    let changed = session.call(Intent::Write, rpc).await?;
    match ctx.format {
        Format::Json => output::json(&changed)?,
        Format::Table => output::line(format!("settings saved as version {}", changed.version))?,
    }
    outcome::confirm(ctx, &request.assignments).await
}

/// Returns the usual spelling of a key: `postgres.work_mem` for `postgres.parameters.work_mem`.
pub(super) fn short_key(key: &str) -> String {
    key.replacen("postgres.parameters.", "postgres.", 1)
}

/// Appends a readable form to a large size or duration. The unit is the ending of the setting's name.
fn with_unit(key: &str, value: &str) -> String {
    match value.parse::<u64>() {
        Ok(count @ 1_024..) if key.ends_with("_bytes") => format!("{value} ({})", output::bytes(count)),
        Ok(ms @ 120_000..) if key.ends_with("_ms") => format!("{value} ({})", format_duration(ms)),
        _ => value.to_owned(),
    }
}

async fn show(ctx: &CommandContext, doc: bool) -> Result<(), Failure> {
    let settings = read(ctx).await?;
    if ctx.format == Format::Json {
        return output::json(&settings);
    }
    output::line(format!("version {}", settings.version))?;
    let rows = settings.settings.iter().flat_map(|setting| {
        // Each entry of `postgres.hba` and `postgres.ident` gets its own row.
        let mut entries = setting.value.lines();
        let mut row = vec![
            setting.key.clone(),
            with_unit(&setting.key, entries.next().unwrap_or_default()),
            with_unit(&setting.key, &setting.default),
        ];
        if doc {
            row.extend([setting.allowed.clone(), setting.doc.clone()]);
        }
        std::iter::once(row).chain(entries.map(|entry| vec![String::new(), entry.to_owned()]))
    });
    let headings = ["KEY", "VALUE", "DEFAULT", "ALLOWED", "DESCRIPTION"];
    output::table(if doc { &headings } else { &headings[..3] }, rows)
}

/// Returns `text`, or the contents of the file if `text` has the form `@FILE`.
fn read_value(key: &str, text: &str) -> Result<String, Failure> {
    // A schedule such as `@daily` is not a file name.
    if key.ends_with("_schedule") && Schedule::is_macro(text) {
        return Ok(text.to_owned());
    }
    let Some(file) = text.strip_prefix('@') else {
        return Ok(text.to_owned());
    };
    limits::read_to_string(file)
        .map_err(|error| Failure::usage(format!("could not read the value from file \"{file}\": {error}")))
}

fn parse(given: &[String]) -> Result<Vec<Assignment>, Failure> {
    let assignment = |text: &String| match text.split_once('=') {
        Some((key, _)) if key.starts_with("postgresql.") => {
            let name = key
                .trim_start_matches("postgresql.")
                .trim_start_matches("parameters.");
            let name = name
                .strip_prefix("pg_")
                .filter(|it| ["hba", "ident"].contains(it))
                .unwrap_or(name);
            Err(Failure::usage(format!(
                "\"{key}\" is Patroni's key; did you mean postgres.{name}?"
            )))
        }
        Some((key, value)) if !key.trim().is_empty() => Ok(Assignment {
            key: key.trim().to_owned(),
            value: read_value(key.trim(), value.trim())?,
            unset: false,
        }),
        _ => Err(Failure::usage(format!(
            "invalid assignment {text:?}: expected KEY=VALUE, such as sync_standbys=2"
        ))),
    };
    given.iter().map(assignment).collect()
}
