//! Runs pgbench, to its end, in slices, or as a background load in addition to the measured clients.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use nix::sys::signal::Signal;
use tokio::process::{Child, Command};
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
        initialize(&self.program, primary).await?;
        let mut run = command(&self.program, servers);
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
}

/// A pgbench with eight connected clients, which runs only during [`Sliced::run_for`].
pub struct Sliced {
    process: Child,
    pid: i32,
    logs: tempfile::TempDir,
}

impl Sliced {
    /// Starts the built-in `script`, and lets it warm up.
    pub async fn start(program: &Path, primary: SocketAddr, script: &str) -> Result<Sliced> {
        let logs = tempfile::tempdir()?;
        let process = command(program, &[primary])
            .args([
                "--client=8",
                "--jobs=1",
                "--protocol=prepared",
                "--no-vacuum",
                "--time=86400",
                "--log",
            ])
            .args(["--builtin", script])
            .current_dir(&logs)
            .stdout(std::process::Stdio::null())
            .spawn()?;
        let pid = process.id().context("pgbench has exited")?.try_into()?;
        sleep(Duration::from_secs(2)).await;
        lab::processes::signal(pid, Signal::SIGSTOP)?;
        Ok(Sliced { process, pid, logs })
    }

    /// Blocks while pgbench runs and the server finishes its last statements. Returns how long pgbench ran.
    pub fn run_for(&self, slice: Duration) -> Result<Duration> {
        let begun = Instant::now();
        lab::processes::signal(self.pid, Signal::SIGCONT)?;
        std::thread::sleep(slice);
        lab::processes::signal(self.pid, Signal::SIGSTOP)?;
        let ran = begun.elapsed();
        std::thread::sleep(slice / 10);
        Ok(ran)
    }

    /// Ends pgbench, and returns when each transaction ended.
    pub async fn finish(mut self) -> Result<Vec<SystemTime>> {
        // This signal tells pgbench that its time is over.
        lab::processes::signal(self.pid, Signal::SIGALRM)?;
        lab::processes::signal(self.pid, Signal::SIGCONT)?;
        ensure!(self.process.wait().await?.success(), "pgbench has failed");
        let log = std::fs::read_to_string(self.logs.path().join(format!("pgbench_log.{}", self.pid)))?;
        let ends = transaction_ends(&log)?.into_iter();
        Ok(ends.map(|end| SystemTime::UNIX_EPOCH + end).collect())
    }
}

/// Returns when each transaction in pgbench's log ended, as the time since the Unix epoch.
pub fn transaction_ends(log: &str) -> Result<Vec<Duration>> {
    let end = |line: &str| {
        let mut fields = line.split(' ').skip(4).map(|field| field.parse().ok());
        Some(Duration::from_secs(fields.next()??) + Duration::from_micros(fields.next()??))
    };
    let ends: Option<_> = log.lines().map(end).collect();
    ends.context("could not parse pgbench's log")
}

/// Creates and fills pgbench's tables.
pub async fn initialize(program: &Path, primary: SocketAddr) -> Result<()> {
    let init = run(program, primary, &["--initialize", "--scale=10", "--quiet"]);
    tokio::time::timeout(INIT_TIMEOUT, init)
        .await
        .with_context(|| format!("pgbench did not fill its tables within {INIT_TIMEOUT:?}"))?
        .map(drop)
}

/// Runs pgbench to its end, and returns its report.
pub async fn run(program: &Path, primary: SocketAddr, args: &[&str]) -> Result<String> {
    let output = command(program, &[primary]).args(args).output().await;
    let output = output.with_context(|| format!("cannot run {}", program.display()))?;
    if !output.status.success() {
        bail!(
            "pgbench {}: {}",
            args.join(" "),
            String::from_utf8_lossy(&output.stderr)
        );
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub fn command(program: &Path, servers: &[SocketAddr]) -> Command {
    let list = |part: fn(&SocketAddr) -> String| servers.iter().map(part).collect::<Vec<_>>().join(",");
    let mut command = Command::new(program);
    command
        .env("PGHOST", list(|server| server.ip().to_string()))
        .env("PGPORT", list(|server| server.port().to_string()))
        .env("PGUSER", "postgres")
        .env("PGDATABASE", "postgres")
        .env("PGTARGETSESSIONATTRS", "read-write")
        .env("PGCONNECT_TIMEOUT", "2")
        .kill_on_drop(true);
    command
}
