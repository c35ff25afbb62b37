//! Tests the other voters' measurement of the primary. The fault suite's scenario `gray` covers the network faults.

use crate::cli_helpers::{epoch, json};
use crate::disks::wait_for_new_primary;
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, wait_until};
use nix::sys::signal::Signal;

/// Waits until `pgctl status` has a problem that contains all `texts`.
async fn wait_for_problem(cluster: &Cluster, texts: &[&str]) -> Result<()> {
    wait_until("status reports the problem", RECOVERY_TIMEOUT, || async {
        let status = json(cluster, &["status"]).await?;
        let problems = status["safety"]["problems"].as_array().context("no problems")?;
        let matches =
            |problem: &serde_json::Value| texts.iter().all(|text| problem.to_string().contains(text));
        ensure!(problems.iter().any(matches), "{problems:?}");
        Ok(())
    })
    .await
}

/// A stopped postmaster accepts no login, while the agent's open sessions keep committing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_logins_is_replaced_only_when_allowed_and_only_once() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "service")
        .data_nodes(2)
        .witnesses(1)
        .timing("default")
        .build()?;
    let (first, _) = start_with_goods(&mut cluster).await?;
    cluster
        .pgctl_ok(&["config", "set", "service_failover=alert"])
        .await?;
    let epoch_before = epoch(&cluster).await?;
    cluster.node(&first).signal_postmaster(Signal::SIGSTOP)?;
    wait_for_problem(
        &cluster,
        &["cannot log in and commit", "service_failover", "from w1"],
    )
    .await?;
    ensure!(!cluster.pgctl(&["status", "--check"]).await?.status.success());
    // Each agent assesses the reports that it has. Until it knows, it must not claim that the cluster is available.
    let available = "pgctl_cluster_available{";
    let metrics = lab::wait_until(
        "w1 knows whether the cluster is available",
        RECOVERY_TIMEOUT,
        || async {
            let metrics = cluster.node("w1").http("/metrics").await?.body;
            ensure!(metrics.contains(available), "{metrics}");
            Ok(metrics)
        },
    )
    .await?;
    ensure!(
        metrics.contains("pgctl_primary_overdue_ratio{")
            && metrics
                .lines()
                .any(|line| line.starts_with(available) && line.ends_with(" 0")),
        "{metrics}"
    );
    assert_eq!(epoch(&cluster).await?, epoch_before);

    cluster
        .pgctl_ok(&["config", "set", "service_failover=on"])
        .await?;
    wait_for_new_primary(&cluster, &first).await?;
    let second = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_for_value(
        cluster.node(&second).pg_address()?,
        "SELECT count(*) FROM goods",
        "1000",
    )
    .await?;
    let history = cluster.pgctl_ok(&["history", "-o", "json"]).await?;
    ensure!(
        history.contains("other nodes could not commit on it"),
        "{history}"
    );

    let epoch_before = epoch(&cluster).await?;
    cluster.node(&second).signal_postmaster(Signal::SIGSTOP)?;
    wait_for_problem(&cluster, &["cannot log in and commit", "follow the role"]).await?;
    assert_eq!(epoch(&cluster).await?, epoch_before);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slow_logins_are_reported_and_cause_no_failover() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "slow").timing("default").build()?;
    let (primary, _) = start_with_goods(&mut cluster).await?;
    let epoch_before = epoch(&cluster).await?;
    let conf = cluster.node(&primary).data_dir()?.join("postgresql.conf");
    std::fs::write(
        &conf,
        std::fs::read_to_string(&conf)?
            + "
pre_auth_delay = 3
",
    )?;
    cluster.node(&primary).sql("SELECT pg_reload_conf()").await?;
    wait_for_problem(
        &cluster,
        &["primary-is-slow", "a local login took up to", "was overdue for"],
    )
    .await?;
    // Outlast a whole window.
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    assert_eq!(epoch(&cluster).await?, epoch_before);
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let next = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    ensure!(next != primary, "the primary has not moved");
    wait_for_value(
        cluster.node(&next).pg_address()?,
        "SELECT count(*) FROM goods",
        "1000",
    )
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_strict_primary_that_reaches_only_witnesses_is_replaced() -> Result<()> {
    let lab = Lab::with_hosts()?;
    let builder = Cluster::builder(&lab, "witnesses")
        .witnesses(2)
        .sync_mode("strict");
    let mut cluster = builder.timing("default").build()?;
    let (first, _) = start_with_goods(&mut cluster).await?;
    let standbys = Vec::from_iter(["n1", "n2", "n3"].into_iter().filter(|name| *name != first));
    standbys.iter().try_for_each(|name| cluster.cut(&first, name))?;
    wait_for_new_primary(&cluster, &first).await?;
    let second = cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node(&second).sql("INSERT INTO goods VALUES (0)").await?;
    for name in standbys {
        wait_for_value(
            cluster.node(name).pg_address()?,
            "SELECT count(*) FROM goods",
            "1001",
        )
        .await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_login_trigger_makes_no_probe_wait_for_a_standby() -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "trigger").postgres(lab::binaries::newest_postgres()?);
    let mut cluster = builder.data_nodes(2).witnesses(1).sync_mode("strict").build()?;
    let (primary, server) = start_with_goods(&mut cluster).await?;
    let create = "CREATE TABLE logins (who name); \
        CREATE FUNCTION on_login() RETURNS event_trigger LANGUAGE plpgsql SECURITY DEFINER AS $$ BEGIN \
        IF current_setting('application_name') = 'pgctl-observer' AND NOT pg_is_in_recovery() THEN \
        INSERT INTO public.logins VALUES (session_user); END IF; END $$; \
        CREATE EVENT TRIGGER audit ON login EXECUTE FUNCTION on_login()";
    cluster.node(&primary).sql(create).await?;
    cluster
        .node_mut(if primary == "n1" { "n2" } else { "n1" })
        .power_off()?;
    let before = lab::sql::value(server, "SELECT count(*) FROM logins").await?;
    let terminate = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity \
        WHERE application_name = 'pgctl-observer'";
    cluster.node(&primary).sql(terminate).await?;
    // A commit that waits for a standby stays invisible.
    wait_for_value(server, &format!("SELECT count(*) > {before} FROM logins"), "t").await
}

/// New backends may allocate `spare_kb` beyond the postmaster's memory. Open sessions are not affected.
async fn exhaust_memory(spare_kb: u64) -> Result<()> {
    let lab = Lab::new()?;
    let builder = Cluster::builder(&lab, "memory").postgres(lab::binaries::newest_postgres()?);
    let mut cluster = builder.timing("default").build()?;
    let (first, address) = start_with_goods(&mut cluster).await?;
    let pid = cluster.node(&first).postmaster_pid().context("no server")?;
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let number = |name| -> Option<u32> { status.split_once(name)?.1.split_whitespace().next()?.parse().ok() };
    let [Some(used_kb), Some(uid), Some(gid)] = ["VmData:", "Uid:", "Gid:"].map(number) else {
        anyhow::bail!("unexpected process status: {status}");
    };
    let limit = format!("--data={}:", (u64::from(used_kb) + spare_kb) << 10);
    let mut prlimit = tokio::process::Command::new("prlimit");
    let output = prlimit
        .uid(uid)
        .gid(gid)
        .args([format!("--pid={pid}"), limit])
        .output()
        .await?;
    ensure!(output.status.success(), "{output:?}");
    let insert = "INSERT INTO goods VALUES (0)";
    ensure!(
        lab::sql::query(address, insert).await.is_err(),
        "the limit has no effect"
    );
    wait_for_new_primary(&cluster, &first).await?;
    cluster
        .node(&cluster.wait_for_primary(RECOVERY_TIMEOUT).await?)
        .sql(insert)
        .await?;
    wait_for_value(address, "SELECT count(*) FROM goods", "1001").await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_memory_for_a_handshake_is_replaced() -> Result<()> {
    exhaust_memory(0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_without_memory_for_a_session_is_replaced() -> Result<()> {
    exhaust_memory(400).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_may_not_open_its_files_is_replaced() -> Result<()> {
    use std::os::unix::fs::PermissionsExt;
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "modes").timing("default").build()?;
    let (first, address) = start_with_goods(&mut cluster).await?;
    let map = cluster.node(&first).data_dir()?.join("global/pg_filenode.map");
    std::fs::set_permissions(&map, std::fs::Permissions::from_mode(0o000))?;
    let insert = "INSERT INTO goods VALUES (0)";
    ensure!(
        lab::sql::query(address, insert).await.is_err(),
        "logins still work"
    );
    wait_for_new_primary(&cluster, &first).await?;
    let second = cluster.node(&cluster.wait_for_primary(RECOVERY_TIMEOUT).await?);
    second.sql(insert).await?;
    wait_for_value(second.pg_address()?, "SELECT count(*) FROM goods", "1001").await
}
