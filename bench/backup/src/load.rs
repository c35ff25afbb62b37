//! The load test of the backup benchmark: measures transaction latency and archiving delay while WAL is generated at a
//! steady rate.
//!
//! One pgbench process generates the WAL, and another runs the measured transactions. `without_backlog("true")` returns
//! a copy of the server that has no WAL to archive, and whose `archive_command` is the no-op `true`.

use crate::measure::Samples;
use crate::scenarios;
use crate::server::{NOTHING, Workspace};
use crate::tools::{BackupTool, PEAK_MEMORY_UNDER_LOAD};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// The rate at which the workload generates WAL.
const SEGMENTS_PER_SECOND: u64 = 5;
/// The fraction of the server's maximum transaction rate to apply.
const LOAD_FRACTION: f64 = 0.6;
/// How often to list the segments that are waiting to be archived.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// pgbench options for the measured clients: four connections on one thread.
const CLIENTS: [&str; 4] = ["-c", "4", "-j", "1"];

/// A workload that is identical for every tool.
pub struct Load {
    seconds: u32,
    transactions_per_second: f64,
}

impl Load {
    /// Measures the server's maximum transaction rate and derives the workload from it.
    pub fn calibrate(workspace: &Workspace, seconds: u32) -> Result<Load> {
        let data = workspace.without_backlog("true")?;
        workspace.start(&data)?;
        let pgbench = workspace.run(
            workspace
                .client("pgbench")
                .args(CLIENTS)
                .args(["-n", "-T", "10", "postgres"]),
        );
        workspace.stop(&data)?;
        let output = pgbench?;
        let rate = output.lines().find_map(|line| line.strip_prefix("tps = "));
        let rate: f64 = rate
            .and_then(|rest| rest.split(' ').next()?.parse().ok())
            .with_context(|| format!("no transaction rate in the output of pgbench: {output}"))?;
        Ok(Load {
            seconds,
            transactions_per_second: (rate * LOAD_FRACTION).round(),
        })
    }

    /// Runs the workload with an `archive_command` that does nothing.
    pub fn run_baseline(&self, workspace: &Workspace, samples: &mut Samples) -> Result<()> {
        let data = workspace.without_backlog("true")?;
        self.run_and_record(workspace, &data, NOTHING, samples)
    }

    pub fn run_with_tool(
        &self,
        workspace: &Workspace,
        tool: &dyn BackupTool,
        samples: &mut Samples,
    ) -> Result<()> {
        scenarios::prepare_without_backlog(workspace, tool)?;
        let data = workspace.path("data");
        let helper = tool.start_helper(workspace, &data)?;
        let result = self.run_and_record(workspace, &data, tool.name(), samples);
        tool.stop_helper(workspace, helper, PEAK_MEMORY_UNDER_LOAD, samples)?;
        result
    }

    fn run_and_record(
        &self,
        workspace: &Workspace,
        data: &Path,
        name: &'static str,
        samples: &mut Samples,
    ) -> Result<()> {
        workspace.start(data)?;
        let latencies = self.measure_latencies(workspace, data);
        workspace.stop(data)?;
        let (transactions, archive_delays) = latencies?;
        samples.add("transaction under load, p99 ms", name, p99(transactions)?);
        samples.add("a segment waits, p99 ms", name, p99(archive_delays)?);
        Ok(())
    }

    /// Returns the latency of each transaction and the archiving delay of each segment, in milliseconds.
    fn measure_latencies(&self, workspace: &Workspace, data: &Path) -> Result<(Vec<f64>, Vec<f64>)> {
        let logs = workspace.path("transactions");
        crate::server::remove(&logs)?;
        workspace.user.make_dir(&logs)?;
        // Use real table pages as the payload, so that it compresses like ordinary WAL.
        let wal = workspace.path("wal.sql");
        fs::write(
            &wal,
            "\\set at random(0, 100)\n\
             SELECT pg_logical_emit_message(false, 'bench', \
             pg_read_binary_file(pg_relation_filepath('pgbench_accounts'), :at * 1048576, 16777216));\n",
        )?;
        let seconds = self.seconds.to_string();
        let mut writer = workspace.client("pgbench");
        writer
            .args(["-n", "-T", &seconds, "-R", &SEGMENTS_PER_SECOND.to_string(), "-f"])
            .arg(&wal)
            .arg("postgres");
        let mut clients = workspace.client("pgbench");
        clients
            .args(CLIENTS)
            .args([
                "-n",
                "-T",
                &seconds,
                "-R",
                &self.transactions_per_second.to_string(),
                "-l",
            ])
            .arg(format!("--log-prefix={}", logs.join("log").display()))
            .arg("postgres");
        let mut running = Vec::new();
        for command in [&mut writer, &mut clients] {
            command.stdout(Stdio::null()).stderr(Stdio::null());
            running.push(workspace.as_user(command).spawn()?);
        }
        let mut queue = ReadySegments::default();
        for child in &mut running {
            let status = loop {
                queue.poll(data);
                if let Some(status) = child.try_wait()? {
                    break status;
                }
                std::thread::sleep(POLL_INTERVAL);
            };
            ensure!(status.success(), "pgbench: {status}");
        }
        Ok((transaction_latencies(&logs)?, queue.delays_ms))
    }
}

/// The segments that are waiting to be archived, and since when.
#[derive(Default)]
struct ReadySegments {
    waiting: BTreeMap<String, Instant>,
    /// The delays of the segments that have been archived, in milliseconds.
    delays_ms: Vec<f64>,
}

impl ReadySegments {
    fn poll(&mut self, data: &Path) {
        let entries = fs::read_dir(data.join("pg_wal/archive_status"))
            .into_iter()
            .flatten()
            .flatten();
        let ready: Vec<String> = entries
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned()))
            .collect();
        let now = Instant::now();
        let delays_ms = &mut self.delays_ms;
        self.waiting.retain(|name, since| {
            let waits = ready.contains(name);
            if !waits {
                delays_ms.push((now - *since).as_secs_f64() * 1000.0);
            }
            waits
        });
        for name in ready {
            self.waiting.entry(name).or_insert(now);
        }
    }
}

/// Reads the latencies in milliseconds from pgbench's logs, whose format is `client number microseconds ...`.
fn transaction_latencies(logs: &Path) -> Result<Vec<f64>> {
    let mut all = Vec::new();
    for entry in fs::read_dir(logs)? {
        let text = fs::read_to_string(entry?.path())?;
        let times = text
            .lines()
            .filter_map(|line| line.split(' ').nth(2)?.parse::<f64>().ok());
        all.extend(times.map(|microseconds| microseconds / 1000.0));
    }
    Ok(all)
}

fn p99(mut values: Vec<f64>) -> Result<f64> {
    values.sort_by(f64::total_cmp);
    let at = (values.len() * 99).div_ceil(100);
    values
        .get(at.saturating_sub(1))
        .copied()
        .context("nothing was measured under load")
}
