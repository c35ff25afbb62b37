//! Tests what the agent must get right because it reads the data directory itself, under write load and on each
//! supported version. The judges are `pg_basebackup`, `pg_verifybackup`, `tar`, and the rows of the restored server.

use crate::archive::{RestoreHost, create_repository_dir, incarnations, wait_until_archived};
use crate::fixture::{RECOVERY_TIMEOUT, start_with_goods, wait_for_value};
use crate::incremental::unexpected_verify_errors;
use crate::tablespaces::mount_tablespace_fs;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Lab, Node, binaries, sql, wait_until};
use serde_json::Value;
use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// Transfers keep the sum of the balances at 0. Nothing writes to `history` again.
const SCHEMA: &str = "
CREATE TABLE accounts (id int PRIMARY KEY, balance int, note text) TABLESPACE fast;
INSERT INTO accounts SELECT g, 0, md5(g::text) FROM generate_series(1, 20000) g;
CREATE TABLE queue (id int, note text);
CREATE TABLE history AS SELECT g AS id, repeat(md5(g::text), 30) AS note FROM generate_series(1, 18000) g;
CREATE UNLOGGED TABLE scratch AS SELECT generate_series(1, 1000) AS id";
const TRANSFER: &str = "DO $$ DECLARE first int := floor(random() * 100); BEGIN
    UPDATE accounts SET balance = balance + CASE WHEN id <= 10000 THEN 7 ELSE -7 END WHERE id % 100 = first; END $$";
/// Each checkpoint removes files and writes pages, and `VACUUM` truncates `queue`.
const LOAD: [&str; 7] = [
    TRANSFER,
    "INSERT INTO queue SELECT g, md5(random()::text) FROM generate_series(1, 3000) g",
    "DELETE FROM queue WHERE id > 10",
    "VACUUM queue",
    TRANSFER,
    "DROP TABLE IF EXISTS passing; CREATE TABLE passing AS SELECT random() FROM generate_series(1, 3000)",
    "CHECKPOINT",
];
const IS_CONSISTENT: &str = "SELECT count(*) = 20000 AND sum(balance) = 0 FROM accounts";
const CONTENT: &str =
    "SELECT count(*) || ' ' || sum(hashtext(r)) FROM (SELECT a::text FROM accounts a UNION ALL
    SELECT q::text FROM queue q UNION ALL SELECT h::text FROM history h
    UNION ALL SELECT p::text FROM passing p) rows (r)";
/// The commands of `docs/repository.md`, for the backup `$1`, the directory `$2` and the tablespace `$3`.
const EXTRACT: &str = r#"set -eo pipefail; mkdir -p "$2/pg_tblspc/$3"
for part in "$1"/parts/*; do tail -n +2 "$part" | zstd -d; done | tar -x --skip-old-files -C "$2""#;

macro_rules! version_tests {
    ($($name:ident: $major:literal),*) => {$(
        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn $name() -> Result<()> {
            Box::pin(backups_under_load($major)).await
        }
    )*};
}

version_tests!(
    postgresql_13: 13,
    postgresql_14: 14,
    postgresql_15: 15,
    postgresql_16: 16,
    postgresql_17: 17,
    postgresql_18: 18,
    postgresql_19: 19
);

async fn keep_writing(primary: SocketAddr) -> Result<!> {
    loop {
        for statement in LOAD {
            sql::query(primary, statement).await?;
        }
    }
}

async fn back_up(cluster: &Cluster, node: &str, arguments: &[&str]) -> Result<Value> {
    let all = [&["backup", "create", "--node", node, "-o", "json"], arguments].concat();
    Ok(serde_json::from_str(&cluster.pgctl_ok(&all).await?)?)
}

fn id_of(backup: &Value) -> Result<&str> {
    backup["id"].as_str().context("the backup has no ID")
}

/// Returns the paths of the files and directories that `pg_basebackup` copies from `node`.
fn stock_paths(lab: &Lab, node: &Node) -> Result<BTreeSet<String>> {
    const SCRIPT: &str = r#"set -e; into=$(mktemp -d -p "$2"); trap 'rm -r "$into"' EXIT
        "$1"/pg_basebackup -h "$2" -p "$3" -U postgres -D "$into" -F tar -X none -c fast --no-sync; cd "$into"
        tar -tf base.tar; for file in [0-9]*.tar; do tar -tf "$file" | sed "s|^|pg_tblspc/${file%.tar}/|"; done"#;
    let postgres = node.config.postgres.as_ref().context("the node has a server")?;
    let (bin_dir, sockets) = (
        postgres.bin_dir.display().to_string(),
        postgres.socket_dir.display().to_string(),
    );
    let arguments = [
        "-c",
        SCRIPT,
        "sh",
        &bin_dir,
        &sockets,
        &node.pg_address()?.port().to_string(),
    ];
    let output = node
        .host()
        .output(lab.servers_run_as(), Path::new("sh"), &arguments)?;
    let paths = output
        .lines()
        .map(|path| path.trim_start_matches("./").trim_end_matches('/'));
    // pgctl records the tablespaces as links.
    Ok(paths
        .filter(|path| *path != "tablespace_map")
        .map(str::to_owned)
        .collect())
}

/// Extracts a full backup as the manual describes, verifies it, and returns its paths.
fn extract_without_pgctl(
    host: &RestoreHost,
    backup_dir: &Path,
    tablespace: &str,
) -> Result<BTreeSet<String>> {
    let into = host.into.display().to_string();
    let run = |program: &Path, arguments: &[&str]| -> Result<String> {
        let output = std::process::Command::new(program).args(arguments).output()?;
        ensure!(output.status.success(), "{}: {output:?}", program.display());
        Ok(String::from_utf8(output.stdout)?)
    };
    run(
        Path::new("bash"),
        &[
            "-c",
            EXTRACT,
            "bash",
            &backup_dir.display().to_string(),
            &into,
            tablespace,
        ],
    )?;
    run(&host.bin_dir.join("pg_verifybackup"), &["--no-parse-wal", &into])?;
    let paths = run(Path::new("find"), &[&into, "-mindepth", "1", "-printf", "%P\n"])?;
    fs::remove_dir_all(&host.into)?;
    let link = format!("pg_tblspc/{tablespace}");
    let paths = paths
        .lines()
        .filter(|path| *path != "backup_manifest" && *path != link);
    Ok(paths.map(str::to_owned).collect())
}

/// Returns the newest value of `field` in the agent's log.
fn logged(node: &Node, field: &str) -> Result<u64> {
    let log = fs::read_to_string(node.log_path())?;
    let (_, rest) = log
        .rsplit_once(&format!("{field}="))
        .context("the field is not logged")?;
    Ok(rest.split_whitespace().next().unwrap_or_default().parse()?)
}

async fn backups_under_load(major: u32) -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let location = lab.dir().join("fast");
    lab.servers_run_as().make_dir(&location)?;
    let mut cluster = Cluster::builder(&lab, &format!("files{major}"))
        .data_nodes(2)
        .witnesses(1)
        .postgres(binaries::postgres_version(major)?)
        .parameter("autovacuum", "off")
        .repository(&repository)
        .build()?;
    for name in ["n1", "n2"] {
        cluster.node_mut(name).power_on().await?;
        if !mount_tablespace_fs(cluster.node(name), &location)? {
            return Ok(());
        }
    }
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let standby = if primary == "n1" { "n2" } else { "n1" };
    sql::query(
        address,
        &format!("CREATE TABLESPACE fast LOCATION '{}'", location.display()),
    )
    .await?;
    for statement in [SCHEMA, "VACUUM (FREEZE, ANALYZE)"].into_iter().chain(LOAD) {
        sql::query(address, statement).await?;
    }
    let tablespace = sql::value(address, "SELECT oid FROM pg_tablespace WHERE spcname = 'fast'").await?;
    // Files that must be omitted. The temporary ones are leftovers, as after a crash.
    let unlogged = sql::value(address, "SELECT pg_relation_filepath('scratch')").await?;
    let omitted = [
        &unlogged,
        "base/1/t3_99999",
        "base/1/pgsql_tmp1.0",
        "pg_stat_tmp/leftover",
    ];
    for node in cluster.data_nodes() {
        for path in &omitted[1..] {
            let path = node.data_dir()?.join(path).display().to_string();
            node.host()
                .output(lab.servers_run_as(), Path::new("touch"), &[&path])?;
        }
    }
    let host = RestoreHost::new(&lab, &cluster, "rescue").await?;
    let backup_dir = |backup: &Value| -> Result<PathBuf> {
        let incarnation = incarnations(&repository)?.pop().context("an incarnation")?;
        Ok(incarnation.join("backups").join(id_of(backup)?))
    };

    let load = tokio::spawn(keep_writing(address));
    let mut backups = Vec::new();
    for name in [primary.as_str(), standby] {
        let node = cluster.node(name);
        let before = stock_paths(&lab, node)?;
        let full = back_up(&cluster, name, &["--max-rate-mb", "20"]).await?;
        let after = stock_paths(&lab, node)?;
        ensure!(full["warnings"] == Value::Array(Vec::new()), "{full}");
        let ours = extract_without_pgctl(&host, &backup_dir(&full)?, &tablespace)?;
        let missing = Vec::from_iter(before.intersection(&after).filter(|path| !ours.contains(*path)));
        // Only a table that was created and dropped in between may be in neither of the stock backups.
        let is_newer = |path: &str| {
            let filenode = |path: &str| path.strip_prefix("base/")?.split_once('/')?.1.parse::<u32>().ok();
            filenode(path) > before.iter().map(|path| filenode(path)).max().flatten()
        };
        let extra = ours
            .iter()
            .filter(|path| !before.contains(*path) && !after.contains(*path) && !is_newer(path));
        // The stock backups leave the timeline's history file to the archive.
        let (history, extra): (Vec<_>, Vec<_>) = extra.partition(|path| path.starts_with("pg_wal/"));
        assert_eq!(history, ["pg_wal/00000002.history"]);
        ensure!(
            missing.is_empty() && extra.is_empty(),
            "{name} lacks {missing:?} and has {extra:?}"
        );
        ensure!(
            omitted.iter().all(|path| !ours.contains(*path)) && ours.contains(&format!("{unlogged}_init"))
        );

        let incremental = back_up(&cluster, name, &["--incremental"]).await?;
        ensure!(incremental["parent"] == full["id"], "{incremental}");
        backups.extend([full, incremental]);
        // By now, the full backup or the incremental one has found `history` settled.
        backups.push(back_up(&cluster, name, &["--incremental"]).await?);
        let (read, unchanged) = (logged(node, "read")?, logged(node, "unchanged")?);
        ensure!(
            unchanged > 20_000_000 && read < unchanged,
            "{name} read {read} bytes and skipped {unchanged}"
        );
    }
    load.abort();
    if let Ok(Err(error)) = load.await {
        return Err(error.context("the write load failed"));
    }
    let busy =
        "SELECT count(*) FROM pg_stat_activity WHERE state = 'active' AND query ~ '^(DO|INS|DEL|VAC|DROP)'";
    wait_for_value(address, busy, "0").await?;
    let content = sql::value(address, CONTENT).await?;
    wait_until_archived(&cluster, &primary).await?;
    cluster
        .pgctl_ok(&["backup", "verify", "--config", &cluster.config_path("n1")])
        .await?;

    // The last backup of each node has the longest chain. The standby's full backup is only recovered to its own end.
    for (step, (backup, to_end)) in [(&backups[2], true), (&backups[5], true), (&backups[3], false)]
        .into_iter()
        .enumerate()
    {
        let map = format!(
            "{tablespace}={}",
            host.into.with_file_name(format!("fast{step}")).display()
        );
        let mut arguments = vec!["--backup", id_of(backup)?, "--tablespace-map", &map];
        arguments.extend((!to_end).then_some("--to-immediate"));
        host.restore(&arguments)?;
        let problems = unexpected_verify_errors(&host)?;
        let mut problems = problems
            .split("; ")
            .filter(|it| !it.is_empty() && !it.contains("recovery."));
        ensure!(problems.clone().count() == 0, "{:?}", problems.next());
        host.start().await?;
        if to_end {
            wait_for_value(host.address, "SELECT pg_is_in_recovery()", "f").await?;
        }
        let is_right = sql::value(host.address, IS_CONSISTENT).await? == "t"
            && (!to_end || sql::value(host.address, CONTENT).await? == content);
        ensure!(is_right, "{backup} restores wrong rows: {}", host.log_tail());
        host.stop()?;
    }
    Ok(())
}

/// Returns the nice level and the I/O priority of each of the agent's threads named `name`.
fn priorities(node: &Node, name: &str) -> Result<Vec<String>> {
    const SCRIPT: &str = r#"for task in /proc/"$1"/task/*; do
        if [ "$(cat "$task/comm")" = "$2" ]; then echo "$(cut -d ' ' -f 19 "$task/stat") $(ionice -p "${task##*/}")"; fi
        done"#;
    let pid = node.agent_pid().context("the agent is running")?.to_string();
    let output = std::process::Command::new("sh")
        .args(["-c", SCRIPT, "sh", &pid, name])
        .output()?;
    Ok(String::from_utf8(output.stdout)?
        .lines()
        .map(str::to_owned)
        .collect())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_yields_to_wal_archiving_and_fails_on_promotion() -> Result<()> {
    const LOW: &str = "10 best-effort: prio 7";
    let lab = Lab::new()?;
    let mut cluster = Cluster::builder(&lab, "yields")
        .data_nodes(2)
        .witnesses(1)
        .repository(&create_repository_dir(&lab)?)
        .build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let standby = cluster.node(if primary == "n1" { "n2" } else { "n1" });
    // At 1 MB/s, the copy takes two minutes.
    let ballast = standby.data_dir()?.join("ballast").display().to_string();
    standby.host().output(
        lab.servers_run_as(),
        Path::new("truncate"),
        &["-s", "100M", &ballast],
    )?;
    let arguments = ["backup", "create", "--node", standby.name(), "--max-rate-mb", "1"];
    let meanwhile = async {
        wait_until("the workers run at low priority", DEADLINE, || async {
            let threads = priorities(standby, "backup")?;
            ensure!(
                threads.len() >= 4 && threads.iter().all(|it| it == LOW),
                "{threads:?}"
            );
            Ok(())
        })
        .await?;
        let archive = priorities(standby, "archive")?;
        ensure!(
            !archive.is_empty() && !archive.iter().any(|it| it == LOW),
            "{archive:?}"
        );
        // The node that is taking the backup keeps archiving. This continues until progress has been printed.
        let checked_for = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%during_backup' \
                           AND backend_start < now() - interval '12 s'";
        let write = "INSERT INTO goods SELECT max(id) + 1 FROM goods";
        sql::query(address, write).await?;
        let segment = sql::value(address, "SELECT pg_walfile_name(pg_switch_wal())").await?;
        let is_archived =
            format!("SELECT coalesce(last_archived_wal >= '{segment}', false) FROM pg_stat_archiver");
        wait_for_value(standby.pg_address()?, &is_archived, "t").await?;
        wait_for_value(standby.pg_address()?, checked_for, "1").await?;
        cluster.pgctl_ok(&["switchover", "--yes"]).await
    };
    let (backup, switched) = tokio::join!(cluster.pgctl(&arguments), meanwhile);
    switched?;
    let backup = backup?;
    let output = String::from_utf8(backup.stderr)?;
    ensure!(
        !backup.status.success() && output.contains("promoted"),
        "{output}"
    );
    ensure!(output.contains("/s, ") && output.contains(" left"), "{output}");
    wait_until("the backup's threads have ended", RECOVERY_TIMEOUT, || async {
        ensure!(priorities(standby, "backup")?.is_empty());
        Ok(())
    })
    .await?;
    let listed = cluster
        .pgctl_ok(&[
            "backup",
            "list",
            "--config",
            &cluster.config_path("n1"),
            "-o",
            "json",
        ])
        .await?;
    ensure!(
        serde_json::from_str::<Value>(&listed)? == Value::Array(Vec::new()),
        "{listed}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn moving_a_database_fails_the_backup_and_the_next_one_restores_it() -> Result<()> {
    let lab = Lab::new()?;
    let location = lab.dir().join("tablespace");
    lab.servers_run_as().make_dir(&location)?;
    let mut cluster = Cluster::builder(&lab, "moved")
        .data_nodes(1)
        .repository(&create_repository_dir(&lab)?)
        .build()?;
    cluster.node_mut("n1").power_on().await?;
    if !mount_tablespace_fs(cluster.node("n1"), &location)? {
        return Ok(());
    }
    let (_, address) = start_with_goods(&mut cluster).await?;
    let tablespace = format!("CREATE TABLESPACE fast LOCATION '{}'", location.display());
    for statement in [&tablespace, "CREATE DATABASE moved"] {
        sql::query(address, statement).await?;
    }
    let moving = async {
        let copying = "SELECT count(*) FROM pg_stat_activity WHERE query LIKE '%during_backup'";
        wait_for_value(address, copying, "1").await?;
        sql::query(address, "ALTER DATABASE moved SET TABLESPACE fast").await
    };
    let (backup, moved) = tokio::join!(cluster.pgctl(&["backup", "create", "--max-rate-mb", "2"]), moving);
    moved?;
    let backup = backup?;
    let output = String::from_utf8(backup.stderr)?;
    ensure!(
        !backup.status.success() && output.contains("another tablespace"),
        "{output}"
    );

    cluster.pgctl_ok(&["backup", "create"]).await?;
    let drill: Value = serde_json::from_str(&cluster.pgctl_ok(&["backup", "drill", "-o", "json"]).await?)?;
    let comparison = &drill["comparison"];
    ensure!(
        comparison["outcome"] == "equal" && !comparison["not_compared"].to_string().contains("moved"),
        "{drill}"
    );
    Ok(())
}
