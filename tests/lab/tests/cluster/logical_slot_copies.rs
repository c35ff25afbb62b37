//! Tests that a standby has a logical slot only when it can decode from the consumer's position, and which node is
//! promoted if some lack it. The slot `reader` decodes the rows of the table `noted`.

mod manual_promotion;
mod outdated;

use crate::cli_helpers::{events, json, run_pgctl};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::logical_slot_consumers::{slot_status, wait_for_copies};
use anyhow::{Result, ensure};
use lab::{Lab, Mono, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;
use std::path::Path;

const CREATE_SLOT: &str = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')";
const COPIES: &str = "SELECT count(*) FROM pg_replication_slots WHERE slot_name = 'reader' AND wal_status <> 'lost' AND NOT temporary";
const CHANGES: &str = "SELECT string_agg(split_part(data, 'id[integer]:', 2), ',') \
    FROM pg_logical_slot_get_changes('reader', NULL, NULL) WHERE data LIKE 'table public.noted:%'";

/// Starts a primary with one standby, and returns their addresses.
async fn start(lab: &Lab, bin_dir: &Path) -> Result<(Fixture, SocketAddr, SocketAddr)> {
    let fixture = Fixture::start(lab, "copies", |cluster| {
        cluster
            .timing("default")
            .postgres(bin_dir)
            .data_nodes(2)
            .witnesses(1)
            .parameter("wal_level", "logical")
    })
    .await?;
    let primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    let standby = fixture.cluster.node(&fixture.standbys[0]).pg_address()?;
    sql::query(primary, "CREATE TABLE noted (id int)").await?;
    Ok((fixture, primary, standby))
}

/// Inserts each of `ids` in a WAL segment of its own.
async fn insert_in_separate_segments(server: SocketAddr, ids: std::ops::Range<u32>) -> Result<()> {
    for id in ids {
        sql::query(server, &format!("INSERT INTO noted VALUES ({id})")).await?;
        sql::query(server, "SELECT pg_switch_wal()").await?;
    }
    sql::query(server, "CHECKPOINT").await.map(drop)
}

/// Fails over once the standby has its copy, and checks what the consumer then receives.
async fn expect_after_failover(mut fixture: Fixture, standby: SocketAddr, expected: &str) -> Result<()> {
    let primary = wait_for_copies(&fixture.cluster, &["reader"]).await?;
    let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
    fixture.writable_after(powered_off_at).await?;
    assert_eq!(sql::value(standby, CHANGES).await?, expected);
    fixture.finish().await.map(drop)
}

/// Waits until the slot is reported as unprotected because of `why`, and checks that a switchover is refused.
async fn expect_unprotected(fixture: &Fixture, why: &str) -> Result<()> {
    wait_until("the reason is reported", RECOVERY_TIMEOUT, || async {
        let slot = slot_status(&fixture.cluster, "reader").await?;
        ensure!(
            slot["protected"] == false && slot["risk"].to_string().contains(why),
            "{slot}"
        );
        Ok(())
    })
    .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // A temporary copy ends with the synchronization worker. Until that has restarted, the reason is that there is no
    // copy. Every attempt must be refused.
    let switchover = ["switchover", "--yes", "-o", "json"];
    let attempt = wait_until("the refusal names the reason", RECOVERY_TIMEOUT, || async {
        let attempt = run_pgctl(&fixture.cluster, &switchover).await?;
        ensure!(
            !attempt.stderr.contains("it has not been copied yet"),
            "{attempt:?}"
        );
        Ok(attempt)
    })
    .await?;
    ensure!(
        attempt.code == 1
            && attempt.stderr.contains("id: lacks-logical-slots")
            && attempt.stderr.contains(why),
        "{attempt:?}"
    );
    Ok(())
}

/// Consumes the slot until the standby has a copy.
async fn resume_consumer(fixture: &Fixture, primary: SocketAddr) -> Result<()> {
    wait_until("the slot is protected", RECOVERY_TIMEOUT, || async {
        sql::query(primary, "CHECKPOINT").await?;
        sql::query(primary, CHANGES).await?;
        let slot = slot_status(&fixture.cluster, "reader").await?;
        ensure!(slot["protected"] == true, "{slot}");
        Ok(())
    })
    .await
}

async fn paused_consumer_on_a_new_standby(major: u32) -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, primary, standby) = start(&lab, &binaries::postgres_version(major)?).await?;
    sql::query(primary, CREATE_SLOT).await?;
    resume_consumer(&fixture, primary).await?;
    insert_in_separate_segments(primary, 0..2).await?;
    let reinit = run_pgctl(&fixture.cluster, &["reinit", &fixture.standbys[0], "--yes"]).await?;
    ensure!(
        reinit
            .stderr
            .contains("the only copy of logical replication slot"),
        "{reinit:?}"
    );
    expect_unprotected(&fixture, "its consumer has not passed").await?;

    // Only the primary has the slot, so it is promoted again after a crash.
    let node = fixture.cluster.node(&fixture.first_primary);
    node.signal_postmaster(Signal::SIGKILL)?;
    // The backends outlive the postmaster briefly and may still acknowledge writes, so wait for the next epoch first.
    wait_until("another epoch has begun", RECOVERY_TIMEOUT, || async {
        ensure!(json(&fixture.cluster, &["history"]).await?[1].is_object());
        Ok(())
    })
    .await?;
    assert_eq!(fixture.writable_after(Mono::now()).await?, fixture.first_primary);
    assert_eq!(sql::value(primary, CHANGES).await?, "0,1");
    resume_consumer(&fixture, primary).await?;
    sql::query(primary, "INSERT INTO noted VALUES (2)").await?;
    expect_after_failover(fixture, standby, "2").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_consumer_is_unprotected_on_a_new_standby_of_15() -> Result<()> {
    paused_consumer_on_a_new_standby(15).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_consumer_is_unprotected_on_a_new_standby_of_16() -> Result<()> {
    paused_consumer_on_a_new_standby(16).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_paused_consumer_is_unprotected_on_a_new_standby_of_18() -> Result<()> {
    paused_consumer_on_a_new_standby(18).await
}

/// The standby has created its copy, but that begins after the consumer's position.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_drops_an_incomplete_copy() -> Result<()> {
    let lab = Lab::new()?;
    let (mut fixture, primary, standby) = start(&lab, &binaries::postgres_version(16)?).await?;
    sql::query(primary, CREATE_SLOT).await?;
    sql::query(primary, "INSERT INTO noted VALUES (1)").await?;
    wait_for_value(
        standby,
        &format!("{COPIES} AND confirmed_flush_lsn IS NOT NULL"),
        "1",
    )
    .await?;
    expect_unprotected(&fixture, "its consumer has not passed").await?;
    let powered_off_at = fixture
        .cluster
        .node_mut(&fixture.first_primary.clone())
        .power_off()?;
    fixture.writable_after(powered_off_at).await?;
    assert_eq!(sql::value(standby, COPIES).await?, "0");
    wait_until("the loss is recorded", RECOVERY_TIMEOUT, || async {
        ensure!(
            events(&fixture.cluster, "slots-lost")
                .await?
                .concat()
                .contains("reader")
        );
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_slot_of_the_standby_is_not_taken_for_a_copy() -> Result<()> {
    for major in [16, 18] {
        let lab = Lab::new()?;
        let (fixture, primary, standby) = start(&lab, &binaries::postgres_version(major)?).await?;
        let creation = tokio::spawn(sql::query(standby, CREATE_SLOT));
        wait_until("the standby has its slot", RECOVERY_TIMEOUT, || async {
            sql::query(primary, "SELECT pg_log_standby_snapshot()").await?;
            ensure!(creation.is_finished());
            Ok(())
        })
        .await?;
        creation.await??;
        for statement in [CREATE_SLOT, "INSERT INTO noted VALUES (1)", CHANGES] {
            sql::query(primary, statement).await?;
        }
        expect_unprotected(&fixture, "its own slot of that name").await?;
        assert_eq!(sql::value(standby, CHANGES).await?, "1");
    }
    Ok(())
}

/// Decoding a transaction that adds a column needs the mapping files of a later catalog rewrite.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_copy_is_made_across_a_catalog_rewrite() -> Result<()> {
    for bin_dir in binaries::postgres_bin_dirs()? {
        slot_before_a_catalog_rewrite(&bin_dir).await?;
    }
    Ok(())
}

async fn slot_before_a_catalog_rewrite(bin_dir: &Path) -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, primary, standby) = start(&lab, bin_dir).await?;
    let consumer = sql::connect(primary).await?;
    let create = "SELECT pg_create_logical_replication_slot('seed', 'test_decoding', true)";
    consumer.batch_execute(create).await?;
    let open = sql::connect(primary).await?;
    let widen = "BEGIN; ALTER TABLE noted ADD x int; INSERT INTO noted VALUES (1, 7); COMMIT";
    open.batch_execute(widen).await?;
    // This transaction is decoded after the rewrite that it spans.
    open.batch_execute("BEGIN; INSERT INTO noted VALUES (2, 8)")
        .await?;
    sql::query(primary, "VACUUM FULL pg_attribute").await?;
    open.batch_execute("ALTER TABLE noted ADD y int; INSERT INTO noted VALUES (3, 9, 10); COMMIT")
        .await?;
    for statement in ["VACUUM FULL pg_attribute", "VACUUM FULL pg_class"] {
        sql::query(primary, statement).await?;
    }
    let mappings = "SELECT count(*) FROM pg_ls_dir('pg_logical/mappings')";
    ensure!(sql::value(primary, mappings).await? != "0");
    sql::query(primary, "INSERT INTO noted VALUES (4, 11, 12)").await?;
    wait_for_value(standby, "SELECT max(id) FROM noted", "4").await?;
    wait_until("the standby removes the mappings", RECOVERY_TIMEOUT, || async {
        sql::query(primary, "CHECKPOINT").await?;
        sql::query(standby, "CHECKPOINT").await?;
        ensure!(sql::value(standby, mappings).await? == "0");
        Ok(())
    })
    .await?;
    let publish = "SELECT pg_copy_logical_replication_slot('seed', 'reader', false)";
    consumer.batch_execute(publish).await?;
    drop(consumer);
    expect_unprotected(&fixture, "its consumer has not passed").await?;
    assert_eq!(sql::value(standby, COPIES).await?, "0");
    resume_consumer(&fixture, primary).await?;
    sql::query(primary, "INSERT INTO noted VALUES (5, 13, 14)").await?;
    expect_after_failover(fixture, standby, "5 x[integer]:13 y[integer]:14").await
}

/// The standby starts with a new copy, but a slow archive keeps it from streaming. Meanwhile the consumer advances.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catalog_vacuum_does_not_invalidate_the_copy_of_a_starting_standby() -> Result<()> {
    let lab = Lab::new()?;
    let (mut fixture, primary, standby) = start(&lab, &binaries::postgres_version(15)?).await?;
    let name = fixture.standbys[0].clone();
    let stall = lab.dir().join("stall");
    let command = format!(
        "postgres.restore_command=while test -e {}; do sleep 0.1; done; false",
        stall.display()
    );
    fixture.cluster.pgctl_ok(&["config", "set", &command]).await?;
    fixture.cluster.node_mut(&name).power_off()?;
    sql::query(primary, CREATE_SLOT).await?;
    std::fs::write(&stall, "")?;
    fixture.cluster.node_mut(&name).start().await?;
    let state_file = fixture
        .cluster
        .node(&name)
        .data_dir()?
        .join("pg_replslot/reader/state");
    wait_until("the copy is installed", RECOVERY_TIMEOUT, || async {
        ensure!(state_file.exists());
        Ok(())
    })
    .await?;
    sql::query(primary, "CREATE TABLE churn ()").await?;
    sql::query(primary, "DROP TABLE churn").await?;
    for statement in ["CHECKPOINT", CHANGES, "CHECKPOINT", CHANGES, "VACUUM pg_class"] {
        sql::query(primary, statement).await?;
    }
    sql::query(primary, "INSERT INTO noted VALUES (1)").await?;
    std::fs::remove_file(&stall)?;
    wait_for_value(standby, "SELECT count(*) FROM noted", "1").await?;
    assert_eq!(sql::value(standby, COPIES).await?, "1");
    expect_after_failover(fixture, standby, "1").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_former_primary_has_its_copy_when_a_switchover_returns() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, mut former, mut next) = start(&lab, &binaries::postgres_version(18)?).await?;
    sql::query(former, CREATE_SLOT).await?;
    wait_for_copies(&fixture.cluster, &["reader"]).await?;
    // Slow logins widen the interval in which the former primary has no copy.
    let slow_logins = ["config", "set", "postgres.post_auth_delay=1"];
    fixture.cluster.pgctl_ok(&slow_logins).await?;
    for id in 0..2 {
        sql::query(former, &format!("INSERT INTO noted VALUES ({id})")).await?;
        fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        let slot = slot_status(&fixture.cluster, "reader").await?;
        ensure!(slot["protected"] == true, "{slot}");
        assert_eq!(sql::value(former, COPIES).await?, "1");
        std::mem::swap(&mut former, &mut next);
    }
    assert_eq!(sql::value(former, CHANGES).await?, "0,1");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_warns_if_the_former_primary_gets_no_copy() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, primary, _) = start(&lab, &binaries::postgres_version(18)?).await?;
    sql::query(primary, CREATE_SLOT).await?;
    wait_for_copies(&fixture.cluster, &["reader"]).await?;
    sql::query(primary, "VACUUM FULL pg_class").await?;
    insert_in_separate_segments(primary, 0..2).await?;
    let output = run_pgctl(&fixture.cluster, &["switchover", "--yes"]).await?;
    ensure!(
        output.code == 0 && output.stderr.contains("slot \"reader\" can be lost"),
        "{output:?}"
    );
    Ok(())
}
