//! A temporary server, restored from a backup so that `pgctl restore --scratch` can extract data from it.
//!
//! The server listens only on a Unix socket in a private directory, which also holds its data and tablespaces.

use super::account::Account;
use super::{Args, plan_restore, restore, tablespaces};
use crate::failure::Failure;
use crate::pg_tools::PostgresSection;
use pg_temp_server::{PORT, StopPolicy, TempServer, TempServerError};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const HBA_FILE: &str = "pgctl-scratch-hba.conf";
const POLL: Duration = Duration::from_millis(200);
/// How long the server may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of log lines in the error for a server that has exited.
const LOG_LINES: usize = 8;

/// Returns settings that disable TCP and durability and use little memory.
pub(super) fn settings(data_dir: &Path) -> Vec<(&'static str, String)> {
    let hba_file = data_dir.with_file_name(HBA_FILE).display().to_string();
    // A hot standby stops its recovery where the primary raised a limit such as `max_connections`.
    let fixed = pg_temp_server::disposable().chain([("hot_standby", "off")]);
    fixed
        .map(|(name, value)| (name, value.to_owned()))
        .chain([("hba_file", hba_file)])
        .collect()
}

/// A temporary directory and the server that runs in it. On drop, the server is stopped and the directory is removed.
pub(super) struct RestoredServer {
    dir: PathBuf,
    server: TempServer,
    bin_dir: Option<PathBuf>,
    pub(super) postgres: PostgresSection,
}

impl RestoredServer {
    /// Restores a backup into a new directory under `parent_dir`, and recovers it to the target.
    pub(super) async fn restore(args: &Args, parent_dir: &Path) -> Result<RestoredServer, Failure> {
        let repository = super::incarnation::open(args).await?;
        let plan = plan_restore(args, &repository).await?;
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
            .join(format!("pgctl-scratch-{}", std::process::id()));
        let prepare_error = |error: std::io::Error| {
            Failure::local(format!(
                "could not prepare directory \"{}\": {error}",
                dir.display()
            ))
        };
        os_account::managed::create_dir(&dir, 0o700).map_err(prepare_error)?;
        // From here on, an early return removes the directory. Without `--bin-dir`, use the binaries of the backup's
        // major version, which is `server_version / 10_000`.
        let mut temp_server = RestoredServer {
            dir: dir.clone(),
            server: TempServer::owning_dir(&dir, |dir, error| {
                eprintln!(
                    "could not remove directory \"{}\": {error}; remove it manually",
                    dir.display()
                );
            }),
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
            port: Some(PORT),
            socket_dir: dir.clone(),
            action: super::Action::Promote,
            ..args.clone()
        };
        let data_dir = temp_server.server.data_dir().to_owned();
        // Put all tablespaces in the temporary directory, so that they are removed with it.
        let mappings = tablespaces::map_under(&dir.join("tablespaces"), &plan)?;
        tablespaces::check(&temp_args, &data_dir, &plan, &mappings)?;
        // Only the server's account can reach the socket directory.
        os_account::write(dir.join(HBA_FILE), "local all all trust\n").map_err(prepare_error)?;
        temp_server.server.create_log().map_err(prepare_error)?;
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
        &self.dir
    }

    async fn start(&mut self, account: Option<&Account>) -> Result<(), Failure> {
        let program = self.program("postgres");
        let postgres = account.map_or_else(|| Command::new(&program), |account| account.command(&program));
        let spawned = self.server.spawn(postgres, StopPolicy::KillAndWait(STOP_TIMEOUT));
        spawned.map_err(|error| {
            Failure::local(format!(
                "could not run \"{}\": {error}; specify the PostgreSQL binaries with --bin-dir",
                program.display()
            ))
        })?;
        eprintln!("waiting for the temporary server to finish recovery");
        let login =
            pg_client::Target::socket(&self.dir, PORT, self.postgres.superuser()).with("dbname", "postgres");
        wait_for_promotion(&mut self.server, &login).await
    }
}

/// Waits until the server has finished recovery. Fails if it exits, or is ready but rejects `login`.
pub(super) async fn wait_for_promotion(
    server: &mut TempServer,
    login: &pg_client::Target,
) -> Result<(), Failure> {
    loop {
        if let Some(TempServerError::Exited { status, log_tail }) = server.exit_error(LOG_LINES) {
            let log_excerpt = log_tail.join("\n");
            return Err(Failure::local(format!(
                "the restored server exited ({status}):\n{log_excerpt}"
            )));
        }
        // Line 8 of this file is the postmaster's status. Recovery may still create the role or the database.
        let pid_file =
            os_account::read_to_string(server.data_dir().join("postmaster.pid")).unwrap_or_default();
        let is_ready = pid_file.lines().nth(7).map(str::trim) == Some("ready")
            && !server.data_dir().join("recovery.signal").exists();
        match login.connect().await {
            Ok(mut connection) => {
                let in_recovery = connection.value("SELECT pg_is_in_recovery()").await;
                connection.close().await;
                if in_recovery.is_ok_and(|value| value == "f") {
                    return Ok(());
                }
            }
            Err(error) if is_ready => {
                return Err(Failure::local(format!(
                    "could not log in to the restored server: {error}"
                )));
            }
            Err(_) => {}
        }
        tokio::time::sleep(POLL).await;
    }
}
