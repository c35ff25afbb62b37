//! Tests a major upgrade while one agent is too old to pass the login block.

use super::{released_bin_dir, replace_agent};
use crate::cli_helpers::run_pgctl;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    start_upgrade, switch_clusters, two_versions, upgradable_cluster, wait_for_phase,
};
use crate::upgrade_login_block::ensure_blocked;
use crate::upgrade_safety::wait_for_new_standby;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cutover_waits_for_the_agents_to_be_updated() -> Result<()> {
    let Some(released_dir) = released_bin_dir("a3a83a81") else {
        return Ok(());
    };
    let lab = Lab::with_hosts()?;
    let (old, new) = two_versions()?;
    let mut cluster = upgradable_cluster(Cluster::builder(&lab, "mixed"), &old).build()?;
    cluster.node_mut("n2").pgctl_bin_dir = Some(released_dir);
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(
        fixture.first_primary == "n1",
        "the current agent must run the upgrade"
    );
    let primary = fixture.cluster.node("n1").pg_address()?;
    sql::query(primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start_upgrade(&fixture, &new, &["--replace"]).await?;
    wait_for_phase(&fixture, "following").await?;
    wait_for_new_standby(&fixture).await?;

    let refused = run_pgctl(&fixture.cluster, &["upgrade", "cutover", "--yes"]).await?;
    ensure!(
        refused.code != 0 && refused.stderr.contains("--accept 'login-block:agents'"),
        "{refused:?}"
    );
    replace_agent(&mut fixture, "n2", None).await?;
    wait_for_new_standby(&fixture).await?;
    switch_clusters(&fixture, "cutover", "switched").await?;
    ensure_blocked(&lab, fixture.cluster.node("n1"), 5432, 5433)
}
