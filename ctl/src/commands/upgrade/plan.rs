//! `pgctl upgrade plan`: has an agent check and rehearse the upgrade, chooses the method, and prints the next command.
//!
//! A *rehearsal* loads the configuration and the schema into a temporary server of the new version. In a check, the
//! released field `found` lists the findings, and `next` is the hint.

use super::reports::version_name;
use super::{Client, PLAN_TIMEOUT, TargetArgs, call_upgrade};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format};
use crate::session::{Intent, NO_TIMEOUT};
use agent_core::api_states::CheckVerdict;
use proto::upgrade::{Check, PlanReply, PlanRequest, SuggestedStatement};
use serde::Serialize;

#[derive(Debug, clap::Args)]
#[group(skip)]
pub(super) struct Args {
    #[command(flatten)]
    target: TargetArgs,
    /// Load the configuration and the schema into a temporary server of the new version (the default for role admin)
    #[arg(long)]
    rehearse: bool,
    /// Run only the read-only checks
    #[arg(long, conflicts_with = "rehearse")]
    no_rehearse: bool,
}

#[derive(Clone, Copy)]
enum Method<'a> {
    CopyFiles,
    CopyRows,
    PgUpgrade { transfer_mode: &'a str },
}

impl<'a> Method<'a> {
    fn specified_in(target: &'a TargetArgs) -> Option<Self> {
        match &target.pg_upgrade {
            Some(transfer_mode) => Some(Method::PgUpgrade { transfer_mode }),
            None if target.copy_files => Some(Method::CopyFiles),
            None => target.copy_rows.then_some(Method::CopyRows),
        }
    }

    fn option(self) -> String {
        match self {
            Method::CopyFiles => "--copy-files".to_owned(),
            Method::CopyRows => "--copy-rows".to_owned(),
            Method::PgUpgrade { transfer_mode } => format!("--pg-upgrade={transfer_mode}"),
        }
    }
}

/// How thoroughly the agent checks a method.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Depth {
    ReadOnly,
    Rehearsal,
}

/// The result of checking one method.
#[derive(Serialize)]
struct Plan {
    #[serde(flatten)]
    reply: PlanReply,
    /// The option that selects the method.
    method: String,
    rehearsed: bool,
    /// `None` if a check blocks the upgrade.
    start_command: Option<String>,
    /// Why another method was not chosen, or what it would allow.
    notes: Vec<String>,
}

impl Plan {
    fn blockers(&self) -> impl Iterator<Item = &Check> {
        self.reply
            .checks
            .iter()
            .filter(|check| CheckVerdict::parse(&check.verdict) == CheckVerdict::Block)
    }

    fn is_blocked(&self) -> bool {
        self.blockers().next().is_some()
    }
}

pub(super) async fn run(globals: &Globals, args: &Args) -> Result<(), Failure> {
    let depth = if args.no_rehearse {
        Depth::ReadOnly
    } else {
        Depth::Rehearsal
    };
    let is_default_depth = !args.rehearse && !args.no_rehearse;
    let plan = match choose(globals, &args.target, depth).await {
        Err(Failure::Refused { id, .. }) if id == "not-allowed" && is_default_depth => {
            let mut plan = choose(globals, &args.target, Depth::ReadOnly).await?;
            plan.notes
                .push("The upgrade was not rehearsed, because that requires role admin.".to_owned());
            plan
        }
        plan => plan?,
    };
    report(globals.output, args.target.to, &plan)
}

/// Runs the checks for `pgctl upgrade start`, and prints them only if one blocks it.
pub(super) async fn require_unblocked(globals: &Globals, target: &TargetArgs) -> Result<(), Failure> {
    let method = Method::specified_in(target).unwrap_or(Method::CopyRows);
    match check(globals, target, method, Depth::ReadOnly).await? {
        plan if plan.is_blocked() => report(globals.output, target.to, &plan),
        _ => Ok(()),
    }
}

/// Plans the specified method, or else the best one. Files are preferred, because they preserve the data of extensions.
/// A method with downtime is only suggested, never chosen.
async fn choose(globals: &Globals, target: &TargetArgs, depth: Depth) -> Result<Plan, Failure> {
    if let Some(method) = Method::specified_in(target) {
        return check(globals, target, method, depth).await;
    }
    let mut plan = check(globals, target, Method::CopyFiles, depth).await?;
    if plan.is_blocked() {
        let mut rows = check(globals, target, Method::CopyRows, depth).await?;
        if rows.blockers().count() < plan.blockers().count() {
            rows.notes = reasons_against_files(&plan, &rows);
            plan = rows;
        }
    }
    if plan.is_blocked() {
        let with_downtime = Method::PgUpgrade {
            transfer_mode: "link",
        };
        if !check(globals, target, with_downtime, depth).await?.is_blocked() {
            plan.notes
                .push("Nothing blocks an upgrade with downtime. To plan that, add --pg-upgrade.".to_owned());
        }
    }
    Ok(plan)
}

/// Describes the checks that block the plan for `files`, but not the one for `rows`.
fn reasons_against_files(files: &Plan, rows: &Plan) -> Vec<String> {
    let only_files = files
        .blockers()
        .filter(|check| rows.blockers().all(|it| it.id != check.id));
    only_files
        .map(|it| format!("--copy-files requires that {}: {}", it.title, it.found.join("; ")))
        .collect()
}

/// Has an agent check one method.
async fn check(
    globals: &Globals,
    target: &TargetArgs,
    method: Method<'_>,
    depth: Depth,
) -> Result<Plan, Failure> {
    let rehearse = depth == Depth::Rehearsal;
    let request = PlanRequest {
        to: target.to,
        bin_dir: target.bin_dir.clone(),
        pg_upgrade: match method {
            Method::PgUpgrade { transfer_mode } => transfer_mode.to_owned(),
            Method::CopyFiles | Method::CopyRows => String::new(),
        },
        copies_files: matches!(method, Method::CopyFiles),
        rehearse,
        directories_only: false,
    };
    let session = globals
        .session()?
        .with_min_timeout(if rehearse { NO_TIMEOUT } else { PLAN_TIMEOUT });
    let rpc = async |mut client: Client| client.plan(request.clone()).await;
    let reply = call_upgrade(&session, Intent::Read, rpc).await?;
    let mut plan = Plan {
        method: method.option(),
        rehearsed: reply.checks.iter().any(|check| check.id == "rehearsal"),
        reply,
        start_command: None,
        notes: Vec::new(),
    };
    let in_progress = plan
        .reply
        .checks
        .iter()
        .any(|it| it.id == "in-progress" && !it.found.is_empty());
    plan.start_command = (!plan.is_blocked() && !in_progress).then(|| start_command(globals, target, &plan));
    Ok(plan)
}

/// Repeats the connection options, without which the command could reach another cluster.
fn start_command(globals: &Globals, target: &TargetArgs, plan: &Plan) -> String {
    let with_value = |option, value: &str| format!("{option} {}", output::shell_word(value));
    let secret_file = globals.secret_file.as_ref().map(|path| path.to_string_lossy());
    let offset = plan.reply.port_offset;
    let words = [
        Some("pgctl".to_owned()),
        globals.cluster().map(|name| with_value("--cluster", name)),
        globals
            .endpoint
            .as_ref()
            .map(|list| with_value("--endpoint", list)),
        secret_file.map(|path| with_value("--secret-file", &path)),
        globals.plaintext.then(|| "--plaintext".to_owned()),
        Some(format!(
            "upgrade start --to {} --replace {}",
            target.to, plan.method
        )),
        (!target.bin_dir.is_empty()).then(|| with_value("--bin-dir", &target.bin_dir)),
        (offset > 1).then(|| format!("--port-offset {offset}")),
    ];
    words.into_iter().flatten().collect::<Vec<_>>().join(" ")
}

/// Prints the plan, and fails if a check blocks the upgrade.
fn report(format: Format, to: u32, plan: &Plan) -> Result<(), Failure> {
    match format {
        Format::Json => output::json(plan)?,
        Format::Table => lines(to, plan).iter().try_for_each(output::one_line)?,
    }
    match plan.blockers().count() {
        0 => Ok(()),
        blocked => Err(Failure::Refused {
            id: "upgrade-blocked".to_owned(),
            message: format!(
                "{blocked} of {} checks block the upgrade",
                plan.reply.checks.len()
            ),
            hint: "Fix the problems marked BLOCK, then run `pgctl upgrade plan` again.".to_owned(),
        }),
    }
}

fn lines(to: u32, plan: &Plan) -> Vec<String> {
    let reply = &plan.reply;
    let mut lines = vec![format!(
        "Upgrade from {} to {to}: {} in all databases (checked on {})",
        version_name(reply.server_version),
        units::Size(reply.bytes),
        reply.node
    )];
    // What needs attention comes last, so that it stays on the screen.
    let mut checks: Vec<&Check> = reply.checks.iter().collect();
    checks.sort_by_key(|check| CheckVerdict::parse(&check.verdict));
    for check in checks {
        lines.push(format!("{:<5}  {}", check.verdict.to_uppercase(), check.title));
        lines.extend(
            check
                .found
                .iter()
                .flat_map(|it| it.lines())
                .map(|line| format!("         {line}")),
        );
        let next = check.next.lines().enumerate();
        lines.extend(next.map(|(at, line)| format!("       {} {line}", if at == 0 { '>' } else { ' ' })));
    }
    lines.extend([String::new(), format!("Method: {}", plan.method)]);
    lines.extend(plan.notes.iter().cloned());
    if !reply.suggested_statements.is_empty() {
        lines.push("To set the missing replica identities, run this on the primary:".to_owned());
        lines.extend(
            reply
                .suggested_statements
                .iter()
                .map(|it| format!("  {}", psql_command(it))),
        );
    }
    if let Some(command) = &plan.start_command {
        lines.extend(["To start the upgrade:".to_owned(), format!("  {command}")]);
    }
    lines
}

/// The lock timeout keeps the statement from blocking other sessions while it waits for its table.
fn psql_command(statement: &SuggestedStatement) -> String {
    // psql takes a name with one of these characters for a connection string.
    let database = match statement.database.contains(['=', ':']) {
        true => format!("dbname={}", pg_quote::conninfo_value(&statement.database)),
        false => statement.database.clone(),
    };
    let sql = format!("SET lock_timeout = 1000; {}", statement.sql);
    format!(
        "psql -d {} -c {}",
        output::shell_word(&database),
        output::shell_word(&sql)
    )
}
