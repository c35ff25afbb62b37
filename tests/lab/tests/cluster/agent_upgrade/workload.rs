//! Work that released agents begin and the upgraded agents finish: a backup chain in an encrypted repository, and a
//! rollout (a schema change executed in resumable steps).

use super::released_pgctl;
use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use crate::rollouts::OWNER;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, ClusterBuilder, Lab, binaries, sql, wait_until};
use serde_json::Value;
use std::fs;
use std::path::Path;

/// Creates the objects for `BACKFILL`, which takes a quarter of an hour until `STOP_SLEEPING` runs. The
/// function must not read a table, or releases from 0.4.0 on would run the update as one statement.
const SETUP: &str = "
CREATE TABLE orders (id int PRIMARY KEY, touched int NOT NULL DEFAULT 0);
INSERT INTO orders SELECT generate_series(1, 45000);
CREATE FUNCTION slowly() RETURNS bool LANGUAGE sql AS 'SELECT pg_sleep(0.02) IS NOT NULL';
ANALYZE orders";
const STOP_SLEEPING: &str = "CREATE OR REPLACE FUNCTION slowly() RETURNS bool LANGUAGE sql AS 'SELECT true'";
const BACKFILL: &str = "UPDATE orders SET touched = touched + 1 WHERE slowly();";
/// Counts the rows that the backfill updated exactly once, which must be all of them.
const UPDATED_ONCE: &str = "SELECT count(*) FILTER (WHERE touched = 1) || ' of ' || count(*) FROM orders";
/// Returns the count and a digest of the rows that the lab's clients wrote.
const WRITES: &str =
    "SELECT count(*) || ' ' || md5(string_agg(w::text, ',' ORDER BY w::text)) FROM lab_writes w";

/// Builds a cluster whose only repository is encrypted. It runs the oldest PostgreSQL, on which every pgctl release
/// makes incremental backups by comparing blocks itself.
pub(super) fn build(lab: &Lab, builder: ClusterBuilder) -> Result<Cluster> {
    let key = lab.dir().join("repository.key");
    fs::write(&key, "0f".repeat(32))?;
    let mut cluster = builder
        .postgres(binaries::postgres_bin_dirs()?.remove(0))
        .repository(&create_repository_dir(lab)?)
        .rollout_role(OWNER)
        .build()?;
    ensure!(cluster.secret.is_some(), "the cluster has no secret");
    for name in cluster.names() {
        let repository = cluster.node_mut(&name).config.archive["repositories"][0].as_table_mut();
        repository
            .context("no repository")?
            .insert("key_file".to_owned(), key.display().to_string().into());
    }
    Ok(cluster)
}

async fn json(cluster: &Cluster, args: &[&str]) -> Result<Value> {
    let output = cluster.pgctl_ok(&[args, &["-o", "json"]].concat()).await?;
    serde_json::from_str(&output).context(output)
}

/// Takes an incremental backup on `node`, with whichever agent runs there.
pub(super) async fn back_up(cluster: &Cluster, node: &str) -> Result<Value> {
    json(cluster, &["backup", "create", "--incremental", "--node", node]).await
}

/// The work that the released agents began.
pub(super) struct Workload {
    /// The procedure ID of the rollout.
    rollout: String,
    /// An incremental backup by a released agent.
    backup: String,
}

impl Workload {
    /// Takes a full backup, starts the rollout and takes an incremental backup, using only the binaries in `released`.
    pub(super) async fn start(cluster: &Cluster, released: &Path, primary: &str) -> Result<Workload> {
        let run = |args: &[&str]| -> Result<Value> {
            let output = released_pgctl(released, cluster, &[args, &["-o", "json"]].concat())?;
            serde_json::from_str(&output).context(output)
        };
        let address = cluster.node(primary).pg_address()?;
        let setup = format!(
            "CREATE ROLE {OWNER} LOGIN; GRANT ALL ON SCHEMA public TO {OWNER}; \
             GRANT ALL ON DATABASE postgres TO {OWNER}; SET ROLE {OWNER}; {SETUP}"
        );
        sql::query(address, &setup).await?;
        let full = run(&["backup", "create", "--node", primary])?;

        let script = cluster.lab().dir().join("backfill.sql");
        fs::write(&script, BACKFILL)?;
        let script = script.display().to_string();
        let apply = [
            "ddl",
            "apply",
            "--yes",
            "--detach",
            "--database",
            "postgres",
            &script,
        ];
        released_pgctl(released, cluster, &apply)?;
        wait_for_value(address, "SELECT max(touched) FROM orders", "1").await?;

        let incremental = run(&["backup", "create", "--incremental", "--node", primary])?;
        ensure!(incremental["parent"] == full["id"], "{incremental}");
        Ok(Workload {
            rollout: run(&["procedure", "show", "rollout"])?["id"].to_string(),
            backup: incremental["id"].as_str().context("no ID")?.to_owned(),
        })
    }

    /// Lets the upgraded agents complete the rollout, and extend the backup chain.
    pub(super) async fn finish(&self, cluster: &Cluster) -> Result<()> {
        let show = ["procedure", "show", &self.rollout];
        let procedure = json(cluster, &show).await?;
        ensure!(procedure["state"] == "running", "{procedure}");
        let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        sql::query(cluster.node(&primary).pg_address()?, STOP_SLEEPING).await?;
        wait_until("the rollout succeeds", 3 * RECOVERY_TIMEOUT, || async {
            let procedure = json(cluster, &show).await?;
            ensure!(procedure["state"] == "succeeded", "{procedure}");
            Ok(())
        })
        .await?;
        let backup = back_up(cluster, &primary).await?;
        ensure!(
            backup["parent"].as_str().is_some_and(|id| !id.is_empty()),
            "{backup}"
        );
        Ok(())
    }

    /// Compares the rows of the primary and of two restores, after the clients have stopped.
    pub(super) async fn verify(&self, cluster: &Cluster, primary: &str) -> Result<()> {
        let source = cluster.node(primary).pg_address()?;
        let expected = ["45000 of 45000".to_owned(), sql::value(source, WRITES).await?];
        let compare = async |server, name: &str| {
            let found = [
                sql::value(server, UPDATED_ONCE).await?,
                sql::value(server, WRITES).await?,
            ];
            ensure!(found == expected, "{name} has {found:?} instead of {expected:?}");
            Ok(())
        };
        compare(source, "the primary").await?;
        wait_until_archived(cluster, primary).await?;
        cluster
            .pgctl_ok(&["backup", "verify", "--config", &cluster.config_path("n1")])
            .await?;
        let restore_host = RestoreHost::new(cluster.lab(), cluster, "rescue").await?;
        // The first restore replays the WAL that agents of both versions archived. The second uses the newest backup.
        for options in [&["--backup", self.backup.as_str()][..], &[]] {
            restore_host.restore(options)?;
            restore_host.start().await?;
            wait_for_value(restore_host.address, "SELECT pg_is_in_recovery()", "f").await?;
            compare(restore_host.address, &format!("the restore with {options:?}")).await?;
            restore_host.stop()?;
        }
        Ok(())
    }
}
