//! Runs a cluster with scheduled jobs, a subscriber and regular switchovers, and checks that its use of memory,
//! descriptors, threads and disk space stays flat. Manual backups and verifications fill the time between the jobs, so
//! that a small leak in an operation shows in an agent's live heap. `PGCTL_SOAK_MINUTES` sets the duration, which is 60
//! by default.

use crate::archive::create_repository_dir;
use crate::cli_helpers::json;
use crate::fixture::{RECOVERY_TIMEOUT, check_history, start_in_sync, stop_writer, wait_for_value};
use crate::logical_slot_consumers::wait_for_copies;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Target, Writer, WriterOptions, sql};
use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

/// A multiple of 9, so that each node is the primary equally often in each third of the run.
const SWITCHOVERS: u32 = 18;
/// The node whose live heap is judged. Each node has each role equally often.
const HEAP_NODE: &str = "n1";
/// How much that heap may grow for each round of manual operations. The Raft log and the bounded histories of events
/// and requests take most of that while they fill.
const HEAP_BYTES_PER_ROUND: u64 = 8 << 10;
const ROWS: &str = "SELECT md5(string_agg(c::text, ',' ORDER BY id)) FROM counters c";
/// Each quantity is a sum over the nodes. It may rise by a tenth, plus this much.
const TOLERANCES: [(&str, u64); 6] = [
    ("memory_bytes", 4 << 20),
    ("descriptors", 0),
    ("threads", 0),
    ("state_bytes", 1 << 20),
    ("wal_bytes", 48 << 20),
    ("repository_bytes", 8 << 20),
];

/// Returns the medians of the second and the last third. In the first, caches and the retention window fill.
fn medians(samples: &[u64]) -> Option<[u64; 2]> {
    let mut thirds = samples.rchunks((samples.len() / 3).max(1)).map(|third| {
        let mut sorted = third.to_vec();
        sorted.sort_unstable();
        sorted[sorted.len() / 2]
    });
    let last = thirds.next()?;
    Some([thirds.next()?, last])
}

fn is_flat([before, after]: [u64; 2], tolerance: u64) -> bool {
    after <= before + before / 10 + tolerance
}

/// Returns the growth for each sample between the minimums of the second and the last third. A running job only adds.
fn growth_per_sample(samples: &[u64]) -> Option<u64> {
    let third = (samples.len() / 3).max(1);
    let mut minimums = samples.rchunks(third).filter_map(|it| it.iter().min());
    let (last, second) = (minimums.next()?, minimums.next()?);
    Some(last.saturating_sub(*second) / third as u64)
}

async fn heap_bytes(cluster: &Cluster) -> Result<u64> {
    let page = cluster.node(HEAP_NODE).http("/metrics").await?.body;
    let value = page
        .lines()
        .find_map(|line| line.strip_prefix("pgctl_agent_heap_bytes "));
    Ok(value.context("no heap size")?.parse()?)
}

/// Takes a backup unless a scheduled one is running, and verifies a sample.
async fn run_operations(cluster: &Cluster) -> Result<()> {
    let output = cluster.pgctl(&["backup", "create", "-o", "json"]).await?;
    ensure!(
        output.status.success() || format!("{output:?}").contains("backup-under-way"),
        "{output:?}"
    );
    let config = cluster.config_path("n1");
    for command in ["backup expire --yes", "backup verify --share 5%"] {
        let arguments = Vec::from_iter(command.split(' ').chain(["--config", &config]));
        cluster.pgctl_ok(&arguments).await?;
    }
    cluster.pgctl_ok(&["status"]).await.map(drop)
}

/// Files that are deleted meanwhile count as empty.
fn disk_bytes(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.symlink_metadata().map_or(0, |file| file.len()),
    }
}

/// Measures the quantities, in the order of `TOLERANCES`.
fn sample(cluster: &Cluster, repository: &Path) -> Result<[u64; 6]> {
    let (mut memory, mut descriptors, mut threads, mut state, mut wal) = (0, 0, 0, 0, 0);
    for node in cluster.nodes() {
        for pid in [node.agent_pid(), node.guard_pid()] {
            let pid = pid.with_context(|| format!("the agent or guard of {} has ended", node.name()))?;
            let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
            let field = |name: &str| {
                let value = status.lines().find_map(|line| line.strip_prefix(name))?;
                value.split_whitespace().next()?.parse::<u64>().ok()
            };
            memory += field("RssAnon:").context("no RssAnon")? << 10;
            threads += field("Threads:").context("no Threads")?;
            descriptors += std::fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
        }
        state += disk_bytes(&node.config.node.state_dir);
        wal += disk_bytes(&node.data_dir()?.join("pg_wal"));
    }
    Ok([memory, descriptors, threads, state, wal, disk_bytes(repository)])
}

fn build_cluster(lab: &Lab, repository: &Path) -> Result<Cluster> {
    let builder = Cluster::builder(lab, "soak").repository(repository);
    let mut cluster = builder
        .parameter("wal_level", "logical")
        .parameter("max_wal_size", "128MB")
        .build()?;
    // glibc counts the freed blocks in each thread's cache as allocated. The other nodes keep the default.
    let without_cache = (
        "GLIBC_TUNABLES".to_owned(),
        "glibc.malloc.tcache_count=0".to_owned(),
    );
    cluster.node_mut(HEAP_NODE).agent_env.push(without_cache);
    let retention: toml::Table = toml::from_str("last = 2\ngrace = \"0s\"")?;
    for name in cluster.names() {
        let repositories = cluster.node_mut(&name).config.archive.get_mut("repositories");
        let entry = repositories.and_then(|list| list.get_mut(0)?.as_table_mut());
        entry
            .context("no repository")?
            .insert("retention".to_owned(), retention.clone().into());
    }
    Ok(cluster)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "run by make qualify"]
async fn resources_stay_flat() -> Result<()> {
    let minutes: u64 = std::env::var("PGCTL_SOAK_MINUTES").map_or(Ok(60), |text| text.parse())?;
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = build_cluster(&lab, &repository)?;
    let mut consumer = Cluster::builder(&lab, "consumer").data_nodes(1).build()?;
    let (_, mut primary) = start_in_sync(&mut cluster).await?;
    let (_, subscriber) = start_in_sync(&mut consumer).await?;

    // The updates write most of the WAL, and do not make the database grow.
    for server in [primary, subscriber] {
        sql::query(server, "CREATE TABLE counters (id int PRIMARY KEY, n int)").await?;
    }
    sql::query(primary, "INSERT INTO counters SELECT generate_series(1, 500), 0").await?;
    sql::query(primary, "CREATE PUBLICATION p FOR TABLE counters").await?;
    let hosts: Vec<String> = cluster.pg_addresses().iter().map(ToString::to_string).collect();
    let uri = format!(
        "postgresql://postgres@{}/postgres?target_session_attrs=read-write",
        hosts.join(",")
    );
    sql::query(
        subscriber,
        &format!("CREATE SUBSCRIPTION s CONNECTION '{uri}' PUBLICATION p"),
    )
    .await?;
    Writer::prepare(primary).await?;
    let options = WriterOptions {
        clients: 2,
        pace: Duration::from_millis(200),
        ..WriterOptions::default()
    };
    let writer = Writer::start(Target::Hosts(cluster.pg_addresses()), options);
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let jobs = [("backup", 1), ("expire", 1), ("verify", 2), ("drill", 3)];
    for (job, every) in jobs {
        cluster
            .pgctl_ok(&["config", "set", &format!("{job}_schedule=every {every}min")])
            .await?;
    }

    let pressure = lab::CpuPressure::start();
    let (started, mut samples, mut heap) = (Instant::now(), Vec::new(), Vec::new());
    for round in 1..=SWITCHOVERS {
        loop {
            sql::query(primary, "UPDATE counters SET n = n + 1").await?;
            run_operations(&cluster).await?;
            samples.push(sample(&cluster, &repository)?);
            heap.push(heap_bytes(&cluster).await?);
            if started.elapsed() >= Duration::from_secs(minutes * 60) * round / SWITCHOVERS {
                break;
            }
        }
        let (current, names) = (wait_for_copies(&cluster, &["s"]).await?, cluster.names());
        let mut successors = names.iter().cycle().skip_while(|name| **name != current);
        let next = successors.nth(1).context("no successor")?;
        cluster.pgctl_ok(&["switchover", "--yes", "--to", next]).await?;
        primary = cluster.node(next).pg_address()?;
    }

    let name = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    check_history(&cluster, &name, &stop_writer(writer).await?).await?;
    wait_for_value(subscriber, ROWS, &sql::value(primary, ROWS).await?).await?;
    let schedule = json(&cluster, &["backup", "schedule", "show"]).await?;
    for (job, _) in jobs {
        let mut records = schedule["records"].as_array().into_iter().flatten();
        ensure!(
            records.any(|it| it["kind"] == job && it["outcome"] == "done"),
            "no recent {job}: {schedule}"
        );
    }
    let (mut figures, mut growing) = (BTreeMap::new(), Vec::new());
    for (index, (name, tolerance)) in TOLERANCES.into_iter().enumerate() {
        let values: Vec<u64> = samples.iter().map(|sample| sample[index]).collect();
        let medians = medians(&values).context("too few samples")?;
        figures.insert(name, medians);
        growing.extend((!is_flat(medians, tolerance)).then_some(name));
    }
    let mut result = serde_json::to_value(figures)?;
    let heap_growth = growth_per_sample(&heap).context("too few samples")?;
    growing.extend((heap_growth > HEAP_BYTES_PER_ROUND).then_some("heap_bytes"));
    result["rounds"] = heap.len().into();
    result["heap_bytes_per_round"] = heap_growth.into();
    eprintln!(
        "live heap in KiB: {:?}",
        Vec::from_iter(heap.iter().map(|it| it >> 10))
    );
    result["cpu_pressure_percent"] = serde_json::to_value(pressure)?;
    eprintln!("soak of {minutes} minutes: {result}");
    ensure!(growing.is_empty(), "these keep growing: {growing:?}");
    Ok(())
}

#[test]
fn a_leak_is_found_but_a_warm_up_or_a_spike_is_none() {
    let judge = |value: fn(u64) -> u64| medians(&Vec::from_iter((0..90).map(value))).map(|it| is_flat(it, 0));
    assert_eq!(judge(|time| 100 + time), Some(false));
    assert_eq!(judge(|time| 100 + time.min(30)), Some(true));
    assert_eq!(judge(|time| if time > 85 { 1000 } else { 100 }), Some(true));
    assert_eq!(medians(&[1]), None);
    let growth = |value: fn(u64) -> u64| growth_per_sample(&Vec::from_iter((0..90).map(value)));
    assert_eq!(growth(|time| 5_000_000 + 9 * time + time % 2 * 100_000), Some(9));
    assert_eq!(growth(|time| 1000 * time.min(30)), Some(0));
}
