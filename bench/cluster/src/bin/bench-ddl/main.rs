//! `make bench-ddl`: measures how schema changes affect concurrent reads and writes, when run as plain SQL and as a
//! rollout (`pgctl ddl apply`). Also compares the predictions of linters with the behavior of a real server. See
//! `bench/README.md`.

#![allow(
    clippy::print_stdout,
    reason = "the table on standard output is what this program is for"
)]

mod labeled_cases;
mod linters;
mod load;
mod new_database;
mod stalls;
mod widening;

use anyhow::{Context, Result};
use clap::Parser;
use lab::binaries;
use serde::Serialize;
use std::path::PathBuf;
use std::process::ExitCode;

/// Measures schema changes and linters.
#[derive(Parser)]
struct Args {
    /// Number of rows in the table to change.
    #[arg(long, default_value_t = 500_000)]
    rows: u64,
    /// Path to squawk, which scripts/squawk-venv installs (default: skip squawk).
    #[arg(long)]
    squawk: Option<PathBuf>,
    /// Directory of the PostgreSQL binaries (default: the newest installation).
    #[arg(long)]
    postgres: Option<PathBuf>,
    /// Measure the linters only.
    #[arg(long)]
    linters_only: bool,
    /// Measure only the changes whose name contains this text, and no new database.
    #[arg(long)]
    only: Option<String>,
    /// File to write the results to.
    #[arg(long, default_value = "bench/results/ddl.json")]
    out: PathBuf,
}

#[derive(Serialize)]
struct Report {
    conditions: Conditions,
    linters: linters::Comparison,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    stalls: Vec<stalls::Measured>,
    #[serde(skip_serializing_if = "Option::is_none")]
    new_database: Option<new_database::Measured>,
}

#[derive(Serialize)]
struct Conditions {
    cores: usize,
    load_at_start: String,
    load_at_end: String,
    cpu_pressure_percent: lab::CpuPressure,
    postgres: String,
    rows: u64,
    build: &'static str,
}

fn load_average() -> String {
    let text = std::fs::read_to_string("/proc/loadavg").unwrap_or_default();
    text.split(' ').next().unwrap_or_default().to_owned()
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
        Err(error) => {
            eprintln!("bench-ddl: {error:?}");
            ExitCode::FAILURE
        }
    }
}

async fn measure(args: &Args) -> Result<()> {
    let postgres = match &args.postgres {
        Some(dir) => dir
            .canonicalize()
            .with_context(|| format!("cannot find {}", dir.display()))?,
        None => binaries::newest_postgres()?,
    };
    let (load_at_start, pressure) = (load_average(), lab::CpuPressure::start());
    let mut cluster = stalls::cluster(&postgres).await?;
    let primary = cluster.wait_all_in_sync(stalls::TIMEOUT).await?;
    let address = cluster.node(&primary).pg_address()?;
    let version = lab::sql::value(address, "SHOW server_version").await?;
    let cases = labeled_cases::label_on_server(address).await?;
    let linters = linters::compare(&cases, args.squawk.as_deref())?;
    print!("{}", linters.table());
    let (mut stalls, mut new_database) = (Vec::new(), None);
    if !args.linters_only {
        lab::sql::query(address, "CREATE ROLE app LOGIN").await?;
        if args.only.is_none() {
            new_database = Some(new_database::measure(&mut cluster, &postgres).await?);
        }
        stalls = stalls::measure(&mut cluster, args.rows, args.only.as_deref().unwrap_or_default()).await?;
    }
    print!("{}", stalls::table(&stalls));
    let report = Report {
        conditions: Conditions {
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            load_at_start,
            load_at_end: load_average(),
            cpu_pressure_percent: pressure,
            postgres: version,
            rows: args.rows,
            build: if cfg!(debug_assertions) {
                "debug"
            } else {
                "release"
            },
        },
        linters,
        stalls,
        new_database,
    };
    let mut text = serde_json::to_string_pretty(&report)?;
    text.push('\n');
    std::fs::write(&args.out, text).with_context(|| format!("cannot write {}", args.out.display()))?;
    eprintln!("written to {}", args.out.display());
    Ok(())
}
