//! Tests that replication slots and their positions survive a change of primary.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, sql, wait_until};
use std::time::{Duration, Instant};

/// The first major version in which standbys synchronize logical slots natively.
const KEPT_BY_STANDBYS: u32 = 17;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_changes_goes_on_after_two_switchovers() -> Result<()> {
    let server = binaries::newest_postgres()?;
    ensure!(
        binaries::major_version(&server) >= KEPT_BY_STANDBYS,
        "PGCTL_TEST_PG_BINDIRS has no server that keeps logical slots on standbys"
    );
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "reader", |cluster| {
        cluster
            .postgres(&server)
            .data_nodes(2)
            .witnesses(1)
            .parameter("wal_level", "logical")
            .parameter("sync_replication_slots", "on")
    })
    .await?;
    let address = |name: &str| scene.cluster.node(name).pg_address();
    sql::query(address(&scene.first)?, "CREATE TABLE noted (id int)").await?;
    let make = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding', false, false, true)";
    sql::query(address(&scene.first)?, make).await?;

    let read = "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL) \
                WHERE data LIKE 'table public.noted:%'";
    let kept = "SELECT count(*) FROM pg_replication_slots \
                WHERE slot_name = 'reader' AND synced AND NOT temporary";
    let mut seen = Vec::new();
    let mut primary = scene.first.clone();
    for turn in 0..3 {
        if turn > 0 {
            let standby = scene.cluster.data_nodes().map(lab::Node::name);
            let standby = standby
                .filter(|name| *name != primary)
                .last()
                .context("two nodes")?;
            let begun = Instant::now();
            // The standby restarts to get its copy of an inactive slot.
            while sql::value(address(standby)?, kept).await.unwrap_or_default() != "1" {
                ensure!(begun.elapsed() < RECOVERY, "{standby} does not keep the slot");
                // A synchronized slot becomes persistent only after the consumer has advanced past the copy's starting
                // position.
                sql::query(address(&primary)?, "SELECT pg_log_standby_snapshot()").await?;
                seen.extend(sql::query(address(&primary)?, read).await?);
                tokio::time::sleep(Duration::from_millis(300)).await;
            }
            scene.cluster.wait_all_in_sync(RECOVERY).await?;
            scene.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
            primary = scene.cluster.wait_all_in_sync(RECOVERY).await?;
        }
        let write = format!("INSERT INTO noted VALUES ({turn})");
        sql::query(address(&primary)?, &write).await?;
    }
    seen.extend(sql::query(address(&primary)?, read).await?);
    let seen: Vec<String> = seen.into_iter().flatten().flatten().collect();
    let written: Vec<String> = (0..3)
        .map(|turn| format!("table public.noted: INSERT: id[integer]:{turn}"))
        .collect();
    ensure!(seen == written, "{seen:?}");
    scene.end().await?;
    Ok(())
}

/// Older standbys cannot synchronize logical slots, and newer ones do so only for slots with the `failover` option.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_changes_goes_on_after_a_failover_whatever_the_version() -> Result<()> {
    for server in binaries::postgres_bin_dirs()? {
        let lab = Lab::new()?;
        let scene = Scene::start(&lab, "slots", |cluster| {
            cluster
                .timing("default")
                .postgres(&server)
                .parameter("wal_level", "logical")
        })
        .await?;
        let address = |name: &str| scene.cluster.node(name).pg_address();
        let first = address(&scene.first)?;
        sql::query(first, "CREATE TABLE noted (id int)").await?;
        sql::query(
            first,
            "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')",
        )
        .await?;
        sql::query(first, "INSERT INTO noted VALUES (0)").await?;
        let read = "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL) \
                    WHERE data LIKE 'table public.noted:%'";
        let copied = |than: String| {
            format!(
                "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader' \
                 AND confirmed_flush_lsn >= '{than}'"
            )
        };
        let confirmed = "SELECT confirmed_flush_lsn FROM pg_replication_slots WHERE slot_name = 'reader'";
        let mut seen = sql::query(first, read).await?;
        let than = sql::value(first, confirmed).await?;
        for standby in &scene.others {
            let begun = Instant::now();
            while sql::value(address(standby)?, &copied(than.clone()))
                .await
                .unwrap_or_default()
                != "1"
            {
                ensure!(begun.elapsed() < RECOVERY, "{standby} has no copy of the slot");
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        scene.cluster.wait_all_in_sync(RECOVERY).await?;
        sql::query(first, "INSERT INTO noted VALUES (1)").await?;

        let mut scene = scene;
        let killed = scene.cluster.node_mut(&scene.first.clone()).power_off()?;
        let second = scene.writable_after(killed).await?;
        let address = |name: &str| scene.cluster.node(name).pg_address();
        sql::query(address(&second)?, "INSERT INTO noted VALUES (2)").await?;
        seen.extend(sql::query(address(&second)?, read).await?);
        let seen: Vec<String> = seen.into_iter().flatten().flatten().collect();
        let written: Vec<String> = (0..3)
            .map(|id| format!("table public.noted: INSERT: id[integer]:{id}"))
            .collect();
        ensure!(seen == written, "{}: {seen:?}", server.display());
        scene.cluster.node_mut(&scene.first.clone()).start().await?;
        sql::query(
            address_of(&scene, &second)?,
            "SELECT pg_drop_replication_slot('reader')",
        )
        .await?;
        let other = scene
            .others
            .iter()
            .find(|other| **other != second)
            .context("three nodes")?;
        let copies = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader'";
        wait_until("the copy goes with the slot", RECOVERY, || async {
            ensure!(
                sql::value(address_of(&scene, other)?, copies).await? == "0",
                "it is there"
            );
            Ok(())
        })
        .await?;
        let create = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')";
        sql::query(address_of(&scene, &second)?, create).await?;
        wait_until("a new slot with the same name is copied", RECOVERY, || async {
            ensure!(
                sql::value(address_of(&scene, other)?, copies).await? == "1",
                "no copy"
            );
            Ok(())
        })
        .await?;
        scene.end().await?;
    }
    Ok(())
}

fn address_of(scene: &Scene, node: &str) -> Result<std::net::SocketAddr> {
    scene.cluster.node(node).pg_address()
}

/// `pg_receivewal`, Barman and similar tools create their own physical slots.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_of_wal_from_outside_finds_his_slot_on_the_next_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "outside").build()?;
    cluster.start().await?;
    let first = cluster.wait_all_in_sync(RECOVERY).await?;
    let on = |name: &str| cluster.node(name).pg_address();
    let made = "SELECT restart_lsn FROM pg_create_physical_replication_slot('barman', true), pg_replication_slots LIMIT 1";
    sql::query(on(&first)?, made).await?;
    let begins = "SELECT coalesce(min(restart_lsn)::text, 'none') FROM pg_replication_slots WHERE slot_name = 'barman'";
    let kept = sql::value(on(&first)?, begins).await?;
    for node in cluster.data_nodes() {
        let address = node.pg_address()?;
        let copied = wait_until("every node has the slot", RECOVERY, || async {
            let ahead = format!(
                "SELECT '{kept}'::pg_lsn >= restart_lsn FROM pg_replication_slots WHERE slot_name = 'barman'"
            );
            ensure!(
                sql::value(address, &ahead).await? == "t",
                "{} would lose WAL",
                node.name()
            );
            Ok(())
        });
        copied.await.with_context(|| node.log_tail(30))?;
    }
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let second = cluster.wait_all_in_sync(RECOVERY).await?;
    ensure!(second != first && sql::value(on(&second)?, begins).await? != "none");
    // Dropping the slot removes it from every node, including the one where it was created.
    sql::query(on(&second)?, "SELECT pg_drop_replication_slot('barman')").await?;
    for node in cluster.data_nodes() {
        let address = node.pg_address()?;
        let gone = wait_until("no node keeps WAL for it", RECOVERY, || async {
            ensure!(sql::value(address, begins).await? == "none", "{}", node.name());
            Ok(())
        });
        gone.await.with_context(|| node.log_tail(30))?;
    }
    Ok(())
}
