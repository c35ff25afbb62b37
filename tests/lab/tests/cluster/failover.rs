//! Tests failover after the loss of a node or a server.
//!
//! The `Fixture` is a three-node cluster with clients that write continuously. Its `finish` method checks that no
//! acknowledged row was lost and that two servers never acknowledged writes at the same time.

use crate::disks::wait_for_new_primary;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Result, ensure};
use lab::{DEADLINE, Lab, Mono, binaries, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn primary_loses_power_and_rejoins() -> Result<()> {
    for bin_dir in binaries::postgres_bin_dirs()? {
        // Use a new lab for each version, because nodes with the same name in one lab share their directories.
        let lab = Lab::new()?;
        let mut fixture = Fixture::start(&lab, "power", |cluster| {
            cluster.postgres(bin_dir).timing("lan-fast")
        })
        .await?;
        let first_primary = fixture.first_primary.clone();
        let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
        let new_primary = fixture.writable_after(powered_off_at).await?;
        ensure!(
            new_primary != first_primary,
            "a node without power cannot be the primary"
        );
        fixture.cluster.node_mut(&first_primary).start().await?;
        fixture.finish().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn killed_postmaster_triggers_failover() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "kill", |cluster| cluster.timing("default")).await?;
    fixture
        .cluster
        .node(&fixture.first_primary)
        .signal_postmaster(Signal::SIGKILL)?;
    // The backends outlive the postmaster briefly and may still acknowledge writes, so wait for the new primary first.
    wait_for_new_primary(&fixture.cluster, &fixture.first_primary).await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn synchronous_set_shrinks_and_grows_with_standby_loss() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "shrink", |cluster| cluster.timing("default")).await?;
    let lost_standby = fixture.standbys[0].clone();
    let powered_off_at = fixture.cluster.node_mut(&lost_standby).power_off()?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    let primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        primary == fixture.first_primary,
        "the loss of a standby must not move the primary"
    );
    // Once the set has shrunk, the cluster also survives the loss of the primary.
    wait_until("the synchronous set is settled", DEADLINE, || async {
        let names = fixture
            .cluster
            .node(&primary)
            .sql("SHOW synchronous_standby_names")
            .await?;
        let names = names.concat().concat_names();
        // A standby's entry is its node name, followed by `_e` and the number of the primary's term of office (the
        // epoch).
        ensure!(!names.contains(&format!("{lost_standby}_e")), "{names}");
        Ok(())
    })
    .await?;
    let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
    fixture.cluster.node_mut(&lost_standby).start().await?;
    fixture.writable_after(powered_off_at).await?;
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_recovers_from_power_loss_in_any_order() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "cold", |cluster| cluster.timing("lan-fast")).await?;
    for order in [["n3", "n1", "n2"], ["n2", "n3", "n1"]] {
        for name in ["n1", "n2", "n3"] {
            fixture.cluster.node_mut(name).power_off()?;
        }
        let powered_off_at = Mono::now();
        for name in order {
            fixture.cluster.node_mut(name).start().await?;
        }
        fixture.writable_after(powered_off_at).await?;
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_automatic_failover_without_synchronous_standby() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "degrade", |cluster| cluster.timing("lan-fast")).await?;
    for name in fixture.standbys.clone() {
        fixture.cluster.node_mut(&name).power_off()?;
    }
    // A majority of the agents is down, so the primary must stop accepting writes.
    let first_primary = fixture.first_primary.clone();
    wait_until(
        "the primary has stopped acknowledging",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(
                !fixture
                    .cluster
                    .node(&first_primary)
                    .endpoint_is_ok("/primary")
                    .await,
                "/primary still answers 200"
            );
            Ok(())
        },
    )
    .await?;
    // With the primary down too, a single standby must not be promoted, because it may lack rows.
    fixture.cluster.node_mut(&first_primary).power_off()?;
    let first_standby = fixture.standbys[0].clone();
    fixture.cluster.node_mut(&first_standby).start().await?;
    // A failover with the `lan-fast` profile would complete well within these polls.
    for _ in 0..20 {
        let is_primary = fixture
            .cluster
            .node(&first_standby)
            .endpoint_is_ok("/primary")
            .await;
        ensure!(!is_primary, "the only running standby was promoted");
        tokio::time::sleep(std::time::Duration::from_millis(250)).await;
    }
    let restarted = Mono::now();
    fixture.cluster.node_mut(&first_primary).start().await?;
    fixture.writable_after(restarted).await?;
    let second_standby = fixture.standbys[1].clone();
    fixture.cluster.node_mut(&second_standby).start().await?;
    fixture.finish().await?;
    Ok(())
}

/// Joins the only field of the only row.
trait ConcatNames {
    fn concat_names(self) -> String;
}

impl ConcatNames for Vec<Option<String>> {
    fn concat_names(self) -> String {
        self.into_iter().flatten().collect()
    }
}
