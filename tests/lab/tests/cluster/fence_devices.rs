//! Tests STONITH (powering off a failed primary's machine): if it is required, a lost primary's machine must be off
//! before another node is promoted. The fence device is a script that implements the ClusterLabs fence agent protocol,
//! and the test controls its power state.
//!
//! Each promotion starts a new epoch, whose `proof` in `pgctl history` lists the checks that allowed it. `pgctl explain
//! --shut` lists the checks that block a promotion, with the detail in `found`. In check and error IDs, `holder` is the
//! primary and `by-hand` means manually.
//!
//! The file also tests two related features. `pgctl fence NODE` keeps a node's server stopped until `pgctl unfence`,
//! whereas `pgctl fence test` exercises the device. A watchdog device resets a machine that hangs.

use crate::cli_helpers::{epoch, expect_error_id, json, member, wait_for_explanation};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, wait_until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

/// A simulated power distribution unit. Agents request a power-off, and the test performs it.
///
/// Its state is a set of files in `dir`. The script creates `pressed-NODE` for a request. The test creates `off-NODE`
/// to confirm the power-off, and `broken` to make every call fail.
struct Pdu {
    dir: PathBuf,
}

impl Pdu {
    /// Creates the device in `dir`, including the fence agent script.
    fn new(dir: PathBuf) -> Result<Pdu> {
        fs::create_dir_all(&dir)?;
        let at = dir.display();
        let agent = format!(
            "#!/bin/sh
             while IFS='=' read -r name value; do
               case $name in action) action=$value;; plug) plug=$value;; esac
             done
             [ -e {at}/broken ] && {{ echo 'the device does not answer' >&2; exit 1; }}
             case $action in
               off) touch {at}/pressed-$plug; echo 'Success: Powered OFF'; exit 0;;
               status) [ -e {at}/off-$plug ] && {{ echo 'Status: OFF'; exit 2; }}; echo 'Status: ON'; exit 0;;
             esac
             exit 1
             "
        );
        let program = dir.join("fence_lab");
        fs::write(&program, agent)?;
        fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
        Ok(Pdu { dir })
    }

    /// Adds a fence device for every node to each node's configuration.
    fn configure_nodes(&self, cluster: &mut Cluster) -> Result<()> {
        let names: Vec<String> = cluster.names();
        let devices = names.iter().map(|name| {
            let options = toml::Table::from_iter([
                ("plug".to_owned(), toml::Value::from(name.as_str())),
                ("password".to_owned(), toml::Value::from("hunter2")),
            ]);
            let agent = self.dir.join("fence_lab").display().to_string();
            toml::Value::Table(toml::Table::from_iter([
                ("node".to_owned(), toml::Value::from(name.as_str())),
                ("agent".to_owned(), toml::Value::from(agent)),
                ("options".to_owned(), toml::Value::Table(options)),
            ]))
        });
        let devices = toml::Value::Array(devices.collect());
        for name in &names {
            let fencing = &mut cluster.node_mut(name).config.fencing;
            fencing.insert("devices".to_owned(), devices.clone());
        }
        Ok(())
    }

    fn file(&self, what: &str) -> PathBuf {
        self.dir.join(what)
    }

    async fn wait_for_power_off_request(&self, node: &str) -> Result<()> {
        let button = self.file(&format!("pressed-{node}"));
        wait_until("an agent requests the power-off", RECOVERY_TIMEOUT, || async {
            ensure!(button.exists(), "{} does not exist", button.display());
            Ok(())
        })
        .await
    }
}

/// Fails if any node reports itself as primary.
async fn ensure_no_primary(cluster: &Cluster) -> Result<()> {
    for node in cluster.data_nodes() {
        ensure!(
            !node.endpoint_is_ok("/primary").await,
            "{} is primary",
            node.name()
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn promotion_waits_for_confirmed_power_off() -> Result<()> {
    let lab = match Lab::with_hosts() {
        Ok(lab) => lab,
        Err(error) => {
            lab::skip("namespaces", format!("{error:#}"));
            return Ok(());
        }
    };
    let mut cluster = Cluster::builder(&lab, "stonith").timing("lan-fast").build()?;
    let dir = cluster.node("n1").host().dir().join("pdu");
    let pdu = Pdu::new(dir)?;
    pdu.configure_nodes(&mut cluster)?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let old_primary = fixture.first_primary.clone();
    let set = ["config", "set", "stonith=required", "stonith_pause_ms=300"];
    fixture.cluster.pgctl_ok(&set).await?;
    check_fence_test_command(&fixture, &pdu).await?;

    // While the device is broken, no node is promoted and `explain` reports why.
    let old_epoch = epoch(&fixture.cluster).await?;
    fs::write(pdu.file("broken"), "")?;
    fixture.cluster.isolate(&old_primary)?;
    wait_until("explain names the broken device", RECOVERY_TIMEOUT, || async {
        let checks = json(&fixture.cluster, &["explain", "--shut"]).await?;
        let checks = checks["cluster"].as_array().cloned().unwrap_or_default();
        let found = |id: &str| {
            let check = checks.iter().find(|check| check["id"] == id);
            check
                .and_then(|check| check["found"].as_str())
                .unwrap_or_default()
                .to_owned()
        };
        ensure!(found("old-holder-is-off").contains(&old_primary), "{checks:?}");
        let device = found("fence-device-works");
        ensure!(device.contains("does not answer"), "{checks:?}");
        // The detail contains the number of failed calls, as in "attempts: 3)".
        let attempts = device
            .split_once("attempts: ")
            .and_then(|(_, rest)| rest.split_once(')'))
            .and_then(|(count, _)| count.parse::<u32>().ok());
        ensure!(
            attempts.is_some_and(|attempts| attempts >= 3),
            "expected at least three attempts: {device}"
        );
        Ok(())
    })
    .await?;
    ensure!(
        epoch(&fixture.cluster).await? == old_epoch,
        "an epoch was granted"
    );
    ensure_no_primary(&fixture.cluster).await?;

    // Once the device works, the power-off is requested, but no node is promoted until the machine is off.
    fs::remove_file(pdu.file("broken"))?;
    pdu.wait_for_power_off_request(&old_primary).await?;
    ensure!(
        epoch(&fixture.cluster).await? == old_epoch,
        "an epoch was granted too early"
    );
    ensure_no_primary(&fixture.cluster).await?;
    let powered_off_at = fixture.cluster.node_mut(&old_primary).power_off()?;
    fs::write(pdu.file(&format!("off-{old_primary}")), "")?;
    fixture.writable_after(powered_off_at).await?;
    check_history_has_proof(&fixture, &old_primary, old_epoch).await?;

    // Bring the old primary back.
    fs::remove_file(pdu.file(&format!("off-{old_primary}")))?;
    fixture.cluster.heal()?;
    fixture.cluster.node_mut(&old_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    check_manual_fence(&fixture).await?;
    fixture.finish().await?;
    Ok(())
}

/// Checks that `pgctl fence test` only queries the device, hides its password, refuses to power off the primary, and
/// reports a broken device.
async fn check_fence_test_command(fixture: &Fixture, pdu: &Pdu) -> Result<()> {
    let target = &fixture.standbys[0];
    let test = json(&fixture.cluster, &["fence", "test", target]).await?;
    let results = test["results"].as_array().context("results")?;
    ensure!(
        results.len() == 2,
        "expected a result from each of the other agents: {test}"
    );
    ensure!(results.iter().all(|result| result["power"] == "on"), "{test}");
    ensure!(
        !test.to_string().contains("hunter2"),
        "the output contains a secret: {test}"
    );
    ensure!(
        !pdu.file(&format!("pressed-{target}")).exists(),
        "a status query requested a power-off"
    );
    let power_off_primary = ["fence", "test", fixture.first_primary.as_str(), "--off", "--yes"];
    expect_error_id(&fixture.cluster, &power_off_primary, "is-the-primary", &[]).await?;
    fs::write(pdu.file("broken"), "")?;
    let output = crate::cli_helpers::run_pgctl(&fixture.cluster, &["fence", "test", target]).await?;
    ensure!(
        output.code == 1 && output.stdout.contains("does not answer"),
        "{output:?}"
    );
    fs::remove_file(pdu.file("broken"))?;
    Ok(())
}

/// Checks that the history records the power-off of `old_primary`, both in `old_epoch` and in the newest epoch.
async fn check_history_has_proof(fixture: &Fixture, old_primary: &str, old_epoch: u64) -> Result<()> {
    let history = json(&fixture.cluster, &["history"]).await?;
    let history = history.as_array().context("a list of epochs")?;
    let ended = history.iter().find(|record| record["epoch"] == old_epoch);
    let proof = &ended.context("the epoch that ended")?["stonith"][0];
    // In the fence agent protocol, exit code 2 of a status query means that the machine is off.
    ensure!(proof["node"] == old_primary && proof["exit_code"] == 2, "{proof}");
    ensure!(proof["output"] == "Status: OFF", "{proof}");
    let output = fixture.cluster.pgctl_ok(&["history"]).await?;
    ensure!(output.contains("was turned off by"), "{output}");
    let granted = history.last().context("the newest epoch")?;
    ensure!(
        granted["proof"].to_string().contains("was powered off by"),
        "the new epoch's proof lacks the power-off: {granted}"
    );
    Ok(())
}

/// Fences and unfences a standby, then the primary.
async fn check_manual_fence(fixture: &Fixture) -> Result<()> {
    let cluster = &fixture.cluster;
    let primary = cluster.primary().await?;
    let standby = cluster
        .data_nodes()
        .map(lab::Node::name)
        .find(|name| *name != primary);
    let standby = standby.context("a standby")?;
    cluster
        .pgctl_ok(&["fence", standby, "--reason", "memory errors", "--yes"])
        .await?;
    wait_until("the fenced server is stopped", RECOVERY_TIMEOUT, || async {
        ensure!(
            cluster.node(standby).postmaster_pid().is_none(),
            "the server is still running"
        );
        let member_status = member(cluster, standby).await?.context("a member")?;
        ensure!(
            member_status["fenced"]["reason"] == "memory errors",
            "{member_status}"
        );
        Ok(())
    })
    .await?;
    wait_for_explanation(
        cluster,
        standby,
        &["not-fenced-by-hand", "memory errors"],
        RECOVERY_TIMEOUT,
    )
    .await?;
    expect_error_id(
        cluster,
        &["switchover", "--to", standby, "--yes"],
        "fenced-by-hand",
        &[],
    )
    .await?;
    cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    cluster.pgctl_ok(&["unfence", standby]).await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;

    // Fencing the primary is refused without `--yes-fence-primary`. With it, another node takes over.
    expect_error_id(cluster, &["fence", &primary, "--yes"], "is-the-primary", &[]).await?;
    cluster
        .pgctl_ok(&["fence", &primary, "--yes-fence-primary", "--yes"])
        .await?;
    wait_until("another node is primary", RECOVERY_TIMEOUT, || async {
        let next = cluster.primary().await?;
        ensure!(next != primary, "{primary} is still the primary");
        Ok(())
    })
    .await?;
    fixture.writable_after(Mono::now()).await?;
    ensure!(
        cluster.node(&primary).postmaster_pid().is_none(),
        "the fenced primary's server is still running"
    );
    cluster.pgctl_ok(&["unfence", &primary]).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_watchdog_blocks_startup_only_if_required() -> Result<()> {
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "dog").timing("lan-fast").build()?;
    let set_watchdog = |cluster: &mut Cluster, node: &str, mode: &str| {
        let fencing = &mut cluster.node_mut(node).config.fencing;
        fencing.insert("watchdog".to_owned(), toml::Value::from(mode));
        fencing.insert(
            "watchdog_device".to_owned(),
            toml::Value::from("/nowhere/watchdog"),
        );
    };
    set_watchdog(&mut cluster, "n1", "required");
    cluster.node_mut("n1").start().await?;
    wait_until("the agent refuses to start", RECOVERY_TIMEOUT, || async {
        let log = cluster.node("n1").log_tail(20);
        ensure!(
            log.contains("/nowhere/watchdog") && log.contains("cannot be used"),
            "{log}"
        );
        ensure!(
            cluster.node("n1").agent_pid().is_none(),
            "the agent is still running"
        );
        Ok(())
    })
    .await?;
    set_watchdog(&mut cluster, "n1", "automatic");
    cluster.start().await?;
    cluster.wait_in_sync(2, RECOVERY_TIMEOUT).await?;
    wait_until("the missing device is reported", RECOVERY_TIMEOUT, || async {
        let member_status = member(&cluster, "n1").await?.context("a member")?;
        ensure!(member_status["watchdog"]["state"] == "absent", "{member_status}");
        let status = cluster.pgctl_ok(&["status"]).await?;
        ensure!(status.contains("watchdog absent"), "{status}");
        Ok(())
    })
    .await
}
