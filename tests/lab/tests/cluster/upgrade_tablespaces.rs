//! Tests major upgrades of a database with a tablespace on a separate file system, which holds the files of both
//! versions.

use crate::disks::in_host;
use crate::scene::{RECOVERY, Scene};
use crate::tablespaces::mount;
use crate::upgrade_rig::{
    before_an_upgrade, clients_know, led, logs, new_servers, programs_with, start, two_versions, until_phase,
    writable,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, binaries, sql, verify, wait_until};
use std::net::SocketAddr;
use std::path::Path;

const SEEN: &str = "SELECT count(*) || ' in ' || (SELECT spcname FROM pg_tablespace t JOIN pg_class c ON c.reltablespace = t.oid
    WHERE c.relname = 'goods') FROM goods";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_copied_into_the_same_tablespace() -> Result<()> {
    there_and_back("rows", &[], "following", &["rollback", "--yes"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_links_files_of_a_tablespace() -> Result<()> {
    let back = ["rollback", "--yes", "--accept-data-loss"];
    there_and_back("linked", &["--pg-upgrade"], "ready", &back).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_a_tablespace_are_copied_and_converted() -> Result<()> {
    there_and_back("copied", &["--copy-files"], "following", &["rollback", "--yes"]).await
}

/// The temporary server would replay `CREATE TABLESPACE` and take over the running server's directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablespace_that_is_made_while_files_are_copied_keeps_its_files() -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fast = lab.dir().join("fast");
    let made = lab.dir().join("made.sql");
    let [tablespace, goods] = goods_in(&fast);
    std::fs::write(&made, format!("{tablespace};\n{goods};\n"))?;
    let makes_it = format!(
        "for word; do case $word in --host=*|--port=*|--username=*) at=\"$at $word\" ;; esac; done\n\
         {}/psql $at -d postgres -Xv ON_ERROR_STOP=1 -f {} || true",
        old.display(),
        made.display()
    );
    let programs = programs_with(lab.dir(), old, "pg_basebackup", &makes_it)?;
    let Some(cluster) = with_a_file_system(&lab, "late", &programs, &fast).await? else {
        return Ok(());
    };
    let scene = Scene::of(cluster).await?;
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start(&scene, new, &["--copy-files"]).await?;
    until_phase(&scene, "following").await?;
    let log = std::fs::read_to_string(scene.cluster.node(&scene.first).log_path())?;
    ensure!(log.contains("was created during the copy"), "{log}");
    let olds = scene.cluster.pg_addresses();
    all_have_it(&scene, &olds).await?;
    led(&scene, "cutover", "switched").await?;
    all_have_it(&scene, &new_servers(&olds)).await
}

/// Returns two data nodes and a witness, with a separate file system at `fast` on each data node. Returns `None` if
/// mounting is not possible.
pub async fn with_a_file_system(lab: &Lab, name: &str, old: &Path, fast: &Path) -> Result<Option<Cluster>> {
    lab.servers_run_as().make_dir(fast)?;
    let mut cluster = before_an_upgrade(Cluster::builder(lab, name), old).build()?;
    for name in ["n1", "n2"] {
        cluster.node_mut(name).power_on().await?;
        if !mount(cluster.node(name), fast)? {
            return Ok(None);
        }
    }
    Ok(Some(cluster))
}

/// Creates a tablespace at `fast` and a table in it.
pub async fn with_goods(primary: SocketAddr, fast: &Path) -> Result<()> {
    for statement in goods_in(fast) {
        sql::query(primary, &statement).await?;
    }
    Ok(())
}

/// Returns two separate statements, because `CREATE TABLESPACE` cannot run in a transaction.
fn goods_in(fast: &Path) -> [String; 2] {
    let goods = "CREATE TABLE goods (id int PRIMARY KEY) TABLESPACE fast; INSERT INTO goods SELECT generate_series(1, 1000)";
    [
        format!("CREATE TABLESPACE fast LOCATION '{}'", fast.display()),
        goods.to_owned(),
    ]
}

async fn there_and_back(name: &str, way: &[&str], ready: &str, back: &[&str]) -> Result<()> {
    let (old, new) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fast = lab.dir().join("fast");
    let Some(cluster) = with_a_file_system(&lab, name, old, &fast).await? else {
        return Ok(());
    };
    let mut scene = Scene::of(cluster).await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let first = scene.cluster.node(&scene.first).pg_address()?;
    with_goods(first, &fast).await?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    let (to, bin_dir) = (
        binaries::major_version(new).to_string(),
        new.display().to_string(),
    );
    let plan = ["upgrade", "plan", "--to", &to, "--bin-dir", &bin_dir];
    let plan = scene.cluster.pgctl_ok(&plan).await?;
    ensure!(
        plan.contains(&format!(" in {}", fast.display())),
        "the plan does not name the tablespace's volume: {plan}"
    );

    start(&scene, new, way).await?;
    until_phase(&scene, ready).await?;
    let before = clients_know(&mut scene, &all).await?;
    led(&scene, "cutover", "switched")
        .await
        .with_context(|| logs(&scene))?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let second = writable(&all).await?;
    ensure!(news.contains(&second), "clients are still at {second}");
    let verdict = verify(second, &before).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    all_have_it(&scene, &news).await?;
    let versions = [old, new].map(|programs| binaries::major_version(programs));
    has_files_of(&scene, &fast, &versions).await?;

    scene
        .cluster
        .pgctl_ok(&[&["upgrade"], back].concat())
        .await
        .with_context(|| logs(&scene))?;
    scene
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY)
        .await
        .with_context(|| logs(&scene))?;
    let third = writable(&all).await?;
    ensure!(olds.contains(&third), "clients are still at {third}");
    all_have_it(&scene, &olds).await?;
    if ready == "following" {
        scene.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;
    }
    has_files_of(&scene, &fast, &versions[..1]).await
}

pub async fn all_have_it(scene: &Scene, servers: &[SocketAddr]) -> Result<()> {
    let all = wait_until(
        "every server has the table in its tablespace",
        RECOVERY,
        || async {
            for server in servers {
                let seen = sql::value(*server, SEEN).await?;
                ensure!(seen == "1000 in fast", "{server}: {seen}");
            }
            Ok(())
        },
    );
    all.await.with_context(|| logs(scene))
}

/// Waits until the tablespace directory on every node has files of exactly these versions, ignoring those that were set
/// aside.
async fn has_files_of(scene: &Scene, fast: &Path, versions: &[u32]) -> Result<()> {
    let folder = fast.to_str().context("a path of ours")?;
    let wanted: Vec<String> = versions.iter().map(u32::to_string).collect();
    let clean = wait_until(
        "the tablespace has files of the versions that are there",
        RECOVERY,
        || async {
            for node in scene.cluster.data_nodes() {
                let said = in_host(node, "ls", &["-A", folder])?;
                // The entries have names like `PG_15_202209061`. Any other name is kept as is, and fails the check.
                let there = said.lines().filter(|name| !name.contains('.'));
                let there: Vec<&str> = there.map(|name| name.split('_').nth(1).unwrap_or(name)).collect();
                ensure!(there == wanted, "{}: {said}", node.name());
            }
            Ok(())
        },
    );
    clean.await.with_context(|| logs(scene))
}
