//! Reads the final state of the systems around the cluster, after a fault injection run.
//!
//! The logical subscriber, the standby cluster and a restored backup must each have every acknowledged row, and HAProxy
//! and PgBouncer must pass writes again. This module collects the evidence, and the checkers evaluate it.

use super::{Environment, SLOT};
use crate::checker::copies::Copy;
use crate::checker::set::{self, Element, History};
use crate::workload::{Route, read_set};
use anyhow::{Context, Result, anyhow, ensure};
use lab::{Cluster, sql, wait_until};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout};

/// The input of the final checks.
#[derive(Debug)]
pub struct Inspection {
    /// The rows of the subscriber, the standby cluster and the restored backup.
    pub copies: Vec<Copy>,
    /// The errors of proxies that do not work after the run.
    pub proxy_errors: Vec<String>,
    pub slot_losses: super::subscription::SlotLosses,
}

impl Environment {
    /// Gives each system `limit` to catch up after the clients have stopped, and reads its rows.
    pub async fn inspect(
        &self,
        cluster: &Cluster,
        primary: &str,
        history: &History,
        limit: Duration,
    ) -> Inspection {
        let standby = self.standby_cluster.node("n1");
        let (haproxy, pgbouncer, paused, subscriber_rows, standby_rows, restored) = tokio::join!(
            write_through("HAProxy", self.proxy, limit),
            write_through("PgBouncer", self.pooler.address, limit),
            wait_until("no PgBouncer database is paused", limit, || async {
                let paused = self.pooler.paused_databases().await?;
                ensure!(paused.is_empty(), "paused: {paused:?}");
                Ok(())
            }),
            read_when_caught_up(|| self.read_subscriber(history), history, limit),
            read_when_caught_up(|| async { read_set(standby.pg_address()?).await }, history, limit),
            Box::pin(self.restore(cluster, primary, limit)),
        );
        let slot = format!("SELECT s::text FROM pg_replication_slots s WHERE slot_name = '{SLOT}'");
        let slot = cluster
            .node(primary)
            .sql(&slot)
            .await
            .map_err(|error| error.to_string());
        let copy = |name, rows: Result<_>, diagnosis| Copy {
            name,
            rows,
            diagnosis,
        };
        let errors = [haproxy, pgbouncer, paused].into_iter().filter_map(Result::err);
        let slot_losses = self.slot_losses.borrow().clone();
        Inspection {
            slot_losses,
            proxy_errors: errors.map(|error| format!("{error:#}")).collect(),
            copies: vec![
                copy(
                    "subscriber",
                    subscriber_rows,
                    format!(
                        "slot on {primary}: {slot:?}; log: {}\n{}",
                        self.subscriber.log_tail(),
                        slot_history(cluster).await
                    ),
                ),
                copy(
                    "standby cluster",
                    standby_rows,
                    format!("log: {}", standby.log_tail(6)),
                ),
                copy("restore", restored, format!("log: {}", self.restored.log_tail())),
            ],
        }
    }

    /// Returns the subscriber's rows, and the acknowledged ones that a lost slot could not send.
    async fn read_subscriber(&self, history: &History) -> Result<BTreeMap<Element, u64>> {
        let mut rows = read_set(self.subscriber.address).await?;
        for row in self
            .slot_losses
            .borrow()
            .unsent
            .iter()
            .filter(|it| history.acked.contains(it))
        {
            rows.entry(*row).or_insert(1);
        }
        Ok(rows)
    }

    /// Archives the current WAL segment and restores to the end of the archive. It takes no new backup, so the restore
    /// depends on the WAL that was archived under faults.
    async fn restore(
        &self,
        cluster: &Cluster,
        primary: &str,
        limit: Duration,
    ) -> Result<BTreeMap<Element, u64>> {
        let switch = "SELECT pg_walfile_name(pg_switch_wal() - 1)";
        let segment = sql::value(cluster.node(primary).pg_address()?, switch).await?;
        wait_until(&format!("segment {segment} is archived"), limit, || async {
            // `pgctl wal holes` reports gaps in the WAL archive, and also the last segment of each timeline.
            let output = cluster
                .pgctl(&["wal", "holes", "-o", "json", "--config", &self.config])
                .await?;
            let archive: Value =
                serde_json::from_slice(&output.stdout).with_context(|| format!("{output:?}"))?;
            let mut timelines = archive["timelines"].as_array().into_iter().flatten();
            ensure!(
                timelines.any(|timeline| timeline["last"].as_str() >= Some(&segment)),
                "{archive}"
            );
            Ok(())
        })
        .await?;
        let restore = [
            "restore",
            "--config",
            &self.config,
            "--into",
            &self.restored.data_dir(),
        ];
        timeout(limit, cluster.pgctl_ok(&restore))
            .await
            .context("pgctl restore timed out")??;
        self.restored.start(&[]).await?;
        let address = self.restored.address;
        wait_until(
            "the restored server has completed recovery",
            2 * limit,
            || async {
                ensure!(
                    sql::value(address, "SELECT pg_is_in_recovery()").await? == "f",
                    "the restored server is still in recovery"
                );
                Ok(())
            },
        )
        .await?;
        read_set(address).await
    }
}

/// Returns the changes of primary, and the last lines in which each node has logged the creation or loss of its slot. The
/// report needs them, because a CI machine does not keep the logs.
async fn slot_history(cluster: &Cluster) -> String {
    const PHRASES: [&str; 6] = [
        "logical replication slot",
        "replication slots of the previous primary",
        "rewind completed",
        "is sync-ready now",
        "dropped replication slot",
        "invalidating obsolete",
    ];
    let history = cluster.pgctl_ok(&["history"]).await;
    let mut lines = vec![history.unwrap_or_else(|error| error.to_string())];
    for node in cluster.data_nodes() {
        let server_logs = node
            .data_dir()
            .into_iter()
            .flat_map(|data| fs::read_dir(data.with_extension("log")));
        let paths = server_logs.flatten().flatten().map(|entry| entry.path());
        for log in paths.chain([node.log_path()]).flat_map(fs::read_to_string) {
            let matches = log.lines().filter(|line| {
                PHRASES.iter().any(|phrase| line.contains(phrase)) && !line.contains("retrying")
            });
            let mut last: Vec<_> = matches.rev().take(4).collect();
            last.reverse();
            lines.extend(last.iter().map(|line| format!("{}: {line:.250}", node.name())));
        }
    }
    lines.join("\n")
}

/// Retries an insert through `proxy` until one is acknowledged, for at most `limit`.
async fn write_through(name: &str, proxy: SocketAddr, limit: Duration) -> Result<()> {
    let attempt_timeout = Duration::from_secs(5);
    wait_until(
        &format!("a write through {name} is acknowledged"),
        limit,
        || async {
            let connection = Route::Proxy(proxy).connect(attempt_timeout).await?;
            let inserted = connection
                .run("INSERT INTO jepsen_probe DEFAULT VALUES", attempt_timeout)
                .await;
            inserted
                .map(drop)
                .map_err(|failed| anyhow!("{}", failed.message()))
        },
    )
    .await
}

/// Returns the server's rows as soon as no acknowledged row is missing, or after `limit`.
async fn read_when_caught_up<F: Future<Output = Result<BTreeMap<Element, u64>>>>(
    read: impl Fn() -> F,
    history: &History,
    limit: Duration,
) -> Result<BTreeMap<Element, u64>> {
    let end = Instant::now() + limit;
    loop {
        let rows = read().await;
        let complete = rows
            .as_ref()
            .is_ok_and(|rows| set::lost(history, rows).next().is_none());
        if complete || Instant::now() >= end {
            return rows;
        }
        sleep(Duration::from_secs(1)).await;
    }
}
