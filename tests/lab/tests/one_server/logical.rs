//! Tests `pgctl publication` and `pgctl subscription` between two servers.

use crate::plain::Plain;
use crate::roles::pgctl;
use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, Lab, sql, wait_until};
use nix::sys::signal::Signal;

#[tokio::test]
async fn a_database_follows_another_after_a_look_at_what_would_go_wrong() -> Result<()> {
    let lab = Lab::new()?;
    let (mut from, to) = (Plain::new(&lab, "from").await?, Plain::new(&lab, "to").await?);
    let string = |server: &Plain| {
        let address = server.address;
        format!("host={} port={} user=postgres", address.ip(), address.port())
    };
    let (publisher, subscriber) = (string(&from), string(&to));
    let publish = ["publication", "create", "all", &publisher, "--all-tables"];
    let (done, said) = pgctl(&publish)?;
    ensure!(!done && said.contains("wal_level"), "{said}");
    sql::query(from.address, "ALTER SYSTEM SET wal_level = logical").await?;
    let mut server = from.server.take().context("it runs")?;
    server.signal(Signal::SIGINT)?;
    server.wait().await?;
    from.start().await?;
    for table in [
        "CREATE TABLE goods (id serial PRIMARY KEY)",
        "CREATE TABLE notes (what text)",
    ] {
        sql::query(from.address, table).await?;
    }
    let (done, said) = pgctl(&publish)?;
    ensure!(
        !done && said.contains("replica identity") && said.contains(": public.notes"),
        "{said}"
    );
    sql::query(from.address, "ALTER TABLE notes REPLICA IDENTITY FULL").await?;
    let (done, said) = pgctl(&publish)?;
    ensure!(done, "{said}");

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
    let (done, said) = pgctl(&subscribe)?;
    ensure!(!done && said.contains("public.goods, public.notes"), "{said}");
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
    let (done, said) = pgctl(&subscribe)?;
    ensure!(done, "{said}");
    wait_until("the rows are there", DEADLINE, || async {
        let found = sql::value(to.address, "SELECT count(*) FROM goods").await?;
        ensure!(found == "41", "{found}");
        let (_, said) = pgctl(&["subscription", "show", &subscriber, "-o", "json"])?;
        let shown: serde_json::Value = serde_json::from_str(&said).context("no JSON")?;
        let own = &shown[0];
        ensure!(
            own["ready"] == 2 && own["runs"] == true && own["behind_bytes"].is_u64(),
            "{said}"
        );
        Ok(())
    })
    .await?;
    let (_, said) = pgctl(&["publication", "show", &publisher])?;
    ensure!(said.contains("copy") && said.contains(" active"), "{said}");
    // Without synchronization, the subscriber's sequence would restart and collide with replicated rows.
    let (done, said) = pgctl(&["subscription", "sequences", "copy", &subscriber, "--ahead", "10"])?;
    ensure!(done, "{said}");
    let next = sql::value(to.address, "SELECT nextval('goods_id_seq')").await?;
    ensure!(next == "52", "{next}");
    Ok(())
}
