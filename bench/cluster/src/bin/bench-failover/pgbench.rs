//! Runs pgbench as a background load, in addition to the measured clients.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, Result, bail};
use tokio::process::Command;
use tokio::task::JoinHandle;
use tokio::time::sleep;

/// How long pgbench may take to fill its tables.
const INIT_TIMEOUT: Duration = Duration::from_secs(60);
/// The delay before restarting pgbench, which exits when its server fails.
const RESTART_DELAY: Duration = Duration::from_millis(50);

/// The pgbench configuration.
#[derive(Clone, Debug)]
pub struct Pgbench {
    /// The path of the pgbench binary.
    pub program: PathBuf,
    /// The target transactions per second (TPC-B-like, scale 10). It must be well below the capacity of three servers
    /// on one machine, so that the benchmark measures the fault and not queuing.
    pub rate: u32,
}

/// A running load, which stops when this value is dropped.
pub struct Load(JoinHandle<()>);

impl Drop for Load {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Pgbench {
    /// Uses the pgbench in the given PostgreSQL binary directory.
    pub fn new(postgres: &Path, rate: u32) -> Pgbench {
        Pgbench {
            program: postgres.join("pgbench"),
            rate,
        }
    }

    /// Initializes pgbench's tables on the primary, then runs four clients against whichever server is writable.
    ///
    /// # Errors
    ///
    /// Fails with pgbench's output if the initialization fails.
    pub async fn start(&self, servers: &[SocketAddr], primary: SocketAddr) -> Result<Load> {
        let mut init = self.command(&[primary]);
        init.args(["--initialize", "--scale=10", "--quiet"]);
        let output = tokio::time::timeout(INIT_TIMEOUT, init.output())
            .await
            .with_context(|| format!("pgbench did not fill its tables within {INIT_TIMEOUT:?}"))?
            .with_context(|| format!("cannot run {}", self.program.display()))?;
        if !output.status.success() {
            bail!(
                "pgbench --initialize: {}",
                String::from_utf8_lossy(&output.stderr)
            );
        }
        let mut run = self.command(servers);
        run.args(["--client=4", "--jobs=1", "--time=86400", "--no-vacuum"])
            .arg(format!("--rate={}", self.rate))
            .stdout(std::process::Stdio::null())
            .stderr(std::process::Stdio::null());
        Ok(Load(tokio::spawn(async move {
            loop {
                // Ignore the exit status. The measured clients use the same servers and detect any problem.
                let _status = run.status().await;
                sleep(RESTART_DELAY).await;
            }
        })))
    }

    fn command(&self, servers: &[SocketAddr]) -> Command {
        let list = |format_server: &dyn Fn(&SocketAddr) -> String| {
            servers.iter().map(format_server).collect::<Vec<_>>().join(",")
        };
        let mut command = Command::new(&self.program);
        command
            .env("PGHOST", list(&|server| server.ip().to_string()))
            .env("PGPORT", list(&|server| server.port().to_string()))
            .env("PGUSER", "postgres")
            .env("PGDATABASE", "postgres")
            .env("PGTARGETSESSIONATTRS", "read-write")
            .env("PGCONNECT_TIMEOUT", "2")
            .kill_on_drop(true);
        command
    }
}
