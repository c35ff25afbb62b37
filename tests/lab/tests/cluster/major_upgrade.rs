//! Tests a major upgrade under write load: cutover (switching clients to the new cluster), rollback, a second cutover,
//! and removal of the old cluster.
//!
//! The upgrade builds a new cluster on the same machines through logical replication. Its phase is `copying` during the
//! initial copy, `following` while the new cluster replicates from the old one, and `switched` after a cutover.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT};
use crate::upgrade_fixture::{
    logs, new_servers, start_upgrade, switch_clusters, switch_writer, two_versions, upgradable_cluster,
    upgrade_status, wait_for_phase, writable_server,
};
use anyhow::{Context, Result, ensure};
use lab::{History, Lab, Mono, binaries, sql, verify, wait_until};
use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::Path;

/// Objects that logical replication does not copy, or does not copy unchanged.
const SCHEMA: &str = "
CREATE ROLE app LOGIN;
CREATE SCHEMA shop AUTHORIZATION app;
CREATE TABLE shop.orders (id bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, item text NOT NULL,
    twice int GENERATED ALWAYS AS (length(item) * 2) STORED);
ALTER TABLE shop.orders OWNER TO app;
CREATE SEQUENCE shop.unowned INCREMENT -3 MINVALUE -1000;
SELECT nextval('shop.unowned');
INSERT INTO shop.orders (item) SELECT 'item ' || n FROM generate_series(1, 500) n;
CREATE TABLE shop.parts (day int, x int, PRIMARY KEY (day, x)) PARTITION BY LIST (day);
CREATE TABLE shop.parts_1 PARTITION OF shop.parts FOR VALUES IN (1);
INSERT INTO shop.parts SELECT 1, n FROM generate_series(1, 100) n;
CREATE TABLE shop.jobs (id int PRIMARY KEY, job text);
INSERT INTO shop.jobs VALUES (1, 'its own'), (2, 'nightly');
CREATE TABLE shop.runs (id int PRIMARY KEY, job int REFERENCES shop.jobs ON DELETE CASCADE);
INSERT INTO shop.runs VALUES (1, 2);
ALTER ROLE app SET work_mem = '7MB';
ALTER TABLE lab_writes REPLICA IDENTITY FULL;
";

/// Turns `shop.jobs` into an extension configuration table with user data, like that of `pg_cron`. Such a table is not
/// replicated.
const MAKE_EXTENSION_TABLE: &str = "SET application_name = 'pgctl-upgrade';
ALTER PUBLICATION pgctl_upgrade DROP TABLE shop.jobs;
ALTER EXTENSION plpgsql ADD TABLE shop.jobs;
UPDATE pg_extension SET extconfig = ARRAY['shop.jobs'::regclass::oid], extcondition = ARRAY['WHERE id > 1'] WHERE extname = 'plpgsql';
INSERT INTO shop.jobs VALUES (3, 'hourly');";

/// A digest that must be equal in both clusters.
const CONTENT_DIGEST_SQL: &str =
    "SELECT (SELECT count(*) || md5(string_agg(o::text, ',' ORDER BY id)) FROM shop.orders o)
    || (SELECT count(*) FROM shop.parts) || (SELECT last_value FROM shop.unowned)
    || (SELECT last_value FROM shop.orders_id_seq) || (SELECT count(*) FROM shop.runs)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cutover_and_rollback_lose_no_rows() -> Result<()> {
    let (old_bin_dir, new_bin_dir) = &two_versions()?;
    let new_version = binaries::major_version(new_bin_dir).to_string();
    let lab = Lab::with_hosts()?;
    let mut fixture =
        Fixture::start(&lab, "major", |cluster| upgradable_cluster(cluster, old_bin_dir)).await?;
    let old_servers = fixture.cluster.pg_addresses();
    // The new cluster's servers run on the same machines, one port higher.
    let new_addresses = new_servers(&old_servers);
    let all_servers = [old_servers.clone(), new_addresses.clone()].concat();
    let old_primary = fixture.cluster.node(&fixture.first_primary).pg_address()?;
    sql::query(old_primary, SCHEMA).await?;
    let bin_dir = new_bin_dir.display().to_string();
    let version = ["--to", &new_version, "--bin-dir", &bin_dir];

    // Plan the upgrade, abort a first attempt, and start again.
    let plan = fixture
        .cluster
        .pgctl_ok(&[&["upgrade", "plan"], &version[..]].concat())
        .await?;
    ensure!(plan.contains("PASS") && !plan.contains("BLOCK"), "{plan}");
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    check_abort_cleans_up(&fixture, &new_version).await?;
    start_upgrade(&fixture, new_bin_dir, &[]).await?;
    wait_for_phase(&fixture, "following").await?;

    // The first writer has only the old servers' addresses, so replace it with one that knows both clusters.
    let early_history = switch_writer(&mut fixture, &all_servers).await?;
    // The schema is frozen during the upgrade, except for temporary tables.
    let frozen = sql::query(old_primary, "CREATE TABLE shop.late (x int)").await;
    ensure!(frozen.is_err(), "the schema was changed during the upgrade");
    sql::query(old_primary, "CREATE TEMP TABLE passing (x int)").await?;

    ensure!(writable_server(&all_servers).await? == old_primary);

    // The upgrade must survive a failover. Then add an extension's table and a logical slot. Replication copies
    // neither, so the cutover has to carry them over.
    let old_primary = fail_over_both_clusters(&mut fixture, &old_servers).await?;
    sql::query(old_primary, MAKE_EXTENSION_TABLE).await?;
    let consumer = LogicalConsumer::start(&fixture, old_bin_dir, old_primary).await?;
    // Cut over. The logical consumer must miss no row, and the extension's table must be copied. `switch_clusters`
    // takes the `pgctl upgrade` subcommand and the phase that it must lead to.
    let began = lab::Mono::now();
    let output = switch_clusters(&fixture, "cutover", "switched").await?;
    let trace = lab::Trace::wait_for(&fixture.cluster, began, "admit clients").await?;
    ensure!(trace.step("replicate the last changes").is_some(), "{trace}");
    eprintln!("cutover: {output}\n{trace}");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let new_primary = writable_server(&all_servers).await?;
    ensure!(
        new_addresses.contains(&new_primary),
        "clients are still at {new_primary}"
    );
    consumer.verify_no_missed_rows(&fixture, new_primary).await?;
    let jobs = "SELECT string_agg(job, ', ' ORDER BY id) FROM shop.jobs";
    ensure!(sql::value(new_primary, jobs).await? == "its own, nightly, hourly");
    sql::query(
        new_primary,
        "INSERT INTO shop.orders (item) VALUES ('on the new side')",
    )
    .await?;

    // Roll back. The row that was written to the new cluster must reach the old one.
    let output = switch_clusters(&fixture, "rollback", "following").await?;
    eprintln!("rollback: {output}");
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    ensure!(writable_server(&all_servers).await? == old_primary);
    let rows = sql::query(
        old_primary,
        "SELECT count(*) FROM shop.orders WHERE item = 'on the new side'",
    )
    .await?;
    ensure!(
        rows[0][0].as_deref() == Some("1"),
        "a row written to the new cluster was lost in the rollback: {rows:?}"
    );
    sql::query(
        old_primary,
        "INSERT INTO shop.orders (item) VALUES ('on the old side')",
    )
    .await?;
    sql::query(old_primary, DROP_CONSUMER_SLOT).await?;
    // A cutover that crashes before it is recorded must be undone, and one that crashes afterward must complete.
    crash_agent_during_cutover(&mut fixture, "cutover-clients-closed", "following", &old_servers).await?;
    let compared = fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    ensure!(compared.contains("postgres: shop.orders, "), "{compared}");
    let content = sql::query(writable_server(&old_servers).await?, CONTENT_DIGEST_SQL).await?;

    crash_agent_during_cutover(&mut fixture, "cutover-recorded", "switched", &new_addresses).await?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    let final_primary = writable_server(&all_servers).await?;
    ensure!(
        sql::query(final_primary, CONTENT_DIGEST_SQL).await? == content,
        "the old and the new cluster differ"
    );
    // Finishing removes the upgrade's objects and unfreezes the schema.
    let finished = fixture.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    let is_replaced =
        |name: &String| finished.contains(&format!(" {} && ", fixture.cluster.config_path(name)));
    ensure!(
        fixture.cluster.names().iter().any(is_replaced),
        "the hint should name the agent's own configuration file: {finished}"
    );
    let leftovers = "SELECT 'slot', slot_name::text FROM pg_replication_slots WHERE slot_type = 'logical'
        UNION ALL SELECT 'publication', pubname FROM pg_publication
        UNION ALL SELECT 'event trigger', evtname FROM pg_event_trigger
        UNION ALL SELECT 'role', rolname FROM pg_roles WHERE rolname = 'pgctl_upgrade'";
    let gone = wait_until(
        "the upgrade's database objects are removed",
        RECOVERY_TIMEOUT,
        || async {
            let leftovers = sql::query(final_primary, leftovers).await?;
            ensure!(leftovers.is_empty(), "{leftovers:?}");
            Ok(())
        },
    );
    gone.await.with_context(|| logs(&fixture))?;
    sql::query(final_primary, "CREATE TABLE shop.late (x int)").await?;

    // Every row that was acknowledged to either writer must exist exactly once.
    let writer = fixture.writer;
    let history = writer.stop().await;
    for history in [&early_history, &history] {
        let verdict = verify(final_primary, history).await?;
        // The table also has the other writer's rows, so `never_sent` is not checked.
        let intact = verdict.lost.is_empty() && verdict.duplicates.is_empty();
        ensure!(
            intact,
            "lost: {:?}, duplicated: {:?}",
            verdict.lost,
            verdict.duplicates
        );
    }
    // Each cutover moves the clients once, and each but the last can be followed by one rollback. They may therefore
    // have moved at most `2 * cutovers - 1` times.
    let changes = count_cluster_switches(&history, &old_servers);
    let output = fixture.cluster.pgctl_ok(&["events"]).await?;
    let cutovers = output.matches(": switched").count();
    ensure!(
        changes < 2 * cutovers,
        "the acknowledging cluster changed {changes} times in {cutovers} cutovers: {output}"
    );
    Ok(())
}

/// Aborts the upgrade, and checks that each node removes the new cluster's files and nothing else.
async fn check_abort_cleans_up(fixture: &Fixture, new_version: &str) -> Result<()> {
    let mut data_dirs = Vec::new();
    for node in fixture.cluster.data_nodes() {
        let data = node.data_dir()?;
        data_dirs.push((data.to_owned(), format!("{}-{new_version}", data.display())));
    }
    wait_until("the new cluster is being created", RECOVERY_TIMEOUT, || async {
        let made = data_dirs
            .iter()
            .any(|(_, new)| std::path::Path::new(new).exists());
        ensure!(made, "no node has created the new data directory");
        Ok(())
    })
    .await?;
    fixture.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;
    wait_until(
        "the new cluster's files are removed",
        RECOVERY_TIMEOUT,
        || async {
            for (old, new) in &data_dirs {
                let siblings = std::fs::read_dir(old.parent().context("the data directory has no parent")?)?;
                for entry in siblings {
                    let path = entry?.path().display().to_string();
                    ensure!(!path.starts_with(new), "{path} still exists");
                }
                ensure!(
                    old.join("PG_VERSION").exists(),
                    "the old data directory {} was removed",
                    old.display()
                );
            }
            Ok(())
        },
    )
    .await
    .with_context(|| logs(fixture))
}

/// A logical replication consumer, standing in for a tool such as Debezium.
struct LogicalConsumer {
    program: lab::Program,
    file: std::path::PathBuf,
    /// The rows that existed before the slot was created.
    before: HashSet<String>,
}

const DROP_CONSUMER_SLOT: &str =
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'reader'";
/// Selects the rows in the output format of `test_decoding`.
const WRITTEN_ROWS_SQL: &str =
    "SELECT format('client[integer]:%s seq[bigint]:%s\n', client, seq) FROM lab_writes";

/// Returns the rows that the writers have inserted, in the output format of `test_decoding`.
async fn rows(server: SocketAddr) -> Result<HashSet<String>> {
    let rows = sql::query(server, WRITTEN_ROWS_SQL).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

impl LogicalConsumer {
    async fn start(fixture: &Fixture, bin_dir: &Path, primary: SocketAddr) -> Result<LogicalConsumer> {
        let create_slot = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')";
        sql::query(primary, create_slot).await?;
        // Rows committed between these two queries are decoded too, but are not required.
        let before = rows(primary).await?;
        let lab = fixture.cluster.lab();
        let host = fixture.cluster.node(&fixture.first_primary).host();
        let file = host.dir().join("run/changes");
        let (address, written) = (
            format!(
                "host={} port={} user=postgres dbname=postgres",
                primary.ip(),
                primary.port()
            ),
            file.display().to_string(),
        );
        let args = [
            "-d",
            &address,
            "--slot=reader",
            "--start",
            "--no-loop",
            "--status-interval=1",
            "-f",
            &written,
        ];
        let log = lab.dir().join("reader.log");
        let program = host.run(lab.servers_run_as(), &log, &bin_dir.join("pg_recvlogical"), &args)?;
        Ok(LogicalConsumer {
            program,
            file,
            before,
        })
    }

    /// Checks that the consumer is disconnected at the cutover, and that the slot with the same name in the new cluster
    /// has all remaining changes.
    async fn verify_no_missed_rows(mut self, fixture: &Fixture, primary: SocketAddr) -> Result<()> {
        let ended = tokio::time::timeout(RECOVERY_TIMEOUT, self.program.wait()).await;
        ended.context("the logical consumer is still connected to the old cluster")??;
        let present = rows(primary).await?;
        let changes = "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL)";
        let mut decoded = std::fs::read_to_string(&self.file)?;
        for row in sql::query(primary, changes).await? {
            decoded.extend(row.into_iter().flatten().chain(["\n".to_owned()]));
        }
        // Each row written since the consumer started must have been decoded from the old cluster or the new one.
        let decoded: HashSet<&str> = decoded
            .lines()
            .filter_map(|line| line.split_once("INSERT: "))
            .map(|(_, row)| row)
            .collect();
        let missed = present
            .difference(&self.before)
            .filter(|row| !decoded.contains(row.trim_end()));
        let missed: Vec<&String> = missed.collect();
        ensure!(
            missed.is_empty(),
            "the consumer missed these rows: {missed:?}; {}",
            upgrade_status(fixture).await?
        );
        sql::query(primary, DROP_CONSUMER_SLOT).await.map(drop)
    }
}

/// Powers off the machine that runs both primaries, waits until the data has been copied again, and returns the old
/// cluster's next primary. The copy is repeated because the new cluster may have received changes that this primary
/// lacks, and would miss the changes that replace them.
async fn fail_over_both_clusters(fixture: &mut Fixture, old_servers: &[SocketAddr]) -> Result<SocketAddr> {
    let primary = fixture.cluster.wait_for_primary(RECOVERY_TIMEOUT).await?;
    fixture.cluster.node_mut(&primary).power_off()?;
    fixture
        .writer
        .wait_for_ack_after(Mono::now(), RECOVERY_TIMEOUT)
        .await?;
    wait_for_phase(fixture, "copying").await?;
    fixture.cluster.node_mut(&primary).start().await?;
    wait_for_phase(fixture, "following").await?;
    fixture.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    writable_server(old_servers).await
}

/// The primary's agent dies at `failpoint`, and with it the new cluster's agent on that node. After their restart the
/// upgrade must settle in `phase`, with only one of `serving` accepting writes.
async fn crash_agent_during_cutover(
    fixture: &mut Fixture,
    failpoint: &str,
    phase: &str,
    serving: &[SocketAddr],
) -> Result<()> {
    let cluster = &mut fixture.cluster;
    let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    cluster.node(&primary).arm_failpoint(failpoint)?;
    // Start the cutover, and wait for the crash. The command may end before or after it.
    tokio::select! {
    reached = cluster.node(&primary).wait_for_failpoint(failpoint) => reached?,
        _ = cluster.pgctl(&["upgrade", "cutover", "--yes"]) => cluster.node(&primary).wait_for_failpoint(failpoint).await?,
    }
    cluster.node_mut(&primary).start().await?;
    let old_servers = cluster.pg_addresses();
    let all = [new_servers(&old_servers), old_servers].concat();
    let settled = wait_until(
        "one cluster accepts writes and the other replicates from it",
        RECOVERY_TIMEOUT,
        || async {
            let server = writable_server(&all).await?;
            let streams =
                "SELECT bool_and(active) FROM pg_replication_slots WHERE slot_name LIKE 'upgrade_stream%'";
            ensure!(serving.contains(&server), "{server} accepts writes");
            // If the cutover was undone, the new cluster must be streaming from the old one again.
            ensure!(phase == "switched" || sql::value(server, streams).await? == "t");
            let upgrade = &upgrade_status(fixture).await?["upgrade"];
            // The JSON field `order` holds the pending request, such as a cutover, and is empty if there is none.
            ensure!(upgrade["phase"] == phase && upgrade["order"] == "", "{upgrade}");
            Ok(())
        },
    );
    settled.await.with_context(|| logs(fixture))
}

/// Counts how often consecutive writes, in order of sending, were acknowledged by different clusters. A cluster must
/// not acknowledge writes that were sent after clients left it.
fn count_cluster_switches(history: &History, old_servers: &[SocketAddr]) -> usize {
    let mut acks: Vec<_> = history.acks.iter().collect();
    acks.sort_by_key(|ack| ack.sent);
    let on_old_cluster: Vec<bool> = acks.iter().map(|ack| old_servers.contains(&ack.server)).collect();
    on_old_cluster
        .windows(2)
        .filter(|pair| pair[0] != pair[1])
        .count()
}
