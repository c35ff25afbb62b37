//! `make demo`: starts a three-node cluster, cuts the primary's power under load, restarts that node, and performs a
//! switchover. It then drops the clients' table and restores it to a time. Prints each step, and writes the results to
//! `target/demo/summary.json`.

#![allow(
    clippy::print_stdout,
    reason = "the demo reports its progress on standard output"
)]

mod keep;
mod output;

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use clap::Parser;
use lab::{
    Backend, Cluster, DEADLINE, Haproxy, History, Lab, Mono, Target, Verdict, Writer, WriterOptions, sql,
    verify,
};
use output::{ms, print_detail, print_quoted, print_step, seconds};
use serde::Serialize;

/// Each phase waits for this many acknowledged writes, to show that writes flow.
const WRITES_PER_PHASE: u64 = 500;

/// Demonstrate a failover, a switchover and a restore of a local cluster.
#[derive(Parser)]
struct Args {
    /// Leave the cluster running, and print the commands to inspect and stop it.
    #[arg(long)]
    keep: bool,
    /// Directory for summary.json and, with --keep, the stop script.
    #[arg(long, default_value = "target/demo")]
    out: PathBuf,
}

/// The contents of `summary.json`. A gap is the longest time in which no client received an acknowledgment.
#[derive(Serialize)]
struct Summary {
    failover_gap_ms: u64,
    switchover_gap_ms: u64,
    acked_rows: u64,
    lost_rows: u64,
    restored_rows: u64,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    // Ctrl-C drops the demo's future, which cleans up as after a failure.
    let result = tokio::select! {
        result = run_demo(&args) => result,
        why = lab::interrupted() => Err(why),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("demo: {e:#}");
            if args.keep {
                eprintln!(
                    "demo: to stop the remaining processes, run {}",
                    args.out.join("stop").display()
                );
            }
            ExitCode::FAILURE
        }
    }
}

async fn run_demo(args: &Args) -> Result<()> {
    fs::create_dir_all(&args.out)
        .with_context(|| format!("could not create directory \"{}\"", args.out.display()))?;
    let stop_script = args.out.join("stop");
    keep::stop_previous_demo(&stop_script)?;
    // Rewritten whenever the processes change, so that a demo that fails midway can be stopped too.
    let update_stop_script = |cluster: &Cluster, haproxy: Option<&Haproxy>| match args.keep {
        true => keep::write_stop_script(&stop_script, cluster, haproxy),
        false => Ok(()),
    };
    // A persistent lab leaves its processes and files behind when this program exits.
    let lab = if args.keep {
        Lab::persistent()?
    } else {
        Lab::new()?
    };

    print_step("Starting three agents with empty data directories.");
    let started = Instant::now();
    let repository = lab.dir().join("repository");
    fs::create_dir(&repository).context("could not create the backup repository")?;
    let builder = Cluster::builder(&lab, "demo").timing("default");
    let mut cluster = builder.repository(&repository).build()?;
    cluster.start().await?;
    update_stop_script(&cluster, None)?;
    let primary = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    let address = cluster.node(&primary).pg_address()?;
    print_detail(&format!(
        "{primary} is the primary, and both standbys are in sync: {}",
        seconds(started.elapsed())
    ));

    print_step("Taking a backup: pgctl backup create");
    print_quoted(&cluster.pgctl_ok(&["backup", "create"]).await?);

    let backends: Result<Vec<Backend>> = cluster.data_nodes().map(backend).collect();
    let haproxy = Haproxy::start(&lab, &backends?).await?;
    update_stop_script(&cluster, Some(&haproxy))?;
    Writer::prepare(address).await?;
    let writer = Writer::start(Target::One(haproxy.read_write), WriterOptions::default());
    writer.wait_for_acks(WRITES_PER_PHASE, DEADLINE).await?;
    print_step("Four clients insert rows through HAProxy, one row per transaction.");

    let failover = cut_power(&mut cluster, &primary, &writer).await?;
    print_step(&format!("Restarting {primary}."));
    let restarted = Instant::now();
    cluster.node_mut(&primary).start().await?;
    update_stop_script(&cluster, Some(&haproxy))?;
    let successor = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    print_detail(&format!(
        "{primary} is a standby of {successor} and is in sync: {}",
        seconds(restarted.elapsed())
    ));
    let switchover = switch_over(&cluster, &primary, &writer).await?;

    let history = writer.stop().await;
    let verdict = verify(address, &history).await?;
    let restored_rows = drop_and_restore(&cluster, &primary).await?;
    print_step("Cluster status:");
    for command in ["list", "history", "explain"] {
        print_detail(&format!("$ pgctl {command}"));
        print_quoted(&cluster.pgctl_ok(&[command]).await?);
    }

    // Save the results before failing on any violation.
    let summary = Summary {
        failover_gap_ms: failover.longest_gap(&history).as_millis() as u64,
        switchover_gap_ms: switchover.longest_gap(&history).as_millis() as u64,
        acked_rows: history.acked(),
        lost_rows: verdict.lost.len() as u64,
        restored_rows,
    };
    report(&summary, &history, &verdict);
    let file = args.out.join("summary.json");
    fs::write(&file, serde_json::to_string_pretty(&summary)? + "\n")
        .with_context(|| format!("could not write file \"{}\"", file.display()))?;
    print_detail(&format!("results saved in {}", file.display()));
    if args.keep {
        keep::print_inspection_help(&cluster, &haproxy, &stop_script);
    }
    ensure_no_violation(&history, &verdict)
}

/// A change of primary, from its cause to the first commit after it.
struct Interruption {
    began: Mono,
    ended: Mono,
}

impl Interruption {
    fn longest_gap(&self, history: &History) -> Duration {
        history.longest_gap_between(self.began, self.ended).length()
    }
}

async fn cut_power(cluster: &mut Cluster, primary: &str, writer: &Writer) -> Result<Interruption> {
    print_step(&format!(
        "Simulating a power failure on {primary}: killing its agent and server."
    ));
    let began = cluster.node_mut(primary).power_off()?;
    // Wait for a write that is sent from now on, because the old primary may have acknowledged those in flight.
    let ended = writer.wait_for_ack_after(Mono::now(), DEADLINE).await?.acked;
    let successor = cluster.wait_for_primary(DEADLINE).await?;
    print_detail(&format!(
        "{successor} is the primary; the first commit was acknowledged after {}",
        ms(ended.since(began))
    ));
    writer.wait_for_acks(WRITES_PER_PHASE, DEADLINE).await?;
    Ok(Interruption { began, ended })
}

async fn switch_over(cluster: &Cluster, target: &str, writer: &Writer) -> Result<Interruption> {
    print_step(&format!("Switching over: pgctl switchover --to {target}"));
    let began = Mono::now();
    let output = cluster.pgctl_ok(&["switchover", "--to", target, "--yes"]).await?;
    let ended = writer.wait_for_ack_after(Mono::now(), DEADLINE).await?.acked;
    print_quoted(&output);
    writer.wait_for_acks(WRITES_PER_PHASE, DEADLINE).await?;
    let primary = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    ensure!(
        primary == target,
        "{primary} is primary after the switchover, not {target}"
    );
    Ok(Interruption { began, ended })
}

/// Drops the clients' table, restores it as it was just before, and compares its rows. Returns their number.
async fn drop_and_restore(cluster: &Cluster, primary: &str) -> Result<u64> {
    let (address, table) = (cluster.node(primary).pg_address()?, Writer::TABLE);
    let all_rows = format!("SELECT client, seq FROM {table} ORDER BY client, seq");
    let before = sql::query(address, &all_rows).await?;
    let time = sql::value(address, "SELECT clock_timestamp()").await?;
    print_step(&format!("Making a mistake: DROP TABLE {table}"));
    sql::query(address, &format!("DROP TABLE {table}")).await?;

    let name = format!("postgres.{table}");
    print_step(&format!(
        "Undoing it: pgctl restore --table {name} --to-time '{time}'"
    ));
    print_detail("The backup has no such table. All rows come from WAL that spans both changes of primary.");
    let (config, scratch) = (
        cluster.config_path(primary),
        cluster.lab().dir().display().to_string(),
    );
    let source = ["restore", "--config", &config, "--scratch", &scratch];
    let selection = ["--table", &name, "--to-time", &time];
    let destination = ["--connection", &connection_string(address)];
    print_quoted(
        &cluster
            .pgctl_ok(&[&source[..], &selection, &destination].concat())
            .await?,
    );

    let after = sql::query(address, &all_rows).await?;
    ensure!(
        after == before,
        "the {} restored rows differ from the {} rows before the drop",
        after.len(),
        before.len()
    );
    print_detail(&format!(
        "all {} rows are the same as before the drop",
        after.len()
    ));
    Ok(after.len() as u64)
}

fn connection_string(server: SocketAddr) -> String {
    format!(
        "host={} port={} user=postgres dbname=postgres",
        server.ip(),
        server.port()
    )
}

fn ensure_no_violation(history: &History, verdict: &Verdict) -> Result<()> {
    if !verdict.is_clean() {
        bail!(
            "verification found {} lost, {} duplicated and {} unexpected rows",
            verdict.lost.len(),
            verdict.duplicates.len(),
            verdict.never_sent.len()
        );
    }
    if let Some((newer, late)) = history.two_writers() {
        bail!(
            "two primaries accepted writes concurrently: {} acknowledged a commit on timeline {} \
             after {} did on timeline {}",
            late.server,
            late.timeline,
            newer.server,
            newer.timeline
        );
    }
    Ok(())
}

/// Describes a node as an HAProxy backend.
fn backend(node: &lab::Node) -> Result<Backend> {
    Ok(Backend {
        name: node.name().to_owned(),
        postgres: node.pg_address()?,
        http: node.http_address(),
    })
}

fn report(summary: &Summary, history: &History, verdict: &Verdict) {
    print_step("Client results:");
    print_detail(&format!(
        "failover write downtime:   {} ms",
        summary.failover_gap_ms
    ));
    print_detail(&format!(
        "switchover write downtime: {} ms",
        summary.switchover_gap_ms
    ));
    print_detail(&format!("acknowledged rows: {}", history.acked()));
    print_detail(&format!("lost rows:         {}", verdict.lost.len()));
    print_detail(&format!("restored rows:     {}", summary.restored_rows));
    print_detail(&format!(
        "writes with unknown outcome: {} (committed: {})",
        history.unknown.len(),
        verdict.unknown_present
    ));
}
