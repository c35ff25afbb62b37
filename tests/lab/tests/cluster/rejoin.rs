//! Tests that a former primary rejoins by the cheapest correct method: following, rewinding or reinitializing.

use crate::archive::place;
use crate::orders::events;
use crate::partition::lab_with_network;
use crate::scene::{RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, OsUser, wait_until};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_clean_shutdown_it_follows_without_a_rewind() -> Result<()> {
    let lab = Lab::new()?;
    let scene = Scene::start(&lab, "clean", |cluster| cluster).await?;
    let copied = copies_and_rewinds(&scene)?;
    ensure!(
        copied.iter().any(|(copies, _)| *copies > 0),
        "the logs do not show the initial base backups"
    );
    for _ in 0..2 {
        scene.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        scene.cluster.wait_all_in_sync(RECOVERY).await?;
    }
    let again = copies_and_rewinds(&scene)?;
    ensure!(
        again == copied,
        "copies and rewinds before {copied:?}, after {again:?}"
    );
    scene.end().await?;
    Ok(())
}

/// The primary has no WAL from before its own reinitialization, so the missing WAL comes from the archive, across three
/// timelines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_several_switchovers_it_follows_a_primary_that_was_copied_meanwhile() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut scene = Scene::start(&lab, "away", |cluster| cluster.repository(&repository)).await?;
    let (away, copied) = (scene.others[0].clone(), scene.others[1].clone());
    scene.cluster.node_mut(&away).power_off()?;
    for to in [&copied, &scene.first] {
        scene.cluster.wait_in_sync(1, RECOVERY).await?;
        scene
            .cluster
            .pgctl_ok(&["switchover", "--yes", "--to", to])
            .await?;
    }
    scene.cluster.wait_in_sync(1, RECOVERY).await?;
    scene.cluster.pgctl_ok(&["reinit", &copied, "--yes"]).await?;
    scene.cluster.wait_in_sync(1, RECOVERY).await?;
    scene
        .cluster
        .pgctl_ok(&["switchover", "--yes", "--to", &copied])
        .await?;

    let before = copies_and_rewinds(&scene)?;
    scene.cluster.node_mut(&away).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let after = copies_and_rewinds(&scene)?;
    ensure!(
        after == before,
        "copies and rewinds before {before:?}, after {after:?}: {}",
        scene.cluster.node(&away).log_tail(40)
    );
    scene.end().await?;
    Ok(())
}

/// The number of base backups and of rewinds that each node has started.
fn copies_and_rewinds(scene: &Scene) -> Result<Vec<(usize, usize)>> {
    let count = |node: &lab::Node| {
        let log = std::fs::read_to_string(node.log_path())?;
        let started = |job: &str| log.matches(&format!("started job=\"{job}\"")).count();
        Ok((started("base backup"), started("rewind")))
    };
    scene.cluster.nodes().iter().map(count).collect()
}

/// Causes a failover and makes the old primary write data that no standby has. Kills its agent and guard, because
/// either would stop the server.
pub async fn diverge(scene: &Scene) -> Result<()> {
    let first = scene.cluster.node(&scene.first);
    let guard = first.guard_pid().context("a primary has a guard")?;
    // Freeze the agent first, or it would start another guard.
    first.signal_agent(Signal::SIGSTOP)?;
    lab::processes::signal(guard, Signal::SIGKILL)?;
    first.signal_agent(Signal::SIGKILL)?;
    wait_until("another node is primary", RECOVERY, || async {
        for name in &scene.others {
            if scene.cluster.node(name).says("/primary").await {
                return Ok(());
            }
        }
        anyhow::bail!("none is")
    })
    .await?;
    // No standby confirms this server's commits, but a session with `synchronous_commit = local` can still write.
    first
        .sql("SET synchronous_commit = local; CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i")
        .await?;
    Ok(())
}

/// Returns the directory at the end of an event's text.
fn named_folder(text: &str) -> Result<PathBuf> {
    let path = text.rsplit(' ').next().map(PathBuf::from);
    path.filter(|path| path.is_absolute())
        .with_context(|| format!("no folder is named in: {text}"))
}

pub async fn the_table_is_nowhere(scene: &Scene) -> Result<()> {
    for node in scene.cluster.data_nodes() {
        let found = node
            .sql("SELECT 1 FROM pg_class WHERE relname = 'only_here'")
            .await?;
        ensure!(found.is_empty(), "{} has a table from the diverged timeline", node.name());
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_it_wrote_alone_is_rewound_and_kept() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "rewind", |cluster| cluster.timing("lan-fast")).await?;
    diverge(&scene).await?;
    let first = scene.first.clone();
    scene.cluster.node_mut(&first).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    the_table_is_nowhere(&scene).await?;
    let kept = events(&scene.cluster, "diverged-wal-kept").await?;
    ensure!(kept.len() == 1 && kept[0].starts_with(&first), "{kept:?}");
    let segments = std::fs::read_dir(named_folder(&kept[0])?)?;
    let segments: Vec<_> = segments.flatten().map(|entry| entry.file_name()).collect();
    ensure!(
        segments.iter().any(|name| name.len() == 24),
        "no WAL segment is among what was kept: {segments:?}"
    );
    ensure!(
        events(&scene.cluster, "data-set-aside").await?.is_empty(),
        "a rewind was enough"
    );
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn after_a_rewind_that_broke_off_half_way_it_is_copied() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "halfway", |cluster| cluster.timing("lan-fast")).await?;
    diverge(&scene).await?;
    let first = scene.first.clone();
    scene.cluster.node_mut(&first).start().await?;
    let output = scene
        .cluster
        .node(&first)
        .config
        .node
        .state_dir
        .join("pg_rewind.log");
    wait_until("the rewind is killed while it copies", RECOVERY, || async {
        let said = std::fs::read_to_string(&output)?;
        ensure!(said.contains("need to copy"), "it has not begun to copy");
        let processes = scene.cluster.node(&first).host().processes();
        let rewind = processes.iter().find(|process| process.name == "pg_rewind");
        lab::processes::signal(rewind.context("it has ended")?.pid, Signal::SIGKILL)?;
        Ok(())
    })
    .await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    the_table_is_nowhere(&scene).await?;
    let aside = events(&scene.cluster, "data-set-aside").await?;
    ensure!(aside.len() == 1 && aside[0].starts_with(&first), "{aside:?}");
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_cannot_be_replaced_now_are_not_given_up() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let mut cluster = Cluster::builder(&lab, "nosource").timing("lan-fast").build()?;
    let names: Vec<String> = cluster.names();
    for name in &names {
        // Disable the kernel lease, so that the orphaned server still accepts connections.
        let fencing = &mut cluster.node_mut(name).config.fencing;
        fencing.insert("kernel_lease".to_owned(), "off".into());
    }
    let mut scene = Scene::of(cluster).await?;
    diverge(&scene).await?;
    let first = scene.first.clone();
    // The agents can reach each other, but the old primary cannot reach any other server.
    for other in &scene.others {
        let server = scene.cluster.node(other).pg_address()?;
        let (ip, port) = (server.ip().to_string(), server.port().to_string());
        let table = format!("cut_{other}");
        let rules = format!(
            "table inet {table} {{ chain out {{ type filter hook output priority 0; ip daddr {ip} tcp dport {port} \
             reject with tcp reset; }}; }}"
        );
        nft(scene.cluster.node(&first), &[&rules])?;
    }
    scene.cluster.node_mut(&first).start().await?;
    wait_until("the connection error is reported", RECOVERY, || async {
        let said = scene.cluster.pgctl_ok(&["list"]).await?;
        ensure!(said.contains("could not connect to the server at"), "{said}");
        Ok(())
    })
    .await?;
    // Wait for more attempts than a rewind gets before the agent falls back to reinitializing.
    wait_until("it has tried several times", RECOVERY, || async {
        let log = scene.cluster.node(&first).log_tail(100_000);
        let tried =
            log.matches("could not perform an action").count() + log.matches("failed job=\"rewind\"").count();
        ensure!(tried >= 5, "{tried} times so far");
        Ok(())
    })
    .await?;
    ensure!(
        events(&scene.cluster, "data-set-aside").await?.is_empty(),
        "the data directory was set aside without a replacement"
    );
    for other in &scene.others {
        nft(
            scene.cluster.node(&first),
            &["delete", "table", "inet", &format!("cut_{other}")],
        )?;
    }
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    the_table_is_nowhere(&scene).await?;
    ensure!(
        events(&scene.cluster, "data-set-aside").await?.is_empty(),
        "a rewind was enough"
    );
    scene.end().await?;
    Ok(())
}

/// Runs `nft` in a node's network namespace.
fn nft(node: &lab::Node, words: &[&str]) -> Result<()> {
    let root = OsUser::current()?;
    node.host().output(&root, Path::new("nft"), words).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn where_a_rewind_is_impossible_it_is_copied_and_the_old_data_are_set_aside() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "aside", |cluster| cluster.timing("lan-fast")).await?;
    let first = scene.first.clone();
    diverge(&scene).await?;
    let next = scene.cluster.wait_for_primary(RECOVERY).await?;
    // `pg_rewind` fails if a name is a directory on one side and a file on the other. The servers ignore it.
    std::fs::create_dir(scene.cluster.node(&first).data_dir()?.join("notes"))?;
    std::fs::write(scene.cluster.node(&next).data_dir()?.join("notes"), "")?;
    scene.cluster.node_mut(&first).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    the_table_is_nowhere(&scene).await?;
    let aside = events(&scene.cluster, "data-set-aside").await?;
    ensure!(aside.len() == 1 && aside[0].starts_with(&first), "{aside:?}");
    let folder = named_folder(&aside[0])?;
    ensure!(
        folder.join("PG_VERSION").is_file() && folder.join("pgctl-set-aside.txt").is_file(),
        "{} is not the old data directory",
        folder.display()
    );
    scene.end().await?;
    Ok(())
}
