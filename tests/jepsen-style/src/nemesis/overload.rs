//! The overload scenario: heavy but legitimate work on all nodes for the whole run, without any fault.

use crate::checker::overload::Observations;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Node};
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::Command;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

/// The scenario's name in `--nemeses`.
pub const NAME: &str = "overload";

/// The run is aborted below this much free disk space.
const MIN_FREE_BYTES: u64 = 1 << 30;
const BUSY_BACKENDS_PER_CORE: usize = 16;

/// Keeps a backend's CPU busy for 15 s.
const SPIN: &str = "DO $$ BEGIN WHILE clock_timestamp() < now() + interval '15 s' LOOP END LOOP; END $$";
/// Locks a system catalog for longer than the default hang timeout. This blocks logins to the agent's database, on the
/// standbys too.
const CATALOG_LOCK: &str = "BEGIN; LOCK pg_catalog.pg_attribute; SELECT pg_sleep(8); COMMIT";
/// Inserts about 50 MB. It inserts nothing while a standby is far behind, which bounds the retained WAL.
const BULK_LOAD: &str = "INSERT INTO overload_bulk SELECT i, repeat(md5(i::text), 6) FROM generate_series(1, 200000) i \
    WHERE NOT EXISTS (SELECT FROM pg_stat_replication WHERE pg_current_wal_lsn() - replay_lsn > 128e6)";
/// A long query for the standbys. Its lock delays the replay of the next `TRUNCATE`.
const REPORT: &str = "SELECT count(DISTINCT payload), pg_sleep(10) FROM overload_bulk";

/// The name of a load, the pause between its runs in seconds, and its command.
type Load = (&'static str, u64, Command);

/// Runs all loads for `duration`. Statements that are still running afterward are left to finish.
///
/// # Errors
/// Fails if the loads cannot be prepared, or if the disk is almost full.
pub async fn run(cluster: &Cluster, duration: Duration) -> Result<Observations> {
    let primary = cluster.node(&cluster.wait_for_primary(lab::DEADLINE).await?);
    primary
        .sql("CREATE TABLE overload_bulk (id int PRIMARY KEY, payload text)")
        .await?;
    let mut observations = Observations::default();
    let (sender, mut results) = mpsc::unbounded_channel();
    // Dropping the set kills the commands.
    let mut tasks = JoinSet::new();
    for (name, pause, mut command) in loads(cluster, primary)? {
        observations.completed.insert(name, 0);
        command.stdin(Stdio::null()).kill_on_drop(true);
        let sender = sender.clone();
        tasks.spawn(async move {
            loop {
                let result = execute(&mut command).await;
                if sender.send((name, result)).is_err() {
                    break;
                }
                sleep(Duration::from_secs(pause)).await;
            }
        });
    }
    let end = Instant::now() + duration;
    while Instant::now() < end {
        check_free_space(cluster.lab().dir())?;
        observations.load_averages.push(load_average()?);
        for node in cluster.nodes() {
            if let Some(leader) = raft_leader(node).await {
                observations
                    .leaders
                    .entry(node.name().to_owned())
                    .or_default()
                    .push(leader);
            }
        }
        sleep(Duration::from_millis(250)).await;
    }
    tasks.shutdown().await;
    while let Ok((name, result)) = results.try_recv() {
        match result {
            Ok(()) => *observations.completed.entry(name).or_default() += 1,
            Err(error) => {
                observations.last_errors.insert(name, format!("{error:#}"));
            }
        }
    }
    Ok(observations)
}

/// Returns the loads, each of which is a command that the scenario repeats. Several loads may share a name.
fn loads(cluster: &Cluster, primary: &Node) -> Result<Vec<Load>> {
    let dir = cluster.lab().dir();
    // Run `dd` in its own session, so that it does not share a CPU scheduling weight with the clients.
    let mut disk = Command::new("setsid");
    disk.args(["dd", "if=/dev/zero", "bs=1M", "count=128", "conv=notrunc,fsync"])
        .arg(format!("of={}", dir.join("overload.data").display()));
    let script = dir.join("overload.sql");
    std::fs::write(&script, "SELECT pg_sleep(0.5);\n").context("could not write the pgbench script")?;
    let mut storm = client(primary, "pgbench")?;
    storm
        .args([
            "--no-vacuum",
            "--connect",
            "--client=150",
            "--jobs=15",
            "--time=15",
            "--file",
        ])
        .arg(script);
    let mut loads = vec![
        ("disk writes", 0, disk),
        ("connection storms", 15, storm),
        (
            "catalog locks",
            45,
            psql(primary, &[CATALOG_LOCK, "VACUUM FULL pg_attribute"])?,
        ),
        (
            "bulk loads",
            5,
            psql(primary, &["TRUNCATE overload_bulk", BULK_LOAD])?,
        ),
    ];
    // The CPU load runs in backends, so that it competes with each agent inside the node's control group.
    let backends = std::thread::available_parallelism()?.get() * BUSY_BACKENDS_PER_CORE;
    let per_node = backends.div_ceil(cluster.data_nodes().count()).min(64);
    for node in cluster.data_nodes() {
        for _ in 0..per_node {
            loads.push(("CPU queries", 1, psql(node, &[SPIN])?));
        }
        if node.name() != primary.name() {
            loads.push(("standby reports", 10, psql(node, &[REPORT])?));
        }
    }
    Ok(loads)
}

/// Returns a command that runs the PostgreSQL client `program` against the node's server.
fn client(node: &Node, program: &str) -> Result<Command> {
    let postgres = node.config.postgres.as_ref().context("a witness has no server")?;
    let server = node.pg_address()?;
    let mut command = Command::new(postgres.bin_dir.join(program));
    command
        .env("PGHOST", server.ip().to_string())
        .env("PGPORT", server.port().to_string())
        .env("PGUSER", "postgres")
        .env("PGDATABASE", "postgres");
    Ok(command)
}

fn psql(node: &Node, statements: &[&str]) -> Result<Command> {
    let mut command = client(node, "psql")?;
    command.args(["--no-psqlrc", "--set=ON_ERROR_STOP=1"]);
    for statement in statements {
        command.arg("--command").arg(statement);
    }
    Ok(command)
}

async fn execute(command: &mut Command) -> Result<()> {
    let output = command.output().await?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{}: {}",
        output.status,
        errors.lines().next().unwrap_or_default()
    );
    Ok(())
}

async fn raft_leader(node: &Node) -> Option<String> {
    let status: serde_json::Value = node.http("/status").await.ok()?.json().ok()?;
    status["pgctl"]["raft_leader"].as_str().map(str::to_owned)
}

fn load_average() -> Result<f64> {
    let text = std::fs::read_to_string("/proc/loadavg").context("could not read the load average")?;
    Ok(text.split(' ').next().unwrap_or_default().parse()?)
}

fn check_free_space(dir: &Path) -> Result<()> {
    let volume = nix::sys::statvfs::statvfs(dir)?;
    let free = volume.blocks_available() * volume.fragment_size();
    ensure!(
        free >= MIN_FREE_BYTES,
        "directory \"{}\" has only {free} bytes free",
        dir.display()
    );
    Ok(())
}
