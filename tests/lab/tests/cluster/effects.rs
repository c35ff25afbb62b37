//! Tests that a command fails if it cannot have its effect, and names the nodes on which the effect is deferred.

use crate::archive::create_repository_dir;
use crate::cli_helpers::{expect_error_id, run_pgctl};
use crate::fixture::start_in_sync;
use anyhow::Result;
use lab::{Cluster, Lab, sql};
use nix::sys::signal::Signal;

/// Makes `setting` the only one of `ALTER SYSTEM` on every server, and reloads the configuration. The file is written
/// directly, because the agent disables that command from PostgreSQL 17 on.
async fn alter_all(cluster: &Cluster, setting: &str) -> Result<()> {
    for node in cluster.data_nodes() {
        std::fs::write(
            node.data_dir()?.join("postgresql.auto.conf"),
            format!("{setting}\n"),
        )?;
        sql::query(node.pg_address()?, "SELECT pg_reload_conf()").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_command_without_effect_does_not_succeed() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "effects")
        .repository(&repository)
        .build()?;
    start_in_sync(&mut cluster).await?;

    let set = ["config", "set", "postgres.work_mem=9MB"];
    alter_all(&cluster, "work_mem = '5MB'").await?;
    expect_error_id(&cluster, &set, "setting-overridden", &["n1, n2, n3"]).await?;
    alter_all(&cluster, "").await?;
    cluster
        .pgctl_ok(&["config", "set", "postgres.work_mem=10MB"])
        .await?;

    // PostgreSQL accepts any library name, and then refuses every new session.
    let library = ["config", "set", "postgres.local_preload_libraries=missing"];
    expect_error_id(&cluster, &library, "bad-settings", &["missing"]).await?;

    alter_all(&cluster, "archive_command = 'false'").await?;
    expect_error_id(&cluster, &["backup", "create"], "not-archiving", &[]).await?;
    expect_error_id(&cluster, &["backup", "create", "--order"], "not-archiving", &[]).await?;
    alter_all(&cluster, "").await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;

    // A node that is merely down does not fail the command.
    let standby = if cluster.primary().await? == "n3" {
        "n2"
    } else {
        "n3"
    };
    cluster.node(standby).signal_agent(Signal::SIGKILL)?;
    let output = run_pgctl(&cluster, &set).await?;
    assert_eq!(output.code, 0, "{output:?}");
    assert!(
        output.stderr.contains(&format!("node \"{standby}\"")),
        "{output:?}"
    );
    Ok(())
}
