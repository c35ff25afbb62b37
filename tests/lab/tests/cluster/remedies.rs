//! Provokes warnings on real servers, and follows their advice.

mod coverage;
mod runner;
mod script;
mod shell;

use crate::cli_helpers::run_pgctl;
use crate::tour::{Tour, ensure_same};
use crate::upgrade_fixture::two_versions;
use anyhow::{Result, ensure};
use lab::{Lab, binaries};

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
    data_backups data_gaps data_jobs data_pg_upgrade data_repositories data_restores data_upgrade
    data_upgrade_limits data_upgrade_plan data_upgrade_warnings data_waiting doctor doctor_alone ha_bootstrap
    ha_failover ha_outages ha_primary ha_procedures ha_stonith ha_switchover node_disks node_standby operator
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
