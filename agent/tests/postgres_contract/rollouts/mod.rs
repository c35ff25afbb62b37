//! Tests rollouts (schema changes executed in resumable steps) whose agent crashes at each operation, with or without
//! its server. The result must equal that of an uninterrupted run.
//!
//! `PGCTL_ROLLOUT_DEATHS=all` tries every kind of crash at every point. The default is one kind at every eighth point.
//! `PGCTL_ROLLOUT_SEEDS` sets the number of random changes, and `PGCTL_ROLLOUT_SEED` the first seed.

mod batches;
mod blockers;
mod changes;
mod crashing_agent;
mod fixture;
mod interrupted;
mod leftovers;
mod other_sessions;
mod published;

use crate::fixture::on_each_version;
use agent_core::cluster::RolloutPhase;
use agent_ports::SchemaServer;
use crashing_agent::{CrashKind, CrashPlan};
use fixture::{RolloutHarness, RunOutcome};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// A schema change with a step of every `StepClass`.
const CHANGE: &str = "
ALTER TABLE orders ADD COLUMN note text;
CREATE UNIQUE INDEX orders_twice ON orders (customer, lower(note), id) WHERE amount > 0;
UPDATE orders SET touched = touched + 1, note = id::text WHERE amount > 10;
BEGIN; CREATE TABLE audit (id int); ALTER TABLE customers ADD COLUMN audited int; COMMIT;
ALTER TABLE orders ADD CONSTRAINT positive CHECK (amount >= 0);
REINDEX INDEX CONCURRENTLY orders_amount;
ALTER TABLE parts DETACH PARTITION parts_2 CONCURRENTLY;
DROP INDEX CONCURRENTLY orders_state;
VACUUM orders;
";
/// The crashes of the agent alone. A crash that includes the server takes seconds, so it is tried less often.
const AGENT_CRASHES: [CrashKind; 3] = [CrashKind::Before, CrashKind::During, CrashKind::After];
/// Delays the first commit that updates the first order, so that the next agent starts before it finishes. A sequence
/// marks the first attempt, because it is not rolled back. The client connection check is disabled, since it would
/// abort the commit. Not every version has that check, and it does not run during every operation.
const SLOW_COMMIT: &str = "
CREATE SEQUENCE commits;
CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET client_connection_check_interval = 0 AS
    'BEGIN IF nextval(''public.commits'') = 1 THEN PERFORM pg_sleep(20); END IF; RETURN NULL; END';
CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON orders DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.id = 1)
    EXECUTE FUNCTION slow()";
/// By default, the agent crashes at one in this many operations.
const CRASH_INTERVAL: u32 = 8;
/// By default, the agent and its server crash at one in this many operations.
const SERVER_CRASH_INTERVAL: u32 = 45;
const SEEDS: u64 = 10;

#[test]
fn crash_at_any_point_gives_same_result() {
    let tries_all_crashes = std::env::var("PGCTL_ROLLOUT_DEATHS").is_ok_and(|which| which == "all");
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        // An uninterrupted run gives the expected result and the number of operations at which a crash can happen.
        let steps = harness.plan(CHANGE).await;
        let crash_plan = CrashPlan::none();
        harness.start_rollout(&steps);
        assert_eq!(
            harness.run_agent(&crash_plan).await,
            RunOutcome::Settled(RolloutPhase::Done),
            "{}",
            harness.message()
        );
        let (operations, baseline) = (crash_plan.operations(), harness.snapshot().await);
        assert!(
            operations > 80,
            "only {operations} operations for {} steps",
            steps.len()
        );
        println!(
            "an agent performs {operations} operations for {} steps",
            steps.len()
        );
        for number in 0..operations {
            // Choose the crashes to try at this operation. By default, the kinds of `AGENT_CRASHES` take turns.
            let kinds = match number {
                _ if tries_all_crashes => vec![
                    CrashKind::Before,
                    CrashKind::During,
                    CrashKind::After,
                    CrashKind::WithServer,
                ],
                _ if number % SERVER_CRASH_INTERVAL == 1 => vec![CrashKind::WithServer],
                _ if number % CRASH_INTERVAL == 1 => {
                    vec![AGENT_CRASHES[(number / CRASH_INTERVAL) as usize % AGENT_CRASHES.len()]]
                }
                _ => Vec::new(),
            };
            for crash in kinds {
                harness.reset().await;
                harness.start_rollout(&steps);
                let first_outcome = harness.run_agent(&CrashPlan::at(number, crash)).await;
                // In half of the cases, the next agent runs as if after a failover.
                if number % 2 == 0 {
                    harness.begin_epoch();
                }
                let outcome = match first_outcome {
                    RunOutcome::Crashed => harness.run_agent(&CrashPlan::none()).await,
                    stopped @ RunOutcome::Settled(_) => stopped,
                };
                let context = format!("crash {crash:?} at operation {number}");
                assert_eq!(
                    outcome,
                    RunOutcome::Settled(RolloutPhase::Done),
                    "{context}: {}",
                    harness.message()
                );
                assert_eq!(harness.snapshot().await, baseline, "{context}");
            }
        }
    });
}

/// The server finishes the commit of a dead agent. A successor that checked too early would conclude that the step was
/// not applied, and repeat it.
#[test]
fn in_flight_commit_is_not_repeated() {
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        let slow_commit = match harness.node.pg.server_version() {
            ..140_000 => SLOW_COMMIT.replace("SET client_connection_check_interval = 0", ""),
            _ => SLOW_COMMIT.to_owned(),
        };
        for change in [
            // A batched update. The first commit is that of the first batch.
            "UPDATE orders SET touched = touched + 1",
            "BEGIN; UPDATE orders SET touched = touched + 1 WHERE id = 1; ALTER TABLE customers ADD COLUMN extra int; COMMIT",
        ] {
            // Run the change once without a crash and once with a crash during the slow commit. The results must match.
            let mut snapshots = Vec::new();
            for crash_plan in [
                CrashPlan::none(),
                CrashPlan::at_statement("COMMIT", CrashKind::During),
            ] {
                harness.reset().await;
                harness.query(&slow_commit).await;
                if crash_plan.kind != CrashKind::During {
                    // Use up the slow commit, so that the reference run is not delayed.
                    harness.query("SELECT nextval('commits')").await;
                }
                let steps = harness.plan(change).await;
                harness.start_rollout(&steps);
                let mut outcome = harness.run_agent(&crash_plan).await;
                if crash_plan.kind == CrashKind::During {
                    assert_eq!(outcome, RunOutcome::Crashed, "{change}");
                    outcome = harness.run_agent(&CrashPlan::none()).await;
                }
                assert_eq!(
                    outcome,
                    RunOutcome::Settled(RolloutPhase::Done),
                    "{change}: {}",
                    harness.message()
                );
                snapshots.push(harness.snapshot().await);
            }
            assert_eq!(snapshots[0], snapshots[1], "{change}");
        }
    });
}

#[test]
fn random_changes_survive_random_crashes() {
    let seeds = std::env::var("PGCTL_ROLLOUT_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    let first_seed = std::env::var("PGCTL_ROLLOUT_SEED").map_or(0, |text| text.parse().unwrap());
    on_each_version(|fixture| async move {
        let mut harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let before = harness.snapshot().await;
        let mut undone = 0;
        for seed in first_seed..first_seed + seeds {
            let mut rng = StdRng::seed_from_u64(seed);
            let script = changes::random(&mut rng);
            let context = format!("seed {seed}:\n{script}");
            harness.reset().await;
            let steps = harness.plan(&script).await;
            let crash_plan = CrashPlan::none();
            harness.start_rollout(&steps);
            // An uninterrupted run gives the expected result.
            let (outcome, operations) = (harness.run_agent(&crash_plan).await, crash_plan.operations());
            let (message, baseline) = (harness.message(), harness.snapshot().await);

            harness.reset().await;
            harness.start_rollout(&steps);
            // The second run has random crashes, failovers (`begin_epoch`) and undo requests. `expected` holds the
            // outcome and the snapshot. After an undo, the snapshot must be the one from before the change.
            let mut expected = (outcome, baseline);
            let mut crashes_left: u32 = rng.random_range(1..6);
            let result = loop {
                let crash_plan = if crashes_left == 0 {
                    CrashPlan::none()
                } else {
                    // One crash in 20 includes the server.
                    let crash = match rng.random_range(0..20) {
                        0 => CrashKind::WithServer,
                        number => AGENT_CRASHES[number % AGENT_CRASHES.len()],
                    };
                    CrashPlan::at(rng.random_range(0..operations), crash)
                };
                match harness.run_agent(&crash_plan).await {
                    RunOutcome::Crashed => crashes_left = crashes_left.saturating_sub(1),
                    stopped @ RunOutcome::Settled(_) => break stopped,
                }
                if rng.random_ratio(1, 3) {
                    harness.begin_epoch();
                }
                if rng.random_ratio(1, 3) && harness.request_undo() {
                    expected = (RunOutcome::Settled(RolloutPhase::Aborted), before.clone());
                    undone += 1;
                }
            };
            assert_eq!(result, expected.0, "{context}\n{message} / {}", harness.message());
            assert_eq!(harness.snapshot().await, expected.1, "{context}");
        }
        println!("{seeds} changes, {undone} of them undone midway");
    });
}
