//! The baseline of an offline upgrade.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::Result;
use lab::{Lab, sql};

use crate::server::Server;

/// Measures the downtime of `pg_upgrade --link` for a single server with the data of `setup_sql`, from shutdown until
/// the new server accepts a write.
pub async fn pg_upgrade_downtime(
    [old_bin_dir, new_bin_dir]: [&Path; 2],
    setup_sql: &str,
) -> Result<Duration> {
    let lab = Lab::new()?;
    let mut host = lab.host("offline")?;
    host.power_on().await?;
    let old = Server::new(&lab, &host, old_bin_dir, "old")?;
    let new = Server::new(&lab, &host, new_bin_dir, "new")?;
    let work_dir = host.dir().join("upgrade");
    lab.servers_run_as().make_dir(&work_dir)?;
    old.initdb()?;
    new.initdb()?;
    old.start()?;
    sql::query(old.address, setup_sql).await?;
    let started = Instant::now();
    old.stop("fast")?;
    let script = format!(
        "cd {} && exec {} --link -b {} -B {} -d {} -D {} -U postgres",
        work_dir.display(),
        new.bin_dir.join("pg_upgrade").display(),
        old.bin_dir.display(),
        new.bin_dir.display(),
        old.data_dir.display(),
        new.data_dir.display(),
    );
    host.output(lab.servers_run_as(), Path::new("/bin/sh"), &["-c", &script])?;
    new.start()?;
    sql::query(new.address, "SELECT nextval('numbers')").await?;
    let took = started.elapsed();
    new.stop("immediate")?;
    Ok(took)
}
