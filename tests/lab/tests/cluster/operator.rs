//! Tests routine operations on one cluster: configuration changes, restarts, member tags, reinitialization and pauses.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Result, ensure};
use lab::{Lab, wait_until};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn routine_operations_succeed() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = Fixture::start(&lab, "week", |cluster| cluster).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    check_settings_reach_every_server(&fixture).await?;
    check_pending_restarts(&fixture).await?;
    check_unstartable_settings_are_reverted(&fixture).await?;
    check_member_tags(&fixture).await?;
    check_reinit(&fixture).await?;
    check_pause_expires(&fixture).await?;
    // `pgctl top` must show rates, and the event of the earlier pause.
    let top = fixture.cluster.pgctl_ok(&["top", "--once"]).await?;
    ensure!(top.contains("/s") && top.contains("paused: "), "{top}");
    fixture.finish().await?;
    Ok(())
}

/// Returns the result of `SHOW` on every data node.
async fn show_on_all_nodes(fixture: &Fixture, setting: &str) -> Result<Vec<String>> {
    let mut values = Vec::new();
    for node in fixture.cluster.data_nodes() {
        values.push(lab::sql::value(node.pg_address()?, &format!("SHOW {setting}")).await?);
    }
    Ok(values)
}

async fn expect_setting(fixture: &Fixture, setting: &str, value: &str) -> Result<()> {
    let values = show_on_all_nodes(fixture, setting).await?;
    ensure!(values.iter().all(|it| it == value), "{setting}: {values:?}");
    Ok(())
}

/// Checks that a setting applies on every server, that invalid ones are rejected, and that changes can be listed and
/// rolled back.
async fn check_settings_reach_every_server(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    cluster
        .pgctl_ok(&["config", "set", "postgres.work_mem=33MB"])
        .await?;
    expect_setting(fixture, "work_mem", "33MB").await?;
    for (invalid, expected_error) in [
        ("postgres.wrok_mem=8MB", "did you mean work_mem?"),
        ("postgres.work_mem=much", "work_mem"),
        ("postgres.pgctl.member_timeout=1h", "only whole seconds"),
        ("postgres.hba=hots all all all trust", "invalid connection type"),
    ] {
        let refused = cluster.pgctl(&["config", "set", invalid]).await?;
        let stderr = String::from_utf8_lossy(&refused.stderr).into_owned();
        ensure!(
            !refused.status.success() && stderr.contains(expected_error),
            "unexpected response to {invalid}: {stderr}"
        );
    }
    // After a second change, the history still lists the first one, whereas the diff shows only the latest.
    let rule = "postgres.hba=host all nobody 192.0.2.0/24 reject";
    cluster.pgctl_ok(&["config", "set", rule]).await?;
    let history = cluster.pgctl_ok(&["config", "history"]).await?;
    ensure!(
        history.contains("postgres.parameters.work_mem: not set -> 33MB"),
        "{history}"
    );
    let diff = cluster.pgctl_ok(&["config", "diff"]).await?;
    ensure!(
        diff.contains("host all nobody 192.0.2.0/24 reject") && !diff.contains("work_mem"),
        "{diff}"
    );
    // Rolling back to the initial configuration restores PostgreSQL's default.
    cluster.pgctl_ok(&["config", "rollback", "0", "--yes"]).await?;
    expect_setting(fixture, "work_mem", "4MB").await?;
    cluster.pgctl_ok(&["reload"]).await.map(drop)
}

/// Raises and lowers a parameter that needs a restart, and checks the reported pending restarts and their order.
async fn check_pending_restarts(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let nodes = cluster.data_nodes().count();
    // A standby needs at least its primary's value, so pgctl must choose the restart order.
    let set = ["config", "set", "postgres.max_prepared_transactions=7"];
    cluster.pgctl_ok(&set).await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    let waiting = list
        .matches("restart pending for max_prepared_transactions")
        .count();
    ensure!(waiting == nodes, "{list}");
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    expect_setting(fixture, "max_prepared_transactions", "7").await?;
    let again = cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    ensure!(again.contains("no restart is pending"), "{again}");

    // When the value is lowered, the primary must restart first. It stays the primary.
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .pgctl_ok(&["config", "unset", "postgres.max_prepared_transactions"])
        .await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    ensure!(
        list.contains("restart pending for max_prepared_transactions"),
        "{list}"
    );
    // A restart can be scheduled and canceled. The status shows its time in UTC.
    let later = ["restart", "--pending", "--yes", "--at", "2099-01-10 02:00+01"];
    cluster.pgctl_ok(&later).await?;
    let status = cluster.pgctl_ok(&["status"]).await?;
    ensure!(status.contains("2099-01-10 01:00"), "{status}");
    cluster.pgctl_ok(&["restart", "--cancel"]).await?;
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    expect_setting(fixture, "max_prepared_transactions", "0").await?;
    let after = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(after == primary, "{after} took over from {primary}");

    // After a restart of only the primary, the standbys must report a pending restart.
    cluster
        .pgctl_ok(&["config", "set", "postgres.max_prepared_transactions=9"])
        .await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    ensure!(list.matches("restart pending").count() == nodes, "{list}");
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    expect_setting(fixture, "max_prepared_transactions", "9").await?;
    cluster
        .pgctl_ok(&["config", "unset", "postgres.max_prepared_transactions"])
        .await?;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster
        .pgctl_ok(&["restart", &primary, "--in-place", "--yes"])
        .await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    let waiting = list
        .matches("restart pending for max_prepared_transactions")
        .count();
    ensure!(waiting == nodes - 1, "{list}");
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    expect_setting(fixture, "max_prepared_transactions", "0").await
}

async fn check_unstartable_settings_are_reverted(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let standby = cluster.data_nodes().map(|node| node.name());
    let standby = standby
        .into_iter()
        .find(|name| *name != primary)
        .unwrap_or_default();
    // PostgreSQL accepts the value, but fails at startup because the group does not exist.
    let set = ["config", "set", "postgres.unix_socket_group=missing"];
    cluster.pgctl_ok(&set).await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    ensure!(list.contains("restart pending for unix_socket_group"), "{list}");
    let restarted = cluster.pgctl(&["restart", standby, "--yes"]).await?;
    let stderr = String::from_utf8_lossy(&restarted.stderr).into_owned();
    ensure!(
        !restarted.status.success() && stderr.contains("does not start with unix_socket_group = missing"),
        "{stderr}"
    );
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let unset = ["config", "unset", "postgres.unix_socket_group"];
    cluster.pgctl_ok(&unset).await?;
    let list = cluster.pgctl_ok(&["list"]).await?;
    ensure!(!list.contains("unix_socket_group"), "{list}");
    Ok(())
}

/// Uses tags to make one standby replicate from the other, outside load balancing and the synchronous set.
async fn check_member_tags(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let names = cluster.data_nodes().map(|node| node.name().to_owned());
    let others: Vec<String> = names.filter(|name| *name != primary).collect();
    let (upstream, downstream) = (&others[0], &others[1]);
    let source = format!("replicatefrom={upstream}");
    cluster
        .pgctl_ok(&[
            "member",
            "tag",
            downstream,
            &source,
            "noloadbalance=true",
            "nosync=true",
        ])
        .await?;
    wait_until(
        "the tagged standby streams from the other standby",
        RECOVERY_TIMEOUT,
        || async {
            let topology = cluster.pgctl_ok(&["topology"]).await?;
            // Skip the first line, which describes the cluster.
            // A node's column in the topology tree grows with its distance from the primary.
            let depth = |name: &str| topology.lines().skip(1).find_map(|line| line.find(name));
            ensure!(depth(downstream) > depth(upstream), "{topology}");
            let status = cluster.pgctl_ok(&["list"]).await?;
            ensure!(status.contains(&format!("ANY 1 ({upstream})")), "{status}");
            ensure!(
                !cluster.node(downstream).endpoint_is_ok("/replica").await,
                "{downstream} passes the /replica check"
            );
            Ok(())
        },
    )
    .await?;
    // A delayed standby lags on purpose and is still healthy.
    cluster
        .pgctl_ok(&["member", "tag", downstream, "delay=1h"])
        .await?;
    let delay = lab::sql::value(
        cluster.node(downstream).pg_address()?,
        "SHOW recovery_min_apply_delay",
    );
    ensure!(delay.await? == "1h", "the delay was not applied");
    let refused = cluster
        .pgctl(&["member", "tag", upstream, &format!("replicatefrom={downstream}")])
        .await?;
    ensure!(!refused.status.success(), "a replication cycle was accepted");
    // Remove the tags again.
    let mut unset = vec!["member", "tag", downstream];
    for name in ["replicatefrom", "noloadbalance", "nosync", "delay"] {
        unset.extend(["--unset", name]);
    }
    cluster.pgctl_ok(&unset).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await.map(drop)
}

/// Checks that `pgctl reinit` refuses the primary, and replaces a standby's data directory.
async fn check_reinit(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let refused = cluster.pgctl(&["reinit", &primary, "--yes"]).await?;
    ensure!(!refused.status.success(), "the primary was reinitialized");
    let node = cluster.data_nodes().find(|node| node.name() != primary);
    let Some(node) = node else { return Ok(()) };
    let before = std::fs::metadata(node.data_dir()?)?;
    cluster.pgctl_ok(&["reinit", node.name(), "--yes"]).await?;
    let after = std::fs::metadata(node.data_dir()?)?;
    let inode = |metadata: &std::fs::Metadata| std::os::unix::fs::MetadataExt::ino(metadata);
    ensure!(
        inode(&before) != inode(&after),
        "the data directory was not replaced"
    );
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    // Reinitialize again, this time deleting the old data.
    let delete = ["reinit", node.name(), "--yes", "--delete-old-data"];
    cluster.pgctl_ok(&delete).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await.map(drop)
}

async fn check_pause_expires(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    cluster
        .pgctl_ok(&["pause", "--reason", "a new switch", "--for", "3s"])
        .await?;
    let status = cluster.pgctl_ok(&["status"]).await?;
    ensure!(
        status.contains("until") && status.contains("a new switch"),
        "{status}"
    );
    wait_until("the pause is over", RECOVERY_TIMEOUT, || async {
        let status = cluster.pgctl_ok(&["status"]).await?;
        ensure!(!status.contains("a new switch"), "{status}");
        Ok(())
    })
    .await
}
