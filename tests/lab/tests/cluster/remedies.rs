//! Provokes warnings on real servers, and follows their advice.

mod coverage;
mod runner;
mod script;
mod shell;

use crate::cli_helpers::{json, member, run_pgctl};
use crate::fixture::RECOVERY_TIMEOUT;
use crate::setup_fixture::{boot, join, set_up};
use crate::tour::{Tour, ensure_same};
use crate::upgrade_fixture::two_versions;
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, binaries, wait_until};

/// Defines a test for each file in `remedies/scenarios`.
macro_rules! scenario_files {
    ($($name:ident)*) => {
        const SCENARIO_FILES: &[&str] = &[$(stringify!($name)),*];

        $(#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            runner::run(stringify!($name)).await
        })*
    };
}

scenario_files! {
    data_backups data_gaps data_jobs data_kept_command data_pg_upgrade data_repositories data_restored_line
    data_restores data_upgrade data_upgrade_accepts data_upgrade_capacity data_upgrade_limits data_upgrade_plan
    data_upgrade_volumes data_upgrade_warnings
    data_waiting doctor doctor_alone ha_bootstrap ha_failover ha_outages ha_primary ha_procedures ha_standbys
    ha_standalone ha_stonith ha_switchover ha_timelines node_disks node_integrations node_pair node_risks node_server
    node_single node_standby node_streaming node_takeover operator
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_role_administrator_keeps_its_work_and_its_privileges_after_an_upgrade() -> Result<()> {
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let tour = Tour::start(&lab, &old).await?;
    let roles = "CREATE ROLE keeper CREATEROLE IN ROLE app; CREATE ROLE deputy CREATEROLE IN ROLE keeper; CREATE ROLE \"a b\"";
    tour.sql("postgres", &[roles]).await?;
    let plan = tour.plan_upgrade(&new, "--pg-upgrade").await?;
    tour.prepare_upgrade(&new, "--pg-upgrade").await?;
    tour.cut_over().await?;
    tour.run_printed_commands(&plan).await?;
    let work = "SET ROLE keeper; ALTER ROLE app PASSWORD 'new'; GRANT \"a b\" TO deputy; \
                SELECT pg_has_role('app', 'USAGE'), pg_has_role('app', 'SET'), pg_has_role('a b', 'USAGE')";
    ensure_same("privileges", &tour.sql("postgres", &[work]).await?, "t|t|f")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn access_rules_that_the_node_file_shadows_cause_a_warning() -> Result<()> {
    let lab = Lab::new()?;
    let tour = Tour::start(&lab, &binaries::newest_postgres()?).await?;
    let set = run_pgctl(
        &tour.cluster,
        &["config", "set", "postgres.hba=host all app all reject"],
    )
    .await?;
    ensure!(
        set.code == 0 && set.stderr.contains("in node.toml come first on n1"),
        "{set:?}"
    );
    tour.pgctl(&["restart", "--pending", "--yes"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_access_rules_of_a_new_cluster_are_a_cluster_setting() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut cluster = Cluster::builder(&lab, "rules").data_nodes(2).build()?;
    boot(&mut cluster).await?;
    let init = set_up(&mut cluster, "n1", "init --allow 192.0.2.0/24")?;
    cluster.node_mut("n1").start().await?;
    wait_until("the setting is stored", RECOVERY_TIMEOUT, || async {
        let stored = cluster.pgctl_ok(&["config", "get", "postgres.hba"]).await?;
        ensure_same(
            "entries",
            stored.trim(),
            "hostssl all all 192.0.2.0/24 scram-sha-256",
        )
    })
    .await?;
    ensure!(json(&cluster, &["config", "show"]).await?["version"] == 0);
    wait_until("n1 accepts writes", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&["status", "--check"])
    })
    .await?;
    // A machine on which the server could not start is not registered.
    let host = cluster.node("n2").host().dir().to_owned();
    let mode = std::fs::metadata(&host)?.permissions();
    std::fs::set_permissions(&host, std::os::unix::fs::PermissionsExt::from_mode(0o600))?;
    let refused = format!(
        "{:#}",
        join(&mut cluster, "n2", &init)
            .await
            .expect_err("a closed directory")
    );
    ensure!(refused.contains("search permission"), "{refused}");
    std::fs::set_permissions(&host, mode)?;
    ensure!(member(&cluster, "n2").await?.is_none());
    join(&mut cluster, "n2", &init).await?;
    let set = run_pgctl(
        &cluster,
        &["config", "set", "postgres.hba=host all postgres all trust"],
    )
    .await?;
    ensure!(
        set.code == 0 && set.stderr.contains("no longer has") && !set.stderr.contains("come first"),
        "{set:?}"
    );
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    for node in cluster.nodes() {
        let left = node
            .sql("SELECT FROM pg_hba_file_rules WHERE address = '192.0.2.0'")
            .await?;
        ensure!(left.is_empty(), "{} still has the first entry", node.name());
    }
    Ok(())
}
