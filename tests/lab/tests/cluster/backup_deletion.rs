//! Tests listing backups through an agent, and deleting one backup from two repositories.

use crate::archive::{RestoreHost, create_repository_dir, wait_until_archived};
use crate::cli_helpers::{expect_error_id, expect_failure, json};
use crate::fixture::start_with_goods;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql};
use scripted_store::{Behavior, Operation, ScriptedStore};

/// Takes a backup after doubling the rows, and returns its ID.
async fn back_up(cluster: &Cluster, options: &[&str]) -> Result<String> {
    let address = cluster.node("n1").pg_address()?;
    sql::query(address, "INSERT INTO goods SELECT id + 1 FROM goods").await?;
    let outcome = json(cluster, &[&["backup", "create"], options].concat()).await?;
    Ok(outcome["id"].as_str().context("a backup ID")?.to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_viewer_lists_backups_and_one_is_deleted_safely() -> Result<()> {
    let lab = Lab::new()?;
    let store = ScriptedStore::start(lab.client_address()).await?;
    let mut cluster = Cluster::builder(&lab, "deletion")
        .data_nodes(1)
        .repository(&create_repository_dir(&lab)?)
        .bucket("far", &store.endpoint())
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let config = cluster.config_path("n1");
    let run = async |words: &[&str]| {
        let words = [&["backup"], words, &["--config", &config]].concat();
        cluster.pgctl_ok(&words).await
    };
    let is_refused = async |backup: &str, id: &str, details: &[&str]| {
        let delete = ["backup", "delete", backup, "--yes", "--config", &config];
        expect_error_id(&cluster, &delete, id, details).await
    };
    let oldest = back_up(&cluster, &[]).await?;
    is_refused(&oldest, "backup-is-newest", &[]).await?;
    let parent = back_up(&cluster, &[]).await?;
    let incremental = back_up(&cluster, &["--incremental"]).await?;
    let newest = back_up(&cluster, &[]).await?;
    run(&[
        "pin",
        &incremental,
        "--hold",
        "--reason",
        "audit",
        "--repository",
        "far",
    ])
    .await?;

    // Without a configuration file, a viewer gets the same output as a node.
    let credential = lab.dir().join("viewer.access");
    let grant = ["access", "grant", "ann", "--role", "viewer", "--for", "1h"];
    std::fs::write(&credential, cluster.pgctl_ok(&grant).await?)?;
    let viewer = ["--secret-file", credential.to_str().context("a path")?, "backup"];
    for words in [
        &["list"][..],
        &["list", "--repository", "far", "-o", "json"],
        &["show", &incremental, "--repository", "far"],
        &["show", &incremental, "-o", "json"],
    ] {
        let remote = cluster.pgctl_ok(&[&viewer, words].concat()).await?;
        ensure!(remote.contains(&incremental), "{words:?}: {remote}");
        assert_eq!(remote, run(words).await?, "{words:?}");
    }
    for (words, id) in [
        (&["list", "--repository", "other"][..], "no-such-repository"),
        (&["list", "--incarnation", "7"], "nothing-archived"),
        (&["show", "other"], "no-such-backup"),
    ] {
        expect_error_id(&cluster, &[&viewer, words].concat(), id, &[]).await?;
    }

    // An obstacle in the second repository also protects the copy in the first.
    let listed = run(&["list"]).await?;
    is_refused(&parent, "backup-has-dependents", &[&incremental]).await?;
    is_refused(&incremental, "backup-pinned", &["far"]).await?;
    is_refused("other", "no-such-backup", &[]).await?;
    store.script(|call| match call.operation {
        Operation::Delete => Behavior::Refuse(403),
        _ => Behavior::Serve,
    });
    is_refused(&oldest, "repository", &["far"]).await?;
    store.reset_script();
    expect_failure(
        &cluster,
        &["backup", "delete", &oldest, "--config", &config],
        2,
        &["--yes"],
    )
    .await?;
    run(&["delete", &oldest, "--preview"]).await?;
    assert_eq!(run(&["list"]).await?, listed);

    run(&["unpin", &incremental, "--hold"]).await?;
    for backup in [&incremental, &parent] {
        run(&["delete", backup, "--yes"]).await?;
        ensure!(!store.keys().iter().any(|key| key.contains(backup.as_str())));
    }
    for repository in ["main", "far"] {
        let list = json(&cluster, &["backup", "list", "--repository", repository]).await?;
        let list = list.as_array().context("a list")?;
        let ids: Vec<_> = list.iter().map(|backup| backup["id"].as_str()).collect();
        assert_eq!(ids, [Some(oldest.as_str()), Some(newest.as_str())]);
    }
    run(&["verify"]).await?;

    // The oldest backup still recovers through the WAL of the deleted ones.
    wait_until_archived(&cluster, &primary).await?;
    let rows = "SELECT count(*) || ' ' || sum(id) FROM goods";
    let expected = sql::value(address, rows).await?;
    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    host.restore(&["--backup", &oldest])?;
    host.start().await?;
    lab::wait_for_rows("the restored server has every row", DEADLINE, || async {
        let actual = sql::value(host.address, rows).await?;
        ensure!(actual == expected, "{actual} instead of {expected}");
        Ok(())
    })
    .await?;
    host.stop()
}
