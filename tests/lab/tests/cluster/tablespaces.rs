//! Tests tablespaces that are on a separate file system, at the same path on every machine: backup, restore to another
//! location, drills (test restores into a temporary directory), in-place restore and reinitialization.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::disks::run_on_host;
use crate::fixture::RECOVERY_TIMEOUT;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, Node, OsUser, binaries, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// Summarizes the rows of `goods`, which is in the tablespace, and of `plain`, which is not, in one comparable value.
const CONTENT_DIGEST_SQL: &str =
    "SELECT (SELECT count(*) || ' ' || sum(id) || ' ' || md5(string_agg(t, ',' ORDER BY id)) FROM goods)
    || ' ' || (SELECT count(*) FROM plain)";

/// Three nodes in sync, each with its own file system at `tablespace_dir` and a table in a tablespace there.
struct TablespaceFixture {
    cluster: Cluster,
    primary: String,
    tablespace_dir: PathBuf,
    /// The path of a node's configuration file, for commands that read the repository directly.
    config: String,
}

/// Mounts a tmpfs at `tablespace_dir`. Reports a skip and returns false if that is not possible.
pub fn mount_tablespace_fs(node: &Node, tablespace_dir: &Path) -> Result<bool> {
    let owner = OsUser::for_servers()?;
    let options = format!("size=256m,mode=700,uid={},gid={}", owner.uid, owner.gid);
    let dir = tablespace_dir.to_str().context("the path is not UTF-8")?;
    let mounted = run_on_host(node, "mount", &["-t", "tmpfs", "-o", &options, "tmpfs", dir]);
    if let Err(error) = &mounted {
        lab::skip("mount", format!("{error:#}"));
    }
    Ok(mounted.is_ok())
}

impl TablespaceFixture {
    /// Starts the cluster and takes one backup before it creates the tablespace. Returns `None` if mounting is not
    /// possible.
    async fn open(lab: &Lab, name: &str) -> Result<Option<TablespaceFixture>> {
        let repository = create_repository_dir(lab)?;
        // The path must fit into the base backup's tar format, which allows at most 99 bytes.
        let tablespace_dir = lab.dir().join("fast");
        lab.servers_run_as().make_dir(&tablespace_dir)?;
        let mut cluster = Cluster::builder(lab, name).repository(&repository).build()?;
        for name in ["n1", "n2", "n3"] {
            cluster.node_mut(name).power_on().await?;
            if !mount_tablespace_fs(cluster.node(name), &tablespace_dir)? {
                return Ok(None);
            }
        }
        cluster.start().await?;
        let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        let config = cluster.node("n1").host().dir().join("node.toml");
        let fixture = TablespaceFixture {
            config: config.display().to_string(),
            cluster,
            primary,
            tablespace_dir,
        };
        fixture.json(&["backup", "create"]).await?;
        fixture
            .sql(&format!(
                "CREATE TABLESPACE fast LOCATION '{}'",
                fixture.tablespace_dir.display()
            ))
            .await?;
        fixture
            .sql("CREATE TABLE goods (id int, t text) TABLESPACE fast")
            .await?;
        fixture
            .sql("INSERT INTO goods SELECT g, md5(g::text) FROM generate_series(1, 20000) g")
            .await?;
        fixture
            .sql("CREATE TABLE plain AS SELECT g AS id FROM generate_series(1, 100) g")
            .await?;
        Ok(Some(fixture))
    }

    async fn sql(&self, statement: &str) -> Result<()> {
        let address = self.cluster.node(&self.primary).pg_address()?;
        sql::query(address, statement).await.map(drop)
    }

    async fn value(&self, query: &str) -> Result<String> {
        sql::value(self.cluster.node(&self.primary).pg_address()?, query).await
    }

    /// Runs `pgctl` with `arguments`, which must succeed, and returns its JSON output.
    async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let all = [arguments, &["-o", "json"]].concat();
        let output = self.cluster.pgctl_ok(&all).await.with_context(|| self.logs())?;
        serde_json::from_str(&output).with_context(|| output)
    }

    fn logs(&self) -> String {
        let nodes = self.cluster.nodes().iter();
        let logs: Vec<String> = nodes
            .map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)))
            .collect();
        logs.join("\n")
    }

    async fn wait_until_all_nodes_have(&self, content: &str) -> Result<()> {
        for node in self.cluster.data_nodes() {
            let same = lab::wait_for_rows("every node has the rows", RECOVERY_TIMEOUT, || async {
                let found = sql::value(node.pg_address()?, CONTENT_DIGEST_SQL).await?;
                ensure!(found == content, "{}: {found} instead of {content}", node.name());
                Ok(())
            });
            same.await.with_context(|| self.logs())?;
        }
        Ok(())
    }

    /// Lists a node's tablespace directory.
    fn list_tablespace_dir(&self, node: &str) -> Result<Vec<String>> {
        let dir = self.tablespace_dir.to_str().context("the path is not UTF-8")?;
        let output = run_on_host(self.cluster.node(node), "ls", &["-A", dir])?;
        Ok(output.lines().map(str::to_owned).collect())
    }
}

/// Checks that the output of `pgctl backup verify` has no findings, and covers these numbers of backups and
/// tablespaces.
fn ensure_verified(found: &Value, backups: u64, tablespaces: u64) -> Result<()> {
    let found = &found[0];
    ensure!(found["findings"].as_array().is_some_and(Vec::is_empty), "{found}");
    ensure!(
        found["backups"] == backups && found["tablespaces"] == tablespaces,
        "{found}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablespace_is_backed_up_drilled_and_restored_elsewhere() -> Result<()> {
    let lab = Lab::new()?;
    let Some(fixture) = TablespaceFixture::open(&lab, "tbs").await? else {
        return Ok(());
    };
    // A drill of a backup that predates the tablespace would recreate it at the path that the running server uses.
    wait_until_archived(&fixture.cluster, &fixture.primary).await?;
    let refused = fixture.cluster.pgctl(&["backup", "drill"]).await?;
    let output = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(
        !refused.status.success() && output.contains("would create tablespace"),
        "{output}"
    );
    // Take a full and an incremental backup with the tablespace. Incremental backups need PostgreSQL 17.
    let full = fixture.json(&["backup", "create"]).await?;
    fixture
        .sql("UPDATE goods SET t = 'changed' WHERE id % 100 = 0")
        .await?;
    let incremental = fixture.json(&["backup", "create", "--incremental"]).await?;
    ensure!(
        full["succeeded"] == true && incremental["succeeded"] == true,
        "{full} {incremental}"
    );
    if binaries::major_version(&binaries::newest_postgres()?) >= 17 {
        ensure!(
            incremental["parent"] == full["id"],
            "{incremental} is not an incremental backup based on {full}"
        );
    }
    let content = fixture.value(CONTENT_DIGEST_SQL).await?;
    wait_until_archived(&fixture.cluster, &fixture.primary).await?;
    // Runs a command that reads the repository directly.
    let repository_command = |arguments: &[&str]| {
        let all: Vec<String> = arguments.iter().map(|arg| (*arg).to_owned()).collect();
        let fixture = &fixture;
        async move {
            let mut args: Vec<&str> = all.iter().map(String::as_str).collect();
            args.extend(["--config", &fixture.config]);
            fixture.json(&args).await
        }
    };
    // The repository has three backups. Only the two that were taken after CREATE TABLESPACE contain the tablespace.
    ensure_verified(&repository_command(&["backup", "verify"]).await?, 3, 2)?;
    let listed = repository_command(&["backup", "list"]).await?;
    let (oldest_backup, full_backup_tablespaces) = (&listed[0], &listed[1]["tablespaces"]);
    ensure!(
        oldest_backup["tablespaces"].as_array().is_some_and(Vec::is_empty),
        "{listed}"
    );
    ensure!(
        full_backup_tablespaces[0]["location"] == fixture.tablespace_dir.to_str().unwrap_or_default(),
        "{listed}"
    );
    ensure!(
        full_backup_tablespaces[0]["bytes"].as_u64() > Some(1 << 20),
        "{listed}"
    );

    let drilled = fixture.json(&["backup", "drill"]).await?;
    ensure!(
        drilled["succeeded"] == true && drilled["verified"] == "ok",
        "{drilled}"
    );

    // Restore on another machine, which lacks the tablespace's path. `restore_host.into` is the data directory there.
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    let mapped_dir = restore_host.into.with_file_name("other");
    let map = format!("{}={}", fixture.tablespace_dir.display(), mapped_dir.display());
    let map_into_data_dir = format!(
        "{}={}",
        fixture.tablespace_dir.display(),
        restore_host.into.join("x").display()
    );
    let (full_id, incremental) = (
        full["id"].as_str().unwrap_or_default(),
        incremental["id"].as_str().unwrap_or_default(),
    );
    // A tablespace may be mapped neither to a directory that has files nor into the data directory.
    lab.servers_run_as().make_dir(&mapped_dir)?;
    fs::write(mapped_dir.join("somebodys"), "x")?;
    for (invalid_map, expected_error) in [(&map, "is not empty"), (&map_into_data_dir, "the data directory")]
    {
        let refused = restore_host.restore(&["--tablespace-map", invalid_map]).err();
        let output = format!(
            "{:#}",
            refused.context("the invalid tablespace map was accepted")?
        );
        ensure!(output.contains(expected_error), "{output}");
    }
    ensure!(
        !restore_host.into.exists(),
        "the refused restore created the data directory"
    );
    fs::remove_file(mapped_dir.join("somebodys"))?;
    // With a valid map, the preview names the new location, and both backups are restored to it.
    let preview = restore_host.restore(&["--preview", "--tablespace-map", &map])?;
    ensure!(
        preview.contains(&mapped_dir.display().to_string())
            && preview.contains(" required, ")
            && preview.contains("based on drill"),
        "{preview}"
    );
    for backup in [full_id, incremental] {
        restore_host.restore(&["--backup", backup, "--tablespace-map", &map])?;
        restore_host.start().await?;
        let same = lab::wait_for_rows("the restored server has every row", DEADLINE, || async {
            let restored = sql::value(restore_host.address, CONTENT_DIGEST_SQL).await?;
            ensure!(restored == content, "{restored} instead of {content}");
            Ok(())
        });
        same.await.with_context(|| restore_host.log_tail())?;
        let location = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'";
        let location = sql::value(restore_host.address, location).await?;
        ensure!(location == mapped_dir.display().to_string(), "{location}");
        restore_host.stop()?;
        fs::remove_dir_all(&mapped_dir)?;
    }

    // A restore of the backup that predates the tablespace replays `CREATE TABLESPACE` at the original path. It must
    // not overwrite another server's files there, for which `PG_1_1` stands in.
    let foreign_dir = fixture.tablespace_dir.join("PG_1_1");
    let restore_oldest =
        || restore_host.restore(&["--backup", oldest_backup["id"].as_str().unwrap_or_default()]);
    lab.servers_run_as().make_dir(&foreign_dir)?;
    let refusal = restore_oldest().expect_err("the location is in use").to_string();
    ensure!(
        refusal.contains("PG_1_1") && !restore_host.into.exists(),
        "{refusal}"
    );
    // The other server can also appear between the restore and the recovery.
    fs::remove_dir(&foreign_dir)?;
    restore_oldest()?;
    lab.servers_run_as().make_dir(&foreign_dir)?;
    let _ = restore_host.start_without_waiting();
    wait_until("the recovery has stopped", DEADLINE, || async {
        let output = restore_host.log_tail();
        ensure!(output.contains("\"PG_1_1\" of another server"), "{output}");
        Ok(())
    })
    .await?;
    // Once the other server's directory is gone, the recovery completes.
    fs::remove_dir(&foreign_dir)?;
    restore_host
        .start()
        .await
        .with_context(|| restore_host.log_tail())?;
    let same = lab::wait_for_rows("the restored server has every row", DEADLINE, || async {
        let restored = sql::value(restore_host.address, CONTENT_DIGEST_SQL).await?;
        ensure!(restored == content, "{restored} instead of {content}");
        Ok(())
    });
    same.await.with_context(|| restore_host.log_tail())?;
    restore_host.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tablespace_survives_in_place_restore_and_reinit() -> Result<()> {
    let lab = Lab::new()?;
    let Some(mut fixture) = TablespaceFixture::open(&lab, "tbsback").await? else {
        return Ok(());
    };
    fixture.json(&["backup", "create"]).await?;
    // Record the content and the WAL position to restore to, and then delete most rows.
    let (original, original_lsn) = (
        fixture.value(CONTENT_DIGEST_SQL).await?,
        fixture.value("SELECT pg_current_wal_lsn()").await?,
    );
    fixture.sql("DELETE FROM goods WHERE id > 500").await?;
    let after_delete = fixture.value(CONTENT_DIGEST_SQL).await?;
    wait_until_archived(&fixture.cluster, &fixture.primary).await?;
    let (node, target) = (fixture.primary.clone(), ["--yes", "--to-lsn", &original_lsn]);

    // An in-place restore sets the tablespace's files aside, and an abort must put them back.
    let reached = fixture
        .json(&[&["restore", "--in-place"], &target[..]].concat())
        .await?;
    // In this phase, the restored server is readable and waits for a commit or an abort.
    ensure!(reached["phase"] == "inspecting", "{reached}");
    let address = fixture.cluster.node(&node).pg_address()?;
    ensure!(
        sql::value(address, CONTENT_DIGEST_SQL).await? == original,
        "the rows do not match the recovery target"
    );
    let entries = fixture.list_tablespace_dir(&node)?;
    ensure!(
        entries.iter().any(|name| name.contains(".before-restore-")),
        "{entries:?}"
    );
    fixture.json(&["restore", "--abort", "--yes"]).await?;
    fixture.primary = fixture
        .cluster
        .wait_all_in_sync(RECOVERY_TIMEOUT)
        .await
        .with_context(|| fixture.logs())?;
    fixture.wait_until_all_nodes_have(&after_delete).await?;
    let entries = fixture.list_tablespace_dir(&node)?;
    ensure!(
        entries.len() == 1 && !entries[0].contains(".before"),
        "{entries:?}"
    );

    // Restore again, and commit this time.

    fixture
        .json(&[&["restore", "--in-place"], &target[..]].concat())
        .await?;
    fixture.json(&["restore", "--commit", "--yes"]).await?;
    fixture.primary = fixture
        .cluster
        .wait_all_in_sync(RECOVERY_TIMEOUT)
        .await
        .with_context(|| fixture.logs())?;
    fixture.wait_until_all_nodes_have(&original).await?;

    // One standby loses all data, and is restored from a backup or copied.
    let lost = if fixture.primary == "n3" { "n2" } else { "n3" };
    fixture.cluster.node_mut(lost).power_off()?;
    fs::remove_dir_all(fixture.cluster.node(lost).data_dir()?)?;
    fixture.cluster.node_mut(lost).power_on().await?;
    ensure!(
        mount_tablespace_fs(fixture.cluster.node(lost), &fixture.tablespace_dir)?,
        "could not mount the tablespace's file system again"
    );
    fixture.cluster.node_mut(lost).start().await?;
    fixture
        .cluster
        .wait_all_in_sync(RECOVERY_TIMEOUT)
        .await
        .with_context(|| fixture.logs())?;
    fixture.sql("INSERT INTO goods VALUES (0, 'new')").await?;
    let newest = fixture.value(CONTENT_DIGEST_SQL).await?;
    fixture.wait_until_all_nodes_have(&newest).await?;
    // A backup from before the restore is unusable, so the node's first attempt may have been set aside.
    let entries = fixture.list_tablespace_dir(lost)?;
    let in_use: Vec<&String> = entries
        .iter()
        .filter(|name| !name.contains(".diverged-"))
        .collect();
    ensure!(in_use.len() == 1 && in_use[0].starts_with("PG_"), "{entries:?}");
    Ok(())
}
