//! Tests the janitor, which finds leftovers of schema changes such as invalid indexes, and the redaction of passwords
//! in schema dumps.

use super::crashing_agent::{CrashPlan, CrashingConsensus};
use super::fixture::RolloutHarness;
use crate::fixture::on_each_version;
use agent_core::ids::NodeId;
use agent_rollout::{RolloutService, Rollouts};
use proto::rollout::rollout_client::RolloutClient;
use proto::rollout::{JanitorRequest, Leftover, SchemaRequest};
use std::sync::Arc;

/// Calls the janitor's RPC on the test database, and returns what it found. With `repair`, it also repairs what it can.
async fn janitor(harness: &RolloutHarness, repair: bool) -> Vec<Leftover> {
    let observer = harness.observer();
    let consensus = CrashingConsensus {
        node: NodeId(1),
        group: observer.group.clone(),
        crash_plan: CrashPlan::none(),
    };
    let epoch = observer.group.state.borrow().epoch;
    let rollouts = Rollouts::new(
        Arc::new(consensus),
        Some(Arc::new(observer.server)),
        move || Some(epoch),
        Default::default(),
    );
    let mut client = RolloutClient::new(RolloutService::server(rollouts));
    let request = JanitorRequest {
        database: super::fixture::DATABASE.to_owned(),
        repair,
    };
    client.janitor(request).await.unwrap().into_inner().leftovers
}

#[test]
fn janitor_finds_invalid_partitioned_and_toast_indexes() {
    on_each_version(|fixture| async move {
        let harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let observer = harness.observer();
        // Create a partitioned index that stays invalid, because two partitions have no matching index.
        observer
        .query("SET ROLE app; CREATE INDEX parts_x ON ONLY parts (x); CREATE INDEX parts_2_x ON parts_2 (x); \
                  ALTER INDEX parts_x ATTACH PARTITION parts_2_x")
            .await;
        // Terminate a concurrent reindex while it waits.
        let writer = observer
            .open_transaction("shop", "UPDATE orders SET touched = 1 WHERE id = 1")
            .await;
        let rebuild = async {
            let session = observer.open_transaction("rebuild", "COMMIT").await;
            session
                .rows("REINDEX TABLE CONCURRENTLY orders")
                .await
                .expect_err("the reindex is terminated");
        };
        let terminate = async {
            observer
                .until("SELECT EXISTS (SELECT FROM pg_index WHERE NOT indisvalid AND indexrelid::regclass::text LIKE 'pg_toast%')")
                .await;
            observer
                .query("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'rebuild'")
                .await;
        };
        tokio::join!(rebuild, terminate);
        writer.rows("COMMIT").await.unwrap();

        let found = janitor(&harness, false).await;
        let partitioned = found.iter().find(|it| it.object == "public.parts_x");
        let partitioned = partitioned.unwrap_or_else(|| panic!("{found:#?}"));
        assert!(
            partitioned.detail.contains("public.parts_1, public.parts_3"),
            "{partitioned:?}"
        );
        let toast = found.iter().find(|it| it.object.starts_with("pg_toast."));
        let toast = toast.unwrap_or_else(|| panic!("{found:#?}"));
        assert_eq!(toast.kind, "leftover-index");
        assert!(toast.detail.contains("public.orders"), "{toast:?}");
        for leftover in janitor(&harness, true).await {
            assert!(
                leftover.repair.is_empty() || leftover.outcome.starts_with("repaired"),
                "{leftover:?}"
            );
        }
        let remaining: Vec<String> = janitor(&harness, false)
            .await
            .into_iter()
            .map(|it| it.object)
            .collect();
        assert_eq!(remaining, ["public.parts_x"]);
    });
}

#[test]
fn a_schema_dump_has_no_password() {
    on_each_version(|fixture| async move {
        let harness = RolloutHarness::new(&fixture).await;
        harness.reset().await;
        let sql_with_password = "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w OPTIONS (host 'far'); \
                       CREATE USER MAPPING FOR app SERVER s OPTIONS (password 'it''s MARKER')";
        harness.observer().query(sql_with_password).await;
        let observer = harness.observer();
        let consensus = CrashingConsensus {
            node: NodeId(1),
            group: observer.group.clone(),
            crash_plan: CrashPlan::none(),
        };
        let epoch = observer.group.state.borrow().epoch;
        let rollouts = Rollouts::new(
            Arc::new(consensus),
            Some(Arc::new(observer.server)),
            move || Some(epoch),
            Default::default(),
        );
        let mut client = RolloutClient::new(RolloutService::server(rollouts));
        let request = SchemaRequest {
            database: super::fixture::DATABASE.to_owned(),
        };
        let dump = client.schema(request).await.unwrap().into_inner().dump;
        assert!(
            dump.contains("host 'far'") && dump.contains("password '<redacted>'"),
            "{dump}"
        );
        assert!(!dump.contains("MARKER"), "{dump}");
    });
}
