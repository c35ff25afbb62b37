//! Tests adding, removing and replacing members.

use crate::orders::{events, member, refused};
use crate::scene::{self, RECOVERY, Scene};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_fourth_node_is_added_streams_and_is_removed_again() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "member", |cluster| cluster).await?;
    let mut fourth = scene.cluster.spare("n4")?;
    let peer = fourth.peer_address().to_string();
    // An agent that has not been added is rejected, and logs the command that adds it.
    fourth.start().await?;
    wait_until("the unknown agent logs how to join", RECOVERY, || async {
        let said = fourth.log_tail(20);
        ensure!(said.contains("pgctl member add n4"), "{said}");
        Ok(())
    })
    .await?;
    refused(
        &scene.cluster,
        &["member", "add", "n1", "--peer", &peer],
        1,
        &["\"n1\" already exists", "remove it first"],
    )
    .await?;
    scene
        .cluster
        .pgctl_ok(&["member", "add", "n4", "--peer", &peer])
        .await?;
    scene.cluster.take_in(fourth);
    scene.cluster.wait_in_sync(3, RECOVERY).await?;
    wait_until("the new node votes", RECOVERY, || async {
        let shown = member(&scene.cluster, "n4").await?.context("n4 is a member")?;
        ensure!(shown["voter"] == true && shown["id"] == 4, "{shown}");
        Ok(())
    })
    .await?;

    let first = scene.first.clone();
    refused(
        &scene.cluster,
        &["member", "remove", &first, "--yes"],
        1,
        &[&first, "next: ", "switchover"],
    )
    .await?;
    refused(
        &scene.cluster,
        &["member", "remove", "n44", "--yes"],
        1,
        &["n44", "next: ", "Did you mean \"n4\""],
    )
    .await?;
    refused(
        &scene.cluster,
        &["member", "remove", "n4", "--yes"],
        1,
        &["synchronous set", "next: ", "member maintenance n4 on"],
    )
    .await?;
    // Following the error's hint is sufficient.
    scene
        .cluster
        .pgctl_ok(&["member", "maintenance", "n4", "on"])
        .await?;
    wait_until("n4 can be removed", RECOVERY, || async {
        scene.cluster.pgctl_ok(&["member", "remove", "n4", "--yes"]).await
    })
    .await?;
    ensure!(
        member(&scene.cluster, "n4").await?.is_none(),
        "n4 is still a member"
    );
    scene.cluster.node_mut("n4").power_off()?;
    // The node's slot must be dropped on the primary, or it would retain WAL.
    wait_until("the slot of n4 is gone", RECOVERY, || async {
        let slots = scene
            .cluster
            .node(&first)
            .sql("SELECT slot_name FROM pg_replication_slots")
            .await?;
        ensure!(slots.len() == 2, "{slots:?}");
        Ok(())
    })
    .await?;
    scene.end().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_lost_everything_comes_back_as_a_new_one_and_a_second_of_its_name_does_not() -> Result<()>
{
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "wiped", |cluster| cluster.timing("lan-fast")).await?;
    let wiped = scene.others[0].clone();
    let state = scene.cluster.node(&wiped).config.node.state_dir.clone();
    let data = scene.cluster.node(&wiped).data_dir()?.to_owned();
    let number = async |cluster: &Cluster| {
        let shown = member(cluster, &wiped).await?.context("it is a member")?;
        shown["id"].as_u64().context("a number")
    };
    // Repeat, to check that the first join request is not mistaken for the second.
    for time in 1..=2 {
        let before = number(&scene.cluster).await?;
        scene.cluster.node_mut(&wiped).power_off()?;
        std::fs::remove_dir_all(&state)?;
        std::fs::remove_dir_all(&data)?;
        scene.cluster.node_mut(&wiped).start().await?;
        scene.cluster.wait_all_in_sync(RECOVERY).await?;
        let after = number(&scene.cluster).await?;
        // A voter that has lost its votes must not vote again under its old ID.
        ensure!(after > before, "node {before} came back as node {after}");
        let replaced = events(&scene.cluster, "member-removed").await?.len();
        ensure!(
            replaced == time,
            "it was replaced {replaced} times instead of {time}"
        );
    }
    let after = member(&scene.cluster, &wiped).await?.context("a member")?;

    let mut impostor = scene.cluster.spare("impostor")?;
    impostor.config.node.name.clone_from(&wiped);
    impostor.start().await?;
    wait_until(
        "the second agent logs that its name is taken",
        RECOVERY,
        || async {
            let said = impostor.log_tail(20);
            ensure!(said.contains("node names must be unique"), "{said}");
            Ok(())
        },
    )
    .await?;
    let still = member(&scene.cluster, &wiped).await?.context("a member still")?;
    ensure!(
        still["id"] == after["id"] && still["peer"] == after["peer"],
        "{after} became {still}"
    );
    ensure!(
        impostor.postmaster_pid().is_none(),
        "a node without a place in the cluster runs a server"
    );
    ensure!(
        scene.cluster.wait_all_in_sync(RECOVERY).await? == scene.first,
        "the impostor moved the primary"
    );
    drop(impostor);
    scene.end().await?;
    Ok(())
}

/// Follows the procedure in `docs/operations.md` for the permanent loss of the majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_last_node_founds_a_cluster_of_its_own_with_its_data_and_takes_others_in() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "last", |cluster| cluster.timing("lan-fast")).await?;
    // Replicate each commit to every node, so that the survivor has all of them.
    let everywhere = ["config", "set", "sync_standbys=2"];
    scene.cluster.pgctl_ok(&everywhere).await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.writer.wait_for_acks(100, RECOVERY).await?;
    let last = scene.others[0].clone();
    let lost = [scene.first.clone(), scene.others[1].clone()];
    for name in &lost {
        scene.cluster.node_mut(name).power_off()?;
    }
    let everybody = scene.cluster.node(&last).config.cluster.members.clone();

    let node = scene.cluster.node_mut(&last);
    node.signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has ended", RECOVERY, || async {
        ensure!(node.agent_pid().is_none(), "it still runs");
        Ok(())
    })
    .await?;
    let state = node.config.node.state_dir.clone();
    std::fs::rename(&state, state.with_extension("of-the-lost-cluster"))?;
    node.config.cluster.members.retain(|member| member.name == last);
    let founded = Mono::now();
    node.start().await?;
    let primary = scene.writable_after(founded).await?;
    ensure!(primary == last, "{primary} is not the node that is left");

    for name in &lost {
        let node = scene.cluster.node_mut(name);
        std::fs::remove_dir_all(&node.config.node.state_dir)?;
        std::fs::remove_dir_all(node.data_dir()?)?;
        node.config.cluster.members = everybody.clone();
        let peer = node.peer_address().to_string();
        scene
            .cluster
            .pgctl_ok(&["member", "add", name, "--peer", &peer])
            .await?;
        scene.cluster.node_mut(name).start().await?;
    }
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    scene.end().await?;
    Ok(())
}

/// Follows the manual.
async fn remove(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.pgctl_ok(&["member", "maintenance", name, "on"]).await?;
    wait_until("the node can be removed", RECOVERY, || async {
        cluster.pgctl_ok(&["member", "remove", name, "--yes"]).await
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_nodes_shrink_to_one_with_a_node_down() -> Result<()> {
    let lab = Lab::new()?;
    let mut scene = Scene::start(&lab, "shrink", |cluster| cluster.data_nodes(4).timing("default")).await?;
    let [down, third, second] = &scene.others.clone()[..] else {
        anyhow::bail!("expected three standbys");
    };
    scene.cluster.node_mut(down).power_off()?;
    let mut down = scene.cluster.take_out(down);

    // The old voters have no majority without the leaving node.
    remove(&scene.cluster, third).await?;
    ensure!(
        !scene.cluster.node(third).says("/replica").await,
        "{third} still takes readers"
    );
    drop(scene.cluster.take_out(third));
    scene
        .cluster
        .pgctl_ok(&["member", "maintenance", second, "on"])
        .await?;
    wait_until("the removal is refused", RECOVERY, || async {
        scene::refused(
            &scene.cluster,
            &["member", "remove", second, "--yes"],
            "majority-needed",
        )
        .await
    })
    .await?;
    remove(&scene.cluster, down.name()).await?;
    remove(&scene.cluster, second).await?;
    drop(scene.cluster.take_out(second));

    down.start().await?;
    wait_until("the returning node knows of its removal", RECOVERY, || async {
        ensure!(!down.says("/replica").await, "it takes readers");
        let response = format!("{:?}", down.http("/replica").await?);
        ensure!(response.contains("was removed"), "{response}");
        ensure!(down.postmaster_pid().is_none(), "its server is running");
        Ok(())
    })
    .await?;

    // A new epoch needs releases from every voter set that is still recorded.
    let last = scene.first.clone();
    scene.cluster.node_mut(&last).power_off()?;
    let restarted = Mono::now();
    scene.cluster.node_mut(&last).start().await?;
    scene.writable_after(restarted).await?;
    scene.end().await?;
    Ok(())
}

/// Powers off every node, and starts the agents without their state.
async fn bootstrap_again(cluster: &mut Cluster) -> Result<()> {
    for name in cluster.names() {
        let node = cluster.node_mut(&name);
        if node.host().is_on() {
            node.power_off()?;
        }
        std::fs::remove_dir_all(&node.config.node.state_dir)?;
    }
    cluster.start().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_chooses_the_data_directory_with_the_most_wal() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "again").timing("default").build()?;
    scene::with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    for name in ["n2", "n1", "n3"] {
        cluster.node(name).sql("CHECKPOINT").await?;
    }
    cluster.node_mut("n1").power_off()?;
    let more = "INSERT INTO goods SELECT generate_series(1001, 1100)";
    cluster.node("n2").sql(more).await?;
    // Only n3 has the last rows, in WAL after its last restartpoint.
    cluster.node_mut("n2").power_off()?;
    std::fs::remove_dir_all(cluster.node("n2").data_dir()?)?;
    bootstrap_again(&mut cluster).await?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    for node in cluster.data_nodes() {
        scene::until_value(node.pg_address()?, "SELECT sum(id) FROM goods", "605550").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_refuses_diverged_data_directories_until_one_is_moved_away() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "forked").timing("default").build()?;
    let (old, _) = scene::with_goods(&mut cluster).await?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    // The old primary gets a row that no standby receives.
    let standbys: Vec<String> = cluster.names().into_iter().filter(|name| *name != old).collect();
    let senders = "SELECT pid FROM pg_stat_replication";
    for row in cluster.node(&old).sql(senders).await? {
        let pid = row[0].as_deref().context("a process ID")?;
        let stop = format!("COPY (SELECT 1 WHERE false) TO PROGRAM 'kill -STOP {pid}'");
        cluster.node(&old).sql(&stop).await?;
    }
    let local = "SET synchronous_commit = local; INSERT INTO goods VALUES (5000)";
    cluster.node(&old).sql(local).await?;
    cluster.node_mut(&old).power_off()?;
    let new = cluster.wait_in_sync(1, RECOVERY).await?;
    ensure!(standbys.contains(&new), "{new} is the primary");
    cluster.node(&new).sql("INSERT INTO goods VALUES (1001)").await?;

    bootstrap_again(&mut cluster).await?;
    wait_until("the divergence is reported", RECOVERY, || async {
        let output = String::from_utf8(cluster.pgctl(&["explain"]).await?.stdout)?;
        ensure!(output.contains("one-timeline-history"), "{output}");
        Ok(())
    })
    .await?;
    ensure!(
        cluster.data_nodes().all(|node| node.postmaster_pid().is_none()),
        "a server was started"
    );
    let data = cluster.node(&old).data_dir()?;
    std::fs::rename(data, data.with_extension("kept"))?;
    cluster.wait_all_in_sync(RECOVERY).await?;
    scene::until_value(
        cluster.node(&old).pg_address()?,
        "SELECT sum(id) FROM goods",
        "501501",
    )
    .await
}
