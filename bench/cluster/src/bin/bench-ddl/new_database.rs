//! Builds a new database from many migration files, with `pgctl ddl migrate` and with one `psql -1` for each file.

use crate::stalls::TIMEOUT;
use anyhow::{Result, ensure};
use lab::{Cluster, sql};
use serde::Serialize;
use std::path::Path;
use std::time::Instant;

const FILES: usize = 300;
const SCHEMA: &str = "SELECT md5(string_agg(concat_ws(' ', relname, attname, atttypid, attnotnull), ',' ORDER BY relname, attnum)) \
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid WHERE relnamespace = 'public'::regnamespace AND relname ~ '^t[0-9]'";

#[derive(Serialize)]
pub struct Measured {
    files: usize,
    psql_ms: u128,
    migrate_ms: u128,
    /// `--dry-run` for the first half of the files, and for all.
    dry_run_ms: [u128; 2],
}

fn file(number: usize) -> String {
    let table = number / 3;
    match number % 3 {
        0 => format!(
            "CREATE TABLE t{table} (id serial PRIMARY KEY, name text NOT NULL, parent int REFERENCES t0);"
        ),
        1 => format!(
            "ALTER TABLE t{table} ADD n int; CREATE INDEX ON t{table} (n); INSERT INTO t{table} (name) VALUES ('a');"
        ),
        _ => format!(
            "UPDATE t{table} SET n = 0; ALTER TABLE t{table} ALTER n TYPE bigint, ALTER n SET NOT NULL;"
        ),
    }
}

pub async fn measure(cluster: &mut Cluster, postgres: &Path) -> Result<Measured> {
    let primary = cluster.wait_all_in_sync(TIMEOUT).await?;
    let server = cluster.node(&primary).pg_address()?;
    for database in ["by_psql", "by_pgctl"] {
        sql::query(server, &format!("CREATE DATABASE {database} OWNER app")).await?;
    }
    let directory = tempfile::tempdir()?;
    let path = |number: usize| directory.path().join(format!("{:03}_change.up.sql", number + 1));
    let name = directory.path().display().to_string();
    let migrate = async |option: &str| {
        let begun = Instant::now();
        cluster
            .pgctl_ok(&["ddl", "migrate", "-d", "by_pgctl", option, &name])
            .await?;
        anyhow::Ok(begun.elapsed().as_millis())
    };
    let mut dry_run_ms = [0; 2];
    for (half, ms) in dry_run_ms.iter_mut().enumerate() {
        for number in half * FILES / 2..(half + 1) * FILES / 2 {
            std::fs::write(path(number), file(number))?;
        }
        *ms = migrate("--dry-run").await?;
    }
    let begun = Instant::now();
    for number in 0..FILES {
        let mut psql = tokio::process::Command::new(postgres.join("psql"));
        psql.args([
            "-Xq1",
            "-v",
            "ON_ERROR_STOP=1",
            &format!("postgresql://app@{server}/by_psql"),
            "-f",
        ]);
        ensure!(psql.arg(path(number)).status().await?.success(), "psql failed");
    }
    let (psql_ms, migrate_ms) = (begun.elapsed().as_millis(), migrate("--yes").await?);
    let schema = async |database| sql::query_in(server, database, SCHEMA).await;
    ensure!(
        schema("by_psql").await? == schema("by_pgctl").await?,
        "the schemas differ"
    );
    println!(
        "{FILES} files: psql {psql_ms} ms, pgctl {migrate_ms} ms; --dry-run of half and all: {dry_run_ms:?} ms"
    );
    Ok(Measured {
        files: FILES,
        psql_ms,
        migrate_ms,
        dry_run_ms,
    })
}
