//! Measures pgbench's highest throughput on the primary, and the CPU time that the cluster spends on a transaction.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use lab::{Mono, sql};

use crate::sample::Samples;
use crate::system::System;
use crate::{cpu, pgbench};

pub const READS: &str = "pgbench reads";
pub const WRITES: &str = "pgbench writes";
/// The number of samples of each workload. The workloads alternate.
const SAMPLES: u32 = 3;
const ENCRYPTED_STANDBYS: &str =
    "SELECT count(*) FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) WHERE ssl";

/// Runs each workload for `seconds` per sample.
pub async fn measure<S: System>(
    system: &S,
    primary: SocketAddr,
    postgres: &Path,
    seconds: u32,
    samples: &mut Samples,
) -> Result<()> {
    let program = postgres.join("pgbench");
    pgbench::initialize(&program, primary).await?;
    sql::query(primary, "CHECKPOINT").await?;
    let encrypted = sql::value(primary, ENCRYPTED_STANDBYS).await?;
    samples.add("pgbench: standbys that use TLS", "", encrypted.parse()?);
    let time = format!("--time={seconds}");
    let common = [
        "--client=8",
        "--jobs=1",
        "--protocol=prepared",
        "--no-vacuum",
        &time,
    ];
    for _ in 0..SAMPLES {
        for (label, script) in [(WRITES, "--builtin=tpcb-like"), (READS, "--builtin=select-only")] {
            let (started, before) = (Mono::now(), cpu::read(system)?);
            let output = pgbench::run(&program, primary, &[&common[..], &[script]].concat()).await?;
            let (used, elapsed) = (cpu::since(system, &before)?, Mono::now().since(started));
            samples.add(label, "transactions/s", number_after(&output, "tps = ")?);
            let transactions = number_after(&output, "number of transactions actually processed: ")?;
            let servers: Duration = used.iter().map(|node| node.server).sum();
            samples.add(
                &format!("{label}: servers' processor per transaction"),
                "µs",
                servers.as_secs_f64() * 1e6 / transactions,
            );
            let agents: Duration = used.iter().map(|node| node.agent).sum();
            samples.add(
                &format!("{label}: all agents' processor"),
                "% of a core",
                100.0 * agents.div_duration_f64(elapsed),
            );
        }
    }
    Ok(())
}

/// Returns the number that follows `prefix` at the start of a line of pgbench's report.
fn number_after(output: &str, prefix: &str) -> Result<f64> {
    let rest = output.lines().find_map(|line| line.strip_prefix(prefix));
    rest.and_then(|rest| rest.split(' ').next()?.parse().ok())
        .with_context(|| format!("could not find \"{prefix}\" in the output of pgbench: {output}"))
}
