//! Runs each schema change as plain SQL and as a rollout (`pgctl ddl apply`), under concurrent reads and writes.

use crate::load::{Load, MaxLatency, connect};
use anyhow::{Context, Result};
use lab::{Cluster, Lab};
use serde::Serialize;
use std::path::Path;
use std::time::{Duration, Instant};

pub const TIMEOUT: Duration = Duration::from_secs(120);

/// A schema change and the SQL that reverts it.
struct Change {
    name: &'static str,
    sql: &'static str,
    undo: &'static str,
    /// Whether a concurrent report reads the table for 3 s at a time.
    report: bool,
    /// The key that `pgctl ddl expand --widen` changes, instead of `pgctl ddl apply` running `sql`.
    widen: Option<&'static str>,
}

const CHANGES: [Change; 9] = [
    Change {
        name: "create index",
        sql: "CREATE INDEX i1 ON big (a)",
        undo: "DROP INDEX i1",
        report: false,
        widen: None,
    },
    Change {
        name: "add check",
        sql: "ALTER TABLE big ADD CONSTRAINT c1 CHECK (a >= 0)",
        undo: "ALTER TABLE big DROP CONSTRAINT c1",
        report: false,
        widen: None,
    },
    Change {
        name: "add foreign key",
        sql: "ALTER TABLE big ADD CONSTRAINT f1 FOREIGN KEY (p) REFERENCES parent (id)",
        undo: "ALTER TABLE big DROP CONSTRAINT f1",
        report: false,
        widen: None,
    },
    Change {
        name: "set not null",
        sql: "ALTER TABLE big ALTER COLUMN a SET NOT NULL",
        undo: "ALTER TABLE big ALTER COLUMN a DROP NOT NULL",
        report: false,
        widen: None,
    },
    Change {
        name: "add unique",
        sql: "ALTER TABLE big ADD CONSTRAINT u1 UNIQUE (b)",
        undo: "ALTER TABLE big DROP CONSTRAINT u1",
        report: false,
        widen: None,
    },
    Change {
        name: "update every row",
        sql: "UPDATE big SET t = t + 1",
        undo: "SELECT 1",
        report: false,
        widen: None,
    },
    Change {
        name: "add column behind a report",
        sql: "ALTER TABLE big ADD COLUMN n1 int",
        undo: "ALTER TABLE big DROP COLUMN n1",
        report: true,
        widen: None,
    },
    Change {
        name: "drop index behind a report",
        sql: "DROP INDEX big_a",
        undo: "CREATE INDEX big_a ON big (a)",
        report: true,
        widen: None,
    },
    Change {
        name: "widen key and foreign key",
        sql: "ALTER TABLE big ALTER id TYPE bigint; ALTER TABLE child ALTER big_id TYPE bigint",
        undo: "ALTER TABLE big ALTER id TYPE int; ALTER TABLE child ALTER big_id TYPE int",
        report: false,
        widen: Some("big.id"),
    },
];

/// The result of applying one change with one method.
#[derive(Serialize, Clone)]
pub struct RunResult {
    pub took_s: f64,
    pub worst_read_ms: f64,
    pub worst_write_ms: f64,
}

#[derive(Serialize)]
pub struct Measured {
    pub change: String,
    /// Plain SQL without a `lock_timeout`.
    pub by_hand: RunResult,
    /// Plain SQL with a 500 ms `lock_timeout`, retried after 1, 2, 4 ... s as pgroll does. Measured only if a report
    /// blocks the change.
    pub retried_500_ms: Option<RunResult>,
    /// The online steps as hand-written SQL. Measured only for widening a key.
    pub online_by_hand: Option<RunResult>,
    pub pgctl: RunResult,
    /// The highest latency with plain SQL divided by that with pgctl.
    pub ratio: f64,
}

pub async fn cluster(postgres: &Path) -> Result<Cluster> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "ddl")
        .timing("default")
        .postgres(postgres)
        .rollout_role("app")
        .parameter("max_wal_size", "2GB")
        .build()?;
    cluster.start().await?;
    Ok(cluster)
}

pub async fn measure(cluster: &mut Cluster, rows: u64, only: &str) -> Result<Vec<Measured>> {
    let primary = cluster.wait_all_in_sync(TIMEOUT).await?;
    let server = cluster.node(&primary).pg_address()?;
    lab::sql::query(server, "CREATE DATABASE app OWNER app").await?;
    let admin = connect(server, "postgres", "app").await?;
    admin.batch_execute("ALTER SCHEMA public OWNER TO app").await?;
    let owner = connect(server, "app", "app").await?;
    owner
        .batch_execute(&format!(
            "CREATE TABLE parent (id int PRIMARY KEY); INSERT INTO parent SELECT generate_series(0, 999);
             CREATE TABLE big (id int PRIMARY KEY, a int, b text, p int, t int NOT NULL DEFAULT 0, w int NOT NULL DEFAULT 0);
             INSERT INTO big SELECT n, n % 10007, md5(n::text), n % 1000 FROM generate_series(0, {rows} - 1) n;
             CREATE INDEX big_a ON big (a);
             CREATE TABLE child (id int PRIMARY KEY, big_id int NOT NULL REFERENCES big);
             INSERT INTO child SELECT id, id FROM big WHERE id % 5 = 0;"
        ))
        .await?;
    owner.batch_execute("VACUUM ANALYZE big, child").await?;
    let mut measured = Vec::new();
    let dir = tempfile::tempdir()?;
    let script = dir.path().join("change.sql");
    for change in CHANGES.iter().filter(|change| change.name.contains(only)) {
        eprintln!("== {}", change.name);
        std::fs::write(&script, change.sql)?;
        let by_hand = measure_under_load(server, rows, change, async || {
            Ok(owner.batch_execute(change.sql).await?)
        })
        .await?;
        revert(&owner, change).await?;
        let retried = if change.report {
            let result = measure_under_load(server, rows, change, async || {
                run_with_retries(&owner, change.sql).await
            })
            .await?;
            revert(&owner, change).await?;
            Some(result)
        } else {
            None
        };
        let mut online_by_hand = None;
        if change.widen.is_some() {
            let steps = async || crate::widening::run_online_steps(&owner, rows).await;
            online_by_hand = Some(measure_under_load(server, rows, change, steps).await?);
            revert(&owner, change).await?;
        }
        let path = script.display().to_string();
        let pgctl = measure_under_load(server, rows, change, async || {
            let mut args = match change.widen {
                Some(key) => vec!["ddl", "expand", "--widen", key],
                None => vec!["ddl", "apply", path.as_str()],
            };
            args.extend(["--yes", "--database", "app"]);
            let output = cluster.pgctl_ok(&args).await?;
            if change.widen.is_some() {
                eprint!("{output}");
            }
            Ok(())
        })
        .await?;
        revert(&owner, change).await?;
        let worst = |result: &RunResult| result.worst_read_ms.max(result.worst_write_ms);
        measured.push(Measured {
            change: change.name.to_owned(),
            ratio: worst(&by_hand) / worst(&pgctl).max(0.001),
            by_hand,
            retried_500_ms: retried,
            online_by_hand,
            pgctl,
        });
    }
    Ok(measured)
}

async fn revert(owner: &tokio_postgres::Client, change: &Change) -> Result<()> {
    owner.batch_execute("RESET lock_timeout").await?;
    owner
        .batch_execute(change.undo)
        .await
        .with_context(|| change.undo.to_owned())?;
    owner.batch_execute("VACUUM ANALYZE big, child").await?;
    owner.batch_execute("CHECKPOINT").await.or_else(|error| {
        // `CHECKPOINT` requires a superuser before PostgreSQL 15, so ignore server errors.
        if error.code().is_some() {
            Ok(())
        } else {
            Err(error)
        }
    })?;
    Ok(())
}

async fn run_with_retries(owner: &tokio_postgres::Client, sql: &str) -> Result<()> {
    owner.batch_execute("SET lock_timeout = '500ms'").await?;
    let mut pause = Duration::from_secs(1);
    loop {
        match owner.batch_execute(sql).await {
            Ok(()) => return Ok(()),
            Err(error) if error.code() == Some(&tokio_postgres::error::SqlState::LOCK_NOT_AVAILABLE) => {}
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(pause).await;
        pause = (pause * 2).min(Duration::from_secs(60));
    }
}

async fn measure_under_load(
    server: std::net::SocketAddr,
    rows: u64,
    change: &Change,
    run: impl AsyncFnOnce() -> Result<()>,
) -> Result<RunResult> {
    let load = Load::start(server, "app", rows, change.report).await?;
    if change.report {
        // Start while a report is running, not between two reports.
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    let started = Instant::now();
    let outcome = run().await;
    let took_s = started.elapsed().as_secs_f64();
    let MaxLatency { read_ms, write_ms } = load.stop().await?;
    outcome.with_context(|| change.name.to_owned())?;
    eprintln!("   {took_s:.1} s, reads waited {read_ms:.0} ms, writes {write_ms:.0} ms");
    Ok(RunResult {
        took_s,
        worst_read_ms: read_ms,
        worst_write_ms: write_ms,
    })
}

pub fn table(measured: &[Measured]) -> String {
    if measured.is_empty() {
        return String::new();
    }
    let mut text = String::from(
        "| change | by hand: worst read, write | took | 500 ms and again, or online SQL | pgctl: worst read, write | took | ratio |\n|---|---|---|---|---|---|---|\n",
    );
    let pair = |result: &RunResult| format!("{:.0}, {:.0} ms", result.worst_read_ms, result.worst_write_ms);
    for row in measured {
        let retried = row
            .retried_500_ms
            .as_ref()
            .or(row.online_by_hand.as_ref())
            .map_or_else(
                || "-".to_owned(),
                |result| format!("{}, {:.1} s", pair(result), result.took_s),
            );
        text.push_str(&format!(
            "| {} | {} | {:.1} s | {retried} | {} | {:.1} s | {:.0} |\n",
            row.change,
            pair(&row.by_hand),
            row.by_hand.took_s,
            pair(&row.pgctl),
            row.pgctl.took_s,
            row.ratio
        ));
    }
    text
}
