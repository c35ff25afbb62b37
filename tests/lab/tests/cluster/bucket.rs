//! Tests a cluster whose only repository is a bucket on a real S3 server (SeaweedFS) or on the scripted store.

use crate::archive::{RestoreHost, wait_until_archived};
use crate::cli_helpers::{expect_error_id, json};
use crate::fixture::{
    Fixture, RECOVERY_TIMEOUT, check_history, start_with_goods, stop_writer, wait_for_value,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, sql};
use scripted_store::{Behavior, Operation, ScriptedStore};
use std::fs;
use test_support::S3Server;

/// Starts a server whose bucket has versioning and Object Lock, or skips the test.
fn start_s3_server(lab: &Lab) -> Result<Option<S3Server>> {
    let (dir, mut ports) = (lab.dir().join("s3"), [0; 8]);
    fs::create_dir(&dir)?;
    for port in &mut ports {
        *port = lab::free_port()?;
    }
    let with_lock = ["x-amz-bucket-object-lock-enabled: true"];
    let Some(server) = S3Server::start(lab.client_address().into(), ports, &dir, &with_lock)? else {
        return Ok(None);
    };
    let retention = "<ObjectLockConfiguration><ObjectLockEnabled>Enabled</ObjectLockEnabled><Rule>\
        <DefaultRetention><Mode>COMPLIANCE</Mode><Days>1</Days></DefaultRetention></Rule></ObjectLockConfiguration>";
    server.request("PUT", "?object-lock=", &[], retention)?;
    Ok(Some(server))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_from_bucket_after_failover() -> Result<()> {
    let lab = Lab::new()?;
    let Some(server) = start_s3_server(&lab)? else {
        return Ok(());
    };
    let cluster = Cluster::builder(&lab, "bucket")
        .timing("default")
        .bucket("far", server.endpoint())
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    fixture.writer.wait_for_acks(50, DEADLINE).await?;
    // Fail over under load, so that the archive spans two timelines.
    let first_primary = fixture.first_primary.clone();
    let powered_off_at = fixture.cluster.node_mut(&first_primary).power_off()?;
    fixture.writable_after(powered_off_at).await?;
    fixture.writer.wait_for_acks(50, DEADLINE).await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    // Stop the clients, and check that a restore from the bucket has the same rows as the primary.
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let history = stop_writer(fixture.writer).await?;
    check_history(&fixture.cluster, &primary, &history).await?;
    wait_until_archived(&fixture.cluster, &primary).await?;
    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    restore_host
        .verify_full_restore(fixture.cluster.node(&primary).pg_address()?)
        .await
}

const EXPIRE: &str = "backup expire --last 1 --grace 0s";
const ROWS: &str = "SELECT md5(string_agg(g::text, ',' ORDER BY g::text)) FROM goods g";

/// Splits a command that reads the repository itself into arguments, and adds the node's configuration file.
fn with_config<'a>(command: &'a str, config: &'a str) -> Vec<&'a str> {
    command.split(' ').chain(["--config", config]).collect()
}

/// Starts a node with an encrypted repository at `endpoint`, and runs each operation that stores something. Returns the
/// cluster and the ID of its oldest backup, which `EXPIRE` selects.
async fn fill_repository(lab: &Lab, endpoint: &str) -> Result<(Cluster, String)> {
    let [key, old_key] = ["repository.key", "old.key"].map(|name| lab.dir().join(name).display().to_string());
    fs::write(&key, "0f".repeat(32))?;
    let mut cluster = Cluster::builder(lab, "bucket")
        .data_nodes(1)
        .bucket("far", endpoint)
        .build()?;
    let entry = cluster.node_mut("n1").config.archive["repositories"][0].as_table_mut();
    entry
        .context("no repository")?
        .insert("key_file".to_owned(), key.as_str().into());
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let config = cluster.config_path(&primary);
    let run = async |command: &str| cluster.pgctl_ok(&with_config(command, &config)).await;

    cluster.pgctl_ok(&["backup", "create"]).await?;
    let listed = json(&cluster, &with_config("backup list", &config)).await?;
    let oldest = listed[0]["id"].as_str().context("no backup")?.to_owned();
    cluster.pgctl_ok(&["backup", "create"]).await?;
    sql::query(address, "INSERT INTO goods VALUES (-1)").await?;
    cluster.pgctl_ok(&["backup", "create", "--incremental"]).await?;
    cluster.pgctl_ok(&["dump", "create"]).await?;
    cluster.pgctl_ok(&["backup", "drill"]).await?;

    run(&format!("backup pin {oldest} --hold")).await?;
    ensure!(run("backup list").await?.contains("legal hold"));
    run(&format!("backup unpin {oldest} --hold")).await?;
    ensure!(!run("backup list").await?.contains("legal hold"));
    let unpin = format!("backup unpin {oldest}");
    expect_error_id(&cluster, &with_config(&unpin, &config), "not-pinned", &[]).await?;

    fs::copy(&key, &old_key)?;
    fs::write(&key, "1f".repeat(32))?;
    run(&format!("repo rekey --old-key-file {old_key}")).await?;
    sql::query(address, "INSERT INTO goods VALUES (-2)").await?;
    wait_until_archived(&cluster, &primary).await?;
    Ok((cluster, oldest))
}

/// Verifies the repository, compares the rows of a restore, and transfers the archive to another cluster.
async fn restore_and_take_over(cluster: &Cluster) -> Result<()> {
    let config = cluster.config_path("n1");
    cluster
        .pgctl_ok(&with_config("backup verify --repair", &config))
        .await?;
    let expected = sql::value(cluster.node("n1").pg_address()?, ROWS).await?;
    let host = RestoreHost::new(cluster.lab(), cluster, "bare").await?;
    host.restore(&[])?;
    host.start().await?;
    wait_for_value(host.address, ROWS, &expected).await?;
    let take_over = "repo take-over --yes --by 59836c06-a2c1-4c48-b165-deb5d4924b26";
    let taken = json(cluster, &with_config(take_over, &config)).await?;
    ensure!(taken.to_string().contains(r#""taken":true"#), "{taken}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_expiration_needs_the_permission_to_delete() -> Result<()> {
    let lab = Lab::new()?;
    let store = ScriptedStore::start(lab.client_address()).await?;
    let deny_deletion = || {
        store.script(|call| match call.operation {
            Operation::Delete => Behavior::Refuse(403),
            _ => Behavior::Serve,
        });
    };
    deny_deletion();
    let (cluster, oldest) = fill_repository(&lab, &store.endpoint()).await?;
    let config = cluster.config_path("n1");
    let has_key = |text: &str| store.keys().iter().any(|key| key.contains(text));
    for expire in [EXPIRE, "backup expire --last 1"] {
        expect_error_id(
            &cluster,
            &with_config(expire, &config),
            "repository",
            &["s3:DeleteObject"],
        )
        .await?;
        ensure!(!has_key("/expir"), "the failed run left markers");
    }
    cluster
        .pgctl_ok(&with_config(&format!("{EXPIRE} --preview"), &config))
        .await?;
    // With other credentials, the backup expires together with its canceled pin.
    store.reset_script();
    cluster.pgctl_ok(&with_config(EXPIRE, &config)).await?;
    ensure!(!has_key(&oldest), "{:?}", store.keys());
    deny_deletion();
    restore_and_take_over(&cluster).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_works_with_versioning_and_object_lock() -> Result<()> {
    let lab = Lab::new()?;
    let Some(server) = start_s3_server(&lab)? else {
        return Ok(());
    };
    let (cluster, oldest) = fill_repository(&lab, server.endpoint()).await?;
    cluster
        .pgctl_ok(&with_config(EXPIRE, &cluster.config_path("n1")))
        .await?;
    let metadata = format!("backups/{oldest}/backup</Key>");
    ensure!(
        !server
            .request("GET", "?list-type=2", &[], "")?
            .contains(&metadata)
    );
    // The locked version remains behind a delete marker.
    ensure!(
        server
            .request("GET", "?versions=", &[], "")?
            .matches(&metadata)
            .count()
            == 2
    );
    restore_and_take_over(&cluster).await
}
