//! Generates the history of a cluster with two nodes and two repositories. Each commit adds one row to the table `ledger`,
//! which is in a tablespace. The clock of n2's agent is wrong.

use super::draw;
use crate::archive::{create_repository_dir, wait_until_archived};
use crate::cli_helpers::json;
use crate::fixture::RECOVERY_TIMEOUT;
use crate::tablespaces::mount_tablespace_fs;
use anyhow::{Context, Result, ensure};
use lab::{Cluster, Lab, sql, wait_until};
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::Command;
use std::{fmt, fs};

pub const ROWS: &str = "SELECT coalesce(string_agg(id::text, ' ' ORDER BY id), '') FROM ledger";

/// The place of a commit or backup, relative to the restore in place that has abandoned a timeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Branch {
    Common,
    Abandoned,
    Current,
}

#[derive(Debug, Clone)]
pub struct Commit {
    /// Also its index plus one. The restore point `after_ROW` follows it.
    pub row: usize,
    pub rows_before: Vec<usize>,
    pub xid: String,
    pub time: String,
    /// A position between this commit and the next.
    pub lsn: String,
    pub timeline: u32,
    pub branch: Branch,
    pub is_prepared: bool,
}

#[derive(Debug)]
pub struct Backup {
    pub id: String,
    /// The primary's rows at that time. A standby's backup can end earlier.
    pub rows: Vec<usize>,
    pub is_from_primary: bool,
    pub branch: Branch,
    /// Whether the first repository has kept the backup and all later WAL.
    pub starts_window: bool,
}

#[derive(Debug, Clone, Copy, Hash)]
enum Event {
    FullBackup,
    IncrementalBackup,
    StandbyBackup,
    Switchover,
    PreparedCommit,
    RevertedLimit,
    RestoreInPlace,
}

pub struct History {
    pub cluster: Cluster,
    pub commits: Vec<Commit>,
    pub backups: Vec<Backup>,
    /// The commits between the first row and the end of the first backup. The agents' probes commit at any time.
    pub commits_within_first_backup: Vec<String>,
    /// The rows at the end.
    pub rows: Vec<usize>,
    pub tablespace: PathBuf,
    /// The directories of the repositories. The second is encrypted with `key`, and nothing in it expires.
    pub repositories: [PathBuf; 2],
    pub key: PathBuf,
    /// The output of the expiration.
    pub expiration: String,
    branch: Branch,
    primary: String,
}

impl fmt::Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.commits.iter().try_for_each(|it| writeln!(f, "{it:?}"))?;
        self.backups.iter().try_for_each(|it| writeln!(f, "{it:?}"))?;
        writeln!(
            f,
            "within the first backup: {:?}",
            self.commits_within_first_backup
        )?;
        f.write_str(&self.expiration)
    }
}

/// Shifts the wall clock of n2's agent, but not that of its server.
fn shift_clock(cluster: &mut Cluster, seconds: i64) -> Result<()> {
    let [source, library, offset] = ["clock.c", "clock.so", "clock"].map(|it| cluster.lab().dir().join(it));
    fs::write(
        &source,
        include_str!("../../../../jepsen-style/src/nemesis/shifted_clock.c"),
    )?;
    fs::write(&offset, seconds.to_string())?;
    let mut compiler = Command::new("cc");
    compiler
        .args(["-shared", "-fPIC", "-o"])
        .args([&library, &source]);
    ensure!(
        compiler.status()?.success(),
        "could not build {}",
        library.display()
    );
    let variables = [("LD_PRELOAD", library), ("PGCTL_JEPSEN_CLOCK", offset)];
    let variables = variables.map(|(name, path)| (name.to_owned(), path.display().to_string()));
    cluster.node_mut("n2").agent_env.extend(variables);
    Ok(())
}

impl History {
    /// Returns `None`, and reports a skip, if the nodes cannot have their own file systems.
    pub async fn generate(lab: &Lab, seed: u64) -> Result<Option<History>> {
        let Some(mut history) = History::start(lab, seed).await? else {
            return Ok(None);
        };
        let start = sql::value(history.server()?, "SELECT pg_current_wal_insert_lsn()").await?;
        history.commit(false).await?;
        history.back_up(true, &[]).await?;
        history.commits_within_first_backup = history.commits_until_backup_end(&start)?;
        let mut events = [
            Event::FullBackup,
            Event::IncrementalBackup,
            Event::StandbyBackup,
            Event::Switchover,
            Event::PreparedCommit,
            Event::RevertedLimit,
            Event::RestoreInPlace,
        ];
        events.sort_by_key(|event| draw(seed, event));
        for event in events {
            history.commit(false).await?;
            history
                .apply(event)
                .await
                .with_context(|| format!("{event:?} in {events:?}"))?;
        }
        history.commit(false).await?;
        history.commit(false).await?;
        wait_until_archived(&history.cluster, &history.primary).await?;
        history.expire().await?;
        Ok(Some(history))
    }

    async fn start(lab: &Lab, seed: u64) -> Result<Option<History>> {
        let [tablespace, far, key] = ["fast", "far", "repository.key"].map(|it| lab.dir().join(it));
        let near = create_repository_dir(lab)?;
        lab.servers_run_as().make_dir(&tablespace)?;
        fs::create_dir(&far)?;
        fs::write(&key, "0f".repeat(32))?;
        let mut cluster = Cluster::builder(lab, "oracle")
            .data_nodes(2)
            .without_parameter("max_connections")
            .parameter("track_commit_timestamp", "on")
            .parameter("max_prepared_transactions", "2")
            .repository(&near)
            .encrypted_repository("far", &far, &key)
            .build()?;
        shift_clock(
            &mut cluster,
            [-40, -5, 5, 40][usize::try_from(draw(seed, "clock") % 4)?],
        )?;
        for name in cluster.names() {
            let node = cluster.node_mut(&name);
            let postgres = node.config.postgres.as_mut().context("a server")?;
            postgres.initdb_options.push("--wal-segsize=1".to_owned());
            node.power_on().await?;
            if !mount_tablespace_fs(node, &tablespace)? {
                return Ok(None);
            }
        }
        cluster.start().await?;
        let primary = cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        for statement in [
            &format!("CREATE TABLESPACE fast LOCATION '{}'", tablespace.display()),
            "CREATE TABLE ledger (id int PRIMARY KEY) TABLESPACE fast",
            "CREATE DATABASE sink",
        ] {
            cluster.node(&primary).sql(statement).await?;
        }
        Ok(Some(History {
            cluster,
            commits: Vec::new(),
            backups: Vec::new(),
            commits_within_first_backup: Vec::new(),
            rows: Vec::new(),
            tablespace,
            repositories: [near, far],
            key,
            expiration: String::new(),
            branch: Branch::Common,
            primary,
        }))
    }

    pub fn server(&self) -> Result<SocketAddr> {
        self.cluster.node(&self.primary).pg_address()
    }

    async fn apply(&mut self, event: Event) -> Result<()> {
        match event {
            Event::FullBackup => self.back_up(true, &[]).await,
            Event::IncrementalBackup => self.back_up(true, &["--incremental"]).await,
            Event::StandbyBackup => self.back_up(false, &[]).await,
            Event::Switchover => self.change_cluster(&["switchover", "--yes"]).await,
            Event::PreparedCommit => self.commit(true).await,
            Event::RevertedLimit => {
                let original = sql::value(self.server()?, "SHOW max_connections").await?;
                for value in ["250", &original] {
                    let setting = format!("postgres.max_connections={value}");
                    self.cluster.pgctl_ok(&["config", "set", &setting]).await?;
                    self.change_cluster(&["restart", "--yes"]).await?;
                }
                Ok(())
            }
            Event::RestoreInPlace => self.abandon_timeline().await,
        }
    }

    async fn change_cluster(&mut self, command: &[&str]) -> Result<()> {
        self.cluster.pgctl_ok(command).await?;
        self.primary = self.cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?;
        Ok(())
    }

    async fn abandon_timeline(&mut self) -> Result<()> {
        let (point, rows) = (format!("after_{}", self.commits.len()), self.rows.clone());
        self.branch = Branch::Abandoned;
        self.commit(false).await?;
        self.back_up(true, &[]).await?;
        self.commit(false).await?;
        sql::query(self.server()?, "INSERT INTO ledger VALUES (0)").await?;
        wait_until_archived(&self.cluster, &self.primary).await?;
        let backups = self.listed().await?.len();
        let restore = ["restore", "--in-place", "--yes", "--to-name", &point];
        self.cluster.pgctl_ok(&restore).await?;
        self.change_cluster(&["restore", "--commit", "--yes"]).await?;
        (self.branch, self.rows) = (Branch::Current, rows);
        wait_until("the restored cluster has a backup", RECOVERY_TIMEOUT, || async {
            ensure!(self.listed().await?.len() > backups);
            // Its node takes no other backup until that job has ended.
            let schedule = json(&self.cluster, &["backup", "schedule", "show"]).await?;
            ensure!(schedule["work"][0]["running"].is_null(), "{schedule}");
            Ok(())
        })
        .await
    }

    async fn commit(&mut self, is_prepared: bool) -> Result<()> {
        let (server, row) = (self.server()?, self.commits.len() + 1);
        assert_eq!(parse_rows(&sql::value(server, ROWS).await?)?, self.rows);
        let insert = format!("INSERT INTO ledger VALUES ({row})");
        if is_prepared {
            sql::query(server, &format!("BEGIN; {insert}; PREPARE TRANSACTION 'g'")).await?;
            sql::query(server, "COMMIT PREPARED 'g'").await?;
        } else {
            sql::query(server, &insert).await?;
        }
        let value =
            async |it: &str| sql::value(server, &format!("SELECT {it} FROM ledger WHERE id = {row}")).await;
        let commit = Commit {
            row,
            rows_before: self.rows.clone(),
            xid: value("xmin").await?,
            time: value("pg_xact_commit_timestamp(xmin)").await?,
            lsn: value("pg_current_wal_insert_lsn()").await?,
            timeline: u32::from_str_radix(
                &value("left(pg_walfile_name(pg_current_wal_lsn()), 8)").await?,
                16,
            )?,
            branch: self.branch,
            is_prepared,
        };
        value(&format!("pg_create_restore_point('after_{row}')")).await?;
        self.commits.push(commit);
        self.rows.push(row);
        Ok(())
    }

    /// Returns `pg_waldump`'s lines for the commits between the first row, which follows `start`, and a backup's end.
    fn commits_until_backup_end(&self, start: &str) -> Result<Vec<String>> {
        let (node, first) = (self.cluster.node(&self.primary), &self.commits[0]);
        let bin_dir = &node.config.postgres.as_ref().context("a server")?.bin_dir;
        // Its exit code tells nothing, because it fails at the end of the WAL.
        let output = Command::new(bin_dir.join("pg_waldump"))
            .args([
                "--start",
                start,
                "--timeline",
                &first.timeline.to_string(),
                "--path",
            ])
            .arg(node.data_dir()?.join("pg_wal"))
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let (records, _) = text
            .split_once("desc: BACKUP_END")
            .with_context(|| format!("{output:?}"))?;
        let mut commits = records.lines().filter(|line| line.contains("desc: COMMIT"));
        let own = format!(" {}, lsn:", first.xid);
        ensure!(commits.any(|line| line.contains(&own)), "{records}");
        Ok(commits.map(str::to_owned).collect())
    }

    /// Returns the IDs of the complete backups in the first repository.
    async fn listed(&self) -> Result<Vec<String>> {
        let list = ["backup", "list", "--config", &self.cluster.config_path("n1")];
        let output = self.cluster.pgctl_ok(&list).await?;
        let complete = output.lines().filter_map(|line| line.split_once("  complete"));
        Ok(complete.map(|(id, _)| id.trim().to_owned()).collect())
    }

    async fn back_up(&mut self, is_from_primary: bool, options: &[&str]) -> Result<()> {
        let mut names = self.cluster.names().into_iter();
        let node = names.find(|name| (*name == self.primary) == is_from_primary);
        let before = self.listed().await?;
        let create = ["backup", "create", "--node", node.as_deref().context("a node")?];
        json(&self.cluster, &[&create[..], options].concat()).await?;
        let id = self.listed().await?.into_iter().find(|id| !before.contains(id));
        self.backups.push(Backup {
            id: id.context("the backup is not listed")?,
            rows: self.rows.clone(),
            is_from_primary,
            branch: self.branch,
            starts_window: false,
        });
        Ok(())
    }

    /// Pins the first backup, and expires all but two others in the first repository.
    async fn expire(&mut self) -> Result<()> {
        let config = self.cluster.config_path("n1");
        let pin = ["backup", "pin", &self.backups[0].id, "--config", &config];
        self.cluster.pgctl_ok(&pin).await?;
        let expire = format!("backup expire --repository main --last 2 --grace 0s --config {config}");
        self.expiration = self.cluster.pgctl_ok(&Vec::from_iter(expire.split(' '))).await?;
        let kept = self.listed().await?;
        ensure!(
            self.backups.iter().any(|it| !kept.contains(&it.id)),
            "{}",
            self.expiration
        );
        let mut others = self.backups.iter_mut().skip(1);
        if let Some(newest) = others.rfind(|it| it.branch != Branch::Abandoned && kept.contains(&it.id)) {
            newest.starts_window = true;
        }
        Ok(())
    }
}

pub fn parse_rows(text: &str) -> Result<Vec<usize>> {
    Ok(text
        .split_whitespace()
        .map(str::parse)
        .collect::<Result<_, _>>()?)
}
