//! Tests scheduled backups and restore drills (test restores into a temporary directory), including that a job runs
//! exactly once when its node dies.

use crate::archive::{create_repository_dir, newest_segment, wait_until_archived};
use crate::cli_helpers::events;
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, start_with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Long enough for the schedule to fire, a node to be declared lost, and another node to take the backup.
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

/// Returns the state of the scheduled jobs. `work` has one entry per kind of job, with the current run in `running` and
/// the last successful one in `last_done`. The first entry is the backup job.
async fn schedule(cluster: &Cluster) -> Result<Value> {
    let status = cluster
        .pgctl_ok(&["backup", "schedule", "show", "-o", "json"])
        .await?;
    Ok(serde_json::from_str(&status)?)
}

async fn backups(cluster: &Cluster, node: &str) -> Result<Vec<Value>> {
    let config = cluster.config_path(node);
    let listed = cluster
        .pgctl_ok(&["backup", "list", "-o", "json", "--config", &config])
        .await?;
    Ok(serde_json::from_str(&listed)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_node_retries_lost_backup_exactly_once() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "duty")
        .timing("default")
        .repository(&repository)
        .build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    // Schedule the backup 10 to 70 seconds ahead. The query returns the minute and hour fields of a cron expression.
    // Limit the backup to 1 MB/s, so that it is still running when its node loses power.
    let minute =
        "SELECT to_char(date_trunc('minute', now() + interval '70 s') AT TIME ZONE 'UTC', 'MI HH24')";
    let due = sql::value(address, minute).await?;
    let setting = format!("backup_schedule={due} * * *");
    cluster
        .pgctl_ok(&["config", "set", &setting, "backup_rate_mb=1"])
        .await?;
    let backup_node = wait_until("a node has started the backup", JOB_TIMEOUT, || async {
        let status = schedule(&cluster).await?;
        let running = status["work"][0]["running"]["node"].as_str();
        running.map(str::to_owned).with_context(|| status.to_string())
    })
    .await?;
    ensure!(
        backup_node != primary,
        "the backup runs on the primary although there are standbys"
    );
    // Wait until the backup is in progress.
    wait_until(
        "the repository has a part of the backup",
        RECOVERY_TIMEOUT,
        || async {
            let copying = std::process::Command::new("find")
                .args([
                    repository.as_os_str(),
                    "-path".as_ref(),
                    "*/backups/*/parts/*".as_ref(),
                ])
                .output()?;
            ensure!(!copying.stdout.is_empty(), "no part is stored yet");
            Ok(())
        },
    )
    .await?;
    // Cut the node's power, and remove the rate limit for the second attempt.
    cluster.node_mut(&backup_node).power_off()?;
    cluster.pgctl_ok(&["config", "set", "backup_rate_mb=0"]).await?;
    let done = wait_until("another node has completed the backup", JOB_TIMEOUT, || async {
        let status = schedule(&cluster).await?;
        let done = &status["work"][0]["last_done"];
        ensure!(done.is_object(), "{status}");
        Ok(done.clone())
    })
    .await?;
    ensure!(
        done["attempt"] == 2 && done["node"] != backup_node.as_str(),
        "{done}"
    );
    // When the lost node returns, it must not cause another backup.
    cluster.node_mut(&backup_node).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let status = schedule(&cluster).await?;
    ensure!(status["work"][0]["running"].is_null(), "{status}");
    let listed = backups(&cluster, &primary).await?;
    ensure!(
        listed.len() == 1 && listed[0]["state"] == "complete" && listed[0]["id"] == done["id"],
        "expected exactly one complete backup: {listed:?}"
    );
    ensure!(
        events(&cluster, "backup-lost").await?.len() == 1,
        "expected one backup-lost event"
    );
    ensure!(
        events(&cluster, "backup-complete").await?.len() == 1,
        "expected one backup-complete event"
    );
    let metrics = cluster.node(&primary).http("/metrics").await?.body;
    ensure!(
        metrics.contains("pgctl_backup_last_success_timestamp_seconds"),
        "{metrics}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drill_restores_backup_and_cleans_up() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "drill").repository(&repository).build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(
        address,
        "INSERT INTO goods SELECT g FROM generate_series(1001, 2000) g",
    )
    .await?;
    let now = "SELECT (extract(epoch FROM clock_timestamp()) * 1000)::bigint::text";
    let committed_unix_ms: u64 = sql::value(address, now).await?.parse()?;
    wait_until_archived(&cluster, &primary).await?;
    cluster
        .pgctl_ok(&["config", "set", "drill_sql=SELECT count(*) FROM goods"])
        .await?;
    let report: Value = serde_json::from_str(&cluster.pgctl_ok(&["backup", "drill", "-o", "json"]).await?)?;
    ensure!(report["query_rows"][0] == "2000", "{report}");
    ensure!(report["verified"] == "ok", "{report}");
    // Each promotion starts a new epoch, and this cluster is still in its first.
    ensure!(report["newest_epoch"] == "1", "{report}");
    // The primary's agent writes the current time into a table (the canary) each second. Both the restored canary and
    // the point that recovery reached must be less than ten seconds older than the last commit.
    let recent = |name: &str| {
        report[name]
            .as_u64()
            .is_some_and(|at| at + 10_000 > committed_unix_ms)
    };
    ensure!(
        recent("canary_unix_ms") && recent("reached_unix_ms"),
        "{committed_unix_ms}: {report}"
    );
    let node = report["node"].as_str().context("a node")?.to_owned();
    ensure!(
        node != primary,
        "the drill must run on a standby's node: {report}"
    );
    // The drill must remove its directory, and leave an event and a result in the repository.
    let drill_dir = cluster.node(&node).data_dir()?.with_extension("pgctl-drill");
    wait_until("the drill's directory is removed", RECOVERY_TIMEOUT, || async {
        ensure!(!drill_dir.exists(), "{} still exists", drill_dir.display());
        Ok(())
    })
    .await?;
    ensure!(
        events(&cluster, "drill-complete").await?.len() == 1,
        "expected one drill-complete event"
    );
    let stored_results = std::process::Command::new("find")
        .args([repository.as_os_str(), "-path".as_ref(), "*/drills/*".as_ref()])
        .output()?;
    ensure!(
        !stored_results.stdout.is_empty(),
        "the drill's result is not stored"
    );
    let config = cluster
        .node(&node)
        .host()
        .dir()
        .join("node.toml")
        .display()
        .to_string();
    // A restore preview must base its time estimate on this drill. `--to-immediate` stops at the end of the backup, so
    // the estimate leaves out the later WAL segments.
    let preview = [
        "restore",
        "--preview",
        "--to-immediate",
        "-o",
        "json",
        "--config",
        &config,
    ];
    let preview: Value = serde_json::from_str(&cluster.pgctl_ok(&preview).await?)?;
    ensure!(
        preview["forecast"]["times"]["drill"] == report["id"]
            && preview["forecast"]["segments_left_out"] != 0,
        "the preview lacks an estimate based on the drill: {preview}"
    );
    // A failing check query and a damaged segment each fail the drill.
    cluster
        .pgctl_ok(&["config", "set", "drill_sql=SELECT count(*) FROM nowhere"])
        .await?;
    let failed = cluster.pgctl(&["backup", "drill"]).await?;
    let stderr = String::from_utf8_lossy(&failed.stderr).into_owned();
    ensure!(
        failed.status.code() == Some(1) && stderr.contains("nowhere"),
        "{stderr}"
    );
    cluster.pgctl_ok(&["config", "set", "drill_sql="]).await?;
    let path = newest_segment(&repository)?;
    let mut damaged = fs::read(&path)?;
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(&path, damaged)?;
    let failed = cluster.pgctl(&["backup", "drill"]).await?;
    ensure!(
        failed.status.code() == Some(1),
        "a damaged segment was not noticed"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_drills_alternate_repositories_and_cover_older_backups() -> Result<()> {
    let lab = Lab::new()?;
    let far = lab.dir().join("far");
    fs::create_dir(&far)?;
    let key = lab.dir().join("repository.key");
    fs::write(&key, "0f".repeat(32))?;
    let mut cluster = Cluster::builder(&lab, "turns")
        .data_nodes(2)
        .repository(&create_repository_dir(&lab)?)
        .encrypted_repository("far", &far, &key)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    for _ in 0..2 {
        cluster.pgctl_ok(&["backup", "create"]).await?;
        sql::query(address, "INSERT INTO goods VALUES (0)").await?;
        wait_until_archived(&cluster, &primary).await?;
    }
    let listed = backups(&cluster, &primary).await?;
    let ids: Vec<&str> = listed.iter().filter_map(|backup| backup["id"].as_str()).collect();
    ensure!(ids.len() == 2, "{listed:?}");
    cluster
        .pgctl_ok(&["config", "set", "drill_schedule=* * * * *"])
        .await?;
    let messages = wait_until("two drills have completed", JOB_TIMEOUT, || async {
        let messages = events(&cluster, "drill-complete").await?;
        ensure!(messages.len() >= 2, "{messages:?}");
        Ok(messages)
    })
    .await?;
    for (text, repository) in messages.iter().zip(["main", "far"]) {
        for (which, id) in [("newest", ids[1]), ("older", ids[0])] {
            let expected = format!("the {which} backup {id} of {repository} restored");
            ensure!(text.contains(&expected), "{expected:?} is not in {text}");
        }
        ensure!(
            !text.contains("the primary"),
            "compared without being enabled: {text}"
        );
    }
    cluster
        .pgctl_ok(&["config", "set", "drill_compare_ms=5min"])
        .await?;
    wait_until("a scheduled drill has compared the data", JOB_TIMEOUT, || async {
        let messages = events(&cluster, "drill-complete").await?;
        let has_compared = messages.iter().any(|text| text.contains("equals the primary"));
        ensure!(has_compared, "{messages:?}");
        Ok(())
    })
    .await?;
    ensure!(
        events(&cluster, "drill-failed").await?.is_empty(),
        "a drill failed"
    );
    Ok(())
}
