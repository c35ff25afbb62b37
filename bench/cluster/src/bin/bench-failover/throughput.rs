//! Compares pgbench's highest throughput, and the CPU time that a cluster spends on a transaction.
//!
//! The machine's speed drifts by more than the differences of interest. So all clusters run at the same time, pgbench
//! visits each for a second in random order, and only samples of the same round are compared.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use lab::sql;

use crate::cpu::{self, Usage};
use crate::sample::Samples;
use crate::system::System;
use crate::{SystemKind, pgbench, scenarios};

/// Each system with its baseline. A pair differs in one thing: nothing, the manager, TLS or archiving.
const BASELINES: [(SystemKind, SystemKind); 6] = [
    (SystemKind::Control, SystemKind::BareTls),
    (SystemKind::Pgctl, SystemKind::BareTls),
    (SystemKind::PgctlOpen, SystemKind::Bare),
    (SystemKind::Patroni, SystemKind::Bare),
    (SystemKind::BareTls, SystemKind::Bare),
    (SystemKind::PgctlArchive, SystemKind::Pgctl),
];
/// Counts the standbys that stream through a slot, and those that use TLS.
const STANDBYS: &str = "SELECT count(slot_name) || ' ' || count(*) FILTER (WHERE ssl) \
    FROM pg_stat_replication JOIN pg_stat_ssl USING (pid) LEFT JOIN pg_replication_slots ON active_pid = pid";

/// A running cluster with pgbench's tables.
pub struct Subject {
    kind: SystemKind,
    primary: SocketAddr,
    /// Owns the cluster.
    read_cpu: Box<dyn Fn() -> Result<Usage>>,
}

struct Sample {
    per_second: f64,
    transactions: f64,
    cpu: Usage,
}

impl Subject {
    pub async fn start<S: System + 'static>(
        kind: SystemKind,
        mut system: S,
        postgres: &Path,
    ) -> Result<Subject> {
        system.start().await?;
        let primary = system.servers()[scenarios::in_sync(&system).await?];
        let (standbys, expected) = (
            sql::value(primary, STANDBYS).await?,
            if kind.uses_tls() { "2 2" } else { "2 0" },
        );
        ensure!(
            standbys == expected,
            "standbys with a slot and with TLS: {standbys} instead of {expected}"
        );
        pgbench::initialize(&postgres.join("pgbench"), primary).await?;
        sql::query(primary, "CHECKPOINT").await?;
        Ok(Subject {
            kind,
            primary,
            read_cpu: Box::new(move || cpu::by_kind_of_process(&system)),
        })
    }

    async fn sample(&self, postgres: &Path, script: &str) -> Result<Sample> {
        let options = [
            "--client=8",
            "--jobs=1",
            "--protocol=prepared",
            "--no-vacuum",
            "--time=1",
            script,
        ];
        let before = (self.read_cpu)()?;
        let output = pgbench::run(&postgres.join("pgbench"), self.primary, &options).await?;
        // Let the backends exit, and the standbys finish their replay.
        tokio::time::sleep(Duration::from_millis(50)).await;
        let mut cpu = (self.read_cpu)()?;
        for (kind, time) in &mut cpu {
            *time = time.saturating_sub(before.get(kind).copied().unwrap_or_default());
        }
        Ok(Sample {
            per_second: number_after(&output, "tps = ")?,
            transactions: number_after(&output, "number of transactions actually processed: ")?,
            cpu,
        })
    }
}

/// Runs each workload on every subject, `rounds` times.
pub async fn compare(
    subjects: &mut [Subject],
    postgres: &Path,
    rounds: u32,
    samples: &mut Samples,
) -> Result<()> {
    for (label, script) in [
        ("pgbench reads", "--builtin=select-only"),
        ("pgbench writes", "--builtin=tpcb-like"),
    ] {
        for _ in 0..rounds {
            let order = RandomState::new();
            subjects.sort_by_key(|subject| order.hash_one(subject.kind.label()));
            let mut round = Vec::new();
            for subject in subjects.iter() {
                round.push((subject.kind, subject.sample(postgres, script).await?));
            }
            record_round(label, &round, samples);
        }
    }
    Ok(())
}

fn record_round(label: &str, round: &[(SystemKind, Sample)], samples: &mut Samples) {
    for (kind, sample) in round {
        samples.set_system(kind.label());
        samples.add(label, "transactions/s", sample.per_second);
        for (processes, time) in &sample.cpu {
            let micros = time.as_secs_f64() * 1e6 / sample.transactions;
            samples.add(
                &format!("{label}: processor per transaction, {processes}"),
                "µs",
                micros,
            );
        }
        let pair = BASELINES.iter().find(|(system, _)| system == kind);
        if let Some((baseline, other)) = round
            .iter()
            .find(|(other, _)| pair.is_some_and(|pair| pair.1 == *other))
        {
            let share = 100.0 * sample.per_second / other.per_second;
            samples.add(&format!("{label}: share of {}", baseline.label()), "%", share);
        }
    }
}

/// Returns the number that follows `prefix` at the start of a line of pgbench's report.
fn number_after(output: &str, prefix: &str) -> Result<f64> {
    let rest = output.lines().find_map(|line| line.strip_prefix(prefix));
    rest.and_then(|rest| rest.split(' ').next()?.parse().ok())
        .with_context(|| format!("could not find \"{prefix}\" in the output of pgbench: {output}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_compared_with_its_baseline_in_the_same_round() {
        let sample = |per_second| Sample {
            per_second,
            transactions: per_second,
            cpu: Usage::new(),
        };
        let mut samples = Samples::default();
        for speed in [1.0, 3.0] {
            let round = [
                (SystemKind::Pgctl, sample(90.0 * speed)),
                (SystemKind::BareTls, sample(100.0 * speed)),
            ];
            record_round("reads", &round, &mut samples);
        }
        let shares: Vec<_> = samples
            .summaries()
            .into_iter()
            .filter(|it| it.unit == "%")
            .collect();
        assert_eq!((shares.len(), shares[0].system.as_str()), (1, "pgctl"));
        assert_eq!(shares[0].values, [90.0, 90.0]);
    }
}
