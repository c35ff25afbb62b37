//! Tests chains of incremental backups of a real server: verification, expiration and restore.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::events;
use crate::fixture::start_in_sync;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql, wait_until};
use serde_json::Value;
use std::path::Path;
use std::time::Duration;

/// The timeout for scheduled backups. It is long because each one waits for the next full minute.
const SCHEDULE_TIMEOUT: Duration = Duration::from_secs(600);

/// A cluster whose backups the test chains, and the path of a `node.toml` that names its repository.
struct Chain {
    cluster: Cluster,
    config: String,
}

impl Chain {
    /// Takes a backup with the extra `arguments`, and returns its JSON description. Its `parent` is the ID of the
    /// backup that it builds on, and is empty for a full backup.
    async fn backup(&self, arguments: &[&str]) -> Result<Value> {
        let all = [&["backup", "create", "-o", "json"], arguments].concat();
        let backup: Value = serde_json::from_str(&self.cluster.pgctl_ok(&all).await?)?;
        ensure!(backup["succeeded"] == true, "{backup}");
        Ok(backup)
    }

    /// Runs a command that accesses the repository directly, and returns its JSON output.
    async fn repository_command(&self, arguments: &[&str]) -> Result<Value> {
        let all = [arguments, &["--config", &self.config, "-o", "json"]].concat();
        Ok(serde_json::from_str(&self.cluster.pgctl_ok(&all).await?)?)
    }
}

/// A digest of all tables that the test creates.
const CONTENT: &str =
    "SELECT (SELECT count(*) || ' ' || sum(id) || ' ' || md5(string_agg(t, ',' ORDER BY id)) FROM goods)
    || ' ' || coalesce(to_regclass('dropped')::text, '-') || ' ' || (SELECT count(*) FROM made_later)
    || ' ' || (SELECT count(*) FROM emptied)";

fn run_pg_verifybackup(program: &Path, restore_host: &RestoreHost) -> Result<String> {
    let into = restore_host.into.display().to_string();
    restore_host.run(program, &["--no-parse-wal", &into])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_chain_restores_and_expires_as_a_unit() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "chain").repository(&repository).build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    let chain = Chain {
        config: cluster.config_path("n1"),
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
    // An incremental backup must also work when nothing has changed, although a standby has then made no new
    // restartpoint on its own. After it, change the tables in several ways and take a third backup.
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
    let field = |backup: &Value, name: &str| backup[name].as_str().unwrap_or_default().to_owned();
    ensure!(field(&idle, "parent") == field(&full, "id"), "{idle}");
    ensure!(field(&last, "parent") == field(&idle, "id"), "{last}");
    ensure!(
        last["bytes"].as_u64() < full["bytes"].as_u64(),
        "{last} is no smaller than {full}"
    );
    let content = sql::value(address, CONTENT).await?;
    wait_until_archived(&chain.cluster, &primary).await?;

    // Verify all backups, including page checksums. The output has one entry per repository, and its `findings` are
    // the problems.
    let verified_all = chain.repository_command(&["backup", "verify"]).await?;
    let found = &verified_all[0];
    ensure!(found["findings"].as_array().is_some_and(Vec::is_empty), "{found}");
    ensure!(
        found["backups"] == 3 && found["pages"].as_u64() > Some(100),
        "{found}"
    );

    // Restore the last backup on a host outside the cluster. The result must be a complete data directory.
    let restore_host = RestoreHost::new(&lab, &chain.cluster, "bare").await?;
    restore_host.restore(&["--backup", &field(&last, "id")])?;
    let label = std::fs::read_to_string(restore_host.into.join("backup_label"))?;
    ensure!(!label.contains("INCREMENTAL"), "{label}");
    restore_host.start().await?;
    let same = lab::wait_for_rows("the restored server has every row", DEADLINE, || async {
        let restored = sql::value(restore_host.address, CONTENT).await?;
        ensure!(restored == content, "{restored} instead of {content}");
        Ok(())
    })
    .await;
    same.with_context(|| restore_host.log_tail())?;
    // The index must be usable too.
    let by_index = "SET enable_seqscan = off; SELECT count(*) FROM goods WHERE t = 'changed'";
    sql::query(restore_host.address, by_index).await?;
    restore_host.stop()?;

    // Check the restored files with `pg_verifybackup`, before any recovery.
    restore_host.restore(&["--backup", &field(&last, "id"), "--to-immediate"])?;
    for name in ["recovery.signal", "pgctl.recovery.json"] {
        std::fs::remove_file(restore_host.into.join(name))?;
    }
    let problems = unexpected_verify_errors(&restore_host)?;
    ensure!(problems.is_empty(), "{problems}");

    // Retention treats a chain as a unit, so a pin on the last incremental backup keeps all of it.
    let second_full = chain.backup(&[]).await?;
    let preview = chain
        .repository_command(&["backup", "expire", "--preview", "--last", "1"])
        .await?;
    // The JSON field `going` lists the backups that would be deleted: all three of the first chain.
    let expiring = preview[0]["going"].as_array().context("a list")?.len();
    ensure!(expiring == 3, "{preview}");
    chain
        .repository_command(&["backup", "pin", &field(&last, "id"), "--reason", "a test"])
        .await?;
    let expired = chain
        .repository_command(&["backup", "expire", "--last", "1", "--grace", "0s"])
        .await?;
    let deleted = expired[0]["deleted"]["backups"]
        .as_array()
        .context("a list")?
        .len();
    ensure!(deleted == 0, "{expired}");
    chain
        .repository_command(&["backup", "unpin", &field(&last, "id")])
        .await?;
    chain
        .repository_command(&["backup", "expire", "--last", "1", "--grace", "0s"])
        .await?;
    // Without the pin, the whole first chain is gone. What remains must be intact and have no gaps (`holes`) in its
    // WAL.
    let remaining = chain.repository_command(&["backup", "list"]).await?;
    ensure!(
        remaining
            .as_array()
            .is_some_and(|all| all.len() == 1 && all[0]["id"] == second_full["id"]),
        "{remaining}"
    );
    let gaps = chain.repository_command(&["wal", "holes"]).await?;
    ensure!(gaps["holes"].as_array().is_some_and(Vec::is_empty), "{gaps}");
    let verified_rest = chain.repository_command(&["backup", "verify"]).await?;
    ensure!(
        verified_rest[0]["findings"].as_array().is_some_and(Vec::is_empty),
        "{verified_rest}"
    );
    Ok(())
}

/// Covers two cases that PostgreSQL's WAL summaries miss: changes that follow a truncation, and cleared visibility
/// bits.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_incremental_backup_has_the_rows_of_truncated_and_refilled_tables() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "queues")
        .data_nodes(1)
        .parameter("autovacuum", "off")
        .parameter("summarize_wal", "on")
        .repository(&create_repository_dir(&lab)?)
        .build()?;
    let (primary, address) = start_in_sync(&mut cluster).await?;
    let chain = Chain {
        config: cluster.config_path("n1"),
        cluster,
    };
    let tables = ["q1", "q2", "q3", "q4", "q5", "q6"];
    for table in tables {
        let create = format!("CREATE TABLE {table} AS SELECT g AS id FROM generate_series(1, 50000) g");
        sql::query(address, &create).await?;
    }
    sql::query(address, "VACUUM FREEZE").await?;
    let full = chain.backup(&[]).await?;
    // Let `VACUUM` truncate the end of each table, and then fill that part again.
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
    // Read the tables before the incremental backup. A first read after it would write these pages to the WAL in full,
    // and replay would then repair a faulty backup and hide the bug.
    let rows = format!(
        "SELECT count(*) || ' ' || sum(id) FROM (TABLE {}) x",
        tables.join(" UNION ALL TABLE ")
    );
    let expected = sql::value(address, &rows).await?;
    let next = chain.backup(&["--incremental"]).await?;
    ensure!(next["parent"] == full["id"], "{next}");
    let listed = chain.repository_command(&["backup", "list"]).await?;
    ensure!(listed[1].get("warning") == Some(&Value::Null), "{listed}");
    wait_until_archived(&chain.cluster, &primary).await?;

    let restore_host = RestoreHost::new(&lab, &chain.cluster, "bare").await?;
    restore_host.restore(&[])?;
    restore_host.start().await?;
    assert_eq!(sql::value(restore_host.address, &rows).await?, expected);
    restore_host.stop()
}

/// Returns the errors of `pg_verifybackup`, except those about files that a restore writes or omits on purpose.
pub(crate) fn unexpected_verify_errors(restore_host: &RestoreHost) -> Result<String> {
    let program = restore_host.bin_dir.join("pg_verifybackup");
    let output = match run_pg_verifybackup(&program, restore_host) {
        Ok(_) => return Ok(String::new()),
        Err(error) => format!("{error:#}"),
    };
    let errors = output.lines().filter(|line| line.contains("error:"));
    let expected_files = [
        "postgresql.auto.conf",
        "postgresql.conf",
        "pgctl.conf",
        "pgctl.copy.conf",
        "pgctl-recovery/",
        "pgctl.pass",
        "standby.signal",
    ];
    let unexpected: Vec<&str> = errors
        .filter(|line| !expected_files.iter().any(|name| line.contains(name)))
        .collect();
    Ok(unexpected.join("; "))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn scheduled_backups_alternate_incremental_and_full() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "nth")
        .data_nodes(1)
        .repository(&create_repository_dir(&lab)?)
        .build()?;
    start_in_sync(&mut cluster).await?;
    let every_minute = [
        "config",
        "set",
        "backup_schedule=* * * * *",
        "backup_full_every=2",
    ];
    cluster.pgctl_ok(&every_minute).await?;
    // `--order` queues the first backup immediately. The others follow the schedule.
    cluster.pgctl_ok(&["backup", "create", "--order"]).await?;
    let messages = wait_until("three backups are complete", SCHEDULE_TIMEOUT, || async {
        let messages = events(&cluster, "backup-complete").await?;
        ensure!(messages.len() >= 3, "{messages:?}");
        Ok(messages)
    })
    .await?;
    let expected_kinds = [
        "full backup (explicitly requested)",
        "incremental backup based on",
        "full backup (the newest chain has 2",
    ];
    for (text, kind) in messages.iter().zip(expected_kinds) {
        ensure!(text.contains(kind), "{kind:?} is not in {messages:?}");
    }
    Ok(())
}
