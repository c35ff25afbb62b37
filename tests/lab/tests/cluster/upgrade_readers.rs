//! Tests a major upgrade with a logical replication consumer that only polls its slot occasionally.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{led, new_servers, start, status, two_versions, until_phase};
use anyhow::{Result, ensure};
use lab::{Lab, sql, wait_until};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

const SLOTS: &str = "SELECT string_agg(slot_name, ', ' ORDER BY slot_name) FROM pg_replication_slots \
    WHERE slot_name = 'polled' OR slot_name LIKE 'upgrade_reader%'";

/// The consumer's polling interval.
const ASKS_EVERY: Duration = Duration::from_millis(200);

/// Consumes the slot, and returns the new rows of `notes`.
async fn read(server: SocketAddr) -> Result<BTreeSet<String>> {
    let changes = "SELECT substring(data FROM 'word.text.:''(.*)''') \
        FROM pg_logical_slot_get_changes('polled', NULL, NULL) WHERE data LIKE 'table public.notes: INSERT%'";
    let rows = sql::query(server, changes).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

async fn write(server: SocketAddr, word: &str) -> Result<()> {
    let row = format!("INSERT INTO notes VALUES ('{word}')");
    sql::query(server, &row).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reader_who_is_not_connected_misses_nothing() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let scene = Scene::start(&lab, "polled", |cluster| {
        cluster
            .postgres(old)
            .data_nodes(1)
            .parameter("wal_level", "logical")
    })
    .await?;
    let old = scene.cluster.pg_addresses()[0];
    let new_server = new_servers(&[old])[0];
    sql::query(old, "CREATE TABLE notes (word text PRIMARY KEY)").await?;
    sql::query(old, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start(&scene, new, &[]).await?;
    until_phase(&scene, "following").await?;

    let make = "SELECT pg_create_logical_replication_slot('polled', 'test_decoding')";
    sql::query(old, make).await?;
    write(old, "first").await?;
    wait_until("the lagging slot blocks the cutover", RECOVERY, || async {
        let refused = scene.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
        let why = String::from_utf8_lossy(&refused.stderr).into_owned();
        let told =
            why.contains("could not start the cutover") && why.contains("pg_drop_replication_slot('polled')");
        ensure!(told && !refused.status.success(), "{why}");
        Ok(())
    })
    .await?;

    // From now on the consumer polls regularly, and retries after a disconnect.
    let mut seen = BTreeSet::new();
    let asks = async {
        loop {
            seen.extend(read(old).await.unwrap_or_default());
            tokio::time::sleep(ASKS_EVERY).await;
        }
    };
    tokio::select! {
        there = led(&scene, "cutover", "switched") => there.map(drop)?,
        () = asks => {}
    }
    ensure!(seen.contains("first"), "{seen:?}");

    let there = || async { sql::value(new_server, SLOTS).await };
    let slots = wait_until("the new cluster accepts clients", RECOVERY, there).await?;
    ensure!(slots == "polled", "{slots}");
    write(new_server, "second").await?;
    // The consumer never connects to the new cluster. A rollback must work anyway.
    led(&scene, "rollback", "following").await?;
    wait_until("the consumer reads the new cluster's changes", RECOVERY, || async {
        let seen = read(old).await?;
        ensure!(seen.contains("second"), "{seen:?}");
        Ok(())
    })
    .await?;
    let note = status(&scene).await?["upgrade"]["note"].to_string();
    ensure!(note.contains("resume at their previous positions"), "{note}");
    Ok(())
}
