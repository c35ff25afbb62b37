//! Tests major upgrades of a database with a tablespace on a separate file system, which holds the files of both
//! versions.
//!
//! Each test creates the tablespace `fast` with the table `goods`, and upgrades by one of three methods: copying rows
//! (the default), `--pg-upgrade` or `--copy-files`. The table must then be complete and in its tablespace on every
//! server.

use crate::disks::run_on_host;
use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::tablespaces::mount_tablespace_fs;
use crate::upgrade_fixture::{
    bin_dir_with_wrapper, logs, new_servers, start_upgrade, switch_clusters, switch_writer, two_versions,
    upgradable_cluster, wait_for_phase, writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, Mono, binaries, sql, verify, wait_until};
use std::net::SocketAddr;
use std::path::Path;

/// Returns the row count and the tablespace of the table `goods`, for example `1000 in fast`.
const TABLE_LOCATION: &str = "SELECT count(*) || ' in ' || (SELECT spcname FROM pg_tablespace t JOIN pg_class c ON c.reltablespace = t.oid
    WHERE c.relname = 'goods') FROM goods";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_are_copied_into_the_same_tablespace() -> Result<()> {
    cutover_and_rollback("rows", &[], "following", &["rollback", "--yes"]).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pg_upgrade_links_files_of_a_tablespace() -> Result<()> {
    let rollback_args = ["rollback", "--yes", "--accept-data-loss"];
    cutover_and_rollback("linked", &["--pg-upgrade"], "ready", &rollback_args).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn files_of_a_tablespace_are_copied_and_converted() -> Result<()> {
    cutover_and_rollback("copied", &["--copy-files"], "following", &["rollback", "--yes"]).await
}

/// The upgrade must notice a tablespace that is created while `--copy-files` copies the data. Otherwise its temporary
/// server would replay `CREATE TABLESPACE` and take over the running server's directory.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tablespace_created_during_copy_keeps_its_files() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let tablespace_dir = lab.dir().join("fast");
    let script_path = lab.dir().join("made.sql");
    let [tablespace, goods] = tablespace_statements(&tablespace_dir);
    std::fs::write(&script_path, format!("{tablespace};\n{goods};\n"))?;
    // This wrapper around `pg_basebackup` creates the tablespace on the source just after the files are copied.
    let wrapper_script = format!(
        "for word; do case $word in --host=*|--port=*|--username=*) at=\"$at $word\" ;; esac; done\n\
         {}/psql $at -d postgres -Xv ON_ERROR_STOP=1 -f {} || true",
        old_bin_dir.display(),
        script_path.display()
    );
    let wrapped_dir = bin_dir_with_wrapper(lab.dir(), old_bin_dir, "pg_basebackup", &wrapper_script)?;
    let Some(cluster) = cluster_with_tablespace_fs(&lab, "late", &wrapped_dir, &tablespace_dir).await? else {
        return Ok(());
    };
    let fixture = Fixture::from_cluster(cluster).await?;
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start_upgrade(&fixture, new_bin_dir, &["--copy-files"]).await?;
    wait_for_phase(&fixture, "following").await?;
    let log = std::fs::read_to_string(fixture.cluster.node(&fixture.first_primary).log_path())?;
    ensure!(log.contains("was created during the copy"), "{log}");
    let old_servers = fixture.cluster.pg_addresses();
    wait_for_table_on(&fixture, &old_servers).await?;
    switch_clusters(&fixture, "cutover", "switched").await?;
    wait_for_table_on(&fixture, &new_servers(&old_servers)).await
}

/// Returns two data nodes and a witness, with a separate file system at `tablespace_dir` on each data node. Returns
/// `None` if mounting is not possible.
pub async fn cluster_with_tablespace_fs(
    lab: &Lab,
    name: &str,
    old_bin_dir: &Path,
    tablespace_dir: &Path,
) -> Result<Option<Cluster>> {
    lab.servers_run_as().make_dir(tablespace_dir)?;
    let mut cluster = upgradable_cluster(Cluster::builder(lab, name), old_bin_dir).build()?;
    for name in ["n1", "n2"] {
        cluster.node_mut(name).power_on().await?;
        if !mount_tablespace_fs(cluster.node(name), tablespace_dir)? {
            return Ok(None);
        }
    }
    Ok(Some(cluster))
}

/// Creates a tablespace at `tablespace_dir` and a table in it.
pub async fn create_tablespace_and_table(primary: SocketAddr, tablespace_dir: &Path) -> Result<()> {
    for statement in tablespace_statements(tablespace_dir) {
        sql::query(primary, &statement).await?;
    }
    Ok(())
}

/// Returns two separate statements, because `CREATE TABLESPACE` cannot run in a transaction.
fn tablespace_statements(tablespace_dir: &Path) -> [String; 2] {
    let goods = "CREATE TABLE goods (id int PRIMARY KEY) TABLESPACE fast; INSERT INTO goods SELECT generate_series(1, 1000)";
    [
        format!("CREATE TABLESPACE fast LOCATION '{}'", tablespace_dir.display()),
        goods.to_owned(),
    ]
}

/// Starts an upgrade with the options `method_args`, and waits for `phase_before_cutover`. Then switches the clients to
/// the new version (the cutover), rolls back, and checks the tablespace after each step.
async fn cutover_and_rollback(
    name: &str,
    method_args: &[&str],
    phase_before_cutover: &str,
    rollback_args: &[&str],
) -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let tablespace_dir = lab.dir().join("fast");
    let Some(cluster) = cluster_with_tablespace_fs(&lab, name, old_bin_dir, &tablespace_dir).await? else {
        return Ok(());
    };
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let old_servers = fixture.cluster.pg_addresses();
    let new_addresses = new_servers(&old_servers);
    let all_servers = [old_servers.clone(), new_addresses.clone()].concat();
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    create_tablespace_and_table(old_primary, &tablespace_dir).await?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    // The plan must mention the tablespace's file system.
    let (to, bin_dir) = (
        binaries::major_version(new_bin_dir).to_string(),
        new_bin_dir.display().to_string(),
    );
    let plan = ["upgrade", "plan", "--to", &to, "--bin-dir", &bin_dir];
    let plan = fixture.cluster.pgctl_ok(&plan).await?;
    ensure!(
        plan.contains(&format!(" in {}", tablespace_dir.display())),
        "the plan does not name the tablespace's volume: {plan}"
    );

    // Upgrade and cut over. The new writer knows the servers of both versions, so it can follow the cutover.
    start_upgrade(&fixture, new_bin_dir, method_args).await?;
    wait_for_phase(&fixture, phase_before_cutover).await?;
    let writes_before_cutover = switch_writer(&mut fixture, &all_servers).await?;
    switch_clusters(&fixture, "cutover", "switched")
        .await
        .with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    // The new version must have every earlier write and the table. The files of both versions exist side by side.
    let new_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&new_primary),
        "clients are still at {new_primary}"
    );
    let verdict = verify(new_primary, &writes_before_cutover).await?;
    ensure!(
        verdict.lost.is_empty() && verdict.duplicates.is_empty(),
        "{verdict:?}"
    );
    wait_for_table_on(&fixture, &new_addresses).await?;
    let versions = [old_bin_dir, new_bin_dir].map(|dir| binaries::major_version(dir));
    wait_for_version_dirs(&fixture, &tablespace_dir, &versions).await?;

    // Roll back. The clients must return to the old servers, which still have the table.
    fixture
        .cluster
        .pgctl_ok(&[&["upgrade"], rollback_args].concat())
        .await
        .with_context(|| logs(&fixture))?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await
        .with_context(|| logs(&fixture))?;
    let primary_after_rollback = writable_server(&all_servers).await?;
    ensure!(
        old_servers.contains(&primary_after_rollback),
        "clients are still at {primary_after_rollback}"
    );
    wait_for_table_on(&fixture, &old_servers).await?;
    // An upgrade that replicates outlives its rollback, so abort it. Only the old version's files may then remain.
    if phase_before_cutover == "following" {
        fixture.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;
    }
    wait_for_version_dirs(&fixture, &tablespace_dir, &versions[..1]).await
}

/// Waits until each of `servers` has all rows of `goods` in the tablespace `fast`.
pub async fn wait_for_table_on(fixture: &Fixture, servers: &[SocketAddr]) -> Result<()> {
    let waiting = lab::wait_for_rows(
        "every server has the table in its tablespace",
        RECOVERY_TIMEOUT,
        || async {
            for server in servers {
                let found = sql::value(*server, TABLE_LOCATION).await?;
                ensure!(found == "1000 in fast", "{server}: {found}");
            }
            Ok(())
        },
    );
    waiting.await.with_context(|| logs(fixture))
}

/// Waits until the tablespace directory on every node has files of exactly these versions, ignoring those that were set
/// aside.
async fn wait_for_version_dirs(fixture: &Fixture, tablespace_dir: &Path, versions: &[u32]) -> Result<()> {
    let dir = tablespace_dir.to_str().context("the path is not UTF-8")?;
    let expected: Vec<String> = versions.iter().map(u32::to_string).collect();
    let waiting = wait_until(
        "the tablespace has files of exactly the expected versions",
        RECOVERY_TIMEOUT,
        || async {
            for node in fixture.cluster.data_nodes() {
                let listing = run_on_host(node, "ls", &["-A", dir])?;
                // The entries have names like `PG_15_202209061`. Any other name is kept as is, and fails the check.
                // A name with a dot is a directory that was set aside.
                let present = listing.lines().filter(|name| !name.contains('.'));
                let present: Vec<&str> = present
                    .map(|name| name.split('_').nth(1).unwrap_or(name))
                    .collect();
                ensure!(present == expected, "{}: {listing}", node.name());
            }
            Ok(())
        },
    );
    waiting.await.with_context(|| logs(fixture))
}
