//! A temporary server, restored from a backup so that data can be extracted from it.

use super::account::Account;
use super::{Args, plan_restore, restore, tablespaces};
use crate::failure::Failure;
use crate::pg_tools::PostgresSection;
use agent_core::pg::relevant_lines;
use agent_core::redact;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The port number, which appears only in the socket's name.
pub(super) const PORT: u16 = 5432;
const HBA_FILE: &str = "pgctl-scratch-hba.conf";
const POLL: Duration = Duration::from_millis(200);
/// The number of polls to wait for a shutdown before the server is killed.
const SHUTDOWN_POLLS: u32 = 50;

/// Returns settings that disable TCP and durability and use little memory.
pub(super) fn settings(data: &Path) -> Vec<(&'static str, String)> {
    let text = str::to_owned;
    vec![
        ("listen_addresses", String::new()),
        ("hba_file", data.with_file_name(HBA_FILE).display().to_string()),
        ("ssl", text("off")),
        ("logging_collector", text("off")),
        ("log_destination", text("stderr")),
        ("autovacuum", text("off")),
        ("shared_buffers", text("64MB")),
        ("huge_pages", text("off")),
        ("fsync", text("off")),
        ("full_page_writes", text("off")),
    ]
}

/// A temporary directory and the server that runs in it. On drop, the server is stopped and the directory is removed.
pub(super) struct TempServer {
    dir: PathBuf,
    server: Option<Child>,
    bin_dir: Option<PathBuf>,
    pub(super) postgres: PostgresSection,
}

impl TempServer {
    /// Restores a backup into a new directory under `parent_dir`, and recovers it to the target.
    pub(super) async fn restore(args: &Args, parent_dir: &Path) -> Result<TempServer, Failure> {
        let opened = args.which.open().await?;
        let plan = plan_restore(args, &opened).await?;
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
        let failed = |error: std::io::Error| {
            Failure::local(format!(
                "could not prepare directory \"{}\": {error}",
                dir.display()
            ))
        };
        os_account::managed::create_dir(&dir, 0o700).map_err(failed)?;
        let mut temp_server = TempServer {
            dir: dir.clone(),
            server: None,
            bin_dir: args
                .bin_dir
                .as_ref()
                .and_then(|directory| std::path::absolute(directory).ok())
                .or_else(|| postgres.bin_dir(plan.entry.server_version / 10_000)),
            postgres,
        };
        if let Some(account) = &account {
            // This call fails with a clear error if the account cannot enter a parent directory.
            account.provide_dir(&dir, false)?;
        }
        let temp_args = Args {
            port: PORT,
            socket_dir: dir.clone(),
            action: super::Action::Promote,
            ..args.clone()
        };
        let data = dir.join("data");
        // Put all tablespaces in the temporary directory, so that they are removed with it.
        let mappings = tablespaces::map_under(&dir.join("tablespaces"), &plan)?;
        tablespaces::check(&temp_args, &data, &plan, &mappings)?;
        // Only the server's account can reach the socket directory.
        os_account::write(dir.join(HBA_FILE), "local all all trust\n").map_err(failed)?;
        let log = os_account::create(dir.join("log")).map_err(failed)?;
        restore(&temp_args, &data, &opened, &plan, &mappings, account.as_ref()).await?;
        temp_server.start(&data, log, account.as_ref()).await?;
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

    async fn start(&mut self, data: &Path, file: File, account: Option<&Account>) -> Result<(), Failure> {
        let log = self.dir.join("log");
        let failed = |error: std::io::Error| {
            Failure::local(format!("could not open log file \"{}\": {error}", log.display()))
        };
        let stderr_file = file.try_clone().map_err(failed)?;
        let program = self.program("postgres");
        let server = account
            .map_or_else(|| Command::new(&program), |account| account.command(&program))
            .arg("-D")
            .arg(data)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(stderr_file)
            .spawn();
        let server = server.map_err(|error| {
            Failure::local(format!(
                "could not run \"{}\": {error}; specify the PostgreSQL binaries with --bin-dir",
                program.display()
            ))
        })?;
        self.server = Some(server);
        eprintln!("waiting for the temporary server to finish recovery");
        while !self.is_recovered().await? {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    async fn is_recovered(&mut self) -> Result<bool, Failure> {
        let exit = self.server.as_mut().map(Child::try_wait);
        if let Some(Ok(Some(status))) = exit {
            let log = os_account::read_log(self.dir.join("log"), 0).unwrap_or_default();
            let log_excerpt = relevant_lines(&redact::server_log(&log), 8).join("\n");
            return Err(Failure::local(format!(
                "the restored server exited ({status}):\n{log_excerpt}"
            )));
        }
        let target =
            pg_client::Target::socket(&self.dir, PORT, self.postgres.superuser()).with("dbname", "postgres");
        let Ok(mut connection) = target.connect().await else {
            return Ok(false);
        };
        let in_recovery = connection.value("SELECT pg_is_in_recovery()").await;
        connection.close().await;
        Ok(in_recovery.is_ok_and(|value| value == "f"))
    }
}

impl Drop for TempServer {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            // The data is disposable, so request an immediate shutdown, and kill the server if it does not exit.
            let _ = Command::new("kill")
                .arg("-QUIT")
                .arg(server.id().to_string())
                .stderr(Stdio::null())
                .status();
            let mut polls = 0;
            while !matches!(server.try_wait(), Ok(Some(_)) | Err(_)) {
                if polls == SHUTDOWN_POLLS {
                    let _ = server.kill();
                }
                polls += 1;
                std::thread::sleep(POLL);
            }
        }
        if let Err(error) = os_account::managed::remove_dir_all(&self.dir) {
            eprintln!(
                "could not remove directory \"{}\": {error}; remove it manually",
                self.dir.display()
            );
        }
    }
}
