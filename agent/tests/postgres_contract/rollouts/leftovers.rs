//! Tests the leftovers that the janitor finds, and the redaction of schema dumps.

use super::mortal::{Fate, MortalSeat};
use super::stage::Stage;
use crate::bench::on_each_version;
use agent_core::ids::NodeId;
use agent_rollout::{RolloutService, Rollouts};
use proto::rollout::rollout_client::RolloutClient;
use proto::rollout::{JanitorRequest, Leftover, SchemaRequest};
use std::sync::Arc;

async fn janitor(stage: &Stage, repair: bool) -> Vec<Leftover> {
    let visitor = stage.visitor();
    let seat = MortalSeat {
        node: NodeId(1),
        group: visitor.group.clone(),
        fate: Fate::none(),
    };
    let epoch = visitor.group.state.borrow().epoch;
    let rollouts = Rollouts::new(
        Arc::new(seat),
        Some(Arc::new(visitor.server)),
        move || Some(epoch),
        Default::default(),
    );
    let mut client = RolloutClient::new(RolloutService::server(rollouts));
    let request = JanitorRequest {
        database: super::stage::DATABASE.to_owned(),
        repair,
    };
    client.janitor(request).await.unwrap().into_inner().leftovers
}

#[test]
fn invalid_indexes_are_found_where_nobody_looks() {
    on_each_version(|bench| async move {
        let stage = Stage::set(&bench).await;
        stage.reset().await;
        let visitor = stage.visitor();
        visitor
            .ask("SET ROLE app; CREATE INDEX parts_x ON ONLY parts (x); CREATE INDEX parts_2_x ON parts_2 (x); \
                  ALTER INDEX parts_x ATTACH PARTITION parts_2_x")
            .await;
        // Terminate a concurrent reindex while it waits.
        let program = visitor
            .program("shop", "UPDATE orders SET touched = 1 WHERE id = 1")
            .await;
        let rebuild = async {
            let session = visitor.program("rebuild", "COMMIT").await;
            session
                .rows("REINDEX TABLE CONCURRENTLY orders")
                .await
                .expect_err("it is ended");
        };
        let ends = async {
            visitor
                .until("SELECT EXISTS (SELECT FROM pg_index WHERE NOT indisvalid AND indexrelid::regclass::text LIKE 'pg_toast%')")
                .await;
            visitor
                .ask("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'rebuild'")
                .await;
        };
        tokio::join!(rebuild, ends);
        program.rows("COMMIT").await.unwrap();

        let found = janitor(&stage, false).await;
        let partitioned = found.iter().find(|it| it.object == "public.parts_x");
        let partitioned = partitioned.unwrap_or_else(|| panic!("{found:#?}"));
        assert!(
            partitioned.detail.contains("public.parts_1, public.parts_3"),
            "{partitioned:?}"
        );
        let long = found.iter().find(|it| it.object.starts_with("pg_toast."));
        let long = long.unwrap_or_else(|| panic!("{found:#?}"));
        assert_eq!(long.kind, "leftover-index");
        assert!(long.detail.contains("public.orders"), "{long:?}");
        for leftover in janitor(&stage, true).await {
            assert!(
                leftover.repair.is_empty() || leftover.outcome.starts_with("repaired"),
                "{leftover:?}"
            );
        }
        let left: Vec<String> = janitor(&stage, false)
            .await
            .into_iter()
            .map(|it| it.object)
            .collect();
        assert_eq!(left, ["public.parts_x"]);
    });
}

#[test]
fn a_schema_dump_has_no_password() {
    on_each_version(|bench| async move {
        let stage = Stage::set(&bench).await;
        stage.reset().await;
        let planted = "CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w OPTIONS (host 'far'); \
                       CREATE USER MAPPING FOR app SERVER s OPTIONS (password 'it''s MARKER')";
        stage.visitor().ask(planted).await;
        let visitor = stage.visitor();
        let seat = MortalSeat {
            node: NodeId(1),
            group: visitor.group.clone(),
            fate: Fate::none(),
        };
        let epoch = visitor.group.state.borrow().epoch;
        let rollouts = Rollouts::new(
            Arc::new(seat),
            Some(Arc::new(visitor.server)),
            move || Some(epoch),
            Default::default(),
        );
        let mut client = RolloutClient::new(RolloutService::server(rollouts));
        let request = SchemaRequest {
            database: super::stage::DATABASE.to_owned(),
        };
        let dump = client.schema(request).await.unwrap().into_inner().dump;
        assert!(
            dump.contains("host 'far'") && dump.contains("password '<redacted>'"),
            "{dump}"
        );
        assert!(!dump.contains("MARKER"), "{dump}");
    });
}
