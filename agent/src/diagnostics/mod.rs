//! Collects this node's part of a support bundle (`pgctl report`). Everything is redacted before it leaves the agent.

mod agent_log;
mod log_files;
mod server_log;

pub use agent_log::remember;

use agent_config::NodeConfig;
use agent_postgres::Binaries;
use proto::control::diagnostics_server::Diagnostics;
use proto::control::{GetDiagnosticsRequest, NodeDiagnostics};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

/// How much of the end of each log is returned.
const LOG_BYTES: usize = 512 << 10;
/// How long each part may take, as on a stalled disk.
const PART_TIMEOUT: Duration = Duration::from_secs(3);

/// The reason why a part could not be collected.
#[derive(Debug, thiserror::Error)]
enum PartError {
    #[error("no log file was found")]
    NoLog,
    #[error("timed out")]
    Timeout,
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Postgres(#[from] agent_postgres::PgError),
}

pub struct DiagnosticsService {
    config: Arc<NodeConfig>,
    /// Limits the threads that can wait for a stalled disk.
    readers: Arc<Semaphore>,
}

impl DiagnosticsService {
    pub fn new(config: &NodeConfig) -> DiagnosticsService {
        DiagnosticsService {
            config: Arc::new(config.clone()),
            readers: Arc::new(Semaphore::new(2)),
        }
    }

    /// Runs `read`, which may block, with a time limit.
    async fn read(
        &self,
        read: impl FnOnce() -> Result<String, PartError> + Send + 'static,
    ) -> Result<String, PartError> {
        let work = async {
            let permit = self.readers.clone().acquire_owned().await;
            let result = tokio::task::spawn_blocking(move || {
                // The thread keeps the permit even after a timeout.
                let _permit = permit;
                read()
            })
            .await;
            result.map_err(std::io::Error::from)?
        };
        let result = tokio::time::timeout(PART_TIMEOUT, work).await;
        result.unwrap_or(Err(PartError::Timeout))
    }
}

#[tonic::async_trait]
impl Diagnostics for DiagnosticsService {
    async fn get_diagnostics(
        &self,
        _: Request<GetDiagnosticsRequest>,
    ) -> Result<Response<NodeDiagnostics>, Status> {
        let mut reply = NodeDiagnostics {
            node: self.config.node.name.clone(),
            versions: format!("pgctl-agent {}\n{}\n", proto::version::text(), operating_system()),
            configuration: agent_config::dump_for_report(&self.config),
            agent_log: agent_log::recent(PART_TIMEOUT).await,
            ..NodeDiagnostics::default()
        };
        if let Some(postgres) = &self.config.postgres {
            let server = postgres.clone();
            let data_dir = postgres.data_dir.clone();
            let version = move || {
                let binaries = Binaries::find(server.bin_dir.as_deref(), &server.data_dir)?;
                let (number, directory) = (binaries.version_num(), binaries.dir().display());
                Ok(format!("PostgreSQL binaries {number} in {directory}\n"))
            };
            match self.read(version).await {
                Ok(version) => reply.versions += &version,
                Err(error) => reply
                    .errors
                    .push(format!("could not get PostgreSQL's version: {error}")),
            }
            match self.read(move || read_server_log(&data_dir)).await {
                Ok(log) => reply.server_log = Some(log),
                Err(error) => reply
                    .errors
                    .push(format!("could not read the server's log: {error}")),
            }
        }
        Ok(Response::new(reply))
    }
}

fn operating_system() -> String {
    let release = limits::read_to_string("/etc/os-release").unwrap_or_default();
    let name = release.lines().find_map(|line| line.strip_prefix("PRETTY_NAME="));
    let kernel = limits::read_to_string("/proc/sys/kernel/osrelease");
    format!(
        "{}, Linux {}, {}",
        name.map_or("unknown distribution", |name| name.trim_matches('"')),
        kernel.as_deref().map_or("of unknown version", str::trim),
        std::env::consts::ARCH
    )
}

fn read_server_log(data_dir: &Path) -> Result<String, PartError> {
    let files = log_files::recent(data_dir);
    if files.is_empty() {
        return Err(PartError::NoLog);
    }
    let mut text = String::new();
    for path in &files {
        let log = log_files::as_text(path, os_account::read_log(path, 0)?);
        let filtered = server_log::filter(&log);
        text += &format!("# {}\n{}", path.display(), last_lines(&filtered, LOG_BYTES));
    }
    Ok(text)
}

/// Returns the complete lines within the last `bytes` of `text`. A partial line could lack the keyword by which its
/// secret is recognized.
fn last_lines(text: &str, bytes: usize) -> &str {
    let Some(before) = text.len().checked_sub(bytes + 1) else {
        return text;
    };
    let line_end = text.as_bytes()[before..].iter().position(|byte| *byte == b'\n');
    line_end.map_or("", |end| &text[before + end + 1..])
}

#[cfg(test)]
mod tests {
    use super::last_lines;

    #[test]
    fn a_shortened_log_has_only_complete_lines() {
        let log = "één\ntwo\n";
        assert_eq!(
            [10, 9, 8, 4, 3].map(|bytes| last_lines(log, bytes)),
            [log, "two\n", "two\n", "two\n", ""]
        );
    }
}
