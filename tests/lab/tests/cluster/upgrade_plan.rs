//! Tests that the commands which `pgctl upgrade plan` prints lead to a running upgrade.

use crate::cli_helpers::{json, run_pgctl};
use crate::fixture::{Fixture, wait_for_value};
use crate::upgrade_fixture::{
    start_upgrade, switch_clusters, two_versions, upgradable_cluster, wait_for_phase,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql};
use std::net::SocketAddr;
use std::path::Path;

const TABLES: &str = r#"
    CREATE TABLE "it's" (a int); INSERT INTO "it's" VALUES (1);
    CREATE TABLE coded (nullable int UNIQUE, code int NOT NULL, UNIQUE (code) INCLUDE (nullable));
    CREATE TABLE keyed (id int PRIMARY KEY); ALTER TABLE keyed REPLICA IDENTITY NOTHING;
    CREATE TABLE documents (body json);
    CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w; CREATE FOREIGN TABLE remote (a int) SERVER s;
    CREATE VIEW v AS TABLE remote; CREATE MATERIALIZED VIEW m AS TABLE v WITH NO DATA"#;

/// Runs a printed `psql` command in a shell.
fn paste(command: &str, bin_dir: &Path, server: SocketAddr) -> Result<()> {
    let output = std::process::Command::new("sh")
        .args(["-c", &format!("PATH={}:$PATH; {command}", bin_dir.display())])
        .env("PGHOST", server.ip().to_string())
        .env("PGPORT", server.port().to_string())
        .env("PGUSER", "postgres")
        .output()?;
    ensure!(output.status.success(), "{command}: {output:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_printed_commands_remove_the_blockers_and_start_the_upgrade() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let one_node = |cluster| upgradable_cluster(cluster, old).data_nodes(1).witnesses(0);
    let fixture = Fixture::start(&lab, "planned", one_node).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    let (to, bin_dir) = (
        binaries::major_version(new).to_string(),
        new.display().to_string(),
    );
    let plan = ["upgrade", "plan", "--to", &to, "--bin-dir", &bin_dir];
    let quick_plan = [&plan[..], &["--no-rehearse"]].concat();

    sql::query(server, TABLES).await?;
    let blocked = run_pgctl(cluster, &quick_plan).await?;
    ensure!(
        blocked.code == 1 && !blocked.stdout.contains("upgrade start"),
        "{blocked:?}"
    );
    ensure!(
        blocked.stdout.contains("To plan that, add --pg-upgrade"),
        "{blocked:?}"
    );
    ensure!(
        blocked
            .stdout
            .contains("WARN   no materialized view reads a foreign table"),
        "{blocked:?}"
    );
    for command in blocked.stdout.lines().filter(|line| line.starts_with("  psql ")) {
        paste(command, old, server)?;
    }
    // No identity would work for `documents`, because json has no equality operator.
    let identities = "SELECT string_agg(relreplident::text, '' ORDER BY relname) FROM pg_class \
                      WHERE relname IN ('coded', 'documents', 'it''s', 'keyed')";
    assert_eq!(sql::value(server, identities).await?, "idfd");
    sql::query(server, "DROP TABLE documents").await?;

    // A file copy would duplicate this subscription.
    let subscribe = "CREATE SUBSCRIPTION feed CONNECTION 'host=/nonexistent' PUBLICATION p WITH (connect = false, slot_name = NONE)";
    sql::query(server, subscribe).await?;
    assert_eq!(json(cluster, &quick_plan).await?["method"], "--copy-rows");
    sql::query(server, "DROP SUBSCRIPTION feed").await?;

    let passed = json(cluster, &plan).await?;
    ensure!(
        passed["method"] == "--copy-files" && passed["rehearsed"] == true,
        "{passed}"
    );
    let start = passed["start_command"].as_str().context("no start command")?;
    let words: Vec<&str> = start.split(' ').skip(1).chain(["--yes"]).collect();
    cluster.pgctl_ok(&words).await?;
    wait_for_phase(&fixture, "following").await?;
    // The new cluster occupies the default ports now.
    let repeated = run_pgctl(cluster, &[&quick_plan[..], &["-o", "json"]].concat()).await?;
    let repeated: serde_json::Value = serde_json::from_str(&repeated.stdout)?;
    ensure!(
        repeated["port_offset"].as_u64() > Some(1) && repeated["start_command"].is_null(),
        "{repeated}"
    );

    sql::query(server, r#"UPDATE "it's" SET a = 2"#).await?;
    switch_clusters(&fixture, "cutover", "switched").await?;
    wait_for_value(server, r#"TABLE "it's""#, "2").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_open_schema_version_blocks_the_upgrade_until_it_is_contracted() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let one_node = |cluster| {
        upgradable_cluster(cluster, old)
            .data_nodes(1)
            .witnesses(0)
            .rollout_role("postgres")
    };
    let fixture = Fixture::start(&lab, "expanded", one_node).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    sql::query(
        server,
        "CREATE TABLE t (id int PRIMARY KEY, n int UNIQUE); INSERT INTO t VALUES (1, 7)",
    )
    .await?;
    sql::query(server, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    let script = lab.dir().join("widen.sql");
    std::fs::write(&script, "ALTER TABLE t ALTER n TYPE bigint;")?;
    let version = ["--database", "postgres", "--version", "v2", "--yes"];
    cluster
        .pgctl_ok(&[&["ddl", "expand", &script.display().to_string()], &version[..]].concat())
        .await?;

    let refused = start_upgrade(&fixture, new, &[]).await.err();
    ensure!(
        format!("{refused:?}").contains("postgres: version v2 is open"),
        "{refused:?}"
    );
    cluster
        .pgctl_ok(&[&["ddl", "contract", "--unused-for", "1"], &version[..]].concat())
        .await?;
    start_upgrade(&fixture, new, &[]).await?;
    wait_for_phase(&fixture, "following").await?;
    switch_clusters(&fixture, "cutover", "switched").await?;
    wait_for_value(server, "SELECT n FROM v2.t", "7").await
}

/// Each table in `bad` can hold two rows that are equal but not identical. No table in `good` can.
const LOOK_ALIKE_TABLES: &str = "CREATE SCHEMA bad; CREATE SCHEMA good; CREATE EXTENSION citext;
    CREATE DOMAIN amount AS numeric; CREATE DOMAIN price AS numeric(9, 2); CREATE TYPE mood AS ENUM ('fine');
    CREATE TYPE reading AS (sensor int, value float8); CREATE TYPE item AS (name varchar, cost price);
    CREATE TABLE bad.mails (a citext); CREATE TABLE bad.periods (a interval); CREATE TABLE bad.padded (a bpchar);
    CREATE TABLE bad.documents (a jsonb); CREATE TABLE bad.amounts (a amount[]); CREATE TABLE bad.readings (a reading);
    CREATE TABLE bad.ranges (a numrange); CREATE TABLE bad.nullable_key (id int UNIQUE, a numeric);
    CREATE TABLE bad.finer_key (a citext NOT NULL); CREATE UNIQUE INDEX ON bad.finer_key ((a::text));
    CREATE TABLE good.scalars (a int, b text, c char(3), d numeric(9, 2), e mood, f cidr, g uuid, h timestamptz);
    CREATE TABLE good.containers (a price[], b item, c tstzrange, d numeric(9, 2)[]);
    CREATE TABLE good.unique_key (a citext NOT NULL UNIQUE, b jsonb);
    CREATE TABLE good.primary_key (a numeric PRIMARY KEY, b float8)";

const SET_FULL: &str = "DO $$ DECLARE t regclass; BEGIN
    FOR t IN SELECT oid FROM pg_class WHERE relkind = 'r' AND relnamespace::regnamespace::text IN ('bad', 'good') LOOP
      EXECUTE format('ALTER TABLE %s REPLICA IDENTITY FULL', t);
    END LOOP; END $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_identity_is_neither_suggested_nor_accepted_for_look_alike_rows() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let one_node = |cluster| upgradable_cluster(cluster, old).data_nodes(1).witnesses(0);
    let fixture = Fixture::start(&lab, "alike", one_node).await?;
    let (cluster, server) = (&fixture.cluster, fixture.cluster.pg_addresses()[0]);
    let to = format!("--to={}", binaries::major_version(new));
    let bin_dir = format!("--bin-dir={}", new.display());
    let plan = ["upgrade", "plan", "--no-rehearse", &to, &bin_dir];

    sql::query(server, LOOK_ALIKE_TABLES).await?;
    let advice = run_pgctl(cluster, &plan).await?.stdout;
    ensure!(!advice.contains("ALTER TABLE bad."), "{advice}");
    for table in ["scalars", "containers"] {
        let statement = format!("ALTER TABLE good.{table} REPLICA IDENTITY FULL");
        ensure!(advice.contains(&statement), "{advice}");
    }

    sql::query(server, SET_FULL).await?;
    let blocked = run_pgctl(cluster, &plan).await?;
    ensure!(
        blocked.code == 1
            && blocked.stdout.matches("postgres: bad.").count() == 9
            && !blocked.stdout.contains("postgres: good."),
        "{blocked:?}"
    );
    Ok(())
}
