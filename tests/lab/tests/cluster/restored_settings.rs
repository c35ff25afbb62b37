//! Tests that temporary servers recover and are checked, whatever settings the cluster has had since the backup.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::json;
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, binaries, sql};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn drills_and_table_restores_pass_raised_limits_and_short_timeouts() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "raised")
        .data_nodes(1)
        .postgres(&binaries::newest_postgres()?);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    for locks in ["200", "300"] {
        let setting = format!("postgres.max_locks_per_transaction={locks}");
        cluster.pgctl_ok(&["config", "set", &setting]).await?;
        cluster.pgctl_ok(&["restart", "--in-place", "--yes"]).await?;
        cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        wait_for_value(primary, "SHOW max_locks_per_transaction", locks).await?;
    }
    sql::query(primary, "CREATE DATABASE rescue").await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    wait_until_archived(&cluster, &name).await?;

    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    let scratch = host.into.parent().context("no directory")?.display().to_string();
    let (config, bin_dir) = (cluster.config_path(&name), host.bin_dir.display().to_string());
    let target = format!(
        "host={} port={} user=postgres dbname=rescue",
        primary.ip(),
        primary.port()
    );
    let source = [
        "restore",
        "--scratch",
        &scratch,
        "--config",
        &config,
        "--bin-dir",
        &bin_dir,
    ];
    host.pgctl(
        &[
            &source[..],
            &["--table", "postgres.public.goods", "--connection", &target],
        ]
        .concat(),
    )?;
    let restored = sql::query_in(primary, "rescue", "SELECT sum(id) FROM goods").await?;
    assert_eq!(restored, [[Some("501501".to_owned())]]);

    sql::query(primary, "ALTER ROLE postgres SET idle_session_timeout = '500ms'").await?;
    let drill = json(&cluster, &["backup", "drill", "--node", &name]).await?;
    ensure!(drill["comparison"]["outcome"] == "equal", "{drill}");
    Ok(())
}

/// The first backup precedes all tuning, and the limits are low again at the end of the archive.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_copy_reaches_a_prepared_transaction_under_limits_that_were_raised_and_reverted() -> Result<()>
{
    const SUM: &str = "SELECT sum(id) FROM goods";
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "prepared")
        .data_nodes(1)
        .without_parameter("max_connections");
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let set_limits = async |connections: &str, prepared: &str| {
        let settings = [
            format!("postgres.max_connections={connections}"),
            format!("postgres.max_prepared_transactions={prepared}"),
        ];
        cluster
            .pgctl_ok(&["config", "set", &settings[0], &settings[1]])
            .await?;
        cluster.pgctl_ok(&["restart", "--yes"]).await?;
        wait_for_value(primary, "SHOW max_prepared_transactions", prepared).await
    };
    let connections = sql::value(primary, "SHOW max_connections").await?;
    set_limits("250", "5").await?;
    // The new tables make the commit record long.
    let tables = String::from_iter((0..20).map(|n| format!("CREATE TABLE t{n} (a text PRIMARY KEY);")));
    sql::query(
        primary,
        &format!("BEGIN; {tables} INSERT INTO goods VALUES (1001); PREPARE TRANSACTION 'p'"),
    )
    .await?;
    let xid = sql::value(primary, "SELECT transaction FROM pg_prepared_xacts").await?;
    sql::query(primary, "COMMIT PREPARED 'p'").await?;
    set_limits(&connections, "0").await?;
    sql::query(primary, "INSERT INTO goods VALUES (1002)").await?;
    sql::query(primary, "CREATE DATABASE rescue").await?;
    wait_until_archived(&cluster, &name).await?;

    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    for (options, sum) in [
        (&[][..], "502503"),
        (&["--to-xid", &xid], "501501"),
        (&["--to-xid", &xid, "--exclusive"], "500500"),
    ] {
        host.restore(options)?;
        host.start().await?;
        wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
        assert_eq!(sql::value(host.address, SUM).await?, sum, "{options:?}");
        host.stop()?;
    }
    host.restore(&["--to-xid", &xid, "--action", "pause"])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_wal_replay_paused()", "t").await?;
    assert_eq!(sql::value(host.address, SUM).await?, "501501");
    host.stop()?;

    let (config, scratch) = (cluster.config_path(&name), lab.dir().display().to_string());
    let rescue = format!("postgresql://postgres@{primary}/rescue");
    let source = [
        "restore",
        "--config",
        &config,
        "--scratch",
        &scratch,
        "--to-xid",
        &xid,
    ];
    let table = ["--table", "postgres.public.goods", "--connection", &rescue];
    cluster.pgctl_ok(&[&source[..], &table].concat()).await?;
    assert_eq!(
        sql::query_in(primary, "rescue", SUM).await?,
        [[Some("501501".to_owned())]]
    );
    cluster.pgctl_ok(&["backup", "drill"]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_copy_replays_more_replication_origins_than_its_backup_allowed() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "origins").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let limit = "SELECT min(name) FROM pg_settings WHERE name IN ('max_active_replication_origins', 'max_replication_slots')";
    let limit = sql::value(primary, limit).await?;
    cluster
        .pgctl_ok(&["config", "set", &format!("postgres.{limit}=40")])
        .await?;
    cluster.pgctl_ok(&["restart", "--yes"]).await?;
    wait_for_value(primary, &format!("SHOW {limit}"), "40").await?;
    let origins = "SELECT pg_replication_origin_create('o' || n), pg_replication_origin_advance('o' || n, '0/10') \
        FROM generate_series(1, 30) n; INSERT INTO goods VALUES (1001)";
    sql::query(primary, origins).await?;
    sql::query(primary, "CREATE DATABASE rescue").await?;
    wait_until_archived(&cluster, &name).await?;

    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    host.restore(&[])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
    assert_eq!(
        sql::value(host.address, "SELECT sum(id) FROM goods").await?,
        "501501"
    );
    host.stop()?;
    let load = format!(
        "restore --config {} --scratch {} --table postgres.public.goods --connection postgresql://postgres@{primary}/rescue",
        cluster.config_path(&name),
        lab.dir().display()
    );
    cluster.pgctl_ok(&Vec::from_iter(load.split(' '))).await?;
    let rows = sql::query_in(primary, "rescue", "SELECT sum(id) FROM goods").await?;
    assert_eq!(rows, [[Some("501501".to_owned())]]);
    cluster.pgctl_ok(&["backup", "drill"]).await.map(drop)
}
