//! Tests rolling upgrades of the agents from each earlier release to the current build. A release is identified by its
//! commit, and "released" means built from that commit. `make test-full AREA=released` builds the releases and runs
//! these tests.
//!
//! A `Fixture` is a running cluster with clients that insert rows continuously. Where the release supports it, a
//! `Workload` adds activity that must survive the upgrade, such as backups.
//!
//! The cluster's feature level is the protocol version that all its agents understand. It rises after the last agent is
//! upgraded, and older agents are rejected from then on. An epoch is a numbered period in which one node is primary.

mod exposed_slots;
mod logical_slots;
mod login_block;
mod mixed_raft;
mod workload;
mod wrong_chain;

use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, stop_writer};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use workload::Workload;

/// The first release. It has neither cluster secrets nor feature levels (protocol versions).
const FIRST_RELEASE: &str = "0b0d566";

/// Whether the release has procedure records and block-level backups, which a [`Workload`] needs.
fn supports_workload(released_dir: &Path) -> bool {
    !released_dir.ends_with(FIRST_RELEASE) && !released_dir.ends_with("869b924")
}

/// Returns the directory with a release's binaries: the subdirectory `commit` of `PGCTL_TEST_RELEASED`.
fn released_bin_dir(commit: &str) -> Option<PathBuf> {
    let dir = std::env::var_os("PGCTL_TEST_RELEASED").map(|dir| Path::new(&dir).join(commit));
    if dir.is_none() {
        lab::skip("PGCTL_TEST_RELEASED", "run `make test-full AREA=released`");
    }
    dir
}

/// Replaces a node's agent with the one in `bin_dir`, or with the current build if that is `None`, as a package
/// upgrade would. A standby's server must keep running.
async fn replace_agent(fixture: &mut Fixture, name: &str, bin_dir: Option<&Path>) -> Result<()> {
    let is_standby = fixture.cluster.primary().await? != name;
    let node = fixture.cluster.node_mut(name);
    let pid_before = node.postmaster_pid();
    node.signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has exited", RECOVERY_TIMEOUT, || async {
        ensure!(node.agent_pid().is_none(), "the agent is still running");
        Ok(())
    })
    .await?;
    let node = fixture.cluster.node_mut(name);
    node.pgctl_bin_dir = bin_dir.map(Path::to_owned);
    node.start().await?;
    // Wait until a failover is possible again before continuing.
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let pid_after = fixture.cluster.node(name).postmaster_pid();
    ensure!(
        !is_standby || pid_after == pid_before,
        "the server of {name} was restarted: {pid_before:?}, now {pid_after:?}"
    );
    Ok(())
}

/// Powers off the primary, waits for a failover, and restarts the node.
async fn force_failover(fixture: &mut Fixture) -> Result<()> {
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
    let new_primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        new_primary != primary,
        "{primary} is powered off, but is reported as primary"
    );
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until_agents_agree(&fixture.cluster).await
}

/// Waits until all agents report the same state, whatever their version.
async fn wait_until_agents_agree(cluster: &Cluster) -> Result<()> {
    wait_until("all agents report the same state", RECOVERY_TIMEOUT, || async {
        let mut statuses = Vec::new();
        for node in cluster.nodes() {
            let mut status = status(cluster, node.name()).await?;
            keep_only_check_ids(&mut status)?;
            for epoch in status["history"].as_array_mut().context("no history")? {
                // Ignore each epoch's `steps` field, which the agents of earlier releases do not report.
                epoch["steps"].take();
            }
            statuses.push(["epoch", "timeline", "history", "sync"].map(|key| status[key].clone()));
        }
        let same = statuses.windows(2).all(|pair| pair[0] == pair[1]);
        ensure!(same, "{statuses:?}");
        Ok(())
    })
    .await
}

/// Reduces each epoch's `proof`, the checks that allowed its promotion, to the check IDs. The first release does not
/// store the texts, so they differ between versions.
fn keep_only_check_ids(status: &mut Value) -> Result<()> {
    for epoch in status["history"].as_array_mut().context("no history")? {
        for check in epoch["proof"].as_array_mut().context("no proof")? {
            let (id, _) = check
                .as_str()
                .and_then(|line| line.split_once(':'))
                .context("no id")?;
            *check = id.into();
        }
    }
    Ok(())
}

/// Returns the cluster status as reported by the agent of `name`.
async fn status(cluster: &Cluster, name: &str) -> Result<Value> {
    let address = cluster.node(name).peer_address().to_string();
    let args = ["status", "-o", "json", "--endpoint", &address];
    Ok(serde_json::from_str(&cluster.pgctl_ok(&args).await?)?)
}

/// Returns the feature level that the agent of `name` reports, waiting if the agent has just started.
async fn feature_level(cluster: &Cluster, name: &str) -> Result<Value> {
    let mut reply = wait_until("the agent knows its cluster", RECOVERY_TIMEOUT, || {
        status(cluster, name)
    })
    .await?;
    Ok(reply["feature_level"].take())
}

/// Runs the released `pgctl` and returns its output.
fn released_pgctl(released_dir: &Path, cluster: &Cluster, args: &[&str]) -> Result<String> {
    let result = Command::new(released_dir.join("pgctl"))
        .args(args)
        .env("PGCTL_ENDPOINT", cluster.endpoints())
        .envs(cluster.secret.iter().map(|file| ("PGCTL_SECRET_FILE", file)))
        .output()
        .context("cannot run the released pgctl")?;
    let stderr = String::from_utf8_lossy(&result.stderr);
    ensure!(result.status.success(), "pgctl {}: {stderr}", args.join(" "));
    Ok(String::from_utf8(result.stdout)?)
}

/// Starts a cluster whose agents all run the released binaries, with clients that write continuously.
async fn start_released_cluster(lab: &Lab, name: &str, released_dir: &Path) -> Result<Fixture> {
    let mut builder = Cluster::builder(lab, name).timing("default").sync_mode("strict");
    if released_dir.ends_with(FIRST_RELEASE) {
        builder = builder.without_secret("the first release does not support one");
    }
    let mut cluster = match supports_workload(released_dir) {
        true => workload::build(lab, builder)?,
        false => builder.build()?,
    };
    for name in ["n1", "n2", "n3"] {
        cluster.node_mut(name).pgctl_bin_dir = Some(released_dir.to_owned());
    }
    Fixture::from_cluster(cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_from_0b0d566() -> Result<()> {
    rolling_upgrade(FIRST_RELEASE, 0).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_from_869b924() -> Result<()> {
    rolling_upgrade("869b924", 2).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_from_48344fd7() -> Result<()> {
    rolling_upgrade("48344fd7", 3).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_from_c126b319() -> Result<()> {
    rolling_upgrade("c126b319", 4).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rolling_upgrade_from_a3a83a81() -> Result<()> {
    rolling_upgrade("a3a83a81", 5).await
}

/// Upgrades one agent at a time under load, with a failover at each stage. `released_level` is the feature level of the
/// release `commit`.
async fn rolling_upgrade(commit: &str, released_level: u64) -> Result<()> {
    let Some(released_dir) = released_bin_dir(commit) else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut fixture = start_released_cluster(&lab, "upgrade", &released_dir).await?;
    let (first_primary, first_standby, second_standby) = (
        fixture.first_primary.clone(),
        fixture.standbys[0].clone(),
        fixture.standbys[1].clone(),
    );
    let workload = match supports_workload(&released_dir) {
        true => Some(Workload::start(&fixture.cluster, &released_dir, &first_primary).await?),
        false => None,
    };

    // Upgrade one standby's agent, downgrade it, and upgrade it again. `None` stands for the current build. The cluster
    // stays at the released feature level.
    for bin_dir in [None, Some(released_dir.as_path()), None] {
        replace_agent(&mut fixture, &first_standby, bin_dir).await?;
    }
    let level = feature_level(&fixture.cluster, &first_standby).await?;
    ensure!(level["level"] == released_level, "{level}");
    // `newest` is the highest level that this agent supports. `held_back_by` lists the members that keep the cluster
    // below it.
    let level_rises = level["newest"] != released_level;
    // An upgrade from the first release must raise the level. If it rises, the old primary still holds it back.
    ensure!(level_rises || commit != FIRST_RELEASE, "{level}");
    ensure!(
        !level_rises || level["held_back_by"].to_string().contains(&first_primary),
        "{level}"
    );
    if workload.is_some() {
        // Each version builds on a backup of the other.
        workload::back_up(&fixture.cluster, &first_standby).await?;
        workload::back_up(&fixture.cluster, &first_primary).await?;
    }

    // Fail over with one upgraded agent, and again with two.
    force_failover(&mut fixture).await?;
    replace_agent(&mut fixture, &second_standby, None).await?;
    force_failover(&mut fixture).await?;
    // Upgrade the last agent, whatever its role is by now.
    replace_agent(&mut fixture, &first_primary, None).await?;
    wait_until("the feature level is the newest", RECOVERY_TIMEOUT, || async {
        let level = feature_level(&fixture.cluster, &first_primary).await?;
        ensure!(level["level"] == level["newest"], "{level}");
        Ok(())
    })
    .await?;

    // At the new feature level, the primary has just started a new epoch that records data directory identities. It may
    // not be writable yet.
    wait_until("the released pgctl sees a primary", RECOVERY_TIMEOUT, || async {
        let output = released_pgctl(&released_dir, &fixture.cluster, &["status", "-o", "json"])?;
        let status: Value = serde_json::from_str(&output)?;
        ensure!(status["writable"] == true, "{status}");
        Ok(())
    })
    .await?;
    ensure!(
        released_pgctl(&released_dir, &fixture.cluster, &["list"])?.contains(&first_primary),
        "no {first_primary}"
    );
    // The released `pgctl` can still switch over, and the fully upgraded cluster still fails over.
    released_pgctl(&released_dir, &fixture.cluster, &["switchover", "--yes"])?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    force_failover(&mut fixture).await?;

    if level_rises {
        check_old_agent_is_rejected(&mut fixture, &released_dir).await?;
    }
    // Finally, check the clients' writes, and the workload if there is one.
    let Some(workload) = workload else {
        return fixture.finish().await.map(drop);
    };
    workload.finish(&fixture.cluster).await?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    check_history(&fixture.cluster, &primary, &stop_writer(fixture.writer).await?).await?;
    workload.verify(&fixture.cluster, &primary).await
}

/// Checks that an old agent cannot join. Its state is removed first, because it could not read the newer agent's files.
async fn check_old_agent_is_rejected(fixture: &mut Fixture, released_dir: &Path) -> Result<()> {
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let names = ["n1", "n2", "n3"];
    let name = names
        .into_iter()
        .find(|name| *name != primary)
        .context("a standby")?;
    let node = fixture.cluster.node_mut(name);
    node.power_off()?;
    let state_dir = node.config.node.state_dir.clone();
    std::fs::rename(&state_dir, state_dir.with_extension("aside"))?;
    node.pgctl_bin_dir = Some(released_dir.to_owned());
    node.start().await?;
    wait_until(
        "the old agent logs why it is rejected",
        RECOVERY_TIMEOUT,
        || async {
            let log = node.log_tail(20);
            ensure!(log.contains("is too old for"), "{log}");
            Ok(())
        },
    )
    .await?;
    // With the current agent, the node rejoins.
    let at: Mono = node.power_off()?;
    let node = fixture.cluster.node_mut(name);
    node.pgctl_bin_dir = None;
    node.start().await?;
    fixture.writable_after(at).await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    Ok(())
}

/// Generates the fixtures in `agent/tests/released`, using only the released binaries. Writes to the directory
/// `PGCTL_TEST_FIXTURES`. This is not a test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "makes fixtures"]
async fn generate_released_fixtures() -> Result<()> {
    let output_dir = PathBuf::from(std::env::var("PGCTL_TEST_FIXTURES").context("PGCTL_TEST_FIXTURES")?);
    let commit = output_dir
        .file_name()
        .context("the directory is named after the commit")?;
    let released_dir = released_bin_dir(&commit.to_string_lossy()).context("no released binaries")?;
    let lab = Lab::new()?;
    let mut fixture = start_released_cluster(&lab, "released", &released_dir).await?;
    let run = |fixture: &Fixture, args: &str| {
        let args: Vec<&str> = args.split(' ').collect();
        released_pgctl(&released_dir, &fixture.cluster, &args)
    };
    // Run a variety of commands, so that the saved state contains many kinds of records.
    let to = fixture.standbys[0].clone();
    for args in [
        "pause --reason fixture",
        "resume",
        "config set max_lag_bytes=2000000 sync_remove_after_ms=1500",
        &format!("switchover --to {to} --yes"),
    ] {
        run(&fixture, args)?;
    }
    if commit != FIRST_RELEASE {
        for args in [
            "access grant ann --role viewer --for 1h",
            "access revoke ann",
            "access passwords",
            "member tag n1 noloadbalance=true",
        ] {
            run(&fixture, args)?;
        }
    }
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    if supports_workload(&released_dir) {
        Workload::start(&fixture.cluster, &released_dir, &primary).await?;
        run(&fixture, "procedure pause rollout")?;
    }
    force_failover(&mut fixture).await?;
    // Add records of fencing and maintenance for a node that is a standby after the failover.
    let new_primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let standby = fixture
        .standbys
        .iter()
        .chain([&fixture.first_primary])
        .find(|name| **name != new_primary);
    let standby = standby.context("a standby")?.clone();
    run(&fixture, &format!("fence {standby} --reason fixture --yes"))?;
    run(&fixture, &format!("unfence {standby}"))?;
    run(&fixture, &format!("member maintenance {standby} on"))?;
    // Save the status and the primary's state directory.
    let status = run(&fixture, "status -o json")?;
    std::fs::create_dir_all(output_dir.join("state"))?;
    let status = status.replace(&lab.dir().display().to_string(), "/lab");
    std::fs::write(output_dir.join("status.json"), status)?;
    let node = fixture.cluster.node_mut(&new_primary);
    node.power_off()?;
    let state_dir = node.config.node.state_dir.clone();
    for file in std::fs::read_dir(&state_dir)?.flatten() {
        // The output of PostgreSQL's programs contains paths, and no agent reads it.
        let name = file.file_name().display().to_string();
        let is_output = name.ends_with(".log") && !["raft.log", "audit.log"].contains(&name.as_str());
        // The file "reserve" only occupies disk space.
        if file.file_type()?.is_file() && !is_output && name != "reserve" {
            std::fs::copy(file.path(), output_dir.join("state").join(file.file_name()))?;
        }
    }
    fixture.cluster.node_mut(&new_primary).start().await?;
    fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    drop(fixture.writer.stop().await);
    // The agent writes a snapshot after 2,000 entries. Each value must differ, because an unchanged setting adds no
    // entry.
    // Change a setting repeatedly until the snapshot exists, and save it too.
    let snapshot = state_dir.join("raft.snapshot");
    for bytes in 2_000_001.. {
        if snapshot.exists() {
            break;
        }
        let setting = format!("max_lag_bytes={bytes}");
        let change =
            || async { released_pgctl(&released_dir, &fixture.cluster, &["config", "set", &setting]) };
        wait_until("the rate limit allows another change", RECOVERY_TIMEOUT, change).await?;
    }
    std::fs::copy(&snapshot, output_dir.join("raft.snapshot"))?;
    Ok(())
}
