//! Tests nodes that return under the same name, but without the data that they acknowledged.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Result, ensure};
use lab::{DEADLINE, Lab, Mono, wait_until};
use std::path::Path;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_with_outdated_data_is_not_promoted() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "oldcopy", |cluster| {
        let cluster = cluster.data_nodes(2).witnesses(1);
        cluster.sync_mode("strict").timing("lan-fast")
    })
    .await?;
    let (primary, standby) = (fixture.first_primary.clone(), fixture.standbys[0].clone());
    let data = fixture.cluster.node(&standby).data_dir()?.to_owned();
    // Save a copy of the standby's data directory, then let the standby confirm more commits.
    let older = data.with_extension("older");
    fixture.cluster.node_mut(&standby).power_off()?;
    copy(&data, &older).await?;
    fixture.cluster.node_mut(&standby).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
    fixture.writer.wait_for_acks(200, DEADLINE).await?;

    fixture.cluster.node_mut(&standby).power_off()?;
    fixture.cluster.node_mut(&primary).power_off()?;
    // With both data nodes down, put the outdated copy back. `explain --shut` lists the checks that block a promotion,
    // and must name the primary as the node that has the missing commits.
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&older, &data)?;
    fixture.cluster.node_mut(&standby).start().await?;
    wait_until(
        "the promotion checks block the outdated standby",
        RECOVERY_TIMEOUT,
        || async {
            let explanation = fixture.cluster.pgctl_ok(&["explain", "--shut"]).await?;
            let check = explanation
                .lines()
                .find(|line| line.contains("acknowledged-commits-are-kept"));
            ensure!(
                check.is_some_and(|check| check.contains(&primary)),
                "{explanation}"
            );
            Ok(())
        },
    )
    .await?;
    ensure!(
        !fixture.cluster.node(&standby).endpoint_is_ok("/primary").await,
        "the standby was promoted without commits that it had acknowledged"
    );
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.finish().await?;
    Ok(())
}

async fn copy(from: &Path, to: &Path) -> Result<()> {
    let copied = tokio::process::Command::new("cp")
        .args(["--archive", "--no-target-directory"])
        .args([from, to])
        .status()
        .await?;
    ensure!(copied.success(), "cp exited with {copied}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replaces_only_standby_in_strict_mode() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "machine", |cluster| {
        let cluster = cluster.data_nodes(2).witnesses(1);
        cluster.sync_mode("strict").timing("lan-fast")
    })
    .await?;
    fixture.writer.wait_for_acks(100, DEADLINE).await?;
    let lost = fixture.standbys[0].clone();
    let node = fixture.cluster.node_mut(&lost);
    let (state, data) = (node.config.node.state_dir.clone(), node.data_dir()?.to_owned());
    let at = node.power_off()?;
    std::fs::remove_dir_all(state)?;
    std::fs::remove_dir_all(data)?;
    fixture.cluster.node_mut(&lost).start().await?;
    fixture.writable_after(at).await?;
    fixture.finish().await?;
    Ok(())
}
