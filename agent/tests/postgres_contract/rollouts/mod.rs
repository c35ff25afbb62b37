//! Tests rollouts whose agent crashes at each operation, with or without its server. The result must equal that of an
//! uninterrupted run.
//!
//! `PGCTL_ROLLOUT_DEATHS=all` tries every kind of crash at every point. The default is one kind at every eighth point.
//! `PGCTL_ROLLOUT_SEEDS` sets the number of random changes, and `PGCTL_ROLLOUT_SEED` the first seed.

mod changes;
mod half_way;
mod in_the_way;
mod leftovers;
mod mortal;
mod published;
mod stage;
mod visitor;

use crate::bench::on_each_version;
use agent_core::cluster::RolloutPhase;
use agent_ports::SchemaServer;
use mortal::{Death, Fate};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use stage::{End, Stage};

/// A change with a step of every class.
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
const ALONE: [Death; 3] = [Death::Before, Death::Amid, Death::After];
/// Delays the first commit that updates the first order, so that the next agent starts before it finishes. A sequence
/// marks the first attempt, because it is not rolled back. The client connection check is disabled, since it would
/// abort the commit. Not every version has that check, and it does not run during every operation.
const SLOW_COMMIT: &str = "
CREATE SEQUENCE commits;
CREATE FUNCTION slow() RETURNS trigger LANGUAGE plpgsql SECURITY DEFINER SET client_connection_check_interval = 0 AS
    'BEGIN IF nextval(''public.commits'') = 1 THEN PERFORM pg_sleep(20); END IF; RETURN NULL; END';
CREATE CONSTRAINT TRIGGER slow AFTER UPDATE ON orders DEFERRABLE INITIALLY DEFERRED FOR EACH ROW WHEN (NEW.id = 1)
    EXECUTE FUNCTION slow()";
const EVERY: u32 = 8;
const WITH_THE_SERVER_EVERY: u32 = 45;
const SEEDS: u64 = 10;

#[test]
fn a_rollout_whose_agent_dies_at_any_point_ends_as_one_that_was_left_alone() {
    let all = std::env::var("PGCTL_ROLLOUT_DEATHS").is_ok_and(|which| which == "all");
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let steps = stage.plan(CHANGE).await;
        let fate = Fate::none();
        stage.order(&steps);
        assert_eq!(
            stage.live(&fate).await,
            End::Rests(RolloutPhase::Done),
            "{}",
            stage.message()
        );
        let (things, straight) = (fate.done(), stage.picture().await);
        assert!(
            things > 80,
            "only {things} things are done for {} steps",
            steps.len()
        );
        println!("an agent does {things} things for {} steps", steps.len());
        for number in 0..things {
            let ways = match number {
                _ if all => vec![Death::Before, Death::Amid, Death::After, Death::WithTheServer],
                _ if number % WITH_THE_SERVER_EVERY == 1 => vec![Death::WithTheServer],
                _ if number % EVERY == 1 => vec![ALONE[(number / EVERY) as usize % ALONE.len()]],
                _ => Vec::new(),
            };
            for death in ways {
                stage.reset().await;
                stage.order(&steps);
                let first = stage.live(&Fate::at(number, death)).await;
                if number % 2 == 0 {
                    stage.begin_epoch();
                }
                let end = match first {
                    End::Died => stage.live(&Fate::none()).await,
                    rests @ End::Rests(_) => rests,
                };
                let what = format!("death {death:?} at {number}");
                assert_eq!(end, End::Rests(RolloutPhase::Done), "{what}: {}", stage.message());
                assert_eq!(stage.picture().await, straight, "{what}");
            }
        }
    });
}

/// The server finishes the commit of a dead agent. A successor that checked too early would find the step undone and
/// repeat it.
#[test]
fn what_a_dead_agent_has_left_under_way_is_not_done_twice() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        let slow_commit = match stage.node.pg.server_version() {
            ..140_000 => SLOW_COMMIT.replace("SET client_connection_check_interval = 0", ""),
            _ => SLOW_COMMIT.to_owned(),
        };
        for change in [
            // A batched update. The first commit is that of the first batch.
            "UPDATE orders SET touched = touched + 1",
            "BEGIN; UPDATE orders SET touched = touched + 1 WHERE id = 1; ALTER TABLE customers ADD COLUMN extra int; COMMIT",
        ] {
            let mut pictures = Vec::new();
            for fate in [Fate::none(), Fate::at_statement("COMMIT", Death::Amid)] {
                stage.reset().await;
                stage.ask(&slow_commit).await;
                if fate.death != Death::Amid {
                    stage.ask("SELECT nextval('commits')").await;
                }
                let steps = stage.plan(change).await;
                stage.order(&steps);
                let mut end = stage.live(&fate).await;
                if fate.death == Death::Amid {
                    assert_eq!(end, End::Died, "{change}");
                    end = stage.live(&Fate::none()).await;
                }
                assert_eq!(
                    end,
                    End::Rests(RolloutPhase::Done),
                    "{change}: {}",
                    stage.message()
                );
                pictures.push(stage.picture().await);
            }
            assert_eq!(pictures[0], pictures[1], "{change}");
        }
    });
}

#[test]
fn random_changes_under_random_deaths_end_as_ones_that_were_left_alone() {
    let seeds = std::env::var("PGCTL_ROLLOUT_SEEDS").map_or(SEEDS, |text| text.parse().unwrap());
    let first = std::env::var("PGCTL_ROLLOUT_SEED").map_or(0, |text| text.parse().unwrap());
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let before = stage.picture().await;
        let mut undone = 0;
        for seed in first..first + seeds {
            let mut rng = StdRng::seed_from_u64(seed);
            let script = changes::random(&mut rng);
            let told = format!("seed {seed}:\n{script}");
            stage.reset().await;
            let steps = stage.plan(&script).await;
            let fate = Fate::none();
            stage.order(&steps);
            let (end, things) = (stage.live(&fate).await, fate.done());
            let (message, straight) = (stage.message(), stage.picture().await);

            stage.reset().await;
            stage.order(&steps);
            let mut expected = (end, straight);
            let mut left: u32 = rng.random_range(1..6);
            let broken = loop {
                let fate = if left == 0 {
                    Fate::none()
                } else {
                    let death = match rng.random_range(0..20) {
                        0 => Death::WithTheServer,
                        number => ALONE[number % ALONE.len()],
                    };
                    Fate::at(rng.random_range(0..things), death)
                };
                match stage.live(&fate).await {
                    End::Died => left = left.saturating_sub(1),
                    rests @ End::Rests(_) => break rests,
                }
                if rng.random_ratio(1, 3) {
                    stage.begin_epoch();
                }
                if rng.random_ratio(1, 3) && stage.order_undo() {
                    expected = (End::Rests(RolloutPhase::Aborted), before.clone());
                    undone += 1;
                }
            };
            assert_eq!(broken, expected.0, "{told}\n{message} / {}", stage.message());
            assert_eq!(stage.picture().await, expected.1, "{told}");
        }
        println!("{seeds} changes, {undone} of them undone half way");
    });
}
