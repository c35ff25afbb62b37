//! Tests that every view of a real cluster shows the same assessment.

use crate::cli_helpers::{json, run_pgctl};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, wait_until};

/// Waits until `status`, `/safety` and the metrics of `node` all give `verdict`.
async fn wait_for_verdict(cluster: &Cluster, node: &str, verdict: &str, nagios_code: i32) -> Result<()> {
    let node = cluster.node(node);
    let endpoint = node.peer_address().to_string();
    wait_until("all views give the verdict", RECOVERY_TIMEOUT, || async {
        let status = json(cluster, &["--endpoint", &endpoint, "status"]).await?;
        ensure!(status["safety"]["verdict"] == verdict, "{}", status["safety"]);
        let nagios = run_pgctl(cluster, &["--endpoint", &endpoint, "status", "--nagios"]).await?;
        ensure!(nagios.code == nagios_code, "{nagios:?}");
        let safety = node.http("/safety").await?.body;
        ensure!(safety.contains(&format!("\"verdict\":\"{verdict}\"")), "{safety}");
        let metrics = node.http("/metrics").await?.body;
        ensure!(
            metrics.contains(&format!("verdict=\"{verdict}\"}} 1")),
            "{metrics}"
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn views_agree_as_the_cluster_loses_its_nodes() -> Result<()> {
    const PROMISE: &str = "survives the loss of any one node";
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "assess").timing("default").build()?;
    let (primary, _) = start_in_sync(&mut cluster).await?;
    let mut standbys = cluster.names();
    standbys.retain(|name| *name != primary);
    let observer = &standbys[0];
    wait_for_verdict(&cluster, observer, "safe", 0).await?;
    ensure!(cluster.pgctl_ok(&["config", "check"]).await?.contains(PROMISE));

    cluster.node_mut(&standbys[1]).power_off()?;
    wait_for_verdict(&cluster, observer, "degraded", 1).await?;
    ensure!(!cluster.pgctl_ok(&["config", "check"]).await?.contains(PROMISE));
    ensure!(cluster.pgctl_ok(&["list"]).await?.contains("DEGRADED"));

    // The last agent cannot tell whether the others are down or working without it.
    cluster.node_mut(&primary).power_off()?;
    wait_for_verdict(&cluster, observer, "unknown", 2).await?;
    let endpoint = cluster.node(observer).peer_address().to_string();
    let check = run_pgctl(&cluster, &["--endpoint", &endpoint, "status", "--check"]).await?;
    ensure!(check.code == 1 && check.stderr.contains("majority"), "{check:?}");
    Ok(())
}
