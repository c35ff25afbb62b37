//! `make bench-archive`: compares pgctl, pgBackRest, Barman and `pg_basebackup` on the same machine. Measures how fast
//! they archive ("drain") a WAL backlog, take a full backup and restore it. See `bench/README.md` for the method.

#![allow(
    clippy::print_stdout,
    reason = "the table on standard output is what this program is for"
)]

mod archiver;
mod barman;
mod load;
mod measure;
mod report;
mod scenarios;
mod server;
mod tools;

use anyhow::{Context, Result, bail};
use barman::Barman;
use clap::{Parser, Subcommand};
use load::Load;
use measure::Samples;
use server::Workspace;
use std::path::PathBuf;
use std::process::ExitCode;
use tools::{BackupTool, PgBackRest, Pgctl};

/// Compares archiving, backup and restore with pgBackRest.
#[derive(Parser)]
struct Args {
    #[command(subcommand)]
    role: Option<Role>,
    /// Number of rounds; the report shows medians
    #[arg(long, default_value_t = 5)]
    rounds: u32,
    /// Number of WAL segments in the archive backlog
    #[arg(long, default_value_t = 128)]
    segments: u64,
    /// pgbench scale factor (15 MB per unit)
    #[arg(long, default_value_t = 60)]
    scale: u32,
    /// Directory of the PostgreSQL binaries (default: the oldest installation, which Debian's pgBackRest supports)
    #[arg(long)]
    postgres: Option<PathBuf>,
    /// Directory for all temporary files; choose one on the disk to measure
    #[arg(long, default_value = "/var/tmp")]
    dir: PathBuf,
    /// Skip the runs with encrypted repositories
    #[arg(long)]
    plain_only: bool,
    /// Seconds of load per tool and round; 0 skips the load test
    #[arg(long, default_value_t = 20)]
    load_seconds: u32,
    /// File to write the results to
    #[arg(long, default_value = "bench/results/backup.json")]
    out: PathBuf,
}

#[derive(Subcommand)]
enum Role {
    /// Run the agent's archiving and backup code as a standalone process (started by the benchmark)
    #[command(hide = true)]
    Archiver(archiver::Args),
}

fn main() -> ExitCode {
    let args = Args::parse();
    let result = match &args.role {
        Some(Role::Archiver(archiver_args)) => archiver::run(archiver_args),
        None => compare(&args),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("bench-backup: {error:?}");
            ExitCode::FAILURE
        }
    }
}

/// Runs all rounds, and prints the medians. Each round measures the baselines without a backup tool, and then each
/// tool.
fn compare(args: &Args) -> Result<()> {
    let postgres = match &args.postgres {
        Some(dir) => dir.clone(),
        None => lab::binaries::postgres_bin_dirs()?.remove(0),
    };
    if std::process::Command::new("pgbackrest")
        .arg("version")
        .output()
        .is_err()
    {
        bail!("pgbackrest is not installed: scripts/install-deps bench-backup");
    }
    measure::adopt_orphans()?;
    let conditions = report::Conditions::detect(&postgres, args);
    let workspace = Workspace::prepare(&args.dir, &postgres, args.segments, args.scale)?;
    eprintln!(
        "{} segments wait, {} MB of data",
        workspace.segments,
        workspace.data_bytes >> 20
    );
    // The optional load test runs in addition to the other scenarios, first without a tool and then with each.
    let mut samples = Samples::default();
    let load = (args.load_seconds > 0)
        .then(|| Load::calibrate(&workspace, args.load_seconds))
        .transpose()?;
    for round in 1..=args.rounds {
        eprintln!(
            "== round {round} of {}, load {}",
            args.rounds,
            measure::load_average()
        );
        // Two reference values for archiving: with a command that does nothing, and with a stub archiver.
        workspace
            .drain_baseline(&mut samples)
            .context("could not measure archiving with a no-op command")?;
        workspace
            .drain_floor(&mut samples)
            .context("could not measure archiving with a stub archiver")?;
        if let Some(load) = &load {
            load.run_baseline(&workspace, &mut samples).context("load")?;
        }
        let encryption_modes: &[bool] = if args.plain_only { &[false] } else { &[false, true] };
        // Alternate the order, because one tool's pending disk writes can slow down the next.
        let pgctl_first = round % 2 == 1;
        let runs = encryption_modes
            .iter()
            .flat_map(|encrypted_mode| [(*encrypted_mode, pgctl_first), (*encrypted_mode, !pgctl_first)]);
        for (encrypted, is_pgctl) in runs {
            // Each constructor writes the tool's configuration file.
            let tool: Box<dyn BackupTool> = if is_pgctl {
                Box::new(Pgctl::new(&workspace, encrypted)?)
            } else {
                Box::new(PgBackRest::new(&workspace, encrypted)?)
            };
            let name = tool.name();
            eprintln!("   {name}: drain");
            scenarios::drain(&workspace, tool.as_ref(), &mut samples)
                .with_context(|| format!("{name}: drain"))?;
            eprintln!("   {name}: backup and restore");
            scenarios::back_up_and_restore(&workspace, tool.as_ref(), &mut samples)
                .with_context(|| format!("{name}: backup and restore"))?;
            if let Some(load) = load.as_ref().filter(|_| !encrypted) {
                eprintln!("   {name}: load");
                load.run_with_tool(&workspace, tool.as_ref(), &mut samples)
                    .with_context(|| format!("{name}: load"))?;
            }
        }
        // Barman and `pg_basebackup` do not take part in the archiving scenario.
        if let Some(barman) = Barman::new(&workspace)? {
            eprintln!("   Barman: backup and restore");
            scenarios::prepare_without_backlog(&workspace, &barman).context("Barman")?;
            scenarios::back_up_and_restore(&workspace, &barman, &mut samples)
                .context("Barman: backup and restore")?;
        }
        workspace
            .measure_pg_basebackup(&mut samples)
            .context("pg_basebackup")?;
        // Write after each round, so that a later failure does not lose the results.
        report::write(&args.out, &conditions, &workspace, &samples)?;
    }
    report::print(&samples);
    Ok(())
}
