//! Tests automatic repository maintenance: discarding WAL at the queue limit, and scheduled verification, repair,
//! expiration and dumps.

use crate::archive::{archived_up_to_now, newest_segment, place};
use crate::orders::events;
use crate::scene::{RECOVERY, in_sync, with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use scripted_store::{Act, Asked, ScriptedStore};
use serde_json::Value;
use std::fs;
use std::time::Duration;

/// Long enough for the next full minute to start and for a busy machine to finish the jobs.
const DONE_WITHIN: Duration = Duration::from_secs(300);

async fn json(cluster: &Cluster, words: &[&str]) -> Result<Value> {
    Ok(serde_json::from_str(&cluster.pgctl_ok(words).await?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_queue_with_a_limit_leaves_a_hole_that_everybody_knows_of_and_a_backup_after_it() -> Result<()> {
    let lab = Lab::new()?;
    let far = ScriptedStore::start(lab.our_address()).await?;
    let near = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "queue")
        .data_nodes(1)
        .repository(&near)
        .bucket("far", &far.endpoint())
        .build()?;
    let (primary, address) = in_sync(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "wal_queue_max_bytes=268435456"])
        .await?;
    archived_up_to_now(&cluster, &primary).await?;
    far.script(|_| Act::Refuse(507));
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    for n in 0..24 {
        sql::query(address, &format!("INSERT INTO filler VALUES ({n})")).await?;
        sql::query(address, "SELECT pg_switch_wal()").await?;
    }
    let metric = |page: &str, name: &str| -> u64 {
        let line = page.lines().find(|line| line.starts_with(name));
        let value = line.and_then(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        value.map_or(0, |value| value as u64)
    };
    wait_until("the oldest segments are discarded", RECOVERY, || async {
        let page = cluster.node(&primary).http("/metrics").await?.body;
        ensure!(metric(&page, "pgctl_archive_given_up_segments") > 0, "none yet");
        ensure!(metric(&page, "pgctl_archive_ready_files") <= 17, "too many wait");
        Ok(())
    })
    .await?;
    wait_until("the discarded WAL is reported", RECOVERY, || async {
        ensure!(!events(&cluster, "wal-given-up").await?.is_empty(), "not yet");
        Ok(())
    })
    .await?;
    let config = cluster.config_of("n1");
    // The other repository has received all WAL regardless.
    wait_until("the local repository has no gap", RECOVERY, || async {
        cluster
            .pgctl_ok(&["wal", "holes", "--config", &config])
            .await
            .map(drop)
    })
    .await?;
    far.behave();
    let done = wait_until("the requested full backup is complete", RECOVERY, || async {
        let shown = cluster
            .pgctl_ok(&["backup", "schedule", "show", "-o", "json"])
            .await?;
        let shown: Value = serde_json::from_str(&shown)?;
        let done = shown["work"][0]["last_done"].clone();
        ensure!(done["id"].is_string(), "{shown}");
        Ok(done)
    })
    .await?;
    ensure!(!events(&cluster, "backup-ordered").await?.is_empty(), "{done}");
    let holes = cluster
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
    let holes: Value = serde_json::from_slice(&holes.stdout)?;
    let why = holes["holes"][0]["given_up"].as_str().unwrap_or_default();
    ensure!(why.contains("wal_queue_max_bytes"), "{holes}");
    // The WAL after the gap is intact and restorable from the new backup. The last discarded segments are recorded a
    // few seconds later.
    wait_until("every gap is recorded as discarded", RECOVERY, || async {
        let verified = cluster.pgctl(&["backup", "verify", "--config", &config]).await?;
        ensure!(verified.status.success(), "{verified:?}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_whose_wal_was_given_up_makes_way_for_the_next_one() -> Result<()> {
    let lab = Lab::new()?;
    let far = ScriptedStore::start(lab.our_address()).await?;
    let near = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "makes-way")
        .data_nodes(1)
        .repository(&near)
        .bucket("far", &far.endpoint())
        .build()?;
    let (primary, address) = in_sync(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "wal_queue_max_bytes=268435456"])
        .await?;
    archived_up_to_now(&cluster, &primary).await?;
    // The store accepts the backup's files, but not its WAL.
    far.script(
        |call| match call.asked == Asked::Put && call.key.contains("/wal/") {
            true => Act::Refuse(507),
            false => Act::Serve,
        },
    );
    cluster.pgctl_ok(&["backup", "create", "--order"]).await?;
    wait_until("the backup waits for its WAL", DONE_WITHIN, || async {
        let copied = far.keys().into_iter().any(|key| key.ends_with("/backup"));
        ensure!(copied, "it is not finished");
        Ok(())
    })
    .await?;
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    for n in 0..24 {
        sql::query(address, &format!("INSERT INTO filler VALUES ({n})")).await?;
        sql::query(address, "SELECT pg_switch_wal()").await?;
    }
    wait_until("the backup fails", DONE_WITHIN, || async {
        let why = events(&cluster, "backup-failed").await?.join("; ");
        ensure!(
            why.contains("can never be restored") && why.contains("discarded by"),
            "{why}"
        );
        Ok(())
    })
    .await?;
    far.behave();
    let done = wait_until("another one is complete", DONE_WITHIN, || async {
        let shown = json(&cluster, &["backup", "schedule", "show", "-o", "json"]).await?;
        let done = shown["work"][0]["last_done"].clone();
        ensure!(done["id"].is_string(), "{shown}");
        Ok(done)
    })
    .await?;
    let config = cluster.config_of("n1");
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
    let listed = json(&cluster, &listing).await?;
    let listed = listed.as_array().context("a list")?;
    let newest = listed.last().context("a backup")?;
    ensure!(newest["state"] == "complete", "{done}: {listed:?}");
    ensure!(
        listed[0]["state"] != "complete",
        "the first backup should be incomplete: {listed:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn retention_reading_and_dumps_are_done_by_schedule() -> Result<()> {
    let lab = Lab::new()?;
    let far = ScriptedStore::start(lab.our_address()).await?;
    let near = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "upkeep")
        .data_nodes(1)
        .repository(&near)
        .bucket("far", &far.endpoint())
        .build()?;
    let archive = &mut cluster.node_mut("n1").config.archive;
    let all = archive
        .get_mut("repositories")
        .and_then(toml::Value::as_array_mut);
    let retention: toml::Table = toml::from_str("last = 1\ngrace = \"0s\"")?;
    for entry in all.context("repositories")? {
        let entry = entry.as_table_mut().context("a table")?;
        entry.insert("retention".to_owned(), retention.clone().into());
    }
    let (primary, address) = in_sync(&mut cluster).await?;
    for _ in 0..2 {
        cluster.pgctl_ok(&["backup", "create"]).await?;
    }
    sql::query(address, "CREATE TABLE filler (n int)").await?;
    archived_up_to_now(&cluster, &primary).await?;
    // One segment is lost in both repositories, and a later one is damaged in only one.
    let lost = newest_segment(&near)?;
    let name = lost.file_name().and_then(|name| name.to_str());
    let name = name.context("a name")?.to_owned();
    for _ in 0..2 {
        sql::query(address, "INSERT INTO filler VALUES (1)").await?;
        archived_up_to_now(&cluster, &primary).await?;
    }
    wait_until("the other one has them", RECOVERY, || async {
        let waits = sql::value(
            address,
            "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'",
        );
        ensure!(waits.await? == "0", "some wait");
        Ok(())
    })
    .await?;
    let damaged = newest_segment(&near)?;
    let mut bytes = fs::read(&damaged)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&damaged, bytes)?;
    fs::remove_file(&lost)?;
    far.change(|objects| objects.retain(|key, _| !key.ends_with(&name)));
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
    let alarms = wait_until("each was done", DONE_WITHIN, || async {
        let shown = json(&cluster, &["backup", "schedule", "show", "-o", "json"]).await?;
        let work = shown["work"].as_array().context("a list")?;
        for kind in ["expire", "dump"] {
            let done = work
                .iter()
                .any(|work| work["kind"] == kind && work["last_done"].is_object());
            ensure!(done, "{kind}: {shown}");
        }
        let alarms = events(&cluster, "verify-alarm").await?;
        ensure!(!alarms.is_empty(), "no alarm: {shown}");
        Ok(alarms)
    })
    .await?;
    // The segment with an intact copy is repaired, and the lost one is reported.
    ensure!(
        alarms[0].contains("1 repaired") && alarms[0].contains("1 failed verification"),
        "{alarms:?}"
    );
    let page = cluster.node(&primary).http("/metrics").await?.body;
    ensure!(
        page.contains("pgctl_verify_alarm 1"),
        "the metric does not say so"
    );
    let config = cluster.config_of("n1");
    let listed = json(&cluster, &["backup", "list", "-o", "json", "--config", &config]).await?;
    ensure!(
        listed.as_array().is_some_and(|all| all.len() == 1),
        "the older backup was not expired: {listed}"
    );
    let dumps = json(&cluster, &["dump", "list", "-o", "json", "--config", &config]).await?;
    ensure!(dumps.as_array().is_some_and(|all| all.len() >= 2), "{dumps}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_segment_that_lies_damaged_under_its_name_is_put_right_and_told() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "rot")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let (primary, address) = with_goods(&mut cluster).await?;
    archived_up_to_now(&cluster, &primary).await?;
    sql::query(address, "INSERT INTO goods VALUES (0)").await?;
    let next = sql::value(address, "SELECT pg_walfile_name(pg_current_wal_lsn())").await?;
    let path = newest_segment(&repository)?.with_file_name(&next);
    ensure!(!path.exists(), "{next} is archived already");
    fs::write(&path, "pgctl-object 1 half a head")?;
    archived_up_to_now(&cluster, &primary).await?;
    let told = wait_until("the repair is reported", RECOVERY, || async {
        let told = events(&cluster, "wal-mended").await?;
        told.first().cloned().context("not yet")
    })
    .await?;
    ensure!(told.contains(&next) && told.contains("quarantine/n1"), "{told}");
    let config = cluster.config_of("n1");
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await?;
    Ok(())
}
