//! A temporary server, restored from a backup so that `pgctl restore --scratch` can extract data from it.
//!
//! The server listens only on a Unix socket in a private directory, which also holds its data and tablespaces.

use super::account::Account;
use super::{Args, plan_restore, restore, tablespaces};
use crate::failure::Failure;
use crate::globals::Globals;
use crate::pg_tools::PostgresSection;
use pg_temp_server::{PORT, Purpose, TempServer, TempServerError};
use std::path::{Path, PathBuf};
use std::process::Command;

/// Replaces the restored configuration in `data_dir`.
pub(super) fn configure(data_dir: &Path, dir: &Path) -> Result<(), TempServerError> {
    let production = pg_temp_server::file_settings(data_dir);
    TempServer::new(dir, data_dir.to_owned()).configure(Purpose::Reading, &production, &[])
}

/// A temporary directory and the server that runs in it. On drop, the server is stopped and the directory is removed.
pub(super) struct RestoredServer {
    server: TempServer,
    bin_dir: Option<PathBuf>,
    pub(super) postgres: PostgresSection,
}

impl RestoredServer {
    /// Restores a backup into a new directory under `parent_dir`, and recovers it to the target.
    pub(super) async fn restore(
        globals: &Globals,
        args: &Args,
        parent_dir: &Path,
    ) -> Result<RestoredServer, Failure> {
        let repository = super::incarnation::open(args).await?;
        let plan = plan_restore(args, &repository, Some(globals)).await?;
        let postgres = args.which.postgres()?;
        let account = Account::resolve(args.os_user.as_deref(), postgres.os_user.as_deref())?;
        let dir = parent_dir
            .canonicalize()
            .map_err(|error| {
                Failure::local(format!(
                    "could not access directory \"{}\": {error}",
                    parent_dir.display()
                ))
            })?
            // Process IDs repeat in containers that share the directory.
            .join(format!("pgctl-scratch-{:08x}", rand::random::<u32>()));
        // From here on, an early return removes the directory. Without `--bin-dir`, use the binaries of the backup's
        // major version, which is `server_version / 10_000`.
        let mut temp_server = RestoredServer {
            server: TempServer::create(&dir, |error| eprintln!("{error}; remove it manually"))
                .map_err(failure)?,
            bin_dir: args
                .bin_dir
                .as_ref()
                .and_then(|directory| std::path::absolute(directory).ok())
                .or_else(|| postgres.bin_dir(plan.entry.server_version / 10_000)),
            postgres,
        };
        if let Some(account) = &account {
            // Give the directory to the server's account. This fails with a clear error if the account cannot enter a
            // parent directory. `false` means that the path does not come from the backup, so it is trusted.
            account.provide_dir(&dir, false)?;
        }
        // Run an ordinary restore, configured so that the server uses the private socket and is promoted at the target.
        let temp_args = Args {
            socket_dir: dir.clone(),
            action: super::Action::Promote,
            ..args.clone()
        };
        let data_dir = temp_server.server.data_dir().to_owned();
        // Put all tablespaces in the temporary directory, so that they are removed with it.
        let mappings = tablespaces::map_under(&dir.join("tablespaces"), &plan)?;
        tablespaces::check(&temp_args, &data_dir, &plan, &mappings)?;
        restore(
            &temp_args,
            &data_dir,
            &repository,
            &plan,
            &mappings,
            account.as_ref(),
        )
        .await?;
        temp_server.start(account.as_ref()).await?;
        Ok(temp_server)
    }

    /// Returns the path of a PostgreSQL binary.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        match &self.bin_dir {
            Some(dir) => dir.join(name),
            None => PathBuf::from(name),
        }
    }

    pub(super) fn socket_dir(&self) -> &Path {
        self.server.dir()
    }

    async fn start(&mut self, account: Option<&Account>) -> Result<(), Failure> {
        let program = self.program("postgres");
        let postgres = account.map_or_else(|| Command::new(&program), |account| account.command(&program));
        eprintln!("waiting for the temporary server to finish recovery");
        self.server.start(postgres).await.map_err(|error| match error {
            TempServerError::Spawn(error) => Failure::local(format!(
                "could not run \"{}\": {error}; specify the PostgreSQL binaries with --bin-dir",
                program.display()
            )),
            error => failure(error),
        })?;
        let login = pg_client::Target::socket(self.server.dir(), PORT, self.postgres.superuser());
        super::recovered_copy::query(&login.with("dbname", "postgres"), "SELECT")
            .await
            .map(drop)
    }
}

pub(super) fn failure(error: TempServerError) -> Failure {
    Failure::local(match error {
        TempServerError::Exited { status, log_tail } => {
            format!("the restored server exited ({status}):\n{}", log_tail.join("\n"))
        }
        error => error.to_string(),
    })
}
