//! Runs the commands in `docs/upgrade.md` in order, as a user would.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    clients_know, is_replaced, new_servers, two_versions, until_phase, wal_has_a_disk, wal_on_its_disk,
    writable,
};
use anyhow::{Result, ensure};
use lab::{Cluster, Lab, Mono, binaries, sql, verify, wait_until};
use nix::sys::signal::Signal;
use std::net::SocketAddr;

const TEXT: &str = include_str!("../../../../docs/upgrade.md");
/// Options that mark the first block of an alternative method.
const PG_UPGRADE: &str = "--pg-upgrade";
const COPY_FILES: &str = "--copy-files";

/// Returns the commands in the page's shell blocks, in order.
fn commands() -> impl Iterator<Item = &'static str> {
    let blocks = TEXT
        .split("```sh\n")
        .skip(1)
        .filter_map(|rest| rest.split("```").next());
    blocks
        .flat_map(str::lines)
        .map(|line| line.trim().trim_start_matches("sudo "))
        .filter(|line| !line.is_empty())
}

/// The commands from the manual of release 0.2.0, on which users may have based scripts.
const RELEASED: [&str; 9] = [
    "pgctl upgrade plan --to 18",
    "pgctl upgrade start --to 18",
    "pgctl --endpoint 10.0.0.1:7433 list",
    "pgctl upgrade compare",
    "pgctl upgrade cutover",
    "pgctl upgrade rollback",
    "pgctl upgrade finish",
    "cp /var/lib/pgctl/18/node.toml /etc/pgctl/node.toml",
    "systemctl restart pgctl-agent",
];

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_comes_off_as_it_is_written() -> Result<()> {
    let usual = commands()
        .take_while(|line| !line.contains(PG_UPGRADE))
        .filter(|line| !line.contains(COPY_FILES));
    let lab = Lab::with_hosts()?;
    let mut scene = old_version(&lab, "typed").await?;
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;

    // The clients keep their libpq host list.
    type_in(&mut scene, usual, "following").await?;
    is_replaced(&scene).await?;
    let wal = wal_on_its_disk(&scene.cluster)?;
    ensure!(wal == [2, 2], "of the old version and of the new one: {wal:?}");
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&scene.cluster.pg_addresses()).await?;
    let verdict = verify(last, &scene.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_released_runbook_ends_on_the_new_ports_and_keeps_the_old_ones() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut scene = old_version(&lab, "copied").await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let all = [olds.clone(), news.clone()].concat();
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    clients_know(&mut scene, &all).await?;

    type_in(&mut scene, RELEASED.into_iter(), "following").await?;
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
    ensure!(writable(&olds).await? == last, "the old ports are not forwarded");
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
    let other_way = commands().skip_while(|line| !line.contains(PG_UPGRADE));
    let lab = Lab::with_hosts()?;
    let mut scene = old_version(&lab, "stopped").await?;
    let olds = scene.cluster.pg_addresses();
    clients_know(&mut scene, &[olds.clone(), new_servers(&olds)].concat()).await?;

    type_in(&mut scene, other_way, "ready").await?;
    // The last command was the rollback.
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    writable(&olds).await?;
    wait_until("nothing is left of the new version's WAL", RECOVERY, || async {
        let mut wal = wal_on_its_disk(&scene.cluster)?;
        wal.sort_unstable();
        // One node's files were shared with the new version, so its data is set aside and it is reinitialized.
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

/// Runs each command and waits for its documented effect. `ready` is the phase in which a cutover is possible.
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
                    // With Debian's packages, this option is unnecessary.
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
                    // This rollback discards the new cluster and the writes made there.
                    "rollback" if words.contains(&"--accept-data-loss") => {}
                    "start" | "rollback" => until_phase(scene, ready).await?,
                    "cutover" => until_phase(scene, "switched").await?,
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
    ensure!(typed > 3, "the page has only {typed} commands");
    Ok(())
}

/// Returns the address of an agent of the new cluster.
fn beside(scene: &Scene) -> String {
    let old = scene.cluster.nodes()[0].peer_address();
    SocketAddr::new(old.ip(), old.port() + 1).to_string()
}

async fn take(scene: &Scene, words: &[&str]) -> Result<()> {
    scene.cluster.pgctl_ok(words).await.map(drop)
}

/// Restarts the agents one at a time.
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
