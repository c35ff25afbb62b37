//! The machine and program versions, which are needed to interpret the results.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde::Serialize;

/// The environment of a benchmark run.
#[derive(Clone, Debug, Serialize)]
pub struct Conditions {
    /// The CPU model, for example `AMD EPYC ...`.
    pub processor: String,
    /// The number of available cores.
    pub cores: usize,
    /// Kernel release.
    pub kernel: String,
    /// The one-minute load average at the start. Above a few tenths, the results are suspect.
    pub load_at_start: f64,
    /// The CPU pressure from the start until the results are written.
    pub cpu_pressure_percent: lab::CpuPressure,
    /// The version of pgctl, with its commit.
    pub pgctl: Option<String>,
    /// For example `postgres (PostgreSQL) 18.6 ...`.
    pub postgres: String,
    /// For example `patroni 4.1.5`. Null if Patroni was not measured.
    pub patroni: Option<String>,
    /// For example `etcd Version: 3.4.23`. Null if Patroni was not measured.
    pub etcd: Option<String>,
    /// The requested number of runs.
    pub runs: u32,
    /// Rounds of each scenario in each run.
    pub rounds: u32,
    /// Rounds of the faults other than a power loss, if they are not a third of `rounds`.
    pub other_rounds: Option<u32>,
    /// The number of runs that include Patroni, if not all do.
    pub patroni_runs: Option<u32>,
    /// Patroni's rounds, if they differ.
    pub patroni_rounds: Option<u32>,
    /// The target rate of the background pgbench load, or null if there was none.
    pub pgbench_per_second: Option<u32>,
}

impl Conditions {
    /// Describes this machine in its current state.
    pub fn detect(postgres: &Path, patroni: Option<&Path>, runs: u32) -> Conditions {
        let cpuinfo = fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
        let model = cpuinfo
            .lines()
            .find_map(|line| line.strip_prefix("model name")?.split_once(": "));
        let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
        Conditions {
            processor: model.map_or("unknown".to_owned(), |(_, name)| name.to_owned()),
            cores: std::thread::available_parallelism().map_or(0, usize::from),
            kernel: fs::read_to_string("/proc/sys/kernel/osrelease")
                .unwrap_or_default()
                .trim()
                .to_owned(),
            load_at_start: load
                .split(' ')
                .next()
                .and_then(|first| first.parse().ok())
                .unwrap_or(f64::NAN),
            cpu_pressure_percent: lab::CpuPressure::start(),
            pgctl: lab::binaries::pgctl_binary("pgctl-agent")
                .ok()
                .and_then(|it| version(&it)),
            postgres: version(&postgres.join("postgres")).unwrap_or_else(|| "unknown".to_owned()),
            patroni: patroni.and_then(|dir| version(&dir.join("patroni"))),
            etcd: patroni.and_then(|_| version(Path::new("/usr/bin/etcd"))),
            runs,
            rounds: 1,
            other_rounds: None,
            patroni_runs: None,
            patroni_rounds: None,
            pgbench_per_second: None,
        }
    }
}

fn version(program: &Path) -> Option<String> {
    let output = Command::new(program).arg("--version").output().ok()?;
    Some(String::from_utf8_lossy(&output.stdout).lines().next()?.to_owned())
}
