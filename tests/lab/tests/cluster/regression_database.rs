//! Takes the database that PostgreSQL's regression tests leave behind through each job.

use crate::tour::{Tour, ensure_same};
use anyhow::{Context, Result, ensure};
use lab::Lab;
use std::path::PathBuf;

const DATABASE: &str = "regression";

async fn start(lab: &Lab) -> Result<Tour> {
    let suite = std::env::var_os("PGCTL_TEST_REGRESSION").context("run this with scripts/run-tests")?;
    let suite = PathBuf::from(suite);
    let major = suite.file_name().context("no version")?;
    let bin_dir = PathBuf::from("/usr/lib/postgresql").join(major).join("bin");
    let tour = Tour::start(lab, &bin_dir).await?;
    // The server reads and writes files in these directories.
    let work = lab.dir().join("regress");
    std::fs::create_dir_all(work.join("results"))?;
    std::fs::set_permissions(
        work.join("results"),
        std::os::unix::fs::PermissionsExt::from_mode(0o777),
    )?;
    ensure!(
        std::process::Command::new("cp")
            .arg("-rT")
            .args([&suite, &work])
            .status()?
            .success()
    );
    // The tests that need the suite's own C library fail, so only the number of tables shows that the suite has run.
    let output = tokio::process::Command::new(bin_dir.join("../lib/pgxs/src/test/regress/pg_regress"))
        .args([
            "--schedule=parallel_schedule",
            "--max-connections=3",
            "--user=postgres",
        ])
        .arg(format!("--bindir={}", bin_dir.display()))
        .args([
            format!("--host={}", tour.server.ip()),
            format!("--port={}", tour.server.port()),
        ])
        .current_dir(&work)
        .output()
        .await?;
    ensure!(
        tour.checksums(DATABASE).await?.lines().count() > 400,
        "{output:?}"
    );
    Ok(tour)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn survives_a_backup_a_drill_a_restore_and_a_dump() -> Result<()> {
    let lab = Lab::new()?;
    let tour = start(&lab).await?;
    let rows = tour.checksums(DATABASE).await?;
    tour.back_up().await?;
    tour.restore(DATABASE, &["--table", "public.tenk1"], "one")
        .await?;
    let table = tour.checksums("one").await?;
    ensure!(rows.lines().any(|line| line == table), "{table}");
    tour.restore(DATABASE, &[], "restored").await?;
    tour.dump_and_load(DATABASE, "loaded").await?;
    for copy in ["restored", "loaded"] {
        ensure_same(copy, &tour.checksums(copy).await?, &rows)?;
        ensure_same(copy, &tour.schema(copy).await?, &tour.schema(DATABASE).await?)?;
    }
    Ok(())
}
