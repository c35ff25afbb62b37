//! Measures how the operations on a repository grow with its age. `bench/README.md` describes the method.

#![allow(clippy::print_stdout, reason = "a benchmark prints its results")]

mod growth;
mod operations;
mod past;

use anyhow::{Context, Result, ensure};
use clap::{Parser, ValueEnum};
use growth::Measurement;
use operations::{Operation, Usage};
use scripted_store::ScriptedStore;
use serde_json::json;
use std::io::{BufRead, BufReader, Write};
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

#[derive(Parser)]
struct Args {
    /// Ages of the repositories
    #[arg(long, value_delimiter = ',', default_value = "1,10")]
    years: Vec<u64>,
    /// Size of the database
    #[arg(long, default_value_t = 1024)]
    gib: u64,
    /// Store the backups as pgctl 0.5.0 did
    #[arg(long)]
    without_outlines: bool,
    #[arg(long, default_value = "bench/results/age.json")]
    out: PathBuf,
    /// Run one operation on the first repository, at `--endpoint`
    #[arg(long, hide = true, requires = "endpoint")]
    run: Option<Operation>,
    #[arg(long, hide = true)]
    endpoint: Option<String>,
}

fn main() -> Result<()> {
    let args = Args::parse();
    agent_ports::hardening::release_large_allocations();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()?;
    if let (Some(operation), Some(endpoint), Some(years)) = (args.run, &args.endpoint, args.years.first()) {
        let usage = runtime.block_on(operations::run(operation, endpoint, *years))?;
        println!("{}", serde_json::to_string(&usage)?);
        return Ok(());
    }
    let mut rows = Vec::new();
    for &years in &args.years {
        let store = runtime.block_on(ScriptedStore::start(Ipv4Addr::LOCALHOST))?;
        runtime.block_on(repository::Repository::open_to_write(
            &operations::config(&store.endpoint())?,
            None,
        ))?;
        past::write(&store, years, args.gib, !args.without_outlines)?;
        for &operation in Operation::value_variants() {
            let row = measure(&store, operation, years)?;
            println!("{}", json!(row));
            rows.push(row);
        }
    }
    let report = json!({ "database_gib": args.gib, "outlines": !args.without_outlines, "results": rows });
    std::fs::write(&args.out, format!("{report:#}\n"))?;
    if args.years.len() > 1 {
        let excesses = growth::excesses(&rows);
        ensure!(
            excesses.is_empty(),
            "these keep growing faster than the age: {excesses:?}"
        );
        println!("every cost is linear in the age");
    }
    Ok(())
}

/// Runs `operation` in a process of its own. That prints an empty line after its preparation, and waits for one.
fn measure(store: &ScriptedStore, operation: Operation, years: u64) -> Result<Measurement> {
    let name = operation
        .to_possible_value()
        .context("the operation has no name")?;
    let mut child = Command::new(std::env::current_exe()?)
        .args([
            "--run",
            name.get_name(),
            "--endpoint",
            &store.endpoint(),
            "--years",
            &years.to_string(),
        ])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()?;
    let mut lines = BufReader::new(child.stdout.take().context("no output")?).lines();
    lines.next().context("the preparation failed")??;
    let (calls, bytes) = (store.calls(), store.sent_bytes());
    writeln!(child.stdin.take().context("no input")?)?;
    let usage: Usage = serde_json::from_str(&lines.next().context("the operation failed")??)?;
    ensure!(child.wait()?.success(), "the operation failed");
    Ok(Measurement {
        years,
        operation: name.get_name().to_owned(),
        cpu_ms: usage.cpu_ms.try_into()?,
        peak_mib: usage.peak_mib,
        requests: store.calls() - calls,
        downloaded_kib: (store.sent_bytes() - bytes) >> 10,
    })
}
