//! Kills processes at random moments during archiving, backup and restore. The archive must have no gaps or partial
//! objects, and restores must return the original data.
//!
//! Clients write to `lab_writes` throughout. After each failure, a test copies those rows into the snapshot table
//! `kept` and waits for the WAL to be archived. A restore on a separate host must then contain the same snapshot.
//!
//! Each test runs a few rounds. `PGCTL_TEST_ROUNDS` and `PGCTL_TEST_FAILOVERS` raise the number, and `PGCTL_TEST_SEED`
//! changes the seed.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use anyhow::{Context, Result, bail, ensure};
use lab::{Cluster, Lab, Mono, sql, wait_until};
use nix::sys::signal::Signal;
use scripted_store::{Behavior, ScriptedStore};
use serde_json::Value;
use std::net::SocketAddr;
use std::process::Output;
use std::time::Duration;
use test_support::Rng;

/// Copies the writers' rows into a table that serves as a snapshot and is restored with everything else.
const TAKE_SNAPSHOT: &str = "BEGIN; DROP TABLE IF EXISTS kept; CREATE TABLE kept AS SELECT w::text AS line FROM public.lab_writes w; COMMIT";
const SNAPSHOT_DIGEST: &str =
    "SELECT count(*) || ' ' || coalesce(md5(string_agg(line, ',' ORDER BY line)), '') FROM kept";
/// Counts the snapshot's rows that are missing from the writers' table.
const LOST_ROWS: &str =
    "SELECT count(*) FROM (SELECT line FROM kept EXCEPT SELECT w::text FROM public.lab_writes w) lost";

fn env_number(variable: &str, default: u64) -> u64 {
    let value = std::env::var(variable).ok();
    value.and_then(|text| text.parse().ok()).unwrap_or(default)
}

fn config_path(cluster: &Cluster) -> String {
    cluster
        .node("n1")
        .host()
        .dir()
        .join("node.toml")
        .display()
        .to_string()
}

/// Checks that no repository has a damaged, partial or missing object.
async fn verify_repositories(cluster: &Cluster) -> Result<()> {
    let config = config_path(cluster);
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await?;
    Ok(())
}

/// Restores the newest backup with all WAL, and compares the result with `digest`.
async fn verify_restore(restore_host: &RestoreHost, repository: &str, digest: &str) -> Result<()> {
    restore_host.restore(&["--repository", repository])?;
    restore_host.start().await?;
    let comparison = lab::wait_for_rows("all archived WAL is replayed", RECOVERY_TIMEOUT, || async {
        let found = sql::value(restore_host.address, SNAPSHOT_DIGEST).await?;
        ensure!(found == digest, "{found} instead of {digest}");
        let lost = sql::value(restore_host.address, LOST_ROWS).await?;
        ensure!(lost == "0", "{lost} rows of the snapshot are lost");
        Ok(())
    })
    .await;
    comparison.with_context(|| restore_host.log_tail())?;
    restore_host.stop()
}

/// Takes a snapshot of the rows, and waits until these repositories have its WAL without gaps. Returns the snapshot's
/// digest.
async fn snapshot_and_archive(cluster: &Cluster, repositories: &[&str]) -> Result<String> {
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let address = cluster.node(&primary).pg_address()?;
    sql::query(address, TAKE_SNAPSHOT).await?;
    let digest = sql::value(address, SNAPSHOT_DIGEST).await?;
    let segment = sql::value(address, "SELECT pg_walfile_name(pg_switch_wal())").await?;
    let config = config_path(cluster);
    for repository in repositories {
        let args = [
            "wal",
            "holes",
            "-o",
            "json",
            "--repository",
            repository,
            "--config",
            &config,
        ];
        wait_until(
            &format!("{segment} is in {repository}"),
            RECOVERY_TIMEOUT,
            || async {
                // The command fails if there is a gap.
                let found: Value = serde_json::from_str(&cluster.pgctl_ok(&args).await?)?;
                let last = found["timelines"]
                    .as_array()
                    .and_then(|all| all.last()?["last"].as_str());
                ensure!(last.is_some_and(|last| last >= segment.as_str()), "{found}");
                Ok(())
            },
        )
        .await?;
    }
    Ok(digest)
}

/// The operation that is in progress during the kill.
#[derive(Debug, Clone, Copy)]
enum Job {
    /// Archiving WAL segments.
    Push,
    Backup,
    Expire,
    /// `pgctl backup verify`. Afterward, the round also kills one restore and verifies another.
    Restore,
}

/// The component that is killed.
#[derive(Debug, Clone, Copy)]
enum Victim {
    /// `pgctl-wal`, the server's `archive_command`.
    Helper,
    Agent,
    Server,
    /// The node's host, which loses power.
    Machine,
    /// The object store, which hangs or returns errors instead of being killed.
    Store,
    /// The `pgctl` command.
    Command,
}

/// One round of the test. The cluster has two repositories: `main` in a local directory, and `far` in `remote_store`.
struct Round<'a> {
    fixture: &'a mut Fixture,
    restore_host: &'a RestoreHost,
    remote_store: &'a ScriptedStore,
    rng: &'a mut Rng,
}

impl Round<'_> {
    /// Starts `job`, kills `victim` after a random pause, lets the cluster recover, and verifies the repositories.
    async fn run(&mut self, job: Job, victim: Victim) -> Result<()> {
        let primary = self.fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
        let names: Vec<String> = self
            .fixture
            .cluster
            .data_nodes()
            .map(|node| node.name().to_owned())
            .collect();
        // Target the primary at least half of the time.
        let node_name = match self.rng.below(2) {
            0 => primary.clone(),
            _ => names[usize::try_from(self.rng.below(names.len() as u64))?].clone(),
        };
        let pause = Duration::from_millis(self.rng.below(1_500));
        let config = config_path(&self.fixture.cluster);
        let command: Vec<&str> = match job {
            Job::Push => vec!["wal", "status"],
            Job::Backup => vec!["backup", "create"],
            Job::Expire => vec![
                "backup", "expire", "--last", "2", "--grace", "0s", "--config", &config,
            ],
            Job::Restore => vec!["backup", "verify", "--config", &config],
        };
        // Run the job for `pause`, then inject the failure.
        let started_at = Mono::now();
        {
            let cluster = &self.fixture.cluster;
            let command_future = async {
                match job {
                    Job::Push => switch_wal_repeatedly(cluster, &primary).await,
                    _ => cluster.pgctl(&command).await.map(Some),
                }
            };
            let mut command_future = std::pin::pin!(command_future);
            let result_within_pause = tokio::time::timeout(pause, &mut command_future).await;
            // Each kind of victim fails differently. The store starts to hang or to return errors.
            if let Victim::Store = victim {
                let hangs = self.rng.below(2) == 0;
                self.remote_store.script(move |_| {
                    if hangs {
                        Behavior::Hang
                    } else {
                        Behavior::Refuse(503)
                    }
                });
            }
            // The helper, the agent and the server are processes on the node, and get `SIGKILL`.
            if !matches!(victim, Victim::Machine | Victim::Store | Victim::Command) {
                kill_process_on_node(cluster, &node_name, victim).await?;
            }
            // Give a command that is still running some time to finish, unless it or the machine is the victim.
            // Leaving this block drops the command, which kills it.
            if result_within_pause.is_err() && !matches!(victim, Victim::Command | Victim::Machine) {
                // The command may fail or hang. Its effects are checked below.
                let _ = tokio::time::timeout(Duration::from_secs(5), &mut command_future).await;
            }
        }
        // Powering off needs the cluster mutably, so it waits until the command no longer borrows it.
        if let Victim::Machine = victim {
            self.fixture.cluster.node_mut(&node_name).power_off()?;
        }
        // Undo the failure, and check that archiving catches up and both repositories are intact.
        self.fixture.writable_after(started_at).await?;
        self.remote_store.reset_script();
        for name in names {
            if self.fixture.cluster.node(&name).agent_pid().is_none() {
                self.fixture.cluster.node_mut(&name).start().await?;
            }
        }
        let digest = snapshot_and_archive(&self.fixture.cluster, &["main", "far"]).await?;
        verify_repositories(&self.fixture.cluster).await?;
        // Kill one restore at a random moment, then verify a complete restore from either repository.
        if let Job::Restore = job {
            let could_start = self
                .restore_host
                .restore_killed_after(Duration::from_millis(self.rng.below(800)))?;
            ensure!(
                !could_start,
                "a killed restore left a data directory that could start without recovery"
            );
            let repository = if self.rng.below(2) == 0 { "main" } else { "far" };
            verify_restore(self.restore_host, repository, &digest).await?;
        }
        Ok(())
    }
}

/// Switches WAL a few times, so that segments get archived. Returns `None` in place of a command's output.
async fn switch_wal_repeatedly(cluster: &Cluster, primary: &str) -> Result<Option<Output>> {
    for _ in 0..6 {
        // Errors are ignored, because the primary may be the victim.
        let address = cluster.node(primary).pg_address()?;
        let _ = sql::query(address, "SELECT pg_switch_wal()").await;
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok(None)
}

/// Sends `SIGKILL` to the victim process on a node.
async fn kill_process_on_node(cluster: &Cluster, node_name: &str, victim: Victim) -> Result<()> {
    let node = cluster.node(node_name);
    match victim {
        Victim::Agent => node.signal_agent(Signal::SIGKILL).map(drop),
        Victim::Server => {
            // The server may be stopping or starting.
            let _ = node.signal_postmaster(Signal::SIGKILL);
            Ok(())
        }
        Victim::Helper => {
            let started = std::time::Instant::now();
            while started.elapsed() < Duration::from_secs(2) {
                let helper = node
                    .host()
                    .processes()
                    .into_iter()
                    .find(|it| it.name == "pgctl-wal" && it.alive());
                if let Some(helper) = helper {
                    // The helper runs only for milliseconds, so it may already have exited.
                    let _ = lab::processes::signal(helper.pid, Signal::SIGKILL);
                    return Ok(());
                }
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            Ok(())
        }
        Victim::Machine | Victim::Store | Victim::Command => bail!("this victim is not a process on a node"),
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn archive_stays_intact_under_random_kills() -> Result<()> {
    let lab = Lab::new()?;
    let remote_store = ScriptedStore::start(lab.client_address()).await?;
    let local_repository = create_repository_dir(&lab)?;
    let cluster = Cluster::builder(&lab, "brutal")
        .timing("lan-fast")
        .repository(&local_repository)
        .bucket("far", &remote_store.endpoint())
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    let seed = env_number("PGCTL_TEST_SEED", 1);
    let mut rng = Rng::new(seed);
    for round in 0..env_number("PGCTL_TEST_ROUNDS", 2) {
        let jobs = [Job::Push, Job::Backup, Job::Expire, Job::Restore];
        let victims = [
            Victim::Helper,
            Victim::Agent,
            Victim::Server,
            Victim::Machine,
            Victim::Store,
            Victim::Command,
        ];
        // Cycle through the jobs, and choose the victim at random.
        let job = jobs[usize::try_from(round)? % jobs.len()];
        let victim = victims[usize::try_from(rng.below(victims.len() as u64))?];
        let mut current_round = Round {
            fixture: &mut fixture,
            restore_host: &restore_host,
            remote_store: &remote_store,
            rng: &mut rng,
        };
        let result = current_round.run(job, victim).await;
        result.with_context(|| format!("seed {seed}, round {round}: {victim:?} killed during {job:?}"))?;
        eprintln!(
            "seed {seed}, round {round}: {victim:?} killed during {job:?}: the repositories are intact"
        );
    }
    fixture.finish().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_complete_after_each_failover() -> Result<()> {
    let lab = Lab::new()?;
    let local_repository = create_repository_dir(&lab)?;
    let cluster = Cluster::builder(&lab, "failovers")
        .timing("lan-fast")
        .repository(&local_repository)
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    let seed = env_number("PGCTL_TEST_SEED", 1);
    let mut rng = Rng::new(seed);
    for round in 1..=env_number("PGCTL_TEST_FAILOVERS", 1) {
        let result = async {
            let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
            let address = fixture.cluster.node(&primary).pg_address()?;
            // Leave one segment that is being archived and one that is still open.
            sql::query(address, "SELECT pg_switch_wal()").await?;
            tokio::time::sleep(Duration::from_millis(rng.below(400))).await;
            let powered_off_at = fixture.cluster.node_mut(&primary).power_off()?;
            let new_primary = fixture.writable_after(powered_off_at).await?;
            ensure!(
                new_primary != primary,
                "a node without power cannot be the primary"
            );
            fixture.cluster.node_mut(&primary).start().await?;
            if round % 8 == 0 {
                // Take a new backup to limit the WAL that a restore must replay.
                fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
                fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
            }
            let digest = snapshot_and_archive(&fixture.cluster, &["main"]).await?;
            verify_restore(&restore_host, "main", &digest).await
        };
        let result: Result<()> = result.await;
        result.with_context(|| format!("seed {seed}, failover {round}"))?;
        eprintln!("seed {seed}, failover {round}: the restore has every row");
    }
    fixture.finish().await?;
    Ok(())
}

/// Sends `signal` to the server's processes of type `backend_type`.
async fn signal_backends(server: SocketAddr, backend_type: &str, signal: &str) -> Result<()> {
    let pids = format!("SELECT pid FROM pg_stat_activity WHERE backend_type = '{backend_type}'");
    let statement = format!("COPY ({pids}) TO PROGRAM 'kill -{signal} $(cat)'");
    sql::query(server, &statement).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_primary_that_is_lost_during_a_wal_switch_leaves_no_gap() -> Result<()> {
    interrupt_a_wal_switch(false).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stream_that_breaks_during_a_wal_switch_leaves_no_gap() -> Result<()> {
    interrupt_a_wal_switch(true).await
}

/// The primary never archives the switched segment. It is lost at once, or after the standbys have reconnected.
async fn interrupt_a_wal_switch(standbys_reconnect: bool) -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let builder = Cluster::builder(&lab, "switch").repository(&repository);
    let mut cluster = builder.timing("wan").build()?;
    let (first, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    // The socket buffers of new connections cannot hold the unused rest of a segment.
    let segment_start = sql::value(address, "SELECT pg_current_wal_lsn()").await?;
    let caught_up = format!("SELECT count(*) FROM pg_stat_replication WHERE flush_lsn >= '{segment_start}'");
    wait_for_value(address, &caught_up, "2").await?;
    sql::query(
        address,
        "SELECT pg_terminate_backend(pid, 10000) FROM pg_stat_replication",
    )
    .await?;
    wait_for_value(address, &caught_up, "2").await?;
    sql::query(address, "INSERT INTO goods VALUES (1001)").await?;
    let standbys = Vec::from_iter(cluster.pg_addresses().into_iter().filter(|it| *it != address));

    // The standbys receive the switch record, but not the end of its segment.
    signal_backends(address, "archiver", "STOP").await?;
    for standby in &standbys {
        signal_backends(*standby, "walreceiver", "STOP").await?;
    }
    let switch = sql::value(address, "SELECT pg_switch_wal()").await?;
    let sent = format!("SELECT count(*) FROM pg_stat_replication WHERE sent_lsn >= '{switch}'");
    wait_for_value(address, &sent, "2").await?;
    signal_backends(address, "walsender", "STOP").await?;
    for standby in &standbys {
        signal_backends(*standby, "walreceiver", "CONT").await?;
    }
    for standby in &standbys {
        let skipped = "SELECT pg_last_wal_replay_lsn() > pg_last_wal_receive_lsn()";
        wait_for_value(*standby, skipped, "t").await?;
    }
    if standbys_reconnect {
        for standby in &standbys {
            signal_backends(*standby, "walreceiver", "TERM").await?;
        }
        signal_backends(address, "walsender", "TERM").await?;
        signal_backends(address, "walsender", "CONT").await?;
        sql::query(address, "CREATE TABLE in_the_next_segment ()").await?;
        // The standbys must archive the segment while the primary still runs.
        let segment = sql::value(address, &format!("SELECT pg_walfile_name('{switch}')")).await?;
        let archived =
            format!("SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name = '{segment}.done'");
        for standby in &standbys {
            wait_for_value(*standby, &archived, "1").await?;
        }
    }
    cluster.node_mut(&first).power_off()?;

    let second = cluster.wait_in_sync(1, RECOVERY_TIMEOUT).await?;
    sql::query(
        cluster.node(&second).pg_address()?,
        "INSERT INTO goods VALUES (1002)",
    )
    .await?;
    wait_until_archived(&cluster, &second).await?;
    let host = RestoreHost::new(&lab, &cluster, "target").await?;
    host.restore(&[])?;
    host.start().await?;
    wait_for_value(host.address, "SELECT count(*) FROM goods", "1002").await?;

    // The former primary's copy of the segment is no conflict.
    cluster.node_mut(&first).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let queued = "SELECT count(*) FROM pg_ls_archive_statusdir() WHERE name LIKE '%.ready'";
    wait_for_value(address, queued, "0").await?;
    let config = cluster.config_path("n1");
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await
        .map(drop)
}
