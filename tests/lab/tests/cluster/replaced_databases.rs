//! Tests that `--clean` replaces a whole database completely or not at all.

use crate::archive::{create_repository_dir, wait_until_archived};
use crate::cli_helpers::{json, run_pgctl};
use crate::fixture::start_with_goods;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql, wait_until};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::net::SocketAddr;
use std::os::unix::process::ExitStatusExt;

const SHOP: &str = "
CREATE TABLE orders (id int, day int, total int, PRIMARY KEY (id, day)) PARTITION BY RANGE (day);
CREATE TABLE orders_1 PARTITION OF orders FOR VALUES FROM (0) TO (100);
CREATE INDEX ON orders (total);
CREATE VIEW totals AS SELECT sum(total) FROM orders;
INSERT INTO orders SELECT g, g % 100, g FROM generate_series(1, 1000) g;
GRANT SELECT ON orders TO clerk;
ALTER DATABASE shop SET work_mem = '7MB';
ALTER DATABASE shop SET temp_tablespaces = '';
ALTER ROLE app IN DATABASE shop SET search_path = public, \"$user\";
REVOKE CONNECT ON DATABASE shop FROM PUBLIC;
COMMENT ON DATABASE shop IS 'it''s ours'";

/// A load stalls at this view while the role `stall` exists.
const STALLING_VIEW: &str = "CREATE MATERIALIZED VIEW stalling AS \
    SELECT CASE WHEN to_regrole('stall') IS NOT NULL THEN pg_sleep(600) IS NULL END AS stalled";

/// Runs `pgctl` with the signal handling of the `env` option `handling`, and sends `signals` once its load has stalled.
/// Returns the signal that terminated it.
async fn interrupt(
    cluster: &Cluster,
    server: SocketAddr,
    handling: &str,
    args: &[&str],
    signals: &[Signal],
) -> Result<Signal> {
    let mut command = tokio::process::Command::new("env");
    command.args(["--default-signal", handling]);
    let pgctl = cluster.pgctl_command()?;
    command.envs(pgctl.get_envs().filter_map(|(name, value)| Some((name, value?))));
    command.arg(pgctl.get_program()).args(args);
    let mut child = command
        .stdin(std::process::Stdio::null())
        .kill_on_drop(true)
        .spawn()?;
    let stalled =
        "SELECT count(*) FROM pg_stat_activity WHERE datname LIKE 'pgctl%' AND wait_event = 'PgSleep'";
    wait_until("the load stalls", DEADLINE, || async {
        ensure!(sql::value(server, stalled).await? == "1", "no session sleeps");
        Ok(())
    })
    .await?;
    let pid = Pid::from_raw(child.id().context("pgctl has exited")?.cast_signed());
    for signal in signals {
        kill(pid, *signal)?;
    }
    let status = tokio::time::timeout(DEADLINE, child.wait()).await??;
    Ok(Signal::try_from(
        status.signal().with_context(|| status.to_string())?,
    )?)
}

/// The rows, tables and properties of the database.
async fn state(server: SocketAddr) -> Result<String> {
    let query = "SELECT (TABLE totals), ARRAY(SELECT tablename FROM pg_tables WHERE schemaname = 'public' ORDER BY 1), \
        datdba, ARRAY(SELECT unnest(datacl)::text ORDER BY 1), datconnlimit, encoding, datcollate, shobj_description(oid, 'pg_database'), \
        ARRAY(SELECT setconfig::text FROM pg_db_role_setting WHERE setdatabase = d.oid ORDER BY setrole) \
        FROM pg_database d WHERE datname = 'shop'";
    Ok(format!("{:?}", sql::query_in(server, "shop", query).await?))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_goes_back_in_time_or_stays_as_it_was() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "back").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, server) = start_with_goods(&mut cluster).await?;
    sql::query(server, "CREATE ROLE app; CREATE ROLE clerk").await?;
    let create =
        "CREATE DATABASE shop OWNER app TEMPLATE template0 ENCODING 'LATIN1' LOCALE 'C' CONNECTION LIMIT 9";
    sql::query(server, create).await?;
    sql::query_in(server, "shop", SHOP).await?;
    sql::query_in(server, "shop", STALLING_VIEW).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let dump = json(&cluster, &["dump", "create", "--database", "shop"]).await?;
    sql::query(server, "SELECT pg_create_restore_point('good')").await?;
    let good = state(server).await?;
    wait_until_archived(&cluster, &name).await?;

    let postgres = cluster.node(&name).config.postgres.clone().context("a server")?;
    let (bin_dir, scratch) = (
        postgres.bin_dir.display().to_string(),
        lab.dir().display().to_string(),
    );
    let (config, target) = (
        cluster.config_path(&name),
        format!("postgresql://postgres@{server}/shop"),
    );
    let (host, port) = (server.ip(), server.port());
    let empty_value = format!("host={host} port={port} user=postgres dbname=shop password=");
    let options = [
        "--clean",
        "--connection",
        &target,
        "--bin-dir",
        &bin_dir,
        "--config",
        &config,
        "--scratch",
        &scratch,
    ];
    let from_backup = [
        &["restore", "--database", "shop", "--to-name", "good"],
        &options[..],
    ]
    .concat();
    let from_dump = [
        &["dump", "restore", dump[0]["id"].as_str().context("no dump")?],
        &options[..],
    ]
    .concat();
    let in_parallel = [&from_dump[..], &["--jobs", "2"]].concat().into_iter();
    let in_parallel = Vec::from_iter(in_parallel.map(|it| if it == target { &empty_value } else { it }));
    let others = "SELECT count(*) FROM pg_database WHERE datname LIKE 'pgctl%'";
    for command in [&from_backup, &from_dump, &in_parallel] {
        // The load fails at its end, because a role is missing.
        sql::query_in(
            server,
            "shop",
            "UPDATE orders SET total = 0; ALTER ROLE clerk RENAME TO gone",
        )
        .await?;
        let bad = state(server).await?;
        ensure!(run_pgctl(&cluster, command).await?.code == 1);
        ensure!(state(server).await? == bad, "{command:?}");
        sql::query(server, "ALTER ROLE gone RENAME TO clerk").await?;
        cluster.pgctl_ok(command).await?;
        assert_eq!(state(server).await?, good, "{command:?}");
        assert_eq!(sql::value(server, others).await?, "0");
    }

    // A signal removes the partial copy. An ignored one, as under `nohup`, has no effect.
    sql::query(server, "CREATE ROLE stall").await?;
    for (handling, command, signals) in [
        ("--default-signal", &from_dump, vec![Signal::SIGINT]),
        ("--default-signal", &in_parallel, vec![Signal::SIGHUP]),
        (
            "--ignore-signal=HUP",
            &from_dump,
            vec![Signal::SIGTERM, Signal::SIGHUP],
        ),
    ] {
        assert_eq!(
            interrupt(&cluster, server, handling, command, &signals).await?,
            signals[0]
        );
        assert_eq!(sql::value(server, others).await?, "0", "{signals:?}");
        assert_eq!(state(server).await?, good, "{signals:?}");
    }
    sql::query(server, "DROP ROLE stall").await?;

    // A later table is not lost, and an open session does not prevent the exchange.
    let later = "CREATE TABLE notes (id int, day int, FOREIGN KEY (id, day) REFERENCES orders); INSERT INTO notes VALUES (1, 1)";
    sql::query_in(server, "shop", later).await?;
    let session = sql::query_in(server, "shop", "SELECT pg_sleep(600)");
    let (session, replaced) = tokio::join!(session, run_pgctl(&cluster, &from_dump));
    ensure!(session.is_err() && replaced?.stderr.contains("the old database is kept"));
    assert_eq!(state(server).await?, good);
    let kept = sql::value(
        server,
        "SELECT datname FROM pg_database WHERE datname LIKE 'pgctl%'",
    )
    .await?;
    ensure!(sql::query_in(server, &kept, "TABLE notes").await?.len() == 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_properties_are_for_the_destination() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "renamed").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, server) = start_with_goods(&mut cluster).await?;
    for statement in [
        "CREATE ROLE app; CREATE ROLE clerk",
        "CREATE DATABASE shop",
        "CREATE DATABASE rescue",
    ] {
        sql::query(server, statement).await?;
    }
    sql::query_in(server, "shop", SHOP).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let (config, scratch) = (cluster.config_path(&name), lab.dir().display().to_string());
    let rescue = format!("postgresql://postgres@{server}/rescue");
    let source = [
        "restore",
        "--config",
        &config,
        "--scratch",
        &scratch,
        "--database",
        "shop",
    ];
    let loaded = run_pgctl(&cluster, &[&source[..], &["--connection", &rescue]].concat()).await?;
    ensure!(loaded.code == 0, "{loaded:?}");
    let lines = loaded.stderr.lines();
    let statements =
        Vec::from_iter(lines.filter_map(|line| Some(line.split_once("to restore it, run: ")?.1)));
    ensure!(!statements.iter().any(|it| it.contains("shop")), "{statements:?}");
    sql::query(server, &statements.join(";")).await?;
    let settings = "SELECT count(DISTINCT ARRAY(SELECT setconfig::text FROM pg_db_role_setting WHERE setdatabase = d.oid \
        ORDER BY setrole)) FROM pg_database d WHERE datname IN ('shop', 'rescue')";
    assert_eq!(sql::value(server, settings).await?, "1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn money_keeps_its_value_between_databases_with_different_locales() -> Result<()> {
    let lab = Lab::new()?;
    let (locales, environment) = (lab.dir().join("locales"), lab.dir().join("environment"));
    std::fs::create_dir(&locales)?;
    let mut localedef = std::process::Command::new("localedef");
    localedef
        .args(["-i", "de_DE", "-f", "UTF-8"])
        .arg(locales.join("de_DE.UTF-8"));
    ensure!(localedef.status()?.success());
    std::fs::write(&environment, format!("LOCPATH={}\n", locales.display()))?;
    let builder = Cluster::builder(&lab, "money").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let postgres = cluster
        .node_mut("n1")
        .config
        .postgres
        .as_mut()
        .context("a server")?;
    postgres.environment_file = Some(environment);
    let bin_dir = postgres.bin_dir.display().to_string();
    let (name, server) = start_with_goods(&mut cluster).await?;
    for (database, locale) in [("euro", "de_DE.UTF-8"), ("plain", "C")] {
        sql::query(server, &format!("CREATE DATABASE {database}")).await?;
        sql::query(
            server,
            &format!("ALTER DATABASE {database} SET lc_monetary = '{locale}'"),
        )
        .await?;
        sql::query_in(
            server,
            database,
            &format!("CREATE TABLE {database} AS SELECT 1234.56::money AS price"),
        )
        .await?;
    }
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let dump = json(&cluster, &["dump", "create", "--database", "euro"]).await?;
    let from_dump = ["dump", "restore", dump[0]["id"].as_str().context("no dump")?];
    let (config, scratch) = (cluster.config_path(&name), lab.dir().display().to_string());
    for (command, table, destination) in [
        (&from_dump[..], "euro", "plain"),
        (&[&from_dump[..], &["--clean"]].concat(), "euro", "euro"),
        (&["restore", "--table", "plain.public.plain"], "plain", "euro"),
    ] {
        let connection = format!("postgresql://postgres@{server}/{destination}");
        let options = [
            "--config",
            &config,
            "--scratch",
            &scratch,
            "--bin-dir",
            &bin_dir,
            "--connection",
            &connection,
        ];
        cluster.pgctl_ok(&[command, &options].concat()).await?;
        let price = sql::query_in(
            server,
            destination,
            &format!("SELECT price::numeric FROM {table}"),
        )
        .await?;
        assert_eq!(price, [[Some("1234.56".to_owned())]], "{command:?}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn partitioned_keys_are_replaced_within_a_database_that_cannot_be_exchanged() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "within").data_nodes(1);
    let mut cluster = builder.repository(&create_repository_dir(&lab)?).build()?;
    let (name, server) = start_with_goods(&mut cluster).await?;
    sql::query(server, "CREATE ROLE app; CREATE ROLE clerk").await?;
    sql::query(server, "CREATE DATABASE shop IS_TEMPLATE true").await?;
    sql::query_in(server, "shop", SHOP).await?;
    // The key of this partition is dropped before its parent's.
    let items = "CREATE TABLE z_orders PARTITION OF orders FOR VALUES FROM (100) TO (200); \
        CREATE TABLE items (id int, day int, FOREIGN KEY (id, day) REFERENCES orders); INSERT INTO items VALUES (1, 1)";
    sql::query_in(server, "shop", items).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let dump = json(&cluster, &["dump", "create", "--database", "shop"]).await?;
    let good = state(server).await?;

    let postgres = cluster.node(&name).config.postgres.clone().context("a server")?;
    let options = format!(
        "--clean --yes --connection postgresql://postgres@{server}/shop --config {} --bin-dir {} --scratch {}",
        cluster.config_path(&name),
        postgres.bin_dir.display(),
        lab.dir().display()
    );
    let from_dump = format!("dump restore {}", dump[0]["id"].as_str().context("no dump")?);
    let from_backup = "restore --database shop --to-immediate";
    let schema = format!("{from_dump} --schema public");
    for source in [from_backup, &from_dump, &schema, &format!("{schema} --jobs 2")] {
        let command = format!("{source} {options}");
        let command = Vec::from_iter(command.split(' '));
        let later = "UPDATE orders SET total = 0; CREATE TABLE notes (id int, day int, FOREIGN KEY (id, day) REFERENCES orders)";
        sql::query_in(server, "shop", later).await?;
        let bad = state(server).await?;
        ensure!(run_pgctl(&cluster, &command).await?.code == 1);
        assert_eq!(state(server).await?, bad, "{source}");
        sql::query_in(server, "shop", "DROP TABLE notes").await?;
        cluster.pgctl_ok(&command).await?;
        assert_eq!(state(server).await?, good, "{source}");
    }
    Ok(())
}
