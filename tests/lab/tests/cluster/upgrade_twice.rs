//! One cluster goes through two major upgrades, by different methods.

use crate::scene::Scene;
use crate::upgrade_rig::{before_an_upgrade, is_replaced_by, led, logs, start, until_phase, writable};
use anyhow::{Context, Result, ensure};
use lab::{Lab, binaries, sql, verify};
use std::path::PathBuf;

/// More tables than the rate limit allows requests, and extensions whose updates add members.
const SCHEMA: &str = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE EXTENSION pg_stat_statements; CREATE EXTENSION btree_gist;
    DO $$ BEGIN FOR n IN 1..150 LOOP EXECUTE format('CREATE TABLE t%s (id int PRIMARY KEY)', n); END LOOP; END $$";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_is_upgraded_twice_in_a_row() -> Result<()> {
    let all = std::env::var("PGCTL_TEST_PG_ALL_BINDIRS").context("run this with scripts/run-tests")?;
    let version = |major| {
        let mut dirs = all.split(':').map(PathBuf::from);
        dirs.find(|dir| binaries::major_version(dir) == major)
            .with_context(|| format!("PostgreSQL {major} is missing"))
    };
    let lab = Lab::with_hosts()?;
    let old = version(15)?;
    let scene = Scene::start(&lab, "twice", |cluster| before_an_upgrade(cluster, &old)).await?;
    let addresses = scene.cluster.pg_addresses();
    sql::query(writable(&addresses).await?, SCHEMA).await?;
    for (major, options) in [(17, &["--replace"][..]), (18, &["--replace", "--copy-files"])] {
        start(&scene, &version(major)?, options).await?;
        until_phase(&scene, "following").await?;
        scene.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
        led(&scene, "cutover", "switched").await?;
        let finished = scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await;
        finished.with_context(|| logs(&scene))?;
        is_replaced_by(&scene, major).await?;
        let state = "SELECT concat_ws(' ', current_setting('server_version_num')::int / 10000, to_regrole('pgctl_upgrade'), \
                     (SELECT min(name) FROM pg_available_extensions WHERE installed_version <> default_version))";
        let state = sql::value(writable(&addresses).await?, state).await?;
        ensure!(state == major.to_string(), "{state}");
    }
    let verdict = verify(writable(&addresses).await?, &scene.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}
