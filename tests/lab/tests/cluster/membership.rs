//! Tests adding, removing and replacing members, and bootstrapping a new cluster from existing data directories.
//!
//! `pgctl member` changes the real membership. `Cluster::add_node` and `Cluster::remove_node` only change which nodes
//! the test tracks, and dropping a node powers it off. `start_with_goods` starts a cluster and creates the table
//! `goods` with the IDs 1 to 1000. `expect_error_id` runs a command that must be rejected with the given ID and hints.

use crate::cli_helpers::{events, expect_error_id, member};
use crate::fixture::{self, Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, wait_until};
use nix::sys::signal::Signal;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn adds_and_removes_fourth_node() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "member", |cluster| cluster).await?;
    let mut fourth = fixture.cluster.new_spare_node("n4")?;
    let peer = fourth.peer_address().to_string();
    // An agent that has not been added is rejected, and logs the command that adds it.
    fourth.start().await?;
    wait_until("the unknown agent logs how to join", RECOVERY_TIMEOUT, || async {
        let log = fourth.log_tail(20);
        ensure!(log.contains("pgctl member add n4"), "{log}");
        Ok(())
    })
    .await?;
    expect_error_id(
        &fixture.cluster,
        &["member", "add", "n1", "--peer", &peer],
        "name-taken",
        &[],
    )
    .await?;
    fixture
        .cluster
        .pgctl_ok(&["member", "add", "n4", "--peer", &peer])
        .await?;
    fixture.cluster.add_node(fourth);
    fixture.cluster.wait_in_sync(3, RECOVERY_TIMEOUT).await?;
    wait_until("the new node votes", RECOVERY_TIMEOUT, || async {
        let member_status = member(&fixture.cluster, "n4").await?.context("n4 is a member")?;
        ensure!(
            member_status["voter"] == true && member_status["id"] == 4,
            "{member_status}"
        );
        Ok(())
    })
    .await?;

    // Three removals must be refused with a hint: of the primary (`holder-stays`), of a misspelled name, and of a
    // synchronous standby.
    let primary = fixture.first_primary.clone();
    expect_error_id(
        &fixture.cluster,
        &["member", "remove", &primary, "--yes"],
        "holder-stays",
        &[&primary, "pgctl switchover"],
    )
    .await?;
    expect_error_id(
        &fixture.cluster,
        &["member", "remove", "n44", "--yes"],
        "not-a-member",
        &["n44", "\"n4\""],
    )
    .await?;
    expect_error_id(
        &fixture.cluster,
        &["member", "remove", "n4", "--yes"],
        "in-synchronous-set",
        &["pgctl member maintenance n4 on"],
    )
    .await?;
    fixture
        .cluster
        .pgctl_ok(&["member", "maintenance", "n4", "on"])
        .await?;
    // Following the hint is sufficient: the removal waits until the node has left the synchronous set.
    fixture
        .cluster
        .pgctl_ok(&["member", "remove", "n4", "--yes"])
        .await?;
    ensure!(
        member(&fixture.cluster, "n4").await?.is_none(),
        "n4 is still a member"
    );
    fixture.cluster.node_mut("n4").power_off()?;
    // The node's slot must be dropped on the primary, or it would retain WAL.
    wait_until("the slot of n4 is gone", RECOVERY_TIMEOUT, || async {
        let slots = fixture
            .cluster
            .node(&primary)
            .sql("SELECT slot_name FROM pg_replication_slots")
            .await?;
        ensure!(slots.len() == 2, "{slots:?}");
        Ok(())
    })
    .await?;
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn wiped_node_gets_new_id_and_duplicate_is_rejected() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "wiped", |cluster| cluster.timing("lan-fast")).await?;
    let wiped = fixture.standbys[0].clone();
    let state = fixture.cluster.node(&wiped).config.node.state_dir.clone();
    let data = fixture.cluster.node(&wiped).data_dir()?.to_owned();
    let node_id = async |cluster: &Cluster| {
        let member_status = member(cluster, &wiped)
            .await?
            .context("the wiped node is not a member")?;
        member_status["id"].as_u64().context("a number")
    };
    // Repeat, to check that the first join request is not mistaken for the second.
    for round in 1..=2 {
        let before = node_id(&fixture.cluster).await?;
        fixture.cluster.node_mut(&wiped).power_off()?;
        std::fs::remove_dir_all(&state)?;
        std::fs::remove_dir_all(&data)?;
        fixture.cluster.node_mut(&wiped).start().await?;
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        let after = node_id(&fixture.cluster).await?;
        // A voter that has lost its votes must not vote again under its old ID.
        ensure!(after > before, "node {before} came back as node {after}");
        let replaced = events(&fixture.cluster, "member-removed").await?.len();
        ensure!(
            replaced == round,
            "the member was replaced {replaced} times instead of {round}"
        );
    }
    let after = member(&fixture.cluster, &wiped).await?.context("a member")?;

    // A second machine with the same node name must not replace a member that is running.
    let mut impostor = fixture.cluster.new_spare_node("impostor")?;
    impostor.config.node.name.clone_from(&wiped);
    impostor.start().await?;
    wait_until(
        "the second agent logs that its name is taken",
        RECOVERY_TIMEOUT,
        || async {
            let log = impostor.log_tail(20);
            ensure!(log.contains("node names must be unique"), "{log}");
            Ok(())
        },
    )
    .await?;
    let still = member(&fixture.cluster, &wiped)
        .await?
        .context("the original node is no longer a member")?;
    ensure!(
        still["id"] == after["id"] && still["peer"] == after["peer"],
        "{after} became {still}"
    );
    ensure!(
        impostor.postmaster_pid().is_none(),
        "the rejected agent started a server"
    );
    ensure!(
        fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? == fixture.first_primary,
        "the duplicate agent caused a change of primary"
    );
    drop(impostor);
    fixture.finish().await?;
    Ok(())
}

/// Follows the procedure in `docs/operations.md` for the permanent loss of the majority.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn last_node_bootstraps_new_cluster_from_its_data() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "last", |cluster| cluster.timing("lan-fast")).await?;
    // Replicate each commit to every node, so that the survivor has all of them.
    let sync_to_all = ["config", "set", "sync_standbys=2"];
    fixture.cluster.pgctl_ok(&sync_to_all).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.writer.wait_for_acks(100, RECOVERY_TIMEOUT).await?;
    let survivor = fixture.standbys[0].clone();
    let lost = [fixture.first_primary.clone(), fixture.standbys[1].clone()];
    for name in &lost {
        fixture.cluster.node_mut(name).power_off()?;
    }
    // Discard the survivor's Raft state and make it the only member, so that it bootstraps from its data directory.
    let all_members = fixture.cluster.node(&survivor).config.cluster.members.clone();

    let node = fixture.cluster.node_mut(&survivor);
    node.signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(node.agent_pid().is_none(), "the agent is still running");
        Ok(())
    })
    .await?;
    let state = node.config.node.state_dir.clone();
    std::fs::rename(&state, state.with_extension("of-the-lost-cluster"))?;
    node.config
        .cluster
        .members
        .retain(|member| member.name == survivor);
    let bootstrapped = Mono::now();
    node.start().await?;
    let primary = fixture.writable_after(bootstrapped).await?;
    ensure!(primary == survivor, "{primary} is not the surviving node");
    // Wipe the lost nodes, and add them to the new cluster.

    for name in &lost {
        let node = fixture.cluster.node_mut(name);
        std::fs::remove_dir_all(&node.config.node.state_dir)?;
        std::fs::remove_dir_all(node.data_dir()?)?;
        node.config.cluster.members = all_members.clone();
        let peer = node.peer_address().to_string();
        fixture
            .cluster
            .pgctl_ok(&["member", "add", name, "--peer", &peer])
            .await?;
        fixture.cluster.node_mut(name).start().await?;
    }
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture.finish().await?;
    Ok(())
}

/// Removes a member as the manual describes: enables maintenance, then retries the removal until it succeeds.
async fn remove(cluster: &Cluster, name: &str) -> Result<()> {
    cluster.pgctl_ok(&["member", "maintenance", name, "on"]).await?;
    wait_until("the node can be removed", RECOVERY_TIMEOUT, || async {
        cluster.pgctl_ok(&["member", "remove", name, "--yes"]).await
    })
    .await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn four_nodes_shrink_to_one_with_a_node_down() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture =
        Fixture::start(&lab, "shrink", |cluster| cluster.data_nodes(4).timing("default")).await?;
    let [down, first_to_leave, last_to_leave] = &fixture.standbys.clone()[..] else {
        anyhow::bail!("expected three standbys");
    };
    fixture.cluster.node_mut(down).power_off()?;
    let mut down = fixture.cluster.remove_node(down);

    // With one of the four voters down, the majority for this removal must include the node that is leaving.
    remove(&fixture.cluster, first_to_leave).await?;
    ensure!(
        !fixture
            .cluster
            .node(first_to_leave)
            .endpoint_is_ok("/replica")
            .await,
        "{first_to_leave} still passes the /replica check"
    );
    drop(fixture.cluster.remove_node(first_to_leave));
    // Removing this node would leave two voters, one of which is down, and so no majority.
    fixture
        .cluster
        .pgctl_ok(&["member", "maintenance", last_to_leave, "on"])
        .await?;
    wait_until("the removal is refused", RECOVERY_TIMEOUT, || async {
        expect_error_id(
            &fixture.cluster,
            &["member", "remove", last_to_leave, "--yes"],
            "majority-needed",
            &[],
        )
        .await
    })
    .await?;
    // Removing the node that is down first makes it possible. When that node returns, it must not serve clients.
    remove(&fixture.cluster, down.name()).await?;
    remove(&fixture.cluster, last_to_leave).await?;
    drop(fixture.cluster.remove_node(last_to_leave));

    down.start().await?;
    wait_until(
        "the returning node knows of its removal",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(
                !down.endpoint_is_ok("/replica").await,
                "the removed node passes the /replica check"
            );
            let response = format!("{:?}", down.http("/replica").await?);
            ensure!(response.contains("was removed"), "{response}");
            ensure!(
                down.postmaster_pid().is_none(),
                "the removed node's server is running"
            );
            Ok(())
        },
    )
    .await?;

    // The last node must become primary again after a restart, which starts a new epoch (a period with one primary).
    // For that, every voter set that is still recorded must confirm that it no longer supports the old epoch, so a
    // leftover set with removed members would block it.
    let survivor = fixture.first_primary.clone();
    fixture.cluster.node_mut(&survivor).power_off()?;
    let restarted = Mono::now();
    fixture.cluster.node_mut(&survivor).start().await?;
    fixture.writable_after(restarted).await?;
    fixture.finish().await?;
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
    fixture::start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["switchover", "--to", "n2", "--yes"]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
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
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    for node in cluster.data_nodes() {
        // The expected value is the sum of the IDs 1 to 1100.
        fixture::wait_for_value(node.pg_address()?, "SELECT sum(id) FROM goods", "605550").await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bootstrap_refuses_diverged_data_directories_until_one_is_moved_away() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "forked").timing("default").build()?;
    let (old, _) = fixture::start_with_goods(&mut cluster).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Stop the WAL senders, so that the old primary gets a row that no standby receives.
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
    let new = cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    ensure!(standbys.contains(&new), "{new} is the primary");
    cluster.node(&new).sql("INSERT INTO goods VALUES (1001)").await?;

    bootstrap_again(&mut cluster).await?;
    wait_until("the divergence is reported", RECOVERY_TIMEOUT, || async {
        let output = String::from_utf8(cluster.pgctl(&["explain"]).await?.stdout)?;
        // This is the ID of the check that the data directories have not diverged.
        ensure!(output.contains("one-timeline-history"), "{output}");
        Ok(())
    })
    .await?;
    ensure!(
        cluster.data_nodes().all(|node| node.postmaster_pid().is_none()),
        "a server was started"
    );
    // Without the diverged directory, bootstrap proceeds. The sum then includes the IDs 1 to 1001, but not 5000.
    let data = cluster.node(&old).data_dir()?;
    std::fs::rename(data, data.with_extension("kept"))?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    fixture::wait_for_value(
        cluster.node(&old).pg_address()?,
        "SELECT sum(id) FROM goods",
        "501501",
    )
    .await
}
