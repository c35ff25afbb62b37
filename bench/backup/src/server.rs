//! The PostgreSQL server of the backup benchmark. It is created once with a backlog of unarchived WAL, and every tool
//! starts from an identical copy. To "drain" is to archive that backlog.
//!
//! The template is the directory `base`, and the working copy is `data`. `ready_count` counts the segments that still
//! await archiving, and `drain_rate` waits for the drain and returns its speed.

use crate::archiver::socket;
use crate::measure::{self, Samples, drain_rate, ready_count, user_seconds};
use anyhow::{Context, Result, bail, ensure};
use lab::OsUser;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// Result label for the baseline whose `archive_command` does nothing.
pub const NOTHING: &str = "nothing";
/// Result label for the baseline that runs `pgctl-wal` against a stub archiver.
pub const FLOOR: &str = "floor";
/// Result label for plain `pg_basebackup`.
pub const PLAIN: &str = "pg_basebackup";

/// Server settings, identical for every tool.
const SETTINGS: &str = "
listen_addresses = ''
archive_mode = on
archive_command = ''
wal_level = replica
max_wal_senders = 4
shared_buffers = 256MB
max_wal_size = 64GB
checkpoint_timeout = 1h
autovacuum = off
logging_collector = off
";

/// A temporary directory with the template server, its working copy and the repositories.
pub struct Workspace {
    dir: tempfile::TempDir,
    /// The directory of the PostgreSQL binaries.
    pub postgres: PathBuf,
    pub user: OsUser,
    pub port: u16,
    /// The number of WAL segments in the template's archive backlog.
    pub segments: u64,
    /// The size of the template's data directory without `pg_wal`.
    pub data_bytes: u64,
}

impl Workspace {
    /// Creates a server with a backlog of at least `segments` unarchived WAL segments, then stops it. `postgres` is the
    /// directory of the binaries, and `scale` is the scale factor of `pgbench`.
    pub fn prepare(parent_dir: &Path, postgres: &Path, segments: u64, scale: u32) -> Result<Workspace> {
        let user = OsUser::for_servers()?;
        let dir = tempfile::Builder::new()
            .prefix("pgctl-bench-")
            .tempdir_in(parent_dir)?;
        user.make_dir(dir.path())?;
        let mut workspace = Workspace {
            dir,
            postgres: postgres.to_owned(),
            user,
            port: 5999,
            segments: 0,
            data_bytes: 0,
        };
        workspace.user.make_dir(&workspace.path("sockets"))?;
        let (base, sockets) = (workspace.path("base"), workspace.path("sockets"));
        workspace.run(
            Command::new(postgres.join("initdb"))
                .args(["-A", "trust", "-k", "-U", "postgres", "-D"])
                .arg(&base),
        )?;
        let settings = format!(
            "{SETTINGS}unix_socket_directories = '{}'\nport = {}\n",
            sockets.display(),
            workspace.port
        );
        workspace.configure(&base, &settings)?;
        workspace.start(&base)?;
        // The closure catches errors, so that the server is stopped before one is returned.
        let populated = (|| {
            // Generate a realistic mix of WAL: a bulk load, small transactions and index builds.
            workspace.run(workspace.client("pgbench").args([
                "-q",
                "-i",
                "-s",
                &scale.to_string(),
                "postgres",
            ]))?;
            while ready_count(&base) < segments {
                workspace.run(
                    workspace
                        .client("pgbench")
                        .args(["-c", "4", "-j", "2", "-T", "5", "-n", "postgres"]),
                )?;
                let sql =
                    "CREATE INDEX CONCURRENTLY IF NOT EXISTS bench_index ON pgbench_accounts (bid, abalance);
                    REINDEX INDEX bench_index; SELECT pg_switch_wal()";
                for statement in sql.split(';') {
                    workspace.run(
                        workspace
                            .client("psql")
                            .args(["-X", "-q", "-d", "postgres", "-c", statement]),
                    )?;
                }
            }
            Ok(())
        })();
        workspace.stop(&base)?;
        populated.and(Ok::<_, anyhow::Error>(()))?;
        workspace.segments = ready_count(&base);
        workspace.data_bytes = dir_size(&base)? - dir_size(&base.join("pg_wal"))?;
        Ok(workspace)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Appends `text` to the `postgresql.auto.conf` of the data directory `data`.
    fn configure(&self, data: &Path, text: &str) -> Result<()> {
        let file = data.join("postgresql.auto.conf");
        let mut file = fs::OpenOptions::new()
            .append(true)
            .open(&file)
            .context("postgresql.auto.conf")?;
        Ok(file.write_all(text.as_bytes())?)
    }

    /// Returns a command that runs a PostgreSQL client program against the server.
    pub fn client(&self, program: &str) -> Command {
        let mut command = Command::new(self.postgres.join(program));
        command
            .arg("-h")
            .arg(self.path("sockets"))
            .args(["-p", &self.port.to_string(), "-U", "postgres"]);
        command
    }

    /// Makes `command` run as the server's OS user.
    pub fn as_user<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .uid(self.user.uid.as_raw())
            .gid(self.user.gid.as_raw())
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
    }

    /// Runs a program as the server's OS user and returns its output.
    pub fn run(&self, command: &mut Command) -> Result<String> {
        let output = self
            .as_user(command)
            .output()
            .with_context(|| format!("{command:?}"))?;
        if !output.status.success() {
            bail!(
                "{command:?}: {}: {}{}",
                output.status,
                String::from_utf8_lossy(&output.stdout),
                String::from_utf8_lossy(&output.stderr)
            );
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    pub fn start(&self, data: &Path) -> Result<()> {
        let log = self.path("log");
        // The server must not inherit a pipe, or reading from the pipe would never finish.
        let mut command = Command::new(self.postgres.join("pg_ctl"));
        command
            .args(["-s", "-w", "-t", "300", "-l"])
            .arg(&log)
            .arg("-D")
            .arg(data)
            .arg("start");
        command
            .uid(self.user.uid.as_raw())
            .gid(self.user.gid.as_raw())
            .current_dir(self.dir.path())
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let status = command.status()?;
        ensure!(
            status.success(),
            "could not start the server: {}",
            fs::read_to_string(&log).unwrap_or_default()
        );
        Ok(())
    }

    pub fn stop(&self, data: &Path) -> Result<()> {
        self.run(
            Command::new(self.postgres.join("pg_ctl"))
                .args(["-s", "-w", "-m", "fast", "-D"])
                .arg(data)
                .arg("stop"),
        )?;
        Ok(())
    }

    /// Returns a new copy of the template server with the given `archive_command`.
    pub fn fresh_copy(&self, archive_command: &str) -> Result<PathBuf> {
        let data = self.path("data");
        remove(&data)?;
        self.run(Command::new("cp").arg("-a").arg(self.path("base")).arg(&data))?;
        self.configure(&data, &archive_command_setting(archive_command))?;
        nix::unistd::sync();
        Ok(data)
    }

    /// Measures the server's own overhead, with an `archive_command` that does nothing.
    pub fn drain_baseline(&self, samples: &mut Samples) -> Result<()> {
        let data = self.fresh_copy("true")?;
        self.measured_drain(&data, NOTHING, samples)
    }

    /// Measures `pgctl-wal` against a stub archiver that replies immediately.
    pub fn drain_floor(&self, samples: &mut Samples) -> Result<()> {
        let path = socket(&self.path("sockets"));
        remove(&path)?;
        let listener = UnixListener::bind(&path)?;
        nix::unistd::chown(&path, Some(self.user.uid), Some(self.user.gid))?;
        std::thread::spawn(move || {
            // The thread runs until the program exits or the listener fails.
            for stream in listener.incoming() {
                let Ok(mut stream) = stream else { return };
                let mut line = String::new();
                if BufReader::new(&stream).read_line(&mut line).is_ok() {
                    let _ = stream.write_all(b"ok\n");
                }
            }
        });
        let data = self.fresh_copy(&self.push_command()?)?;
        self.measured_drain(&data, FLOOR, samples)?;
        remove(&path)
    }

    /// Returns the `archive_command` that hands a file to pgctl's archiver through `pgctl-wal`.
    pub fn push_command(&self) -> Result<String> {
        let helper = lab::binaries::pgctl_binary("pgctl-wal")?;
        let socket = socket(&self.path("sockets"));
        Ok(format!("'{}' '{}' push %p", helper.display(), socket.display()))
    }

    /// Runs the server in `data` until its backlog is drained. Records the rate and the user CPU time per segment under
    /// the label `name`.
    fn measured_drain(&self, data: &Path, name: &'static str, samples: &mut Samples) -> Result<()> {
        let before = user_seconds()?;
        let (backlog, started) = (ready_count(data), Instant::now());
        self.start(data)?;
        let rate = drain_rate(data, backlog, started);
        self.stop(data)?;
        samples.add("drain, segments a second", name, rate?);
        let user_cpu_seconds = user_seconds()? - before;
        samples.add(
            "user time a segment, ms",
            name,
            user_cpu_seconds * 1000.0 / self.segments as f64,
        );
        Ok(())
    }

    /// Returns a copy of the server with no archive backlog.
    pub fn without_backlog(&self, archive_command: &str) -> Result<PathBuf> {
        let data = self.fresh_copy("true")?;
        self.start(&data)?;
        let drained = drain_rate(&data, ready_count(&data), Instant::now());
        self.stop(&data)?;
        drained?;
        self.configure(&data, &archive_command_setting(archive_command))?;
        Ok(data)
    }

    /// Measures `pg_basebackup` with client-side compression, for comparison.
    pub fn measure_pg_basebackup(&self, samples: &mut Samples) -> Result<()> {
        let data = self.fresh_copy("true")?;
        let into = self.path("copied");
        remove(&into)?;
        self.start(&data)?;
        nix::unistd::sync();
        let started = Instant::now();
        let copied = self.run(
            Command::new(self.postgres.join("pg_basebackup"))
                .args([
                    "-F",
                    "tar",
                    "-X",
                    "fetch",
                    "-c",
                    "fast",
                    "-Z",
                    "client-zstd:level=3",
                    "-D",
                ])
                .arg(&into)
                .arg("-h")
                .arg(self.path("sockets"))
                .args(["-p", &self.port.to_string(), "-U", "postgres"]),
        );
        let took = started.elapsed();
        self.stop(&data)?;
        copied?;
        self.record_throughput(samples, "backup, MB a second", PLAIN, took.as_secs_f64());
        remove(&into)
    }

    /// Records the rate, in MB per second, at which the data directory was processed in `seconds`. `measure` names the
    /// metric, and `name` the tool. Also reaps child processes that have exited.
    pub fn record_throughput(
        &self,
        samples: &mut Samples,
        measure: &'static str,
        name: &'static str,
        seconds: f64,
    ) {
        samples.add(measure, name, self.data_bytes as f64 / 1e6 / seconds);
        measure::reap();
    }
}

fn archive_command_setting(archive_command: &str) -> String {
    format!("archive_command = '{}'\n", archive_command.replace('\'', "''"))
}

pub fn remove(path: &Path) -> Result<()> {
    let removed = if path.is_dir() {
        fs::remove_dir_all(path)
    } else {
        fs::remove_file(path)
    };
    match removed {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
            Err(error).with_context(|| path.display().to_string())
        }
        _ => Ok(()),
    }
}

/// Returns the total size of the files under `dir`.
pub fn dir_size(dir: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let entry = entry?;
        let metadata = entry.metadata()?;
        bytes += if metadata.is_dir() {
            dir_size(&entry.path())?
        } else {
            metadata.len()
        };
    }
    Ok(bytes)
}
