//! Tests a major upgrade with a logical replication consumer that only polls its slot occasionally.
//!
//! In the phase `following`, the new cluster replicates from the old one. A cutover switches the clients to it
//! (`switched`), and a rollback switches them back. The consumer's slot must move with them. `not-carried-out` is the
//! ID of the error for a cutover that did not take place.

use crate::cli_helpers::expect_error_id;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    new_servers, start_upgrade, switch_clusters, two_versions, upgrade_status, wait_for_phase,
};
use anyhow::{Result, ensure};
use lab::{Lab, sql, wait_until};
use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

const SLOTS: &str = "SELECT string_agg(slot_name, ', ' ORDER BY slot_name) FROM pg_replication_slots \
    WHERE slot_name = 'polled' OR slot_name LIKE 'upgrade_reader%'";

/// The consumer's polling interval.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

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
async fn disconnected_consumer_misses_no_change() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "polled", |cluster| {
        cluster
            .postgres(old)
            .data_nodes(1)
            .parameter("wal_level", "logical")
    })
    .await?;
    let old = fixture.cluster.pg_addresses()[0];
    let new_server = new_servers(&[old])[0];
    sql::query(old, "CREATE TABLE notes (word text PRIMARY KEY)").await?;
    sql::query(old, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start_upgrade(&fixture, new, &[]).await?;
    wait_for_phase(&fixture, "following").await?;

    let create_slot = "SELECT pg_create_logical_replication_slot('polled', 'test_decoding')";
    sql::query(old, create_slot).await?;
    write(old, "first").await?;
    // Nothing reads the slot yet, so the cutover times out waiting for its consumer.
    expect_error_id(
        &fixture.cluster,
        &["upgrade", "cutover", "--yes"],
        "not-carried-out",
        &["pg_drop_replication_slot('polled')"],
    )
    .await?;

    // From now on the consumer polls regularly, and retries after a disconnect.
    let mut consumed = BTreeSet::new();
    let polling = async {
        loop {
            consumed.extend(read(old).await.unwrap_or_default());
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        outcome = switch_clusters(&fixture, "cutover", "switched") => outcome.map(drop)?,
        () = polling => {}
    }
    ensure!(consumed.contains("first"), "{consumed:?}");

    let outcome = || async { sql::value(new_server, SLOTS).await };
    let slots = wait_until("the new cluster accepts clients", RECOVERY_TIMEOUT, outcome).await?;
    ensure!(slots == "polled", "{slots}");
    write(new_server, "second").await?;
    // The consumer never connects to the new cluster. A rollback must work anyway.
    switch_clusters(&fixture, "rollback", "following").await?;
    wait_until(
        "the consumer reads the new cluster's changes",
        RECOVERY_TIMEOUT,
        || async {
            let consumed = read(old).await?;
            ensure!(consumed.contains("second"), "{consumed:?}");
            Ok(())
        },
    )
    .await?;
    let note = upgrade_status(&fixture).await?["upgrade"]["note"].to_string();
    ensure!(note.contains("resume at their previous positions"), "{note}");
    Ok(())
}
