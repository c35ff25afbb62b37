//! Tests sessions that hold locks that a step needs.

use super::mortal::Fate;
use super::stage::{End, Stage};
use crate::bench::on_each_version;
use agent_core::cluster::{CancelOnly, RolloutLimits, RolloutPhase};
use futures::future::join;
use std::time::{Duration, Instant};

const READ: &str = "SELECT count(*) FROM orders";

#[test]
fn nobody_queues_behind_a_vacuum_full_that_waits() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let steps = stage.plan("VACUUM FULL orders").await;
        stage.order(&steps);
        let visitor = stage.visitor();
        let slow = visitor.program("report", READ).await;
        let reads = async {
            let mut longest = Duration::ZERO;
            for _ in 0..30 {
                tokio::time::sleep(Duration::from_millis(50)).await;
                let begun = Instant::now();
                visitor.ask(READ).await;
                longest = longest.max(begun.elapsed());
            }
            slow.rows("COMMIT").await.unwrap();
            longest
        };
        let (end, longest) = join(stage.live(&Fate::none()), reads).await;
        assert_eq!(end, End::Rests(RolloutPhase::Done), "{}", stage.message());
        assert!(longest < Duration::from_secs(1), "a reader waited {longest:?}");
    });
}

#[test]
fn only_those_are_cancelled_whom_an_operator_has_named() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.reset().await;
        let steps = stage.plan("ALTER TABLE orders ADD COLUMN extra int").await;
        let limits = RolloutLimits {
            cancel_blockers_s: 1,
            ..RolloutLimits::default()
        };
        let only = CancelOnly {
            roles: vec!["reporting".to_owned()],
            applications: vec!["metabase".to_owned()],
        };
        stage.order_within(&steps, limits, only);
        let visitor = stage.visitor();
        let named = visitor.program("metabase", READ).await;
        let other = visitor.program("shop", READ).await;
        let looks = async {
            visitor
                .until("SELECT NOT EXISTS (SELECT FROM pg_stat_activity WHERE application_name = 'metabase')")
                .await;
            tokio::time::sleep(Duration::from_millis(500)).await;
            other.rows("COMMIT").await.expect("the other session was not canceled");
        };
        let (end, ()) = join(stage.live(&Fate::none()), looks).await;
        assert_eq!(end, End::Rests(RolloutPhase::Done), "{}", stage.message());
        assert!(named.rows("COMMIT").await.is_err(), "it was ended");
    });
}
