//! Tests automatic repository maintenance: discarding WAL at the queue limit, and scheduled verification, repair,
//! expiration and dumps.
//!
//! The repository `far` is a fake object store that a test can make fail. In the names of events, metrics and
//! options, `given-up` means discarded, `mended` repaired, `holes` gaps in the WAL archive, and `order` a request for a
//! backup.
//!
//! The queue limit, `wal_queue_max_bytes`, bounds the WAL that waits for archiving. Beyond it the oldest segments are
//! discarded, which leaves a gap in the failing repository.
use crate::archive::{create_repository_dir, newest_segment, wait_until_archived};
use crate::cli_helpers::{events, on_small_terminal};
use crate::fixture::{RECOVERY_TIMEOUT, start_in_sync, start_with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use scripted_store::{Behavior, Operation, ScriptedStore};
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Long enough for the next full minute to start and for a busy machine to finish the jobs.
const JOB_TIMEOUT: Duration = Duration::from_secs(300);

/// Runs `pgctl` with `args`, and parses its output as JSON.
async fn pgctl_json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.pgctl_ok(args).await?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queue_limit_discards_wal_and_triggers_full_backup() -> Result<()> {
    let lab = Lab::new()?;
    let remote_store = ScriptedStore::start(lab.client_address()).await?;
    let local_repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "queue")
        .data_nodes(1)
        .repository(&local_repository)
        .bucket("far", &remote_store.endpoint())
        .build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "wal_queue_max_bytes=268435456"])
        .await?;
    wait_until_archived(&cluster, &primary).await?;
    // The store is full (HTTP 507). The 24 segments that follow exceed the limit of 256 MiB, which is 16 segments.
    remote_store.script(|_| Behavior::Refuse(507));
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    for n in 0..24 {
        sql::query(address, &format!("INSERT INTO filler VALUES ({n})")).await?;
        sql::query(address, "SELECT pg_switch_wal()").await?;
    }
    // Returns the value of the metric `name` on the metrics page, or 0 if it is absent.
    let metric = |page: &str, name: &str| -> u64 {
        let line = page.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        value.map_or(0, |value| value as u64)
    };
    wait_until("the oldest segments are discarded", RECOVERY_TIMEOUT, || async {
        // The queue must shrink to the limit of 16 segments, with a tolerance of one.
        let page = cluster.node(&primary).http("/metrics").await?.body;
        ensure!(
            metric(&page, "pgctl_archive_given_up_segments") > 0,
            "no segment has been discarded yet"
        );
        ensure!(
            metric(&page, "pgctl_archive_ready_files") <= 17,
            "too many segments await archiving"
        );
        Ok(())
    })
    .await?;
    wait_until("the discarded WAL is reported", RECOVERY_TIMEOUT, || async {
        ensure!(
            !events(&cluster, "wal-given-up").await?.is_empty(),
            "there is no wal-given-up event yet"
        );
        Ok(())
    })
    .await?;
    let config = cluster.config_path("n1");
    // The other repository has received all WAL regardless.
    wait_until("the local repository has no gap", RECOVERY_TIMEOUT, || async {
        cluster
            .pgctl_ok(&["wal", "holes", "--config", &config])
            .await
            .map(drop)
    })
    .await?;
    remote_store.reset_script();
    // The store works again. After discarding WAL, the cluster requests a full backup automatically. `work` lists the
    // scheduled jobs, of which the backup is the first, and `last_done` is a job's latest completed run.
    let done = wait_until(
        "the requested full backup is complete",
        RECOVERY_TIMEOUT,
        || async {
            let schedule = cluster
                .pgctl_ok(&["backup", "schedule", "show", "-o", "json"])
                .await?;
            let schedule: Value = serde_json::from_str(&schedule)?;
            let done = schedule["work"][0]["last_done"].clone();
            ensure!(done["id"].is_string(), "{schedule}");
            Ok(done)
        },
    )
    .await?;
    ensure!(!events(&cluster, "backup-ordered").await?.is_empty(), "{done}");
    // The gap in `far` is listed with the queue limit as its reason.
    let gaps = cluster
        .pgctl(&[
            "wal",
            "holes",
            "--repository",
            "far",
            "--config",
            &config,
            "-o",
            "json",
        ])
        .await?;
    let gaps: Value = serde_json::from_slice(&gaps.stdout)?;
    let reason = gaps["holes"][0]["given_up"].as_str().unwrap_or_default();
    ensure!(reason.contains("wal_queue_max_bytes"), "{gaps}");
    // The WAL after the gap is intact and restorable from the new backup. The last discarded segments are recorded a
    // few seconds later.
    wait_until("every gap is recorded as discarded", RECOVERY_TIMEOUT, || async {
        let verified = cluster.pgctl(&["backup", "verify", "--config", &config]).await?;
        ensure!(verified.status.success(), "{verified:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backup_with_discarded_wal_fails_and_is_retaken() -> Result<()> {
    let lab = Lab::new()?;
    let remote_store = ScriptedStore::start(lab.client_address()).await?;
    let local_repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "makes-way")
        .data_nodes(1)
        .repository(&local_repository)
        .bucket("far", &remote_store.endpoint())
        .build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "wal_queue_max_bytes=268435456"])
        .await?;
    wait_until_archived(&cluster, &primary).await?;
    // The store accepts the backup's files, but not its WAL.
    remote_store.script(
        |call| match call.operation == Operation::Put && call.key.contains("/wal/") {
            true => Behavior::Refuse(507),
            false => Behavior::Serve,
        },
    );
    cluster.pgctl_ok(&["backup", "create", "--order"]).await?;
    wait_until("the backup waits for its WAL", JOB_TIMEOUT, || async {
        let copied = remote_store
            .keys()
            .into_iter()
            .any(|key| key.ends_with("/backup"));
        ensure!(copied, "the backup's files are not stored yet");
        Ok(())
    })
    .await?;

    // Write 24 segments, more than the limit of 16, so that WAL which the backup needs is discarded.
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    for n in 0..24 {
        sql::query(address, &format!("INSERT INTO filler VALUES ({n})")).await?;
        sql::query(address, "SELECT pg_switch_wal()").await?;
    }
    wait_until("the backup fails", JOB_TIMEOUT, || async {
        let reason = events(&cluster, "backup-failed").await?.join("; ");
        ensure!(
            reason.contains("can never be restored") && reason.contains("discarded by"),
            "{reason}"
        );
        Ok(())
    })
    .await?;
    // Once the store works again, a new backup completes, and the first one stays incomplete.
    remote_store.reset_script();
    let done = wait_until("another backup is complete", JOB_TIMEOUT, || async {
        let schedule = pgctl_json(&cluster, &["backup", "schedule", "show", "-o", "json"]).await?;
        let done = schedule["work"][0]["last_done"].clone();
        ensure!(done["id"].is_string(), "{schedule}");
        Ok(done)
    })
    .await?;
    let config = cluster.config_path("n1");
    let listing = [
        "backup",
        "list",
        "--repository",
        "far",
        "--config",
        &config,
        "-o",
        "json",
    ];
    let listed = pgctl_json(&cluster, &listing).await?;
    let listed = listed.as_array().context("a list")?;
    let newest = listed.last().context("a backup")?;
    ensure!(newest["state"] == "complete", "{done}: {listed:?}");
    ensure!(
        listed[0]["state"] != "complete",
        "the first backup should be incomplete: {listed:?}"
    );
    // The tables fit a small terminal. Only their headings are measured, because a last column can be free text.
    let list = format!("backup list --repository far --config {config}");
    for (command, heading) in [
        (list.as_str(), "BACKUP "),
        ("wal status", "NODE "),
        ("backup schedule show", "JOB "),
        ("backup schedule show", "ENDED "),
    ] {
        let shown = on_small_terminal(&cluster, command).await?;
        let headings = shown.lines().find(|line| line.starts_with(heading));
        ensure!(
            headings.is_some_and(|line| line.len() <= 80),
            "{command}:\n{shown}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runs_expire_verify_and_dump_on_schedule() -> Result<()> {
    let lab = Lab::new()?;
    let remote_store = ScriptedStore::start(lab.client_address()).await?;
    let local_repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "upkeep")
        .data_nodes(1)
        .repository(&local_repository)
        .bucket("far", &remote_store.endpoint())
        .build()?;
    // Both repositories keep only the last backup, so the first of the two backups below is due to expire.
    let archive = &mut cluster.node_mut("n1").config.archive;
    let all = archive
        .get_mut("repositories")
        .and_then(toml::Value::as_array_mut);
    let retention: toml::Table = toml::from_str("last = 1\ngrace = \"0s\"")?;
    for entry in all.context("repositories")? {
        let entry = entry.as_table_mut().context("a table")?;
        entry.insert("retention".to_owned(), retention.clone().into());
    }
    let (primary, address) = start_in_sync(&mut cluster).await?;
    for _ in 0..2 {
        cluster.pgctl_ok(&["backup", "create"]).await?;
    }
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    wait_until_archived(&cluster, &primary).await?;
    // One segment is lost in both repositories, and a later one is damaged in only one.
    let lost = newest_segment(&local_repository)?;
    let name = lost.file_name().and_then(|name| name.to_str());
    let name = name.context("a name")?.to_owned();
    for _ in 0..2 {
        sql::query(address, "INSERT INTO filler VALUES (1)").await?;
        wait_until_archived(&cluster, &primary).await?;
    }
    wait_until(
        "both repositories have the segments",
        RECOVERY_TIMEOUT,
        || async {
            let ready_count = sql::value(
                address,
                "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
            );
            ensure!(ready_count.await? == "0", "some segments still await archiving");
            Ok(())
        },
    )
    .await?;
    let damaged = newest_segment(&local_repository)?;
    let mut bytes = fs::read(&damaged)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, bytes)?;
    fs::remove_file(&lost)?;
    remote_store.change(|objects| objects.retain(|key, _| !key.ends_with(&name)));

    // Schedule expiration, a full verification and a dump for every minute.
    cluster
        .pgctl_ok(&[
            "config",
            "set",
            "expire_schedule=every 1m",
            "verify_schedule=every 1m",
            "dump_schedule=every 1m",
            "verify_share_percent=100",
            "dump_keep=1",
        ])
        .await?;
    let alarms = wait_until("every scheduled job has run", JOB_TIMEOUT, || async {
        let schedule = pgctl_json(&cluster, &["backup", "schedule", "show", "-o", "json"]).await?;
        let work = schedule["work"].as_array().context("a list")?;
        for kind in ["expire", "dump"] {
            let done = work
                .iter()
                .any(|work| work["kind"] == kind && work["last_done"].is_object());
            ensure!(done, "{kind}: {schedule}");
        }
        let alarms = events(&cluster, "verify-alarm").await?;
        ensure!(!alarms.is_empty(), "no alarm: {schedule}");
        Ok(alarms)
    })
    .await?;
    // The segment with an intact copy is repaired, and the lost one is reported.
    ensure!(
        alarms[0].contains("1 repaired") && alarms[0].contains("1 failed verification"),
        "{alarms:?}"
    );
    // The event may come from an agent that has applied the result before the primary's.
    wait_until("the primary's metrics show the alarm", JOB_TIMEOUT, || async {
        let page = cluster.node(&primary).http("/metrics").await?.body;
        ensure!(page.contains("pgctl_verify_alarm 1"));
        Ok(())
    })
    .await?;
    let config = cluster.config_path("n1");
    let listed = pgctl_json(&cluster, &["backup", "list", "-o", "json", "--config", &config]).await?;
    ensure!(
        listed.as_array().is_some_and(|all| all.len() == 1),
        "the older backup was not expired: {listed}"
    );
    let dumps = pgctl_json(&cluster, &["dump", "list", "-o", "json", "--config", &config]).await?;
    ensure!(dumps.as_array().is_some_and(|all| all.len() >= 2), "{dumps}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn damaged_object_is_quarantined_and_replaced() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "rot")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    wait_until_archived(&cluster, &primary).await?;
    sql::query(address, "INSERT INTO goods VALUES (0)").await?;
    let next_segment = sql::value(address, "SELECT pg_walfile_name(pg_current_wal_lsn())").await?;
    let path = newest_segment(&repository)?.with_file_name(&next_segment);
    ensure!(!path.exists(), "{next_segment} is archived already");
    // Plant a truncated object under the name of the next segment. Archiving must move it to the quarantine area and
    // store the real one.
    fs::write(&path, "pgctl-object 1 half a head")?;
    wait_until_archived(&cluster, &primary).await?;
    let message = wait_until("the repair is reported", RECOVERY_TIMEOUT, || async {
        let message = events(&cluster, "wal-mended").await?;
        message
            .first()
            .cloned()
            .context("there is no wal-mended event yet")
    })
    .await?;
    ensure!(
        message.contains(&next_segment) && message.contains("quarantine/n1"),
        "{message}"
    );
    let config = cluster.config_path("n1");
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await?;
    Ok(())
}
