//! Tests `pgctl publication` and `pgctl subscription` between two servers.

use crate::plain::PlainServer;
use crate::roles::pgctl;
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, sql};
use nix::sys::signal::Signal;

#[tokio::test]
async fn replicates_database_after_preflight_checks_pass() -> Result<()> {
    let lab = Lab::new()?;
    let (mut from, to) = (
        PlainServer::new(&lab, "from").await?,
        PlainServer::new(&lab, "to").await?,
    );
    let conninfo = |server: &PlainServer| {
        let address = server.address;
        format!("host={} port={} user=postgres", address.ip(), address.port())
    };
    let (publisher, subscriber) = (conninfo(&from), conninfo(&to));
    // Publishing is refused until `wal_level` is `logical` and every table has a replica identity.
    let publish = ["publication", "create", "all", &publisher, "--all-tables"];
    let (succeeded, output) = pgctl(&publish)?;
    ensure!(!succeeded && output.contains("wal_level"), "{output}");
    sql::query(from.address, "ALTER SYSTEM SET wal_level = logical").await?;
    let mut server = from.server.take().context("the publisher is not running")?;
    server.signal(Signal::SIGINT)?;
    server.wait().await?;
    from.start().await?;
    for table in [
        "CREATE TABLE goods (id serial PRIMARY KEY)",
        "CREATE TABLE notes (what text)",
    ] {
        sql::query(from.address, table).await?;
    }
    let (succeeded, output) = pgctl(&publish)?;
    ensure!(
        !succeeded && output.contains("replica identity") && output.contains(": public.notes"),
        "{output}"
    );
    sql::query(from.address, "ALTER TABLE notes REPLICA IDENTITY FULL").await?;
    let (succeeded, output) = pgctl(&publish)?;
    ensure!(succeeded, "{output}");

    // Subscribing is refused until the subscriber has the tables.
    let subscribe = [
        "subscription",
        "create",
        "copy",
        &subscriber,
        "--from",
        &publisher,
        "--publication",
        "all",
    ];
    let (succeeded, output) = pgctl(&subscribe)?;
    ensure!(
        !succeeded && output.contains("public.goods, public.notes"),
        "{output}"
    );
    for table in [
        "CREATE TABLE goods (id serial PRIMARY KEY)",
        "CREATE TABLE notes (what text)",
    ] {
        sql::query(to.address, table).await?;
    }
    sql::query(
        from.address,
        "INSERT INTO goods SELECT nextval('goods_id_seq') FROM generate_series(1, 41)",
    )
    .await?;
    // A subscription of the same name in another database must not be mistaken for ours.
    sql::query(to.address, "CREATE DATABASE other").await?;
    let namesake =
        "CREATE SUBSCRIPTION copy CONNECTION 'host=/nonexistent' PUBLICATION other WITH (connect = false)";
    sql::query_in(to.address, "other", namesake).await?;
    let (succeeded, output) = pgctl(&subscribe)?;
    ensure!(succeeded, "{output}");
    lab::wait_for_rows("the rows are replicated", DEADLINE, || async {
        let found = sql::value(to.address, "SELECT count(*) FROM goods").await?;
        ensure!(found == "41", "{found}");
        let (_, output) = pgctl(&["subscription", "show", &subscriber, "-o", "json"])?;
        let subscriptions: serde_json::Value = serde_json::from_str(&output).context("no JSON")?;
        // `ready` counts the tables whose initial copy is complete, and `runs` means that the apply worker is running.
        let subscription = &subscriptions[0];
        ensure!(
            subscription["ready"] == 2
                && subscription["runs"] == true
                && subscription["behind_bytes"].is_u64(),
            "{output}"
        );
        Ok(())
    })
    .await?;
    let (_, output) = pgctl(&["publication", "show", &publisher])?;
    ensure!(output.contains("copy") && output.contains(" active"), "{output}");
    // A descending sequence, and one whose values exceed the precision of a floating-point number.
    for address in [from.address, to.address] {
        sql::query(address, "CREATE SEQUENCE down INCREMENT -1").await?;
        sql::query(address, "CREATE SEQUENCE huge START 9007199254740993").await?;
    }
    sql::query(from.address, "SELECT setval('down', -41), nextval('huge')").await?;
    // Without synchronization, the subscriber's sequence would restart and collide with replicated rows.
    let (succeeded, output) = pgctl(&["subscription", "sequences", "copy", &subscriber, "--ahead", "10"])?;
    ensure!(succeeded, "{output}");
    // Each sequence continues 10 beyond the publisher's value: 41 + 10 + 1 for this one.
    let next = sql::value(to.address, "SELECT nextval('goods_id_seq')").await?;
    ensure!(next == "52", "{next}");
    let next = sql::value(to.address, "SELECT nextval('down') || ' ' || nextval('huge')").await?;
    ensure!(next == "-52 9007199254741004", "{next}");
    Ok(())
}
