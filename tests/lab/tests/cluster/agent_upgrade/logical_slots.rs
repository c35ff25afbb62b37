//! Tests that the slot copies of release 0.4.0 remain usable after a rolling upgrade, while their consumer is stopped.

use super::{force_failover, released_bin_dir, replace_agent};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::logical_slot_consumers::wait_for_copies;
use anyhow::Result;
use lab::{Cluster, Lab, binaries, sql};

async fn copies_are_taken_over(major: u32) -> Result<()> {
    let Some(released_dir) = released_bin_dir("c126b319") else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "slots").postgres(binaries::postgres_version(major)?);
    // The lease must outlast an agent's restart on a busy machine: a failover between two versions may drop the slot.
    let mut cluster = builder.timing("wan").parameter("wal_level", "logical").build()?;
    for name in cluster.names() {
        cluster.node_mut(&name).pgctl_bin_dir = Some(released_dir.clone());
    }
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let first = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    for statement in [
        "CREATE TABLE noted (id int)",
        "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')",
        "INSERT INTO noted VALUES (1)",
    ] {
        sql::query(first, statement).await?;
    }
    for server in fixture.cluster.pg_addresses() {
        wait_for_value(
            server,
            "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader'",
            "1",
        )
        .await?;
    }
    // That release does not mark a former primary's slot as a copy.
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    for name in fixture.cluster.names() {
        replace_agent(&mut fixture, &name, None).await?;
    }
    wait_for_copies(&fixture.cluster, &["reader"]).await?;
    force_failover(&mut fixture).await?;
    let primary = fixture
        .cluster
        .node(&fixture.cluster.primary().await?)
        .pg_address()?;
    let changes =
        "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL) WHERE data LIKE '%.noted:%'";
    assert_eq!(
        sql::value(primary, changes).await?,
        "table public.noted: INSERT: id[integer]:1"
    );
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_16() -> Result<()> {
    copies_are_taken_over(16).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn postgresql_18() -> Result<()> {
    copies_are_taken_over(18).await
}
