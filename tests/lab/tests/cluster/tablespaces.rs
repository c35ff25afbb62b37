//! Tests tablespaces that are on a separate file system, at the same path on every machine: backup, restore to another
//! location, drills, in-place restore and reinitialization.

use crate::archive::{Rescue, archived_up_to_now, place};
use crate::disks::in_host;
use crate::scene::RECOVERY;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, Node, OsUser, binaries, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

const CONTENT: &str =
    "SELECT (SELECT count(*) || ' ' || sum(id) || ' ' || md5(string_agg(t, ',' ORDER BY id)) FROM goods)
    || ' ' || (SELECT count(*) FROM plain)";

/// Three nodes in sync, each with its own file system at `fast` and a table in a tablespace there.
struct Shop {
    cluster: Cluster,
    primary: String,
    fast: PathBuf,
    config: String,
}

/// Mounts a tmpfs at `fast`. Reports a skip and returns false if that is not possible.
pub fn mount(node: &Node, fast: &Path) -> Result<bool> {
    let owner = OsUser::for_servers()?;
    let options = format!("size=256m,mode=700,uid={},gid={}", owner.uid, owner.gid);
    let folder = fast.to_str().context("a path of ours")?;
    let mounted = in_host(node, "mount", &["-t", "tmpfs", "-o", &options, "tmpfs", folder]);
    if let Err(why) = &mounted {
        lab::skip("mount", format!("{why:#}"));
    }
    Ok(mounted.is_ok())
}

impl Shop {
    async fn open(lab: &Lab, name: &str) -> Result<Option<Shop>> {
        let repository = place(lab)?;
        // The path must fit into the base backup's tar format, which allows at most 99 bytes.
        let fast = lab.dir().join("fast");
        lab.servers_run_as().make_dir(&fast)?;
        let mut cluster = Cluster::builder(lab, name).repository(&repository).build()?;
        for name in ["n1", "n2", "n3"] {
            cluster.node_mut(name).power_on().await?;
            if !mount(cluster.node(name), &fast)? {
                return Ok(None);
            }
        }
        cluster.start().await?;
        let primary = cluster.wait_all_in_sync(RECOVERY).await?;
        let config = cluster.node("n1").host().dir().join("node.toml");
        let shop = Shop {
            config: config.display().to_string(),
            cluster,
            primary,
            fast,
        };
        shop.json(&["backup", "create"]).await?;
        shop.sql(&format!(
            "CREATE TABLESPACE fast LOCATION '{}'",
            shop.fast.display()
        ))
        .await?;
        shop.sql("CREATE TABLE goods (id int, t text) TABLESPACE fast")
            .await?;
        shop.sql("INSERT INTO goods SELECT g, md5(g::text) FROM generate_series(1, 20000) g")
            .await?;
        shop.sql("CREATE TABLE plain AS SELECT g AS id FROM generate_series(1, 100) g")
            .await?;
        Ok(Some(shop))
    }

    async fn sql(&self, statement: &str) -> Result<()> {
        let address = self.cluster.node(&self.primary).pg_address()?;
        sql::query(address, statement).await.map(drop)
    }

    async fn value(&self, query: &str) -> Result<String> {
        sql::value(self.cluster.node(&self.primary).pg_address()?, query).await
    }

    async fn json(&self, arguments: &[&str]) -> Result<Value> {
        let all = [arguments, &["-o", "json"]].concat();
        let said = self.cluster.pgctl_ok(&all).await.with_context(|| self.logs())?;
        serde_json::from_str(&said).with_context(|| said)
    }

    fn logs(&self) -> String {
        let nodes = self.cluster.nodes().iter();
        let logs: Vec<String> = nodes
            .map(|node| format!("--- {}\n{}", node.name(), node.log_tail(40)))
            .collect();
        logs.join("\n")
    }

    async fn all_have(&self, content: &str) -> Result<()> {
        for node in self.cluster.data_nodes() {
            let same = wait_until("every node has the rows", RECOVERY, || async {
                let found = sql::value(node.pg_address()?, CONTENT).await?;
                ensure!(found == content, "{}: {found} instead of {content}", node.name());
                Ok(())
            });
            same.await.with_context(|| self.logs())?;
        }
        Ok(())
    }

    /// Lists a node's tablespace directory.
    fn listing(&self, node: &str) -> Result<Vec<String>> {
        let folder = self.fast.to_str().context("a path of ours")?;
        let said = in_host(self.cluster.node(node), "ls", &["-A", folder])?;
        Ok(said.lines().map(str::to_owned).collect())
    }
}

fn verified(found: &Value, backups: u64, tablespaces: u64) -> Result<()> {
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
    let Some(shop) = Shop::open(&lab, "tbs").await? else {
        return Ok(());
    };
    // A drill of a backup that predates the tablespace would recreate it at the path that the running server uses.
    archived_up_to_now(&shop.cluster, &shop.primary).await?;
    let refused = shop.cluster.pgctl(&["backup", "drill"]).await?;
    let said = String::from_utf8_lossy(&refused.stderr).into_owned();
    ensure!(
        !refused.status.success() && said.contains("would create tablespace"),
        "{said}"
    );
    let full = shop.json(&["backup", "create"]).await?;
    shop.sql("UPDATE goods SET t = 'changed' WHERE id % 100 = 0")
        .await?;
    let last = shop.json(&["backup", "create", "--incremental"]).await?;
    ensure!(
        full["succeeded"] == true && last["succeeded"] == true,
        "{full} {last}"
    );
    if binaries::major_version(&binaries::newest_postgres()?) >= 17 {
        ensure!(last["parent"] == full["id"], "{last} is no increment of {full}");
    }
    let content = shop.value(CONTENT).await?;
    archived_up_to_now(&shop.cluster, &shop.primary).await?;
    let read = |arguments: &[&str]| {
        let all: Vec<String> = arguments.iter().map(|word| (*word).to_owned()).collect();
        let shop = &shop;
        async move {
            let mut words: Vec<&str> = all.iter().map(String::as_str).collect();
            words.extend(["--config", &shop.config]);
            shop.json(&words).await
        }
    };
    verified(&read(&["backup", "verify"]).await?, 3, 2)?;
    let listed = read(&["backup", "list"]).await?;
    let (before, spaces) = (&listed[0], &listed[1]["tablespaces"]);
    ensure!(
        before["tablespaces"].as_array().is_some_and(Vec::is_empty),
        "{listed}"
    );
    ensure!(
        spaces[0]["location"] == shop.fast.to_str().unwrap_or_default(),
        "{listed}"
    );
    ensure!(spaces[0]["bytes"].as_u64() > Some(1 << 20), "{listed}");

    let drilled = shop.json(&["backup", "drill"]).await?;
    ensure!(
        drilled["succeeded"] == true && drilled["verified"] == "ok",
        "{drilled}"
    );

    // Restore on another machine, which lacks the tablespace's path.
    let rescue = Rescue::new(&lab, &shop.cluster, "bare").await?;
    let other = rescue.into.with_file_name("other");
    let map = format!("{}={}", shop.fast.display(), other.display());
    let in_data = format!("{}={}", shop.fast.display(), rescue.into.join("x").display());
    let (id, last) = (
        full["id"].as_str().unwrap_or_default(),
        last["id"].as_str().unwrap_or_default(),
    );
    lab.servers_run_as().make_dir(&other)?;
    fs::write(other.join("somebodys"), "x")?;
    for (wrong, why) in [(&map, "is not empty"), (&in_data, "the data directory")] {
        let refused = rescue.restore(&["--tablespace-map", wrong]).err();
        let said = format!("{:#}", refused.context("it was not refused")?);
        ensure!(said.contains(why), "{said}");
    }
    ensure!(
        !rescue.into.exists(),
        "something was written before it was refused"
    );
    fs::remove_file(other.join("somebodys"))?;
    let preview = rescue.restore(&["--preview", "--tablespace-map", &map])?;
    ensure!(
        preview.contains(&other.display().to_string())
            && preview.contains(" required, ")
            && preview.contains("based on drill"),
        "{preview}"
    );
    for backup in [id, last] {
        rescue.restore(&["--backup", backup, "--tablespace-map", &map])?;
        rescue.start().await?;
        let same = wait_until("the restored server has every row", DEADLINE, || async {
            let theirs = sql::value(rescue.address, CONTENT).await?;
            ensure!(theirs == content, "{theirs} instead of {content}");
            Ok(())
        });
        same.await.with_context(|| rescue.said())?;
        let at = "SELECT pg_tablespace_location(oid) FROM pg_tablespace WHERE spcname = 'fast'";
        let at = sql::value(rescue.address, at).await?;
        ensure!(at == other.display().to_string(), "{at}");
        rescue.stop()?;
        fs::remove_dir_all(&other)?;
    }

    // A restore of the backup that predates the tablespace must not overwrite another server's files.
    let others = shop.fast.join("PG_1_1");
    lab.servers_run_as().make_dir(&others)?;
    rescue.restore(&["--backup", before["id"].as_str().unwrap_or_default()])?;
    let _ = rescue.start_only();
    wait_until("the recovery has stopped", DEADLINE, || async {
        let said = rescue.said();
        ensure!(said.contains("\"PG_1_1\" of another server"), "{said}");
        Ok(())
    })
    .await?;
    fs::remove_dir(&others)?;
    rescue.start().await.with_context(|| rescue.said())?;
    let same = wait_until("the restored server has every row", DEADLINE, || async {
        let theirs = sql::value(rescue.address, CONTENT).await?;
        ensure!(theirs == content, "{theirs} instead of {content}");
        Ok(())
    });
    same.await.with_context(|| rescue.said())?;
    rescue.stop()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tablespace_goes_back_with_the_cluster_and_is_copied_with_a_node() -> Result<()> {
    let lab = Lab::new()?;
    let Some(mut shop) = Shop::open(&lab, "tbsback").await? else {
        return Ok(());
    };
    shop.json(&["backup", "create"]).await?;
    let (two, at_two) = (
        shop.value(CONTENT).await?,
        shop.value("SELECT pg_current_wal_lsn()").await?,
    );
    shop.sql("DELETE FROM goods WHERE id > 500").await?;
    let later = shop.value(CONTENT).await?;
    archived_up_to_now(&shop.cluster, &shop.primary).await?;
    let (node, target) = (shop.primary.clone(), ["--yes", "--to-lsn", &at_two]);

    let reached = shop
        .json(&[&["restore", "--in-place"], &target[..]].concat())
        .await?;
    ensure!(reached["phase"] == "inspecting", "{reached}");
    let address = shop.cluster.node(&node).pg_address()?;
    ensure!(
        sql::value(address, CONTENT).await? == two,
        "the rows do not match the recovery target"
    );
    let there = shop.listing(&node)?;
    ensure!(
        there.iter().any(|name| name.contains(".before-restore-")),
        "{there:?}"
    );
    shop.json(&["restore", "--abort", "--yes"]).await?;
    shop.primary = shop
        .cluster
        .wait_all_in_sync(RECOVERY)
        .await
        .with_context(|| shop.logs())?;
    shop.all_have(&later).await?;
    let there = shop.listing(&node)?;
    ensure!(there.len() == 1 && !there[0].contains(".before"), "{there:?}");

    shop.json(&[&["restore", "--in-place"], &target[..]].concat())
        .await?;
    shop.json(&["restore", "--commit", "--yes"]).await?;
    shop.primary = shop
        .cluster
        .wait_all_in_sync(RECOVERY)
        .await
        .with_context(|| shop.logs())?;
    shop.all_have(&two).await?;

    // One standby loses all data, and is restored from a backup or copied.
    let lost = if shop.primary == "n3" { "n2" } else { "n3" };
    shop.cluster.node_mut(lost).power_off()?;
    fs::remove_dir_all(shop.cluster.node(lost).data_dir()?)?;
    shop.cluster.node_mut(lost).power_on().await?;
    ensure!(
        mount(shop.cluster.node(lost), &shop.fast)?,
        "it was mounted before"
    );
    shop.cluster.node_mut(lost).start().await?;
    shop.cluster
        .wait_all_in_sync(RECOVERY)
        .await
        .with_context(|| shop.logs())?;
    shop.sql("INSERT INTO goods VALUES (0, 'new')").await?;
    let newest = shop.value(CONTENT).await?;
    shop.all_have(&newest).await?;
    // A backup from before the restore is unusable, so the node's first attempt may have been set aside.
    let there = shop.listing(lost)?;
    let in_use: Vec<&String> = there.iter().filter(|name| !name.contains(".diverged-")).collect();
    ensure!(in_use.len() == 1 && in_use[0].starts_with("PG_"), "{there:?}");
    Ok(())
}
