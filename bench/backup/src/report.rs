//! Writes the results of the backup benchmark as JSON, and prints them as a table.
//!
//! To "drain" is to archive a WAL backlog. There are two baselines: `NOTHING` has an `archive_command` that does
//! nothing, and `FLOOR` runs `pgctl-wal` against a stub that replies immediately. In the JSON, a `contestant` is a tool
//! or a baseline, and `backup_by_barman` means pgctl's backup rate divided by Barman's.

use crate::measure::{Samples, load_average};
use crate::server::{FLOOR, NOTHING, Workspace};
use crate::tools::{PGBACKREST, PGBACKREST_ENCRYPTED, PGCTL, PGCTL_ENCRYPTED};
use anyhow::{Context, Result};
use serde::Serialize;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

/// The machine and the program versions, which are needed to interpret the results.
#[derive(Debug, Clone, Serialize)]
pub struct Conditions {
    processor: String,
    cores: usize,
    load_at_start: f64,
    cpu_pressure_percent: lab::CpuPressure,
    postgres: String,
    pgbackrest: String,
    barman: String,
    rounds: u32,
    /// Results from an unoptimized build are meaningless.
    optimised: bool,
}

impl Conditions {
    pub fn detect(postgres: &Path, args: &crate::Args) -> Conditions {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo
            .lines()
            .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        Conditions {
            processor: model.map_or("unknown".to_owned(), |(_, name)| name.to_owned()),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            load_at_start: load_average(),
            cpu_pressure_percent: lab::CpuPressure::start(),
            postgres: version(&postgres.join("postgres"), "--version"),
            pgbackrest: version(Path::new("pgbackrest"), "version"),
            barman: version(Path::new("barman"), "--version"),
            rounds: args.rounds,
            optimised: !cfg!(debug_assertions),
        }
    }
}

fn version(program: &Path, argument: &str) -> String {
    let output = Command::new(program).arg(argument).output();
    let stdout = output.map(|output| String::from_utf8_lossy(&output.stdout).trim().to_owned());
    stdout.unwrap_or_else(|_| "unknown".to_owned())
}

/// Returns pgctl's results divided by those of the other tools. Above 1 is better for throughput, and below 1 is better
/// for CPU time.
fn ratios(samples: &Samples) -> Value {
    let ratio =
        |measure, ours, theirs| Some(samples.median(measure, ours)? / samples.median(measure, theirs)?);
    let net_cpu_time = |name| {
        let measure = "user time a segment, ms";
        Some(samples.median(measure, name)? - samples.median(measure, NOTHING)?)
    };
    let cpu = || Some(net_cpu_time(PGCTL)? / net_cpu_time(PGBACKREST)?);
    let floor = samples
        .median("drain, segments a second", FLOOR)
        .map(|rate: f64| 1000.0 / rate);
    json!({
        "drain_ratio": ratio("drain, segments a second", PGCTL, PGBACKREST),
        "cpu_ratio": cpu(),
        "backup_ratio": ratio("backup, MB a second", PGCTL, PGBACKREST),
        "restore_ratio": ratio("restore, MB a second", PGCTL, PGBACKREST),
        "backup_by_pg_basebackup": ratio("backup, MB a second", PGCTL, crate::server::PLAIN),
        "encrypted_drain_ratio": ratio("drain, segments a second", PGCTL_ENCRYPTED, PGBACKREST_ENCRYPTED),
        "encrypted_backup_ratio": ratio("backup, MB a second", PGCTL_ENCRYPTED, PGBACKREST_ENCRYPTED),
        "encrypted_restore_ratio": ratio("restore, MB a second", PGCTL_ENCRYPTED, PGBACKREST_ENCRYPTED),
        "backup_by_barman": ratio("backup, MB a second", PGCTL, "Barman"),
        "restore_by_barman": ratio("restore, MB a second", PGCTL, "Barman"),
        "floor_ms_per_segment": floor,
    })
}

pub fn write(file: &Path, conditions: &Conditions, workspace: &Workspace, samples: &Samples) -> Result<()> {
    let figures: Vec<Value> = samples
        .values
        .iter()
        .map(|((measure, tool), all)| {
            json!({
                "measure": measure,
                "contestant": tool,
                "median": samples.median(measure, tool),
                "all": all,
            })
        })
        .collect();
    let mut report = json!({
        "conditions": conditions,
        "segments": workspace.segments,
        "data_bytes": workspace.data_bytes,
        "figures": figures,
    });
    if let (Value::Object(report), Value::Object(ratios)) = (&mut report, ratios(samples)) {
        report.extend(ratios);
    }
    if let Some(dir) = file.parent() {
        fs::create_dir_all(dir).with_context(|| format!("cannot make {}", dir.display()))?;
    }
    let text = serde_json::to_string_pretty(&report)?;
    fs::write(file, text + "\n").with_context(|| format!("cannot write {}", file.display()))
}

pub fn print(samples: &Samples) {
    for (measure, tool) in samples.values.keys() {
        if let Some(median) = samples.median(measure, tool) {
            println!("{measure:32} {tool:14} {median:10.1}");
        }
    }
    if let Value::Object(ratios) = ratios(samples) {
        for (name, ratio) in ratios {
            let ratio = ratio
                .as_f64()
                .map_or("-".to_owned(), |ratio| format!("{ratio:.2}"));
            println!("{name:32} {:14} {ratio:>10}", "");
        }
    }
}
