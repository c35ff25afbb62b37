//! Tests the preparation of a standby's data directory before its server starts, including its copies of logical
//! replication slots.
//!
//! Each test runs against real servers of every installed PostgreSQL version. `fixture.primary("n1", 2)` starts a
//! primary named n1 on timeline 2. `conf(None)` is a configuration without an upstream server.

use crate::fixture::{Fixture, Node, TIMEOUT, conf, on_each_version};
use agent_core::pg::TimelineId;
use agent_postgres::{ServerConf, StopMode};

async fn stop(node: &Node) {
    node.pg.lifecycle().stop(StopMode::Fast, TIMEOUT).await.unwrap();
    node.pg.lifecycle().wait_exit(TIMEOUT).await.unwrap();
}

#[test]
fn standby_starts_after_interrupted_timeline_switch() {
    on_each_version(|fixture| async move {
        let first = fixture.primary("n1", 2).await;
        let (second, third) = (
            fixture.standby_of(&first, "n2").await,
            fixture.standby_of(&first, "n3").await,
        );
        first
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t VALUES (1)")
            .await
            .unwrap();
        let end = first.pg.checkpoints().current_wal_flush().await.unwrap();
        for standby in [&second, &third] {
            standby.until_standby(|view| view.replay >= end).await;
        }
        third.pg.sessions().run_sql("CHECKPOINT").await.unwrap();
        stop(&third).await;
        second
            .pg
            .standby()
            .disconnect_upstream(&conf(None))
            .await
            .unwrap();
        second
            .pg
            .promotion()
            .promote(TimelineId(3), TIMEOUT)
            .await
            .unwrap();

        // Create the files that the WAL receiver writes just before the new timeline's first data arrives.
        let (user, group) = third.pg.server_account();
        let segment = second.value("SELECT pg_walfile_name(pg_current_wal_lsn())").await;
        let history = std::fs::read(second.config.data_dir.join("pg_wal/00000003.history")).unwrap();
        for (name, content) in [("00000003.history", history), (&segment, vec![0; 16 << 20])] {
            let path = third.config.data_dir.join("pg_wal").join(name);
            std::fs::write(&path, content).unwrap();
            std::os::unix::fs::chown(&path, Some(user), Some(group)).unwrap();
        }
        third.pg.lifecycle().start(&conf(None)).await.unwrap();
        third.until_standby(|view| view.replay >= end).await;
    });
}

fn node_with_wal_level(fixture: &Fixture, name: &str, wal_level: &str) -> Node {
    let mut config = fixture.config(name);
    config
        .parameters
        .insert("wal_level".to_owned(), wal_level.to_owned());
    Node::open(config)
}

/// Returns a primary that was restarted with `wal_level = logical`.
async fn logical_primary(fixture: &Fixture) -> Node {
    stop(&fixture.primary("n1", 2).await).await;
    let primary = node_with_wal_level(fixture, "n1", "logical");
    primary.pg.lifecycle().start(&conf(None)).await.unwrap();
    primary.until_standby(|_| true).await;
    primary
        .pg
        .promotion()
        .promote(TimelineId(3), TIMEOUT)
        .await
        .unwrap();
    primary
}

#[test]
fn new_copy_gets_logical_slots_if_supported() {
    const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
    on_each_version(|fixture| async move {
        let primary = logical_primary(&fixture).await;
        // Each standby comes with the number of slot copies that it must get.
        let standbys = [
            (node_with_wal_level(&fixture, "n2", "logical"), "1"),
            (node_with_wal_level(&fixture, "n3", "replica"), "0"),
        ];
        for (node, _) in &standbys {
            node.pg
                .data_copy()
                .base_backup(&primary.upstream("copy"), |_, _| {})
                .await
                .unwrap();
        }
        primary
            .value("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')")
            .await;
        for (node, expected) in &standbys {
            node.pg
                .lifecycle()
                .start(&conf(Some(primary.upstream(&node.config.node_name))))
                .await
                .unwrap();
            node.until_streaming().await;
            assert_eq!(node.value(SLOTS).await, *expected);
        }
    });
}

#[test]
fn a_promotion_drops_a_slot_copy_that_is_ahead_of_its_wal() {
    const SLOTS: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'cdc'";
    on_each_version(|fixture| async move {
        let primary = logical_primary(&fixture).await;
        let node = node_with_wal_level(&fixture, "n2", "logical");
        node.pg
            .data_copy()
            .base_backup(&primary.upstream("copy"), |_, _| {})
            .await
            .unwrap();
        primary
            .pg
            .sessions()
            .run_sql("INSERT INTO public.t SELECT generate_series(1, 10000)")
            .await
            .unwrap();
        primary
            .value("SELECT pg_create_logical_replication_slot('cdc', 'pgoutput')")
            .await;
        // The standby gets the slot copy, but cannot stream.
        let stalled = ServerConf {
            slot: Some("missing".to_owned()),
            ..conf(Some(primary.upstream("n2")))
        };
        node.pg.lifecycle().start(&stalled).await.unwrap();
        node.until_standby(|_| true).await;
        assert_eq!(node.value(SLOTS).await, "1");
        node.pg.standby().disconnect_upstream(&conf(None)).await.unwrap();
        let fork = node.pg.promotion().promote(TimelineId(5), TIMEOUT).await.unwrap();
        node.pg.logical_slots().leave_wal_gap(fork.lsn).await.unwrap();
        assert_eq!(node.value(SLOTS).await, "0");
    });
}
