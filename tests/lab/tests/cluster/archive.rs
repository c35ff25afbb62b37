//! Tests WAL archiving, backups and restores, including that a failover leaves no gap in the archive. Other tests also
//! use the helpers here, such as `RestoreHost`.
//!
//! `start_with_goods` starts a cluster and creates the table `goods` with the IDs 1 to 1000. A `Fixture` is a running
//! cluster with clients (the writers) that continuously insert rows into `lab_writes`.

use crate::fixture::{Fixture, RECOVERY_TIMEOUT, check_history, start_with_goods, stop_writer};
use anyhow::{Context, Result, ensure};
use lab::{Cluster, DEADLINE, Host, Lab, Mono, OsUser, binaries, sql, wait_until};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Creates an empty directory for a repository.
pub fn create_repository_dir(lab: &Lab) -> Result<PathBuf> {
    let path = lab.dir().join("repository");
    fs::create_dir(&path)?;
    Ok(path)
}

/// Returns the directories of a repository's incarnations. Each holds the backups and WAL of one cluster name and
/// system identifier.
pub fn incarnations(repository: &Path) -> Result<Vec<PathBuf>> {
    let clusters = fs::read_dir(repository)?.flatten();
    let entries = clusters
        .filter_map(|cluster| fs::read_dir(cluster.path()).ok())
        .flatten()
        .flatten();
    Ok(entries
        .map(|it| it.path())
        .filter(|path| path.join("wal").is_dir())
        .collect())
}

/// A host to restore to. It has the binaries, but no agent.
pub(crate) struct RestoreHost {
    lab: Lab,
    host: Host,
    pub(crate) config: PathBuf,
    pub(crate) bin_dir: PathBuf,
    /// The data directory to restore into.
    pub(crate) into: PathBuf,
    pub(crate) address: SocketAddr,
}

impl RestoreHost {
    pub(crate) async fn new(lab: &Lab, cluster: &Cluster, name: &str) -> Result<RestoreHost> {
        let mut host = lab.host(name)?;
        host.power_on().await?;
        lab.servers_run_as().make_dir(&host.dir().join("home"))?;
        let node = cluster.node("n1");
        let postgres = node.config.postgres.as_ref().context("n1 has a server")?;
        Ok(RestoreHost {
            lab: lab.clone(),
            into: host.dir().join("home/data"),
            config: node.host().dir().join("node.toml"),
            bin_dir: postgres.bin_dir.clone(),
            address: SocketAddr::new(host.ip().into(), lab.port_for(5432)?),
            host,
        })
    }

    /// Runs a program on this host as the server's account, and returns its standard output.
    pub(crate) fn run(&self, program: &Path, args: &[&str]) -> Result<String> {
        self.host.output(self.lab.servers_run_as(), program, args)
    }

    /// Runs `sudo pgctl`: the server's account cannot read `node.toml`.
    pub(crate) fn pgctl(&self, args: &[&str]) -> Result<String> {
        self.host
            .output(&OsUser::current()?, &binaries::pgctl_binary("pgctl")?, args)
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
        let args = ["restore", "--config", &config, "--into", &into];
        let pgctl = binaries::pgctl_binary("pgctl")?;
        let log = self.host.dir().join("killed.log");
        let mut run = self.host.run(&OsUser::current()?, &log, &pgctl, &args)?;
        std::thread::sleep(pause);
        let finished = run.exit_status()?.is_some();
        if !finished {
            run.signal(Signal::SIGKILL)?;
        }
        // The control file is written last. A server cannot start without it, and with it `recovery.signal` must exist.
        let has = |file: &str| self.into.join(file).exists();
        let could_start_without_recovery = has("global/pg_control") && !has("recovery.signal");
        fs::remove_dir_all(&self.into).or_else(|error| match error.kind() {
            std::io::ErrorKind::NotFound => Ok(()),
            _ => Err(error),
        })?;
        Ok(could_start_without_recovery)
    }

    pub(crate) fn start_without_waiting(&self) -> Result<()> {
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

    /// Starts the restored server, and waits until it answers queries. It may still be in recovery.
    pub(crate) async fn start(&self) -> Result<()> {
        self.start_without_waiting()?;
        let responding = wait_until("the restored server answers", RECOVERY_TIMEOUT, || async {
            sql::value(self.address, "SELECT 1").await
        })
        .await;
        responding.with_context(|| self.log_tail())?;
        Ok(())
    }

    /// Returns the tail of the restored server's log.
    pub(crate) fn log_tail(&self) -> String {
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
    pub(crate) async fn verify_full_restore(&self, source: SocketAddr) -> Result<()> {
        let content = "SELECT count(*) || ' ' || md5(string_agg(w::text, ',' ORDER BY w::text)) FROM public.lab_writes w";
        let expected = sql::value(source, content).await?;
        self.restore(&[])?;
        self.start().await?;
        lab::wait_for_rows("the restored server has every row", DEADLINE, || async {
            let actual = sql::value(self.address, content).await?;
            ensure!(actual == expected, "{actual} instead of {expected}");
            Ok(())
        })
        .await
        .with_context(|| self.log_tail())?;
        self.stop()
    }

    /// Stops the restored server and deletes its data directory.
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

/// Returns the path of the newest WAL segment in the repository. Segments are recognized by their names of 24
/// characters, which sort in WAL order.
pub fn newest_segment(repository: &Path) -> Result<PathBuf> {
    let mut dirs = vec![repository.to_owned()];
    let mut segments = Vec::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir)? {
            let path = entry?.path();
            let name = path
                .file_name()
                .unwrap_or_default()
                .to_string_lossy()
                .into_owned();
            if path.is_dir() {
                dirs.push(path);
            } else if name.len() == 24 && path.to_string_lossy().contains("/wal/") {
                segments.push((name, path));
            }
        }
    }
    segments.sort();
    Ok(segments.pop().context("the repository has no segment")?.1)
}

/// Returns the JSON output of `pgctl wal holes`, whether or not there are gaps.
async fn wal_gaps(cluster: &Cluster) -> Result<Value> {
    let config = cluster.config_path("n1");
    let output = cluster
        .pgctl(&["wal", "holes", "-o", "json", "--config", &config])
        .await?;
    serde_json::from_slice(&output.stdout)
        .with_context(|| format!("pgctl wal holes: {}", String::from_utf8_lossy(&output.stderr)))
}

/// Switches the primary's WAL segment, and waits until the archive contains it and has no gaps.
pub async fn wait_until_archived(cluster: &Cluster, primary: &str) -> Result<()> {
    let address = cluster.node(primary).pg_address()?;
    let segment = sql::value(address, "SELECT pg_walfile_name(pg_switch_wal())").await?;
    wait_until(&format!("{segment} is archived"), RECOVERY_TIMEOUT, || async {
        let found = wal_gaps(cluster).await?;
        let timelines = found["timelines"].as_array().context("a list")?;
        let last = timelines
            .last()
            .and_then(|it| it["last"].as_str())
            .unwrap_or_default()
            .to_owned();
        let no_gaps = found["holes"].as_array().is_some_and(Vec::is_empty);
        ensure!(no_gaps && last >= segment, "{found}");
        Ok(())
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restores_dropped_table_from_repository_alone() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let mut cluster = Cluster::builder(&lab, "rescue").repository(&repository).build()?;
    let (primary, address) = start_with_goods(&mut cluster).await?;
    let backup: Value = serde_json::from_str(&cluster.pgctl_ok(&["backup", "create", "-o", "json"]).await?)?;
    ensure!(
        backup["succeeded"] == true && backup["node"] != primary.as_str(),
        "{backup}"
    );
    // Add 1,000 rows to the first 1,000, and record four kinds of recovery target between that insert and the drop.
    let insert_more_rows = "WITH added AS (INSERT INTO goods SELECT g FROM generate_series(1001, 2000) g) SELECT pg_current_xact_id()";
    let xid = sql::value(address, insert_more_rows).await?;
    let time_before_drop = sql::value(address, "SELECT now()::timestamptz(3) + '1 ms'").await?;
    let lsn = sql::value(address, "SELECT pg_current_wal_lsn()").await?;
    sql::query(address, "SELECT pg_create_restore_point('before the drop')").await?;
    sql::query(address, "SELECT pg_sleep(0.1)").await?;
    sql::query(address, "DROP TABLE goods").await?;
    sql::query(address, "CREATE TABLE later AS SELECT 1 AS one").await?;
    wait_until_archived(&cluster, &primary).await?;
    // Power off every agent and server.
    let names: Vec<String> = cluster.names();
    for name in names {
        cluster.node_mut(&name).power_off()?;
    }
    let restore_host = RestoreHost::new(&lab, &cluster, "bare").await?;
    // With a time target, recovery may stop inside the transaction that drops the table, after it took its lock.
    // Promotion releases that lock.
    let targets: [&[&str]; 4] = [
        &["--to-time", &time_before_drop],
        &["--to-lsn", &lsn, "--action", "pause"],
        &["--to-name", "before the drop"],
        &["--to-xid", &xid],
    ];
    for target in targets {
        restore_host
            .restore(target)
            .with_context(|| format!("{target:?}"))?;
        restore_host.start().await?;
        let promotes = !target.contains(&"pause");
        let reached = wait_until("recovery has reached its target", DEADLINE, || async {
            let sql_text = if promotes {
                "SELECT NOT pg_is_in_recovery()"
            } else {
                "SELECT pg_get_wal_replay_pause_state() = 'paused'"
            };
            ensure!(
                sql::value(restore_host.address, sql_text).await? == "t",
                "recovery has not reached its target"
            );
            Ok(())
        })
        .await;
        reached.with_context(|| restore_host.log_tail())?;
        // The count and the sum of the IDs 1 to 2000.
        let found = sql::value(
            restore_host.address,
            "SELECT count(*) || ' ' || sum(id) FROM goods",
        )
        .await?;
        ensure!(found == "2000 2001000", "{target:?}: {found}");
        let mode = sql::value(restore_host.address, "SHOW archive_mode").await?;
        ensure!(
            mode == "off",
            "a restored server must not archive, but archive_mode is {mode}"
        );
        restore_host.stop()?;
    }
    // A damaged segment is refused. If it is damaged after the restore, the server must not take it for the end of WAL.
    let path = newest_segment(&repository)?;
    let intact = fs::read(&path)?;
    let mut damaged = intact.clone();
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    fs::write(&path, &damaged)?;
    let refusal = restore_host
        .restore(&[])
        .err()
        .context("the damage was not noticed")?;
    ensure!(
        format!("{refusal:#}").contains("is damaged") && !fs::exists(&restore_host.into)?,
        "{refusal:#}"
    );
    fs::write(&path, &intact)?;
    restore_host.restore(&[])?;
    fs::write(&path, damaged)?;
    // The server may already have stopped when `pg_ctl` checks.
    let _ = restore_host.start_without_waiting();
    wait_until("the server has stopped", DEADLINE, || async {
        let log = restore_host.log_tail();
        ensure!(log.contains("Recovery cannot continue"), "{log}");
        ensure!(
            restore_host.host.postmaster_pid(&restore_host.into).is_none(),
            "the server is still running"
        );
        Ok(())
    })
    .await?;
    ensure!(
        fs::exists(restore_host.into.join("recovery.signal"))?,
        "the server was promoted without its last WAL: {}",
        restore_host.log_tail()
    );
    // After the segment is repaired, the same data directory recovers to the end.
    fs::write(&path, intact)?;
    restore_host.start().await?;
    let promoted = lab::wait_for_rows("all archived WAL is replayed", DEADLINE, || async {
        let writable = sql::value(restore_host.address, "SELECT NOT pg_is_in_recovery()").await?;
        ensure!(writable == "t", "still in recovery");
        Ok(())
    })
    .await;
    promoted.with_context(|| restore_host.log_tail())?;
    ensure!(
        sql::value(restore_host.address, "SELECT one FROM later").await? == "1",
        "the newest rows are missing"
    );
    restore_host.stop()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn standby_archives_wal_of_lost_primary() -> Result<()> {
    let lab = Lab::new()?;
    let repository = create_repository_dir(&lab)?;
    let cluster = Cluster::builder(&lab, "hole")
        .timing("lan-fast")
        .repository(&repository)
        .build()?;
    let mut fixture = Fixture::from_cluster(cluster).await?;
    let first_primary = fixture.first_primary.clone();
    fixture.cluster.pgctl_ok(&["backup", "create"]).await?;
    // The `archive_command` reaches the agent through this socket, so removing it stops the primary from archiving.
    let postgres = fixture
        .cluster
        .node(&first_primary)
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
        fixture.writer.wait_for_acks(20, DEADLINE).await?;
        sql::query(postgres.listen, "SELECT pg_switch_wal()").await?;
    }
    // The primary now holds several segments that are not archived. After the failover, they must come from a standby.
    let powered_off_at: Mono = fixture.cluster.node_mut(&first_primary).power_off()?;
    let new_primary = fixture.writable_after(powered_off_at).await?;
    ensure!(
        new_primary != first_primary,
        "a node without power cannot be the primary"
    );
    fixture.writer.wait_for_acks(50, DEADLINE).await?;
    fixture.cluster.node_mut(&first_primary).start().await?;
    let primary = fixture.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
    let history = stop_writer(fixture.writer).await?;
    check_history(&fixture.cluster, &primary, &history).await?;
    wait_until_archived(&fixture.cluster, &primary).await?;

    let restore_host = RestoreHost::new(&lab, &fixture.cluster, "bare").await?;
    restore_host
        .verify_full_restore(fixture.cluster.node(&primary).pg_address()?)
        .await
}
