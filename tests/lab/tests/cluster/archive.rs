//! Tests WAL archiving, backups and restores, including that a failover leaves no gap in the archive.

use crate::scene::{RECOVERY, Scene, check, with_goods, written};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Host, Lab, Mono, OsUser, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Creates an empty directory for a repository.
pub fn place(lab: &Lab) -> Result<PathBuf> {
    let path = lab.dir().join("repository");
    fs::create_dir(&path)?;
    Ok(path)
}

/// Returns the directories of the incarnations in a repository.
pub fn incarnations(repository: &Path) -> Result<Vec<PathBuf>> {
    let clusters = fs::read_dir(repository)?.flatten();
    let below = clusters
        .filter_map(|cluster| fs::read_dir(cluster.path()).ok())
        .flatten()
        .flatten();
    Ok(below
        .map(|it| it.path())
        .filter(|path| path.join("wal").is_dir())
        .collect())
}

/// A host to restore to. It has the binaries, but no agent.
pub(crate) struct Rescue {
    lab: Lab,
    host: Host,
    config: PathBuf,
    pub(crate) bin_dir: PathBuf,
    pub(crate) into: PathBuf,
    pub(crate) address: SocketAddr,
}

impl Rescue {
    pub(crate) async fn new(lab: &Lab, cluster: &Cluster, name: &str) -> Result<Rescue> {
        let mut host = lab.host(name)?;
        host.power_on().await?;
        lab.servers_run_as().make_dir(&host.dir().join("home"))?;
        let node = cluster.node("n1");
        let postgres = node.config.postgres.as_ref().context("n1 has a server")?;
        Ok(Rescue {
            lab: lab.clone(),
            into: host.dir().join("home/data"),
            config: node.host().dir().join("node.toml"),
            bin_dir: postgres.bin_dir.clone(),
            address: SocketAddr::new(host.ip().into(), lab.port_for(5432)?),
            host,
        })
    }

    pub(crate) fn run(&self, program: &Path, args: &[&str]) -> Result<String> {
        self.host.output(self.lab.servers_run_as(), program, args)
    }

    /// Runs `sudo pgctl`: the server's account cannot read `node.toml`.
    pub(crate) fn pgctl(&self, args: &[&str]) -> Result<String> {
        self.host
            .output(&OsUser::current()?, &binaries::ours("pgctl")?, args)
    }

    /// Runs `pgctl restore` with the given recovery target options.
    pub(crate) fn restore(&self, target: &[&str]) -> Result<String> {
        let (config, into) = (self.config.display().to_string(), self.into.display().to_string());
        let (port, sockets) = (
            self.address.port().to_string(),
            self.host.dir().join("home").display().to_string(),
        );
        let fixed = [
            "restore",
            "--config",
            &config,
            "--into",
            &into,
            "--port",
            &port,
            "--socket-dir",
            &sockets,
        ];
        self.pgctl(&[&fixed, target].concat())
    }

    /// Starts a restore, kills it after `pause`, and removes its files. Returns whether a server could have started
    /// from those files without recovery.
    pub(crate) fn restore_killed_after(&self, pause: Duration) -> Result<bool> {
        let (config, into) = (self.config.display().to_string(), self.into.display().to_string());
        let words = ["restore", "--config", &config, "--into", &into];
        let pgctl = binaries::ours("pgctl")?;
        let log = self.host.dir().join("killed.log");
        let mut run = self.host.run(&OsUser::current()?, &log, &pgctl, &words)?;
        std::thread::sleep(pause);
        let over = run.ended()?.is_some();
        if !over {
            run.signal(Signal::SIGKILL)?;
        }
        // The control file is written last. A server cannot start without it, and with it `recovery.signal` must exist.
        let has = |file: &str| self.into.join(file).exists();
        let promotes_early = has("global/pg_control") && !has("recovery.signal");
        fs::remove_dir_all(&self.into).or_else(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })?;
        Ok(promotes_early)
    }

    pub(crate) fn start_only(&self) -> Result<()> {
        let into = self.into.display().to_string();
        // Each lab host has its own address.
        let listen = format!("-c listen_addresses={}", self.address.ip());
        let log = self.host.dir().join("home/log").display().to_string();
        let started = self.run(
            &self.bin_dir.join("pg_ctl"),
            &["-D", &into, "-l", &log, "-o", &listen, "-W", "start"],
        );
        started.map(drop)
    }

    pub(crate) async fn start(&self) -> Result<()> {
        self.start_only()?;
        let answers = wait_until("the restored server answers", RECOVERY, || async {
            sql::value(self.address, "SELECT 1").await
        })
        .await;
        answers.with_context(|| self.said())?;
        Ok(())
    }

    /// Returns the tail of the restored server's log.
    pub(crate) fn said(&self) -> String {
        let mut all = fs::read_to_string(self.host.dir().join("home/log")).unwrap_or_default();
        for entry in fs::read_dir(self.into.join("log"))
            .into_iter()
            .flatten()
            .flatten()
        {
            all.push_str(&fs::read_to_string(entry.path()).unwrap_or_default());
        }
        let lines: Vec<&str> = all.lines().collect();
        lines[lines.len().saturating_sub(30)..].join("\n")
    }

    /// Restores to the end of the archive, and compares the writers' rows with those of the server at `source`.
    pub(crate) async fn restores_all_of(&self, source: SocketAddr) -> Result<()> {
        let content = "SELECT count(*) || ' ' || md5(string_agg(w::text, ',' ORDER BY w::text)) FROM public.lab_writes w";
        let ours = sql::value(source, content).await?;
        self.restore(&[])?;
        self.start().await?;
        let same = wait_until("the restored server has every row", DEADLINE, || async {
            let theirs = sql::value(self.address, content).await?;
            ensure!(theirs == ours, "{theirs} instead of {ours}");
            Ok(())
        })
        .await;
        same.inspect_err(|error| lab::forbid_retry(error))
            .with_context(|| self.said())?;
        self.stop()
    }

    pub(crate) fn stop(&self) -> Result<()> {
        let into = self.into.display().to_string();
        self.run(
            &self.bin_dir.join("pg_ctl"),
            &["-D", &into, "-m", "immediate", "stop"],
        )?;
        fs::remove_dir_all(&self.into)?;
        Ok(())
    }
}

/// Returns the path of the newest segment in the repository.
pub fn newest_segment(repository: &Path) -> Result<PathBuf> {
    let mut folders = vec![repository.to_owned()];
    let mut segments = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() {
                folders.push(path);
            } else if name.len() == 24 && path.to_string_lossy().contains("/wal/") {
                segments.push((name, path));
            }
        }
    }
    segments.sort();
    Ok(segments.pop().context("there is a segment")?.1)
}

/// Returns the JSON output of `pgctl wal holes`, whether or not there are gaps.
async fn holes(cluster: &Cluster) -> Result<Value> {
    let config = cluster.config_of("n1");
    let done = cluster
        .pgctl(&["wal", "holes", "-o", "json", "--config", &config])
        .await?;
    serde_json::from_slice(&done.stdout)
        .with_context(|| format!("pgctl wal holes: {}", String::from_utf8_lossy(&done.stderr)))
}

/// Switches the primary's WAL segment, and waits until the archive contains it and has no gaps.
pub async fn archived_up_to_now(cluster: &Cluster, primary: &str) -> Result<()> {
    let address = cluster.node(primary).pg_address()?;
    let segment = sql::value(address, "SELECT pg_walfile_name(pg_switch_wal())").await?;
    wait_until(&format!("{segment} is archived"), RECOVERY, || async {
        let found = holes(cluster).await?;
        let timelines = found["timelines"].as_array().context("a list")?;
        let last = timelines
            .last()
            .and_then(|it| it["last"].as_str())
            .unwrap_or_default()
            .to_owned();
        let none = found["holes"].as_array().is_some_and(Vec::is_empty);
        ensure!(none && last >= segment, "{found}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dropped_table_comes_back_from_the_repository_alone() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let mut cluster = Cluster::builder(&lab, "rescue").repository(&repository).build()?;
    let (primary, address) = with_goods(&mut cluster).await?;
    let backup: Value = serde_json::from_str(&cluster.pgctl_ok(&["backup", "create", "-o", "json"]).await?)?;
    ensure!(
        backup["succeeded"] == true && backup["node"] != primary.as_str(),
        "{backup}"
    );
    let more = "WITH added AS (INSERT INTO goods SELECT g FROM generate_series(1001, 2000) g) SELECT pg_current_xact_id()";
    let xid = sql::value(address, more).await?;
    let before = sql::value(address, "SELECT now()::timestamptz(3) + '1 ms'").await?;
    let lsn = sql::value(address, "SELECT pg_current_wal_lsn()").await?;
    sql::query(address, "SELECT pg_create_restore_point('before the drop')").await?;
    sql::query(address, "SELECT pg_sleep(0.1)").await?;
    sql::query(address, "DROP TABLE goods").await?;
    sql::query(address, "CREATE TABLE later AS SELECT 1 AS one").await?;
    archived_up_to_now(&cluster, &primary).await?;
    // Power off every agent and server.
    let names: Vec<String> = cluster.names();
    for name in names {
        cluster.node_mut(&name).power_off()?;
    }
    let rescue = Rescue::new(&lab, &cluster, "bare").await?;
    // With a time target, recovery may stop inside the transaction that drops the table, after it took its lock.
    // Promotion releases that lock.
    let targets: [&[&str]; 4] = [
        &["--to-time", &before],
        &["--to-lsn", &lsn, "--action", "pause"],
        &["--to-name", "before the drop"],
        &["--to-xid", &xid],
    ];
    for target in targets {
        rescue.restore(target).with_context(|| format!("{target:?}"))?;
        rescue.start().await?;
        let promotes = !target.contains(&"pause");
        let reached = wait_until("recovery has reached its target", DEADLINE, || async {
            let asked = if promotes {
                "SELECT NOT pg_is_in_recovery()"
            } else {
                "SELECT pg_get_wal_replay_pause_state() = 'paused'"
            };
            ensure!(sql::value(rescue.address, asked).await? == "t", "not yet");
            Ok(())
        })
        .await;
        reached.with_context(|| rescue.said())?;
        let found = sql::value(rescue.address, "SELECT count(*) || ' ' || sum(id) FROM goods").await?;
        ensure!(found == "2000 2001000", "{target:?}: {found}");
        let mode = sql::value(rescue.address, "SHOW archive_mode").await?;
        ensure!(mode == "off", "a restored server archives: {mode}");
        rescue.stop()?;
    }
    // If a required segment is damaged, the server must stop instead of treating it as the end of the WAL.
    let path = newest_segment(&repository)?;
    let whole = fs::read(&path)?;
    let mut damaged = whole.clone();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(&path, damaged)?;
    rescue.restore(&[])?;
    // The server may already have stopped when `pg_ctl` checks.
    let _ = rescue.start_only();
    wait_until("the server has stopped", DEADLINE, || async {
        let said = rescue.said();
        ensure!(said.contains("Recovery cannot continue"), "{said}");
        ensure!(rescue.host.postmaster_pid(&rescue.into).is_none(), "it runs");
        Ok(())
    })
    .await?;
    ensure!(
        fs::exists(rescue.into.join("recovery.signal"))?,
        "it was promoted without its last WAL: {}",
        rescue.said()
    );
    fs::write(&path, whole)?;
    rescue.start().await?;
    let promoted = wait_until("all that was archived is replayed", DEADLINE, || async {
        let writable = sql::value(rescue.address, "SELECT NOT pg_is_in_recovery()").await?;
        ensure!(writable == "t", "still in recovery");
        Ok(())
    })
    .await;
    promoted.with_context(|| rescue.said())?;
    ensure!(
        sql::value(rescue.address, "SELECT one FROM later").await? == "1",
        "the newest rows are there"
    );
    rescue.stop()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_a_lost_primary_had_not_archived_is_archived_by_a_standby() -> Result<()> {
    let lab = Lab::new()?;
    let repository = place(&lab)?;
    let cluster = Cluster::builder(&lab, "hole")
        .timing("lan-fast")
        .repository(&repository)
        .build()?;
    let mut scene = Scene::of(cluster).await?;
    let first = scene.first.clone();
    scene.cluster.pgctl_ok(&["backup", "create"]).await?;
    // Removing the socket stops the primary from archiving.
    let postgres = scene
        .cluster
        .node(&first)
        .config
        .postgres
        .clone()
        .context("a server")?;
    fs::remove_file(
        postgres
            .socket_dir
            .join(format!(".pgctl-wal.{}", postgres.listen.port())),
    )?;
    for _ in 0..4 {
        scene.writer.wait_for_acks(20, DEADLINE).await?;
        sql::query(postgres.listen, "SELECT pg_switch_wal()").await?;
    }
    let off: Mono = scene.cluster.node_mut(&first).power_off()?;
    let second = scene.writable_after(off).await?;
    ensure!(second != first, "a node without power cannot be the primary");
    scene.writer.wait_for_acks(50, DEADLINE).await?;
    scene.cluster.node_mut(&first).start().await?;
    let primary = scene.cluster.wait_all_in_sync(RECOVERY).await?;
    let history = written(scene.writer).await?;
    check(&scene.cluster, &primary, &history).await?;
    archived_up_to_now(&scene.cluster, &primary).await?;

    let rescue = Rescue::new(&lab, &scene.cluster, "bare").await?;
    rescue
        .restores_all_of(scene.cluster.node(&primary).pg_address()?)
        .await
}
