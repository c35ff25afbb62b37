//! Runs the jobs under each setting that changes a text form, an identity or a transaction mode. Settings can hide each
//! other, so each runs by itself, at each level.

use crate::cli_helpers::{expect_failure, run_pgctl};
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

/// The rows have each type whose text form depends on a setting, and so has the key.
const SHOP: &str = r"SET ROLE owners; CREATE SCHEMA shop;
    CREATE TABLE shop.orders AS SELECT timestamptz '2024-03-04 05:06:07.123456+00' + n / 1000 * interval '1 hour' t,
      n / 3::float8 f, 'Grüße € \' || n k, interval '-1 day -2 hours' i, '\x00ff5c'::bytea b, 'a<b/>'::xml x,
      ARRAY['NULL', NULL] a, 0 AS touched FROM generate_series(1, 4000) n;
    ALTER TABLE shop.orders ADD PRIMARY KEY (t, f, k)";

async fn open_shop(tour: &Tour) -> Result<()> {
    tour.sql(
        "postgres",
        &["CREATE ROLE owners ROLE app", "CREATE DATABASE shop OWNER owners"],
    )
    .await?;
    tour.sql("shop", &[SHOP]).await.map(drop)
}

/// `level` has the statements that take a `SET` clause.
async fn tour_each_setting(level: &[&str]) -> Result<()> {
    let lab = Lab::new()?;
    // From 17 on, the agent forbids `ALTER SYSTEM`.
    let (old, new) = two_versions()?;
    let tour = Tour::start(&lab, if level == ["SYSTEM"] { &old } else { &new }).await?;
    open_shop(&tour).await?;
    let script = lab.dir().join("change.sql");
    std::fs::write(&script, "UPDATE shop.orders SET touched = touched + 1;")?;
    let script = script.display().to_string();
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
        let jobs = async {
            tour.cluster
                .pgctl_ok(&["ddl", "apply", "--yes", "--database", "shop", &script])
                .await?;
            let right = format!("SELECT count(*) FROM shop.orders WHERE touched = {done} + 1");
            ensure_same("updated rows", &tour.sql("shop", &[&right]).await?, "4000")?;
            let expected = tour.checksums("shop").await?;
            tour.back_up().await?;
            tour.restore("shop", &["--table", "shop.orders"], "copy").await?;
            ensure_same("restored table", &tour.checksums("copy").await?, &expected)?;
            tour.dump_and_load("shop", "copy").await?;
            ensure_same("loaded dump", &tour.checksums("copy").await?, &expected)
        };
        jobs.await.with_context(|| format!("with {name} = {value}"))?;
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
        &["INSERT INTO shop.orders SELECT t, f, k || '+', i, b, x, a, 1 FROM shop.orders"],
    )
    .await?;
    cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    expect_failure(cluster, &["upgrade", "cutover", "--yes"], 1, &["shop.refunds"]).await?;
    let expected = tour.checksums("shop").await?;
    tour.cut_over().await?;
    ensure_same("upgraded rows", &tour.checksums("shop").await?, &expected)
}
