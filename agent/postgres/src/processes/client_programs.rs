//! Runs `pg_dump`, `pg_dumpall` and `psql` with their input and output in memory. These are bytes, because a dump has
//! the encoding of its database.

use crate::{Instance, while_program_works};
use std::io;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Output, Stdio};
use std::time::Duration;
use tokio::io::AsyncWriteExt;
use units::HumanDuration;

/// The SQLSTATEs for an object, database or schema that already exists.
const DUPLICATE_SQLSTATES: [&str; 3] = ["42710", "42P04", "42P06"];

#[derive(Debug, thiserror::Error)]
pub enum ClientError {
    #[error("could not run {}: {source}", path.display())]
    Run { path: PathBuf, source: io::Error },
    #[error("{program} made no progress for {}", HumanDuration(*after))]
    Stalled { program: &'static str, after: Duration },
    #[error("{program} failed for database \"{database}\": {status}: {stderr}")]
    Failed {
        program: &'static str,
        database: String,
        status: ExitStatus,
        stderr: String,
    },
    #[error("could not create a role or tablespace on the other server: {detail}")]
    GlobalsRejected { detail: String },
}

impl ClientError {
    /// Returns the server's error without the warnings that precede it, and the first line of the statement, which
    /// names the object.
    #[must_use]
    pub fn summary(&self) -> String {
        let ClientError::Failed { stderr, .. } = self else {
            return self.to_string();
        };
        let after = |label| stderr.lines().find_map(|line| Some(line.split_once(label)?.1));
        match (after("ERROR:  "), after("STATEMENT:  ")) {
            (Some(message), Some(statement)) => format!("{message}, in: {}", redact::sql(statement)),
            (Some(message), None) => message.to_owned(),
            (None, _) => self.to_string(),
        }
    }
}

/// How a client program reaches a database.
pub struct Login<'a> {
    pub database: String,
    pub conninfo: String,
    pub password: &'a str,
}

impl Login<'_> {
    /// Overrides the `client_encoding` of the server's configuration.
    #[must_use]
    pub fn with_encoding(mut self, encoding: &str) -> Self {
        self.conninfo = format!("{} client_encoding={encoding}", self.conninfo);
        self
    }
}

/// The client programs of one version, run as the server's OS user.
#[derive(Clone, Copy)]
pub struct ClientPrograms<'a> {
    pub server: &'a Instance,
    pub bin_dir: &'a Path,
    /// How long a program may go without progress.
    pub stall_timeout: Duration,
}

impl ClientPrograms<'_> {
    /// Runs `program` to completion.
    pub async fn run(
        self,
        program: &'static str,
        arguments: &[&str],
        login: Login<'_>,
        input: &[u8],
    ) -> Result<Output, ClientError> {
        let path = self.bin_dir.join(program);
        let mut command = tokio::process::Command::from(self.server.programs().program_command(&path));
        command
            .args((program == "psql").then_some("-Xq"))
            .args(arguments)
            .arg("--no-password")
            .arg(format!("--dbname={}", login.conninfo))
            .env("PGPASSWORD", login.password);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let failed = |source| ClientError::Run {
            path: path.clone(),
            source,
        };
        let mut child = command.kill_on_drop(true).spawn().map_err(failed)?;
        let (pid, stdin, after) = (child.id(), child.stdin.take(), self.stall_timeout);
        // A program that exits early reports the reason on standard error.
        let write = async { stdin?.write_all(input).await.ok() };
        let finished = async { tokio::join!(write, child.wait_with_output()).1 };
        let output = while_program_works(pid, after, Box::pin(finished)).await;
        let output = output
            .ok_or(ClientError::Stalled { program, after })?
            .map_err(failed)?;
        if output.status.success() {
            return Ok(output);
        }
        Err(ClientError::Failed {
            program,
            database: login.database,
            status: output.status,
            stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned(),
        })
    }

    /// Runs a script that creates roles and tablespaces. Those that exist are no error.
    pub async fn load_globals(self, login: Login<'_>, script: &[u8]) -> Result<(), ClientError> {
        // `psql` continues after errors, and in verbose mode starts each with its SQLSTATE.
        let output = self
            .run("psql", &["--set=VERBOSITY=verbose"], login, script)
            .await?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        let unexpected_error = stderr.lines().find(|line| {
            line.split_once("ERROR:  ")
                .is_some_and(|(_, message)| !DUPLICATE_SQLSTATES.iter().any(|code| message.starts_with(code)))
        });
        unexpected_error.map_or(Ok(()), |line| {
            Err(ClientError::GlobalsRejected {
                detail: line.to_owned(),
            })
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_names_the_statement() {
        let error = ClientError::Failed {
            program: "psql",
            database: "shop".to_owned(),
            status: ExitStatus::default(),
            stderr: "WARNING:  old\nERROR:  column \"b\" is generated\nSTATEMENT:  CREATE TABLE public.child (\n b int".to_owned(),
        };
        assert_eq!(
            error.summary(),
            "column \"b\" is generated, in: CREATE TABLE public.child ("
        );
    }
}
