//! Tests two repositories: both receive everything, one can be repaired from the other, and either suffices for a
//! restore.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::fixture::start_with_goods;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql};
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};

/// Returns the relative paths of all objects below `root` whose path contains `pattern`.
fn objects(root: &Path, pattern: &str) -> Result<Vec<PathBuf>> {
    let mut pending = vec![root.to_owned()];
    let mut found = Vec::new();
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(&dir)? {
            let path = entry?.path();
            if path.is_dir() {
                pending.push(path);
            } else if path.display().to_string().contains(pattern) {
                found.push(path.strip_prefix(root)?.to_owned());
            }
        }
    }
    found.sort();
    Ok(found)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn repairs_and_restores_from_second_repository() -> Result<()> {
    let lab = Lab::new()?;
    let main_repository = create_repository_dir(&lab)?;
    let second_repository = lab.dir().join("far");
    fs::create_dir(&second_repository)?;
    let key = lab.dir().join("repository.key");
    fs::write(&key, "0f".repeat(32))?;
    let mut cluster = Cluster::builder(&lab, "two")
        .data_nodes(1)
        .repository(&main_repository)
        .encrypted_repository("far", &second_repository, &key)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(
        address,
        "INSERT INTO goods SELECT g FROM generate_series(1001, 2000) g",
    )
    .await?;
    wait_until_archived(&cluster, &primary).await?;
    wait_until_archived(&cluster, &primary).await?;
    for pattern in ["/wal/", "/parts/", "/backup"] {
        lab::wait_for_rows("both repositories have the same objects", DEADLINE, || async {
            let (main_objects, second_objects) = (
                objects(&main_repository, pattern)?,
                objects(&second_repository, pattern)?,
            );
            ensure!(
                main_objects == second_objects && !main_objects.is_empty(),
                "{pattern}: the main repository has {main_objects:?}, the second has {second_objects:?}"
            );
            Ok(())
        })
        .await?;
    }

    // Delete a segment and damage a backup part.
    let segments = objects(&main_repository, "/wal/")?;
    let segment = main_repository.join(&segments[segments.len() - 2]);
    fs::remove_file(&segment)?;
    let part = main_repository.join(objects(&main_repository, "/parts/")?.pop().context("a part")?);
    let mut bytes = fs::read(&part)?;
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&part, &bytes)?;
    let config = cluster
        .node(&primary)
        .host()
        .dir()
        .join("node.toml")
        .display()
        .to_string();
    let failed_verify = cluster
        .pgctl(&["backup", "verify", "--config", &config, "-o", "json"])
        .await?;
    ensure!(failed_verify.status.code() == Some(1), "{failed_verify:?}");
    let repaired = cluster
        .pgctl_ok(&["backup", "verify", "--repair", "--config", &config, "-o", "json"])
        .await?;
    let repaired: Value = serde_json::from_str(&repaired)?;
    let findings = repaired[0]["findings"].as_array().context("a list")?;
    // `mended_from` is the released name for the repository that supplied the intact copy.
    let all_repaired = findings.iter().all(|finding| finding["mended_from"] == "far");
    ensure!(findings.len() == 2 && all_repaired, "{repaired}");
    ensure!(
        repaired[1]["findings"].as_array().is_some_and(Vec::is_empty),
        "{repaired}"
    );
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &config])
        .await?;

    // The machine is lost while the main repository lacks the last commit.
    let earlier = objects(&main_repository, "/wal/")?;
    sql::query(address, "INSERT INTO goods VALUES (2001)").await?;
    wait_until_archived(&cluster, &primary).await?;
    cluster.node_mut(&primary).power_off()?;
    for segment in objects(&main_repository, "/wal/")? {
        if !earlier.contains(&segment) {
            fs::remove_file(main_repository.join(segment))?;
        }
    }
    let restore_host = RestoreHost::new(&lab, &cluster, "bare").await?;
    restore_every_row(&restore_host, &[]).await?;

    // The main repository is lost too.
    fs::remove_dir_all(&main_repository)?;
    restore_every_row(&restore_host, &[]).await?;
    restore_every_row(&restore_host, &["--repository", "far"]).await
}

async fn restore_every_row(restore_host: &RestoreHost, options: &[&str]) -> Result<()> {
    restore_host.restore(options)?;
    restore_host.start().await?;
    let same = lab::wait_for_rows("every row is restored", DEADLINE, || async {
        let found = sql::value(
            restore_host.address,
            "SELECT count(*) || ' ' || sum(id) FROM goods",
        )
        .await?;
        ensure!(found == "2001 2003001", "{found}");
        Ok(())
    })
    .await;
    same.with_context(|| restore_host.log_tail())?;
    restore_host.stop()
}
