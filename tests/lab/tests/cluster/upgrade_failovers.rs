//! Tests failovers during a major upgrade.
//!
//! An upgrade builds a new cluster next to the old one. With logical replication, its phases are `copying` and
//! `following`. With `pg_upgrade`, they are `building` and `ready`. A cutover then switches the clients to the new
//! cluster (`switched`), and a rollback switches them back.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    logs, new_servers, start_upgrade, switch_clusters, switch_writer, two_versions, upgradable_cluster,
    wait_for_phase, writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, sql, verify, wait_until};
use std::net::SocketAddr;

/// Creates enough rows that their copy can be interrupted.
const LARGE_TABLE: &str = "CREATE TABLE goods (id int PRIMARY KEY, note text);
INSERT INTO goods SELECT n, repeat('x', 200) FROM generate_series(1, 400000) n;
ALTER TABLE lab_writes REPLICA IDENTITY FULL;";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn upgrade_survives_failovers_during_copy_and_after_cutover() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "falls", |cluster| upgradable_cluster(cluster, old)).await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all = [old_servers.clone(), new_addresses.clone()].concat();
    sql::query(
        fixture.cluster.node(&fixture.first_primary).pg_address()?,
        LARGE_TABLE,
    )
    .await?;
    switch_writer(&mut fixture, &all).await?;

    start_upgrade(&fixture, new, &[]).await?;
    wait_for_phase(&fixture, "copying").await?;
    fail_over(&mut fixture).await?;
    wait_for_phase(&fixture, "following").await?;

    switch_clusters(&fixture, "cutover", "switched").await?;
    let serving = writable_server(&all).await?;
    ensure!(new_addresses.contains(&serving), "clients are still at {serving}");
    // Fail over immediately. The standby must have the reverse replication slot before the cutover.
    let failed_node = node_of(&fixture, serving)?;
    fixture.cluster.node_mut(&failed_node).power_off()?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let successor = wait_until(
        "the new cluster has another primary",
        RECOVERY_TIMEOUT,
        || async { writable_server(&all).await },
    )
    .await?;
    ensure!(
        new_addresses.contains(&successor) && successor != serving,
        "clients are at {successor}"
    );
    fixture.cluster.node_mut(&failed_node).start().await?;

    let rollback = switch_clusters(&fixture, "rollback", "following").await;
    rollback.with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&all).await?;
    ensure!(
        old_servers.contains(&final_primary),
        "clients are still at {final_primary}"
    );
    let history = fixture.writer.stop().await;
    let verdict = verify(final_primary, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_survives_failovers_before_cutover() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "early", |cluster| {
        cluster.postgres(old).data_nodes(2).witnesses(1).timing("default")
    })
    .await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    switch_writer(&mut fixture, &[old_servers, new_addresses.clone()].concat()).await?;

    start_upgrade(&fixture, new, &["--pg-upgrade"]).await?;
    wait_for_phase(&fixture, "building").await?;
    fail_over(&mut fixture).await?;
    wait_for_phase(&fixture, "ready").await?;
    fail_over(&mut fixture).await?;
    // The checks run again on the new primary.
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_phase(&fixture, "ready").await?;

    switch_clusters(&fixture, "cutover", "switched").await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let serving = writable_server(&new_addresses).await?;
    let history = fixture.writer.stop().await;
    let verdict = verify(serving, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

/// Powers off the primary until another server accepts writes. Waits for all nodes to be in sync first, because the
/// standby may have just restarted.
async fn fail_over(fixture: &mut Fixture) -> Result<()> {
    let failed_node = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.cluster.node_mut(&failed_node).power_off()?;
    fixture.writable_after(Mono::now()).await?;
    fixture.cluster.node_mut(&failed_node).start().await
}

/// Returns the name of the node on which `server` runs.
fn node_of(fixture: &Fixture, server: SocketAddr) -> Result<String> {
    let mut nodes = fixture.cluster.data_nodes();
    let found = nodes.find(|node| node.pg_address().is_ok_and(|address| address.ip() == server.ip()));
    found
        .map(|node| node.name().to_owned())
        .with_context(|| format!("no node has the address of {server}"))
}
