//! Runs a request for each kind of destination, and reads the rows with PostgreSQL's own programs. A command that fails
//! after it has changed its destination is an error.

use super::history::{History, ROWS, parse_rows};
use super::requests::{Destination, Request};
use crate::archive::RestoreHost;
use crate::cli_helpers::{json, run_pgctl};
use crate::fixture::{RECOVERY_TIMEOUT, wait_for_value};
use anyhow::{Context, Result, ensure};
use lab::{Lab, sql};
use std::path::Path;

#[derive(Debug)]
pub enum Outcome {
    Planned,
    Rows(Vec<usize>),
    Refused(#[expect(dead_code, reason = "shown with a fault")] String),
}

pub struct Runner<'a> {
    history: &'a History,
    host: RestoreHost,
    config: String,
}

fn words<'a>(command: &'a str, options: &'a [String]) -> Vec<&'a str> {
    command
        .split(' ')
        .chain(options.iter().map(String::as_str))
        .collect()
}

/// Converts the error of a command that has left its destination as it was.
fn refused(error: &anyhow::Error, is_unchanged: bool) -> Result<Outcome> {
    let text = format!("{error:#}");
    ensure!(
        is_unchanged && !text.contains("temporary server"),
        "failed too late: {text}"
    );
    Ok(Outcome::Refused(text))
}

impl<'a> Runner<'a> {
    pub async fn new(lab: &Lab, history: &'a History) -> Result<Runner<'a>> {
        let mut host = RestoreHost::new(lab, &history.cluster, "bare").await?;
        // The host has the repositories of n1, but not its volumes.
        let mut config = history.cluster.node("n1").config.clone();
        config.node.state_dir = lab.dir().join("no-state");
        host.config = lab.dir().join("bare.toml");
        std::fs::write(&host.config, config.to_toml()?)?;
        Ok(Runner {
            config: host.config.display().to_string(),
            host,
            history,
        })
    }

    /// Checks that the end of the archive and the ends of the remaining recovery windows are accepted as targets.
    pub fn check_printed_times(&self) -> Result<()> {
        let preview = format!("restore --dry-run --repository main --config {}", self.config);
        let latest = self.host.pgctl(&words(&preview, &[]))?;
        let end = latest.lines().find_map(|line| line.split_once("archived until "));
        let mut targets = vec![vec![format!("--to-time={}", end.context(latest.clone())?.1)]];
        let windows = self.history.expiration.lines().filter_map(|line| {
            let (period, rest) = line
                .split_once("after expiration: ")?
                .1
                .split_once(", on timeline ")?;
            Some((period, rest.split_once(' ')?.0))
        });
        for (period, timeline) in windows {
            let ends = period.split(" to ").filter_map(|end| {
                match end.strip_prefix("from the end of a backup at ") {
                    Some(lsn) => Some(format!("--to-lsn={lsn}")),
                    None => end.ends_with("UTC").then(|| format!("--to-time={end}")),
                }
            });
            targets.extend(ends.map(|target| vec![target, format!("--timeline={timeline}")]));
        }
        ensure!(targets.len() > 1, "no window: {}", self.history.expiration);
        for target in targets {
            self.host
                .pgctl(&words(&preview, &target))
                .with_context(|| self.history.to_string())?;
        }
        Ok(())
    }

    pub async fn run(&mut self, request: &Request) -> Result<Outcome> {
        let mut options = request.options.clone();
        if let Some(index) = request
            .repository
            .filter(|_| request.destination != Destination::Clone)
        {
            options.push(format!("--repository={}", ["main", "far"][index]));
        }
        match request.destination {
            Destination::Preview => {
                let command = format!("restore --dry-run --config {}", self.config);
                let planned = self.host.pgctl(&words(&command, &options));
                planned.map_or_else(|error| refused(&error, true), |_| Ok(Outcome::Planned))
            }
            Destination::Directory => {
                self.clear()?;
                self.restore_directory(&words("--yes", &options)).await
            }
            Destination::Delta => {
                if !self.host.into.join("PG_VERSION").exists() {
                    self.restore_directory(&[]).await?;
                }
                self.restore_directory(&words("--delta", &options)).await
            }
            Destination::Table => self.load_table(&options).await,
            Destination::File => self.write_file(&options),
            Destination::Clone => self.clone_cluster(request.repository.context("a repository")?, &options),
            Destination::InPlace | Destination::Step => {
                self.restore_in_place(request.destination, &options).await
            }
        }
    }

    /// Runs a script as the server's account, with `$D` for the data directory and `$T` for the tablespace.
    fn shell(&self, script: &str) -> Result<String> {
        let (bin, data, tablespace) = (&self.host.bin_dir, &self.host.into, &self.history.tablespace);
        let script = format!("PATH={bin:?}:$PATH D={data:?} T={tablespace:?}; {script}");
        self.host.run(Path::new("/bin/sh"), &["-ec", &script])
    }

    fn clear(&self) -> Result<()> {
        self.shell("rm -rf $D $D.* $T/*").map(drop)
    }

    fn files(&self) -> Result<String> {
        self.shell("find $D $T -type f -printf '%p %s %T@\\n' 2>/dev/null | sort")
    }

    fn home(&self) -> Result<std::path::Display<'_>> {
        Ok(self.host.into.parent().context("a parent")?.display())
    }

    async fn restore_directory(&self, options: &[&str]) -> Result<Outcome> {
        let before = self.files()?;
        if let Err(error) = self.host.restore(options) {
            return refused(&error, self.files()? == before);
        }
        self.host.start().await?;
        let promoted = wait_for_value(self.host.address, "SELECT pg_is_in_recovery()", "f").await;
        let rows = sql::value(self.host.address, ROWS).await;
        self.shell("pg_ctl -D $D stop")?;
        promoted.with_context(|| self.host.log_tail())?;
        Ok(Outcome::Rows(parse_rows(&rows?)?))
    }

    fn scratch_command(&self) -> Result<String> {
        let (config, home, bin) = (&self.config, self.home()?, self.host.bin_dir.display());
        Ok(format!(
            "restore --config {config} --scratch {home} --bin-dir {bin}"
        ))
    }

    async fn load_table(&self, options: &[String]) -> Result<Outcome> {
        let server = self.history.server()?;
        sql::query_in(
            server,
            "sink",
            "DROP TABLE IF EXISTS ledger; CREATE TABLE ledger AS SELECT 999 AS id",
        )
        .await?;
        let command = format!(
            "{} --table postgres.public.ledger --clean --yes --connection postgresql://postgres@{server}/sink",
            self.scratch_command()?
        );
        let loaded = self.host.pgctl(&words(&command, options));
        let found = sql::query_in(server, "sink", ROWS).await?;
        let rows = parse_rows(found[0][0].as_deref().context("a value")?)?;
        match loaded {
            Ok(_) => Ok(Outcome::Rows(rows)),
            Err(error) => refused(&error, rows == [999]),
        }
    }

    fn write_file(&self, options: &[String]) -> Result<Outcome> {
        let file = self.host.into.with_extension("dump");
        self.shell("rm -f $D.dump")?;
        let command = format!(
            "{} --database postgres --file {}",
            self.scratch_command()?,
            file.display()
        );
        if let Err(error) = self.host.pgctl(&words(&command, options)) {
            return refused(&error, !file.exists());
        }
        let mut pg_restore = std::process::Command::new(self.host.bin_dir.join("pg_restore"));
        let script = pg_restore
            .args(["--data-only", "--table=ledger", "--file=-"])
            .arg(file)
            .output()?;
        let script = String::from_utf8(script.stdout)?;
        let mut rows = Vec::from_iter(script.lines().filter_map(|line| line.parse::<usize>().ok()));
        rows.sort_unstable();
        Ok(Outcome::Rows(rows))
    }

    fn clone_cluster(&self, repository: usize, options: &[String]) -> Result<Outcome> {
        self.clear()?;
        let lab = self.history.cluster.lab();
        let home = tempfile::tempdir_in(lab.dir())?;
        let key = [
            String::new(),
            format!(" --repository-key-file {}", self.history.key.display()),
        ];
        let command = format!(
            "init --clone --no-start --yes --name copy --from-repository {}{} --address {} --bin-dir {} --data-dir {} \
             --config {home}/node.toml --state-dir {home}/state --port {} --peer-port {} --http-port {}",
            self.history.repositories[repository].display(),
            key[repository],
            self.host.address.ip(),
            self.host.bin_dir.display(),
            self.host.into.display(),
            self.host.address.port(),
            lab.port_for(7432)?,
            lab.port_for(8008)?,
            home = home.path().display(),
        );
        if let Err(error) = self.host.pgctl(&words(&command, options)) {
            return refused(&error, self.files()?.is_empty());
        }
        let read = "postgres --single -D $D -c archive_mode=off postgres | sed -n 's/.*coalesce = \"\\(.*\\)\".*/\\1/p'";
        Ok(Outcome::Rows(parse_rows(
            &self.shell(&format!("echo \"{ROWS}\" | {read}"))?,
        )?))
    }

    /// A step begins wherever the previous request has ended.
    async fn restore_in_place(&self, destination: Destination, options: &[String]) -> Result<Outcome> {
        let cluster = &self.history.cluster;
        let status = async || json(cluster, &["restore", "--status"]).await;
        let is_step = destination == Destination::Step;
        match (is_step, status().await?["phase"] == "inspecting") {
            (true, false) => drop(
                cluster
                    .pgctl_ok(&words("restore --in-place --yes --to-name after_2", &[]))
                    .await?,
            ),
            (false, true) => {
                cluster.pgctl_ok(&["restore", "--abort", "--yes"]).await?;
                let primary = cluster.node(&cluster.wait_all_in_sync(RECOVERY_TIMEOUT).await?);
                let rows = parse_rows(&sql::value(primary.pg_address()?, ROWS).await?)?;
                ensure!(rows == self.history.rows, "{rows:?} after --abort");
            }
            _ => {}
        }
        let servers = || Vec::from_iter(cluster.data_nodes().map(lab::Node::postmaster_pid));
        let before = (status().await?, servers());
        let command = if is_step {
            "restore --step --yes"
        } else {
            "restore --in-place --yes"
        };
        let command = words(command, options);
        let output = tokio::time::timeout(RECOVERY_TIMEOUT, run_pgctl(cluster, &command)).await??;
        let after = (status().await?, servers());
        if output.code != 0 {
            let is_unchanged = before.1 == after.1 && before.0["phase"] == after.0["phase"];
            return refused(&anyhow::anyhow!(output.stderr), is_unchanged);
        }
        let node = cluster.node(after.0["node"].as_str().context("a node")?);
        Ok(Outcome::Rows(parse_rows(
            &sql::value(node.pg_address()?, ROWS).await?,
        )?))
    }
}
