//! Tests that writes resume without an operator while a fault still stands, and the remedies where they cannot.

use crate::cli_helpers::{events, json, run_pgctl, wait_for_explanation};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::setup_fixture::shell;
use anyhow::{Context, Result, ensure};
use lab::binaries::newest_postgres;
use lab::{Cluster, Lab, Mono, Shape, sql, wait_until};
use nix::sys::signal::Signal;
use std::process::Stdio;
use std::time::Duration;

/// Writes 20 MB.
const BULK_LOAD: &str = "CREATE TABLE filler AS SELECT repeat('x', 1000) AS t FROM generate_series(1, 20000)";

/// Runs one of PostgreSQL's programs on the data directory of `node`.
fn run_on_data(cluster: &Cluster, node: &str, program: &str, option: &str) -> Result<()> {
    let (node, program) = (cluster.node(node), newest_postgres()?.join(program));
    let data_dir = node.data_dir()?.display().to_string();
    let user = cluster.lab().servers_run_as();
    node.host()
        .output(user, &program, &["-D", &data_dir, option])
        .map(drop)
}

async fn stop_agent(cluster: &mut Cluster, node: &str) -> Result<()> {
    let agent = cluster
        .node_mut(node)
        .agent()
        .context("the agent is not running")?;
    agent.signal(Signal::SIGTERM)?;
    agent.wait().await.map(drop)
}

/// Stops every server and agent as the manual says.
async fn stop_cluster(cluster: &mut Cluster, primary: &str) -> Result<()> {
    cluster.pgctl_ok(&["pause", "--reason", "planned stop"]).await?;
    let mut names = cluster.names();
    names.sort_by_key(|name| name != primary);
    for name in names {
        run_on_data(cluster, &name, "pg_ctl", "stop")?;
        stop_agent(cluster, &name).await?;
    }
    Ok(())
}

async fn resume_once_all_report(cluster: &Cluster) -> Result<()> {
    for node in cluster.data_nodes().filter(|node| node.agent_pid().is_some()) {
        wait_for_explanation(cluster, node.name(), &["planned stop"], RECOVERY_TIMEOUT).await?;
    }
    cluster.pgctl_ok(&["resume"]).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_only_standby_of_a_strict_primary_is_rewound_before_the_first_commit() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "strict", |it| {
        it.data_nodes(2)
            .witnesses(1)
            .sync_mode("strict")
            .timing("default")
    })
    .await?;
    let (primary, standby) = (fixture.first_primary.clone(), fixture.standbys[0].clone());
    let cluster = &mut fixture.cluster;
    cluster.node(&primary).sql(BULK_LOAD).await?;
    cluster.cut(&primary, &standby)?;
    let unsent = "SET synchronous_commit = local; INSERT INTO filler VALUES ('unsent')";
    cluster.node(&primary).sql(unsent).await?;
    cluster.node_mut(&primary).power_off()?;
    cluster.heal()?;
    wait_for_value(
        cluster.node(&standby).pg_address()?,
        "SELECT pg_is_in_recovery()",
        "f",
    )
    .await?;
    wait_until("status names the missing standby", RECOVERY_TIMEOUT, || async {
        let problems = json(cluster, &["status"]).await?["safety"]["problems"].to_string();
        ensure!(
            problems.contains(&format!("Bring back {primary}")) && problems.contains("sync_mode=quorum"),
            "{problems}"
        );
        Ok(())
    })
    .await?;
    cluster.node_mut(&primary).start().await?;
    assert_eq!(fixture.writable_after(Mono::now()).await?, standby);
    fixture.finish().await.map(drop)
}

/// Starts two data nodes and a witness. Also returns the primary, and the standby, which is the Raft leader.
async fn start_with_leading_standby(lab: &Lab) -> Result<(Fixture, String, &'static str)> {
    let mut fixture =
        Fixture::start(lab, "link", |it| it.data_nodes(2).witnesses(1).timing("default")).await?;
    let cluster = &mut fixture.cluster;
    // Make the standby the Raft leader. A stopping agent passes leadership on.
    let leader = async |cluster: &Cluster| {
        Ok::<_, anyhow::Error>(json(cluster, &["status"]).await?["raft_leader"].clone())
    };
    while leader(cluster).await? == "w1" {
        stop_agent(cluster, "w1").await?;
        cluster.node_mut("w1").start().await?;
    }
    if leader(cluster).await? == *cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? {
        cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    }
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    assert_eq!(leader(cluster).await?, standby);
    Ok((fixture, primary, standby))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_the_raft_leader_cannot_connect_to_commits_again() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, primary, standby) = start_with_leading_standby(&lab).await?;
    let (node, leader) = (
        fixture.cluster.node(&primary),
        fixture.cluster.node(standby).host().ip(),
    );
    let ports = format!(
        "{{ {}, {} }}",
        node.peer_address().port(),
        node.pg_address()?.port()
    );
    let firewall = format!(
        "nft 'add table inet cut; add chain inet cut input {{ type filter hook input priority 0; }}; \
         add rule inet cut input ip saddr {leader} tcp dport {ports} drop'"
    );
    shell(node, &firewall)?;
    assert_eq!(fixture.writable_after(Mono::now()).await?, primary);
    shell(node, "nft delete table inet cut")?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_names_a_pledge_that_cannot_be_written() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "pledge", |it| {
        it.data_nodes(2).witnesses(1).timing("default")
    })
    .await?;
    let (primary, cluster) = (fixture.first_primary.clone(), &mut fixture.cluster);
    let obstacle = cluster.node("w1").config.node.state_dir.join("pledge.new");
    std::fs::create_dir(&obstacle)?;
    cluster.node_mut(&primary).power_off()?;
    wait_until("status names the file", RECOVERY_TIMEOUT, || async {
        let status = run_pgctl(cluster, &["status"]).await?.stdout;
        ensure!(status.contains("/pledge"), "{status}");
        Ok(())
    })
    .await?;
    std::fs::remove_dir(obstacle)?;
    ensure!(fixture.writable_after(Mono::now()).await? != primary);
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_a_link_to_the_raft_leader_commits_again() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let (fixture, primary, standby) = start_with_leading_standby(&lab).await?;
    fixture.cluster.cut(&primary, standby)?;
    assert_eq!(fixture.writable_after(Mono::now()).await?, primary);
    fixture.cluster.heal()?;
    fixture.finish().await.map(drop)
}

/// A lagging standby fetches the history of the next primary, which fails before it has sent the WAL up to the fork.
/// The first primary then returns.
async fn fail_twice_while_a_standby_lags(prefer_the_standby: bool) -> Result<()> {
    let lab = Lab::with_hosts()?;
    let mut fixture = Fixture::start(&lab, "twice", |it| it.sync_mode("strict").timing("default")).await?;
    let first = fixture.first_primary.clone();
    let (second, lagging) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    let cluster = &mut fixture.cluster;
    cluster.cut(&first, &lagging)?;
    cluster.node(&first).sql(BULK_LOAD).await?;
    lab.network()?.shape(
        &cluster.node(&lagging).host().endpoint()?,
        Shape::Rate { kbit: 2_000 },
    )?;
    cluster.node_mut(&first).power_off()?;
    let address = cluster.node(&second).pg_address()?;
    wait_for_value(address, "SELECT pg_is_in_recovery()", "f").await?;
    let abandoned = sql::value(address, "SELECT left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?;
    // A standby that connected before the promotion would fetch the history only at the fork.
    sql::query(
        address,
        "SELECT pg_terminate_backend(pid) FROM pg_stat_replication",
    )
    .await?;
    let history = cluster
        .node(&lagging)
        .data_dir()?
        .join(format!("pg_wal/{abandoned}.history"));
    wait_until(
        "the standby has fetched the history",
        RECOVERY_TIMEOUT,
        || async {
            ensure!(history.exists());
            Ok(())
        },
    )
    .await?;
    if prefer_the_standby {
        cluster
            .pgctl_ok(&["member", "tag", &first, "nofailover=true"])
            .await?;
    }
    cluster.node_mut(&second).power_off()?;
    cluster.heal()?;
    cluster.node_mut(&first).start().await?;

    let third = fixture.writable_after(Mono::now()).await?;
    ensure!(!prefer_the_standby || third == lagging, "{third} is the primary");
    let node = fixture.cluster.node(&third);
    let read =
        "SELECT pg_read_file('pg_wal/' || left(pg_walfile_name(pg_current_wal_lsn()), 8) || '.history')";
    let history = sql::value(node.pg_address()?, read).await?;
    let entry = format!("{}\t", u32::from_str_radix(&abandoned, 16)?);
    ensure!(!history.lines().any(|line| line.starts_with(&entry)), "{history}");
    assert_eq!(events(&fixture.cluster, "timelines-forgotten").await?.len(), 1);
    fixture.cluster.node_mut(&second).start().await?;
    if prefer_the_standby {
        fixture
            .cluster
            .pgctl_ok(&["member", "tag", &first, "nofailover=false"])
            .await?;
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_not_stranded_on_an_abandoned_timeline() -> Result<()> {
    fail_twice_while_a_standby_lags(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_promotion_does_not_name_an_abandoned_timeline_as_its_parent() -> Result<()> {
    fail_twice_while_a_standby_lags(true).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rolling_restart_raises_exhausted_wal_senders() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "senders", |it| it).await?;
    let (working, locked_out) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    let cluster = &mut fixture.cluster;
    let primary = cluster.node(&fixture.first_primary).pg_address()?;
    cluster.node_mut(&locked_out).power_off()?;
    wait_for_value(primary, "SELECT count(*) FROM pg_stat_replication", "1").await?;
    let conninfo = format!(
        "host={} port={} user=postgres replication=database",
        primary.ip(),
        primary.port()
    );
    let mut psql = tokio::process::Command::new(newest_postgres()?.join("psql"));
    psql.args(["-X", &conninfo])
        .stdin(Stdio::piped())
        .kill_on_drop(true);
    let _leaked = (0..15).map(|_| psql.spawn()).collect::<Result<Vec<_>, _>>()?;
    wait_for_value(primary, "SELECT count(*) FROM pg_stat_replication", "16").await?;
    cluster.node_mut(&locked_out).start().await?;
    wait_for_explanation(cluster, &locked_out, &["max_wal_senders"], RECOVERY_TIMEOUT).await?;

    let refused = cluster.pgctl(&["restart", &working, "--yes"]).await?;
    let message = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        !refused.status.success() && message.contains("last streaming standby"),
        "{message}"
    );
    cluster
        .pgctl_ok(&["config", "set", "postgres.max_wal_senders=32"])
        .await?;
    cluster.pgctl_ok(&["restart", "--pending", "--yes"]).await?;
    for node in cluster.data_nodes() {
        assert_eq!(
            sql::value(node.pg_address()?, "SHOW max_wal_senders").await?,
            "32"
        );
    }
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_cluster_starts_with_the_same_primary() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "stopped", |it| it).await?;
    let (primary, cluster) = (fixture.first_primary.clone(), &mut fixture.cluster);
    stop_cluster(cluster, &primary).await?;
    cluster.start().await?;
    resume_once_all_report(cluster).await?;
    assert_eq!(fixture.writable_after(Mono::now()).await?, primary);
    let history = fixture.cluster.pgctl_ok(&["history"]).await?;
    let mentions_a_failure = ["failover", "unexpectedly", "killed", "expired"]
        .iter()
        .any(|it| history.contains(it));
    ensure!(
        history.contains("with the whole cluster") && !mentions_a_failure,
        "{history}"
    );
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_primary_is_replaced_and_copied_again() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "reset", |it| it.timing("default")).await?;
    let (primary, cluster) = (fixture.first_primary.clone(), &mut fixture.cluster);
    cluster.node_mut(&primary).power_off()?;
    cluster.node_mut(&primary).power_on().await?;
    std::fs::remove_file(cluster.node(&primary).data_dir()?.join("postmaster.pid"))?;
    run_on_data(cluster, &primary, "pg_resetwal", "--force")?;
    cluster.node_mut(&primary).start().await?;
    ensure!(fixture.writable_after(Mono::now()).await? != primary);
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_directory_serves_only_once_it_is_accepted() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "accepted")
        .timing("default")
        .data_nodes(2)
        .witnesses(1)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    cluster.node(&primary).sql("CHECKPOINT").await?;
    cluster.node_mut(standby).power_off()?;
    cluster.node_mut(&primary).power_off()?;
    cluster.node_mut(&primary).power_on().await?;
    let data_dir = cluster.node(&primary).data_dir()?.to_owned();
    std::fs::remove_file(data_dir.join("postmaster.pid"))?;
    run_on_data(&cluster, &primary, "pg_resetwal", "--force")?;
    cluster.node_mut(&primary).start().await?;
    let signal = data_dir.join("accept-reset.signal");
    let remedy = format!("touch {}", signal.display());
    wait_for_explanation(&cluster, &primary, &[&remedy], RECOVERY_TIMEOUT).await?;
    ensure!(cluster.wait_for_primary(Duration::from_secs(3)).await.is_err());

    std::fs::write(&signal, "")?;
    assert_eq!(cluster.wait_for_primary(RECOVERY_TIMEOUT).await?, primary);
    assert_eq!(sql::value(address, "SELECT sum(id) FROM goods").await?, "500500");
    ensure!(
        !signal.exists(),
        "the acceptance would apply to the next reset too"
    );
    Ok(())
}

/// Every machine loses power, so no failover precedes the return of the reset primary.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_is_noticed_after_a_manual_start() -> Result<()> {
    for keeps_running in [false, true] {
        let lab = Lab::new()?;
        let mut cluster = Cluster::builder(&lab, "started").timing("default").build()?;
        let (primary, address) = start_with_goods(&mut cluster).await?;
        cluster.node(&primary).sql("CHECKPOINT").await?;
        cluster
            .node(&primary)
            .sql("DELETE FROM goods WHERE id > 10")
            .await?;
        for name in cluster.names() {
            cluster.node_mut(&name).power_off()?;
        }
        cluster.node_mut(&primary).power_on().await?;
        let data_dir = cluster.node(&primary).data_dir()?.to_owned();
        std::fs::remove_file(data_dir.join("postmaster.pid"))?;
        run_on_data(&cluster, &primary, "pg_resetwal", "--force")?;
        let start = ["start", "-D", &data_dir.display().to_string(), "-l", "/dev/null"];
        cluster.node(&primary).host().output(
            lab.servers_run_as(),
            &newest_postgres()?.join("pg_ctl"),
            &start,
        )?;
        assert_eq!(sql::value(address, "SELECT count(*) FROM goods").await?, "1000");
        if !keeps_running {
            run_on_data(&cluster, &primary, "pg_ctl", "stop")?;
        }
        cluster.start().await?;
        crate::cli_helpers::wait_for_problem(&cluster, "outside-writes-are-kept", true).await?;
        cluster.pgctl_ok(&["reinit", &primary, "--yes"]).await?;
        ensure!(cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await? != primary);
        for server in cluster.pg_addresses() {
            wait_for_value(server, "SELECT count(*) FROM goods", "10").await?;
        }
    }
    Ok(())
}
