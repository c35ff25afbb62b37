//! Tests how an agent reinitializes its standby: resuming a copy, reusing old data, and completing a restore after the
//! primary changed.
//!
//! A failpoint is a named place in the agent's code at which a test can make it die. `pgctl explain --shut` lists the
//! failing checks with their remedies.

use crate::archive::create_repository_dir;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql, wait_until};
use std::fs;

/// Creates a table of about 100 MB that is never modified afterward.
const FILLER: &str = "CREATE TABLE filler WITH (autovacuum_enabled = off) AS \
                      SELECT g AS id, repeat(md5(g::text), 30) AS content FROM generate_series(1, 90000) g";
/// A hash of the filler table's content.
const DIGEST: &str = "SELECT md5(string_agg(md5(id || content), '' ORDER BY id)) FROM filler";

async fn start_with_filler(lab: &Lab, cluster_name: &str) -> Result<Fixture> {
    let fixture = Fixture::start(lab, cluster_name, |cluster| cluster.data_nodes(2).witnesses(1)).await?;
    let primary = fixture.cluster.node(&fixture.first_primary);
    primary.sql(FILLER).await?;
    // Make the standby's pages identical to the primary's, so that a copy can reuse them. Replayed rows differ in their
    // command IDs until a full-page image replaces them, and the first change after a checkpoint writes such an image.
    primary.sql("CHECKPOINT").await?;
    primary.sql("VACUUM FREEZE filler").await?;
    primary.sql("CHECKPOINT").await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    Ok(fixture)
}

/// Returns the bytes that the node's last copy did not have to transfer.
fn reused_bytes(fixture: &Fixture, standby_name: &str) -> Result<u64> {
    let node = fixture.cluster.node(standby_name);
    let log = fs::read_to_string(node.log_path())?;
    let line = log.lines().rfind(|line| line.contains("copied the differences"));
    let line = line.with_context(|| format!("the copy started over:\n{}", node.log_tail(30)))?;
    let field = |key: &str| -> Result<u64> {
        let (_, rest) = line.split_once(key).context(line.to_owned())?;
        let mut numbers = rest.split(|it: char| !it.is_ascii_digit());
        Ok(numbers.find(|it| !it.is_empty()).context("a number")?.parse()?)
    };
    Ok(field("total_bytes")?.saturating_sub(field("fetched_bytes")?))
}

/// Promotes `standby_name`, which must have the filler and every acknowledged row.
async fn promote_and_check(fixture: Fixture, standby_name: &str) -> Result<()> {
    let cluster = &fixture.cluster;
    let expected = sql::value(cluster.node(&fixture.first_primary).pg_address()?, DIGEST).await?;
    cluster
        .pgctl_ok(&["switchover", "--to", standby_name, "--yes"])
        .await?;
    assert_eq!(
        sql::value(cluster.node(standby_name).pg_address()?, DIGEST).await?,
        expected
    );
    fixture.finish().await.map(drop)
}

/// Powers the standby off and deletes its data directory, so that it needs a new copy at its next start.
fn lose_data(fixture: &mut Fixture, standby_name: &str) -> Result<()> {
    let node = fixture.cluster.node_mut(standby_name);
    node.power_off()?;
    Ok(fs::remove_dir_all(node.data_dir()?)?)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_copy_resumes_after_a_power_loss() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = start_with_filler(&lab, "resumed").await?;
    let standby_name = fixture.standbys[0].clone();
    lose_data(&mut fixture, &standby_name)?;
    let node = fixture.cluster.node_mut(&standby_name);
    node.arm_failpoint("standby-copy-half-done")?;
    node.start().await?;
    node.wait_for_failpoint("standby-copy-half-done").await?;
    node.power_off()?;
    node.start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let reused = reused_bytes(&fixture, &standby_name)?;
    // The copy died when it was half done, so a good part of the 100 MB must not be transferred again.
    ensure!(reused > 30_000_000, "{reused}");
    promote_and_check(fixture, &standby_name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reinit_transfers_only_what_differs() -> Result<()> {
    let lab = Lab::new()?;
    let fixture = start_with_filler(&lab, "delta").await?;
    let standby_name = fixture.standbys[0].clone();
    let standby = fixture.cluster.node(&standby_name).pg_address()?;
    // Wait until the standby has replayed the `VACUUM FREEZE`.
    let frozen = "SELECT relallvisible > 0 FROM pg_class WHERE relname = 'filler'";
    wait_for_value(standby, frozen, "t").await?;
    fixture
        .cluster
        .pgctl_ok(&["reinit", &standby_name, "--yes"])
        .await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let reused = reused_bytes(&fixture, &standby_name)?;
    ensure!(reused > 80_000_000, "{reused}");
    promote_and_check(fixture, &standby_name).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_standby_starts_although_the_primary_has_changed() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = Fixture::start(&lab, "restored", |cluster| cluster.repository(&repository)).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    let (target, standby_name) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    // The standby restores the backup, and its agent dies right afterward. Meanwhile, `target` becomes primary.
    lose_data(&mut fixture, &standby_name)?;
    let node = fixture.cluster.node_mut(&standby_name);
    node.arm_failpoint("standby-restored")?;
    node.start().await?;
    node.wait_for_failpoint("standby-restored").await?;
    fixture
        .cluster
        .pgctl_ok(&["switchover", "--to", &target, "--yes"])
        .await?;
    fixture.cluster.node_mut(&standby_name).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let log = fs::read_to_string(fixture.cluster.node(&standby_name).log_path())?;
    // The agent must have used the restored files instead of restoring again.
    assert_eq!(log.matches("restored backup").count(), 1);
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_is_restored_from_the_repository_that_can_be_listed() -> Result<()> {
    let lab = Lab::new()?;
    let (near, far, key) = (
        create_repository_dir(&lab)?,
        lab.dir().join("far"),
        lab.dir().join("key"),
    );
    fs::create_dir(&far)?;
    fs::write(&key, "0f".repeat(32))?;
    let mut fixture = Fixture::start(&lab, "listed", |cluster| {
        cluster.repository(&near).encrypted_repository("far", &far, &key)
    })
    .await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    for incarnation in crate::archive::incarnations(&near)? {
        let backups = incarnation.join("backups");
        fs::remove_dir_all(&backups)?;
        std::os::unix::fs::symlink(&backups, &backups)?;
    }
    let standby_name = fixture.standbys[0].clone();
    lose_data(&mut fixture, &standby_name)?;
    fixture.cluster.node_mut(&standby_name).start().await?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let log = fs::read_to_string(fixture.cluster.node(&standby_name).log_path())?;
    ensure!(log.contains("restored backup"), "{log}");
    fixture.finish().await.map(drop)
}

/// Returns a cluster and the name of a standby that cannot finish starting. It lacks a WAL segment that it needs to
/// become consistent, and its agent has started it without a server to stream from.
async fn with_inconsistent_standby(lab: &Lab) -> Result<(Fixture, String)> {
    let fixture = Fixture::start(lab, "incomplete", |cluster| cluster).await?;
    let (target, standby_name) = (fixture.standbys[0].clone(), fixture.standbys[1].clone());
    let cluster = &fixture.cluster;
    let primary = cluster.node(&fixture.first_primary);
    // Make a change in a new WAL segment, and wait until the standby has replayed it.
    primary.sql("SELECT pg_switch_wal()").await?;
    primary.sql("CREATE TABLE late AS SELECT 1 AS id").await?;
    let segment = sql::value(
        primary.pg_address()?,
        "SELECT pg_walfile_name(pg_current_wal_lsn())",
    )
    .await?;
    let node = cluster.node(&standby_name);
    wait_for_value(node.pg_address()?, "SELECT id FROM late", "1").await?;

    // `pgctl fence` shuts the server down, which writes the pages that the last segment has changed.
    cluster.pgctl_ok(&["fence", &standby_name, "--yes"]).await?;
    wait_until("the standby has shut down", RECOVERY_TIMEOUT, || async {
        ensure!(node.postmaster_pid().is_none());
        Ok(())
    })
    .await?;
    // Delete that segment, change the primary, and let the standby start again.
    fs::remove_file(node.data_dir()?.join("pg_wal").join(segment))?;
    cluster
        .pgctl_ok(&["switchover", "--to", &target, "--yes"])
        .await?;
    cluster.pgctl_ok(&["unfence", &standby_name]).await?;
    wait_until("explain names the remedy", RECOVERY_TIMEOUT, || async {
        let explanation = cluster.pgctl_ok(&["explain", "--shut"]).await?;
        ensure!(
            explanation.contains(&format!("pgctl reinit {standby_name}")),
            "{explanation}"
        );
        Ok(())
    })
    .await?;
    Ok((fixture, standby_name))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_never_becomes_consistent_is_explained_and_reinitialized() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, standby_name) = with_inconsistent_standby(&lab).await?;
    fixture
        .cluster
        .pgctl_ok(&["reinit", &standby_name, "--yes"])
        .await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_standby_that_lacks_wal_to_become_consistent_gets_it_from_the_primary() -> Result<()> {
    let lab = Lab::new()?;
    let (fixture, standby_name) = with_inconsistent_standby(&lab).await?;
    // The marker would disappear if the data directory were replaced.
    let marker = fixture.cluster.node(&standby_name).data_dir()?.join("original");
    fs::write(&marker, "")?;
    fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT * 2).await?;
    ensure!(marker.exists(), "the data directory was replaced");
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn data_that_still_needs_wal_starts_after_an_aborted_in_place_restore() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut fixture = Fixture::start(&lab, "putback", |cluster| cluster.repository(&repository)).await?;
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    let standby_name = fixture.standbys[1].clone();
    lose_data(&mut fixture, &standby_name)?;
    let cluster = &mut fixture.cluster;
    let node = cluster.node_mut(&standby_name);
    node.arm_failpoint("standby-restored")?;
    node.start().await?;
    node.wait_for_failpoint("standby-restored").await?;
    // During a pause the agent does not start the server.
    cluster.pgctl_ok(&["pause"]).await?;
    cluster.node_mut(&standby_name).start().await?;
    // Restore in place on that node, which sets its unfinished copy aside. The abort then moves the copy back.
    let restore = [
        "restore",
        "--in-place",
        "--yes",
        "--to-immediate",
        "--node",
        &standby_name,
    ];
    wait_until("the node accepts the restore", RECOVERY_TIMEOUT, || {
        cluster.pgctl_ok(&restore)
    })
    .await?;
    cluster.pgctl_ok(&["resume"]).await?;
    cluster.pgctl_ok(&["restore", "--abort", "--yes"]).await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_delayed_standby_catches_up_when_its_tag_is_removed() -> Result<()> {
    let lab = Lab::new()?;
    let mut fixture = Fixture::start(&lab, "delayed", |cluster| {
        cluster.timing("default").rollout_role("app")
    })
    .await?;
    let (cluster, standby_name) = (&mut fixture.cluster, fixture.standbys[1].clone());
    let standby = cluster.node(&standby_name).pg_address()?;
    cluster
        .pgctl_ok(&["member", "tag", &standby_name, "delay=1h"])
        .await?;
    let waits = "SELECT wait_event FROM pg_stat_activity WHERE backend_type = 'startup'";
    wait_for_value(standby, waits, "RecoveryApplyDelay").await?;

    // A backfill does not wait for the delayed standby, although that exceeds the limit.
    let primary = cluster.node(&fixture.first_primary).pg_address()?;
    let setup = "CREATE ROLE app LOGIN; CREATE TABLE t (id int PRIMARY KEY, x int); ALTER TABLE t OWNER TO app; \
                 INSERT INTO t SELECT generate_series(1, 30000); ANALYZE t";
    lab::sql::query(primary, setup).await?;
    let script = tempfile::NamedTempFile::new()?;
    std::fs::write(&script, "UPDATE t SET x = id")?;
    let path = script.path().display().to_string();
    cluster
        .pgctl_ok(&[
            "ddl",
            "apply",
            "--yes",
            "--database=postgres",
            "--max-lag-mb=1",
            &path,
        ])
        .await?;
    wait_for_value(primary, "SELECT count(x) FROM t", "30000").await?;

    cluster.node_mut(&standby_name).power_off()?;
    cluster.node_mut(&standby_name).start().await?;
    wait_for_value(standby, waits, "RecoveryApplyDelay").await?;
    cluster
        .pgctl_ok(&["member", "tag", &standby_name, "--unset", "delay"])
        .await?;
    wait_for_value(standby, "SHOW recovery_min_apply_delay", "0").await?;
    fixture.finish().await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_standby_crosses_two_promotions_in_one_segment() -> Result<()> {
    let lab = Lab::new()?;
    let builder = lab::Cluster::builder(&lab, "crossing").repository(&create_repository_dir(&lab)?);
    let mut cluster = builder
        .timing("default")
        .parameter("archive_timeout", "1h")
        .build()?;
    let (first, _) = crate::fixture::start_with_goods(&mut cluster).await?;
    cluster.pgctl_ok(&["backup", "create"]).await?;
    cluster.pgctl_ok(&["switchover", "--yes"]).await?;
    let second = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    ensure!(second != first);
    cluster.node(&second).sql("INSERT INTO goods VALUES (0)").await?;
    cluster.node_mut(&second).power_off()?;
    fs::remove_dir_all(cluster.node(&second).data_dir()?)?;
    cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    cluster.node_mut(&second).start().await?;
    cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let mut entries = fs::read_dir(cluster.node(&second).host().dir())?.flatten();
    let was_copied_again = entries.any(|entry| entry.file_name().to_string_lossy().contains(".diverged-"));
    ensure!(
        !was_copied_again,
        "the restored data was set aside:\n{}",
        cluster.node(&second).log_tail(30)
    );
    wait_for_value(
        cluster.node(&second).pg_address()?,
        "SELECT count(*) FROM goods",
        "1001",
    )
    .await
}
