//! Tests chains of incremental backups of a real server: verification, expiration and restore.

use crate::archive::{Rescue, archived_up_to_now, place};
use crate::orders::events;
use crate::scene::in_sync;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql, wait_until};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// Each scheduled backup waits for the next full minute.
const SCHEDULED_WITHIN: Duration = Duration::from_secs(600);

struct Chain {
    cluster: Cluster,
    config: String,
}

impl Chain {
    async fn backup(&self, arguments: &[&str]) -> Result<Value> {
        let all = [&["backup", "create", "-o", "json"], arguments].concat();
        let backup: Value = serde_json::from_str(&self.cluster.pgctl_ok(&all).await?)?;
        ensure!(backup["succeeded"] == true, "{backup}");
        Ok(backup)
    }

    /// Runs a command that accesses the repository directly, and returns its JSON output.
    async fn read(&self, arguments: &[&str]) -> Result<Value> {
        let all = [arguments, &["--config", &self.config, "-o", "json"]].concat();
        Ok(serde_json::from_str(&self.cluster.pgctl_ok(&all).await?)?)
    }
}

/// A digest of all tables that the test creates.
const CONTENT: &str =
    "SELECT (SELECT count(*) || ' ' || sum(id) || ' ' || md5(string_agg(t, ',' ORDER BY id)) FROM goods)
    || ' ' || coalesce(to_regclass('dropped')::text, '-') || ' ' || (SELECT count(*) FROM made_later)
    || ' ' || (SELECT count(*) FROM emptied)";

fn verified(program: &Path, rescue: &Rescue) -> Result<String> {
    let into = rescue.into.display().to_string();
    rescue.run(program, &["--no-parse-wal", &into])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_chain_of_increments_comes_back_as_one_and_expires_as_one() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "chain").repository(&repository).build()?;
    let (primary, address) = in_sync(&mut cluster).await?;
    let chain = Chain {
        config: cluster.config_of("n1"),
        cluster,
    };
    for statement in [
        "CREATE TABLE goods AS SELECT g AS id, md5(g::text) AS t FROM generate_series(1, 20000) g",
        "CREATE TABLE dropped AS SELECT g FROM generate_series(1, 5000) g",
        "CREATE TABLE emptied AS SELECT g FROM generate_series(1, 5000) g",
        "CREATE INDEX goods_t ON goods (t)",
    ] {
        sql::query(address, statement).await?;
    }
    // Without a previous backup, an incremental backup becomes a full one.
    let full = chain.backup(&["--incremental"]).await?;
    ensure!(full["parent"] == "", "{full}");
    // Nothing has changed since, so a standby has not made a new restartpoint on its own.
    let idle = chain.backup(&["--incremental"]).await?;
    for statement in [
        "UPDATE goods SET t = 'changed' WHERE id % 100 = 0",
        "DROP TABLE dropped",
        "DELETE FROM emptied",
        "VACUUM emptied",
        "CREATE TABLE made_later AS SELECT g FROM generate_series(1, 777) g",
    ] {
        sql::query(address, statement).await?;
    }
    let last = chain.backup(&["--incremental"]).await?;
    let of = |backup: &Value, name: &str| backup[name].as_str().unwrap_or_default().to_owned();
    ensure!(of(&idle, "parent") == of(&full, "id"), "{idle}");
    ensure!(of(&last, "parent") == of(&idle, "id"), "{last}");
    ensure!(
        last["bytes"].as_u64() < full["bytes"].as_u64(),
        "{last} is no smaller than {full}"
    );
    let content = sql::value(address, CONTENT).await?;
    archived_up_to_now(&chain.cluster, &primary).await?;

    // Verify all backups, including page checksums.
    let verified_all = chain.read(&["backup", "verify"]).await?;
    let found = &verified_all[0];
    ensure!(found["findings"].as_array().is_some_and(Vec::is_empty), "{found}");
    ensure!(
        found["backups"] == 3 && found["pages"].as_u64() > Some(100),
        "{found}"
    );

    let rescue = Rescue::new(&lab, &chain.cluster, "bare").await?;
    rescue.restore(&["--backup", &of(&last, "id")])?;
    let label = std::fs::read_to_string(rescue.into.join("backup_label"))?;
    ensure!(!label.contains("INCREMENTAL"), "{label}");
    rescue.start().await?;
    let same = wait_until("the restored server has every row", DEADLINE, || async {
        let theirs = sql::value(rescue.address, CONTENT).await?;
        ensure!(theirs == content, "{theirs} instead of {content}");
        Ok(())
    })
    .await;
    same.with_context(|| rescue.said())?;
    // The index must be usable too.
    let by_index = "SET enable_seqscan = off; SELECT count(*) FROM goods WHERE t = 'changed'";
    sql::query(rescue.address, by_index).await?;
    rescue.stop()?;

    // Check the restored files with `pg_verifybackup`, before any recovery.
    rescue.restore(&["--backup", &of(&last, "id"), "--to-immediate"])?;
    for name in ["recovery.signal", "pgctl.recovery.json"] {
        std::fs::remove_file(rescue.into.join(name))?;
    }
    let judged = verified_but_for_settings(&rescue)?;
    ensure!(judged.is_empty(), "{judged}");

    // Retention treats a chain as a unit, so a pin on the last incremental backup keeps all of it.
    let again = chain.backup(&[]).await?;
    let preview = chain
        .read(&["backup", "expire", "--preview", "--last", "1"])
        .await?;
    let going = preview[0]["going"].as_array().context("a list")?.len();
    ensure!(going == 3, "{preview}");
    chain
        .read(&["backup", "pin", &of(&last, "id"), "--reason", "a test"])
        .await?;
    let expired = chain
        .read(&["backup", "expire", "--last", "1", "--grace", "0s"])
        .await?;
    let deleted = expired[0]["deleted"]["backups"]
        .as_array()
        .context("a list")?
        .len();
    ensure!(deleted == 0, "{expired}");
    chain.read(&["backup", "unpin", &of(&last, "id")]).await?;
    chain
        .read(&["backup", "expire", "--last", "1", "--grace", "0s"])
        .await?;
    let left = chain.read(&["backup", "list"]).await?;
    ensure!(
        left.as_array()
            .is_some_and(|all| all.len() == 1 && all[0]["id"] == again["id"]),
        "{left}"
    );
    let holes = chain.read(&["wal", "holes"]).await?;
    ensure!(holes["holes"].as_array().is_some_and(Vec::is_empty), "{holes}");
    let verified_rest = chain.read(&["backup", "verify"]).await?;
    ensure!(
        verified_rest[0]["findings"].as_array().is_some_and(Vec::is_empty),
        "{verified_rest}"
    );
    Ok(())
}

/// PostgreSQL's WAL summaries lose the changes that follow a truncation, and cleared visibility bits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_backup_has_the_rows_of_truncated_and_refilled_tables() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "queues")
        .data_nodes(1)
        .parameter("autovacuum", "off")
        .parameter("summarize_wal", "on")
        .repository(&place(&lab)?)
        .build()?;
    let (primary, address) = in_sync(&mut cluster).await?;
    let chain = Chain {
        config: cluster.config_of("n1"),
        cluster,
    };
    let tables = ["q1", "q2", "q3", "q4", "q5", "q6"];
    for table in tables {
        let create = format!("CREATE TABLE {table} AS SELECT g AS id FROM generate_series(1, 50000) g");
        sql::query(address, &create).await?;
    }
    sql::query(address, "VACUUM FREEZE").await?;
    let full = chain.backup(&[]).await?;
    for table in tables {
        for statement in [
            format!("DELETE FROM {table} WHERE id > 45000").as_str(),
            &format!("VACUUM {table}"),
            "CHECKPOINT",
            &format!("INSERT INTO {table} SELECT generate_series(50001, 55000)"),
            "CHECKPOINT",
        ] {
            sql::query(address, statement).await?;
        }
    }
    // A first read after the backup would log these pages in full, and replay would repair them.
    let rows = format!(
        "SELECT count(*) || ' ' || sum(id) FROM (TABLE {}) x",
        tables.join(" UNION ALL TABLE ")
    );
    let expected = sql::value(address, &rows).await?;
    let next = chain.backup(&["--incremental"]).await?;
    ensure!(next["parent"] == full["id"], "{next}");
    let listed = chain.read(&["backup", "list"]).await?;
    ensure!(listed[1].get("warning") == Some(&Value::Null), "{listed}");
    archived_up_to_now(&chain.cluster, &primary).await?;

    let rescue = Rescue::new(&lab, &chain.cluster, "bare").await?;
    rescue.restore(&[])?;
    rescue.start().await?;
    assert_eq!(sql::value(rescue.address, &rows).await?, expected);
    rescue.stop()
}

/// Returns the errors of `pg_verifybackup`, except those about files that a restore writes or omits on purpose.
pub(crate) fn verified_but_for_settings(rescue: &Rescue) -> Result<String> {
    let program = rescue.bin_dir.join("pg_verifybackup");
    let said = match verified(&program, rescue) {
        Ok(_) => return Ok(String::new()),
        Err(error) => format!("{error:#}"),
    };
    let wrong = said.lines().filter(|line| line.contains("error:"));
    let meant = [
        "postgresql.auto.conf",
        "pgctl.conf",
        "pgctl-recovery/",
        "pgctl.pass",
        "standby.signal",
    ];
    let unexpected: Vec<&str> = wrong
        .filter(|line| !meant.iter().any(|name| line.contains(name)))
        .collect();
    Ok(unexpected.join("; "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_are_increments_with_a_full_one_every_so_often() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "nth")
        .data_nodes(1)
        .repository(&place(&lab)?)
        .build()?;
    in_sync(&mut cluster).await?;
    let every_minute = [
        "config",
        "set",
        "backup_schedule=* * * * *",
        "backup_full_every=2",
    ];
    cluster.pgctl_ok(&every_minute).await?;
    // Request the first backup immediately. The others follow the schedule.
    cluster.pgctl_ok(&["backup", "create", "--order"]).await?;
    let told = wait_until("three are complete", SCHEDULED_WITHIN, || async {
        let told = events(&cluster, "backup-complete").await?;
        ensure!(told.len() >= 3, "{told:?}");
        Ok(told)
    })
    .await?;
    let sorts = [
        "full backup (explicitly requested)",
        "incremental backup based on",
        "full backup (the newest chain has 2",
    ];
    for (text, sort) in told.iter().zip(sorts) {
        ensure!(text.contains(sort), "{sort:?} is not in {told:?}");
    }
    Ok(())
}
