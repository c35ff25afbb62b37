//! Measures the write downtime of a major upgrade's cutover and rollback, and compares it with the downtime of
//! `pg_upgrade` and of a script.
//!
//! pgctl upgrades by building a new cluster that follows the old one through logical replication. A cutover switches
//! the clients to the new cluster, and a rollback switches them back. In the results, `pause` is the downtime that
//! pgctl reports, and `gap` is the downtime that the clients observed.

#![allow(
    clippy::print_stdout,
    reason = "the figures on standard output are what this program is for"
)]

mod offline;
mod script;
mod server;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use lab::{
    Cluster, DEADLINE, History, Lab, Mono, ProxyChain, Target, Trace, Writer, WriterOptions, binaries, sql,
    verify, wait_until,
};
use serde_json::{Value, json};

/// Measures the write downtime of upgrade cutovers under load.
#[derive(Parser)]
struct Args {
    /// Number of switches between the old and the new cluster, alternating cutover and rollback.
    #[arg(long, default_value_t = 30)]
    cutovers: usize,
    /// Number of writing clients.
    #[arg(long, default_value_t = 4)]
    clients: u32,
    /// Connect the clients through PgBouncer and HAProxy.
    #[arg(long)]
    pooled: bool,
    /// Number of rows in an additional table that the upgrade must copy.
    #[arg(long, default_value_t = 300_000)]
    rows: u64,
    /// Additional sequences, of which every second one has been used.
    #[arg(long, default_value_t = 0)]
    sequences: u32,
    /// Additional tables, each with a primary key and one row.
    #[arg(long, default_value_t = 0)]
    tables: u32,
    /// Starts the upgrade with `--copy-files`.
    #[arg(long)]
    copy_files: bool,
    /// Also measure the agents in this directory, such as those of a release.
    #[arg(long)]
    baseline: Option<PathBuf>,
    /// File to write the results to.
    #[arg(long, default_value = "bench/results/upgrade.json")]
    results: PathBuf,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let result = tokio::select! {
        result = measure(&args) => result,
        why = lab::interrupted() => Err(why),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("bench-upgrade: {e:?}");
            ExitCode::FAILURE
        }
    }
}

/// Returns the SQL that creates the same data for both upgrade methods.
fn test_data_sql(rows: u64) -> String {
    format!(
        "CREATE TABLE goods (id bigint PRIMARY KEY, note text NOT NULL); \
         INSERT INTO goods SELECT n, md5(n::text) FROM generate_series(1, {rows}) n; \
         CREATE SEQUENCE numbers; SELECT nextval('numbers')"
    )
}

/// Runs the whole benchmark, from the oldest to the newest installed PostgreSQL version, and writes the results.
async fn measure(args: &Args) -> Result<()> {
    let pressure = lab::CpuPressure::start();
    // Measure `pg_upgrade` first, as the baseline.
    let dirs = binaries::postgres_bin_dirs()?;
    let (old_bin_dir, new_bin_dir) = (
        dirs[0].clone(),
        dirs.last()
            .context("no PostgreSQL installation was found")?
            .clone(),
    );
    let (old_version, new_version) = (
        binaries::major_version(&old_bin_dir),
        binaries::major_version(&new_bin_dir),
    );
    ensure!(old_version != new_version, "an upgrade needs two versions");
    let bin_dirs = [old_bin_dir.as_path(), &new_bin_dir];
    let pg_upgrade_time = offline::pg_upgrade_downtime(bin_dirs, &test_data_sql(args.rows)).await?;
    eprintln!("pg_upgrade --link, stop to start: {pg_upgrade_time:?}");
    let script_gaps = Box::pin(script::measure(bin_dirs, args.clients, args.cutovers)).await?;
    eprintln!("script: {script_gaps:?} ms");
    let mut results = Box::pin(measure_cutovers(args, bin_dirs, None)).await?;
    if let Some(agents) = &args.baseline {
        let agents = agents.canonicalize()?;
        results["baseline"] = Box::pin(measure_cutovers(args, bin_dirs, Some(&agents))).await?;
    }
    results["pg_upgrade_link_ms"] = u64::try_from(pg_upgrade_time.as_millis())?.into();
    results["script_gap_p50_ms"] = json!(percentile(&script_gaps, 50));
    results["cpu_pressure_percent"] = json!(pressure);
    let text = serde_json::to_string_pretty(&results)?;
    if let Some(dir) = args.results.parent() {
        std::fs::create_dir_all(dir)?;
    }
    std::fs::write(&args.results, format!("{text}\n"))?;
    println!("{text}");
    Ok(())
}

/// Upgrades a cluster, and switches its clients back and forth. `agents` replaces the binaries under test.
async fn measure_cutovers(
    args: &Args,
    [old_bin_dir, new_bin_dir]: [&Path; 2],
    agents: Option<&Path>,
) -> Result<Value> {
    let [old_version, new_version] = [old_bin_dir, new_bin_dir].map(binaries::major_version);
    // Start the old cluster and load the test data. The lock limit grows with the number of tables.
    let lab = Lab::with_hosts()?;
    let mut cluster = Cluster::builder(&lab, "bench")
        .timing("default")
        .postgres(old_bin_dir)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .parameter("max_locks_per_transaction", &(64 + args.tables / 25).to_string())
        .build()?;
    for name in cluster.names() {
        cluster.node_mut(&name).pgctl_bin_dir = agents.map(Path::to_owned);
    }
    let pooler_host = args.pooled.then(|| lab.host("pooler")).transpose()?;
    if let Some(pooler_host) = &pooler_host {
        ProxyChain::configure_agents(&mut cluster, pooler_host)?;
    }
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(4 * DEADLINE).await?;
    let old_primary = cluster.node(&primary).pg_address()?;
    Writer::prepare(old_primary).await?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    sql::query(old_primary, &test_data_sql(args.rows)).await?;
    // Create the additional sequences and tables in batches, so that no transaction needs too many locks.
    let sequences = format!(
        "DO $$ BEGIN FOR n IN 1..{} LOOP EXECUTE 'CREATE SEQUENCE s' || n; \
         IF n % 2 = 0 THEN PERFORM nextval('s' || n); END IF; IF n % 500 = 0 THEN COMMIT; END IF; END LOOP; END $$",
        args.sequences
    );
    sql::query(old_primary, &sequences).await?;
    for first_table in (1..=args.tables).step_by(250) {
        let tables = format!(
            "DO $$ BEGIN FOR n IN {first_table}..{} LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY); \
             INSERT INTO t%1$s VALUES (1)', n); END LOOP; END $$",
            args.tables.min(first_table + 249)
        );
        sql::query(old_primary, &tables).await?;
    }
    // Start the upgrade and wait until the new cluster has copied the data.
    let (bin_dir, version) = (new_bin_dir.display().to_string(), new_version.to_string());
    let mut start_arguments = vec![
        "upgrade",
        "start",
        "--yes",
        "--to",
        &version,
        "--bin-dir",
        &bin_dir,
    ];
    start_arguments.extend(args.copy_files.then_some("--copy-files"));
    let started = Instant::now();
    cluster.pgctl_ok(&start_arguments).await?;
    // `DEADLINE` is the lab's timeout for an ordinary wait. Allow the copy far more, and extra time for each table.
    let copy_timeout = 20 * DEADLINE + Duration::from_millis(200) * args.tables;
    wait_until(
        "the new cluster replicates from the old one",
        copy_timeout,
        || async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let upgrade = upgrade_status(&cluster).await?;
            ensure!(upgrade["phase"] == "following", "{upgrade}");
            Ok(())
        },
    )
    .await?;
    let sync_time = started.elapsed();
    eprintln!("built and copied within {sync_time:?}");

    // Start the clients. Each server of the new cluster listens one port above the old server on the same host.
    let old_servers = cluster.pg_addresses();
    let new_servers = old_servers
        .iter()
        .map(|server| SocketAddr::new(server.ip(), server.port() + 1));
    let all_servers: Vec<SocketAddr> = old_servers.iter().copied().chain(new_servers).collect();
    let proxies = match pooler_host {
        Some(pooler_host) => Some(ProxyChain::start(&lab, &cluster, pooler_host).await?),
        None => None,
    };
    let options = WriterOptions {
        clients: args.clients,
        // A pooler's clients wait instead of searching for another server.
        statement: if args.pooled {
            DEADLINE
        } else {
            WriterOptions::default().statement
        },
        ..WriterOptions::default()
    };
    let target = match &proxies {
        Some(proxies) => Target::One(proxies.pooler.address),
        None => Target::Hosts(old_servers.clone()),
    };
    let writer = Writer::start(target, options);
    writer.wait_for_acks(100, DEADLINE).await?;
    // Switch back and forth under load.
    let (mut pauses, mut cutover_windows) = (Vec::new(), Vec::new());
    for number in 0..args.cutovers {
        let action = if number % 2 == 0 { "cutover" } else { "rollback" };
        let switch_started = Mono::now();
        let output = cluster
            .pgctl_ok(&["upgrade", action, "--yes", "-o", "json"])
            .await?;
        let output: Value = serde_json::from_str(&output)?;
        let pause = output["pause_ms"]
            .as_u64()
            .context("the output has no pause_ms")?;
        writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
        cutover_windows.push((switch_started, Mono::now()));
        eprintln!("{action}: {pause} ms");
        pauses.push(pause);
        match agents {
            Some(_) => tokio::time::sleep(Duration::from_millis(1_400)).await,
            None => eprint!(
                "{}",
                Trace::wait_for(&cluster, switch_started, "admit clients").await?
            ),
        }
    }
    let history = writer.stop().await;
    // Find the final primary, and check that it has every acknowledged row exactly once.
    // The cluster that does not serve clients rejects the connection, so only the serving primary answers `f`.
    let mut final_primary = None;
    for server in &all_servers {
        if sql::value(*server, "SELECT pg_is_in_recovery()")
            .await
            .is_ok_and(|standby| standby == "f")
        {
            final_primary = Some(*server);
        }
    }
    let verdict = verify(
        final_primary.context("neither the old nor the new cluster has a primary")?,
        &history,
    )
    .await?;
    // Each entry of `history.failures` starts with how often that error occurred.
    let gaps = gaps(&history, &cutover_windows);
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "rows were lost or duplicated: {verdict:?}"
    );
    Ok(json!({
        "from": old_version,
        "to": new_version,
        "clients": args.clients,
        "pooled": args.pooled,
        "rows": args.rows,
        "sequences": args.sequences,
        "tables": args.tables,
        "copy_files": args.copy_files,
        "following_after_s": sync_time.as_secs(),
        "cutovers": args.cutovers,
        "pause_p50_ms": percentile(&pauses, 50),
        "pause_p99_ms": percentile(&pauses, 99),
        "gap_p50_ms": percentile(&gaps, 50),
        "gap_p99_ms": percentile(&gaps, 99),
        "lost": verdict.lost.len(),
        "duplicated": verdict.duplicates.len(),
        "acknowledged": history.acked(),
        "errors": history.failures.values().map(|(times, _)| times).sum::<u64>(),
    }))
}

async fn upgrade_status(cluster: &Cluster) -> Result<Value> {
    let output = cluster.pgctl_ok(&["upgrade", "status", "-o", "json"]).await?;
    let output: Value = serde_json::from_str(&output)?;
    Ok(output["upgrade"].clone())
}

/// Returns the longest time without an acknowledged row around each cutover, in milliseconds.
fn gaps(history: &History, cutover_windows: &[(Mono, Mono)]) -> Vec<u64> {
    let gaps = cutover_windows
        .iter()
        .map(|(from, to)| history.longest_gap_between(*from, *to));
    gaps.map(|gap| u64::try_from(gap.length().as_millis()).unwrap_or(u64::MAX))
        .collect()
}

/// Returns the nearest-rank percentile.
fn percentile(values: &[u64], percent: usize) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    let at = (sorted.len() * percent).div_ceil(100).saturating_sub(1);
    sorted.get(at).copied()
}
