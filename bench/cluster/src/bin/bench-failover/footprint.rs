//! Measures the memory and CPU usage of idle agents for the failover benchmark. The "store" is a separate consensus
//! service, such as Patroni's etcd.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::Result;
use lab::Mono;
use lab::processes::Footprint;

use crate::sample::{Samples, median};
use crate::system::System;

/// The length of the idle period to measure. It covers two of Patroni's 10 s loops, and makes the kernel's 10 ms
/// accounting granularity negligible.
const IDLE: Duration = Duration::from_secs(25);
const MIB: f64 = 1024.0 * 1024.0;

/// Measures memory and CPU time over [`IDLE`].
///
/// # Errors
///
/// Fails if an agent exits during the measurement.
pub async fn measure<S: System>(system: &S, samples: &mut Samples) -> Result<()> {
    let nodes = system.health().len();
    let agents: Vec<Vec<i32>> = (0..nodes).map(|node| system.agent_pids(node)).collect();
    let store = system.store_pids();
    let cpu = |pids: &[i32]| -> Result<BTreeMap<i32, u64>> {
        pids.iter()
            .map(|pid| Ok((*pid, Footprint::read(*pid)?.cpu_ms)))
            .collect()
    };
    let all_pids: Vec<i32> = agents.iter().flatten().chain(&store).copied().collect();
    let (started, before) = (Mono::now(), cpu(&all_pids)?);
    tokio::time::sleep(IDLE).await;
    let (after, elapsed) = (cpu(&all_pids)?, Mono::now().since(started).as_secs_f64() * 1000.0);
    // Returns the CPU usage of the processes, in percent of one core.
    let cpu_percent = |pids: &[i32]| -> f64 {
        let ms = pids
            .iter()
            .map(|pid| after[pid].saturating_sub(before[pid]) as f64);
        100.0 * ms.sum::<f64>() / elapsed
    };
    // Returns their resident (RSS) and proportional (PSS) memory, in MiB.
    let memory = |pids: &[i32]| -> Result<(f64, f64)> {
        let footprints: Result<Vec<Footprint>> = pids.iter().map(|pid| Footprint::read(*pid)).collect();
        let footprints = footprints?;
        let sum =
            |field: fn(&Footprint) -> u64| footprints.iter().map(|f| field(f) as f64).sum::<f64>() / MIB;
        Ok((sum(|f| f.rss_bytes), sum(|f| f.pss_bytes)))
    };
    let per_node: Result<Vec<(f64, f64)>> = agents.iter().map(|pids| memory(pids)).collect();
    let per_node = per_node?;
    let median_of = |values: Vec<f64>| median(&values);
    samples.add(
        "agent memory, resident",
        "MiB",
        median_of(per_node.iter().map(|m| m.0).collect()),
    );
    samples.add(
        "agent memory, proportional",
        "MiB",
        median_of(per_node.iter().map(|m| m.1).collect()),
    );
    samples.add(
        "agent processor, idle",
        "% of a core",
        median_of(agents.iter().map(|pids| cpu_percent(pids)).collect()),
    );
    if !store.is_empty() {
        let (resident, proportional) = memory(&store)?;
        samples.add("store memory, resident", "MiB", resident);
        samples.add("store memory, proportional", "MiB", proportional);
        samples.add("store processor, idle", "% of a core", cpu_percent(&store));
    }
    Ok(())
}
