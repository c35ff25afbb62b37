//! docs/upgrade.md, read from the top by somebody who types what stands there.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    clients_know, new_servers, two_versions, until_phase, wal_has_a_disk, wal_on_its_disk, writable,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, binaries, sql, verify, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;

const TEXT: &str = include_str!("../../../../docs/upgrade.md");
/// What comes after it is for those who prefer another way.
const OTHER_WAY: &str = "## By pg_upgrade";
const OPTIONS: &str = "### Large databases";
const ENDS: &str = "## When it does not get on";

/// The parts of the text that stand before and after `mark`.
fn parted(text: &'static str, mark: &str) -> Result<(&'static str, &'static str)> {
    text.split_once(mark).context("the text has another order")
}

/// The commands of that part, in the order in which they stand there.
fn commands(text: &'static str) -> impl Iterator<Item = &'static str> {
    let code = text.lines().filter(|line| line.starts_with("    "));
    code.map(str::trim)
        .filter(|line| line.split(' ').next() != Some("server"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_comes_off_as_it_is_written() -> Result<()> {
    let (usual, _) = parted(TEXT, OTHER_WAY)?;
    let (before, after) = parted(usual, OPTIONS)?;
    let (_, after) = parted(after, "## Cutover")?;
    let lab = Lab::with_hosts()?;
    let mut scene = old_version(&lab, "typed").await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    clients_know(&mut scene, &all).await?;

    type_in(&mut scene, commands(before).chain(commands(after)), "following").await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&all).await?;
    ensure!(news.contains(&last), "clients are at {last}");
    let list = ["--endpoint", &beside(&scene), "list"];
    wait_until("the new cluster is whole", RECOVERY, || async {
        let list = scene.cluster.pgctl_ok(&list).await?;
        ensure!(list.contains("streaming"), "{list}");
        Ok(())
    })
    .await?;
    wait_until("the old version's servers have ended", RECOVERY, || async {
        for server in &olds {
            let answer = sql::query(*server, "SELECT version()").await;
            ensure!(answer.is_err(), "{server} answers: {answer:?}");
        }
        Ok(())
    })
    .await?;
    let wal = wal_on_its_disk(&scene.cluster)?;
    ensure!(wal == [2, 2], "of the old version and of the new one: {wal:?}");
    let history = scene.writer.stop().await;
    let verdict = verify(last, &history).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_comes_off_as_it_is_written() -> Result<()> {
    let (_, other_way) = parted(TEXT, OTHER_WAY)?;
    let (other_way, _) = parted(other_way, ENDS)?;
    let lab = Lab::with_hosts()?;
    let mut scene = old_version(&lab, "stopped").await?;
    let olds = scene.cluster.pg_addresses();
    clients_know(&mut scene, &[olds.clone(), new_servers(&olds)].concat()).await?;

    type_in(&mut scene, commands(other_way), "ready").await?;
    // The last of them was the way back.
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    writable(&olds).await?;
    wait_until("nothing is left of the new version's WAL", RECOVERY, || async {
        let mut wal = wal_on_its_disk(&scene.cluster)?;
        wal.sort_unstable();
        // One node's data were shared with the new version: they are set aside, and copied anew.
        ensure!(wal == [1, 2], "{wal:?}");
        Ok(())
    })
    .await
}

async fn old_version(lab: &Lab, name: &str) -> Result<Scene> {
    let (old, _) = &two_versions()?;
    let mut cluster = Cluster::builder(lab, name)
        .timing("default")
        .postgres(old)
        .data_nodes(2)
        .witnesses(1)
        .parameter("wal_level", "logical")
        .build()?;
    wal_has_a_disk(lab, &mut cluster)?;
    Scene::of(cluster).await
}

/// Has every line done, and waits for what it says will come. `ready`: the phase from which clients can be led over.
async fn type_in(scene: &mut Scene, lines: impl Iterator<Item = &'static str>, ready: &str) -> Result<()> {
    let (_, new) = &two_versions()?;
    let (to, bin_dir) = (
        binaries::major_version(new).to_string(),
        new.display().to_string(),
    );
    let mut typed = 0;
    for line in lines {
        typed += 1;
        let words = line.replace("18", &to).replace("10.0.0.1:7433", &beside(scene));
        let mut words: Vec<&str> = words.split(' ').collect();
        let program = words.remove(0);
        eprintln!("{line}");
        match (program, words.as_slice()) {
            ("pgctl", ["upgrade", order, ..]) => {
                let order = *order;
                if ["plan", "start"].contains(&order) {
                    // Debian's packages need no such word.
                    words.extend(["--bin-dir", &bin_dir]);
                }
                if order != "plan" && order != "status" && order != "compare" {
                    words.push("--yes");
                }
                if order == "finish" {
                    take(scene, &["upgrade", "cutover", "--yes"]).await?;
                    until_phase(scene, "switched").await?;
                }
                take(scene, &words).await?;
                match order {
                    // With what was written there, the new cluster is given up.
                    "rollback" if words.contains(&"--accept-data-loss") => {}
                    "start" | "rollback" => until_phase(scene, ready).await?,
                    "cutover" => until_phase(scene, "switched").await?,
                    "finish" => until_phase(scene, "finished").await?,
                    _ => {}
                }
            }
            ("pgctl", words) => take(scene, words).await?,
            ("cp", _) => {
                for name in scene.cluster.names() {
                    let node = scene.cluster.node_mut(&name);
                    let state_dir = node.config.node.state_dir.clone();
                    node.config_file = Some(state_dir.join(&to).join("node.toml"));
                }
            }
            ("systemctl", ["restart", "pgctl-agent"]) => restart(scene).await?,
            _ => anyhow::bail!("nobody knows how to do this: {line}"),
        }
    }
    ensure!(typed > 3, "only {typed} commands stand there");
    Ok(())
}

/// Where an agent of the new cluster listens.
fn beside(scene: &Scene) -> String {
    let old = scene.cluster.nodes()[0].peer_address();
    SocketAddr::new(old.ip(), old.port() + 1).to_string()
}

/// A person reads why something is refused, and tries again.
async fn take(scene: &Scene, words: &[&str]) -> Result<()> {
    wait_until(&words.join(" "), RECOVERY, || async {
        scene.cluster.pgctl_ok(words).await
    })
    .await
    .map(drop)
}

/// One node after the other.
async fn restart(scene: &mut Scene) -> Result<()> {
    for name in scene.cluster.names() {
        let node = scene.cluster.node_mut(&name);
        node.signal_agent(Signal::SIGTERM)?;
        if let Some(agent) = node.agent() {
            agent.wait().await?;
        }
        scene.cluster.node_mut(&name).start().await?;
        scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    }
    Ok(())
}
