//! Tests a major upgrade under write load: cutover, rollback, a second cutover, and removal of the old cluster.

use crate::scene::{RECOVERY, Scene};
use crate::upgrade_rig::{
    before_an_upgrade, clients_know, led, locally, logs, new_servers, start, status, two_versions,
    until_phase, writable,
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
const FOR_AN_EXTENSION: &str = "SET application_name = 'pgctl-upgrade';
ALTER PUBLICATION pgctl_upgrade DROP TABLE shop.jobs;
ALTER EXTENSION plpgsql ADD TABLE shop.jobs;
UPDATE pg_extension SET extconfig = ARRAY['shop.jobs'::regclass::oid], extcondition = ARRAY['WHERE id > 1'] WHERE extname = 'plpgsql';
INSERT INTO shop.jobs VALUES (3, 'hourly');";

/// A digest that must be equal in both clusters.
const CONTENT: &str =
    "SELECT (SELECT count(*) || md5(string_agg(o::text, ',' ORDER BY id)) FROM shop.orders o)
    || (SELECT count(*) FROM shop.parts) || (SELECT last_value FROM shop.unowned)
    || (SELECT last_value FROM shop.orders_id_seq) || (SELECT count(*) FROM shop.runs)";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clients_go_to_the_new_version_and_back_and_nothing_is_lost() -> Result<()> {
    let (old, new) = &two_versions()?;
    let to = binaries::major_version(new).to_string();
    let lab = Lab::with_hosts()?;
    let mut scene = Scene::start(&lab, "major", |cluster| before_an_upgrade(cluster, old)).await?;
    let olds = scene.cluster.pg_addresses();
    let news = new_servers(&olds);
    let first = scene.cluster.node(&scene.first).pg_address()?;
    sql::query(first, SCHEMA).await?;
    let bin_dir = new.display().to_string();
    let version = ["--to", &to, "--bin-dir", &bin_dir];

    let plan = scene
        .cluster
        .pgctl_ok(&[&["upgrade", "plan"], &version[..]].concat())
        .await?;
    ensure!(plan.contains("PASS") && !plan.contains("BLOCK"), "{plan}");
    start(&scene, new, &[]).await?;
    given_up_nothing_is_left(&scene, &to).await?;
    start(&scene, new, &[]).await?;
    until_phase(&scene, "following").await?;

    // The first writer has only the old servers' addresses.
    let before = clients_know(&mut scene, &[olds.clone(), news.clone()].concat()).await?;
    let frozen = sql::query(first, "CREATE TABLE shop.late (x int)").await;
    ensure!(
        frozen.is_err(),
        "the schema was changed during the upgrade"
    );
    sql::query(first, "CREATE TEMP TABLE passing (x int)").await?;

    ensure!(writable(&[olds.clone(), news.clone()].concat()).await? == first);
    let first = both_fail_over_and_the_copy_begins_anew(&mut scene, &olds).await?;
    sql::query(first, FOR_AN_EXTENSION).await?;
    let reader = Reader::start(&scene, old, first).await?;
    let told = led(&scene, "cutover", "switched").await?;
    eprintln!("there: {told}");
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let second = writable(&[olds.clone(), news.clone()].concat()).await?;
    ensure!(news.contains(&second), "clients are still at {second}");
    reader.has_missed_nothing(&scene, second).await?;
    let jobs = "SELECT string_agg(job, ', ' ORDER BY id) FROM shop.jobs";
    ensure!(sql::value(second, jobs).await? == "its own, nightly, hourly");
    sql::query(
        second,
        "INSERT INTO shop.orders (item) VALUES ('on the new side')",
    )
    .await?;

    let told = led(&scene, "rollback", "following").await?;
    eprintln!("back: {told}");
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    ensure!(writable(&[olds.clone(), news.clone()].concat()).await? == first);
    let rows = sql::query(
        first,
        "SELECT count(*) FROM shop.orders WHERE item = 'on the new side'",
    )
    .await?;
    ensure!(
        rows[0][0].as_deref() == Some("1"),
        "what was written meanwhile is gone: {rows:?}"
    );
    sql::query(first, "INSERT INTO shop.orders (item) VALUES ('on the old side')").await?;
    sql::query(first, NO_READER).await?;
    agent_dies_in_a_cutover(&mut scene, "cutover-clients-closed", "following", &olds).await?;
    let compared = scene.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    ensure!(compared.contains("postgres: shop.orders, "), "{compared}");
    let content = sql::query(writable(&olds).await?, CONTENT).await?;

    agent_dies_in_a_cutover(&mut scene, "cutover-recorded", "switched", &news).await?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    let last = writable(&[olds.clone(), news.clone()].concat()).await?;
    ensure!(
        sql::query(last, CONTENT).await? == content,
        "the two sides differ"
    );
    scene.cluster.pgctl_ok(&["upgrade", "finish", "--yes"]).await?;
    let left = "SELECT 'slot', slot_name::text FROM pg_replication_slots WHERE slot_type = 'logical'
        UNION ALL SELECT 'publication', pubname FROM pg_publication
        UNION ALL SELECT 'event trigger', evtname FROM pg_event_trigger
        UNION ALL SELECT 'role', rolname FROM pg_roles WHERE rolname = 'pgctl_upgrade'";
    let gone = wait_until("nothing of the upgrade is left", RECOVERY, || async {
        let left = sql::query(last, left).await?;
        ensure!(left.is_empty(), "{left:?}");
        Ok(())
    });
    gone.await.with_context(|| logs(&scene))?;
    sql::query(last, "CREATE TABLE shop.late (x int)").await?;

    let writer = scene.writer;
    let history = writer.stop().await;
    for history in [&before, &history] {
        let verdict = verify(last, history).await?;
        // The table also has the other writer's rows, so `never_sent` is not checked.
        let whole = verdict.lost.is_empty() && verdict.duplicates.is_empty();
        ensure!(
            whole,
            "lost: {:?}, doubled: {:?}",
            verdict.lost,
            verdict.duplicates
        );
    }
    let changes = changes_of_side(&history, &olds);
    let told = scene.cluster.pgctl_ok(&["events"]).await?;
    let there = told.matches(": switched").count();
    ensure!(
        changes < 2 * there,
        "acknowledged rows have changed sides {changes} times, and clients went over {there} times: {told}"
    );
    Ok(())
}

/// Aborts the upgrade, and checks that each node removes the new cluster's files and nothing else.
async fn given_up_nothing_is_left(scene: &Scene, to: &str) -> Result<()> {
    let mut places = Vec::new();
    for node in scene.cluster.data_nodes() {
        let data = node.data_dir()?;
        places.push((data.to_owned(), format!("{}-{to}", data.display())));
    }
    wait_until("the new cluster is being made", RECOVERY, || async {
        let made = places.iter().any(|(_, new)| std::path::Path::new(new).exists());
        ensure!(made, "no node has begun");
        Ok(())
    })
    .await?;
    scene.cluster.pgctl_ok(&["upgrade", "abort", "--yes"]).await?;
    wait_until("nothing of it is left", RECOVERY, || async {
        for (old, new) in &places {
            let beside = std::fs::read_dir(old.parent().context("it is in a folder")?)?;
            for entry in beside {
                let path = entry?.path().display().to_string();
                ensure!(!path.starts_with(new), "{path} is there");
            }
            ensure!(old.join("PG_VERSION").exists(), "{} is gone", old.display());
        }
        Ok(())
    })
    .await
    .with_context(|| logs(scene))
}

/// A logical replication consumer, standing in for a tool such as Debezium.
struct Reader {
    program: lab::Program,
    file: std::path::PathBuf,
    /// The rows that existed before the slot was created.
    before: HashSet<String>,
}

const NO_READER: &str =
    "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots WHERE slot_name = 'reader'";
/// Selects the rows in the output format of `test_decoding`.
const ROWS: &str = "SELECT format('client[integer]:%s seq[bigint]:%s\n', client, seq) FROM lab_writes";

async fn rows(server: SocketAddr) -> Result<HashSet<String>> {
    let rows = sql::query(server, ROWS).await?;
    Ok(rows.into_iter().flatten().flatten().collect())
}

impl Reader {
    async fn start(scene: &Scene, programs: &Path, primary: SocketAddr) -> Result<Reader> {
        let make = "SELECT pg_create_logical_replication_slot('reader', 'test_decoding')";
        sql::query(primary, make).await?;
        // Rows committed between these two queries are decoded too, but are not required.
        let before = rows(primary).await?;
        let lab = scene.cluster.lab();
        let host = scene.cluster.node(&scene.first).host();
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
        let program = host.run(
            lab.servers_run_as(),
            &log,
            &programs.join("pg_recvlogical"),
            &args,
        )?;
        Ok(Reader {
            program,
            file,
            before,
        })
    }

    /// Checks that the consumer is disconnected at the cutover, and that the slot with the same name in the new cluster
    /// has all remaining changes.
    async fn has_missed_nothing(mut self, scene: &Scene, primary: SocketAddr) -> Result<()> {
        let ended = tokio::time::timeout(RECOVERY, self.program.wait()).await;
        ended.context("the logical consumer is still connected to the old cluster")??;
        let there = rows(primary).await?;
        let changes = "SELECT data FROM pg_logical_slot_get_changes('reader', NULL, NULL)";
        let mut seen = std::fs::read_to_string(&self.file)?;
        for row in sql::query(primary, changes).await? {
            seen.extend(row.into_iter().flatten().chain(["\n".to_owned()]));
        }
        let seen: HashSet<&str> = seen
            .lines()
            .filter_map(|line| line.split_once("INSERT: "))
            .map(|(_, row)| row)
            .collect();
        let missed = there
            .difference(&self.before)
            .filter(|row| !seen.contains(row.trim_end()));
        let missed: Vec<&String> = missed.collect();
        ensure!(
            missed.is_empty(),
            "never read: {missed:?}; {}",
            status(scene).await?
        );
        sql::query(primary, NO_READER).await.map(drop)
    }
}

/// Powers off the machine that runs both primaries, and waits until the data has been copied again. The new cluster may
/// have received changes that the old cluster's next primary lacks, and would miss the changes that replace them.
async fn both_fail_over_and_the_copy_begins_anew(
    scene: &mut Scene,
    olds: &[SocketAddr],
) -> Result<SocketAddr> {
    let primary = scene.cluster.wait_for_primary(RECOVERY).await?;
    scene.cluster.node_mut(&primary).power_off()?;
    scene.writer.wait_for_ack_after(Mono::now(), RECOVERY).await?;
    until_phase(scene, "copying").await?;
    scene.cluster.node_mut(&primary).start().await?;
    until_phase(scene, "following").await?;
    scene.cluster.pgctl_ok(&["upgrade", "compare"]).await?;
    writable(olds).await
}

/// The primary's agent dies at `failpoint`, and with it the new cluster's agent on that node. After their restart the
/// upgrade must settle in `phase`, with only one of `serving` accepting writes.
async fn agent_dies_in_a_cutover(
    scene: &mut Scene,
    failpoint: &str,
    phase: &str,
    serving: &[SocketAddr],
) -> Result<()> {
    let cluster = &mut scene.cluster;
    let primary = cluster.wait_all_in_sync(RECOVERY).await?;
    cluster.node(&primary).arm_failpoint(failpoint)?;
    tokio::select! {
        reached = cluster.node(&primary).wait_for_failpoint(failpoint) => reached?,
        _ = cluster.pgctl(&["upgrade", "cutover", "--yes"]) => cluster.node(&primary).wait_for_failpoint(failpoint).await?,
    }
    cluster.node_mut(&primary).start().await?;
    let olds = cluster.pg_addresses();
    let all = [new_servers(&olds), olds].concat();
    let settled = wait_until("one side serves and the other follows", RECOVERY, || async {
        let server = writable(&all).await?;
        let streams = "SELECT active FROM pg_replication_slots WHERE slot_name LIKE 'upgrade%'";
        ensure!(serving.contains(&server), "{server} accepts writes");
        ensure!(phase == "switched" || sql::value(server, streams).await? == "t");
        let upgrade = &status(scene).await?["upgrade"];
        // The cutover made the subscription asynchronous. It becomes synchronous again only if it has missed nothing.
        if phase == "following" {
            ensure!(subscription_is_synchronous(scene, server)?);
        }
        ensure!(upgrade["phase"] == phase && upgrade["order"] == "", "{upgrade}");
        Ok(())
    });
    settled.await.with_context(|| logs(scene))
}

fn subscription_is_synchronous(scene: &Scene, old: SocketAddr) -> Result<bool> {
    let mut nodes = scene.cluster.data_nodes();
    let node = nodes.find(|node| node.pg_address().is_ok_and(|address| address == old));
    let query = "SELECT subsynccommit FROM pg_subscription";
    Ok(locally(
        scene.cluster.lab(),
        node.context("a node")?,
        old.port() + 1,
        query,
    )? == "on")
}

/// Counts how often consecutive writes, in order of sending, were acknowledged by different clusters. A cluster must
/// not acknowledge writes that were sent after clients left it.
fn changes_of_side(history: &History, olds: &[SocketAddr]) -> usize {
    let mut acks: Vec<_> = history.acks.iter().collect();
    acks.sort_by_key(|ack| ack.sent);
    let sides: Vec<bool> = acks.iter().map(|ack| olds.contains(&ack.server)).collect();
    sides.windows(2).filter(|pair| pair[0] != pair[1]).count()
}
