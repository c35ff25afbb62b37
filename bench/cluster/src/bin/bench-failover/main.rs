//! `make bench-failover`: runs pgctl and Patroni in turn through the same faults, with the same machine, servers and
//! clients. See `bench/README.md` for the method.

#![allow(
    clippy::print_stdout,
    reason = "the table on standard output is what this program is for"
)]

mod bare;
mod busy;
mod clients;
mod conditions;
mod footprint;
mod health_load;
mod patroni;
mod pgbench;
mod pgctl;
mod report;
mod sample;
mod scenarios;
mod system;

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

/// Compares failover and switchover with Patroni.
#[derive(Parser)]
struct Args {
    /// Number of runs; the report shows medians.
    #[arg(long, default_value_t = 1)]
    runs: u32,
    /// Systems to measure, in this order in each run.
    #[arg(
        long,
        value_delimiter = ',',
        value_enum,
        default_value = "pgctl,pgctl-fastest,bare,patroni"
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
    /// Number of power failures of the primary per cluster; the other faults are repeated a third as often.
    #[arg(long, default_value_t = 30)]
    rounds: u32,
    /// Number of rounds for Patroni, whose failovers take most of the time (default: --rounds).
    #[arg(long)]
    patroni_rounds: Option<u32>,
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
    /// PostgreSQL without a manager, with a scripted change of primary.
    Bare,
    /// pgctl with the profile `lan-fastest`.
    PgctlFastest,
    /// pgctl with the profile `lan-fast`.
    PgctlFast,
    /// pgctl with the profile for distant nodes, `wan`.
    PgctlWan,
    /// Patroni with the smallest values that it accepts: ttl 20, loop_wait 1, retry_timeout 3.
    PatroniTight,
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
    conditions.pgbench_per_second = args.pgbench;
    let mut samples = Samples::default();
    for run in 1..=args.runs {
        for kind in &args.systems {
            eprintln!("== run {run} of {}: {}", args.runs, kind.label());
            // Each system gets two clusters, because the silent-standby scenario needs two data nodes instead of three.
            // The busy scenario has a logical replication consumer, so it needs `wal_level = logical`.
            for data_nodes in [3, 2] {
                let setup = Setup {
                    postgres: postgres.clone(),
                    wal_level: if args.scenarios.contains(&Scenario::Busy) {
                        "logical"
                    } else {
                        "replica"
                    },
                    data_nodes,
                };
                measure(*kind, args, &setup, patroni.as_deref(), &mut samples).await?;
            }
            // Write after each system, so that an interrupted comparison keeps its results.
            report::write(&args.out, &conditions, &samples)?;
        }
    }
    report::print(&samples);
    println!("\nThe figures are in {}.", args.out.display());
    Ok(())
}

/// Runs the scenarios that apply to this system with this number of data nodes.
async fn measure(
    kind: SystemKind,
    args: &Args,
    setup: &Setup,
    patroni: Option<&Path>,
    samples: &mut Samples,
) -> Result<()> {
    let mut scenarios = args.scenarios.clone();
    // The scenario of a silent standby needs two data nodes, and all others need three.
    scenarios.retain(|scenario| (*scenario == Scenario::SilentStandby) == (setup.data_nodes == 2));
    if kind == SystemKind::Bare {
        scenarios.retain(|scenario| matches!(scenario, Scenario::Switchover | Scenario::PostmasterKill));
    }
    if scenarios.is_empty() {
        return Ok(());
    }
    let lab = Lab::with_hosts()?;
    let rounds = args.patroni_rounds.filter(|_| kind.is_patroni());
    let plan = Plan {
        lab: lab.clone(),
        scenarios,
        frozen_for: Duration::from_secs(args.frozen_for),
        settle: Duration::from_secs(args.settle),
        rounds: rounds.unwrap_or(args.rounds),
        pgbench: args.pgbench.map(|rate| Pgbench::new(&setup.postgres, rate)),
        postgres: setup.postgres.clone(),
    };
    // The other systems run here and return. For pgctl, this only selects the timing profile.
    let profile = match kind {
        SystemKind::Pgctl | SystemKind::PgctlOpen => "default",
        SystemKind::PgctlFastest => "lan-fastest",
        SystemKind::PgctlFast => "lan-fast",
        SystemKind::PgctlWan => "wan",
        SystemKind::Bare => {
            run_system(Bare::new(&lab, setup)?, kind, &plan, samples).await;
            return Ok(());
        }
        SystemKind::Patroni | SystemKind::PatroniTight => {
            let bin_dir = patroni.context("Patroni is not installed")?;
            let timing = match kind {
                SystemKind::Patroni => patroni::Timing::Default,
                _ => patroni::Timing::Tightest,
            };
            run_system(Patroni::new(&lab, setup, bin_dir, timing)?, kind, &plan, samples).await;
            return Ok(());
        }
    };
    // The last argument says whether the cluster has a secret.
    let pgctl_system = PgctlSystem::new(&lab, setup, profile, kind != SystemKind::PgctlOpen)?;
    run_system(pgctl_system, kind, &plan, samples).await;
    Ok(())
}

/// Runs one system once. A failed scenario is recorded as a result and does not stop the comparison.
async fn run_system<S: System>(system: S, kind: SystemKind, plan: &Plan, samples: &mut Samples) {
    samples.set_system(kind.label());
    if let Err(e) = scenarios::run(system, plan, samples).await {
        eprintln!("   aborted: {e:?}");
        samples.record_failure(&format!("{e:#}"));
    }
}

impl SystemKind {
    fn label(self) -> &'static str {
        match self {
            SystemKind::Pgctl => "pgctl",
            SystemKind::Patroni => "Patroni",
            SystemKind::PgctlOpen => "pgctl without a secret",
            SystemKind::Bare => "bare PostgreSQL",
            SystemKind::PgctlFastest => "pgctl lan-fastest",
            SystemKind::PgctlFast => "pgctl lan-fast",
            SystemKind::PgctlWan => "pgctl wan",
            SystemKind::PatroniTight => "Patroni 20/1/3",
        }
    }

    fn is_patroni(self) -> bool {
        matches!(self, SystemKind::Patroni | SystemKind::PatroniTight)
    }
}
