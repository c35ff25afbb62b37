//! Tests that a former primary rejoins by the cheapest correct method: following, rewinding or reinitializing.

use crate::archive::create_repository_dir;
use crate::cli_helpers::{epoch, events};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::partition::lab_with_network;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, OsUser, wait_until};
use nix::sys::signal::Signal;
use std::path::{Path, PathBuf};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cleanly_stopped_primary_follows_without_rewind() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "clean", |cluster| cluster).await?;
    let before = copies_and_rewinds(&fixture)?;
    ensure!(
        before.iter().any(|(copies, _)| *copies > 0),
        "the logs do not show the initial base backups"
    );
    for _ in 0..2 {
        fixture.cluster.pgctl_ok(&["switchover", "--yes"]).await?;
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    }
    let after = copies_and_rewinds(&fixture)?;
    ensure!(
        after == before,
        "copies and rewinds before {before:?}, after {after:?}"
    );
    fixture.finish().await?;
    Ok(())
}

/// The primary has no WAL from before its own reinitialization, so the missing WAL comes from the archive, across three
/// timelines.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_follows_reinitialized_primary_through_archive() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = Fixture::start(&lab, "away", |cluster| cluster.repository(&repository)).await?;
    // While one standby is off, two switchovers advance the timeline. The other standby is then reinitialized and
    // promoted.
    let (offline_node, reinitialized_node) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    fixture.cluster.node_mut(&offline_node).power_off()?;
    for to in [&reinitialized_node, &fixture.first_primary] {
        fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
        fixture
            .cluster
            .pgctl_ok(&["switchover", "--yes", "--to", to])
            .await?;
    }
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    fixture
        .cluster
        .pgctl_ok(&["reinit", &reinitialized_node, "--yes"])
        .await?;
    fixture.cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--yes", "--to", &reinitialized_node])
        .await?;

    let before = copies_and_rewinds(&fixture)?;
    fixture.cluster.node_mut(&offline_node).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let after = copies_and_rewinds(&fixture)?;
    ensure!(
        after == before,
        "copies and rewinds before {before:?}, after {after:?}: {}",
        fixture.cluster.node(&offline_node).log_tail(40)
    );
    fixture.finish().await?;
    Ok(())
}

/// The number of base backups and of rewinds that each node has started.
fn copies_and_rewinds(fixture: &Fixture) -> Result<Vec<(usize, usize)>> {
    let count = |node: &lab::Node| {
        let log = std::fs::read_to_string(node.log_path())?;
        let started = |job: &str| log.matches(&format!("started job=\"{job}\"")).count();
        Ok((started("base backup"), started("rewind")))
    };
    fixture.cluster.nodes().iter().map(count).collect()
}

/// Causes a failover and makes the old primary write data that no standby has. Kills its agent and its `pgctl-guard`,
/// because either would stop the server.
pub async fn diverge(fixture: &Fixture) -> Result<()> {
    let old_primary = fixture.cluster.node(&fixture.first_primary);
    let guard = old_primary.guard_pid().context("the primary has no guard")?;
    // Freeze the agent first, or it would start another guard.
    old_primary.signal_agent(Signal::SIGSTOP)?;
    lab::processes::signal(guard, Signal::SIGKILL)?;
    old_primary.signal_agent(Signal::SIGKILL)?;
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        for name in &fixture.standbys {
            if fixture.cluster.node(name).endpoint_is_ok("/primary").await {
                return Ok(());
            }
        }
        anyhow::bail!("no standby has become primary")
    })
    .await?;
    // No standby confirms this server's commits, but a session with `synchronous_commit = local` can still write.
    old_primary
        .sql("SET synchronous_commit = local; CREATE TABLE only_here AS SELECT generate_series(1, 1000) AS i")
        .await?;
    Ok(())
}

/// Returns the directory at the end of an event's text.
fn dir_in_event(text: &str) -> Result<PathBuf> {
    let path = text.rsplit(' ').next().map(PathBuf::from);
    path.filter(|path| path.is_absolute())
        .with_context(|| format!("no directory is named in: {text}"))
}

pub async fn ensure_diverged_table_is_gone(fixture: &Fixture) -> Result<()> {
    for node in fixture.cluster.data_nodes() {
        let found = node
            .sql("SELECT 1 FROM pg_class WHERE relname = 'only_here'")
            .await?;
        ensure!(
            found.is_empty(),
            "{} has a table from the diverged timeline",
            node.name()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn diverged_primary_is_rewound_and_wal_kept() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "rewind", |cluster| cluster.timing("lan-fast")).await?;
    diverge(&fixture).await?;
    let old_primary = fixture.first_primary.clone();
    fixture.cluster.node_mut(&old_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure_diverged_table_is_gone(&fixture).await?;
    let kept = events(&fixture.cluster, "diverged-wal-kept").await?;
    ensure!(kept.len() == 1 && kept[0].starts_with(&old_primary), "{kept:?}");
    let segments = std::fs::read_dir(dir_in_event(&kept[0])?)?;
    let segments: Vec<_> = segments.flatten().map(|entry| entry.file_name()).collect();
    ensure!(
        segments.iter().any(|name| name.len() == 24),
        "the saved files include no WAL segment: {segments:?}"
    );
    ensure!(
        events(&fixture.cluster, "data-set-aside").await?.is_empty(),
        "the data directory was set aside, although a rewind should suffice"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn interrupted_rewind_falls_back_to_reinit() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "halfway", |cluster| cluster.timing("lan-fast")).await?;
    diverge(&fixture).await?;
    let old_primary = fixture.first_primary.clone();
    fixture.cluster.node_mut(&old_primary).start().await?;
    let output = fixture
        .cluster
        .node(&old_primary)
        .config
        .node
        .state_dir
        .join("pg_rewind.log");
    wait_until(
        "the rewind is killed while it copies",
        RECOVERY_TIMEOUT,
        || async {
            let text = std::fs::read_to_string(&output)?;
            ensure!(text.contains("need to copy"), "pg_rewind has not started copying");
            let processes = fixture.cluster.node(&old_primary).host().processes();
            let rewind = processes.iter().find(|process| process.name == "pg_rewind");
            lab::processes::signal(
                rewind.context("pg_rewind has already exited")?.pid,
                Signal::SIGKILL,
            )?;
            Ok(())
        },
    )
    .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure_diverged_table_is_gone(&fixture).await?;
    let set_aside_events = events(&fixture.cluster, "data-set-aside").await?;
    ensure!(
        set_aside_events.len() == 1 && set_aside_events[0].starts_with(&old_primary),
        "{set_aside_events:?}"
    );
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keeps_data_while_no_source_is_reachable() -> Result<()> {
    let Some(lab) = lab_with_network() else {
        return Ok(());
    };
    let mut cluster = Cluster::builder(&lab, "nosource").timing("lan-fast").build()?;
    let names: Vec<String> = cluster.names();
    for name in &names {
        // Disable the kernel lease (the packet filter that blocks a primary without a lease), so that the orphaned
        // server still accepts connections.
        let fencing = &mut cluster.node_mut(name).config.fencing;
        fencing.insert("kernel_lease".to_owned(), "off".into());
    }
    let mut fixture = Fixture::from_cluster(cluster).await?;
    diverge(&fixture).await?;
    let old_primary = fixture.first_primary.clone();
    // The agents can reach each other, but the old primary cannot reach any other server.
    for other in &fixture.standbys {
        let server = fixture.cluster.node(other).pg_address()?;
        let (ip, port) = (server.ip().to_string(), server.port().to_string());
        let table = format!("cut_{other}");
        let rules = format!(
            "table inet {table} {{ chain out {{ type filter hook output priority 0; ip daddr {ip} tcp dport {port} \
             reject with tcp reset; }}; }}"
        );
        nft(fixture.cluster.node(&old_primary), &[&rules])?;
    }
    fixture.cluster.node_mut(&old_primary).start().await?;
    wait_until("the connection error is reported", RECOVERY_TIMEOUT, || async {
        let text = fixture.cluster.pgctl_ok(&["list"]).await?;
        ensure!(text.contains("could not connect to the server at"), "{text}");
        Ok(())
    })
    .await?;
    // Wait for more attempts than a rewind gets before the agent falls back to reinitializing.
    wait_until(
        "the agent has made several attempts",
        RECOVERY_TIMEOUT,
        || async {
            let log = fixture.cluster.node(&old_primary).log_tail(100_000);
            let tried = log.matches("could not perform an action").count()
                + log.matches("failed job=\"rewind\"").count();
            ensure!(tried >= 5, "only {tried} attempts so far");
            Ok(())
        },
    )
    .await?;
    ensure!(
        events(&fixture.cluster, "data-set-aside").await?.is_empty(),
        "the data directory was set aside without a replacement"
    );
    for other in &fixture.standbys {
        nft(
            fixture.cluster.node(&old_primary),
            &["delete", "table", "inet", &format!("cut_{other}")],
        )?;
    }
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure_diverged_table_is_gone(&fixture).await?;
    ensure!(
        events(&fixture.cluster, "data-set-aside").await?.is_empty(),
        "the data directory was set aside, although a rewind should suffice"
    );
    fixture.finish().await?;
    Ok(())
}

/// Runs `nft` in a node's network namespace.
pub fn nft(node: &lab::Node, args: &[&str]) -> Result<()> {
    let root = OsUser::current()?;
    node.host().output(&root, Path::new("nft"), args).map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_rewind_reinitializes_and_sets_old_data_aside() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "aside", |cluster| cluster.timing("lan-fast")).await?;
    let old_primary = fixture.first_primary.clone();
    diverge(&fixture).await?;
    let new_primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    // `pg_rewind` fails if a name is a directory on one side and a file on the other. The servers ignore it.
    std::fs::create_dir(fixture.cluster.node(&old_primary).data_dir()?.join("notes"))?;
    std::fs::write(fixture.cluster.node(&new_primary).data_dir()?.join("notes"), "")?;
    fixture.cluster.node_mut(&old_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure_diverged_table_is_gone(&fixture).await?;
    let set_aside_events = events(&fixture.cluster, "data-set-aside").await?;
    ensure!(
        set_aside_events.len() == 1 && set_aside_events[0].starts_with(&old_primary),
        "{set_aside_events:?}"
    );
    let dir = dir_in_event(&set_aside_events[0])?;
    ensure!(
        dir.join("PG_VERSION").is_file() && dir.join("pgctl-set-aside.txt").is_file(),
        "{} is not the old data directory",
        dir.display()
    );
    fixture.finish().await?;
    Ok(())
}

/// The switchover is requested at the first moment at which it is accepted.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_switchover_promotes_the_target_that_was_just_rewound() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "back", |cluster| cluster.timing("default")).await?;
    let target = fixture.first_primary.clone();
    for _ in 0..3 {
        diverge(&fixture).await?;
        let cluster = &mut fixture.cluster;
        let epoch_before = epoch(cluster).await?;
        cluster.node_mut(&target).start().await?;
        wait_until("a switchover changes the primary", RECOVERY_TIMEOUT, || async {
            let output = cluster.pgctl(&["switchover", "--yes", "--to", &target]).await?;
            ensure!(epoch(cluster).await? > epoch_before, "{output:?}");
            Ok(())
        })
        .await?;
        assert_eq!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?, target);
        assert_eq!(epoch(cluster).await?, epoch_before + 1);
    }
    assert_eq!(events(&fixture.cluster, "diverged-wal-kept").await?.len(), 3);
    fixture.finish().await.map(drop)
}
