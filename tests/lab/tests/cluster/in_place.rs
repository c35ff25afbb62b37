//! Tests in-place point-in-time recovery of a whole cluster: inspecting, stepping, aborting and committing, including
//! agent crashes.
//!
//! An in-place restore stops all servers and recovers one node to a target. In the phase `inspecting`, that node is
//! read-only. The operator can then step to another target, abort to get the original data back, or commit to make the
//! restored node the primary.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::events;
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;

/// Three synchronized nodes with a backup of the table `goods` at 1000 rows. The table then grew to 2000 and 2500 rows,
/// and was finally dropped.
pub(crate) struct RestoreFixture {
    pub(crate) cluster: Cluster,
    primary: String,
    /// The LSNs at which the table has 2000 and 2500 rows.
    lsn_at_2000_rows: String,
    lsn_at_2500_rows: String,
    /// The transaction that brings the table to 2000 rows.
    pub(crate) xid: String,
    /// A time at which the table has 2500 rows.
    pub(crate) time_at_2500_rows: String,
}

/// A restore point at which the table has 2000 rows.
pub(crate) const RESTORE_POINT: &str = "before the sale";
/// A digest of the table `goods`: its row count and the sum of its IDs. The `DIGEST_` constants are its expected
/// results.
const DIGEST_SQL: &str = "SELECT count(*) || ' ' || coalesce(sum(id), 0) FROM goods";
pub(crate) const DIGEST_1000_ROWS: &str = "1000 500500";
pub(crate) const DIGEST_2000_ROWS: &str = "2000 2001000";
pub(crate) const DIGEST_2500_ROWS: &str = "2500 3126250";

impl RestoreFixture {
    pub(crate) async fn start(lab: &Lab, name: &str, repository: &Path) -> Result<RestoreFixture> {
        RestoreFixture::from_cluster(Cluster::builder(lab, name).repository(repository).build()?).await
    }

    /// Like `start`, but with the `default` timing profile, for tests that kill agents or fail over.
    async fn start_for_failovers(lab: &Lab, name: &str, repository: &Path) -> Result<RestoreFixture> {
        let builder = Cluster::builder(lab, name).timing("default");
        RestoreFixture::from_cluster(builder.repository(repository).build()?).await
    }

    async fn from_cluster(mut cluster: Cluster) -> Result<RestoreFixture> {
        let (primary, address) = start_with_goods(&mut cluster).await?;
        cluster.pgctl_ok(&["backup", "create"]).await?;
        let add =
            |from: u32, to: u32| format!("INSERT INTO goods SELECT g FROM generate_series({from}, {to}) g");
        let current_lsn = "SELECT pg_current_wal_lsn()";
        let insert_returning_xid = format!("WITH added AS ({}) SELECT pg_current_xact_id()", add(1001, 2000));
        let xid = sql::value(address, &insert_returning_xid).await?;
        let lsn_at_2000_rows = sql::value(address, current_lsn).await?;
        sql::query(
            address,
            &format!("SELECT pg_create_restore_point('{RESTORE_POINT}')"),
        )
        .await?;
        sql::query(address, &add(2001, 2500)).await?;
        let lsn_at_2500_rows = sql::value(address, current_lsn).await?;
        // Time targets have millisecond resolution, so keep commits away from this one.
        sql::query(address, "SELECT pg_sleep(0.05)").await?;
        let time_at_2500_rows = sql::value(address, "SELECT now()::timestamptz(3)").await?;
        sql::query(address, "SELECT pg_sleep(0.05)").await?;
        wait_until_archived(&cluster, &primary).await?;
        // With a time target, recovery stops inside the next transaction, after it has taken its locks. That
        // transaction must therefore not lock this table.
        sql::query(address, "CREATE TABLE later AS SELECT 1 AS one").await?;
        sql::query(address, "DROP TABLE goods").await?;
        Ok(RestoreFixture {
            cluster,
            primary,
            lsn_at_2000_rows,
            lsn_at_2500_rows,
            xid,
            time_at_2500_rows,
        })
    }

    /// Runs `pgctl restore` with `args`, and returns its JSON output. Depending on `args`, this starts, steps, commits
    /// or only reports on a restore.
    pub(crate) async fn restore(&self, args: &[&str]) -> Result<Value> {
        let all = [&["restore"], args, &["-o", "json"]].concat();
        let output = self.cluster.pgctl_ok(&all).await.with_context(|| self.logs())?;
        serde_json::from_str(&output).with_context(|| output)
    }

    pub(crate) fn logs(&self) -> String {
        let nodes = self.cluster.nodes().iter();
        let logs: Vec<String> = nodes
            .map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)))
            .collect();
        logs.join("\n")
    }

    /// Checks that the restored server is readable and has these rows, and that no server accepts writes.
    pub(crate) async fn expect_read_only_rows(&self, node: &str, digest: &str) -> Result<()> {
        let address = self.cluster.node(node).pg_address()?;
        let read = lab::wait_for_rows("the restored server shows its rows", RECOVERY_TIMEOUT, || async {
            let found = sql::value(address, DIGEST_SQL).await?;
            ensure!(found == digest, "{found} instead of {digest}");
            Ok(())
        })
        .await;
        read.with_context(|| self.logs())?;
        let refused = sql::query(address, "INSERT INTO goods VALUES (0)").await;
        ensure!(
            refused.is_err(),
            "the restored server accepts writes before the commit"
        );
        for other in self.cluster.data_nodes().filter(|other| other.name() != node) {
            let response = sql::value(other.pg_address()?, "SELECT 1").await;
            ensure!(
                response.is_err(),
                "the server of {} is running during the restore",
                other.name()
            );
        }
        Ok(())
    }

    /// Waits until `DIGEST_SQL` returns `content` on every data node.
    async fn wait_for_digest_on_all_nodes(&self, content: &str) -> Result<()> {
        for node in self.cluster.data_nodes() {
            lab::wait_for_rows("every node has the restored rows", RECOVERY_TIMEOUT, || async {
                let found = sql::value(node.pg_address()?, DIGEST_SQL).await?;
                ensure!(found == content, "{}: {found} instead of {content}", node.name());
                Ok(())
            })
            .await
            .with_context(|| self.logs())?;
        }
        Ok(())
    }

    /// Kills a node's agent and starts it again.
    async fn kill_and_restart_agent(&mut self, name: &str) -> Result<()> {
        self.cluster.node(name).signal_agent(Signal::SIGKILL)?;
        wait_until("the agent is gone", RECOVERY_TIMEOUT, || async {
            ensure!(
                self.cluster.node(name).agent_pid().is_none(),
                "the agent is still running"
            );
            Ok(())
        })
        .await?;
        self.cluster.node_mut(name).start().await
    }

    async fn raft_leader(&self) -> Result<String> {
        wait_until("there is a Raft leader", RECOVERY_TIMEOUT, || async {
            let status: Value =
                serde_json::from_str(&self.cluster.pgctl_ok(&["status", "-o", "json"]).await?)?;
            let leader = status["raft_leader"].as_str().filter(|name| !name.is_empty());
            leader.map(str::to_owned).with_context(|| status.to_string())
        })
        .await
    }

    async fn wait_for_inspecting(&self) -> Result<()> {
        wait_until("the restored server can be read", RECOVERY_TIMEOUT, || async {
            let status = self.restore(&["--status"]).await?;
            ensure!(status["phase"] == "inspecting", "{status}");
            Ok(())
        })
        .await
        .with_context(|| self.logs())
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_steps_both_ways_and_survives_agent_kills() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = RestoreFixture::start_for_failovers(&lab, "back", &repository).await?;
    let (lsn_at_2000_rows, lsn_at_2500_rows, node) = (
        fixture.lsn_at_2000_rows.clone(),
        fixture.lsn_at_2500_rows.clone(),
        fixture.primary.clone(),
    );
    // Neither a preview nor a rejected target starts a restore.
    // An empty `phase` means that no restore is in progress.
    let preview = fixture
        .restore(&["--in-place", "--preview", "--to-lsn", &lsn_at_2000_rows])
        .await?;
    ensure!(
        preview["phase"] == "" && preview["node"] == node.as_str(),
        "{preview}"
    );
    let beyond_archive = fixture
        .cluster
        .pgctl(&["restore", "--in-place", "--yes", "--to-lsn", "FF/0"])
        .await?;
    ensure!(
        beyond_archive.status.code() == Some(1),
        "a target beyond the archive must be rejected: {beyond_archive:?}"
    );
    ensure!(
        fixture.cluster.primary().await? == node,
        "the rejected restore must not stop the primary"
    );

    // Restore to 2000 rows, and step forward to 2500.
    let reached = fixture
        .restore(&["--in-place", "--yes", "--to-lsn", &lsn_at_2000_rows])
        .await?;
    ensure!(
        reached["phase"] == "inspecting" && reached["node"] == node.as_str(),
        "{reached}"
    );
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;
    fixture
        .restore(&["--step", "--to-lsn", &lsn_at_2500_rows])
        .await?;
    fixture.expect_read_only_rows(&node, DIGEST_2500_ROWS).await?;
    // Step back again, killing the agents of the restoring node and of the Raft leader during the restore.
    let leader = fixture.raft_leader().await?;
    let mut step = fixture
        .cluster
        .pgctl_command()?
        .args(["restore", "--step", "--to-lsn", &lsn_at_2000_rows])
        .spawn()?;
    wait_until("the step has started", RECOVERY_TIMEOUT, || async {
        let status = fixture.restore(&["--status"]).await?;
        // `round` counts the targets so far, and this is the third.
        ensure!(status["round"] == 3, "{status}");
        Ok(())
    })
    .await?;
    fixture.kill_and_restart_agent(&node).await?;
    if leader != node {
        fixture.kill_and_restart_agent(&leader).await?;
    }
    fixture.wait_for_inspecting().await?;
    // The command may have lost its connection to the agents, so ignore its exit status.
    step.wait()?;
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;
    // The restore also survives a restart of every agent.
    let names: Vec<String> = fixture.cluster.names();
    for name in &names {
        fixture.kill_and_restart_agent(name).await?;
    }
    fixture.wait_for_inspecting().await?;
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;

    // The commit makes the restored node the primary, which the JSON output calls `holder`.
    let committed = fixture.commit().await?;
    ensure!(committed["holder"] == node.as_str(), "{committed}");
    let primary = fixture
        .cluster
        .wait_all_in_sync(RECOVERY_TIMEOUT)
        .await
        .with_context(|| fixture.logs())?;
    ensure!(primary == node, "{primary} became the primary");
    fixture.wait_for_digest_on_all_nodes(DIGEST_2000_ROWS).await?;
    for kind in [
        "restore-begins",
        "restore-stopped",
        "restore-reached",
        "restore-committed",
        "restored-data-kept",
    ] {
        let messages = events(&fixture.cluster, kind).await?;
        ensure!(!messages.is_empty(), "no event {kind}");
    }
    // After the commit, the archive has no gap, the cluster takes a new backup on its own, and it can fail over.
    let address = fixture.cluster.node(&primary).pg_address()?;
    sql::query(address, "INSERT INTO goods VALUES (5)").await?;
    wait_until_archived(&fixture.cluster, &primary)
        .await
        .with_context(|| fixture.logs())?;
    wait_until("the requested backup is complete", RECOVERY_TIMEOUT, || async {
        let messages = events(&fixture.cluster, "backup-complete").await?;
        ensure!(!messages.is_empty(), "no backup has completed");
        Ok(())
    })
    .await
    .with_context(|| fixture.logs())?;
    let next = fixture.fail_over(&primary).await?;
    let address = fixture.cluster.node(&next).pg_address()?;
    let found = sql::value(address, DIGEST_SQL).await?;
    // The 2000 restored rows, and the row with ID 5.
    ensure!(found == "2001 2001005", "{found}");
    fixture.cluster.node_mut(&primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until_archived(&fixture.cluster, &next).await?;
    Ok(())
}

impl RestoreFixture {
    /// Aborts the restore, and checks that every node has the original data.
    pub(crate) async fn abort(&self) -> Result<()> {
        self.cluster
            .pgctl_ok(&["restore", "--abort", "--yes"])
            .await
            .with_context(|| self.logs())?;
        self.cluster
            .wait_all_in_sync(RECOVERY_TIMEOUT)
            .await
            .with_context(|| self.logs())?;
        // In the original data, the table `later` has its one row, and `goods` has been dropped.
        for node in self.cluster.data_nodes() {
            let found = sql::value(
                node.pg_address()?,
                "SELECT one || ' ' || (to_regclass('goods') IS NULL) FROM later",
            )
            .await?;
            ensure!(found == "1 true", "{}: {found}", node.name());
        }
        Ok(())
    }

    /// Powers off the primary and returns the new one.
    async fn fail_over(&mut self, primary: &str) -> Result<String> {
        self.cluster.node_mut(primary).power_off()?;
        wait_until("another node takes over", RECOVERY_TIMEOUT, || async {
            let now = self.cluster.primary().await?;
            ensure!(now != primary, "{now} is still the primary");
            Ok(now)
        })
        .await
        .with_context(|| self.logs())
    }

    async fn commit(&self) -> Result<Value> {
        self.restore(&["--commit", "--yes"]).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failover_works_after_restoring_to_older_timeline() -> Result<()> {
    // Write enough segments that the WAL after the restore stays below the LSN of the earlier failover.
    restore_to_before_failover("before", 4).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_to_just_before_primary_loss() -> Result<()> {
    // The lost primary did not archive its last segment.
    restore_to_before_failover("lastly", 0).await
}

/// Restores to a time before a failover. `segments` WAL segments are written between the target and the failover.
async fn restore_to_before_failover(name: &str, segments: u32) -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = RestoreFixture::start_for_failovers(&lab, name, &repository).await?;
    let (old_primary, time_at_2500_rows) = (fixture.primary.clone(), fixture.time_at_2500_rows.clone());
    let address = fixture.cluster.node(&old_primary).pg_address()?;
    for _ in 0..segments {
        let switch_wal = "SELECT pg_logical_emit_message(false, 'lab', 'more'), pg_switch_wal()";
        sql::query(address, switch_wal).await?;
    }
    let new_primary = fixture.fail_over(&old_primary).await?;
    let address = fixture.cluster.node(&new_primary).pg_address()?;
    // The failover's timeline is in the first eight hexadecimal digits of the current WAL file's name.
    let failover_timeline = sql::value(
        address,
        "SELECT ('x' || left(pg_walfile_name(pg_current_wal_lsn()), 8))::bit(32)::int",
    )
    .await?;
    fixture.cluster.node_mut(&old_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    wait_until_archived(&fixture.cluster, &new_primary).await?;

    let reached = fixture
        .restore(&["--in-place", "--yes", "--to-time", &time_at_2500_rows])
        .await?;
    ensure!(reached["node"] == new_primary.as_str(), "{reached}");
    fixture
        .expect_read_only_rows(&new_primary, DIGEST_2500_ROWS)
        .await?;
    fixture.commit().await?;
    fixture
        .cluster
        .wait_all_in_sync(RECOVERY_TIMEOUT)
        .await
        .with_context(|| fixture.logs())?;
    fixture.wait_for_digest_on_all_nodes(DIGEST_2500_ROWS).await?;
    // The restored timeline must branch off before the failover, so its history must not include the failover's
    // timeline.
    let newest = "(SELECT max(name) FROM pg_ls_waldir() WHERE name LIKE '%.history')";
    let history = sql::value(address, &format!("SELECT pg_read_file('pg_wal/' || {newest})")).await?;
    ensure!(
        !history
            .lines()
            .any(|line| line.starts_with(&format!("{failover_timeline}\t"))),
        "the timeline that began after the target is in the history: {history}"
    );

    // The restored cluster must survive another failover.
    let next = fixture.fail_over(&new_primary).await?;
    let address = fixture.cluster.node(&next).pg_address()?;
    sql::query(address, "INSERT INTO goods VALUES (5)").await?;
    let found = sql::value(address, DIGEST_SQL).await?;
    // The 2500 restored rows, and the row with ID 5.
    ensure!(found == "2501 3126255", "{found}");
    fixture.cluster.node_mut(&new_primary).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn aborted_restore_leaves_data_unchanged() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = RestoreFixture::start_for_failovers(&lab, "givenup", &repository).await?;
    let (lsn_at_2000_rows, old_primary) = (fixture.lsn_at_2000_rows.clone(), fixture.primary.clone());
    // Restore on a standby, restart its agent, and abort. No set-aside data directory may remain.
    let node = fixture
        .cluster
        .data_nodes()
        .map(|node| node.name().to_owned())
        .find(|name| *name != old_primary)
        .context("a standby")?;
    let reached = fixture
        .restore(&[
            "--in-place",
            "--node",
            &node,
            "--yes",
            "--to-lsn",
            &lsn_at_2000_rows,
        ])
        .await?;
    ensure!(reached["node"] == node.as_str(), "{reached}");
    fixture.expect_read_only_rows(&node, DIGEST_2000_ROWS).await?;
    fixture.kill_and_restart_agent(&node).await?;
    fixture.abort().await?;
    let leftovers: Vec<String> = std::fs::read_dir(
        fixture
            .cluster
            .node(&node)
            .data_dir()?
            .parent()
            .context("the data directory has no parent")?,
    )?
    .flatten()
    .map(|entry| entry.file_name().to_string_lossy().into_owned())
    .filter(|name| name.contains("before-restore") || name.contains("diverged"))
    .collect();
    ensure!(leftovers.is_empty(), "{leftovers:?}");
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    wait_until_archived(&fixture.cluster, &primary).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_names_an_unreachable_standby() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = RestoreFixture::start_for_failovers(&lab, "unstopped", &repository).await?;
    let lost = if fixture.primary == "n3" { "n2" } else { "n3" };
    fixture.cluster.node_mut(lost).power_off()?;
    // The lost node may have been the Raft leader.
    wait_until("the agents respond", RECOVERY_TIMEOUT, || async {
        ensure!(fixture.raft_leader().await? != lost, "{lost} is the Raft leader");
        Ok(())
    })
    .await?;
    let begin = ["restore", "--in-place", "--yes", "--to-name", RESTORE_POINT];
    let output = fixture.cluster.pgctl_ok(&begin).await?;
    ensure!(output.contains(&format!("node \"{lost}\"")), "{output}");
    wait_until("only the lost node is named", RECOVERY_TIMEOUT, || async {
        let status = fixture.restore(&["--status"]).await?;
        let nodes = &status["unstopped_nodes"];
        ensure!(nodes[0]["name"] == lost && nodes[1].is_null(), "{status}");
        Ok(())
    })
    .await?;
    fixture.cluster.node_mut(lost).start().await?;
    fixture.abort().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn extracts_table_and_blocks_copy_from_archiving() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let fixture = RestoreFixture::start(&lab, "table", &repository).await?;
    let address = fixture.cluster.node(&fixture.primary).pg_address()?;
    // A machine outside the cluster. `into` is the data directory that it restores to.
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    let work_dir = restore_host
        .into
        .parent()
        .context("the data directory has no parent")?
        .display()
        .to_string();
    let (config, bin_dir) = (
        fixture.cluster.config_path("n1"),
        restore_host.bin_dir.display().to_string(),
    );
    let target = format!(
        "host={} port={} user=postgres dbname=postgres",
        address.ip(),
        address.port()
    );
    // Extract the dropped table through a temporary server, and load it into the running cluster.
    let scratch_restore = [
        "restore",
        "--config",
        &config,
        "--scratch",
        &work_dir,
        "--bin-dir",
        &bin_dir,
        "--to-lsn",
        &fixture.lsn_at_2000_rows,
    ];
    let load_table = ["--table", "postgres.public.goods", "--dbname", &target];
    restore_host.pgctl(&[&scratch_restore[..], &load_table[..]].concat())?;
    ensure!(
        sql::value(address, DIGEST_SQL).await? == DIGEST_2000_ROWS,
        "the table must have the rows that it had at the target"
    );
    let again = restore_host.pgctl(&[&scratch_restore[..], &load_table[..]].concat());
    ensure!(again.is_err(), "an existing table was overwritten");
    ensure!(
        sql::value(address, DIGEST_SQL).await? == DIGEST_2000_ROWS,
        "a failed load must change nothing"
    );
    // Extract a whole database into a dump file. No temporary server's directory may remain.
    let file = format!("{work_dir}/all.dump");
    restore_host.pgctl(&[&scratch_restore[..], &["--database", "postgres", "--dump", &file]].concat())?;
    ensure!(std::fs::metadata(&file)?.len() > 1000, "the dump is too small");
    let leftovers: Vec<String> = std::fs::read_dir(&work_dir)?
        .flatten()
        .map(|entry| entry.file_name().to_string_lossy().into_owned())
        .filter(|name| name.contains("scratch"))
        .collect();
    ensure!(leftovers.is_empty(), "{leftovers:?}");

    // Start a server on a restored copy. A delta restore, which reuses existing files, must refuse while it runs.
    restore_host.restore(&["--to-lsn", &fixture.lsn_at_2500_rows])?;
    restore_host.start().await?;
    let delta_args = ["--delta", "--to-lsn", &fixture.lsn_at_2000_rows];
    ensure!(
        restore_host.restore(&delta_args).is_err(),
        "a delta restore overwrote the files of a running server"
    );
    let into = restore_host.into.display().to_string();
    let stop = ["-D", &into, "-m", "fast", "-w", "stop"];
    restore_host.run(&restore_host.bin_dir.join("pg_ctl"), &stop)?;
    // Restore over the files of that copy, which has its own timeline by now.
    restore_host.restore(&delta_args)?;
    restore_host.start().await?;
    wait_until("the copy is recovered", RECOVERY_TIMEOUT, || async {
        let recovers = sql::value(restore_host.address, "SELECT pg_is_in_recovery()").await?;
        ensure!(recovers == "f", "the copy is still in recovery");
        Ok(())
    })
    .await?;
    let rows = sql::value(restore_host.address, DIGEST_SQL)
        .await
        .with_context(|| restore_host.log_tail())?;
    ensure!(rows == DIGEST_2000_ROWS, "{rows}");
    restore_host.run(&restore_host.bin_dir.join("pg_ctl"), &stop)?;
    // Start a separate cluster on the copy, with the original's repository, cluster name and system identifier. Its WAL
    // would mix with the original's, so its archiving must be refused, and the original's must continue.
    let mut copy = Cluster::builder(&lab, "copy")
        .data_nodes(1)
        .repository(&repository)
        .build()?;
    let copy_config = &mut copy.node_mut("n1").config;
    copy_config
        .cluster
        .name
        .clone_from(&fixture.cluster.node("n1").config.cluster.name);
    // Name the copy's only node `c1` instead of `n1`.
    "c1".clone_into(&mut copy_config.node.name);
    for member in &mut copy_config.cluster.members {
        "c1".clone_into(&mut member.name);
    }
    std::fs::rename(&restore_host.into, copy.node("c1").data_dir()?)?;
    copy.start().await?;
    copy.wait_for_primary(RECOVERY_TIMEOUT).await?;
    let rejected = wait_until("the copy's archiving is refused", RECOVERY_TIMEOUT, || async {
        // The error must name the two ways out: another `cluster.name`, or a take-over of the repository.
        let status = copy.pgctl_ok(&["wal", "status", "-o", "json"]).await?;
        ensure!(
            status.contains("cluster.name") && status.contains("take-over"),
            "{status}"
        );
        Ok(status)
    })
    .await;
    rejected.with_context(|| copy.node("c1").log_tail(40))?;
    wait_until_archived(&fixture.cluster, &fixture.primary).await
}
