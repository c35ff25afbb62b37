//! `make bench-failover`: runs pgctl, Patroni and bare PostgreSQL in turn through the same faults and loads, with the
//! same machine, servers and clients. See `bench/README.md` for the method.

#![allow(
    clippy::print_stdout,
    reason = "the table on standard output is what this program is for"
)]

mod application;
mod bare;
mod busy;
mod clients;
mod conditions;
mod cpu;
mod footprint;
mod health_load;
mod large;
mod patroni;
mod pgbench;
mod pgctl;
mod report;
mod sample;
mod scenarios;
mod system;
mod throughput;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::{Parser, ValueEnum};
use lab::{Lab, binaries};

use crate::bare::Bare;
use crate::patroni::Patroni;
use crate::pgbench::Pgbench;
use crate::pgctl::PgctlSystem;
use crate::sample::Samples;
use crate::scenarios::{Plan, Scenario};
use crate::system::{Setup, System};
use crate::throughput::Subject;

/// Compares failover, switchover, idle cost and throughput with Patroni and bare PostgreSQL.
#[derive(Parser)]
struct Args {
    /// Number of runs; the report shows medians.
    #[arg(long, default_value_t = 2)]
    runs: u32,
    /// Systems to measure, in this order in the first run. Every second run reverses the order.
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "pgctl,bare,bare-tls,control,pgctl-archive,patroni"
    )]
    systems: Vec<SystemKind>,
    /// Scenarios to run.
    #[arg(long, value_delimiter = ',', value_enum, default_values_t = Scenario::value_variants().to_vec())]
    scenarios: Vec<Scenario>,
    /// Directory of the Patroni executables, which scripts/patroni-venv creates.
    #[arg(long, default_value = "target/patroni/bin")]
    patroni: PathBuf,
    /// Directory of the PostgreSQL binaries for all systems (default: the newest installation).
    #[arg(long)]
    postgres: Option<PathBuf>,
    /// How long to observe the cluster while an agent is frozen, in seconds.
    #[arg(long, default_value_t = 60)]
    frozen_for: u64,
    /// How long a healthy cluster runs undisturbed before each fault, in seconds.
    #[arg(long, default_value_t = 2)]
    settle: u64,
    /// Number of power failures of the primary in each run.
    #[arg(long, default_value_t = 15)]
    rounds: u32,
    /// Number of each other fault in each run (default: a third of --rounds).
    #[arg(long)]
    other_rounds: Option<u32>,
    /// Number of rounds for Patroni, whose failovers take most of the time (default: --rounds).
    #[arg(long)]
    patroni_rounds: Option<u32>,
    /// Number of runs that include Patroni (default: all).
    #[arg(long)]
    patroni_runs: Option<u32>,
    /// How long to measure an idle cluster, in seconds.
    #[arg(long, default_value_t = 25)]
    idle_for: u64,
    /// Number of rounds of each throughput workload in a run. A round gives each system one second.
    #[arg(long, default_value_t = 20)]
    throughput_rounds: u32,
    /// Run pgbench concurrently with the measured clients, at this many transactions per second.
    #[arg(long)]
    pgbench: Option<u32>,
    /// File to write the results to.
    #[arg(long, default_value = "bench/results/failover.json")]
    out: PathBuf,
}

/// A system under test and its configuration.
#[derive(Clone, Copy, PartialEq, Eq, Debug, ValueEnum)]
enum SystemKind {
    /// pgctl with default settings.
    Pgctl,
    /// Patroni with default settings.
    Patroni,
    /// pgctl without a cluster secret: no TLS or authentication among agents and servers.
    PgctlOpen,
    /// PostgreSQL without a manager or TLS; only for the throughput scenario.
    Bare,
    /// PostgreSQL with TLS like pgctl's servers, and a scripted change of primary instead of a manager.
    BareTls,
    /// A second `bare-tls`, which shows the noise; only for the throughput scenario.
    Control,
    /// pgctl with a backup repository; only for the throughput scenario.
    PgctlArchive,
    /// pgctl with the profile `lan-fastest`.
    PgctlFastest,
    /// pgctl with the profile `lan-fast`.
    PgctlFast,
    /// pgctl with the profile for distant nodes, `wan`.
    PgctlWan,
    /// Patroni with the smallest values that it accepts: ttl 20, loop_wait 1, retry_timeout 3.
    PatroniTight,
}

/// A group of scenarios that share one cluster.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Section {
    ThreeNodes,
    TwoNodes,
    LargeDatabase,
    /// The clusters of all systems run at the same time.
    Throughput,
}

impl Section {
    fn of(scenario: Scenario) -> Section {
        match scenario {
            Scenario::SilentStandby => Section::TwoNodes,
            Scenario::Large => Section::LargeDatabase,
            Scenario::Throughput => Section::Throughput,
            _ => Section::ThreeNodes,
        }
    }
}

#[tokio::main]
async fn main() -> ExitCode {
    let args = Args::parse();
    let result = tokio::select! {
        result = compare(&args) => result,
        why = lab::interrupted() => Err(why),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(e) => {
            eprintln!("bench-failover: {e:?}");
            ExitCode::FAILURE
        }
    }
}

async fn compare(args: &Args) -> Result<()> {
    let postgres = match &args.postgres {
        Some(dir) => dir
            .canonicalize()
            .with_context(|| format!("cannot find {}", dir.display()))?,
        None => binaries::newest_postgres()?,
    };
    let patroni = if args.systems.iter().any(|system| system.is_patroni()) {
        Some(args.patroni.canonicalize().with_context(|| {
            format!(
                "Patroni is not in {}; make it with scripts/patroni-venv target/patroni",
                args.patroni.display()
            )
        })?)
    } else {
        None
    };
    let mut conditions = conditions::Conditions::detect(&postgres, patroni.as_deref(), args.runs);
    conditions.rounds = args.rounds;
    conditions.patroni_rounds = args.patroni_rounds;
    conditions.other_rounds = args.other_rounds;
    conditions.patroni_runs = args.patroni_runs;
    conditions.pgbench_per_second = args.pgbench;
    let mut samples = Samples::default();
    for run in 1..=args.runs {
        let mut systems = args.systems.clone();
        systems.retain(|kind| !kind.is_patroni() || args.patroni_runs.is_none_or(|runs| run <= runs));
        if run.is_multiple_of(2) {
            systems.reverse();
        }
        // All systems complete a section before the next begins, so that compared figures are close in time.
        for section in [
            Section::ThreeNodes,
            Section::TwoNodes,
            Section::LargeDatabase,
            Section::Throughput,
        ] {
            let mut subjects = Vec::new();
            for &kind in &systems {
                let mut scenarios = args.scenarios.clone();
                scenarios.retain(|scenario| Section::of(*scenario) == section && kind.supports(*scenario));
                if scenarios.is_empty() {
                    continue;
                }
                eprintln!("== run {run} of {}: {}, {section:?}", args.runs, kind.label());
                // The busy scenario has a logical replication consumer.
                let is_logical = matches!(section, Section::ThreeNodes | Section::TwoNodes)
                    && args.scenarios.contains(&Scenario::Busy);
                let is_large = section == Section::LargeDatabase;
                let setup = Setup {
                    shared_buffers: if is_large { "1GB" } else { "32MB" },
                    max_wal_size: if is_large { "4GB" } else { "256MB" },
                    postgres: postgres.clone(),
                    wal_level: if is_logical { "logical" } else { "replica" },
                    data_nodes: if section == Section::TwoNodes { 2 } else { 3 },
                    tls: kind.uses_tls(),
                };
                subjects
                    .extend(measure(kind, args, scenarios, &setup, patroni.as_deref(), &mut samples).await?);
                // Write after each cluster, so that an interrupted comparison keeps its results.
                report::write(&args.out, &conditions, &samples)?;
            }
            throughput::compare(&subjects, &postgres, args.throughput_rounds, &mut samples).await?;
            report::write(&args.out, &conditions, &samples)?;
        }
    }
    report::print(&samples);
    println!("\nThe figures are in {}.", args.out.display());
    Ok(())
}

/// Runs the scenarios on a new cluster. For the throughput scenario, returns the running cluster instead.
async fn measure(
    kind: SystemKind,
    args: &Args,
    scenarios: Vec<Scenario>,
    setup: &Setup,
    patroni: Option<&Path>,
    samples: &mut Samples,
) -> Result<Option<Subject>> {
    let lab = Lab::with_hosts()?;
    let (rounds, other_rounds) = match args.patroni_rounds.filter(|_| kind.is_patroni()) {
        Some(rounds) => (rounds, None),
        None => (args.rounds, args.other_rounds),
    };
    let plan = Plan {
        lab: lab.clone(),
        scenarios,
        frozen_for: Duration::from_secs(args.frozen_for),
        settle: Duration::from_secs(args.settle),
        idle_for: Duration::from_secs(args.idle_for),
        rounds,
        other_rounds: other_rounds.unwrap_or(rounds.div_ceil(3)),
        pgbench: args.pgbench.map(|rate| Pgbench::new(&setup.postgres, rate)),
        postgres: setup.postgres.clone(),
    };
    // The other systems run here and return. For pgctl, this only selects the timing profile.
    let profile = match kind {
        SystemKind::Pgctl | SystemKind::PgctlOpen | SystemKind::PgctlArchive => "default",
        SystemKind::PgctlFastest => "lan-fastest",
        SystemKind::PgctlFast => "lan-fast",
        SystemKind::PgctlWan => "wan",
        SystemKind::Bare | SystemKind::BareTls | SystemKind::Control => {
            return run_system(Bare::new(&lab, setup)?, kind, &plan, samples).await;
        }
        SystemKind::Patroni | SystemKind::PatroniTight => {
            let bin_dir = patroni.context("Patroni is not installed")?;
            let timing = match kind {
                SystemKind::Patroni => patroni::Timing::Default,
                _ => patroni::Timing::Tightest,
            };
            return run_system(Patroni::new(&lab, setup, bin_dir, timing)?, kind, &plan, samples).await;
        }
    };
    let pgctl_system = PgctlSystem::new(&lab, setup, profile, kind == SystemKind::PgctlArchive)?;
    run_system(pgctl_system, kind, &plan, samples).await
}

/// Runs one system once. A failed scenario is recorded as a result and does not stop the comparison.
async fn run_system<S: System + 'static>(
    system: S,
    kind: SystemKind,
    plan: &Plan,
    samples: &mut Samples,
) -> Result<Option<Subject>> {
    if plan.scenarios.contains(&Scenario::Throughput) {
        return Subject::start(kind, system, &plan.postgres).await.map(Some);
    }
    samples.set_system(kind.label());
    if let Err(e) = scenarios::run(system, plan, samples).await {
        eprintln!("   aborted: {e:?}");
        samples.record_failure(&format!("{e:#}"));
    }
    Ok(None)
}

impl SystemKind {
    fn label(self) -> &'static str {
        match self {
            SystemKind::Pgctl => "pgctl",
            SystemKind::Patroni => "Patroni",
            SystemKind::PgctlOpen => "pgctl without a secret",
            SystemKind::Bare => "bare PostgreSQL",
            SystemKind::BareTls => "bare PostgreSQL with TLS",
            SystemKind::Control => "control",
            SystemKind::PgctlArchive => "pgctl with archiving",
            SystemKind::PgctlFastest => "pgctl lan-fastest",
            SystemKind::PgctlFast => "pgctl lan-fast",
            SystemKind::PgctlWan => "pgctl wan",
            SystemKind::PatroniTight => "Patroni 20/1/3",
        }
    }

    fn supports(self, scenario: Scenario) -> bool {
        match self {
            SystemKind::Bare => scenario == Scenario::Throughput,
            SystemKind::BareTls => matches!(
                scenario,
                Scenario::Footprint | Scenario::Switchover | Scenario::PostmasterKill | Scenario::Throughput
            ),
            SystemKind::PgctlArchive | SystemKind::Control => scenario == Scenario::Throughput,
            _ => true,
        }
    }

    fn uses_tls(self) -> bool {
        !(self.is_patroni() || matches!(self, SystemKind::Bare | SystemKind::PgctlOpen))
    }

    fn is_patroni(self) -> bool {
        matches!(self, SystemKind::Patroni | SystemKind::PatroniTight)
    }
}
