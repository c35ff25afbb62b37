//! Tests backups of a node whose data is damaged, incomplete or old.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::{expect_failure, json, run_pgctl, wait_for_problem};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use pg_formats::page::{PAGE_SIZE, checksum};
use std::fs;

/// Changes a file's content. `None` removes the file.
type Damage = fn(Vec<u8>) -> Option<Vec<u8>>;

/// Applies `change` to the second page.
fn in_page(mut file: Vec<u8>, change: impl FnOnce(&mut [u8])) -> Option<Vec<u8>> {
    change(file.get_mut(PAGE_SIZE..2 * PAGE_SIZE)?);
    Some(file)
}

fn from_the_future(page: &mut [u8]) {
    page[1] = 1;
    let sum = checksum(page, 1);
    page[8..10].copy_from_slice(&sum.to_le_bytes());
}

/// Changes the value in the page's first row. The checksum stays valid, so only a drill can notice.
fn with_another_value(page: &mut [u8]) {
    page[PAGE_SIZE - 8] ^= 1;
    let sum = checksum(page, 1);
    page[8..10].copy_from_slice(&sum.to_le_bytes());
}

const TABLE: &str = "SELECT pg_relation_filepath('cold')";
const INDEX: &str = "SELECT pg_relation_filepath('cold_id_idx')";
const FILE_MAP: &str =
    "SELECT 'base/' || oid || '/pg_filenode.map' FROM pg_database WHERE datname = 'template0'";

/// The query for a file's path, its damage, and what the backup must say.
const KINDS: [(&str, Damage, &str); 12] = [
    (
        TABLE,
        |file| in_page(file, |page| page[7000] ^= 1),
        "invalid page",
    ),
    (TABLE, |file| in_page(file, |page| page[1] ^= 1), "invalid page"),
    (
        TABLE,
        |file| in_page(file, |page| page[..512].fill(b'x')),
        "invalid page",
    ),
    (
        TABLE,
        |file| in_page(file, |page| page[..512].fill(0)),
        "invalid page",
    ),
    (
        TABLE,
        |file| in_page(file, from_the_future),
        "after the end of the WAL",
    ),
    (
        TABLE,
        |file| Some([&file[PAGE_SIZE..], &file[..PAGE_SIZE]].concat()),
        "invalid page",
    ),
    (
        TABLE,
        |file| Some(file[..PAGE_SIZE + 4096].to_vec()),
        "invalid page",
    ),
    (TABLE, |_| None, "is missing"),
    (INDEX, |_| Some(Vec::new()), "is too short"),
    (FILE_MAP, |_| None, "is missing"),
    ("SELECT 'pg_multixact/members/0000'", |_| None, "is missing"),
    (
        "SELECT 'pg_multixact/offsets/0000'",
        |_| Some(Vec::new()),
        "is too short",
    ),
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_kind_of_damage_is_named_and_the_intact_backup_stays_in_use() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "seeded")
        .data_nodes(1)
        .parameter("autovacuum", "off");
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    ensure!(sql::value(primary, "SHOW data_checksums").await? == "on");
    sql::query(
        primary,
        "CREATE TABLE cold AS TABLE goods; CREATE INDEX ON cold (id)",
    )
    .await?;
    sql::query(primary, "CREATE TABLE unindexed AS TABLE goods").await?;
    sql::query(primary, "VACUUM FREEZE cold, unindexed").await?;
    // Two locks on one row make a multixact.
    sql::query(
        primary,
        "BEGIN; SELECT FROM goods FOR SHARE; SAVEPOINT s; SELECT FROM goods FOR UPDATE; COMMIT",
    )
    .await?;
    let intact = json(&cluster, &["backup", "create"]).await?;
    let config = cluster.config_path(&name);
    // This backup is newer than the intact one, and only its drill keeps retention and restores from preferring it.
    let file = sql::value(primary, "SELECT pg_relation_filepath('unindexed')").await?;
    let path = cluster.node(&name).data_dir()?.join(file);
    let content = fs::read(&path)?;
    fs::write(
        &path,
        in_page(content.clone(), with_another_value).context("no second page")?,
    )?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    fs::write(&path, content)?;
    let drill = run_pgctl(&cluster, &["backup", "drill"]).await?;
    ensure!(
        drill.code == 1 && format!("{drill:?}").contains("unindexed"),
        "{drill:?}"
    );
    for (query, damage, expected) in KINDS {
        let path = cluster
            .node(&name)
            .data_dir()?
            .join(sql::value(primary, query).await?);
        let (content, aside) = (fs::read(&path)?, path.with_file_name("pgsql_tmp.aside"));
        match damage(content.clone()) {
            Some(damaged) => fs::write(&path, damaged)?,
            None => fs::rename(&path, &aside)?,
        }
        let backup = run_pgctl(&cluster, &["backup", "create", "-o", "json"]).await?;
        ensure!(
            backup.code == 0 && backup.stderr.contains(expected),
            "{expected}: {backup:?}"
        );
        let id = serde_json::from_str::<serde_json::Value>(&backup.stdout)?["id"].take();
        let verify = [
            "backup",
            "verify",
            id.as_str().context("no ID")?,
            "--config",
            &config,
        ];
        let verified = run_pgctl(&cluster, &verify).await?;
        ensure!(
            verified.code == 1 && verified.stdout.contains(" 0 backups intact"),
            "{verified:?}"
        );
        if aside.exists() {
            fs::rename(&aside, &path)?;
        }
        fs::write(&path, content)?;
    }
    wait_for_problem(&cluster, "data-damaged", true).await?;
    wait_for_problem(&cluster, "backup-unreliable", true).await?;

    cluster
        .pgctl_ok(&[
            "backup", "expire", "--last", "1", "--grace", "0s", "--config", &config,
        ])
        .await?;
    let listed = json(&cluster, &["backup", "list", "--config", &config]).await?;
    ensure!(
        listed[0]["id"] == intact["id"] && listed[0]["warning"].is_null(),
        "{listed}"
    );
    ensure!(
        listed[1]["warning"].is_string() && listed[2].is_null(),
        "{listed}"
    );
    sql::query(primary, "INSERT INTO cold VALUES (1001)").await?;
    wait_until_archived(&cluster, &name).await?;
    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    host.restore(&[])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT sum(id) FROM cold", "501501").await?;
    wait_for_value(host.address, "SELECT sum(id) FROM unindexed", "500500").await?;
    host.stop()?;

    let next = json(&cluster, &["backup", "create", "--incremental"]).await?;
    ensure!(next["parent"].as_str().is_none_or(str::is_empty), "{next}");
    wait_for_problem(&cluster, "data-damaged", false).await?;
    wait_for_problem(&cluster, "backup-unreliable", false).await?;

    // A database that takes no connections, and one whose name is not UTF-8, are backed up without the check.
    sql::query(primary, "CREATE DATABASE closed ALLOW_CONNECTIONS false").await?;
    sql::query(
        primary,
        "CREATE DATABASE latin TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C'",
    )
    .await?;
    sql::query_in(primary, "latin", "CREATE DATABASE \"bücher\"").await?;
    let backup = run_pgctl(&cluster, &["backup", "create"]).await?;
    let unchecked = backup.stderr.matches("could not check the files").count();
    ensure!(backup.code == 0 && unchecked == 2, "{backup:?}");
    cluster.pgctl_ok(&["backup", "drill"]).await?;

    // A connection to this one would make the server panic.
    sql::query(primary, "CREATE DATABASE wiped TEMPLATE template0").await?;
    sql::query(primary, "CHECKPOINT").await?;
    let pg_class = "SELECT 'base/' || oid || '/1259' FROM pg_database WHERE datname = 'wiped'";
    let path = cluster
        .node(&name)
        .data_dir()?
        .join(sql::value(primary, pg_class).await?);
    fs::write(&path, vec![0; fs::read(&path)?.len()])?;
    // An earlier connection of the agent leaves this cache, with which the server would not read those pages.
    let cache = path.with_file_name("pg_internal.init");
    if cache.exists() {
        fs::remove_file(cache)?;
    }
    let backup = run_pgctl(&cluster, &["backup", "create"]).await?;
    ensure!(
        backup.code == 0 && backup.stderr.contains("pg_class has empty pages"),
        "{backup:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stuck_standby_is_refused_and_a_delayed_one_states_its_lag() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "stuck").data_nodes(2);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    let standby = cluster
        .data_nodes()
        .find(|node| node.name() != name)
        .context("no standby")?;
    let (address, config) = (standby.pg_address()?, cluster.config_path(&name));
    let create = ["backup", "create", "--node", standby.name()];
    cluster.pgctl_ok(&create).await?;

    sql::query(address, "SELECT pg_wal_replay_pause()").await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    expect_failure(&cluster, &create, 1, &["replay is stuck"]).await?;
    sql::query(address, "SELECT pg_wal_replay_resume()").await?;

    cluster
        .pgctl_ok(&["member", "tag", standby.name(), "delay=1h"])
        .await?;
    wait_for_value(address, "SHOW recovery_min_apply_delay", "1h").await?;
    sql::query(primary, "INSERT INTO goods VALUES (1002)").await?;
    let backup = wait_until("the delayed standby takes a backup", RECOVERY_TIMEOUT, || async {
        let backup = run_pgctl(&cluster, &create).await?;
        ensure!(backup.code == 0, "{backup:?}");
        Ok(backup)
    });
    ensure!(backup.await?.stderr.contains("behind the primary"));
    let listed = json(&cluster, &["backup", "list", "--config", &config]).await?;
    ensure!(
        listed[0]["behind_bytes"] == 0 && listed[1]["behind_bytes"].as_u64() > Some(0),
        "{listed}"
    );
    Ok(())
}
