//! Tests network partitions. They need root for network namespaces, and are skipped without it.
//!
//! The `Fixture` is a three-node cluster with clients that write continuously. Its `finish` method checks that no
//! acknowledged row was lost and that two servers never acknowledged writes at the same time.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, Target, Writer, WriterOptions, verify, wait_until};

pub fn lab_with_network() -> Option<Lab> {
    match Lab::with_hosts() {
        Ok(lab) => Some(lab),
        Err(error) => {
            lab::skip("namespaces", format!("{error:#}"));
            None
        }
    }
}

/// Waits until a node other than `old` is the only primary.
async fn wait_for_failover(fixture: &Fixture, old: &str) -> Result<()> {
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        let primary = fixture.cluster.primary().await?;
        ensure!(primary != old, "{primary} is still the primary");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_over_when_primary_is_isolated() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "isolated", |cluster| cluster.timing("lan-fast")).await?;
    fixture.cluster.isolate(&fixture.first_primary)?;
    wait_for_failover(&fixture, &fixture.first_primary).await?;
    fixture.cluster.heal()?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_over_when_primary_reaches_only_clients() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "peers", |cluster| cluster.timing("lan-fast")).await?;
    fixture.cluster.isolate_from_peers(&fixture.first_primary)?;
    wait_for_failover(&fixture, &fixture.first_primary).await?;
    fixture.cluster.heal()?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_over_when_primary_cannot_receive() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "deaf", |cluster| cluster.timing("lan-fast")).await?;
    fixture.cluster.deafen(&fixture.first_primary)?;
    wait_for_failover(&fixture, &fixture.first_primary).await?;
    fixture.cluster.heal()?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn fails_over_when_primary_cannot_send() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "mute", |cluster| cluster.timing("lan-fast")).await?;
    fixture.cluster.mute(&fixture.first_primary)?;
    wait_for_failover(&fixture, &fixture.first_primary).await?;
    fixture.cluster.heal()?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn old_primary_stops_acknowledging_before_new_one_starts() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let fixture = Fixture::start(&lab, "loyal", |cluster| cluster.timing("lan-fast")).await?;
    let old = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    // These additional clients stay with the old primary, so they would notice if it acknowledged a write too late.
    let pinned = WriterOptions {
        first_client: 100,
        ..WriterOptions::default()
    };
    let pinned = Writer::start(Target::One(old), pinned);
    pinned.wait_for_acks(50, DEADLINE).await?;
    fixture.cluster.isolate_from_peers(&fixture.first_primary)?;
    wait_for_failover(&fixture, &fixture.first_primary).await?;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    let pinned = pinned.stop().await;
    fixture.cluster.heal()?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let others = fixture.writer.stop().await;
    let first_new_ack = others
        .acks
        .iter()
        .find(|ack| ack.server != old)
        .context("the new primary acknowledged no row")?;
    let old_primary_acks = pinned
        .acks
        .iter()
        .chain(&others.acks)
        .filter(|ack| ack.server == old);
    let last_old_ack = old_primary_acks
        .max_by_key(|ack| ack.acked)
        .context("the old primary acknowledged no row")?;
    ensure!(
        last_old_ack.acked < first_new_ack.acked,
        "{last_old_ack:?} was acknowledged after {first_new_ack:?}"
    );
    // The new primary must have the rows of both writers, including those that the old primary acknowledged.
    let mut all = others;
    all.acks.extend(pinned.acks);
    all.unknown.extend(pinned.unknown);
    let verdict = verify(fixture.cluster.node(&primary).pg_address()?, &all).await?;
    ensure!(
        verdict.is_clean(),
        "rows were lost, duplicated or fabricated: {verdict:?}"
    );
    Ok(())
}
