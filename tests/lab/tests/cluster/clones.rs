//! Tests copies of a node's disks on another machine, made by mistake while the node runs, or to move the node.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, Mono, Node, wait_until};
use std::path::Path;

/// The exit code of an agent that the cluster refuses as a clone.
const REFUSED: i32 = 77;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_clone_of_the_primary_is_refused_and_reported() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "clone", |cluster| cluster.sync_mode("quorum")).await?;
    let mut clone = clone_of(&fixture.cluster, &fixture.first_primary).await?;
    expect_refusal(&mut clone).await?;
    let events = fixture.cluster.pgctl_ok(&["events"]).await?;
    ensure!(events.contains("clone-refused"), "{events}");
    ensure!(fixture.cluster.primary().await? == fixture.first_primary);

    // The clone must not take over while its original is down.
    fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    fixture.cluster.node_mut(&fixture.first_primary).power_off()?;
    expect_refusal(&mut clone).await?;
    fixture.cluster.node_mut(&fixture.first_primary).start().await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_moved_node_rejoins_and_its_old_machine_is_refused() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "moved", |cluster| cluster.sync_mode("quorum")).await?;
    let name = fixture.standbys[0].clone();
    fixture.cluster.node_mut(&name).power_off()?;
    // Start a copy of the standby on a new machine. Its member list still has the old address, so it starts no server.
    let mut moved = clone_of(&fixture.cluster, &name).await?;
    let mut old = fixture.cluster.remove_node(&name);
    moved.start().await?;
    wait_until(
        "the agent objects to its old address",
        RECOVERY_TIMEOUT,
        || async {
            let log = moved.log_tail(10);
            ensure!(log.contains("peer.advertise"), "{log}");
            Ok(())
        },
    )
    .await?;
    ensure!(moved.postmaster_pid().is_none());
    moved.power_off()?;
    // With its own address corrected, the copy rejoins the cluster.
    for member in moved
        .config
        .cluster
        .members
        .iter_mut()
        .filter(|it| it.name == name)
    {
        member.peer = moved.config.peer.listen;
    }
    moved.start().await?;
    fixture.cluster.add_node(moved);
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    // The old machine must now be refused as a clone.
    expect_refusal(&mut old).await?;
    fixture.writer.wait_for_ack_after(Mono::now(), DEADLINE).await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_single_node_serves_its_copied_data_after_confirmation() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "copied").data_nodes(1);
    let mut cluster = builder.timing("default").build()?;
    cluster.start().await?;
    let name = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let create = "CREATE TABLE t AS SELECT generate_series(1, 1000) AS id";
    cluster.node(&name).sql(create).await?;
    // This command confirms that a node's data may be used. It must fail while the primary is still serving.
    let confirm = ["failover", "--to", &name, "--accept-data-loss", "--yes"];
    ensure!(
        !cluster.pgctl(&confirm).await?.status.success(),
        "a serving primary was replaced"
    );

    cluster.node_mut(&name).power_off()?;
    let data = cluster.node(&name).data_dir()?.to_owned();
    let original = data.with_extension("original");
    // Replace the data directory with a copy. The agent notices, and waits for the confirmation.
    std::fs::rename(&data, &original)?;
    copy(&original, &data).await?;
    cluster.node_mut(&name).start().await?;
    wait_until("explain suggests the confirmation", RECOVERY_TIMEOUT, || async {
        let output = cluster.pgctl_ok(&["explain", "--shut"]).await?;
        ensure!(output.contains(&format!("failover --to {name}")), "{output}");
        Ok(())
    })
    .await?;
    cluster.pgctl_ok(&confirm).await?;
    let rows = cluster.node(&name).sql("SELECT count(*) FROM t").await?;
    ensure!(rows == [[Some("1000".to_owned())]], "{rows:?}");
    ensure!(cluster.node(&name).endpoint_is_ok("/primary").await);
    Ok(())
}

/// Prepares a machine with another address, and with the name and a copy of the state directory of `original`.
async fn clone_of(cluster: &Cluster, original: &str) -> Result<Node> {
    let mut clone = cluster.new_spare_node("n9")?;
    original.clone_into(&mut clone.config.node.name);
    let from = &cluster.node(original).config.node.state_dir;
    copy(from, &clone.config.node.state_dir).await?;
    Ok(clone)
}

async fn copy(from: &Path, to: &Path) -> Result<()> {
    let status = tokio::process::Command::new("cp")
        .args(["--archive", "--no-target-directory"])
        .args([from, to])
        .status()
        .await?;
    ensure!(status.success(), "cp exited with {status}");
    Ok(())
}

/// Starts the node's agent, and checks that it exits with `REFUSED` and leaves no server running.
async fn expect_refusal(node: &mut Node) -> Result<()> {
    node.start().await?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(node.agent_pid().is_none(), "{}", node.log_tail(10));
        Ok(())
    })
    .await?;
    let status = node.agent().context("the agent was started")?.wait().await?;
    ensure!(status.code() == Some(REFUSED), "{status}: {}", node.log_tail(10));
    ensure!(
        node.postmaster_pid().is_none(),
        "the refused agent left a server running"
    );
    Ok(())
}
