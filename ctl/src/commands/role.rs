//! `pgctl role`: creates least-privilege roles for applications from a role file.
//!
//! The `spec` module turns the file into rules, each a check query with the statement that satisfies it. The command
//! first runs the rules and rolls back, to list the statements. After confirmation it runs them again and commits.

mod spec;

use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, confirm};
use crate::server::{Server, cause, unexpected_result};
use clap::Subcommand;
use pg_client::Client;
use serde::Serialize;
use spec::{RoleSpec, Rule};
use std::path::{Path, PathBuf};

/// Manage least-privilege database roles for applications and users
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  sudo pgctl role apply roles.toml
  sudo pgctl role apply roles.toml --dry-run

Example roles.toml:
  [databases.shop]
  schemas = [\"public\", \"sales\"]

  [logins.web]
  may = \"write\"              # read, write, migrate, monitor, backup
  until = \"2027-12-31\"
  connections = 50
  password_file = \"/etc/shop/web.password\"")]
pub struct Args {
    #[command(subcommand)]
    verb: Verb,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the statements needed to apply a role file, and execute them after confirmation
    ///
    /// Each database gets the roles NAME_read, NAME_write and NAME_migrate, with privileges on existing objects and on
    /// those that NAME_migrate creates later. CREATE on schema public is revoked from PUBLIC. Roles and databases that
    /// the file does not name are not changed.
    #[command(after_help = "Examples:\n  sudo pgctl role apply roles.toml")]
    Apply {
        /// TOML file that defines the databases and logins
        file: PathBuf,
        /// Connection string of the primary, as in psql
        #[arg(default_value = "")]
        string: String,
        /// Show the statements without applying them
        #[arg(long = "dry-run", aliases = ["preview", "plan"])]
        dry_run: bool,
        /// Do not prompt for confirmation
        #[arg(long, short = 'y')]
        yes: bool,
    },
}

#[derive(Serialize)]
struct Report {
    statements: Vec<String>,
    /// Whether the statements were applied.
    done: bool,
}

pub async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let format = globals.output;
    let Verb::Apply {
        file,
        string: connection_string,
        dry_run,
        yes,
    } = &args.verb;
    let spec = RoleSpec::read(&read(file)?)?;
    if spec.databases.is_empty() && !spec.logins.is_empty() {
        return Err(Failure::usage(
            "logins need at least one section [databases.NAME]",
        ));
    }
    let server = Server::select(globals, connection_string).await?;
    let statements = apply_rules(&server, &spec, Ending::Rollback).await?;
    if format == Format::Table {
        for statement in &statements {
            output::line(format!("{statement};"))?;
        }
    }
    let should_apply = !dry_run && !statements.is_empty();
    if should_apply {
        confirm(&format!("Execute these {} statements?", statements.len()), *yes)?;
        apply_rules(&server, &spec, Ending::Commit).await?;
    }
    match format {
        Format::Json => output::json(&Report {
            statements,
            done: should_apply,
        }),
        Format::Table if statements.is_empty() => output::line("roles and privileges are up to date"),
        Format::Table if should_apply => output::line("done"),
        Format::Table => Ok(()),
    }
}

fn read(file: &Path) -> Result<String, Failure> {
    limits::read_to_string(file)
        .map_err(|error| Failure::local(format!("could not read file \"{}\": {error}", file.display())))
}

/// How the transactions end.
#[derive(Clone, Copy)]
enum Ending {
    Commit,
    Rollback,
}

impl Ending {
    fn sql(self) -> &'static str {
        match self {
            Ending::Commit => "COMMIT",
            Ending::Rollback => "ROLLBACK",
        }
    }
}

/// Returns the SCRAM verifier of the password in the first line of `file`.
fn read_verifier(file: &Path) -> Result<String, Failure> {
    let text = read(file)?;
    let password = text.lines().next().unwrap_or_default();
    if password.is_empty() {
        return Err(Failure::usage(format!(
            "first line of password file \"{}\" is empty",
            file.display()
        )));
    }
    Ok(postgres_protocol::password::scram_sha_256(password.as_bytes()))
}

/// Applies the unsatisfied rules, in one transaction per database, and returns their statements.
///
/// The statements run even if they are rolled back, because later rules depend on earlier ones.
async fn apply_rules(server: &Server, spec: &RoleSpec, ending: Ending) -> Result<Vec<String>, Failure> {
    let server_rules = spec.server_rules(|file| read_verifier(file))?;
    let mut executed: Vec<String> = Vec::new();
    for (name, database) in &spec.databases {
        let client = server.connect(Some(name)).await?;
        execute(&client, "BEGIN").await?;
        let database_rules = database.rules(name);
        for rule in server_rules.iter().chain(&database_rules) {
            if !is_satisfied(&client, rule).await? {
                execute(&client, &rule.statement).await?;
                // A GRANT or REVOKE without the right to it raises only a warning.
                if !is_satisfied(&client, rule).await? {
                    return Err(refusal(&rule.statement, "the statement had no effect"));
                }
                let display = rule.redacted.as_ref().unwrap_or(&rule.statement);
                if !executed.contains(display) {
                    executed.push(display.clone());
                }
            }
        }
        execute(&client, ending.sql()).await?;
    }
    Ok(executed)
}

/// A check returns no row or NULL if its role or attribute does not exist yet.
async fn is_satisfied(client: &Client, rule: &Rule) -> Result<bool, Failure> {
    let rows = client.rows(&rule.check_sql).await;
    let rows = rows.map_err(|error| failed(&rule.check_sql, &error))?;
    Ok(rows.optional_value::<bool>().map_err(unexpected_result)? == Some(true))
}

async fn execute(client: &Client, statement: &str) -> Result<(), Failure> {
    let result = client.rows(statement).await.map(drop);
    result.map_err(|error| failed(statement, &error))
}

fn failed(statement: &str, error: &tokio_postgres::Error) -> Failure {
    refusal(statement, &cause(error))
}

fn refusal(statement: &str, why: &str) -> Failure {
    let display = match statement.contains("PASSWORD") {
        true => "setting a password",
        false => statement,
    };
    Failure::Refused {
        id: "role-refused".to_owned(),
        message: format!("{display}: {why}"),
        hint: "This database was not changed. The command requires a superuser on the primary: sudo pgctl role apply ..."
            .to_owned(),
    }
}
