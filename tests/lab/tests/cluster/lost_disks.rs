//! Tests nodes that return under the same name, but without the data that they acknowledged.

use crate::scene::{RECOVERY, Scene};
use anyhow::{Result, ensure};
use lab::{DEADLINE, Lab, Mono, wait_until};
use std::path::Path;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_with_an_older_copy_of_its_data_does_not_take_over() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "oldcopy", |cluster| {
        let cluster = cluster.data_nodes(2).witnesses(1);
        cluster.sync_mode("strict").timing("lan-fast")
    })
    .await?;
    let (primary, standby) = (scene.first.clone(), scene.others[0].clone());
    let data = scene.cluster.node(&standby).data_dir()?.to_owned();
    let older = data.with_extension("older");
    scene.cluster.node_mut(&standby).power_off()?;
    copy(&data, &older).await?;
    scene.cluster.node_mut(&standby).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
    scene.writer.wait_for_acks(200, DEADLINE).await?;

    scene.cluster.node_mut(&standby).power_off()?;
    scene.cluster.node_mut(&primary).power_off()?;
    std::fs::remove_dir_all(&data)?;
    std::fs::rename(&older, &data)?;
    scene.cluster.node_mut(&standby).start().await?;
    wait_until("the promotion gate blocks the outdated standby", RECOVERY, || async {
        let said = scene.cluster.pgctl_ok(&["explain", "--shut"]).await?;
        let gate = said
            .lines()
            .find(|line| line.contains("acknowledged-commits-are-kept"));
        ensure!(gate.is_some_and(|gate| gate.contains(&primary)), "{said}");
        Ok(())
    })
    .await?;
    ensure!(
        !scene.cluster.node(&standby).says("/primary").await,
        "it took over without what it had acknowledged"
    );
    scene.cluster.node_mut(&primary).start().await?;
    scene.end().await?;
    Ok(())
}

async fn copy(from: &Path, to: &Path) -> Result<()> {
    let copied = tokio::process::Command::new("cp")
        .args(["--archive", "--no-target-directory"])
        .args([from, to])
        .status()
        .await?;
    ensure!(copied.success(), "cp ended with {copied}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_standby_is_replaced_while_every_commit_waits_for_it() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "machine", |cluster| {
        let cluster = cluster.data_nodes(2).witnesses(1);
        cluster.sync_mode("strict").timing("lan-fast")
    })
    .await?;
    scene.writer.wait_for_acks(100, DEADLINE).await?;
    let lost = scene.others[0].clone();
    let node = scene.cluster.node_mut(&lost);
    let (state, data) = (node.config.node.state_dir.clone(), node.data_dir()?.to_owned());
    let at = node.power_off()?;
    std::fs::remove_dir_all(state)?;
    std::fs::remove_dir_all(data)?;
    scene.cluster.node_mut(&lost).start().await?;
    scene.writable_after(at).await?;
    scene.end().await?;
    Ok(())
}
