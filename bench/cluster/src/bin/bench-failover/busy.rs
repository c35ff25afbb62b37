//! The additional clients of the failover benchmark's busy scenario: a long-running query (a "report") on each standby,
//! and a logical replication consumer.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use lab::{DEADLINE, sql, wait_until};
use tokio::process::{Child, Command};

const PREPARE: &str = "CREATE TABLE IF NOT EXISTS bench_report AS SELECT generate_series(1, 10000) AS n; \
    DROP PUBLICATION IF EXISTS bench; CREATE PUBLICATION bench FOR TABLE pgbench_accounts";
const REPORT: &str = "SELECT count(*), pg_sleep(600) FROM bench_report";

/// Starts the clients and waits until all are active. `settled` completes when the cluster is stable again after the
/// new slot. Call [`clean_up`] after dropping the clients, or after an error.
pub async fn start(
    postgres: &Path,
    servers: &[SocketAddr],
    primary: SocketAddr,
    settled: impl Future<Output = Result<()>>,
) -> Result<Vec<Child>> {
    sql::query(primary, PREPARE).await?;
    sql::query(
        primary,
        "SELECT pg_create_logical_replication_slot('bench', 'pgoutput')",
    )
    .await?;
    let options = [
        "--slot=bench",
        "--start",
        "--no-loop",
        "--file=-",
        "--option=proto_version=1",
        "--option=publication_names=bench",
    ];
    let mut clients = vec![spawn(&postgres.join("pg_recvlogical"), primary, &options)?];
    wait_for_row(
        primary,
        "pg_stat_replication WHERE application_name = 'bench-busy' AND state = 'streaming'",
    )
    .await?;
    // Standbys may restart to load their copies of the new slot, which would terminate the reports.
    settled.await?;
    let lsn = sql::value(primary, "SELECT pg_current_wal_flush_lsn()").await?;
    for &standby in servers.iter().filter(|server| **server != primary) {
        wait_for_row(
            standby,
            &format!("pg_last_wal_replay_lsn() lsn WHERE lsn >= '{lsn}'"),
        )
        .await?;
        clients.push(spawn(
            &postgres.join("psql"),
            standby,
            &["--no-psqlrc", "--command", REPORT],
        )?);
        wait_for_row(
            standby,
            "pg_stat_activity WHERE application_name = 'bench-busy' AND wait_event = 'PgSleep'",
        )
        .await?;
    }
    // Replay now waits for the reports. A lock conflict occurs with or without `hot_standby_feedback`, so it affects
    // both pgctl and Patroni.
    sql::query(primary, "VACUUM FULL bench_report").await?;
    Ok(clients)
}

/// Terminates the remaining reports and drops the slot, so that neither affects the next measurement.
pub async fn clean_up(servers: &[SocketAddr]) -> Result<()> {
    const CLEAN_UP: &str = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'bench-busy'; \
        SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'bench'";
    for &server in servers {
        wait_until("the reports and the slot are removed", DEADLINE, || {
            sql::query(server, CLEAN_UP)
        })
        .await?;
    }
    Ok(())
}

fn spawn(program: &Path, server: SocketAddr, options: &[&str]) -> Result<Child> {
    let (host, port) = (server.ip(), server.port());
    Command::new(program)
        .arg(format!(
            "--dbname=host={host} port={port} user=postgres dbname=postgres application_name=bench-busy"
        ))
        .args(options)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("could not run \"{}\"", program.display()))
}

/// Waits until `SELECT 1 FROM {from}` returns a row.
async fn wait_for_row(server: SocketAddr, from: &str) -> Result<()> {
    let query = format!("SELECT 1 FROM {from}");
    wait_until(&query, DEADLINE, || async {
        ensure!(
            !sql::query(server, &query).await?.is_empty(),
            "{server} returned no row"
        );
        Ok(())
    })
    .await
}
