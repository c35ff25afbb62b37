//! Tests that invalid input is rejected with a clear error and changes nothing.

use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, wait_until};
use std::io::Write;
use std::net::{TcpStream, UdpSocket};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_every_port_changes_nothing() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "garbage").build()?;
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Reproducible pseudo-random bytes, from a multiplicative hash.
    let noise: Vec<u8> = (0..20_000_u32)
        .map(|i| (i.wrapping_mul(2_654_435_761) >> 13) as u8)
        .collect();
    for node in cluster.nodes() {
        for address in [node.peer_address(), node.http_address()] {
            for chunk in [&noise[..1], &noise[..100], &noise[..]] {
                if let Ok(mut stream) = TcpStream::connect(address) {
                    // The agent may, and should, close the connection midway.
                    let _ = stream.write_all(chunk);
                }
            }
        }
        let udp = UdpSocket::bind("127.0.0.1:0")?;
        for length in [0, 1, 71, 72, 73, 1_400] {
            udp.send_to(&noise[..length], node.peer_address())?;
        }
    }
    ensure!(
        cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == primary,
        "garbage input caused a change of primary"
    );
    for node in cluster.nodes() {
        ensure!(
            node.agent_pid().is_some(),
            "the agent of {} exited after garbage input",
            node.name()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn foreign_data_directory_is_rejected_and_untouched() -> Result<()> {
    let lab = Lab::new()?;
    // A separate cluster provides a data directory with another system identifier.
    let mut donor = Cluster::builder(&lab, "donor").data_nodes(1).build()?;
    donor.start().await?;
    donor.wait_for_primary(RECOVERY_TIMEOUT).await?;
    donor.node_mut("n1").power_off()?;
    let mut cluster = Cluster::builder(&lab, "foreign").build()?;
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let victim = cluster
        .data_nodes()
        .map(|n| n.name().to_owned())
        .find(|n| *n != primary)
        .context("a standby")?;
    cluster.node_mut(&victim).power_off()?;
    let data_dir = cluster.node(&victim).data_dir()?.to_owned();
    let foreign_dir = donor.node("n1").data_dir()?.to_owned();
    // Swap it in for a standby's data directory. The check `data-is-of-this-cluster` must then block the server's
    // start.
    std::fs::rename(&data_dir, data_dir.with_extension("kept"))?;
    std::fs::rename(&foreign_dir, &data_dir)?;
    let before = std::fs::read(data_dir.join("global/pg_control"))?;
    cluster.node_mut(&victim).start().await?;
    wait_until(
        "the foreign data directory is reported",
        RECOVERY_TIMEOUT,
        || async {
            let output = cluster.pgctl_ok(&["explain", "--node", &victim]).await?;
            ensure!(output.contains("data-is-of-this-cluster"), "{output}");
            Ok(())
        },
    )
    .await?;
    ensure!(
        std::fs::read(data_dir.join("global/pg_control"))? == before,
        "the foreign data directory was written to"
    );
    ensure!(
        cluster.node(&victim).postmaster_pid().is_none(),
        "a server was started on foreign data"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_raft_log_is_rejected_with_recovery_hint() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "damage").build()?;
    cluster.start().await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let victim = cluster
        .data_nodes()
        .map(|n| n.name().to_owned())
        .find(|n| *n != primary)
        .context("a standby")?;
    cluster.node_mut(&victim).power_off()?;
    let state = cluster
        .node(&victim)
        .data_dir()?
        .parent()
        .context("the data directory has no parent")?
        .join("state");
    let log = state.join("raft.log");
    let mut bytes = std::fs::read(&log)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 0xFF;
    std::fs::write(&log, bytes)?;
    cluster.node_mut(&victim).start().await?;
    wait_until(
        "the agent exits and logs the reason",
        RECOVERY_TIMEOUT,
        || async {
            let output = cluster.node(&victim).log_tail(20);
            ensure!(
                output.contains("damaged") && output.contains("move the state directory"),
                "{output}"
            );
            ensure!(
                cluster.node(&victim).agent_pid().is_none(),
                "the agent is still running"
            );
            Ok(())
        },
    )
    .await?;
    // Following the hint recovers the node.
    cluster.node_mut(&victim).power_off()?;
    std::fs::rename(&state, state.with_extension("damaged"))?;
    cluster.node_mut(&victim).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    Ok(())
}
