//! Tests that a replaced credential, and write access to the store, give no access.

use crate::archive::{create_repository_dir, incarnations, wait_until_archived};
use crate::cli_helpers::{expect_failure, json, wait_for_problem};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::Duration;

/// Returns the cluster secret in the newest record that `key` opens.
async fn recorded_secret(dir: &Path, key: &Path) -> Result<Option<String>> {
    let mut config = repository::RepositoryConfig::directory("far", dir);
    config.key_file = Some(key.to_owned());
    let opened = repository::Repository::open(&config).await?;
    let incarnation = opened.all_incarnations().await?.pop().context("no incarnation")?;
    let record = repository::latest_record(&opened, &incarnation)
        .await?
        .record
        .context("no record")?;
    Ok(record.secret.map(|secret| secret.expose().to_owned()))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_procedure_after_a_leak_keeps_the_new_secret_from_the_old_key() -> Result<()> {
    let lab = Lab::new()?;
    let dir = create_repository_dir(&lab)?;
    let [key, leaked_key] = ["repository.key", "leaked.key"].map(|name| lab.dir().join(name));
    for path in [&key, &leaked_key] {
        fs::write(path, "0f".repeat(32))?;
    }
    let mut cluster = Cluster::builder(&lab, "leak")
        .encrypted_repository("far", &dir, &key)
        .build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let config = cluster.config_path(&name);
    let node_file: toml::Table = fs::read_to_string(&config)?.parse()?;
    let secret_file = node_file["security"]["secret_file"]
        .as_str()
        .context("no secret")?;
    let (old, new) = (
        fs::read_to_string(secret_file)?,
        cluster.pgctl_ok(&["secret", "new"]).await?,
    );
    assert_eq!(recorded_secret(&dir, &leaked_key).await?, Some(old.clone()));
    let epoch = crate::cli_helpers::epoch(&cluster).await?;

    for content in [format!("{old}{new}"), format!("{new}{old}"), new.clone()] {
        fs::write(secret_file, content)?;
        // The manual's time for a reload, and for the end of the old connections.
        tokio::time::sleep(Duration::from_secs(5)).await;
        wait_for_problem(&cluster, "repository-key-outdated", true).await?;
        assert_eq!(recorded_secret(&dir, &leaked_key).await?, None);
    }
    fs::write(&key, "1f".repeat(32))?;
    let leaked = leaked_key.display().to_string();
    cluster
        .pgctl_ok(&["repo", "rekey", "--config", &config, "--old-key-file", &leaked])
        .await?;
    wait_for_problem(&cluster, "repository-key-outdated", false).await?;
    wait_until("the new key reads the new secret", RECOVERY_TIMEOUT, || async {
        ensure!(recorded_secret(&dir, &key).await? == Some(new.clone()));
        Ok(())
    })
    .await?;
    ensure!(recorded_secret(&dir, &leaked_key).await.is_err());
    cluster.pgctl_ok(&["access", "passwords"]).await?;
    sql::query(primary, "INSERT INTO goods VALUES (1001)").await?;
    wait_until_archived(&cluster, &name).await?;
    assert_eq!(
        crate::cli_helpers::epoch(&cluster).await?,
        epoch,
        "the rotation causes no failover"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unencrypted_dump_needs_to_be_named_and_never_reaches_root() -> Result<()> {
    let lab = Lab::new()?;
    let (plain, encrypted) = (create_repository_dir(&lab)?, lab.dir().join("far"));
    fs::create_dir(&encrypted)?;
    let key = lab.dir().join("repository.key");
    fs::write(&key, "0f".repeat(32))?;
    let builder = Cluster::builder(&lab, "plant").data_nodes(1).repository(&plain);
    let mut cluster = builder.encrypted_repository("far", &encrypted, &key).build()?;
    let (name, primary) = start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    let dump = json(&cluster, &["dump", "create", "--database", "postgres"]).await?;
    let id = dump[0]["id"].as_str().context("no dump")?;
    let directory = |repository| anyhow::Ok(incarnations(repository)?.remove(0).join("dumps").join(id));
    for object in ["dump", "parts/000000"] {
        fs::copy(
            directory(&plain)?.join(object),
            directory(&encrypted)?.join(object),
        )?;
    }
    // The programs record the account that runs them.
    let (bin_dir, accounts) = (lab.dir().join("bin"), lab.dir().join("accounts"));
    fs::create_dir(&bin_dir)?;
    fs::write(&accounts, "")?;
    fs::set_permissions(&accounts, fs::Permissions::from_mode(0o666))?;
    let real = cluster
        .node(&name)
        .config
        .postgres
        .clone()
        .context("a server")?
        .bin_dir;
    for program in ["psql", "pg_restore"] {
        let script = format!(
            "#!/bin/sh\nid -u >>{}\nexec {} \"$@\"\n",
            accounts.display(),
            real.join(program).display()
        );
        fs::write(bin_dir.join(program), script)?;
        fs::set_permissions(bin_dir.join(program), fs::Permissions::from_mode(0o755))?;
    }
    sql::query(primary, "CREATE DATABASE rescue").await?;
    let (config, bin_dir) = (cluster.config_path(&name), bin_dir.display().to_string());
    let target = format!("postgresql://postgres@{primary}/rescue");
    let far = ["--config", &config, "--repository", "far"];
    let restore = [
        &[
            "dump",
            "restore",
            id,
            "--connection",
            &target,
            "--bin-dir",
            &bin_dir,
        ],
        &far[..],
    ]
    .concat();
    let repair = [&["backup", "verify", "--repair"], &far[..]].concat();
    expect_failure(&cluster, &restore, 1, &["is not encrypted"]).await?;
    let unnamed = crate::cli_helpers::run_pgctl(&cluster, &repair).await?;
    ensure!(
        unnamed.code == 1 && unnamed.stderr.contains("--accept-unencrypted"),
        "{unnamed:?}"
    );
    expect_failure(&cluster, &restore, 1, &["is not encrypted"]).await?;
    cluster
        .pgctl_ok(&[&repair[..], &["--accept-unencrypted", id]].concat())
        .await?;
    cluster.pgctl_ok(&restore).await?;
    ensure!(sql::query_in(primary, "rescue", "TABLE goods").await?.len() == 1000);
    let accounts = fs::read_to_string(&accounts)?;
    ensure!(
        !accounts.is_empty() && accounts.lines().all(|uid| uid != "0"),
        "{accounts}"
    );
    Ok(())
}
