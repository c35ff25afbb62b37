//! `pgctl restore --into`: restores a backup into a directory, and configures its recovery. The user then starts the
//! server. `--dry-run` without a mode shows the plan of such a restore.

use super::account::Account;
use super::files::FileRestore;
use super::launch::{self, shell_word};
use super::planning::{PreparedPlan, plan_restore};
use super::recovery_config::Purpose;
use super::request::{DirectoryRequest, ServerOptions};
use super::{Action, cluster_settings, incarnation, isolation, tablespaces};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::{self, Format, bytes};
use crate::pg_tools::PostgresSection;
use crate::preflight::{Preflight, Unattended};
use crate::repositories::OpenedRepository;
use repository::{ReplayNeeds, RestorePlan, TablespaceMapping};
use serde::Serialize;
use std::path::{Path, PathBuf};

#[derive(Serialize)]
struct RestoreOutput {
    #[serde(flatten)]
    plan: RestorePlan,
    /// The commits that a restore without a target may lack.
    #[serde(skip_serializing_if = "Option::is_none")]
    lacks: Option<String>,
    into: PathBuf,
    files: u64,
    bytes: u64,
    /// The part of `bytes` that was already present and was reused.
    kept: u64,
    /// The command that starts the server.
    start: String,
    /// The command that opens a superuser session.
    connect: String,
    #[serde(flatten)]
    isolation: isolation::Report,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tablespaces: Vec<TablespaceMapping>,
}

pub(super) async fn run(globals: &Globals, request: &DirectoryRequest) -> Result<(), Failure> {
    let format = globals.output;
    let repositories = request.which.select(globals).await?;
    let sources = incarnation::open(&repositories, &request.target).await?;
    let planned = plan_restore(&request.target, &sources, Some(globals)).await?;
    let mappings = tablespaces::map_locations(&request.tablespace_map, &planned)?;
    let Some(into) = &request.into else {
        Preflight::of_archives([&planned.opened]).print();
        return preview(format, &planned, None, &mappings);
    };
    if request.consent.dry_run {
        preview(format, &planned, Some(into), &mappings)?;
    }
    let postgres = repositories.postgres()?;
    let account = Account::resolve(request.os_user.as_deref(), postgres.os_user.as_deref())?;
    for dir in mappings.iter().map(|it| &it.to).chain([into]) {
        crate::local_node::require_volume(&repositories.config, dir)?;
    }
    tablespaces::check(into, request.delta, &request.tablespace_map, &planned, &mappings)?;
    if !request.consent.dry_run {
        print_plan(&planned, &mappings);
    }
    let needs = check_replay(request, &planned, &mappings).await?;
    let restore = CheckedRestore {
        request,
        into,
        config: &repositories.config,
        planned,
        mappings,
        postgres,
        account,
        needs,
        replaces_data: request.delta && into.join("global/pg_control").exists(),
    };
    if request.consent.dry_run {
        restore.preflight().print();
        return Ok(());
    }
    restore.confirm(format)?;
    Box::pin(restore.execute(format)).await
}

/// A restore that has passed its checks, and has changed nothing yet.
struct CheckedRestore<'a> {
    request: &'a DirectoryRequest,
    into: &'a Path,
    /// The file that lists the repository.
    config: &'a Path,
    planned: PreparedPlan,
    mappings: Vec<TablespaceMapping>,
    postgres: PostgresSection,
    account: Option<Account>,
    needs: ReplayNeeds,
    /// Whether `--delta` overwrites an existing data directory.
    replaces_data: bool,
}

impl CheckedRestore<'_> {
    /// Lists the directories that the restore writes or replaces.
    fn preflight(&self) -> Preflight {
        let action = if self.replaces_data { "replace" } else { "write" };
        let tablespaces = self
            .mappings
            .iter()
            .map(|it| format!("tablespace directory {}", it.to.display()));
        Preflight::of_archives([&self.planned.opened])
            .change(action, format!("data directory {}", self.into.display()))
            .changes(action, tablespaces)
    }

    /// Shows the changes, and asks for confirmation if they replace data.
    fn confirm(&self, format: Format) -> Result<(), Failure> {
        // The node's own directory can hold the only copy of the commits that were not archived.
        let may_lose_commits = self.planned.lacks.is_some() && is_node_directory(&self.postgres, self.into);
        let unattended = if may_lose_commits {
            Unattended::Refuse
        } else {
            Unattended::Proceed
        };
        let mut consent = self.request.consent;
        consent.yes |= !self.replaces_data;
        let question = format!(
            "Replace the data in \"{}\", including its WAL?",
            self.into.display()
        );
        self.preflight().pass(format, consent, &question, unattended)
    }

    /// Restores the files, and prints how to start their recovery.
    async fn execute(self, format: Format) -> Result<(), Failure> {
        let (planned, account) = (self.planned, self.account.as_ref());
        let server = launch::with_free_port(&self.request.server);
        let restore = FileRestore {
            config: self.config,
            planned: &planned,
            mappings: &self.mappings,
            account,
            purpose: Purpose::Standalone(&server, &self.needs),
            delta: self.request.delta,
        };
        let (into, stats) = restore.run(self.into).await?;
        let major = planned.entry.server_version / 10_000;
        let (start, connect) = start_and_connect_commands(&into, &server, &self.postgres, account, major);
        let result = RestoreOutput {
            files: stats.files,
            bytes: stats.bytes,
            kept: stats.kept_bytes,
            isolation: isolation::Report::of(&into, account),
            into,
            plan: planned.plan,
            lacks: planned.lacks,
            start,
            connect,
            tablespaces: self.mappings,
        };
        match format {
            Format::Json => output::json(&result),
            Format::Table => print_result(&result, &planned.opened).await,
        }
    }
}

async fn print_result(result: &RestoreOutput, opened: &OpenedRepository) -> Result<(), Failure> {
    eprintln!("after starting the server, connect with: {}", result.connect);
    eprintln!("until its recovery has ended, the server answers with earlier data");
    result.isolation.print();
    cluster_settings::print_unrestored(opened).await;
    output::line(format!(
        "restored {} files, {}; start the recovery with: {}",
        result.files,
        bytes(result.bytes),
        result.start
    ))
}

fn print_plan(planned: &PreparedPlan, mappings: &[TablespaceMapping]) {
    for line in planned
        .describe()
        .into_iter()
        .chain(tablespaces::describe(mappings))
    {
        eprintln!("{line}");
    }
}

/// Reads the WAL to replay, and fails if the recovery could not run as requested.
async fn check_replay(
    request: &DirectoryRequest,
    planned: &PreparedPlan,
    mappings: &[TablespaceMapping],
) -> Result<ReplayNeeds, Failure> {
    if request.server.action == Action::Pause {
        planned.check_pause().await?;
    }
    let needs = planned.replay_needs().await?;
    needs
        .check_tablespaces(mappings)
        .map_err(|error| Failure::Refused {
            id: "no-place".to_owned(),
            message: error.to_string(),
            hint: "Nothing was changed.".to_owned(),
        })?;
    Ok(needs)
}

fn is_node_directory(postgres: &PostgresSection, into: &Path) -> bool {
    let own = postgres.data_dir.as_ref().and_then(|it| it.canonicalize().ok());
    own.is_some() && own == into.canonicalize().ok()
}

fn start_and_connect_commands(
    data_dir: &Path,
    server: &ServerOptions,
    postgres: &PostgresSection,
    account: Option<&Account>,
    major: u32,
) -> (String, String) {
    let sudo = account.map(Account::sudo).unwrap_or_default();
    // Debian does not put `pg_ctl` on the PATH.
    let pg_ctl = postgres.bin_dir(major).unwrap_or_default().join("pg_ctl");
    let start = format!("{sudo}{} -D {} start", shell_word(&pg_ctl), shell_word(data_dir));
    let connect = format!(
        "{sudo}psql -h {} -p {} -U {} postgres",
        shell_word(&server.socket_dir),
        launch::port(server),
        shell_word(Path::new(postgres.superuser()))
    );
    (start, connect)
}

/// Prints the plan, its estimated cost and the disk space that it needs.
fn preview(
    format: Format,
    planned: &PreparedPlan,
    into: Option<&Path>,
    mappings: &[TablespaceMapping],
) -> Result<(), Failure> {
    let disk_space = tablespaces::disk_space(into, planned, mappings)?;
    if format == Format::Json {
        return output::json(&tablespaces::Preview {
            plan: &planned.plan,
            lacks: planned.lacks.as_deref(),
            forecast: &planned.forecast,
            tablespaces: mappings,
            rooms: disk_space,
        });
    }
    let lines = planned.describe().into_iter();
    let lines = lines.chain(planned.forecast.lines());
    let lines = lines.chain(tablespaces::describe(mappings));
    let mut lines = lines.chain(tablespaces::describe_disk_space(&disk_space));
    lines.try_for_each(output::line)
}
