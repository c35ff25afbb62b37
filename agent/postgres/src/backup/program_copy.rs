//! Copies servers older than 15 by `pg_basebackup`: they send each tablespace in a stream of its own, which
//! [`crate::backup::base_backup_stream`] does not read.

use crate::{Instance, PgError};
use agent_ports::ArchiveStream;
use futures::future::BoxFuture;
use std::process::Stdio;
use std::sync::{Arc, Mutex, PoisonError};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout};

/// Bytes that are read at once.
const PIECE: usize = 256 << 10;
/// How much of what the program says is kept, in lines.
const SAID_LINES: usize = 8;

impl Instance {
    /// An archive of the data directory, which must have no tablespaces elsewhere. `kept` is dropped with it. Newer servers can be
    /// copied in this way too; it takes longer.
    ///
    /// # Errors
    /// The program does not start.
    pub fn copy_by_program<K: Send + 'static>(
        &self,
        max_rate_kb: Option<u32>,
        kept: K,
    ) -> Result<Box<dyn ArchiveStream>, PgError> {
        let path = self.binaries().program("pg_basebackup");
        let process = |action: &str| {
            let action = format!("{action} {}", path.display());
            move |source| PgError::Process { action, source }
        };
        let mut command = self.account().command(&path, |_| {});
        command
            .args([
                "--pgdata=-",
                "--format=tar",
                "--wal-method=fetch",
                "--checkpoint=fast",
            ])
            .args(["--no-password", "--label=pgctl"])
            .arg(format!("--host={}", self.config().socket_dir.display()))
            .arg(format!("--port={}", self.config().port))
            .arg(format!("--username={}", self.config().superuser));
        if let Some(rate) = max_rate_kb {
            command.arg(format!("--max-rate={rate}k"));
        }
        command.env("LC_ALL", "C").env("PGAPPNAME", "pgctl-backup");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        let mut child = command.kill_on_drop(true).spawn().map_err(process("start"))?;
        let no_pipe = || std::io::Error::other("the output pipe is missing");
        let output = child
            .stdout
            .take()
            .ok_or_else(no_pipe)
            .map_err(process("read from"))?;
        let errors = child
            .stderr
            .take()
            .ok_or_else(no_pipe)
            .map_err(process("read from"))?;
        let said = Arc::new(Mutex::new(Vec::new()));
        let lines = Arc::clone(&said);
        tokio::spawn(async move {
            let mut errors = BufReader::new(errors).lines();
            while let Ok(Some(line)) = errors.next_line().await {
                let mut lines = lines.lock().unwrap_or_else(PoisonError::into_inner);
                if lines.len() < SAID_LINES {
                    lines.push(line);
                }
            }
        });
        Ok(Box::new(ProgramCopy {
            output,
            child,
            said,
            _kept: kept,
        }))
    }
}

struct ProgramCopy<K> {
    output: ChildStdout,
    child: Child,
    said: Arc<Mutex<Vec<String>>>,
    _kept: K,
}

impl<K: Send> ArchiveStream for ProgramCopy<K> {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, String>> {
        Box::pin(async move {
            let mut piece = Vec::with_capacity(PIECE);
            let read = self.output.read_buf(&mut piece).await;
            if read.map_err(|error| format!("could not read from pg_basebackup: {error}"))? > 0 {
                return Ok(Some(piece));
            }
            let status = self.child.wait().await.map_err(|error| error.to_string())?;
            if status.success() {
                return Ok(None);
            }
            let said = self.said.lock().unwrap_or_else(PoisonError::into_inner);
            Err(format!("pg_basebackup failed ({status}): {}", said.join(" | ")))
        })
    }
}
