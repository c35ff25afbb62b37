//! Compares pgbench's highest throughput, and the CPU time that a cluster spends on a transaction.
//!
//! The machine's speed changes within a second by more than the differences of interest. So all clusters run at the
//! same time, each with a pgbench that stays connected. Only one pgbench runs at a time, for a short slice, and only
//! the sums of the same round are compared.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};
use lab::sql;

use crate::cpu::{self, Usage};
use crate::pgbench::Sliced;
use crate::sample::Samples;
use crate::system::System;
use crate::{SystemKind, pgbench, scenarios};

const SLICE: Duration = Duration::from_millis(50);
const SLICES_PER_ROUND: u32 = 20;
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

/// What one subject has done in a round.
struct Sample {
    /// The time in which its pgbench ran.
    running: Duration,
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
}

/// Runs each workload on every subject for `rounds` rounds.
#[expect(clippy::disallowed_methods, reason = "pgbench logs the system time")]
pub async fn compare(
    subjects: &[Subject],
    postgres: &Path,
    rounds: u32,
    samples: &mut Samples,
) -> Result<()> {
    if subjects.is_empty() {
        return Ok(());
    }
    for (label, script) in [("pgbench reads", "select-only"), ("pgbench writes", "tpcb-like")] {
        let mut clients = Vec::new();
        for subject in subjects {
            clients.push(Sliced::start(&postgres.join("pgbench"), subject.primary, script).await?);
        }
        let mut results = Vec::new();
        for _ in 0..rounds {
            let begun = SystemTime::now();
            let round = run_round(subjects, &clients)?;
            results.push((begun..SystemTime::now(), round));
        }
        for (index, client) in clients.into_iter().enumerate() {
            let ends = client.finish().await?;
            for (period, round) in &mut results {
                round[index].1.transactions = ends.iter().filter(|end| period.contains(end)).count() as f64;
            }
        }
        for (period, round) in results {
            record_round(label, &round, period.end.duration_since(period.start)?, samples);
        }
    }
    Ok(())
}

/// Gives each client the same number of slices, in random order. The transactions are counted later.
fn run_round(subjects: &[Subject], clients: &[Sliced]) -> Result<Vec<(SystemKind, Sample)>> {
    let mut round = Vec::new();
    for subject in subjects {
        let sample = Sample {
            running: Duration::ZERO,
            transactions: 0.0,
            cpu: (subject.read_cpu)()?,
        };
        round.push((subject.kind, sample));
    }
    let mut order = Vec::from_iter(0..clients.len());
    for _ in 0..SLICES_PER_ROUND {
        let random = RandomState::new();
        order.sort_by_key(|index| random.hash_one(index));
        for &index in &order {
            round[index].1.running += clients[index].run_for(SLICE)?;
        }
    }
    for (subject, (_, sample)) in subjects.iter().zip(&mut round) {
        let before = std::mem::replace(&mut sample.cpu, (subject.read_cpu)()?);
        for (kind, time) in &mut sample.cpu {
            *time = time.saturating_sub(before.get(kind).copied().unwrap_or_default());
        }
    }
    Ok(round)
}

fn record_round(label: &str, round: &[(SystemKind, Sample)], elapsed: Duration, samples: &mut Samples) {
    let rate = |sample: &Sample| sample.transactions / sample.running.as_secs_f64();
    for (kind, sample) in round {
        samples.set_system(kind.label());
        samples.add(label, "transactions/s", rate(sample));
        for (&processes, time) in &sample.cpu {
            let measure = format!("{label}: processor, {processes}");
            // A manager's work continues between the slices, and does not depend on the number of transactions.
            match processes {
                cpu::MANAGER => samples.add(&measure, "% of a core", 100.0 * time.div_duration_f64(elapsed)),
                _ => samples.add(
                    &measure,
                    "µs per transaction",
                    time.as_secs_f64() * 1e6 / sample.transactions,
                ),
            }
        }
        let pair = BASELINES.iter().find(|(system, _)| system == kind);
        if let Some((baseline, other)) = round
            .iter()
            .find(|(other, _)| pair.is_some_and(|pair| pair.1 == *other))
        {
            samples.add(
                &format!("{label}: share of {}", baseline.label()),
                "%",
                100.0 * rate(sample) / rate(other),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sample_is_compared_with_its_baseline_in_the_same_round() {
        let sample = |transactions| Sample {
            running: Duration::from_secs(1),
            transactions,
            cpu: Usage::new(),
        };
        let mut samples = Samples::default();
        for speed in [1.0, 3.0] {
            let round = [
                (SystemKind::Pgctl, sample(90.0 * speed)),
                (SystemKind::BareTls, sample(100.0 * speed)),
            ];
            record_round("reads", &round, Duration::from_secs(2), &mut samples);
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
