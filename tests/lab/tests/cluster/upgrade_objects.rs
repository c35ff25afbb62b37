//! Tests that a major upgrade migrates or reports every object that is not a table row. The clusters are compared with
//! `pg_dumpall`.
//!
//! In the phase `following`, the new cluster replicates from the old one. A cutover switches the clients to it, and a
//! rollback switches them back. With `--replace`, the new cluster finally takes over the old one's name and ports.

use crate::archive::{create_repository_dir, incarnations};
use crate::fixture::{Fixture, RECOVERY_TIMEOUT, wait_for_value};
use crate::upgrade_fixture::{
    ensure_replaced, logs, new_servers, query_via_socket, start_upgrade, switch_clusters, two_versions,
    upgradable_cluster, upgrade_status, wait_for_phase, writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{Lab, Mono, sql, verify, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::path::Path;

/// The statements that create the objects before the upgrade starts. Each element is a database name and one
/// transaction to run there.
const BEFORE_START: &[(&str, &str)] = &[
    ("postgres", "ALTER TABLE lab_writes REPLICA IDENTITY FULL"),
    ("postgres", "CREATE ROLE app LOGIN PASSWORD 'one'; CREATE ROLE leaver; CREATE ROLE staff"),
    ("postgres", "CREATE DATABASE shop ENCODING 'LATIN1' LOCALE 'C' TEMPLATE template0"),
    ("postgres", "CREATE DATABASE golden IS_TEMPLATE true"),
    ("golden", "CREATE TABLE seed AS SELECT 1 AS id"),
    ("template1", "CREATE TABLE base (id int)"),
    (
        "shop",
        "CREATE TABLE note (id serial PRIMARY KEY, tenant text DEFAULT 'Müller'); INSERT INTO note DEFAULT VALUES;
         ALTER TABLE note OWNER TO app, ENABLE ROW LEVEL SECURITY, FORCE ROW LEVEL SECURITY;
         CREATE POLICY own ON note USING (tenant = user);
         CREATE TABLE price (id int PRIMARY KEY, n int); INSERT INTO price VALUES (1, -1);
         ALTER TABLE price ADD CHECK (n > 0) NOT VALID; ALTER TABLE price OWNER TO leaver;
         CREATE DOMAIN amount AS int; ALTER DOMAIN amount ADD CONSTRAINT positive CHECK (VALUE > 0) NOT VALID;
         COMMENT ON CONSTRAINT positive ON DOMAIN amount IS 'for new rows';
         GRANT SELECT ON note TO staff; GRANT UPDATE (n) ON price TO app;
         CREATE MATERIALIZED VIEW total AS SELECT count(*) AS n FROM note;
         CREATE MATERIALIZED VIEW doubled AS SELECT 2 * sum(n) FROM total;
         CREATE FOREIGN DATA WRAPPER w; CREATE SERVER s FOREIGN DATA WRAPPER w OPTIONS (host 'h', dbname 'd');
         CREATE SEQUENCE restarted; CREATE UNLOGGED TABLE cache AS SELECT 1 AS id",
    ),
];

/// Changes on the old cluster while the new one replicates from it.
const AFTER_START: &[(&str, &str)] = &[
    (
        "postgres",
        "ALTER ROLE app PASSWORD 'two' VALID UNTIL '2100-01-01' CONNECTION LIMIT 7; CREATE ROLE joiner IN ROLE staff;
         ALTER ROLE app SET search_path = shop, \"a b\"; REVOKE CONNECT ON DATABASE shop FROM PUBLIC;
         GRANT CONNECT ON DATABASE shop TO staff; COMMENT ON ROLE app IS 'the application'",
    ),
    ("golden", "INSERT INTO seed VALUES (2)"),
    (
        "shop",
        "REASSIGN OWNED BY leaver TO staff; DROP ROLE leaver;
         SELECT lo_from_bytea(4711, convert_to(repeat('contract', 200000), 'UTF8')); SELECT setval('restarted', 42, false);
         COMMENT ON CONSTRAINT positive ON DOMAIN amount IS 'changed'; COMMENT ON COLUMN note.tenant IS 'größer'; INSERT INTO note DEFAULT VALUES;
         REFRESH MATERIALIZED VIEW total; REFRESH MATERIALIZED VIEW doubled",
    ),
];

/// Changes on the new cluster, which a rollback must bring to the old one.
const AFTER_CUTOVER: &[(&str, &str)] = &[
    (
        "postgres",
        "ALTER ROLE app PASSWORD 'three'; REVOKE staff FROM joiner; ALTER ROLE app RESET search_path",
    ),
    (
        "shop",
        "SELECT lo_put(4711, 3, 'x'), lo_from_bytea(4712, ''); INSERT INTO note DEFAULT VALUES",
    ),
];

async fn run(server: SocketAddr, statements: &[(&str, &str)]) -> Result<()> {
    for (database, statement) in statements {
        sql::query_in(server, database, statement).await?;
    }
    Ok(())
}

/// Returns the lines of the new version's `pg_dumpall`, without the test's writer, the agents' objects and the rows of
/// unlogged tables, whose loss the test accepts.
async fn dump(bin_dir: &Path, server: SocketAddr) -> Result<BTreeSet<String>> {
    let output = tokio::process::Command::new(bin_dir.join("pg_dumpall"))
        .args([
            "--inserts",
            "--no-unlogged-table-data",
            "--encoding=UTF8",
            "--exclude-database=postgres",
        ])
        .arg(format!(
            "--dbname=host={} port={} user=postgres",
            server.ip(),
            server.port()
        ))
        .output()
        .await?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let text = String::from_utf8(output.stdout)?;
    let is_relevant = |line: &&str| {
        let is_statement = line.starts_with(char::is_uppercase) || line.starts_with("    ");
        is_statement && !line.contains("pgctl")
    };
    let lines = text.lines().filter(is_relevant);
    // The versions qualify columns and print membership options differently.
    let normalize = |line: &str| {
        line.replace("total.n", "n")
            .replace(" WITH INHERIT TRUE", "")
            .replace(" GRANTED BY postgres", "")
    };
    Ok(lines.map(normalize).collect())
}

/// Fails if the dumps differ, or are so short that the comparison would prove nothing.
fn ensure_same_dump(before: &BTreeSet<String>, after: &BTreeSet<String>) -> Result<()> {
    let truncated = |lines: std::collections::btree_set::Difference<'_, String>| -> Vec<String> {
        lines.map(|line| line.chars().take(200).collect()).collect()
    };
    let (lost, added) = (
        truncated(before.difference(after)),
        truncated(after.difference(before)),
    );
    ensure!(
        before.len() > 30 && before == after,
        "lost: {lost:#?}\nadded: {added:#?}"
    );
    Ok(())
}

async fn member_tags(fixture: &Fixture, name: &str) -> Result<Value> {
    let cluster: Value = serde_json::from_str(&fixture.cluster.pgctl_ok(&["list", "-o", "json"]).await?)?;
    let mut members = cluster["members"].as_array().context("members")?.iter();
    Ok(members
        .find(|member| member["name"] == name)
        .context("the member")?["tags"]
        .clone())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_objects_that_clients_keep_changing_do_not_prevent_a_cutover() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "blobs", |cluster| upgradable_cluster(cluster, old_bin_dir)).await?;
    let addresses = fixture.cluster.pg_addresses();
    let old_primary = writable_server(&addresses).await?;
    sql::query(old_primary, "ALTER TABLE lab_writes REPLICA IDENTITY FULL").await?;
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;

    // Each transaction replaces the only large object, until the cutover ends the session.
    let client = sql::connect(old_primary).await?;
    let replace = "SELECT lo_unlink(oid) FROM pg_largeobject_metadata; SELECT lo_from_bytea(0, 'x')";
    client.batch_execute(replace).await?;
    let keep_replacing = async { while client.batch_execute(replace).await.is_ok() {} };
    let cutover = fixture.cluster.pgctl_ok(&["upgrade", "cutover", "--yes"]);
    let writes = async {
        keep_replacing.await;
        std::future::pending().await
    };
    tokio::select! {
        result = cutover => result.with_context(|| logs(&fixture))?,
        never = writes => never,
    };
    let objects = "SELECT lo_get(oid) FROM pg_largeobject_metadata";
    let copied = sql::query(writable_server(&addresses).await?, objects).await?;
    ensure!(copied == [[Some("\\x78".to_owned())]], "{copied:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_upgraded_cluster_is_the_same_cluster() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let repository = create_repository_dir(&lab)?;
    let configure = |cluster| upgradable_cluster(cluster, old_bin_dir).repository(&repository);
    let mut fixture = Fixture::start(&lab, "same", configure).await?;
    let addresses = fixture.cluster.pg_addresses();
    let old_primary = writable_server(&addresses).await?;
    // Create the objects, an `ALTER SYSTEM` setting and a backup, then start the upgrade.
    run(old_primary, BEFORE_START).await?;
    for server in &addresses {
        sql::query(*server, "ALTER SYSTEM SET work_mem = '77MB'").await?;
    }
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    start_upgrade(&fixture, new_bin_dir, &["--replace"]).await?;
    wait_for_phase(&fixture, "following").await?;

    // During the upgrade, change objects, a setting, a member tag and `pg_hba.conf`. All must reach the new cluster.
    run(old_primary, AFTER_START).await?;
    let standby = fixture.standbys[0].clone();
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "postgres.datestyle=iso, dmy"])
        .await?;
    fixture
        .cluster
        .pgctl_ok(&["member", "tag", &standby, "rack=7"])
        .await?;
    for node in fixture.cluster.data_nodes() {
        let mut file = std::fs::OpenOptions::new()
            .append(true)
            .open(node.data_dir()?.join("pg_hba.conf"))?;
        writeln!(file, "host all late 192.0.2.0/24 reject")?;
    }
    let before = dump(new_bin_dir, old_primary).await?;
    // The rows of an unlogged table would be lost, so the cutover needs explicit consent.
    let refused = fixture.cluster.pgctl(&["upgrade", "cutover", "--yes"]).await?;
    let reason = String::from_utf8_lossy(&refused.stderr);
    ensure!(
        reason.contains("--accept 'unlogged-table:shop:public.cache': ")
            && reason.contains("has rows, which are not replicated\n"),
        "{reason}"
    );
    let cutover = ["upgrade", "cutover", "--yes", "--accept", "unlogged-table:shop:*"];
    fixture
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&fixture))?;
    // The new cluster listens on the next port. It must have the same objects, and refreshed materialized views.
    let new_primary = writable_server(&addresses).await?;
    ensure!(
        new_primary.port() == old_primary.port() + 1,
        "clients are at {new_primary}"
    );
    ensure_same_dump(&before, &dump(new_bin_dir, new_primary).await?)?;
    ensure!(sql::query_in(new_primary, "shop", "TABLE doubled").await? == [[Some("4".to_owned())]]);

    // Changes on the new cluster must survive a rollback.
    run(new_primary, AFTER_CUTOVER).await?;
    let before = dump(new_bin_dir, new_primary).await?;
    switch_clusters(&fixture, "rollback", "following").await?;
    ensure_same_dump(
        &before,
        &dump(new_bin_dir, writable_server(&addresses).await?).await?,
    )?;
    // Cut over again and finish. The member's tag must remain, and the upgrade must have taken a backup.

    fixture
        .cluster
        .pgctl_ok(&cutover)
        .await
        .with_context(|| logs(&fixture))?;
    fixture
        .cluster
        .pgctl_ok(&["upgrade", "finish", "--yes"])
        .await
        .with_context(|| logs(&fixture))?;
    ensure_replaced(&fixture).await?;
    ensure!(member_tags(&fixture, &standby).await?["rack"] == "7");
    let config = fixture.cluster.config_path(&standby);
    let backups = fixture
        .cluster
        .pgctl_ok(&["backup", "list", "--config", &config])
        .await?;
    ensure!(backups.contains("upgrade-"), "{backups}");
    // The repository keeps each system identifier's backups in a separate directory, an incarnation. The old version's
    // must be marked as superseded, and its backups can then expire.
    let superseded = incarnations(&repository)?
        .into_iter()
        .find(|it| it.join("successor").exists());
    let superseded = superseded.context("the old version's backups in the repository name no successor")?;
    let superseded = superseded.file_name().unwrap_or_default().display().to_string();
    let expire = [
        "backup",
        "expire",
        "--config",
        &config,
        "--incarnation",
        &superseded,
        "--last",
        "1",
        "--grace",
        "0s",
        "-o",
        "json",
    ];
    let expired: Value = serde_json::from_str(&fixture.cluster.pgctl_ok(&expire).await?)?;
    ensure!(expired[0]["deleted"]["backups"][0].is_string(), "{expired}");

    // Restart every node. Their `node.toml` files still name the old version.
    for name in fixture.cluster.names() {
        fixture.cluster.node_mut(&name).power_off()?;
    }
    for name in fixture.cluster.names() {
        fixture.cluster.node_mut(&name).start().await?;
    }
    fixture.writable_after(Mono::now()).await?;
    let final_primary = writable_server(&addresses).await?;
    // The `ALTER SYSTEM` setting, the cluster setting and the `pg_hba.conf` entry must all have survived.
    let settings = "SELECT concat_ws('; ', current_setting('work_mem'), current_setting('datestyle'), \
                    (SELECT auth_method FROM pg_hba_file_rules WHERE user_name = '{late}'))";
    wait_for_value(final_primary, settings, "77MB; ISO, DMY; reject").await?;
    let verdict = verify(final_primary, &fixture.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn plan_and_status_name_tables_that_cannot_replicate() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let fixture = Fixture::start(&lab, "named", |cluster| upgradable_cluster(cluster, old_bin_dir)).await?;
    let primary = writable_server(&fixture.cluster.pg_addresses()).await?;
    // Each table in the schema `bad` cannot be replicated, for the reason that its name gives. The plan must block the
    // upgrade and name them all.
    let tables = "ALTER TABLE lab_writes REPLICA IDENTITY FULL; CREATE TABLE a (id int PRIMARY KEY);
        CREATE TABLE fine (name varchar(9), tags text[], at tstzrange, price numeric(9, 2)); ALTER TABLE fine REPLICA IDENTITY FULL;
        CREATE SCHEMA bad; SET LOCAL search_path = bad;
        CREATE TABLE no_index (id int PRIMARY KEY, k int NOT NULL); CREATE UNIQUE INDEX i ON no_index (k);
        ALTER TABLE no_index REPLICA IDENTITY USING INDEX i; DROP INDEX i;
        CREATE TABLE generated_key (n int, id int GENERATED ALWAYS AS (n + 1) STORED PRIMARY KEY);
        CREATE DOMAIN points AS point[]; CREATE TABLE no_equality (p points); ALTER TABLE no_equality REPLICA IDENTITY FULL;
        CREATE FUNCTION digits(a text) RETURNS int IMMUTABLE LANGUAGE sql AS 'SELECT length(a)';
        CREATE FUNCTION is_fine(a text) RETURNS bool IMMUTABLE LANGUAGE plpgsql AS 'BEGIN RETURN digits(a) > 0; END';
        CREATE TABLE no_path (id int PRIMARY KEY, number text CHECK (is_fine(number)));
        CREATE FUNCTION is_known(a int) RETURNS bool LANGUAGE plpgsql AS 'BEGIN RETURN EXISTS (SELECT FROM no_path); END';
        CREATE TABLE no_path_to_table (id int PRIMARY KEY CHECK (is_known(id)))";
    sql::query(primary, tables).await?;
    let refused = start_upgrade(&fixture, new_bin_dir, &["-o", "json"])
        .await
        .err()
        .context("the plan must block")?;
    let refused = format!("{refused:#}");
    for table in [
        "no_index",
        "generated_key",
        "no_equality",
        "no_path",
        "no_path_to_table",
    ] {
        ensure!(
            refused.contains(&format!("postgres: bad.{table}: ")),
            "{table}: {refused}"
        );
    }
    sql::query(primary, "DROP SCHEMA bad CASCADE").await?;
    // A rehearsal must detect a view that the new version cannot load. Version 17 removed this function. The role
    // `tester` serves as the preview role below.
    let removed = "CREATE VIEW writes AS SELECT pg_stat_get_buf_written_backend();
                   CREATE ROLE tester LOGIN PASSWORD 'secret'; GRANT ALL ON a TO tester";
    sql::query(primary, removed).await?;
    let (to, bin_dir) = (
        lab::binaries::major_version(new_bin_dir).to_string(),
        new_bin_dir.display().to_string(),
    );
    let rehearse = [
        "upgrade",
        "plan",
        "--rehearse",
        "--to",
        &to,
        "--bin-dir",
        &bin_dir,
    ];
    let plan = String::from_utf8(fixture.cluster.pgctl(&rehearse).await?.stdout)?;
    ensure!(
        plan.contains("pg_stat_get_buf_written_backend() does not exist"),
        "{plan}"
    );
    sql::query(primary, "DROP VIEW writes").await?;
    fixture.cluster.pgctl_ok(&rehearse).await?;
    // The preview role may read from the new cluster before the cutover, so it must not be privileged.
    let refused = start_upgrade(&fixture, new_bin_dir, &["--preview-role", "postgres"])
        .await
        .err();
    ensure!(format!("{refused:?}").contains("is privileged"), "{refused:?}");
    start_upgrade(&fixture, new_bin_dir, &["--preview-role", "tester"]).await?;
    wait_for_phase(&fixture, "following").await?;
    wait_until(
        "the preview role can read on the new standby only",
        RECOVERY_TIMEOUT,
        || async {
            let mut outputs = String::new();
            for server in new_servers(&fixture.cluster.pg_addresses()) {
                let output = tokio::process::Command::new(new_bin_dir.join("psql"))
                    .args(["-AtX", "-c", "SELECT pg_is_in_recovery(), count(*) FROM a"])
                    .arg(format!(
                        "host={} port={} dbname=postgres user=tester password=secret",
                        server.ip(),
                        server.port()
                    ))
                    .output();
                outputs += &String::from_utf8(output.await?.stdout)?;
            }
            // Exactly one server must answer: the one in recovery (`t`), with no rows in `a`.
            ensure!(outputs == "t|0\n", "{outputs}");
            Ok(())
        },
    )
    .await?;

    // Runs a query on the new cluster's servers in turn, and returns the first successful result.
    let on_the_subscriber = |query: &str| {
        let mut results = fixture
            .cluster
            .data_nodes()
            .map(|node| query_via_socket(&lab, node, primary.port() + 1, query));
        results
            .find_map(Result::ok)
            .context("no new server accepts writes")
    };
    // A conflicting row on the subscriber makes replication fail until the row is deleted.
    on_the_subscriber("INSERT INTO a VALUES (1)")?;
    sql::query(primary, "INSERT INTO a VALUES (1)").await?;
    // Waits until the metric has the value `failing`: 1 while replication fails, and 0 otherwise. With 1, the status
    // must also name the table.
    let wait_for_failing_metric = async |failing: u8| {
        wait_until("the status and the metrics agree", RECOVERY_TIMEOUT, || async {
            let status = upgrade_status(&fixture).await?;
            let error = status["upgrade"]["error"].as_str().context("an error field")?;
            ensure!(error.contains("\"public.a\"") == (failing == 1), "{status}");
            let metrics = fixture
                .cluster
                .node(&fixture.first_primary)
                .http("/metrics")
                .await?
                .body;
            let mut lines = metrics
                .lines()
                .filter(|line| line.starts_with("pgctl_upgrade_replication_failing{"));
            ensure!(
                lines.any(|line| line.ends_with(&format!(" {failing}"))),
                "{metrics}"
            );
            Ok(())
        })
        .await
    };
    wait_for_failing_metric(1).await?;
    on_the_subscriber("DELETE FROM a")?;
    wait_for_failing_metric(0).await?;

    // A persistent error pauses the upgrade.
    on_the_subscriber("INSERT INTO a VALUES (2)")?;
    sql::query(primary, "INSERT INTO a VALUES (2)").await?;
    wait_until("replication is stopped", RECOVERY_TIMEOUT, || async {
        let status = upgrade_status(&fixture).await?.to_string();
        ensure!(
            status.contains("paused while replication fails in table"),
            "{status}"
        );
        Ok(())
    })
    .await?;
    // Delete the conflicting row, and check that the pause has disabled the subscription (`f`).
    ensure!(
        on_the_subscriber("DELETE FROM a WHERE id = 2; SELECT bool_or(subenabled) FROM pg_subscription")?
            .ends_with('f')
    );
    // Resuming must deliver the row.
    fixture.cluster.pgctl_ok(&["upgrade", "resume"]).await?;
    wait_for_failing_metric(0).await?;
    lab::wait_for_rows("the row arrives", RECOVERY_TIMEOUT, || async {
        ensure!(on_the_subscriber("SELECT count(*) FROM a WHERE id = 2")? == "1");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_converted_by_pg_upgrade_replaces_the_old_one() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let lab = Lab::with_hosts()?;
    let repository = create_repository_dir(&lab)?;
    let configure = |cluster| upgradable_cluster(cluster, old_bin_dir).repository(&repository);
    let fixture = Fixture::start(&lab, "converted", configure).await?;
    start_upgrade(&fixture, new_bin_dir, &["--replace", "--pg-upgrade"]).await?;
    wait_for_phase(&fixture, "ready").await?;
    fixture
        .cluster
        .pgctl_ok(&["config", "set", "postgres.work_mem=77MB"])
        .await?;
    switch_clusters(&fixture, "cutover", "switched").await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    fixture
        .cluster
        .pgctl_ok(&["upgrade", "finish", "--yes"])
        .await
        .with_context(|| logs(&fixture))?;
    ensure_replaced(&fixture).await?;
    let final_primary = writable_server(&fixture.cluster.pg_addresses()).await?;
    ensure!(sql::value(final_primary, "SHOW work_mem").await? == "77MB");
    let verdict = verify(final_primary, &fixture.writer.stop().await).await?;
    ensure!(verdict.is_clean(), "{verdict:?}");
    Ok(())
}
