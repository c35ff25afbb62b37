//! Saves the logs and histories that are needed to analyze a violation.

use super::{Options, RunRecord, Summary, make_dir};
use crate::environment::Environment;
use anyhow::{Context, Result};
use lab::Cluster;
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

/// Copies the logs and writes the histories, one entry per line, to a directory named after the seed. Returns that
/// directory.
pub async fn save(
    options: &Options,
    seed: u64,
    cluster: &Cluster,
    environment: Option<&Environment>,
    record: &RunRecord,
    summary: &Summary,
) -> Result<PathBuf> {
    let dir = options.out.join(seed.to_string());
    save_cluster(cluster, &dir).await?;
    if let Some(environment) = environment {
        save_cluster(&environment.standby_cluster, &dir.join("standby-cluster")).await?;
        for (name, log) in environment.logs() {
            copy(&log, &dir.join(name))?;
        }
    }
    if let Some(log) = &record.operator {
        let lines: Vec<String> = log.calls.iter().map(ToString::to_string).collect();
        write(&dir.join("operator.txt"), &(lines.join("\n") + "\n"))?;
    }
    // Formats a time as seconds since the start of the run.
    let since = |at: u64| format!("{:.6}", at.saturating_sub(record.run.0) as f64 / 1e9);
    let mut acks = String::from("# sent, acknowledged (s), server, timeline, client\n");
    for ack in &record.history.acks {
        writeln!(
            acks,
            "{} {} {} {} {}",
            since(ack.sent),
            since(ack.acked),
            ack.server,
            ack.timeline,
            ack.client
        )?;
    }
    write(&dir.join("acks.txt"), &acks)?;
    let mut calls = String::from("# key, called, returned (s), call, answer\n");
    for op in &record.history.ops {
        writeln!(
            calls,
            "{} {} {} {:?} {:?}",
            op.key,
            since(op.invoked),
            since(op.returned),
            op.call,
            op.reply
        )?;
    }
    write(&dir.join("registers.txt"), &calls)?;
    let mut txns = String::from("# who, began, returned (s), end, steps\n");
    for txn in &record.history.txns {
        writeln!(
            txns,
            "{} {} {} {:?} {:?}",
            txn.label,
            since(txn.invoked),
            since(txn.returned),
            txn.outcome,
            txn.steps
        )?;
    }
    write(&dir.join("transactions.txt"), &txns)?;
    // `looks.txt` holds the reads on standbys, and `last.txt` the final contents of the tables.
    let mut standby_reads = String::new();
    for read in &record.history.standby_reads {
        writeln!(standby_reads, "{} {read:?}", since(read.at))?;
    }
    write(&dir.join("looks.txt"), &standby_reads)?;
    if let Some(final_data) = &record.final_data {
        write(&dir.join("last.txt"), &format!("{final_data:#?}"))?;
    }
    summary.write(&dir)?;
    Ok(dir)
}

/// Copies a cluster's logs and `pgctl` output.
async fn save_cluster(cluster: &Cluster, dir: &Path) -> Result<()> {
    make_dir(dir)?;
    for node in cluster.nodes() {
        copy(&node.log_path(), &dir.join(format!("{}-agent.log", node.name())))?;
        if let Ok(data) = node.data_dir() {
            for entry in fs::read_dir(data.with_extension("log"))
                .into_iter()
                .flatten()
                .flatten()
            {
                let name = format!("{}-{}", node.name(), entry.file_name().to_string_lossy());
                copy(&entry.path(), &dir.join(name))?;
            }
        }
    }
    for subcommand in ["list", "explain", "history", "events", "status"] {
        let output = match cluster.pgctl_ok(&[subcommand]).await {
            Ok(output) => output,
            Err(error) => format!("{error:#}"),
        };
        write(&dir.join(format!("pgctl-{subcommand}.txt")), &output)?;
    }
    Ok(())
}

fn copy(from: &Path, to: &Path) -> Result<()> {
    // A node that never started has no log.
    let bytes = fs::read(from).unwrap_or_default();
    fs::write(to, bytes).with_context(|| format!("could not write {}", to.display()))
}

fn write(file: &Path, text: &str) -> Result<()> {
    fs::write(file, text).with_context(|| format!("could not write {}", file.display()))
}
