//! Measures what an idle cluster costs: memory, CPU time and server log. The "store" is a separate consensus service,
//! such as Patroni's etcd. Its figures are those of one member.

use std::fs;
use std::time::Duration;

use anyhow::Result;
use lab::Mono;
use lab::processes::Footprint;

use crate::cpu::{self, NodeCpu};
use crate::sample::{Samples, median};
use crate::system::System;

pub const SERVER_CPU: &str = "server processor, idle";
const MIB: f64 = 1024.0 * 1024.0;
const DAY: Duration = Duration::from_secs(86_400);
/// The wait before the measurement, which keeps the work that follows a bootstrap or a reload out of it.
const WARMUP: Duration = Duration::from_secs(5);

/// Measures the cluster for `duration`, with connection logging on.
///
/// # Errors
///
/// Fails if an agent exits during the measurement.
pub async fn measure<S: System>(system: &S, duration: Duration, samples: &mut Samples) -> Result<()> {
    set_connection_logging(system, "on").await?;
    tokio::time::sleep(WARMUP).await;
    let measured = measure_idle(system, duration, samples).await;
    set_connection_logging(system, "off").await?;
    measured
}

async fn set_connection_logging<S: System>(system: &S, value: &str) -> Result<()> {
    system.set_parameter("log_connections", value).await?;
    system.set_parameter("log_disconnections", value).await
}

async fn measure_idle<S: System>(system: &S, duration: Duration, samples: &mut Samples) -> Result<()> {
    let nodes = 0..system.servers().len();
    let agents: Vec<Vec<i32>> = nodes.clone().map(|node| system.agent_pids(node)).collect();
    let store = system.store_pids();
    let logs_before: Vec<usize> = nodes.map(|node| server_log_bytes(system, node)).collect();
    let store_cpu =
        || -> Result<Vec<Duration>> { store.iter().map(|pid| cpu::of_processes(&[*pid])).collect() };
    let (started, cpu_before, store_before) = (Mono::now(), cpu::read(system)?, store_cpu()?);
    tokio::time::sleep(duration).await;
    let (used, store_after) = (cpu::since(system, &cpu_before)?, store_cpu()?);
    let elapsed = Mono::now().since(started);
    let percent = |time: Duration| 100.0 * time.div_duration_f64(elapsed);
    let percents =
        |part: fn(&NodeCpu) -> Duration| -> Vec<f64> { used.iter().map(part).map(percent).collect() };
    let members = store_after.iter().zip(store_before);
    let store_percents: Vec<f64> = members.map(|(after, before)| percent(*after - before)).collect();

    if agents.iter().any(|pids| !pids.is_empty()) {
        let per_node: Result<Vec<(f64, f64)>> = agents.iter().map(|pids| memory(pids)).collect();
        let (resident, proportional): (Vec<f64>, Vec<f64>) = per_node?.into_iter().unzip();
        samples.add("agent memory, resident", "MiB", median(&resident));
        samples.add("agent memory, proportional", "MiB", median(&proportional));
        let agent_cpu = percents(|node| node.agent);
        samples.add("agent processor, idle", "% of a core", mean(&agent_cpu));
        let together = mean(&agent_cpu) + store_percents.iter().sum::<f64>() / agents.len() as f64;
        samples.add("agent and store processor, idle", "% of a core", together);
        let busiest = agent_cpu.into_iter().fold(0.0, f64::max);
        samples.add("agent processor, idle, busiest node", "% of a core", busiest);
    }
    samples.add(SERVER_CPU, "% of a core", mean(&percents(|node| node.server)));
    let logged = logs_before.iter().enumerate();
    let logged = logged.map(|(node, before)| server_log_bytes(system, node).saturating_sub(*before));
    let per_day = logged.max().unwrap_or(0) as f64 * DAY.div_duration_f64(elapsed);
    samples.add(
        "server log, idle, with connection logging",
        "MB a day",
        per_day / 1e6,
    );
    if !store.is_empty() {
        let (resident, proportional) = memory(&store)?;
        samples.add("store memory, resident", "MiB", resident / store.len() as f64);
        samples.add(
            "store memory, proportional",
            "MiB",
            proportional / store.len() as f64,
        );
        samples.add("store processor, idle", "% of a core", mean(&store_percents));
    }
    Ok(())
}

/// The leader and the primary do more than the other nodes, which a median would hide.
fn mean(values: &[f64]) -> f64 {
    values.iter().sum::<f64>() / values.len() as f64
}

/// Returns the resident (RSS) and proportional (PSS) memory of the processes, in MiB.
fn memory(pids: &[i32]) -> Result<(f64, f64)> {
    let footprints: Result<Vec<Footprint>> = pids.iter().map(|pid| Footprint::read(*pid)).collect();
    let footprints = footprints?;
    let sum = |field: fn(&Footprint) -> u64| footprints.iter().map(|f| field(f) as f64).sum::<f64>() / MIB;
    Ok((sum(|f| f.rss_bytes), sum(|f| f.pss_bytes)))
}

/// Returns the size of the server's messages. Patroni logs to the same file, but only PostgreSQL puts two spaces after
/// the severity.
fn server_log_bytes<S: System>(system: &S, node: usize) -> usize {
    let size = |text: String| -> usize {
        let lines = text.split_inclusive('\n');
        lines.filter(|line| line.contains(":  ")).map(str::len).sum()
    };
    let files = system.server_logs(node).into_iter();
    files
        .filter_map(|file| fs::read_to_string(file).ok())
        .map(size)
        .sum()
}
