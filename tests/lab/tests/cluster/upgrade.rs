//! Rolling upgrades from each released commit. `make test-full AREA=released` builds the releases and runs these tests.

mod workload;

use crate::scene::{RECOVERY, Scene, check, written};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;
use workload::Workload;

/// The first release. It has neither cluster secrets nor feature levels.
const FIRST_RELEASE: &str = "0b0d566";

/// Whether the release has procedure records and block-level backups, which a [`Workload`] needs.
fn supports_workload(released: &Path) -> bool {
    !released.ends_with(FIRST_RELEASE) && !released.ends_with("869b924")
}

/// Returns the directory with a release's binaries: the subdirectory `commit` of `PGCTL_TEST_RELEASED`.
fn released(commit: &str) -> Option<PathBuf> {
    let dir = std::env::var_os("PGCTL_TEST_RELEASED").map(|dir| Path::new(&dir).join(commit));
    if dir.is_none() {
        lab::skip("PGCTL_TEST_RELEASED", "run `make test-full AREA=released`");
    }
    dir
}

/// Replaces a node's agent with the one in `programs`, or with the current build if that is `None`, as a package
/// upgrade would. A standby's server must keep running.
async fn replace_agent(scene: &mut Scene, name: &str, programs: Option<&Path>) -> Result<()> {
    let is_standby = scene.cluster.primary().await? != name;
    let node = scene.cluster.node_mut(name);
    let server = node.postmaster_pid();
    node.signal_agent(Signal::SIGTERM)?;
    wait_until("the agent has ended", RECOVERY, || async {
        ensure!(node.agent_pid().is_none(), "it runs");
        Ok(())
    })
    .await?;
    let node = scene.cluster.node_mut(name);
    node.programs = programs.map(Path::to_owned);
    node.start().await?;
    // Wait until a failover is possible again before continuing.
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let now = scene.cluster.node(name).postmaster_pid();
    ensure!(
        !is_standby || now == server,
        "the server of {name} was restarted: {server:?}, now {now:?}"
    );
    Ok(())
}

/// Powers off the primary, waits for a failover, and restarts the node.
async fn lose_the_primary(scene: &mut Scene) -> Result<()> {
    let primary = scene.cluster.wait_for_primary(RECOVERY).await?;
    let off = scene.cluster.node_mut(&primary).power_off()?;
    let next = scene.writable_after(off).await?;
    ensure!(next != primary, "{primary} has no power");
    scene.cluster.node_mut(&primary).start().await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    agree(&scene.cluster).await
}

/// Waits until all agents report the same state, whatever their version.
async fn agree(cluster: &Cluster) -> Result<()> {
    wait_until("all agents report the same state", RECOVERY, || async {
        let mut told = Vec::new();
        for node in cluster.nodes() {
            let mut status = status(cluster, node.name()).await?;
            keep_only_check_ids(&mut status)?;
            for epoch in status["history"].as_array_mut().context("no history")? {
                // Released agents do not report the steps.
                epoch["steps"].take();
            }
            told.push(["epoch", "timeline", "history", "sync"].map(|key| status[key].clone()));
        }
        let same = told.windows(2).all(|pair| pair[0] == pair[1]);
        ensure!(same, "{told:?}");
        Ok(())
    })
    .await
}

/// Reduces each grant's proof to its check IDs. The first release does not store the texts, so they differ between
/// versions.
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
    let words = ["status", "-o", "json", "--endpoint", &address];
    Ok(serde_json::from_str(&cluster.pgctl_ok(&words).await?)?)
}

/// Returns the feature level that the agent of `name` reports, waiting if the agent has just started.
async fn feature_level(cluster: &Cluster, name: &str) -> Result<Value> {
    let mut told = wait_until("the agent knows its cluster", RECOVERY, || status(cluster, name)).await?;
    Ok(told["feature_level"].take())
}

/// Runs the released `pgctl` and returns its output.
fn released_pgctl(released: &Path, cluster: &Cluster, args: &[&str]) -> Result<String> {
    let done = Command::new(released.join("pgctl"))
        .args(args)
        .env("PGCTL_ENDPOINT", cluster.endpoints())
        .envs(cluster.secret.iter().map(|file| ("PGCTL_SECRET_FILE", file)))
        .output()
        .context("cannot run the released pgctl")?;
    let said = String::from_utf8_lossy(&done.stderr);
    ensure!(done.status.success(), "pgctl {}: {said}", args.join(" "));
    Ok(String::from_utf8(done.stdout)?)
}

async fn old_cluster(lab: &Lab, name: &str, released: &Path) -> Result<Scene> {
    let mut builder = Cluster::builder(lab, name).timing("default").sync_mode("strict");
    if released.ends_with(FIRST_RELEASE) {
        builder = builder.without_secret("the first release does not support one");
    }
    let mut cluster = match supports_workload(released) {
        true => workload::build(lab, builder)?,
        false => builder.build()?,
    };
    for name in ["n1", "n2", "n3"] {
        cluster.node_mut(name).programs = Some(released.to_owned());
    }
    Scene::of(cluster).await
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

/// Upgrades one agent at a time under load, with a failover at each stage.
async fn rolling_upgrade(commit: &str, released_level: u64) -> Result<()> {
    let Some(released) = released(commit) else {
        return Ok(());
    };
    let lab = Lab::new()?;
    let mut scene = old_cluster(&lab, "upgrade", &released).await?;
    let (first, one, other) = (
        scene.first.clone(),
        scene.others[0].clone(),
        scene.others[1].clone(),
    );
    let workload = match supports_workload(&released) {
        true => Some(Workload::start(&scene.cluster, &released, &first).await?),
        false => None,
    };

    // Upgrade one standby's agent, downgrade it, and upgrade it again.
    for programs in [None, Some(released.as_path()), None] {
        replace_agent(&mut scene, &one, programs).await?;
    }
    let level = feature_level(&scene.cluster, &one).await?;
    ensure!(level["level"] == released_level, "{level}");
    let level_rises = level["newest"] != released_level;
    ensure!(level_rises || commit != FIRST_RELEASE, "{level}");
    ensure!(
        !level_rises || level["held_back_by"].to_string().contains(&first),
        "{level}"
    );
    if workload.is_some() {
        // Each version builds on a backup of the other.
        workload::back_up(&scene.cluster, &one).await?;
        workload::back_up(&scene.cluster, &first).await?;
    }

    lose_the_primary(&mut scene).await?;
    replace_agent(&mut scene, &other, None).await?;
    lose_the_primary(&mut scene).await?;
    // Upgrade the last agent, whatever its role is by now.
    replace_agent(&mut scene, &first, None).await?;
    wait_until("the feature level is the newest", RECOVERY, || async {
        let level = feature_level(&scene.cluster, &first).await?;
        ensure!(level["level"] == level["newest"], "{level}");
        Ok(())
    })
    .await?;

    // The primary has just been granted an epoch that identifies data directories, and may not be writable yet.
    wait_until("the released pgctl sees a primary", RECOVERY, || async {
        let said = released_pgctl(&released, &scene.cluster, &["status", "-o", "json"])?;
        let status: Value = serde_json::from_str(&said)?;
        ensure!(status["writable"] == true, "{status}");
        Ok(())
    })
    .await?;
    ensure!(
        released_pgctl(&released, &scene.cluster, &["list"])?.contains(&first),
        "no {first}"
    );
    released_pgctl(&released, &scene.cluster, &["switchover", "--yes"])?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    lose_the_primary(&mut scene).await?;

    if level_rises {
        an_old_agent_is_not_let_in(&mut scene, &released).await?;
    }
    let Some(workload) = workload else {
        return scene.end().await.map(drop);
    };
    workload.finish(&scene.cluster).await?;
    let primary = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    check(&scene.cluster, &primary, &written(scene.writer).await?).await?;
    workload.verify(&scene.cluster, &primary).await
}

/// Checks that an old agent cannot join. Its state is removed first, because it could not read the newer agent's files.
async fn an_old_agent_is_not_let_in(scene: &mut Scene, released: &Path) -> Result<()> {
    let primary = scene.cluster.wait_for_primary(RECOVERY).await?;
    let names = ["n1", "n2", "n3"];
    let name = names
        .into_iter()
        .find(|name| *name != primary)
        .context("a standby")?;
    let node = scene.cluster.node_mut(name);
    node.power_off()?;
    let state_dir = node.config.node.state_dir.clone();
    std::fs::rename(&state_dir, state_dir.with_extension("aside"))?;
    node.programs = Some(released.to_owned());
    node.start().await?;
    wait_until("the old agent logs why it is rejected", RECOVERY, || async {
        let log = node.log_tail(20);
        ensure!(log.contains("is too old for"), "{log}");
        Ok(())
    })
    .await?;
    let at: Mono = node.power_off()?;
    let node = scene.cluster.node_mut(name);
    node.programs = None;
    node.start().await?;
    scene.writable_after(at).await?;
    scene.cluster.wait_all_in_sync(RECOVERY).await?;
    Ok(())
}

/// Generates the fixtures in `agent/tests/released`, using only the released binaries. Writes to the directory
/// `PGCTL_TEST_FIXTURES`. This is not a test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "makes fixtures"]
async fn what_the_released_version_writes() -> Result<()> {
    let into = PathBuf::from(std::env::var("PGCTL_TEST_FIXTURES").context("PGCTL_TEST_FIXTURES")?);
    let commit = into
        .file_name()
        .context("the directory is named after the commit")?;
    let released = released(&commit.to_string_lossy()).context("no released binaries")?;
    let lab = Lab::new()?;
    let mut scene = old_cluster(&lab, "released", &released).await?;
    let run = |scene: &Scene, words: &str| {
        let words: Vec<&str> = words.split(' ').collect();
        released_pgctl(&released, &scene.cluster, &words)
    };
    let to = scene.others[0].clone();
    for words in [
        "pause --reason fixture",
        "resume",
        "config set max_lag_bytes=2000000 sync_remove_after_ms=1500",
        &format!("switchover --to {to} --yes"),
    ] {
        run(&scene, words)?;
    }
    if commit != FIRST_RELEASE {
        for words in [
            "access grant ann --role viewer --for 1h",
            "access revoke ann",
            "access passwords",
            "member tag n1 noloadbalance=true",
        ] {
            run(&scene, words)?;
        }
    }
    let primary = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    if supports_workload(&released) {
        Workload::start(&scene.cluster, &released, &primary).await?;
        run(&scene, "procedure pause rollout")?;
    }
    lose_the_primary(&mut scene).await?;
    let other = scene.cluster.wait_for_primary(RECOVERY).await?;
    let standby = scene
        .others
        .iter()
        .chain([&scene.first])
        .find(|name| **name != other);
    let standby = standby.context("a standby")?.clone();
    run(&scene, &format!("fence {standby} --reason fixture --yes"))?;
    run(&scene, &format!("unfence {standby}"))?;
    run(&scene, &format!("member maintenance {standby} on"))?;
    let status = run(&scene, "status -o json")?;
    std::fs::create_dir_all(into.join("state"))?;
    let status = status.replace(&lab.dir().display().to_string(), "/lab");
    std::fs::write(into.join("status.json"), status)?;
    let node = scene.cluster.node_mut(&other);
    node.power_off()?;
    let state_dir = node.config.node.state_dir.clone();
    for file in std::fs::read_dir(&state_dir)?.flatten() {
        // The output of PostgreSQL's programs contains paths, and no agent reads it.
        let name = file.file_name().display().to_string();
        let is_output = name.ends_with(".log") && !["raft.log", "audit.log"].contains(&name.as_str());
        if file.file_type()?.is_file() && !is_output {
            std::fs::copy(file.path(), into.join("state").join(file.file_name()))?;
        }
    }
    scene.cluster.node_mut(&other).start().await?;
    scene.cluster.wait_for_primary(RECOVERY).await?;
    drop(scene.writer.stop().await);
    // The agent writes a snapshot after 2,000 entries. Each value must differ, because an unchanged setting adds no
    // entry.
    let snapshot = state_dir.join("raft.snapshot");
    for bytes in 2_000_001.. {
        if snapshot.exists() {
            break;
        }
        let setting = format!("max_lag_bytes={bytes}");
        let change = || async { released_pgctl(&released, &scene.cluster, &["config", "set", &setting]) };
        wait_until("the rate limit allows another change", RECOVERY, change).await?;
    }
    std::fs::copy(&snapshot, into.join("raft.snapshot"))?;
    Ok(())
}
