//! A temporary server, restored from a backup so that data can be extracted from it.

use super::account::Account;
use super::{Args, planned, restore, tablespaces};
use crate::failure::Failure;
use crate::pg_tools::PostgresSection;
use agent_core::pg::telling_lines;
use agent_core::redact;
use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

/// The port number, which appears only in the socket's name.
pub(super) const PORT: u16 = 5432;
const ACCESS: &str = "pgctl-scratch-hba.conf";
const POLL: Duration = Duration::from_millis(200);
/// The number of polls to wait for a shutdown before the server is killed.
const ENDS_WITHIN: u32 = 50;

/// Returns settings that disable TCP and durability and use little memory.
pub(super) fn settings(data: &Path) -> Vec<(&'static str, String)> {
    let text = str::to_owned;
    vec![
        ("listen_addresses", String::new()),
        ("hba_file", data.with_file_name(ACCESS).display().to_string()),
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
pub(super) struct Scratch {
    folder: PathBuf,
    server: Option<Child>,
    bin_dir: Option<PathBuf>,
    pub(super) postgres: PostgresSection,
}

impl Scratch {
    /// Restores a backup into a new directory under `below`, and recovers it to the target.
    pub(super) async fn restore(args: &Args, below: &Path) -> Result<Scratch, Failure> {
        let opened = args.which.open().await?;
        let found = planned(args, &opened).await?;
        let postgres = args.which.postgres()?;
        let account = Account::resolve(args.os_user.as_deref(), postgres.os_user.as_deref())?;
        let folder = below
            .canonicalize()
            .map_err(|error| {
                Failure::local(format!(
                    "could not access directory \"{}\": {error}",
                    below.display()
                ))
            })?
            .join(format!("pgctl-scratch-{}", std::process::id()));
        let failed = |error: std::io::Error| {
            Failure::local(format!(
                "could not prepare directory \"{}\": {error}",
                folder.display()
            ))
        };
        os_account::managed::create_dir(&folder, 0o700).map_err(failed)?;
        let mut scratch = Scratch {
            folder: folder.clone(),
            server: None,
            bin_dir: args
                .bin_dir
                .as_ref()
                .and_then(|directory| std::path::absolute(directory).ok())
                .or_else(|| postgres.bin_dir(found.entry.server_version / 10_000)),
            postgres,
        };
        if let Some(account) = &account {
            // Reports a parent directory that the account cannot enter.
            account.provide_dir(&folder, false)?;
        }
        let own = Args {
            port: PORT,
            socket_dir: folder.clone(),
            action: super::Action::Promote,
            ..args.clone()
        };
        let data = folder.join("data");
        // Put all tablespaces in the temporary directory, so that they are removed with it.
        let places = tablespaces::below(&folder.join("tablespaces"), &found)?;
        tablespaces::check(&own, &data, &found, &places)?;
        // Only the server's account can reach the socket directory.
        os_account::write(folder.join(ACCESS), "local all all trust\n").map_err(failed)?;
        let log = os_account::create(folder.join("log")).map_err(failed)?;
        restore(&own, &data, &opened, &found, &places, account.as_ref()).await?;
        scratch.start(&data, log, account.as_ref()).await?;
        Ok(scratch)
    }

    /// Returns the path of a PostgreSQL binary.
    pub(super) fn program(&self, name: &str) -> PathBuf {
        match &self.bin_dir {
            Some(folder) => folder.join(name),
            None => PathBuf::from(name),
        }
    }

    pub(super) fn socket_dir(&self) -> &Path {
        &self.folder
    }

    async fn start(&mut self, data: &Path, file: File, account: Option<&Account>) -> Result<(), Failure> {
        let log = self.folder.join("log");
        let failed = |error: std::io::Error| {
            Failure::local(format!("could not open log file \"{}\": {error}", log.display()))
        };
        let again = file.try_clone().map_err(failed)?;
        let program = self.program("postgres");
        let server = account
            .map_or_else(|| Command::new(&program), |account| account.command(&program))
            .arg("-D")
            .arg(data)
            .stdin(Stdio::null())
            .stdout(file)
            .stderr(again)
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
        let ended = self.server.as_mut().map(Child::try_wait);
        if let Some(Ok(Some(status))) = ended {
            let log = os_account::read_log(self.folder.join("log"), 0).unwrap_or_default();
            let said = telling_lines(&redact::server_log(&log), 8).join("\n");
            return Err(Failure::local(format!(
                "the restored server exited ({status}):\n{said}"
            )));
        }
        let target = pg_client::Target::socket(&self.folder, PORT, self.postgres.superuser())
            .with("dbname", "postgres");
        let Ok(mut connection) = target.connect().await else {
            return Ok(false);
        };
        let in_recovery = connection.value("SELECT pg_is_in_recovery()").await;
        connection.close().await;
        Ok(in_recovery.is_ok_and(|value| value == "f"))
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        if let Some(server) = &mut self.server {
            // The data is disposable, so request an immediate shutdown, and kill the server if it does not exit.
            let _ = Command::new("kill")
                .arg("-QUIT")
                .arg(server.id().to_string())
                .stderr(Stdio::null())
                .status();
            let mut looks = 0;
            while !matches!(server.try_wait(), Ok(Some(_)) | Err(_)) {
                if looks == ENDS_WITHIN {
                    let _ = server.kill();
                }
                looks += 1;
                std::thread::sleep(POLL);
            }
        }
        if let Err(error) = os_account::managed::remove_dir_all(&self.folder) {
            eprintln!(
                "could not remove directory \"{}\": {error}; remove it manually",
                self.folder.display()
            );
        }
    }
}
