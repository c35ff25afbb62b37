//! Makes the cluster a subscriber of the server `source`, and compares its rows and sequences with that server's.

use crate::cli_helpers::wait_for_problem;
use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Result, ensure};
use lab::{Cluster, sql};
use std::net::SocketAddr;
use tokio::task::JoinHandle;

const ROWS: &str = "SELECT count(*) || concat(md5(string_agg(id::text, ',' ORDER BY id))) FROM fed";
/// The value of `--ahead`.
const AHEAD: u32 = 10;

fn uri(server: SocketAddr) -> String {
    format!("postgresql://postgres@{server}/postgres")
}

pub async fn subscribe(cluster: &Cluster, primary: SocketAddr, source: SocketAddr) -> Result<()> {
    let mut schema = vec!["CREATE TABLE fed (id uuid PRIMARY KEY DEFAULT gen_random_uuid())".to_owned()];
    // The second start exceeds the precision of a floating-point number.
    for start in [1, (1_i64 << 53) + 1] {
        for step in [1_i64, -1, 7, -7] {
            let (number, start) = (schema.len(), start * step.signum());
            schema.push(format!(
                "CREATE SEQUENCE fed_{number} INCREMENT {step} START {start}"
            ));
        }
    }
    for server in [primary, source] {
        sql::query(server, &schema.join("; ")).await?;
    }
    sql::query(source, "CREATE PUBLICATION feed FOR TABLE fed").await?;
    let (to, from) = (uri(primary), uri(source));
    let create = [
        "subscription",
        "create",
        "feed",
        &to,
        "--from",
        &from,
        "--publication",
        "feed",
        "--no-copy",
    ];
    cluster.pgctl_ok(&create).await.map(drop)
}

/// Commits rows on `source` until the task is aborted. Returns after the first.
pub async fn start_writer(cluster: &Cluster, source: SocketAddr) -> Result<JoinHandle<()>> {
    // A failover loses rows of an unsafe subscription only with unlucky timing, but `status` always reports one.
    wait_for_problem(cluster, "subscriptions-are-safe", false).await?;
    let insert = "INSERT INTO fed SELECT gen_random_uuid() FROM pg_sleep(0.02)";
    let session = sql::connect(source).await?;
    session.batch_execute(insert).await?;
    Ok(tokio::spawn(async move {
        while session.batch_execute(insert).await.is_ok() {}
    }))
}

pub async fn check(cluster: &Cluster, primary: SocketAddr, source: SocketAddr) -> Result<()> {
    lab::wait_for_rows("the cluster has the source's rows", RECOVERY_TIMEOUT, || async {
        let (found, expected) = (sql::value(primary, ROWS).await?, sql::value(source, ROWS).await?);
        ensure!(found == expected, "{found} instead of {expected}");
        Ok(())
    })
    .await?;
    let sequences = "FROM pg_sequences WHERE schemaname = 'public' AND sequencename ~ '^fed_'";
    sql::query(
        source,
        &format!("SELECT nextval(sequencename::text::regclass) {sequences}"),
    )
    .await?;
    let ahead = format!("--ahead={AHEAD}");
    cluster
        .pgctl_ok(&["subscription", "sequences", "feed", &uri(primary), &ahead])
        .await?;
    let values = |ahead: u32| {
        format!("SELECT sequencename, last_value + {ahead} * increment_by {sequences} ORDER BY 1")
    };
    let found = sql::query(primary, &values(0)).await?;
    let expected = sql::query(source, &values(AHEAD)).await?;
    ensure!(found == expected, "{found:?} instead of {expected:?}");
    Ok(())
}
