//! A temporary server, restored from a backup so that `pgctl restore --scratch` can extract data from it.
//!
//! The server listens only on a Unix socket in a private directory, which also holds its data and tablespaces. If the
//! extraction fails, that directory remains as a *kept copy*. A later run reuses it if it has reached the `Wanted`
//! state, and otherwise deletes it.

use super::account::{Account, ChosenBy};
use super::files::FileRestore;
use super::incarnation::{self, Sources};
use super::kept_copy::{self, LockedDir, Record, Wanted};
use super::planning::{PreparedPlan, check_reached, plan_restore};
use super::recovery_config::Purpose;
use super::request::{ExtractOutput, ExtractRequest};
use super::tablespaces;
use crate::failure::Failure;
use crate::globals::Globals;
use crate::output::shell_word;
use crate::pg_tools::{self, PostgresSection};
use crate::preflight::Preflight;
use pg_formats::Lsn;
use pg_temp_server::{PORT, TempServer, TempServerError};
use repository::{PlanError, RecoveryTarget, TablespaceMapping};
use std::path::{Path, PathBuf};
use std::process::Command;

/// The archive to restore from, and the programs and the account that can run its backups.
pub(super) struct Environment {
    pub sources: Sources,
    pub postgres: PostgresSection,
    config: PathBuf,
    account: Option<Account>,
    /// Empty if the programs are in `PATH`.
    bin_dir: PathBuf,
}

impl Environment {
    pub(super) async fn check(globals: &Globals, request: &ExtractRequest) -> Result<Environment, Failure> {
        let repositories = request.which.select(globals).await?;
        let sources = incarnation::open(&repositories, &request.target).await?;
        let postgres = repositories.postgres()?;
        let account = Account::resolve(request.os_user.as_deref(), postgres.os_user.as_deref())?;
        let major = major_version_of_backups(&sources).await?;
        let given = request
            .bin_dir
            .as_ref()
            .and_then(|it| std::path::absolute(it).ok());
        let bin_dir = given.or_else(|| postgres.bin_dir(major)).unwrap_or_default();
        if pg_tools::major_version(&bin_dir) != Some(major) {
            return Err(Failure::local(format!(
                "could not run \"{}\" of version {major}, which the backups need; specify the PostgreSQL binaries with \
                 --bin-dir",
                bin_dir.join("postgres").display()
            )));
        }
        for name in ["pg_dump", "pg_restore", "psql"] {
            pg_tools::check_runs(&bin_dir.join(name))?;
        }
        Ok(Environment {
            sources,
            postgres,
            config: repositories.config,
            account,
            bin_dir,
        })
    }

    /// Returns the path of a PostgreSQL binary.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        self.bin_dir.join(name)
    }
}

/// All backups of an incarnation have the same major version, so the first repository that has one decides.
async fn major_version_of_backups(sources: &Sources) -> Result<u32, Failure> {
    let mut backup = sources.first.backups().await.map(|mut all| all.pop());
    for other in &sources.others {
        if matches!(backup, Ok(Some(_))) {
            break;
        }
        backup = other.backups().await.map(|mut all| all.pop());
    }
    let backup = backup?.ok_or_else(|| Failure::refused("no-plan", PlanError::NoBackup.to_string()))?;
    Ok(backup.server_version / 10_000)
}

/// A restore into a temporary directory, which has changed nothing yet.
pub(super) struct PlannedServer<'a> {
    environment: &'a Environment,
    pub planned: PreparedPlan,
    wanted: Wanted,
    /// The directory of a new copy, and of its tablespaces.
    dir: PathBuf,
    mappings: Vec<TablespaceMapping>,
    /// A kept copy that has reached the target, with the record of its recovery.
    reusable: Option<(LockedDir, Record)>,
    /// The kept copies with other targets.
    obsolete: Vec<LockedDir>,
}

impl<'a> PlannedServer<'a> {
    pub(super) async fn new(
        globals: &Globals,
        request: &ExtractRequest,
        environment: &'a Environment,
    ) -> Result<PlannedServer<'a>, Failure> {
        crate::local_node::require_volume(&environment.config, &request.scratch)?;
        if let ExtractOutput::File(path) = &request.output {
            crate::local_node::require_volume(&environment.config, path)?;
        }
        let parent = request.scratch.canonicalize().map_err(|error| {
            let shown = request.scratch.display();
            Failure::local(format!("could not access directory \"{shown}\": {error}"))
        })?;
        let dir = kept_copy::new_path(&parent);
        pg_temp_server::check_socket_dir(&dir).map_err(failure)?;
        let planned = plan_restore(&request.target, &environment.sources, Some(globals)).await?;
        let wanted = Wanted::new(&planned.opened.incarnation_key, &request.target, &planned);
        let mut kept = kept_copy::find(&parent, &wanted);
        let reusable = kept.iter().position(|(_, record)| record.satisfies(&wanted));
        let server = PlannedServer {
            environment,
            // All tablespaces are in the temporary directory, so that they are removed with it.
            mappings: tablespaces::map_under(&dir.join("tablespaces"), &planned)?,
            reusable: reusable.map(|index| kept.swap_remove(index)),
            obsolete: kept.into_iter().map(|(dir, _)| dir).collect(),
            planned,
            wanted,
            dir,
        };
        // The space of an obsolete copy is free only after its deletion.
        if server.reusable.is_none() && server.obsolete.is_empty() {
            server.check_space()?;
        }
        Ok(server)
    }

    fn check_space(&self) -> Result<(), Failure> {
        let server = TempServer::in_dir(&self.dir);
        tablespaces::check(server.data_dir(), false, &[], &self.planned, &self.mappings)
    }

    /// Adds what happens to the copies of earlier runs.
    pub(super) fn describe(&self, preflight: Preflight) -> Preflight {
        let copy = |dir: &LockedDir| format!("the recovered copy in {}", dir.path.display());
        preflight
            .changes("reuse", self.reusable.iter().map(|(dir, _)| copy(dir)))
            .changes("delete", self.obsolete.iter().map(copy))
    }

    async fn restore_files(&self, data_dir: &Path) -> Result<(), Failure> {
        let environment = self.environment;
        if let Some(account) = &environment.account {
            // This fails with a clear error if the account cannot enter a parent directory.
            account.provide_dir(&self.dir, ChosenBy::User)?;
        }
        let restore = FileRestore {
            config: &environment.config,
            planned: &self.planned,
            mappings: &self.mappings,
            account: environment.account.as_ref(),
            purpose: Purpose::Temporary {
                socket_dir: &self.dir,
            },
            delta: false,
        };
        restore.run(data_dir).await.map(drop)
    }

    /// Deletes the obsolete copies, and starts a server that has reached the target: the reusable copy, or else a new
    /// one.
    pub(super) async fn start(mut self) -> Result<RestoredServer<'a>, Failure> {
        let environment = self.environment;
        for dir in self.obsolete.drain(..) {
            pg_temp_server::stop_and_remove(&dir.path).map_err(failure)?;
        }
        // Without a target, the next run ends at a later point if the primary can be asked to archive its WAL.
        let target_moves = self.planned.plan.target == RecoveryTarget::Latest && self.planned.lacks.is_none();
        if let Some((dir, record)) = self.reusable {
            let mut server = TempServer::in_dir(&dir.path);
            server.remove_on_drop(Some(report_leftover));
            start(&mut server, environment).await?;
            return Ok(RestoredServer {
                server,
                dir,
                end: record.end,
                target_moves,
                environment,
            });
        }
        self.check_space()?;
        // From here on, an early return removes the directory.
        let mut server = TempServer::create(&self.dir, report_leftover).map_err(failure)?;
        let dir = LockedDir::lock(&self.dir).map_err(|error| {
            Failure::local(format!(
                "could not lock directory \"{}\": {error}",
                self.dir.display()
            ))
        })?;
        self.restore_files(server.data_dir()).await?;
        eprintln!("waiting for the temporary server to finish recovery");
        start(&mut server, environment).await?;
        let end = replayed_end(&server, environment).await?;
        check_reached(&self.planned.plan, end)?;
        dir.record(self.wanted, end)?;
        Ok(RestoredServer {
            server,
            dir,
            end,
            target_moves,
            environment,
        })
    }
}

/// A temporary directory and the server that runs in it. On drop, the server is stopped and the directory is removed.
pub(super) struct RestoredServer<'a> {
    /// Dropped before the lock.
    server: TempServer,
    dir: LockedDir,
    /// The end of the replayed WAL.
    end: Lsn,
    /// Whether the same command would restore later commits, because it has the primary archive them.
    target_moves: bool,
    pub environment: &'a Environment,
}

impl RestoredServer<'_> {
    pub(super) fn socket_dir(&self) -> &Path {
        self.server.dir()
    }

    /// Stops the server, keeps its directory for another attempt, and says how to use it.
    pub(super) fn keep(mut self) {
        self.server.remove_on_drop(None);
        let dir = self.dir.path.display().to_string();
        let target = match self.target_moves {
            true => format!("--to-lsn {} --exclusive", self.end),
            false => "the same target".to_owned(),
        };
        eprintln!(
            "the recovered copy is kept in \"{dir}\"; to use it again, repeat the command with {target}\n\
             to delete it, run: {}rm -r {}",
            self.environment.account.as_ref().map_or("", |_| "sudo "),
            shell_word(&dir)
        );
    }
}

fn report_leftover(error: &TempServerError) {
    eprintln!("{error}; remove it manually");
}

async fn start(server: &mut TempServer, environment: &Environment) -> Result<(), Failure> {
    let program = environment.program("postgres");
    let account = environment.account.as_ref();
    let postgres = || account.map_or_else(|| Command::new(&program), |account| account.command(&program));
    server.recover(postgres).await.map_err(failure)
}

async fn replayed_end(server: &TempServer, environment: &Environment) -> Result<Lsn, Failure> {
    let login = pg_client::Target::socket(server.dir(), PORT, environment.postgres.superuser());
    let sql = "SELECT pg_catalog.pg_last_wal_replay_lsn()";
    let end = super::recovered_copy::query(&login.with("dbname", "postgres"), sql).await?;
    end.value().map_err(crate::server::unexpected_result)
}

pub(super) fn failure(error: TempServerError) -> Failure {
    Failure::local(match error {
        TempServerError::Exited { status, log_tail } => {
            format!("the restored server exited ({status}):\n{}", log_tail.join("\n"))
        }
        error => error.to_string(),
    })
}
