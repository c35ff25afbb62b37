//! Tests rollouts in a database with a `FOR ALL TABLES` publication.

use super::CHANGE;
use super::mortal::{Death, Fate};
use super::stage::{End, Stage};
use crate::bench::on_each_version;
use agent_core::cluster::RolloutPhase;

#[test]
fn a_rollout_adds_nothing_to_a_publication_and_still_applies_each_batch_once() {
    on_each_version(|bench| async move {
        let mut stage = Stage::set(&bench).await;
        stage.ask("CREATE PUBLICATION everything FOR ALL TABLES").await;
        for death in [Death::Before, Death::After] {
            stage.reset().await;
            let steps = stage.plan("UPDATE customers SET touched = touched + 1").await;
            stage.order(&steps);
            assert_eq!(stage.live(&Fate::at_statement("COMMIT", death)).await, End::Died);
            stage.begin_epoch();
            let end = stage.live(&Fate::none()).await;
            assert_eq!(end, End::Rests(RolloutPhase::Done), "{}", stage.message());
            assert!(
                stage
                    .ask("SELECT id FROM public.customers WHERE touched <> 1")
                    .await
                    .is_empty()
            );
        }
        stage.reset().await;
        let steps = stage.plan(CHANGE).await;
        stage.order(&steps);
        let end = stage.live(&Fate::none()).await;
        assert_eq!(end, End::Rests(RolloutPhase::Done), "{}", stage.message());
        for nothing in [
            "SELECT tablename FROM pg_publication_tables WHERE schemaname <> 'public'",
            "SELECT step FROM pgctl.rollout_steps WHERE rollout = 'change-1' OR bound IS NOT NULL",
        ] {
            assert!(stage.ask(nothing).await.is_empty(), "{nothing}");
        }
        let version = "INSERT INTO pgctl.versions (version, state, expansion) VALUES ('v', 'expanding', '{}'); \
            UPDATE pgctl.versions SET state = 'open' WHERE version = 'v'";
        stage.ask(version).await;
        let deleted = stage.ask("DELETE FROM pgctl.versions RETURNING state").await;
        assert_eq!(deleted, [[Some("open".to_owned())]]);
    });
}
