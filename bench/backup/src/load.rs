//! Measures transaction latency and archiving delay while WAL is generated at a steady rate.

use crate::contestants::{Contestant, PEAK_UNDER_LOAD};
use crate::measure::Samples;
use crate::server::{Ground, NOTHING};
use anyhow::{Context, Result, ensure};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

const SEGMENTS_A_SECOND: u64 = 5;
/// The fraction of the server's maximum transaction rate to apply.
const SHARE: f64 = 0.6;
/// How often to list the segments that are waiting to be archived.
const LOOK: Duration = Duration::from_millis(5);
const CLIENTS: [&str; 4] = ["-c", "4", "-j", "1"];

/// A workload that is identical for every tool.
pub struct Load {
    seconds: u32,
    transactions_a_second: f64,
}

impl Load {
    /// Measures the server's maximum transaction rate and derives the workload from it.
    pub fn find(ground: &Ground, seconds: u32) -> Result<Load> {
        let data = ground.without_backlog("true")?;
        ground.start(&data)?;
        let pgbench = ground.run(
            ground
                .client("pgbench")
                .args(CLIENTS)
                .args(["-n", "-T", "10", "postgres"]),
        );
        ground.stop(&data)?;
        let said = pgbench?;
        let rate = said.lines().find_map(|line| line.strip_prefix("tps = "));
        let rate: f64 = rate
            .and_then(|rest| rest.split(' ').next()?.parse().ok())
            .with_context(|| format!("pgbench says {said}"))?;
        Ok(Load {
            seconds,
            transactions_a_second: (rate * SHARE).round(),
        })
    }

    /// Runs the workload with an `archive_command` that does nothing.
    pub fn on_nobody(&self, ground: &Ground, samples: &mut Samples) -> Result<()> {
        let data = ground.without_backlog("true")?;
        self.put(ground, &data, NOTHING, samples)
    }

    pub fn on(&self, ground: &Ground, contestant: &dyn Contestant, samples: &mut Samples) -> Result<()> {
        ground.begin_without_backlog(contestant)?;
        let data = ground.path("data");
        let helpers = contestant.begin(ground, &data)?;
        let put = self.put(ground, &data, contestant.name(), samples);
        contestant.end(ground, helpers, PEAK_UNDER_LOAD, samples)?;
        put
    }

    fn put(&self, ground: &Ground, data: &Path, name: &'static str, samples: &mut Samples) -> Result<()> {
        ground.start(data)?;
        let felt = self.felt(ground, data);
        ground.stop(data)?;
        let (transactions, waits) = felt?;
        samples.add("transaction under load, p99 ms", name, p99(transactions)?);
        samples.add("a segment waits, p99 ms", name, p99(waits)?);
        Ok(())
    }

    /// Returns the latency of each transaction and the archiving delay of each segment, in milliseconds.
    fn felt(&self, ground: &Ground, data: &Path) -> Result<(Vec<f64>, Vec<f64>)> {
        let logs = ground.path("transactions");
        crate::server::remove(&logs)?;
        ground.user.make_dir(&logs)?;
        // Use real table pages as the payload, so that it compresses like ordinary WAL.
        let wal = ground.path("wal.sql");
        fs::write(
            &wal,
            "\\set at random(0, 100)\n\
             SELECT pg_logical_emit_message(false, 'bench', \
             pg_read_binary_file(pg_relation_filepath('pgbench_accounts'), :at * 1048576, 16777216));\n",
        )?;
        let seconds = self.seconds.to_string();
        let mut writer = ground.client("pgbench");
        writer
            .args(["-n", "-T", &seconds, "-R", &SEGMENTS_A_SECOND.to_string(), "-f"])
            .arg(&wal)
            .arg("postgres");
        let mut clients = ground.client("pgbench");
        clients
            .args(CLIENTS)
            .args([
                "-n",
                "-T",
                &seconds,
                "-R",
                &self.transactions_a_second.to_string(),
                "-l",
            ])
            .arg(format!("--log-prefix={}", logs.join("log").display()))
            .arg("postgres");
        let mut running = Vec::new();
        for command in [&mut writer, &mut clients] {
            command.stdout(Stdio::null()).stderr(Stdio::null());
            running.push(ground.as_user(command).spawn()?);
        }
        let mut queue = Queue::default();
        for child in &mut running {
            let status = loop {
                queue.look(data);
                if let Some(status) = child.try_wait()? {
                    break status;
                }
                std::thread::sleep(LOOK);
            };
            ensure!(status.success(), "pgbench: {status}");
        }
        Ok((transactions(&logs)?, queue.waited))
    }
}

/// The segments that are waiting to be archived, and since when.
#[derive(Default)]
struct Queue {
    waiting: BTreeMap<String, Instant>,
    /// The delays of the segments that have been archived, in milliseconds.
    waited: Vec<f64>,
}

impl Queue {
    fn look(&mut self, data: &Path) {
        let entries = fs::read_dir(data.join("pg_wal/archive_status"))
            .into_iter()
            .flatten()
            .flatten();
        let ready: Vec<String> = entries
            .filter_map(|entry| Some(entry.file_name().to_str()?.strip_suffix(".ready")?.to_owned()))
            .collect();
        let now = Instant::now();
        let waited = &mut self.waited;
        self.waiting.retain(|name, since| {
            let waits = ready.contains(name);
            if !waits {
                waited.push((now - *since).as_secs_f64() * 1000.0);
            }
            waits
        });
        for name in ready {
            self.waiting.entry(name).or_insert(now);
        }
    }
}

/// Reads the latencies in milliseconds from pgbench's logs, whose format is `client number microseconds ...`.
fn transactions(logs: &Path) -> Result<Vec<f64>> {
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

fn p99(mut all: Vec<f64>) -> Result<f64> {
    all.sort_by(f64::total_cmp);
    let at = (all.len() * 99).div_ceil(100);
    all.get(at.saturating_sub(1))
        .copied()
        .context("nothing was measured under load")
}
