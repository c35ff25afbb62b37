//! Runs Raft with the agent's log store and state machine in simulated time. Each seed injects lost and delayed
//! messages, one-way partitions, crashes, torn writes and slow disks. Safety is checked throughout. At the end the
//! faults stop, and the group must recover.
//!
//! Runs are deterministic: time is tokio's paused clock, all nodes share one thread, and every random choice derives
//! from the seed. tokio's watch channel wakes its waiters in a random order that only an unstable build flag can fix,
//! so the simulated runtime has its own FIFO watch channel.
//!
//! `PGCTL_RAFT_SEEDS` sets the number of seeds, and `PGCTL_RAFT_FIRST` the first one. `PGCTL_RAFT_SEED` runs a single
//! seed and prints its outcome.
#![allow(
    clippy::print_stdout,
    reason = "the statistics of a run are useful with --nocapture"
)]

#[path = "consensus_sim/disk.rs"]
mod disk;
#[path = "consensus_sim/network.rs"]
mod network;
#[path = "consensus_sim/runtime.rs"]
mod runtime;
#[path = "consensus_sim/watch.rs"]
mod watch;
#[path = "consensus_sim/world.rs"]
mod world;

use agent_consensus::RaftTiming;
use std::time::Duration;
use world::{ElectionTimes, Outcome, Plan, run, time_elections};

fn env_number(variable: &str) -> Option<u64> {
    std::env::var(variable).ok().and_then(|text| text.parse().ok())
}

/// Runs the seeds on two threads. Each seed gets its own runtime.
fn run_all(seeds: std::ops::Range<u64>, plan: Plan) -> Vec<Outcome> {
    let half = |parity: u64| {
        let seeds = seeds.clone();
        std::thread::spawn(move || {
            seeds
                .filter(|seed| seed % 2 == parity)
                .map(|seed| run(seed, plan))
                .collect::<Vec<_>>()
        })
    };
    let (even, odd) = (half(0), half(1));
    let mut outcomes = even.join().expect("no panic");
    outcomes.extend(odd.join().expect("no panic"));
    outcomes
}

#[test]
fn all_seeds_are_safe_and_recover() {
    if let Some(seed) = env_number("PGCTL_RAFT_SEED") {
        for nodes in [3, 5] {
            println!(
                "{:#?}",
                run(
                    seed,
                    Plan {
                        nodes,
                        ..Plan::default()
                    }
                )
            );
        }
        return;
    }
    let seeds = env_number("PGCTL_RAFT_SEEDS").unwrap_or(12);
    let first_seed = env_number("PGCTL_RAFT_FIRST").unwrap_or(0);
    for nodes in [3, 5] {
        let outcomes = run_all(
            first_seed..first_seed + seeds,
            Plan {
                nodes,
                ..Plan::default()
            },
        );
        let broken: Vec<&Outcome> = outcomes
            .iter()
            .filter(|outcome| !outcome.violations.is_empty())
            .collect();
        if let Some(first) = broken.first() {
            panic!(
                "{} of {seeds} seeds with {nodes} nodes; PGCTL_RAFT_SEED={}: {first:#?}",
                broken.len(),
                first.seed
            );
        }
        // A run in which hardly anything happens proves nothing.
        let total = |count: fn(&Outcome) -> usize| outcomes.iter().map(count).sum::<usize>();
        let (acknowledged, crashes) = (total(|o| o.acknowledged), total(|o| o.crashes));
        let (leaders, snapshots) = (total(|o| o.leaders), total(|o| o.snapshots));
        let seed_count = usize::try_from(seeds).expect("small");
        println!(
            "{nodes} nodes, {seeds} seeds: {acknowledged} acknowledged, {crashes} crashes, {leaders} leaders, \
             {snapshots} snapshots sent"
        );
        assert!(
            acknowledged > 20 * seed_count,
            "only {acknowledged} proposals were acknowledged"
        );
        assert!(crashes > seed_count, "only {crashes} crashes");
        assert!(leaders > seed_count, "only {leaders} leaders");
        assert!(snapshots > 0, "no node was ever sent a snapshot");
    }
}

#[test]
fn runs_are_deterministic() {
    for seed in 0..4 {
        let (one, two) = (run(seed, Plan::default()), run(seed, Plan::default()));
        assert_eq!(one.trace, two.trace, "seed {seed}");
        assert_eq!(one.acknowledged, two.acknowledged, "seed {seed}");
        assert_ne!(
            one.trace,
            run(seed + 1_000, Plan::default()).trace,
            "the seed must matter"
        );
    }
}

#[test]
fn elections_take_one_timeout() {
    let runs: Vec<ElectionTimes> = (0..100).map(time_elections).collect();
    // Some messages are slow, so a few elections need a second round.
    let median = |what: &str, time: fn(&ElectionTimes) -> Duration| {
        let mut times: Vec<Duration> = runs.iter().map(time).collect();
        times.sort_unstable();
        println!(
            "{what}: median {:?}, 90th percentile {:?}, maximum {:?}",
            times[50], times[90], times[99]
        );
        times[50]
    };
    let timing = RaftTiming::LAN;
    assert!(median("leader crash", |run| run.after_leader_crash) < timing.election_max + timing.election_min);
    assert!(median("restart of all nodes", |run| run.after_restart_of_all) < timing.election_max);
}

#[test]
fn detects_disk_that_loses_acknowledged_writes() {
    let plan = Plan {
        forgetful_disks: true,
        ..Plan::default()
    };
    let caught = (0..200).any(|seed| !run(seed, plan).violations.is_empty());
    assert!(caught, "the simulation did not detect the lost writes");
}
