//! Backs up servers older than version 15 with `pg_basebackup`. They send each tablespace in a separate stream, which
//! [`crate::backup::base_backup_stream`] does not support.

use crate::{PgError, Programs};
use agent_ports::{ArchiveStream, PortError};
use futures::future::{BoxFuture, OptionFuture};
use std::process::{ExitStatus, Stdio};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, BufReader};
use tokio::process::{Child, ChildStdout};
use tokio::task::JoinHandle;

const CHUNK_BYTES: usize = 256 << 10;
/// How many leading lines of standard error are kept.
const MAX_STDERR_LINES: usize = 8;
/// The last message of `pg_basebackup` if a page checksum is incorrect.
pub(super) const CHECKSUM_FAILURE: &str = "checksum error occurred";

impl Programs<'_> {
    /// Streams an archive of the data directory, which must have no external tablespaces. `resource` is dropped with the
    /// stream. This also works for newer servers, but is slower.
    pub fn stream_with_pg_basebackup<K: Send + 'static>(
        self,
        max_rate_kb: Option<u32>,
        resource: K,
    ) -> Result<Box<dyn ArchiveStream>, PgError> {
        let path = self.binaries.program("pg_basebackup");
        let process_error = |action: &str| {
            let action = format!("{action} {}", path.display());
            move |source| PgError::Process { action, source }
        };
        let mut command = self.account.command(&path, |_| {});
        command
            .args([
                "--pgdata=-",
                "--format=tar",
                "--wal-method=fetch",
                "--checkpoint=fast",
            ])
            .args(["--no-password", "--label=pgctl"])
            .arg(format!("--host={}", self.config.socket_dir.display()))
            .arg(format!("--port={}", self.config.port))
            .arg(format!("--username={}", self.config.superuser));
        if let Some(rate) = max_rate_kb {
            command.arg(format!("--max-rate={rate}k"));
        }
        command.env("LC_ALL", "C").env("PGAPPNAME", "pgctl-backup");
        command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped());
        let mut command = tokio::process::Command::from(command);
        let mut child = command
            .kill_on_drop(true)
            .spawn()
            .map_err(process_error("start"))?;
        let no_pipe = || std::io::Error::other("the output pipe is missing");
        let output = child
            .stdout
            .take()
            .ok_or_else(no_pipe)
            .map_err(process_error("read from"))?;
        let errors = child
            .stderr
            .take()
            .ok_or_else(no_pipe)
            .map_err(process_error("read from"))?;
        let stderr_lines = tokio::spawn(async move {
            let (mut errors, mut lines) = (BufReader::new(errors).lines(), Vec::new());
            while let Ok(Some(line)) = errors.next_line().await {
                // Keep the first lines and the last one.
                lines.truncate(MAX_STDERR_LINES);
                lines.push(line);
            }
            lines
        });
        Ok(Box::new(PgBasebackupStream {
            output,
            child,
            stderr_lines: Some(stderr_lines),
            checksum_failures: Vec::new(),
            _resource: resource,
        }))
    }
}

/// Why the archive of `pg_basebackup` is incomplete.
#[derive(Debug, thiserror::Error)]
enum PgBasebackupError {
    #[error("could not read from pg_basebackup: {0}")]
    Read(#[source] std::io::Error),
    #[error("pg_basebackup failed ({status}): {}", .stderr_lines.join(" | "))]
    Failed {
        status: ExitStatus,
        stderr_lines: Vec<String>,
    },
}

struct PgBasebackupStream<K> {
    output: ChildStdout,
    child: Child,
    stderr_lines: Option<JoinHandle<Vec<String>>>,
    checksum_failures: Vec<String>,
    _resource: K,
}

impl<K: Send> ArchiveStream for PgBasebackupStream<K> {
    fn next(&mut self) -> BoxFuture<'_, Result<Option<Vec<u8>>, PortError>> {
        Box::pin(async move {
            let mut chunk = Vec::with_capacity(CHUNK_BYTES);
            let read = self.output.read_buf(&mut chunk).await;
            if read.map_err(|error| PortError::retry(PgBasebackupError::Read(error)))? > 0 {
                return Ok(Some(chunk));
            }
            let status = self.child.wait().await.map_err(PortError::retry)?;
            if status.success() {
                return Ok(None);
            }
            let stderr_lines = OptionFuture::from(self.stderr_lines.take()).await;
            let mut stderr_lines = stderr_lines.and_then(Result::ok).unwrap_or_default();
            // `pg_basebackup` reports checksum failures after it has written the complete archive.
            if stderr_lines
                .last()
                .is_some_and(|line| line.contains(CHECKSUM_FAILURE))
            {
                stderr_lines.retain(|line| !line.starts_with("NOTICE"));
                self.checksum_failures = stderr_lines;
                return Ok(None);
            }
            Err(PortError::retry(PgBasebackupError::Failed {
                status,
                stderr_lines,
            }))
        })
    }

    fn checksum_failures(&mut self) -> Vec<String> {
        std::mem::take(&mut self.checksum_failures)
    }
}
