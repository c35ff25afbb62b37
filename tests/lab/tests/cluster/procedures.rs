//! Tests procedures (long operations that the agents execute) on real clusters: the `pgctl procedure` command, and
//! procedures that must survive an agent crash.

use crate::archive::{create_repository_dir, wait_until_archived};
use crate::cli_helpers::expect_error_id;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::rollouts::{OWNER, RolloutFixture};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use serde_json::Value;

async fn procedure(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let output = cluster
        .pgctl_ok(&[&["-o", "json", "procedure"], args].concat())
        .await?;
    serde_json::from_str(&output).context(output)
}

async fn wait_for_procedure(
    cluster: &Cluster,
    kind: &str,
    condition: impl Fn(&Value) -> bool,
) -> Result<Value> {
    wait_until(
        &format!("the {kind} has reached the expected state"),
        RECOVERY_TIMEOUT,
        || async {
            let record = procedure(cluster, &["show", kind]).await?;
            ensure!(condition(&record), "{record}");
            Ok(record)
        },
    )
    .await
}

async fn ensure_none_in_progress(cluster: &Cluster) -> Result<()> {
    let listed = procedure(cluster, &["list"]).await?;
    ensure!(listed["procedures"] == serde_json::json!([]), "{listed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rollout_reports_rate_and_can_be_paused_resumed_canceled() -> Result<()> {
    let lab = Lab::new()?;
    let script = "UPDATE orders SET touched = 1 WHERE slowly();";
    let rollout_fixture = RolloutFixture::start(&lab, "controls", &["shop"], script).await?;
    let cluster = &rollout_fixture.fixture.cluster;
    let slowly = "CREATE FUNCTION slowly() RETURNS bool LANGUAGE sql AS 'SELECT pg_sleep(0.01) IS NOT NULL'";
    rollout_fixture
        .primary("shop")
        .await?
        .batch_execute(slowly)
        .await?;
    let script = rollout_fixture.script.to_str().context("a UTF-8 path")?;
    cluster
        .pgctl_ok(&["ddl", "apply", "--yes", "--detach", "--database", "shop", script])
        .await?;
    let record = wait_for_procedure(cluster, "rollout", |record| {
        record["progress"]["time_left_ms"].is_u64()
    })
    .await?;
    ensure!(
        record["progress"]["unit"] == "rows" && record["progress"]["total"] == 4000,
        "{record}"
    );
    let id = record["id"].to_string();

    // The procedure is a rollout (an online schema change), which a user with only the role `operator` may not control.
    let access = lab.dir().join("operator.access");
    std::fs::write(
        &access,
        cluster
            .pgctl_ok(&["access", "grant", "ann", "--role", "operator", "--for", "1h"])
            .await?,
    )?;
    let as_operator = [
        "--secret-file",
        access.to_str().context("a UTF-8 path")?,
        "procedure",
        "pause",
        &id,
    ];
    expect_error_id(cluster, &as_operator, "not-allowed", &[]).await?;

    // The paused rollout survives a switchover, resumes on the new primary, and can then be canceled.
    ensure!(procedure(cluster, &["pause", &id]).await?["state"] == "paused");
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    ensure!(procedure(cluster, &["show", "switchover"]).await?["state"] == "succeeded");
    ensure!(procedure(cluster, &["resume", &id]).await?["state"] == "running");
    wait_for_procedure(cluster, "rollout", |record| record["progress"].is_object()).await?;
    ensure!(procedure(cluster, &["cancel", &id, "--yes"]).await?["state"] == "canceled");
    rollout_fixture.wait_for_phase("aborted").await?;
    // Watching a canceled procedure and showing an unknown ID fail with 1. An unknown kind is a usage error.
    ensure!(cluster.pgctl(&["procedure", "watch", &id]).await?.status.code() == Some(1));
    ensure!(cluster.pgctl(&["procedure", "show", "999"]).await?.status.code() == Some(1));
    ensure!(
        cluster
            .pgctl(&["procedure", "show", "reboot"])
            .await?
            .status
            .code()
            == Some(2)
    );
    ensure_none_in_progress(cluster).await?;
    rollout_fixture.fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinit_survives_a_crash_before_and_after_the_rename() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "reinit", |builder| builder).await?;
    let name = fixture.standbys[0].clone();
    for (round, failpoint) in ["reinit-recorded", "reinit-data-set-aside"]
        .into_iter()
        .enumerate()
    {
        let cluster = &mut fixture.cluster;
        cluster.node(&name).arm_failpoint(failpoint)?;
        // The agent can die before it replies.
        cluster.pgctl(&["reinit", &name, "--yes", "--no-wait"]).await?;
        cluster.node(&name).wait_for_failpoint(failpoint).await?;
        cluster.node_mut(&name).start().await?;
        cluster.pgctl_ok(&["procedure", "watch", "reinit"]).await?;
        cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        let parent = cluster.node(&name).data_dir()?.parent().context("a parent")?;
        let entries = std::fs::read_dir(parent)?
            .flatten()
            .filter(|entry| entry.path().is_dir());
        let set_aside = entries.filter(|entry| entry.file_name().to_string_lossy().contains(".diverged-"));
        assert_eq!(set_aside.count(), round + 1, "{failpoint}");
    }
    fixture.cluster.pgctl_ok(&["access", "passwords"]).await?;
    fixture
        .cluster
        .pgctl_ok(&["procedure", "watch", "password-rotation"])
        .await?;
    ensure_none_in_progress(&fixture.cluster).await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceled_job_stops_and_restored_rollout_is_not_repeated() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "undo").repository(&create_repository_dir(&lab)?);
    let mut cluster = builder.rollout_role(OWNER).build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    // Queue a throttled backup (`--order`). It cannot be paused, and canceling it must stop the transfer on the server.
    cluster.pgctl_ok(&["config", "set", "backup_rate_mb=1"]).await?;
    cluster.pgctl_ok(&["backup", "create", "--order"]).await?;
    let job = wait_for_procedure(&cluster, "backup", |record| {
        record["progress"]["done"].as_u64() > Some(0)
    })
    .await?;
    expect_error_id(&cluster, &["procedure", "pause", "backup"], "cannot-pause", &[]).await?;
    ensure!(procedure(&cluster, &["cancel", "backup", "--yes"]).await?["state"] == "canceled");
    let source = cluster
        .node(job["node"].as_str().context("a node")?)
        .pg_address()?;
    let backup_sessions = "SELECT count(*) FROM pg_stat_activity \
                           WHERE query ~ 'pg_backup_start|during_backup' AND pid <> pg_backend_pid()";
    wait_for_value(source, backup_sessions, "0").await?;
    cluster.pgctl_ok(&["config", "set", "backup_rate_mb=0"]).await?;
    ensure_none_in_progress(&cluster).await?;

    // Apply a schema change, then restore to a point before it. The agents must not apply the change again.
    let setup = format!(
        "CREATE ROLE {OWNER} LOGIN; ALTER TABLE goods ADD note text; ALTER TABLE goods OWNER TO {OWNER}; \
         GRANT ALL ON SCHEMA public TO {OWNER}; GRANT ALL ON DATABASE postgres TO {OWNER}"
    );
    sql::query(address, &setup).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(address, "SELECT pg_create_restore_point('before')").await?;
    let script = lab.dir().join("mistake.sql");
    std::fs::write(&script, "ALTER TABLE goods ADD COLUMN mistake text;")?;
    cluster
        .pgctl_ok(&[
            "ddl",
            "apply",
            "--yes",
            "--database",
            "postgres",
            script.to_str().context("a UTF-8 path")?,
        ])
        .await?;
    wait_until_archived(&cluster, &primary).await?;
    cluster
        .pgctl_ok(&["restore", "--in-place", "--to-name", "before", "--yes"])
        .await?;
    ensure!(procedure(&cluster, &["show", "restore"]).await?["state"] == "needs-operator");
    cluster.pgctl_ok(&["restore", "--commit", "--yes"]).await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["procedure", "watch", "restore"]).await?;
    // The restore requests a backup, which takes longer than the rollout would.
    wait_for_procedure(&cluster, "backup", |record| record["state"] == "succeeded").await?;
    let columns =
        "SELECT count(*) FROM pg_attribute WHERE attrelid = 'goods'::regclass AND attname = 'mistake'";
    assert_eq!(
        sql::value(cluster.node(&primary).pg_address()?, columns).await?,
        "0"
    );
    Ok(())
}
