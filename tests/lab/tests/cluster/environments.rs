//! Runs the jobs in environments that real sites have, and under each setting that changes a text form, an identity or a
//! transaction mode. Such settings can hide each other, so each runs by itself, at each level.

pub mod file;
mod shop;
mod temp_servers;

use crate::cli_helpers::{expect_failure, json, run_pgctl};
use crate::tour::{Tour, ensure_same};
use crate::upgrade_fixture::two_versions;
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries};

const SETTINGS: [(&str, &str); 18] = [
    ("array_nulls", "off"),
    ("bytea_output", "escape"),
    ("client_encoding", "LATIN1"),
    ("DateStyle", "'SQL, DMY'"),
    ("default_transaction_isolation", "serializable"),
    ("default_transaction_read_only", "on"),
    ("extra_float_digits", "0"),
    ("idle_in_transaction_session_timeout", "10"),
    ("IntervalStyle", "sql_standard"),
    ("quote_all_identifiers", "on"),
    ("role", "owners"),
    ("row_security", "off"),
    ("search_path", "''"),
    ("standard_conforming_strings", "off"),
    ("statement_timeout", "10"),
    ("TimeZone", "'Asia/Kolkata'"),
    ("transform_null_equals", "on"),
    ("xmloption", "document"),
];

/// Creates the directory for `@DIR@`.
fn own_dir(lab: &Lab) -> Result<std::path::PathBuf> {
    let dir = lab.dir().join("own");
    lab.servers_run_as().make_dir(&dir)?;
    Ok(dir)
}

async fn tour_environment(text: &str, needs_newest: bool) -> Result<()> {
    let (lab, (old, new)) = (Lab::new()?, two_versions()?);
    let dir = own_dir(&lab)?;
    if text.contains("PSQLRC") {
        std::fs::write(dir.join("psqlrc"), "\\timing on\n\\set AUTOCOMMIT off\n\\x on\n")?;
    }
    let environment = file::Environment::new(text, &dir);
    let tour = Tour::start_in(&lab, if needs_newest { &new } else { &old }, environment).await?;
    tour.open_shop().await?;
    tour.run_jobs(0).await
}

macro_rules! environments {
    ($($name:ident)*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/environments/values/", stringify!($name), ".txt");
            tour_environment(&std::fs::read_to_string(path)?, stringify!($name) == "version_18").await
        }
    )*};
}

environments!(formats group_role hardened icu impatient legacy logging names objects paths planner read_only sessions shell
    tablespace timeouts tuned version_18 large_limits wal partitions zones foreign sequences
    latin1_clients hidden_activity);

async fn open_shop(tour: &Tour) -> Result<()> {
    tour.open_shop().await?;
    let group = "CREATE ROLE owners ROLE app; REASSIGN OWNED BY app TO owners";
    tour.sql("shop", &[group]).await.map(drop)
}

/// `level` has the statements that take a `SET` clause.
async fn tour_each_setting(level: &[&str]) -> Result<()> {
    let lab = Lab::new()?;
    // From 17 on, the agent forbids `ALTER SYSTEM`.
    let (old, new) = two_versions()?;
    let tour = Tour::start(&lab, if level == ["SYSTEM"] { &old } else { &new }).await?;
    open_shop(&tour).await?;
    let alter = async |clause: String| {
        let mut statements = Vec::from_iter(level.iter().map(|start| format!("ALTER {start} {clause}")));
        statements.push("SELECT pg_reload_conf()".to_owned());
        tour.sql("postgres", &Vec::from_iter(statements.iter().map(String::as_str)))
            .await
    };
    // `role` cannot be set for a server, and the agent manages its access mode.
    let is_possible =
        |name| level != ["SYSTEM"] || !["role", "default_transaction_read_only"].contains(&name);
    for (done, (name, value)) in SETTINGS.into_iter().filter(|it| is_possible(it.0)).enumerate() {
        alter(format!("SET {name} = {value}")).await?;
        tour.run_jobs(done)
            .await
            .with_context(|| format!("with {name} = {value}"))?;
        alter(format!("RESET {name}")).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_of_the_server() -> Result<()> {
    tour_each_setting(&["SYSTEM"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_of_the_databases() -> Result<()> {
    tour_each_setting(&["DATABASE shop", "DATABASE postgres"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_of_the_roles() -> Result<()> {
    tour_each_setting(&["ROLE app", "ROLE postgres"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_row_copy_names_what_it_cannot_keep_and_ignores_the_settings() -> Result<()> {
    const REFUNDS: &str = "CREATE TABLE shop.payments (id int PRIMARY KEY);
        CREATE TABLE shop.refunds (amount int, PRIMARY KEY (id)) INHERITS (shop.payments);
        ALTER TABLE shop.payments ADD account int; INSERT INTO shop.refunds VALUES (1, 50, 4711)";
    const CHECKED: &str =
        "SET search_path = public; CREATE FUNCTION low() RETURNS int LANGUAGE sql AS 'SELECT 0';
        CREATE FUNCTION valid(int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN $1 > low(); END';
        CREATE TABLE checked (id int PRIMARY KEY CHECK (valid(id))); INSERT INTO checked VALUES (1)";
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let tour = Tour::start(&lab, &old).await?;
    let cluster = &tour.cluster;
    open_shop(&tour).await?;
    tour.sql("shop", &[REFUNDS, CHECKED]).await?;
    for (name, value) in SETTINGS {
        tour.sql(
            "postgres",
            &[&format!("ALTER DATABASE shop SET {name} = {value}")],
        )
        .await?;
    }
    let (to, bin_dir) = (
        format!("--to={}", binaries::major_version(&new)),
        format!("--bin-dir={}", new.display()),
    );
    let plan = run_pgctl(cluster, &["upgrade", "plan", "--copy-rows", &to, &bin_dir]).await?;
    let names = |text| plan.stdout.contains(text);
    ensure!(
        plan.code == 1 && names("cannot write table public.checked") && names("shop.refunds"),
        "{plan:?}"
    );

    tour.sql("shop", &["DROP TABLE public.checked"]).await?;
    tour.prepare_upgrade(&new, "--copy-rows").await?;
    tour.sql(
        "shop",
        &["INSERT INTO shop.orders SELECT t, f, k || '+', i, b, x, a, m FROM shop.orders"],
    )
    .await?;
    cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    expect_failure(cluster, &["upgrade", "cutover", "--yes"], 1, &["shop.refunds"]).await?;
    let expected = tour.checksums("shop").await?;
    tour.cut_over().await?;
    ensure_same("upgraded rows", &tour.checksums("shop").await?, &expected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_database_stops_no_dump_drill_or_upgrade() -> Result<()> {
    // An interrupted `DROP DATABASE` leaves this limit.
    const INVALIDATE: &str = "UPDATE pg_database SET datconnlimit = -2 WHERE datname = 'half_dropped'";
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let tour = Tour::start(&lab, &old).await?;
    // It precedes `shop` by name and by OID, so a job that stops at it misses the rows.
    tour.sql("postgres", &["CREATE DATABASE half_dropped", INVALIDATE])
        .await?;
    tour.open_shop().await?;
    let expected = tour.checksums("shop").await?;
    tour.back_up().await?;

    let dumps = json(&tour.cluster, &["dump", "create"]).await?;
    let all = dumps.as_array().context("no list")?;
    let dump_of = |database: &str| all.iter().find(|dump| dump["database"] == database);
    let has_globals = all
        .iter()
        .any(|dump| dump["id"].as_str().is_some_and(|id| id.contains("globals")));
    ensure!(has_globals && dump_of("half_dropped").is_none(), "{dumps}");
    let id = dump_of("shop").and_then(|dump| dump["id"].as_str());
    tour.sql("postgres", &["CREATE DATABASE copy TEMPLATE template0"])
        .await?;
    tour.pgctl(&[
        "dump",
        "restore",
        id.context("no dump of shop")?,
        &format!("--connection={}", tour.uri("copy")),
        &format!("--bin-dir={}", old.display()),
        &format!("--config={}", tour.cluster.config_path("n1")),
        &format!("--scratch={}", lab.dir().join("scratch").display()),
    ])
    .await?;
    ensure_same("loaded dump", &tour.checksums("copy").await?, &expected)?;
    tour.sql("postgres", &["DROP DATABASE copy"]).await?;

    tour.prepare_upgrade(&new, "--copy-rows").await?;
    tour.cut_over().await?;
    ensure_same("upgraded rows", &tour.checksums("shop").await?, &expected)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_database_without_a_utf8_name_is_reported_and_the_others_are_processed() -> Result<()> {
    let (lab, (old, new)) = (Lab::with_hosts()?, two_versions()?);
    let tour = Tour::start(&lab, &old).await?;
    let latin = "CREATE DATABASE latin ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0";
    tour.sql("postgres", &[latin]).await?;
    // The server converts the name to the encoding of the session's database.
    let create = ["SET client_encoding = UTF8", "CREATE DATABASE \"café\""];
    tour.sql("latin", &create).await?;
    tour.open_shop().await?;
    tour.sql("shop", &["CREATE TABLE public.fresh AS SELECT 1 AS id"])
        .await?;

    let cluster = &tour.cluster;
    let output = run_pgctl(cluster, &["dump", "create"]).await?;
    ensure!(
        output.code == 1 && output.stderr.contains("not valid UTF-8"),
        "{output:?}"
    );
    let dumps = json(cluster, &["dump", "list", "--config", &cluster.config_path("n1")])
        .await?
        .to_string();
    ensure!(dumps.contains("-shop-") && dumps.contains("-globals-"), "{dumps}");

    let analyze = ["maintenance", "analyze", &tour.uri("postgres")];
    let output = run_pgctl(cluster, &analyze).await?;
    ensure!(
        output.code == 1 && output.stderr.contains("not valid UTF-8"),
        "{output:?}"
    );
    let is_analyzed = "SELECT count(*) FROM pg_stats WHERE tablename = 'fresh'";
    ensure!(tour.sql("shop", &[is_analyzed]).await?.trim() == "1");

    let plan = tour.plan_upgrade(&new, "--copy-rows").await;
    let plan = plan.unwrap_or_else(|error| format!("{error:#}"));
    ensure!(
        plan.contains("BLOCK  every database can be copied") && plan.contains("not valid UTF-8"),
        "{plan}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_update_reaches_each_row_once_whatever_its_key_and_policies() -> Result<()> {
    const TABLES: &str = "CREATE SCHEMA ext; GRANT USAGE ON SCHEMA ext TO app; CREATE EXTENSION citext SCHEMA ext;
        CREATE EXTENSION ltree SCHEMA ext; SET ROLE app; SET search_path = shop;
        CREATE TABLE words AS SELECT g % 3 AS a, (CASE g % 2 WHEN 0 THEN upper(md5(g::text)) ELSE md5(g::text) END)::ext.citext b,
          0 AS n FROM generate_series(1, 4000) g;
        CREATE TABLE paths AS SELECT ('a' || b::text)::ext.ltree p, n FROM words;
        CREATE TABLE gated AS SELECT generate_series(1, 4000) id, 0 AS n; CREATE TABLE gate AS SELECT true AS is_open;
        ALTER TABLE words ADD PRIMARY KEY (a, b); ALTER TABLE paths ADD PRIMARY KEY (p); ALTER TABLE gated ADD PRIMARY KEY (id);
        CREATE FUNCTION shut() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN UPDATE shop.gate SET is_open = false WHERE is_open; RETURN NULL; END';
        CREATE TRIGGER shut AFTER UPDATE ON gated FOR EACH ROW EXECUTE FUNCTION shut();
        ALTER TABLE gated ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
        CREATE POLICY open ON gated USING ((TABLE gate)) WITH CHECK (true)";
    let lab = Lab::new()?;
    let tour = Tour::start(&lab, &binaries::newest_postgres()?).await?;
    tour.open_shop().await?;
    tour.sql("shop", &[TABLES]).await?;
    for table in ["shop.words", "shop.paths", "shop.gated"] {
        let update = format!("UPDATE {table} SET n = n + 1;");
        let plan = tour.ddl(&["plan", "-o", "json"], &update).await?;
        ensure!(plan.contains("\"backfill\"") == (table != "shop.gated"), "{plan}");
        tour.ddl(&["apply", "--yes"], &update).await?;
        let counts = tour
            .sql("shop", &[&format!("SELECT n, count(*) FROM {table} GROUP BY n")])
            .await?;
        ensure_same(table, &counts, "1|4000")?;
    }
    tour.ddl(
        &["expand", "--yes", "--version=v2"],
        "ALTER TABLE shop.words ALTER n TYPE bigint;",
    )
    .await?;
    ensure_same(
        "expanded",
        &tour.sql("shop", &["SELECT sum(n) FROM v2.words"]).await?,
        "4000",
    )
}
