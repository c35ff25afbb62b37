//! The benchmark server. It is created once, and every tool starts from an identical copy.

use crate::archiver::socket;
use crate::contestants::{Contestant, PEAK_OF_A_BACKUP, PEAK_OF_A_DRAIN};
use crate::measure::{self, Samples, drained, user_seconds, waiting};
use anyhow::{Context, Result, bail, ensure};
use lab::OsUser;
use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixListener;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Instant;

/// The names under which the baselines are recorded.
pub const NOTHING: &str = "nothing";
pub const FLOOR: &str = "floor";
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
pub struct Ground {
    dir: tempfile::TempDir,
    pub postgres: PathBuf,
    pub user: OsUser,
    pub port: u16,
    pub segments: u64,
    pub data_bytes: u64,
}

impl Ground {
    /// Creates a server with a backlog of `segments` unarchived WAL segments, then stops it.
    pub fn prepare(below: &Path, postgres: &Path, segments: u64, scale: u32) -> Result<Ground> {
        let user = OsUser::for_servers()?;
        let dir = tempfile::Builder::new()
            .prefix("pgctl-bench-")
            .tempdir_in(below)?;
        user.make_dir(dir.path())?;
        let mut ground = Ground {
            dir,
            postgres: postgres.to_owned(),
            user,
            port: 5999,
            segments: 0,
            data_bytes: 0,
        };
        ground.user.make_dir(&ground.path("sockets"))?;
        let (base, sockets) = (ground.path("base"), ground.path("sockets"));
        ground.run(
            Command::new(postgres.join("initdb"))
                .args(["-A", "trust", "-k", "-U", "postgres", "-D"])
                .arg(&base),
        )?;
        let own = format!(
            "{SETTINGS}unix_socket_directories = '{}'\nport = {}\n",
            sockets.display(),
            ground.port
        );
        ground.configure(&base, &own)?;
        ground.start(&base)?;
        let made = (|| {
            // Generate a realistic mix of WAL: a bulk load, small transactions and index builds.
            ground.run(
                ground
                    .client("pgbench")
                    .args(["-q", "-i", "-s", &scale.to_string(), "postgres"]),
            )?;
            while waiting(&base) < segments {
                ground.run(
                    ground
                        .client("pgbench")
                        .args(["-c", "4", "-j", "2", "-T", "5", "-n", "postgres"]),
                )?;
                let sql =
                    "CREATE INDEX CONCURRENTLY IF NOT EXISTS bench_index ON pgbench_accounts (bid, abalance);
                    REINDEX INDEX bench_index; SELECT pg_switch_wal()";
                for one in sql.split(';') {
                    ground.run(
                        ground
                            .client("psql")
                            .args(["-X", "-q", "-d", "postgres", "-c", one]),
                    )?;
                }
            }
            Ok(())
        })();
        ground.stop(&base)?;
        made.and(Ok::<_, anyhow::Error>(()))?;
        ground.segments = waiting(&base);
        ground.data_bytes = bytes_of(&base)? - bytes_of(&base.join("pg_wal"))?;
        Ok(ground)
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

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
            "the server does not start: {}",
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
    fn fresh(&self, archive_command: &str) -> Result<PathBuf> {
        let data = self.path("data");
        remove(&data)?;
        self.run(Command::new("cp").arg("-a").arg(self.path("base")).arg(&data))?;
        self.configure(&data, &setting(archive_command))?;
        nix::unistd::sync();
        Ok(data)
    }

    /// Measures the server's own overhead, with an `archive_command` that does nothing.
    pub fn drain_nothing(&self, samples: &mut Samples) -> Result<()> {
        let data = self.fresh("true")?;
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
        let data = self.fresh(&self.push_command()?)?;
        self.measured_drain(&data, FLOOR, samples)?;
        remove(&path)
    }

    pub fn push_command(&self) -> Result<String> {
        let helper = lab::binaries::ours("pgctl-wal")?;
        let socket = socket(&self.path("sockets"));
        Ok(format!("'{}' '{}' push %p", helper.display(), socket.display()))
    }

    fn measured_drain(&self, data: &Path, name: &'static str, samples: &mut Samples) -> Result<()> {
        let before = user_seconds()?;
        let (all, begun) = (waiting(data), Instant::now());
        self.start(data)?;
        let rate = drained(data, all, begun);
        self.stop(data)?;
        samples.add("drain, segments a second", name, rate?);
        let user = user_seconds()? - before;
        samples.add(
            "user time a segment, ms",
            name,
            user * 1000.0 / self.segments as f64,
        );
        Ok(())
    }

    pub fn drain(&self, contestant: &dyn Contestant, samples: &mut Samples) -> Result<()> {
        let data = self.fresh(&contestant.archive_command(self)?)?;
        contestant.prepare(self, &data)?;
        nix::unistd::sync();
        let before = user_seconds()?;
        let helpers = contestant.begin(self, &data)?;
        let (all, begun) = (waiting(&data), Instant::now());
        self.start(&data)?;
        let rate = drained(&data, all, begun);
        self.stop(&data)?;
        contestant.end(self, helpers, PEAK_OF_A_DRAIN, samples)?;
        samples.add("drain, segments a second", contestant.name(), rate?);
        let stored = bytes_of(&self.path(contestant.repository()))?;
        samples.add("archived WAL, MB", contestant.name(), stored as f64 / 1e6);
        let user = user_seconds()? - before;
        samples.add(
            "user time a segment, ms",
            contestant.name(),
            user * 1000.0 / self.segments as f64,
        );
        Ok(())
    }

    /// Returns a copy of the server with no archive backlog.
    pub fn without_backlog(&self, archive_command: &str) -> Result<PathBuf> {
        let data = self.fresh("true")?;
        self.start(&data)?;
        let drained = drained(&data, waiting(&data), Instant::now());
        self.stop(&data)?;
        drained?;
        self.configure(&data, &setting(archive_command))?;
        Ok(data)
    }

    /// Prepares a server and a repository for a tool without measuring a drain first.
    pub fn begin_without_backlog(&self, contestant: &dyn Contestant) -> Result<()> {
        let data = self.without_backlog(&contestant.archive_command(self)?)?;
        contestant.prepare(self, &data)
    }

    /// Backs up and restores the server that this tool has just archived.
    pub fn back_up_and_restore(&self, contestant: &dyn Contestant, samples: &mut Samples) -> Result<()> {
        let data = self.path("data");
        let mut helpers = contestant.begin(self, &data)?;
        self.start(&data)?;
        contestant.meet(self)?;
        nix::unistd::sync();
        let begun = Instant::now();
        let backed_up = contestant.back_up(self, &mut helpers);
        let took = begun.elapsed();
        self.stop(&data)?;
        contestant.end(self, helpers, PEAK_OF_A_BACKUP, samples)?;
        backed_up?;
        self.speed(
            samples,
            "backup, MB a second",
            contestant.name(),
            took.as_secs_f64(),
        );
        let into = self.path("restored");
        remove(&into)?;
        remove(&data)?;
        nix::unistd::sync();
        let begun = Instant::now();
        contestant.restore(self, &into, samples)?;
        // Include a sync in the time, so that a tool that does not flush gains no advantage.
        nix::unistd::sync();
        self.speed(
            samples,
            "restore, MB a second",
            contestant.name(),
            begun.elapsed().as_secs_f64(),
        );
        let restored = bytes_of(&into)?;
        ensure!(
            restored > self.data_bytes / 10 * 9,
            "only {restored} bytes were restored"
        );
        remove(&into)
    }

    /// Measures `pg_basebackup` with client-side compression, for comparison.
    pub fn plain_copy(&self, samples: &mut Samples) -> Result<()> {
        let data = self.fresh("true")?;
        let into = self.path("copied");
        remove(&into)?;
        self.start(&data)?;
        nix::unistd::sync();
        let begun = Instant::now();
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
        let took = begun.elapsed();
        self.stop(&data)?;
        copied?;
        self.speed(samples, "backup, MB a second", PLAIN, took.as_secs_f64());
        remove(&into)
    }

    fn speed(&self, samples: &mut Samples, measure: &'static str, name: &'static str, seconds: f64) {
        samples.add(measure, name, self.data_bytes as f64 / 1e6 / seconds);
        measure::reap();
    }
}

fn setting(archive_command: &str) -> String {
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

fn bytes_of(folder: &Path) -> Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(folder).with_context(|| folder.display().to_string())? {
        let entry = entry?;
        let about = entry.metadata()?;
        bytes += if about.is_dir() {
            bytes_of(&entry.path())?
        } else {
            about.len()
        };
    }
    Ok(bytes)
}
