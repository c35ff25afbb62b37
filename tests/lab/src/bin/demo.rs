//! `make demo`: starts a three-node cluster, cuts the primary's power under load, restarts that node, and performs a
//! switchover. Prints each step and writes the results to `target/demo/summary.json`.

#![allow(
    clippy::print_stdout,
    reason = "the demo reports its progress on standard output"
)]

use std::fs;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use clap::Parser;
use lab::{
    Backend, Cluster, DEADLINE, Haproxy, History, Lab, Mono, Target, Verdict, Writer, WriterOptions, verify,
};
use serde::Serialize;

/// Demonstrate a failover and a switchover of a local cluster.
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
    stop_previous_demo(&stop_script)?;

    // Start the cluster. A persistent lab leaves its processes and files behind when this program exits.
    let started = Instant::now();
    let lab = if args.keep {
        Lab::persistent()?
    } else {
        Lab::new()?
    };
    let mut cluster = Cluster::builder(&lab, "demo").timing("default").build()?;
    print_step("Starting three agents with empty data directories.");
    cluster.start().await?;
    // Rewritten whenever the processes change, so that a demo that fails midway can be stopped too.
    let update_stop_script = |cluster: &Cluster, haproxy: Option<&Haproxy>| match args.keep {
        true => write_stop_script(&stop_script, cluster, haproxy),
        false => Ok(()),
    };
    update_stop_script(&cluster, None)?;
    let original_primary = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    print_detail(&format!(
        "{original_primary} is the primary, and both standbys are in sync: {}",
        seconds(started.elapsed())
    ));

    // Start HAProxy and the clients. Each phase waits for 500 more acknowledged writes, to show that writes flow.
    let backends: Result<Vec<Backend>> = cluster.data_nodes().map(backend).collect();
    let haproxy = Haproxy::start(&lab, &backends?).await?;
    update_stop_script(&cluster, Some(&haproxy))?;
    Writer::prepare(cluster.node(&original_primary).pg_address()?).await?;
    let writer = Writer::start(Target::One(haproxy.read_write), WriterOptions::default());
    writer.wait_for_acks(500, DEADLINE).await?;
    print_step("Four clients insert rows through HAProxy, one row per transaction.");

    print_step(&format!(
        "Simulating a power failure on {original_primary}: killing its agent and server."
    ));
    // Cause a failover.
    let power_cut_at = cluster.node_mut(&original_primary).power_off()?;
    // Wait for a write that is sent from now on, because the old primary may have acknowledged those in flight.
    let first_ack = writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
    let successor = cluster.wait_for_primary(DEADLINE).await?;
    print_detail(&format!(
        "{successor} is the primary; the first commit was acknowledged after {}",
        ms(first_ack.acked.since(power_cut_at))
    ));
    writer.wait_for_acks(500, DEADLINE).await?;

    // Bring the old primary back as a standby, and then switch over to it.
    let restarted = Instant::now();
    print_step(&format!("Restarting {original_primary}."));
    cluster.node_mut(&original_primary).start().await?;
    update_stop_script(&cluster, Some(&haproxy))?;
    let successor = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    print_detail(&format!(
        "{original_primary} is a standby of {successor} and is in sync: {}",
        seconds(restarted.elapsed())
    ));

    print_step(&format!(
        "Switching over: pgctl switchover --to {original_primary}"
    ));
    let switchover_requested_at = Mono::now();
    let output = cluster
        .pgctl_ok(&["switchover", "--to", &original_primary, "--yes"])
        .await?;
    let first_ack_after_switchover = writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
    print_quoted(&output);
    writer.wait_for_acks(500, DEADLINE).await?;
    let final_primary = cluster.wait_all_in_sync(2 * DEADLINE).await?;
    if final_primary != original_primary {
        bail!("{final_primary} is primary after the switchover, not {original_primary}");
    }

    // Measure the two write gaps, and compare the rows in the database with what the clients recorded.
    let history = writer.stop().await;
    let failover = history
        .longest_gap_between(power_cut_at, first_ack.acked)
        .length();
    let switchover = history
        .longest_gap_between(switchover_requested_at, first_ack_after_switchover.acked)
        .length();
    let verdict = verify(cluster.node(&original_primary).pg_address()?, &history).await?;
    print_step("Cluster status:");
    for command in ["list", "history", "explain"] {
        print_detail(&format!("$ pgctl {command}"));
        print_quoted(&cluster.pgctl_ok(&[command]).await?);
    }
    print_step("Client results:");
    print_detail(&format!("failover write downtime:   {}", ms(failover)));
    print_detail(&format!("switchover write downtime: {}", ms(switchover)));
    report(&history, &verdict);

    // Save the results before failing on any violation.
    let summary = Summary {
        failover_gap_ms: failover.as_millis() as u64,
        switchover_gap_ms: switchover.as_millis() as u64,
        acked_rows: history.acked(),
        lost_rows: verdict.lost.len() as u64,
    };
    let file = args.out.join("summary.json");
    fs::write(&file, serde_json::to_string_pretty(&summary)? + "\n")
        .with_context(|| format!("could not write file \"{}\"", file.display()))?;
    print_detail(&format!("results saved in {}", file.display()));
    if args.keep {
        print_inspection_help(&cluster, &haproxy, &stop_script);
    }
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

fn report(history: &History, verdict: &Verdict) {
    print_detail(&format!("acknowledged rows: {}", history.acked()));
    print_detail(&format!("lost rows:         {}", verdict.lost.len()));
    print_detail(&format!(
        "writes with unknown outcome: {} (committed: {})",
        history.unknown.len(),
        verdict.unknown_present
    ));
}

fn print_inspection_help(cluster: &Cluster, haproxy: &Haproxy, stop_script: &Path) {
    print_step("The cluster is still running. To inspect it:");
    print_detail(&format!("export PGCTL_ENDPOINT={}", cluster.endpoints()));
    if let Some(secret) = &cluster.secret {
        print_detail(&format!("export PGCTL_SECRET_FILE={}", secret.display()));
    }
    let pgctl =
        lab::binaries::pgctl_binary("pgctl").map_or("pgctl".to_owned(), |path| path.display().to_string());
    for command in [
        "list --watch",
        "explain",
        "history",
        "events --follow",
        "switchover",
        "--help",
    ] {
        print_detail(&format!("{pgctl} {command}"));
    }
    if let Some(node) = cluster.data_nodes().next() {
        print_detail(&format!("status page: http://{}/ui", node.http_address()));
    }
    let address = haproxy.read_write;
    print_detail(&format!(
        "psql -h {} -p {} -U postgres    # the primary, through HAProxy",
        address.ip(),
        address.port()
    ));
    print_detail(&format!(
        "logs, data and configuration: {}",
        cluster.lab().dir().display()
    ));
    print_step(&format!(
        "To stop the cluster and delete its files: {}",
        stop_script.display()
    ));
}

/// Stops the cluster of an earlier `make demo KEEP=1`, so that clusters do not accumulate.
fn stop_previous_demo(script: &Path) -> Result<()> {
    if !script.exists() {
        return Ok(());
    }
    print_step("Stopping the previous demo cluster.");
    let status = std::process::Command::new("sh").arg(script).status();
    let status = status.with_context(|| format!("could not run \"{}\"", script.display()))?;
    if !status.success() {
        bail!(
            "\"{}\" failed ({status}); stop that demo manually, then remove the script",
            script.display()
        );
    }
    Ok(())
}

/// Writes a shell script that kills the demo's hosts and HAProxy, and removes their control groups and files.
fn write_stop_script(script: &Path, cluster: &Cluster, haproxy: Option<&Haproxy>) -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    // Each simulated host runs under an `unshare` process. Killing that process ends everything on the host.
    let hosts = cluster
        .nodes()
        .iter()
        .filter_map(|node| node.host().unshare_pid());
    let pids: Vec<String> = hosts
        .chain(haproxy.map(Haproxy::pid))
        .map(|pid| pid.to_string())
        .collect();
    let lab = cluster.lab();
    let groups: Vec<String> = lab::CONTROL_GROUPS
        .iter()
        .map(|dir| format!("{dir}/*{}*", lab.run_id()))
        .collect();
    // A PID may have been reused by the time the script runs, so it checks that the command line contains the lab's
    // directory.
    let text = format!(
        "#!/bin/sh\n\
         # Stops the demo that was left running, and removes it.\n\
         for pid in {pids}; do\n  \
         tr '\\0' ' ' 2>/dev/null </proc/$pid/cmdline | grep -qF '{dir}' || continue\n  \
         kill -9 $pid\n  \
         while [ -e /proc/$pid ]; do sleep 0.05; done\n\
         done\n\
         rmdir {groups} 2>/dev/null\n\
         rm -rf '{dir}' \"$0\"\n\
         echo 'The demo is stopped.'\n",
        pids = pids.join(" "),
        dir = lab.dir().display(),
        groups = groups.join(" "),
    );
    fs::write(script, text).with_context(|| format!("could not write file \"{}\"", script.display()))?;
    fs::set_permissions(script, fs::Permissions::from_mode(0o755))
        .context("could not make the stop script executable")
}

fn print_step(text: &str) {
    println!("\n{text}");
}

fn print_detail(text: &str) {
    println!("    {text}");
}

fn print_quoted(text: &str) {
    for line in text.lines() {
        println!("    | {line}");
    }
}

fn ms(duration: Duration) -> String {
    format!("{} ms", duration.as_millis())
}

fn seconds(duration: Duration) -> String {
    format!("{:.1} s", duration.as_secs_f64())
}
